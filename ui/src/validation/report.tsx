// The report of the last validation: its summary, its checks, and the versions and hardware of the hosts.

import { downloadText } from "../download";
import { useMemo } from "preact/hooks";
import { errorMessage } from "../api/errors";
import { call, connection } from "../api/xenapi";
import { Card, EmptyState } from "../card";
import type { IconName } from "../icon";
import { formatCount, formatDuration, pool } from "../model/view";
import { PropertyList } from "../panel";
import { Badge, Notice, type Tone } from "../severity";
import { Table, type Column } from "../table";
import { currentSection, SectionTabs } from "../tabs";
import { TextWithCode } from "../text-with-code";
import { formatMoment } from "../time";
import { useQuery } from "../use-query";
import { hasPassed, OUTCOMES, type Outcome } from "./outcomes";
import { lookUp } from "../untrusted";

/** One row of the report. `reason` is why the check failed or was skipped, or what a passed check has observed. */
interface Check {
  area: string;
  subject: string;
  check: string;
  outcome: Outcome;
  reason: string;
  remedy: string;
  duration_s: number;
}

/** The result of pool.get_validation, as defined in shared/xenapi/validation.py. */
interface Report {
  /** The time at which the validation ended, in ISO 8601. */
  at: string;
  user: string;
  version: string;
  hosts: { name: string; facts: Record<string, string> }[];
  is_partial: boolean;
  checks: Check[];
  /** The number of checks that the pool left out of a large report. */
  omitted: Partial<Record<Outcome, number>>;
}

const SECTIONS = { "": "Checks", hardware: "Versions and hardware" };

const BADGES: Record<Outcome, { icon: IconName; tone?: Tone }> = {
  failed: { icon: "critical", tone: "critical" },
  skipped: { icon: "skipped" },
  passed: { icon: "good", tone: "good" },
};

const AREA_LABELS: Record<string, string> = {
  host: "Host",
  storage: "Storage",
  migration: "Migration",
  network: "Network",
  ha: "HA",
  cleanup: "Cleanup",
};
const areaOf = ({ area }: Check) => lookUp(AREA_LABELS, area) ?? area;

/** Load the report, and load it again after each validation and after a lost connection. */
export function LastReport() {
  const summary = JSON.stringify(pool.value?.last_validation);
  const response = useQuery<{ json?: string; error?: string }>(
    () =>
      call("pool.get_validation").then(
        (json) => ({ json }),
        (error) => ({ error: errorMessage(error) }),
      ),
    [summary, connection.value],
  );
  if (!response) return null;
  if (response.error)
    return <Notice tone="critical">The report cannot be loaded. {response.error}</Notice>;
  return response.json ? (
    <ReportView json={response.json} />
  ) : (
    <div class="card">
      <EmptyState icon="validation" title="No validation report">
        Validate the pool after installing it, adding a host or updating.
      </EmptyState>
    </div>
  );
}

function ReportView({ json }: { json: string }) {
  const { report, checks, facts } = useMemo(() => parseReport(json), [json]);
  const omitted = describeCounts(report.omitted);
  const downloadButton = (
    <button type="button" onClick={() => download(report)}>
      Download report
    </button>
  );
  return (
    <>
      <Card title="Last report" icon="validation" aside={downloadButton}>
        <Verdict report={report} />
        <PropertyList
          properties={{
            Finished: formatMoment(new Date(report.at)),
            "Started by": report.user,
            Scope: report.is_partial ? "Selected hosts, storage or networks only" : "Whole pool",
            "vmpool version": report.version,
            "Not listed": omitted && `${omitted}. The size of a report is limited.`,
          }}
        />
      </Card>
      <div class="toolbar">
        <SectionTabs sections={SECTIONS} />
      </div>
      {currentSection(SECTIONS) ? (
        <Table
          key="facts"
          label={SECTIONS.hardware}
          rows={facts}
          columns={FACT_COLUMNS}
          keyOf={({ id }) => id}
          nameOf={({ host, name }) => `${host}: ${name}`}
          empty={<EmptyState icon="host" title="No hosts in the report" />}
        />
      ) : (
        <Table
          key="checks"
          label="Checks"
          class="checks"
          rows={checks}
          columns={CHECK_COLUMNS}
          keyOf={({ id }) => id}
          nameOf={titleOf}
          searchText={(row) =>
            [titleOf(row), row.outcome, areaOf(row), row.reason, row.remedy].join(" ")
          }
          empty={<EmptyState icon="validation" title="No checks in the report" />}
        />
      )}
    </>
  );
}

type CheckRow = Check & { id: string };
type FactRow = Record<"id" | "host" | "name" | "value", string>;

const rankOf = ({ outcome }: Check) => OUTCOMES.indexOf(outcome);
const titleOf = ({ subject, check }: Check) => `${subject}: ${check}`;

/** Return the report and the rows of its two tables. Names need not be unique, so a row's ID is its position. */
function parseReport(json: string): { report: Report; checks: CheckRow[]; facts: FactRow[] } {
  const report: Report = JSON.parse(json);
  const withId = <Row,>(row: Row, index: number) => ({ ...row, id: String(index) });
  const facts = report.hosts.flatMap(({ name: host, facts }) =>
    Object.entries(facts).map(([name, value]) => ({ host, name, value })),
  );
  return {
    report,
    checks: report.checks.map(withId).sort((a, b) => rankOf(a) - rankOf(b)),
    facts: facts.map(withId),
  };
}

function download(report: Report): void {
  const name = `vmpool-validation-${report.at.slice(0, 10)}.json`;
  downloadText(name, `${JSON.stringify(report, null, 2)}\n`, "application/json");
}

/** Return a text such as "1 failed, 12 passed", with the outcomes that `counts` has. */
const describeCounts = (counts: Report["omitted"]): string =>
  OUTCOMES.filter((outcome) => outcome in counts)
    .map((outcome) => `${formatCount(counts[outcome]!)} ${outcome}`)
    .join(", ");

/** The result in one sentence, with the counts. It is green only if every check has passed. */
function Verdict({ report: { checks, omitted } }: { report: Report }) {
  const count = (outcome: Outcome) =>
    checks.filter((each) => each.outcome === outcome).length + (omitted[outcome] ?? 0);
  const counts = { failed: count("failed"), skipped: count("skipped"), passed: count("passed") };
  const [tone, text]: [Tone, string] = counts.failed
    ? ["critical", "The validation found problems."]
    : !hasPassed(counts)
      ? ["warning", "Nothing was tested."]
      : counts.skipped
        ? ["info", "No check failed, but some checks were skipped."]
        : ["good", "All checks passed."];
  return (
    <Notice tone={tone} role="status">
      <strong>{text}</strong> {describeCounts(counts)}.
    </Notice>
  );
}

const CHECK_COLUMNS: Column<CheckRow>[] = [
  {
    label: "Check",
    value: titleOf,
    cell: ({ subject, check }) => (
      <>
        {subject}
        <div class="detail">{check}</div>
      </>
    ),
  },
  { label: "Area", value: areaOf },
  {
    label: "Result",
    value: rankOf,
    cell: ({ outcome }) => <Badge {...BADGES[outcome]}>{outcome}</Badge>,
  },
  {
    label: "Details",
    kind: "prose",
    cell: ({ reason, remedy }) => (
      <>
        <TextWithCode text={reason} />
        {remedy && (
          <div>
            <strong>Remedy:</strong> <TextWithCode text={remedy} />
          </div>
        )}
      </>
    ),
  },
  {
    label: "Duration",
    kind: "numeric",
    needs: "wide",
    value: (row) => row.duration_s,
    cell: ({ duration_s }) =>
      duration_s > 0 && duration_s < 1 ? "< 1 s" : formatDuration(1_000 * duration_s),
  },
];

const FACT_COLUMNS: Column<FactRow>[] = [
  { label: "Host", value: (row) => row.host },
  { label: "Property", value: (row) => row.name },
  { label: "Value", kind: "text", value: (row) => row.value },
];

// The pool's overall status, and the problems that need attention, most urgent first.
//
// Problems come from the active alerts and from the pool's current state, so dismissing an alert
// does not hide a failed or degraded host.

import { TextWithCode } from "../text-with-code";
import { records } from "../api/live";
import type { FaultTolerance, Master } from "../api/records";
import { connection } from "../api/xenapi";
import { activeAlerts, severityOf } from "../alerts/alert-lists";
import {
  AlertRow,
  groupAlerts,
  ProblemRow,
  RemedyButton,
  AlertDocsLink,
} from "../alerts/alert-rows";
import type { Remedy } from "../alerts/alert-links";
import {
  HA_HOST_FAILED,
  HA_POOL_OVERCOMMITTED,
  MASTER_DEGRADED,
  HOST_DEGRADED,
  HOST_RESOURCE_LOW,
  NETWORK_DEGRADED,
  SR_INACCESSIBLE,
  SR_SPACE_EXHAUSTED,
  SR_SPACE_LOW,
} from "../alerts/catalog";
import { statusOf } from "../host/unresponsive";
import {
  formatCount,
  guests,
  hasFailed,
  hosts,
  linkTo,
  pluralize,
  pool,
  runningVms,
  hostProblemOf,
  formatNames,
  srName,
} from "../model/view";
import { formatPercent, SEVERITIES, SeverityIcon, usageSeverity, type Severity } from "../severity";
import { Boundary } from "../boundary";

const SHOWN_MAX = 4;
const HOST_NAMES_MAX = 3;
/** The alerts that only repeat the conditions of hosts. They are not listed separately. */
const CONDITION_ALERTS = [
  HOST_DEGRADED,
  HOST_RESOURCE_LOW,
  NETWORK_DEGRADED,
  SR_INACCESSIBLE,
  SR_SPACE_EXHAUSTED,
];

interface Props {
  masters: Record<string, Master>;
  tolerance?: FaultTolerance;
}

interface Problem {
  severity: Severity;
  text: string;
  remedy: Remedy;
  /** The name and the object's UUID of the alert that reports the same problem. That alert is not listed separately. */
  alert?: string;
}

/** Yield the conditions of all hosts. Equal ones share a row. Full SRs and disks have their own rows. */
function* conditionProblems(): Iterable<Problem> {
  const all = hosts.value
    .flatMap((host) => host.problems.map((condition) => ({ ...host, ...condition })))
    .filter(({ dependency, effect }) => dependency !== "storage" || effect !== "warning")
    .filter(({ dependency }) => dependency !== "disk");
  for (const [text, affected] of Map.groupBy(all, ({ text }) => text)) {
    const { effect, uuid } = affected[0]!;
    yield {
      // The row replaces an alert, so it has that alert's severity.
      severity: effect === "blocked" || effect === "degraded" ? "critical" : "warning",
      text: `On ${formatNames(affected, HOST_NAMES_MAX)}, ${text}.`,
      remedy:
        affected.length > 1
          ? { label: "View hosts", to: linkTo({ view: "hosts", section: "table" }) }
          : { label: "View host", to: linkTo({ host: uuid }) },
    };
  }
}

function* currentProblems({ masters, tolerance }: Props): Iterable<Problem> {
  for (const host of hosts.value) {
    if (!hasFailed(host) && !(host.is_unresponsive && !host.pending_power_action)) continue;
    const remedy = { label: "View host", to: linkTo({ host: host.uuid }) };
    yield {
      severity: hasFailed(host) ? "critical" : "warning",
      text: `Host ${host.name_label} is ${statusOf(host)}.`,
      remedy,
      alert: `${HA_HOST_FAILED} ${host.uuid}`,
    };
  }
  yield* conditionProblems();
  const remedy = { label: "View pool", to: linkTo({ view: "pool" }) };
  for (const [name, { state, error }] of Object.entries(masters)) {
    if (state === "unreachable" || error)
      yield {
        severity: "warning",
        text: `Master ${name}: ${error || state}`,
        remedy,
        alert: `${MASTER_DEGRADED} ${pool.value?.uuid}`,
      };
  }
  if (tolerance?.is_degraded === "true" && pool.value) {
    yield {
      severity: "warning",
      text: tolerance.failover,
      remedy,
      alert: `${HA_POOL_OVERCOMMITTED} ${pool.value.uuid}`,
    };
  }
  for (const sr of records.sr.value.values()) {
    const fraction = sr.physical_size > 0 ? sr.physical_utilisation / sr.physical_size : 0;
    const severity = usageSeverity(fraction);
    if (severity !== "info" && sr.content_type !== "iso")
      yield {
        severity,
        text: `Storage ${srName(sr)} is ${formatPercent(fraction)} full.`,
        remedy: {
          label: "View storage",
          to: linkTo({ view: "storage", sr: sr.uuid, tab: "usage" }),
        },
        alert: `${SR_SPACE_LOW} ${sr.uuid}`,
      };
  }
}

/** Return the rows of all problems and active alerts, most urgent first. */
function problemRows(props: Props) {
  const problems = [...currentProblems(props)];
  const covered = new Set(problems.map(({ alert }) => alert));
  const alerts = groupAlerts(
    activeAlerts.value.filter(
      ({ name, obj_uuid }) =>
        !CONDITION_ALERTS.includes(name) && !covered.has(`${name} ${obj_uuid}`),
    ),
  );
  const rows = [
    ...problems.map(({ severity, text, remedy, alert = HOST_DEGRADED }) => ({
      severity,
      row: (
        <ProblemRow
          key={`${remedy.to} ${text.replace(/\b\d+ s/, "")}`}
          tone={severity}
          actions={
            <>
              <RemedyButton {...remedy} />
              <AlertDocsLink name={alert.split(" ")[0]!} />
            </>
          }
        >
          <TextWithCode text={text} />
        </ProblemRow>
      ),
    })),
    ...alerts.map((group) => ({
      severity: severityOf(group[0]!),
      row: (
        <Boundary key={group[0]!.ref} as="li">
          <AlertRow alerts={group} />
        </Boundary>
      ),
    })),
  ];
  return SEVERITIES.flatMap((severity) => rows.filter((row) => row.severity === severity));
}

export function Status(props: Props) {
  const rows = problemRows(props);
  const urgent = rows.filter(({ severity }) => severity !== "info");
  const isStale = connection.value === "lost";
  const tone = urgent[0]?.severity ?? (isStale ? "warning" : "good");
  const headline =
    urgent.length === 0
      ? "The pool is healthy"
      : `${pluralize(urgent.length, "problem")} ${urgent.length === 1 ? "needs" : "need"} attention`;
  const available = hosts.value.filter((host) => host.live && !host.is_unresponsive).length;
  const running = runningVms.value.length;
  const unknown = guests.value.filter(hostProblemOf).length;
  return (
    <section class="card status-card" aria-label="Pool status">
      <div class="overall">
        <SeverityIcon tone={tone} />
        <div class="grow">
          <h2 aria-live="polite">{isStale ? "The status is unknown" : headline}</h2>
          <p class="detail">
            {pluralize(running, "VM")} running on {pluralize(available, "host")},{" "}
            {unknown > 0 && `${formatCount(unknown)} on hosts that do not respond, `}
            {formatCount(guests.value.length - running - unknown)} not running
          </p>
        </div>
        {rows.length > SHOWN_MAX && (
          <a class="button" href={linkTo({ view: "alerts" })}>
            View {rows.length - SHOWN_MAX} more
          </a>
        )}
      </div>
      {rows.length > 0 && (
        <ul class="messages">{rows.slice(0, SHOWN_MAX).map(({ row }) => row)}</ul>
      )}
    </section>
  );
}

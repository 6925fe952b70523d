// The report of the last failover, as `vmpool ha report` shows it.

import { useSignal } from "@preact/signals";
import { pastRecords } from "../api/live";
import { call } from "../api/xenapi";
import { Card } from "../card";
import { FirstItems } from "../first-items";
import { hosts, linkTo } from "../model/view";
import { Badge } from "../severity";
import { Table, type Column } from "../table";
import { TextWithCode } from "../text-with-code";
import { formatMoment } from "../time";
import { useQuery } from "../use-query";

const POLL_INTERVAL_MS = 10_000;
const FIRST_STEPS = 50;

/** A VM that a failure stopped. Times are seconds since the failure, and null if the step has not happened. */
interface Outage {
  uuid: string;
  name: string;
  host: string;
  restarted_on: string;
  is_pending: boolean;
  restart_s: number | null;
  response_s: number | null;
  rto_s: number;
  misses_objective: boolean;
  waits: Record<string, number>;
  obstacle: string;
  forecast: { restart_s: number | null; downtime_s: number | null } | null;
}

interface Report {
  time: string;
  summary: string;
  steps: [seconds: number, text: string][];
  notes: string[];
  vms: Outage[];
}

const formatSeconds = (seconds?: number | null) =>
  typeof seconds === "number" ? `${Math.round(seconds)} s` : "–";

const timeColumn = (
  label: string,
  key: "restart_s" | "response_s",
  predicted: (vm: Outage) => number | null | undefined,
): Column<Outage> => ({
  label,
  kind: "numeric",
  value: (vm) => (key === "restart_s" ? vm.restart_s : vm.response_s) ?? Number.MAX_VALUE,
  cell: (vm) =>
    formatSeconds(key === "restart_s" ? vm.restart_s : vm.response_s) +
    (vm.forecast ? ` (${formatSeconds(predicted(vm))})` : ""),
});

const describeWaits = ({ waits }: Outage) =>
  Object.entries(waits)
    .filter(([, seconds]) => seconds >= 1)
    .map(([cause, seconds]) => `${cause} ${formatSeconds(seconds)}`)
    .join(", ");

const COLUMNS: Column<Outage>[] = [
  {
    label: "VM",
    value: (vm) => vm.name,
    cell: (vm) => <a href={linkTo({ vm: vm.uuid })}>{vm.name}</a>,
  },
  {
    label: "Restarted on",
    value: (vm) => vm.restarted_on,
    cell: (vm) =>
      vm.restarted_on || (
        <Badge tone="warning">{vm.is_pending ? "pending" : "not restarted"}</Badge>
      ),
  },
  timeColumn("Restart", "restart_s", (vm) => vm.forecast?.restart_s),
  { ...timeColumn("Response", "response_s", (vm) => vm.forecast?.downtime_s), needs: "medium" },
  {
    label: "RTO",
    kind: "numeric",
    needs: "medium",
    cell: ({ rto_s, misses_objective }) =>
      misses_objective ? (
        <Badge tone="warning">{formatSeconds(rto_s)} missed</Badge>
      ) : (
        formatSeconds(rto_s || null)
      ),
  },
  {
    label: "Notes",
    kind: "prose",
    cell: (vm) => <TextWithCode text={vm.obstacle || describeWaits(vm)} />,
  },
];

const fetchReport = async (): Promise<Report | null> =>
  JSON.parse((await call("pool.get_last_failover")) || "null");

/** Renders nothing without a failover in the last seven days, in the history, and for a scoped role. */
export function LastFailover() {
  const isOpen = useSignal(false);
  const report = useQuery(
    fetchReport,
    [hosts.value.filter((host) => host.live).length],
    POLL_INTERVAL_MS,
  );
  if (!report?.vms.length || pastRecords.value) return null;
  const time = <time dateTime={report.time}>{formatMoment(new Date(report.time))}</time>;
  return (
    <Card title="Last failover" icon="protection" aside={time}>
      <details onToggle={(event) => (isOpen.value = event.currentTarget.open)}>
        <summary>
          {report.summary} <span class="detail">Report</span>
        </summary>
        {isOpen.value && <Details report={report} />}
      </details>
    </Card>
  );
}

const Details = ({ report: { steps, vms, notes } }: { report: Report }) => (
  <div class="stack">
    <ol class="facts">
      <FirstItems
        count={FIRST_STEPS}
        items={steps.map(([seconds, text], index) => (
          <li key={index}>
            <span class="detail">{formatSeconds(seconds)}</span> {text}
          </li>
        ))}
      />
    </ol>
    <Table
      label="Affected VMs"
      rows={vms}
      columns={COLUMNS}
      keyOf={(vm) => `${vm.uuid} ${vm.host} ${vm.restart_s}`}
      nameOf={(vm) => vm.name}
      empty={null}
    />
    {notes.map((note) => (
      <p key={note} class="detail">
        {note}
      </p>
    ))}
  </div>
);

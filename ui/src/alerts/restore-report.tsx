// The report of a restored or rewound pool, as `vmpool pool restore-report` shows it.

import { pastRecords } from "../api/live";
import { call } from "../api/xenapi";
import { Card } from "../card";
import { Badge, Notice, type Tone } from "../severity";
import { Table, type Column } from "../table";
import { TextWithCode } from "../text-with-code";
import { useQuery } from "../use-query";
import { activeAlerts } from "./alert-lists";
import {
  POOL_ACCESS_ROLLED_BACK,
  POOL_LOG_REWOUND,
  POOL_RESTORED,
  RESTORE_NEEDS_DECISION,
} from "./catalog";

const POLL_INTERVAL_MS = 5_000;
/** ENTRIES_MAX in shared/xenapi/restore_report.py. */
const ENTRIES_MAX = 500;
const ALERTS = new Set([
  POOL_ACCESS_ROLLED_BACK,
  POOL_LOG_REWOUND,
  POOL_RESTORED,
  RESTORE_NEEDS_DECISION,
]);

type Entry = {
  kind: string;
  uuid: string;
  text: string;
};

/** The label and tone of each kind of entry, most urgent first. */
const SECTIONS = new Map<string, [label: string, tone?: Tone]>([
  ["cause", ["Cause", "critical"]],
  ["decision", ["Action required", "critical"]],
  ["security", ["Secrets and access rights", "warning"]],
  ["waiting", ["In progress", "info"]],
  ["adopted", ["Adopted"]],
  ["leftover", ["Left over"]],
]);

const COLUMNS: Column<Entry>[] = [
  {
    label: "Entry",
    kind: "prose",
    cell: ({ text }) => <TextWithCode text={text} />,
  },
  {
    label: "Section",
    cell: ({ kind }) => <Badge tone={SECTIONS.get(kind)?.[1]}>{SECTIONS.get(kind)?.[0]}</Badge>,
  },
];

/** Renders nothing once the alerts of the restore have ended, in the history, and for a scoped role. */
export const RestoreReport = () =>
  !pastRecords.value && activeAlerts.value.some(({ name }) => ALERTS.has(name)) ? <Report /> : null;

function Report() {
  const entries = useQuery(
    () => call("pool.get_restore_report") as Promise<Entry[]>,
    [activeAlerts.value.length],
    POLL_INTERVAL_MS,
  );
  if (!entries?.length) return null;
  const rows = [...SECTIONS.keys()].flatMap((kind) => entries.filter((x) => x.kind === kind));
  const isDone = !entries.some(({ kind }) => kind === "waiting" || kind === "decision");
  const full = [...SECTIONS].filter(
    ([kind]) => entries.filter((x) => x.kind === kind).length >= ENTRIES_MAX,
  );
  return (
    <Card title="Restore report" icon="alert" aside={isDone && "All disks are verified"}>
      {full.map(([kind, [label]]) => (
        <Notice key={kind} tone="warning">
          Only the first {ENTRIES_MAX} entries of the section “{label}” are listed.
        </Notice>
      ))}
      <Table
        label="Entries of the restore report"
        rows={rows}
        columns={COLUMNS}
        keyOf={({ uuid, text }) => `${uuid} ${text}`}
        nameOf={({ text }) => text}
        empty={null}
      />
    </Card>
  );
}

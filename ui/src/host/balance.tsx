// The overloaded hosts, each with the migration that load balancing recommends.

import { useSignal } from "@preact/signals";
import { pastRecords, records } from "../api/live";
import type { Ref } from "../api/records";
import { isPermitted } from "../api/role";
import { runAndReport } from "../api/tasks";
import { call } from "../api/xenapi";
import { Card } from "../card";
import { Table, type Column } from "../table";
import { useQuery } from "../use-query";

const REFRESH_INTERVAL_MS = 15_000;
const LIST = "host.get_balance_recommendations";
const APPLY = "host.apply_balance_recommendation";

/** An entry of host.get_balance_recommendations. It has either `VM` and `destination`, or `obstacle`. */
type Recommendation = {
  host: Ref;
  percent: string;
  minutes: string;
  VM?: Ref;
  destination?: Ref;
  destination_percent?: string;
  obstacle?: string;
};

const hostName = (ref: Ref = "") => records.host.value.get(ref)?.name_label ?? "";
const vmName = (ref: Ref = "") => records.vm.value.get(ref)?.name_label ?? "";

const describe = ({ VM, destination, destination_percent, obstacle }: Recommendation) =>
  VM
    ? `Migrate ${vmName(VM)} to ${hostName(destination)} (at ${destination_percent} %)`
    : `None: ${obstacle}`;

const COLUMNS: Column<Recommendation>[] = [
  { label: "Host", value: ({ host }) => hostName(host) },
  {
    label: "CPU",
    kind: "numeric",
    value: ({ percent }) => Number(percent),
    cell: ({ percent }) => `${percent} %`,
  },
  {
    label: "Overloaded",
    kind: "numeric",
    needs: "medium",
    value: ({ minutes }) => Number(minutes),
    cell: ({ minutes }) => `${minutes} min`,
  },
  { label: "Recommendation", kind: "text", value: describe },
];

/** Renders nothing while no host is overloaded, while the history is shown, and without permission. */
export function Recommendations() {
  const finished = useSignal(0);
  const isApplying = useSignal(false);
  const isShown = !pastRecords.value && isPermitted(LIST);
  const query = async () => (isShown ? (call(LIST) as Promise<Recommendation[]>) : []);
  const rows = useQuery(query, [isShown, finished.value], REFRESH_INTERVAL_MS);
  if (!isShown || !rows?.length) return null;

  async function apply({ VM, destination }: Recommendation) {
    isApplying.value = true;
    await runAndReport(`Migrate ${vmName(VM)}`, APPLY, VM!, destination!).finally(
      () => (isApplying.value = false),
    );
    finished.value += 1;
  }
  const actions = (row: Recommendation) =>
    row.VM &&
    isPermitted(APPLY) && (
      <button type="button" disabled={isApplying.value} onClick={() => void apply(row)}>
        Apply
      </button>
    );
  return (
    <Card title="Load balancing" icon="load">
      <Table
        label="Overloaded hosts"
        rows={rows}
        columns={COLUMNS}
        keyOf={({ host }) => host}
        nameOf={({ host }) => hostName(host)}
        actions={actions}
        empty={null}
      />
    </Card>
  );
}

// The snapshots whose VM was deleted. No VM's panel shows them, but they still occupy storage.

import { computed } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { hasDetails, loadDeferred, pastRecords, records } from "../api/live";
import { byName, type Vm } from "../api/records";
import { reportFailure } from "../api/tasks";
import { NULL_REF } from "../api/xenapi";
import { EmptyState } from "../card";
import { formatBytes, formatNames, parseTime } from "../model/view";
import { Table, type Column } from "../table";
import { formatMoment } from "../time";
import { clone } from "../vm/clone";
import { confirmAndDelete } from "../vm/deletion";
import { OperationButton } from "../vm/operation-button";

export const orphans = computed(() =>
  [...records.vm.value.values()]
    .filter((vm) => vm.is_a_snapshot && vm.snapshot_of === NULL_REF)
    .sort(byName),
);

const drivesOf = (snapshot: Vm) => snapshot.VBDs.flatMap((ref) => records.vbd.value.get(ref) ?? []);

/** Return the names and sizes of a snapshot's disks, which usually show what its VM was. */
const describeDisks = (snapshot: Vm): string =>
  formatNames(
    drivesOf(snapshot)
      .flatMap((vbd) => (vbd.type === "Disk" && records.vdi.value.get(vbd.VDI)) || [])
      .map((vdi) => ({ name_label: `${vdi.name_label} (${formatBytes(vdi.virtual_size)})` })),
  );

const expiryOf = ({ replication: { ends } }: Vm): string =>
  ends ? formatMoment(parseTime(ends)) : "until deleted";

const COLUMNS: Column<Vm>[] = [
  { label: "Name", kind: "text", value: (vm) => vm.name_label },
  { label: "Disks", kind: "text", value: describeDisks },
  {
    label: "Taken",
    needs: "medium",
    value: (vm) => vm.snapshot_time,
    cell: (vm) => formatMoment(parseTime(vm.snapshot_time)),
  },
  { label: "Retention", needs: "medium", value: expiryOf },
];

async function loadDisks(snapshots: Vm[]): Promise<void> {
  await loadDeferred(
    "vbd",
    snapshots.flatMap((vm) => vm.VBDs),
  );
  await loadDeferred(
    "vdi",
    snapshots.flatMap(drivesOf).map((vbd) => vbd.VDI),
  );
}

export function OrphanedSnapshots() {
  const rows = orphans.value;
  useEffect(() => {
    if (hasDetails.value) void reportFailure("Load the disks of snapshots", loadDisks(rows));
  }, [hasDetails.value, rows.map((vm) => vm.ref).join()]);
  if (!hasDetails.value && !pastRecords.value) return null;
  return (
    <Table
      label="Orphaned snapshots"
      rows={rows}
      columns={COLUMNS}
      keyOf={(vm) => vm.ref}
      nameOf={(vm) => vm.name_label}
      actions={(vm) => <Actions snapshot={vm} />}
      empty={
        <EmptyState icon="snapshot" title="No orphaned snapshots">
          If you delete a VM but keep its snapshots, they are listed here.
        </EmptyState>
      }
    />
  );
}

function Actions({ snapshot }: { snapshot: Vm }) {
  const title = `Delete snapshot ${snapshot.name_label}`;
  return (
    <>
      <OperationButton
        vm={snapshot}
        operation="clone"
        label={`Create VM from ${snapshot.name_label}`}
        onClick={() => void clone(snapshot, snapshot.name_label)}
      >
        Create VM…
      </OperationButton>
      <OperationButton
        vm={snapshot}
        operation="destroy"
        class="danger"
        label={title}
        onClick={() => void reportFailure(title, confirmAndDelete(snapshot.ref, title))}
      >
        Delete
      </OperationButton>
    </>
  );
}

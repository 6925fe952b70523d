// The table of the disks in one SR or in the whole pool.

import { pastRecords, records } from "../api/live";
import type { Sr, Vdi } from "../api/records";
import { runTask } from "../api/tasks";
import { EmptyState } from "../card";
import { showDialog } from "../dialog";
import { ExplainLink } from "../history/explanation";
import { IconButton } from "../icon";
import { byName, formatBytes, formatNames, linkTo, nameOf, pluralize } from "../model/view";
import { RequirePermission } from "../require-permission";
import { Badge } from "../severity";
import { forEachRow, Table, type Column } from "../table";
import { attachedVms, deleteDisk, DiskActions, diskName, isDeletable, isIso } from "./disk";
import { useSnapshotRecords } from "../api/snapshot-records";

const vmsOf = (vdi: Vdi) => attachedVms(vdi).flatMap((ref) => records.vm.value.get(ref) ?? []);

function Name({ vdi }: { vdi: Vdi }) {
  const fault = vdi.missing ? "missing" : vdi.read_only && !isIso(vdi) ? "read-only" : "";
  return (
    <>
      <span>{diskName(vdi)}</span>
      {fault ? (
        <Badge tone={vdi.missing ? "critical" : "warning"}>{fault}</Badge>
      ) : (
        vdi.is_a_snapshot && <Badge>snapshot</Badge>
      )}
      {fault && <ExplainLink of={vdi.ref} about={vdi.name_label} />}
    </>
  );
}

function Users({ vdi }: { vdi: Vdi }) {
  const vms = vmsOf(vdi);
  if (vms.length === 0)
    return (
      <span class="detail">
        {isIso(vdi) || vdi.is_a_snapshot
          ? ""
          : vdi.VBDs.length > 0
            ? "snapshot or replica"
            : "unattached"}
      </span>
    );
  return (
    <>
      {vms.map((vm) => (
        <div key={vm.ref}>
          <a href={linkTo({ vm: vm.uuid })}>{vm.name_label}</a>
        </div>
      ))}
    </>
  );
}

const NAME: Column<Vdi> = { label: "Name", value: diskName, cell: (vdi) => <Name vdi={vdi} /> };
const VM: Column<Vdi> = {
  label: "VM",
  kind: "text",
  value: (vdi) => formatNames(vmsOf(vdi)),
  cell: (vdi) => <Users vdi={vdi} />,
};
const STORAGE: Column<Vdi> = { label: "Storage", needs: "medium", value: (vdi) => nameOf(vdi.SR) };
const SIZE: Column<Vdi> = {
  label: "Virtual size",
  kind: "numeric",
  value: (vdi) => vdi.virtual_size,
  cell: (vdi) => formatBytes(vdi.virtual_size),
};
const USED: Column<Vdi> = {
  label: "Used",
  kind: "numeric",
  needs: "medium",
  value: (vdi) => vdi.physical_utilisation,
  cell: (vdi) => formatBytes(vdi.physical_utilisation),
};

function Actions({ vdi }: { vdi: Vdi }) {
  return (
    <RequirePermission method="VDI.destroy">
      {vdi.VBDs.length === 0 && (
        <IconButton
          icon="delete"
          class="danger"
          label={`Delete ${vdi.name_label}`}
          disabled={!!pastRecords.value || !isDeletable(vdi)}
          onClick={() => void deleteDisk(vdi)}
        />
      )}
      {!isIso(vdi) && !vdi.is_a_snapshot && <DiskActions vdi={vdi} />}
    </RequirePermission>
  );
}

/** After confirmation, delete those of `disks` that are not attached to a VM or snapshot. */
async function deleteUnattached(
  disks: Vdi[],
  onFailure: (disk: Vdi, error: unknown) => void,
): Promise<void> {
  const deletable = disks.filter(isDeletable);
  if (deletable.length === 0)
    return void (await showDialog({
      title: "No disks to delete",
      detail: "All selected disks are attached or in use.",
      confirmLabel: "Close",
      isNotice: true,
    }));
  const kept = deletable.length < disks.length ? " Attached disks are kept." : "";
  const names = formatNames(deletable.map((vdi) => ({ name_label: diskName(vdi) })));
  const detail = `All data on these disks will be lost: ${names}.${kept}`;
  if (
    !(await showDialog({
      title: `Delete ${pluralize(deletable.length, "disk")}`,
      detail,
      confirmLabel: "Delete",
      isDestructive: true,
    }))
  )
    return;
  await forEachRow((vdi: Vdi) => runTask("VDI.destroy", vdi.ref))(deletable, onFailure);
}

/** The disks in `sr`, or in all SRs. Regular disks precede snapshots, of which there may be many. */
export function DiskTable({ sr }: { sr?: Sr }) {
  useSnapshotRecords("vdi");
  const disks = [...records.vdi.value.values()].filter(
    (vdi) => vdi.managed && (!sr || vdi.SR === sr.ref),
  );
  return (
    <Table
      label="Disks"
      rows={disks.sort((a, b) => Number(a.is_a_snapshot) - Number(b.is_a_snapshot) || byName(a, b))}
      columns={sr ? [NAME, VM, SIZE, USED] : [NAME, VM, STORAGE, SIZE, USED]}
      keyOf={(vdi) => vdi.ref}
      nameOf={diskName}
      searchText={(vdi) => `${vdi.name_label} ${vdi.location} ${vdi.uuid}`}
      actions={(vdi) => <Actions vdi={vdi} />}
      bulkActions={[
        { label: "Delete", method: "VDI.destroy", isDestructive: true, run: deleteUnattached },
      ]}
      empty={
        <EmptyState icon="storage" title="No disks">
          Create a VM, or import an ISO file or a disk image.
        </EmptyState>
      }
    />
  );
}

// Disk actions shared by all views: resize, move to other storage, and delete.

import { pastRecords, records } from "../api/live";
import type { Ref, Vdi } from "../api/records";
import { runAndReport, runTask } from "../api/tasks";
import { showDialog } from "../dialog";
import { ActionList } from "../form";
import { formatBytes, nameOf } from "../model/view";
import { diskSrs, srOptions } from "./sr-options";

const GIB = 2 ** 30;

/** Return the VMs that a disk is attached to, excluding snapshots. */
export const attachedVms = (vdi: Vdi): Ref[] =>
  vdi.VBDs.flatMap((ref) => records.vbd.value.get(ref)?.VM ?? []).filter(
    (vm) => !records.vm.value.get(vm)?.is_a_snapshot,
  );

export function DiskActions({ vdi }: { vdi: Vdi }) {
  const name = vdi.name_label || "disk";
  const others = diskSrs().filter((sr) => sr.ref !== vdi.SR);
  const canGrow = !pastRecords.value && vdi.allowed_operations.includes("resize");
  return (
    <>
      <button
        type="button"
        disabled={!canGrow}
        title={canGrow ? "" : "The disk cannot be resized now."}
        aria-label={`Resize ${name}`}
        onClick={() => void resize(vdi, name)}
      >
        Resize
      </button>
      {others.length > 0 && (
        <ActionList
          label="Move to"
          aria-label={`Move ${name} to`}
          disabled={!!pastRecords.value}
          options={srOptions(others)}
          onPick={(sr) =>
            void runAndReport(`Move ${name} to ${nameOf(sr)}`, "VDI.pool_migrate", vdi.ref, sr, {})
          }
        />
      )}
    </>
  );
}

async function resize(vdi: Vdi, name: string): Promise<void> {
  const currentGib = vdi.virtual_size / GIB;
  await showDialog({
    title: `Resize ${name}`,
    detail:
      `The current size is ${formatBytes(vdi.virtual_size)}. Disks can only grow. Afterwards, ` +
      "extend the partition and file system in the guest.",
    confirmLabel: "Resize",
    text: {
      label: "New size (GiB)",
      value: String(Number((2 * currentGib).toFixed(2))),
      min: currentGib,
    },
    run: (input) => runTask("VDI.resize", vdi.ref, Math.round(Number(input.text) * GIB)),
  });
}

export async function deleteDisk(vdi: Vdi): Promise<void> {
  const name = vdi.name_label || "disk";
  const input = await showDialog({
    title: `Delete ${name}`,
    detail: "All data on the disk will be lost.",
    confirmLabel: "Delete",
    isDestructive: true,
  });
  if (input) await runAndReport(`Delete ${name}`, "VDI.destroy", vdi.ref);
}

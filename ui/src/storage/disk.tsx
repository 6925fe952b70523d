// What can be done to a disk, wherever it is shown: enlarge it, move it to other storage, delete it.

import { past, records } from "../api/live";
import type { Ref, Vdi } from "../api/records";
import { run } from "../api/tasks";
import { ask } from "../ask";
import { ActionList } from "../form";
import { formatBytes, nameOf } from "../pool/view";
import { diskSrs, srOptions } from "./choice";

const GIB = 2 ** 30;

/** The VMs that have the disk; snapshots do not count. */
export const holdersOf = (vdi: Vdi): Ref[] =>
  vdi.VBDs.flatMap((ref) => records.vbd.value.get(ref)?.VM ?? []).filter((vm) => !records.vm.value.get(vm)?.is_a_snapshot);

export function DiskActions({ vdi }: { vdi: Vdi }) {
  const name = vdi.name_label || "disk";
  const others = diskSrs().filter((sr) => sr.ref !== vdi.SR);
  const canGrow = !past.value && vdi.allowed_operations.includes("resize");
  return (
    <>
      <button disabled={!canGrow} title={canGrow ? "" : "Not possible now."} aria-label={`Enlarge ${name}`} onClick={() => void enlarge(vdi, name)}>
        Enlarge
      </button>
      {others.length > 0 && (
        <ActionList
          label="Move to"
          aria-label={`Move ${name} to`}
          disabled={!!past.value}
          options={srOptions(others)}
          onChoose={(sr) => void run(`Move ${name} to ${nameOf(sr)}`, "VDI.pool_migrate", vdi.ref, sr, {})}
        />
      )}
    </>
  );
}

async function enlarge(vdi: Vdi, name: string): Promise<void> {
  const now = vdi.virtual_size / GIB;
  const answer = await ask({
    title: `Enlarge ${name}`,
    detail: `It has ${formatBytes(vdi.virtual_size)}. The guest must then use the new space; a disk cannot shrink.`,
    verb: "Enlarge",
    text: { label: "New size, GiB", value: String(Number((2 * now).toFixed(2))), least: now },
  });
  if (answer) await run(`Enlarge ${name}`, "VDI.resize", vdi.ref, Math.round(Number(answer.text) * GIB));
}

export async function remove(vdi: Vdi): Promise<void> {
  const name = vdi.name_label || "disk";
  const answer = await ask({ title: `Delete ${name}?`, detail: "All that is on it is lost.", verb: "Delete", isHarsh: true });
  if (answer) await run(`Delete ${name}`, "VDI.destroy", vdi.ref);
}

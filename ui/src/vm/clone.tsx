// Creates a VM from another VM or from a snapshot, as a linked clone or a full copy.

import type { Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { runTask, showNotice } from "../api/tasks";
import { NULL_REF } from "../api/xenapi";
import { showDialog } from "../dialog";
import { Select, type Option } from "../form";
import { fetchNewDiskSrs, srOptions } from "../storage/sr-options";
import { installVm } from "./changes";

/** The storage option of a linked clone. The other options are the SRs of a full copy. */
const LINKED = "linked";

/** Ask for the name and the storage of a new VM, and create it from `source`. `name` is the proposed name. */
export async function clone(source: Vm, name = `${source.name_label} clone`): Promise<void> {
  const isSnapshot = source.is_a_snapshot;
  const isLive = !isSnapshot && source.power_state !== "Halted";
  const options: Option[] = [
    [LINKED, "Linked clone (shares unchanged blocks)"],
    [NULL_REF, "Full copy on the same storage"],
    ...srOptions(await fetchNewDiskSrs()).map(
      ([sr, label]): Option => [sr, `Full copy on ${label}`],
    ),
  ];
  let storage = LINKED;

  function create(newName: string): Promise<unknown> {
    if (!isSnapshot)
      return storage === LINKED
        ? runTask("VM.clone_live", source.ref, newName)
        : runTask("VM.copy", source.ref, newName, storage);
    // In XenAPI, the clone of a snapshot is a template.
    const copy = { full_copy: "true", ...(storage !== NULL_REF && { SR: storage }) };
    return installVm([
      source.ref,
      { name_label: newName },
      [],
      [],
      [],
      storage === LINKED ? {} : copy,
    ]);
  }

  const input = await showDialog({
    title: `${isSnapshot ? "Create VM from" : "Clone"} ${source.name_label}`,
    detail: (
      <div class="stack">
        <p>
          The new VM is halted. It gets the settings and the content of the disks, with new MAC
          addresses, but not the guest's memory or the contents of its TPM.
          {isLive && " For a full copy, take a snapshot, and create a VM from it."}
        </p>
        {!isLive && isPermitted("VM.copy") && (
          <Select label="Disks" options={options} onPick={(value) => (storage = value)} />
        )}
      </div>
    ),
    confirmLabel: isSnapshot ? "Create VM" : "Clone",
    text: { label: isSnapshot ? "Name of the new VM" : "Name of the clone", value: name },
    run: ({ text }) => create(text),
  });
  if (input && isSnapshot)
    showNotice(`Create VM ${input.text}`, "The VM is halted, and listed in the VMs view.");
}

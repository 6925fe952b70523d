// The dialog that renames an object.

import { changesOf } from "./api/changes";
import { showDialog } from "./dialog";

export async function rename(
  kind: "SR" | "VDI" | "network" | "pool",
  { ref, name_label: oldName }: { ref: string; name_label: string },
): Promise<void> {
  const text = { label: "Name", value: oldName };
  await showDialog({
    title: oldName ? `Rename ${oldName}` : "Set name",
    confirmLabel: "Rename",
    text,
    run: (input) =>
      changesOf((changes) => changes.set(kind, ref, "name_label", oldName, input.text)).send(),
  });
}

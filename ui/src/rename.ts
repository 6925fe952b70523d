// The dialog that renames an object.

import { runTask } from "./api/tasks";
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
    run: (input) => runTask(`${kind}.set_name_label`, ref, input.text),
  });
}

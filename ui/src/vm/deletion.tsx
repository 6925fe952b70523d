// Deletes VMs, templates and snapshots. The pool selects the snapshots and disks that go with them
// (docs/design/api.md#whole-vms-in-one-call).

import { decodeRecords, type Result } from "../api/tables";
import type { ComponentChildren } from "preact";
import { errorFormatters, errorMessage } from "../api/errors";
import { records } from "../api/live";
import type { Ref } from "../api/records";
import { runTask, waitForTask } from "../api/tasks";
import { ApiError, call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { formatBytes, formatNames, nameOf, pluralize } from "../model/view";
import { PropertyList } from "../panel";

const NAMES_SHOWN = 30;
const DISKS_REMAIN = "DISKS_REMAIN";
errorFormatters.set(
  DISKS_REMAIN,
  (disks) => `The VM is gone, but these disks remain. ${disks.join(" ")} Delete them in Storage.`,
);

/** A VM and its snapshots, each with the disks that are deleted with it. */
export type DisksByVm = Map<Ref, Ref[]>;

/** Return the objects that `uninstallVm` deletes. */
export const uninstalledObjects = async (vm: Ref): Promise<DisksByVm> =>
  new Map(Object.entries(await call("VM.get_uninstalled_objects", vm)));

/** Ask whether to delete a template or snapshot with the listed objects, and do so. `remark` precedes the list. */
export async function confirmAndDelete(vm: Ref, title: string, remark = ""): Promise<void> {
  const objects = await uninstalledObjects(vm);
  const detail = (
    <>
      <p>{remark} This cannot be undone.</p>
      <DeletedObjects objects={new Map([[vm, objects]])} />
    </>
  );
  if (await showDialog({ title, detail, confirmLabel: "Delete", isDestructive: true }))
    await uninstallVm(vm, objects);
}

/** The disks and snapshots that are deleted with some VMs, followed by further `properties`. */
export function DeletedObjects({
  objects,
  properties,
}: {
  objects: Map<Ref, DisksByVm>;
  properties?: Record<string, ComponentChildren>;
}) {
  const disks = [...objects].flatMap(([vm, own]) => own.get(vm) ?? []).map(describeDisk);
  const snapshots = [...objects]
    .flatMap(([vm, own]) => [...own].filter(([ref]) => ref !== vm))
    .map(([ref, copies]) => `${nameOf(ref) || "…"} (${pluralize(copies.length, "disk")})`);
  const list = (names: string[]) =>
    formatNames(
      names.map((name) => ({ name_label: name })),
      NAMES_SHOWN,
    );
  return (
    <PropertyList properties={{ Disks: list(disks), Snapshots: list(snapshots), ...properties }} />
  );
}

function describeDisk(ref: Ref): string {
  const disk = records.vdi.value.get(ref);
  if (!disk) return "…";
  // A snapshot's disk has the name of the VM's current disk.
  const prefix = disk.is_a_snapshot ? "snapshot of " : "";
  return `${prefix}${disk.name_label} (${formatBytes(disk.virtual_size)})`;
}

/**
 * Delete a VM, template or snapshot with the confirmed objects, and wait for the deletion of the disks. Rejects with
 * an error that names each disk that remains.
 */
export async function uninstallVm(vm: Ref, confirmed: DisksByVm): Promise<void> {
  const remaining = await uninstall(vm, confirmed);
  if (remaining.length > 0) throw new ApiError(DISKS_REMAIN, remaining);
}

/** Return an object's name, or undefined if it is gone. A failing getter would be logged as a scoped user's denial. */
async function fetchName(kind: "task" | "vdi", ref: Ref): Promise<string | undefined> {
  const { tables } = (await call("event.get_tables", { [kind]: ["name_label"] }, [ref])) as Result;
  return decodeRecords(tables, kind)[0]?.name_label;
}

/** Call VM.uninstall, wait for the deletions, and return a sentence about each disk that remains. */
async function uninstall(vm: Ref, objects: DisksByVm): Promise<string[]> {
  const result = await runTask("VM.uninstall", vm, Object.fromEntries(objects));
  const remaining: string[] = [];
  for (const [, disk, task] of result.matchAll(/(OpaqueRef:[\w-]+)<\/name>(OpaqueRef:[\w-]+)/g)) {
    // A task that does not exist would never finish, and the pool keeps a limited number of finished tasks.
    const reason = await fetchName("task", task!)
      .then((name) => (name === undefined ? "" : waitForTask(task!)))
      .then(() => "Its deletion has failed or was not started.", errorMessage);
    const name = await fetchName("vdi", disk!);
    if (name !== undefined) remaining.push(`${name}: ${reason}`);
  }
  return remaining;
}

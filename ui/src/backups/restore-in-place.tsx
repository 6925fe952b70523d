// The restore of a backup in place: the confirmation, the transfer, and the swap of the VM's disks.

import { pastRecords, records } from "../api/live";
import type { Ref, Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { reportFailure, runTask } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { showDialog } from "../dialog";
import { Select } from "../form";
import { Notice } from "../severity";
import { fetchNewDiskSrs, srOptions } from "../storage/sr-options";
import { formatMoment } from "../time";
import { lookUp } from "../untrusted";
import { confirmAndDelete } from "../vm/deletion";
import { backupTime, type RestorePoint } from "./restore-points";

/** An entry of the pool's preview. It needs a confirmation if it has an `id`. */
type Entry = Record<string, string>;

const KIND_LABELS = new Map([
  ["replaced", "Replaced"],
  ["added", "Attached again"],
  ["firmware", "Also replaced"],
  ["skipped", "Unchanged"],
]);
const KEPT = "The current state is kept as a snapshot until you delete it.";

const idsOf = (entries: Entry[]): string[] => entries.map(({ id = "" }) => id);

const Entries = ({ entries }: { entries: Entry[] }) => (
  <ul>
    {[...KIND_LABELS].map(([kind, label]) => {
      const texts = entries.filter((entry) => entry.kind === kind).map(({ text }) => text);
      return texts.length > 0 && <li key={kind}>{`${label}: ${texts.join(", ")}`}</li>;
    })}
  </ul>
);

/** Ask for the disks, restore them while the VM keeps running, and swap them in. */
export async function restoreInPlace(vm: Vm, { made, record }: RestorePoint): Promise<void> {
  const name = vm.name_label;
  const preview = (devices: string[]) =>
    call("VM_backup.preview_restore_in_place", record.ref, made, devices);
  const [entries, storage] = await Promise.all([preview([]), fetchNewDiskSrs()]);
  const disks = entries.filter((entry) => entry.userdevice && entry.kind !== "skipped");
  let [device, sr] = ["", NULL_REF];
  const input = await showDialog({
    title: `Restore ${name} in place`,
    detail: (
      <div class="stack">
        <p>
          {name} returns to its backup of {formatMoment(backupTime(made))}, and keeps its settings
          and addresses. A restore of all disks includes any TPM state and UEFI variables. {KEPT}
          {vm.power_state !== "Halted" &&
            " The VM keeps running during the transfer. You then confirm its shutdown."}
        </p>
        <Entries entries={entries} />
        <Select
          label="Disks"
          options={[
            ["", "All disks"],
            ...disks.map(({ userdevice = "", text }): [string, string] => [
              userdevice,
              `Only ${text}`,
            ]),
          ]}
          initial={device}
          onPick={(picked) => (device = picked)}
        />
        {Object.keys(vm.lost_disks).length > 0 && (
          <Select
            label="Storage for lost disks"
            options={[[NULL_REF, "Automatic"], ...srOptions(storage)]}
            initial={sr}
            onPick={(ref) => (sr = ref)}
          />
        )}
      </div>
    ),
    confirmLabel: "Restore in place",
    isDestructive: true,
  });
  if (!input) return;
  const devices = device ? [device] : [];
  const staging = await runTask("VM_backup.restore_in_place", record.ref, made, devices, sr);
  await complete(vm.ref, staging, idsOf(entries));
}

/** Swap a staged restore in. Ask first, unless the user has `seen` the IDs of all its effects. */
async function complete(ref: Ref, staging: Ref, seen: string[] = []): Promise<void> {
  const entries = await call("VM.preview_complete_restore", staging);
  const unseen = entries.filter(({ id }) => id && !seen.includes(id));
  const swap = (force: boolean) => runTask("VM.complete_restore", staging, idsOf(entries), force);
  if (unseen.length === 0) return void (await swap(false));
  const vm = records.vm.peek().get(ref);
  const [name, isHalted] = [vm?.name_label ?? "the VM", vm?.power_state === "Halted"];
  const hasRun = seen.length > 0 && unseen.some(({ kind }) => kind === "writes");
  const input = await showDialog({
    title: `Complete the restore of ${name}`,
    detail: (
      <div class="stack">
        <p>
          {hasRun && `${name} has run since you confirmed, and may have written data. `}
          {KEPT}
          {!isHalted && " The VM will be shut down."}
        </p>
        <Entries entries={entries} />
      </div>
    ),
    confirmLabel: isHalted ? "Swap disks" : "Shut down and swap disks",
    isDestructive: true,
    ...(isHalted ? {} : { choice: { label: "Power off without a clean shutdown", value: false } }),
  });
  if (input) await swap(input.choice);
}

/** Shows the restores that wait to be swapped into a VM, in that VM and in their staging VMs. */
export function StagedRestores({ vm }: { vm: Vm }) {
  if (pastRecords.value || !isPermitted("VM.complete_restore")) return null;
  const waiting = [...records.vm.value.values()].filter(
    (each) =>
      each.staged_restore?.VM &&
      (each.staged_restore.VM === vm.ref || each.ref === vm.ref) &&
      Object.keys(each.current_operations).length === 0,
  );
  return (
    <>
      {waiting.map(({ ref, staged_restore: staged }) => {
        const field = (key: string) => lookUp(staged, key) ?? "";
        const finish = () => reportFailure("Complete the restore", complete(field("VM"), ref));
        const discard = () =>
          reportFailure("Discard", confirmAndDelete(ref, "Discard the restore"));
        return (
          <Notice
            key={ref}
            tone="warning"
            action={
              <>
                <button type="button" onClick={() => void finish()}>
                  Complete restore…
                </button>
                <button type="button" onClick={() => void discard()}>
                  Discard…
                </button>
              </>
            }
          >
            The backup of {formatMoment(backupTime(field("restore_point")))} is ready to replace the
            VM's disks. It is discarded on {formatMoment(new Date(field("expires")))}.
          </Notice>
        );
      })}
    </>
  );
}

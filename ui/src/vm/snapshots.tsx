// A VM's snapshots: take one, go back to one.

import { records } from "../api/live";
import type { Ref, Vm } from "../api/records";
import { attempt, report, run, runTask } from "../api/tasks";
import { ask } from "../ask";
import { Form, type Values } from "../form";
import { timeOf } from "../pool/view";
import { formatDay, formatInstant, formatMoment } from "../time";
import { deleteVm } from "./changes";
import { OperationButton } from "./operation-button";

/** Take a snapshot; without a name it is called by the time. */
export const takeSnapshot = (vm: Vm, name = formatInstant(new Date())) => run(`Snapshot of ${vm.name_label}`, "VM.snapshot", vm.ref, name);

/** "" for one that is called by its time. */
function whenTaken({ name_label, snapshot_time }: Vm): string {
  const time = timeOf(snapshot_time);
  return name_label.includes(formatDay(time)) ? "" : formatMoment(time);
}

/** With the one that it keeps, the pool compares the VM at its next backup. */
const calledFor = ({ name_label }: Vm): string => (name_label.startsWith("backup for store ") ? "Kept for the next backup" : name_label);

export function Snapshots({ vm }: { vm: Vm }) {
  const snapshots = vm.snapshots.flatMap((ref) => records.vm.value.get(ref) ?? []).reverse();

  function take(values: Values, form: HTMLFormElement) {
    void takeSnapshot(vm, values.text("name") || undefined);
    form.reset();
  }

  return (
    <>
      {snapshots.length === 0 && <p class="detail">A snapshot keeps the VM's disks as they are now, so that you can go back to that.</p>}
      <ul class="devices">
        {snapshots.map((snapshot) => (
          <li key={snapshot.ref}>
            <span>
              {calledFor(snapshot)} <span class="detail">{whenTaken(snapshot)}</span>
            </span>
            <div class="actions">
              <OperationButton
                vm={snapshot}
                operation="revert"
                label={`Revert to ${snapshot.name_label}`}
                onClick={() => void revert(vm, snapshot)}
              >
                Revert
              </OperationButton>
              <OperationButton
                vm={snapshot}
                operation="destroy"
                label={`Delete the snapshot ${snapshot.name_label}`}
                onClick={() => void remove(snapshot)}
              >
                Delete
              </OperationButton>
            </div>
          </li>
        ))}
      </ul>
      <Form class="move" onSend={take}>
        <input name="name" aria-label="Name of the new snapshot" placeholder="Name, or else the time" />
        <OperationButton vm={vm} operation="snapshot">Take snapshot</OperationButton>
      </Form>
    </>
  );
}

async function revert(vm: Vm, snapshot: Vm): Promise<void> {
  const title = `Revert ${vm.name_label} to ${snapshot.name_label}?`;
  const isOff = vm.power_state === "Halted";
  const detail = `${isOff ? "" : "It is powered off for that. "}All that changed since then is lost.`;
  const choice = isOff ? undefined : { label: "Start it again afterwards", value: true };
  const answer = await ask({ title, detail, verb: "Revert", isHarsh: true, choice });
  if (answer) await attempt(`Revert ${vm.name_label}`, goBack(vm.ref, snapshot, !!answer.choice));
}

async function goBack(vm: Ref, snapshot: Vm, startsAgain: boolean): Promise<void> {
  await runTask("VM.revert", snapshot.ref);
  // With one that has the memory, too, the VM is as it was suspended.
  if (startsAgain) await runTask(snapshot.power_state === "Suspended" ? "VM.resume" : "VM.start", vm, false, false);
}

async function remove(snapshot: Vm): Promise<void> {
  const answer = await ask({ title: `Delete the snapshot ${snapshot.name_label}?`, verb: "Delete", isHarsh: true });
  if (answer) await deleteVm(snapshot.ref, true).catch((error) => report(`Delete ${snapshot.name_label}`, error));
}

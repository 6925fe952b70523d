// The form that sets up, edits and stops the replication of a VM's disks to another host.

import { lookUp } from "../untrusted";
import { Changes } from "../api/changes";
import { useSignal } from "@preact/signals";
import type { Vm } from "../api/records";
import { runTask } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { showDialog } from "../dialog";
import { EditForm } from "../form";
import { NumberField } from "../number-field";
import { hosts } from "../model/view";
import { isReplicatedToHost } from "./protection";

const MINUTE_S = 60;
const INTERVAL_MINUTES_MAX = 7 * 24 * 60;
/** The option value that keeps the current destination. */
const CURRENT_DESTINATION = "same";

export function HostReplicationForm({ vm, onDone }: { vm: Vm; onDone: () => void }) {
  // The policy when the form was opened, so that status updates do not reset the user's input.
  const { value: original } = useSignal<Record<string, string>>(
    isReplicatedToHost(vm) ? vm.replication : {},
  );
  const isFixed = original.is_anywhere === "false";
  const others = hosts.value.filter(
    (host) => host.ref !== vm.resident_on && !(isFixed && host.name_label === original.host),
  );

  async function save(form: FormData) {
    const destination = String(form.get("place"));
    const seconds = (name: string) => Math.round(MINUTE_S * Number(form.get(name)));
    const [host, sr] =
      destination === CURRENT_DESTINATION
        ? [NULL_REF, await call("SR.get_by_uuid", original.sr!)]
        : [destination, NULL_REF];
    const changes = new Changes();
    for (const key of original.state
      ? ["every", "max_loss", "is_anywhere", ...(isFixed ? ["sr"] : [])]
      : [])
      changes.expect("VM", vm.ref, `replication:${key}`, lookUp(original, key));
    changes.add("VM.replicate", vm.ref, host, sr, seconds("every"), seconds("loss"));
    await changes.apply();
  }

  async function stopReplication() {
    const detail =
      "The working snapshots are deleted. The last replica remains as a snapshot, but the VM " +
      "no longer fails over automatically.";
    const choice = { label: "Also delete the last replica", value: false };
    const input = await showDialog({
      title: `Stop replication of ${vm.name_label}`,
      detail,
      confirmLabel: "Stop replication",
      isDestructive: true,
      choice,
    });
    return !!input && runTask("VM.stop_replication", vm.ref, input.choice);
  }

  return (
    <EditForm
      kind="host-replication"
      label={`Replication of ${vm.name_label}`}
      save={save}
      onDone={onDone}
      removal={original.state ? { label: "Stop replication", run: stopReplication } : undefined}
    >
      <p class="detail">
        The pool replicates all disks of the VM to another host, to which the VM can fail over.
        After each sync, a guest that writes randomly across a large disk is slower for a while;
        choose a longer interval for such guests.
      </p>
      <label>
        Destination host
        <select name="place">
          {isFixed && <option value={CURRENT_DESTINATION}>{original.host}</option>}
          <option value={NULL_REF}>any host (automatic)</option>
          {others.map((host) => (
            <option key={host.ref} value={host.ref}>
              {host.name_label}
            </option>
          ))}
        </select>
      </label>
      <NumberField
        label="Interval in minutes (0: replicate once)"
        name="every"
        value={Number(original.every ?? MINUTE_S) / MINUTE_S}
        min={0}
        max={INTERVAL_MINUTES_MAX}
      />
      <NumberField
        label="Maximum replica age for automatic failover, in minutes (0: no limit)"
        name="loss"
        value={Number(original.max_loss ?? 0) / MINUTE_S}
        min={0}
      />
    </EditForm>
  );
}

// Orders that the pool keeps replicas of a VM's disks on another host; changes the order, and ends it.

import { useSignal } from "@preact/signals";
import { explain } from "../api/errors";
import type { Ref, Vm } from "../api/records";
import { runTask } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { ask } from "../ask";
import { NumberField } from "../number-field";
import { hosts } from "../pool/view";
import { isCopiedHere } from "./copies";

const MINUTE_S = 60;
const WEEK_MIN = 7 * 24 * 60;
/** Where the replicas are already. */
const SAME = "same";

export function CopyOrder({ vm, onEnd }: { vm: Vm; onEnd: () => void }) {
  const problem = useSignal("");
  // As it was when the form was opened: what is chosen stays chosen while replicas are made.
  const { value: held } = useSignal<Record<string, string>>(isCopiedHere(vm) ? vm.replication : {});
  const isFixed = held.is_anywhere === "false";
  const others = hosts.value.filter((host) => host.ref !== vm.resident_on && !(isFixed && host.name_label === held.host));

  async function order(form: FormData) {
    const place = String(form.get("place"));
    const seconds = (name: string) => Math.round(MINUTE_S * Number(form.get(name)));
    const [host, sr] = place === SAME ? [NULL_REF, await call<Ref>("SR.get_by_uuid", held.sr)] : [place, NULL_REF];
    await runTask("VM.replicate", vm.ref, host, sr, seconds("every"), seconds("loss"));
    onEnd();
  }

  async function end() {
    const detail = "The working snapshots are deleted. The last replica remains as a snapshot, but the VM no longer fails over automatically.";
    const choice = { label: "Also delete the last replica", value: false };
    const answer = await ask({ title: `End the replicas of ${vm.name_label}?`, detail, verb: "End", isHarsh: true, choice });
    if (!answer) return;
    await runTask("VM.stop_replication", vm.ref, answer.choice);
    onEnd();
  }

  const attempt = (work: Promise<void>) => void work.catch((error) => (problem.value = explain(error)));

  function submit(event: SubmitEvent) {
    event.preventDefault();
    attempt(order(new FormData(event.target as HTMLFormElement)));
  }

  return (
    <form class="settings" aria-label={`Replicas of ${vm.name_label}`} onSubmit={submit}>
      <p class="detail">
        The pool copies all disks of the VM to another host, where it can go on if its own is lost. After each replica, a guest that writes
        all over a large disk is slower for a while: give it more time between two.
      </p>
      <label>
        To
        <select name="place">
          {isFixed && <option value={SAME}>{held.host}</option>}
          <option value={NULL_REF}>any host: the pool chooses</option>
          {others.map((host) => <option key={host.ref} value={host.ref}>{host.name_label}</option>)}
        </select>
      </label>
      <NumberField
        label="Minutes between replicas (0: only one is made)"
        name="every"
        value={Number(held.every ?? MINUTE_S) / MINUTE_S}
        least={0}
        most={WEEK_MIN}
      />
      <NumberField
        label="It starts there by itself from a replica of at most so many minutes (0: any)"
        name="loss"
        value={Number(held.max_loss ?? 0) / MINUTE_S}
        least={0}
      />
      {problem.value && <p role="alert" class="problem">{problem}</p>}
      <div class="buttons">
        {held.state && <button type="button" class="harsh" onClick={() => attempt(end())}>End the replicas</button>}
        <button type="button" onClick={onEnd}>Cancel</button>
        <button class="primary">Save</button>
      </div>
    </form>
  );
}

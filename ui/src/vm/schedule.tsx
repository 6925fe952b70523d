// When the pool starts a VM, stops it and takes snapshots of it, and which VMs must answer before it starts.

import { useSignal } from "@preact/signals";
import { explain } from "../api/errors";
import { records } from "../api/live";
import { byName, type Vm } from "../api/records";
import { may } from "../api/role";
import { call, NULL_REF } from "../api/xenapi";
import { inWords } from "../pool/schedules";
import { guests, namesIn } from "../pool/view";

/** Settings of shared/protocol/settings.py that are typed in: key, label, example. */
const TIMES = [
  ["start-at", "Start at, UTC", "never; or such as Mon-Fri 07:00"],
  ["stop-at", "Shut down at, UTC", "never; or such as 19:00"],
] as const;
const ANSWER = [
  ["ready-port", "It answers at port", "by its guest agent"],
  ["ready-address", "At the address", "as its agent says"],
  ["ready-wait-s", "Others wait for it, seconds", "300"],
] as const;

function neededBy(vm: Vm): Vm[] {
  const uuids = vm.other_config.needs?.split(",").map((uuid) => uuid.trim());
  return uuids ? guests.value.filter(({ uuid }) => uuids.includes(uuid)) : [];
}

/** What of all that is set, by how people call it. */
export function scheduleFacts(vm: Vm) {
  const vmss = records.vmss.value.get(vm.snapshot_schedule);
  const { "start-at": start, "stop-at": stop } = vm.other_config;
  return {
    Starts: start && `${start} UTC`,
    "Shuts down": stop && `${stop} UTC`,
    "Snapshot schedule": vmss && `${vmss.name_label}: ${inWords(vmss)}`,
    Needs: namesIn(neededBy(vm)),
  };
}

export function Schedule({ vm, onEnd }: { vm: Vm; onEnd: () => void }) {
  const problem = useSignal("");
  const needed = neededBy(vm);
  const mayOrder = may("VM.set_order");

  async function save(form: FormData) {
    const text = (name: string) => String(form.get(name) ?? "").trim();
    const wanted = Object.fromEntries([...TIMES, ...ANSWER].map(([key]) => [key, text(key)]));
    if (mayOrder) wanted.needs = form.getAll("needs").filter(Boolean).join();
    // In one call, so that all stays as it was if one value is refused.
    const all = Object.entries({ ...(await call<Record<string, string>>("VM.get_other_config", vm.ref)), ...wanted });
    await call("VM.set_other_config", vm.ref, Object.fromEntries(all.filter(([key, value]) => value || !(key in wanted))));
    if (form.has("vmss") && text("vmss") !== vm.snapshot_schedule) await call("VM.set_snapshot_schedule", vm.ref, text("vmss"));
  }

  function submit(event: SubmitEvent) {
    event.preventDefault();
    save(new FormData(event.target as HTMLFormElement)).then(onEnd, (error) => (problem.value = explain(error)));
  }

  const field = ([key, label, example]: readonly [string, string, string]) => (
    <label key={key}>
      {label}
      <input name={key} defaultValue={vm.other_config[key]} placeholder={example} />
    </label>
  );

  return (
    <form class="settings" aria-label={`Schedule of ${vm.name_label}`} onSubmit={submit}>
      <div class="fields">{TIMES.map(field)}</div>
      <label>
        Snapshot schedule
        <select name="vmss" disabled={!may("VM.set_snapshot_schedule")}>
          <option value={NULL_REF}>none</option>
          {[...records.vmss.value.values()].sort(byName).map((vmss) => (
            <option key={vmss.ref} value={vmss.ref} selected={vmss.ref === vm.snapshot_schedule}>{vmss.name_label}: {inWords(vmss)}</option>
          ))}
        </select>
      </label>
      <p class="detail">When the pool starts VMs, each waits until those that it needs answer. It stops them in reverse.</p>
      {needed.map(({ uuid, name_label }) => (
        <label key={uuid} class="choice">
          <input type="checkbox" name="needs" value={uuid} defaultChecked disabled={!mayOrder} />
          Needs {name_label}
        </label>
      ))}
      <label>
        {needed.length > 0 ? "Also needs" : "Needs"}
        <select name="needs" disabled={!mayOrder}>
          <option value="">no other VM</option>
          {guests.value.filter((other) => other.ref !== vm.ref && !needed.includes(other)).map(({ uuid, name_label }) => <option key={uuid} value={uuid}>{name_label}</option>)}
        </select>
      </label>
      <p class="detail">For VMs that need {vm.name_label}:</p>
      <div class="fields">{ANSWER.map(field)}</div>
      {problem.value && <p role="alert" class="problem">{problem}</p>}
      <div class="buttons">
        <button type="button" onClick={onEnd}>Cancel</button>
        <button class="primary">Save</button>
      </div>
    </form>
  );
}

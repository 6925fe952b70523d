// When the pool starts a VM, stops it and takes snapshots of it, and which VMs must answer before it starts.

import { useState } from "preact/hooks";

import { records } from "../api/live";
import { byName, type Vm } from "../api/records";
import { may } from "../api/role";
import { call, NULL_REF } from "../api/xenapi";
import { Choice, EditForm, Field, Select, type Option, type Values } from "../form";
import { inWords } from "../pool/schedules";
import { poolZone } from "../pool/time-zone";
import { guests, namesIn } from "../pool/view";
import { namingZone, zoneOf } from "../time";

/** Settings of shared/protocol/settings.py that are typed in: key, label, example. */
const TIMES = [
  ["start-at", "Start at", "never; or such as Mon-Fri 07:00"],
  ["stop-at", "Shut down at", "never; or such as 19:00"],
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
    Starts: namingZone(start),
    "Shuts down": namingZone(stop),
    "Snapshot schedule": vmss && `${vmss.name_label}: ${inWords(vmss)}`,
    Needs: namesIn(neededBy(vm)),
  };
}

export function Schedule({ vm, onEnd }: { vm: Vm; onEnd: () => void }) {
  // The form saves only the fields that differ from this record, so it keeps concurrent changes.
  const [opened] = useState(vm);
  const needed = neededBy(opened);
  const mayOrder = may("VM.set_order");

  async function save(form: Values) {
    const text = (name: string) => form.text(name).trim();
    const entered = Object.fromEntries([...TIMES, ...ANSWER].map(([key]) => [key, text(key)]));
    if (mayOrder) entered.needs = form.getAll("needs").filter(Boolean).join();
    const wanted = Object.fromEntries(Object.entries(entered).filter(([key, value]) => value !== (opened.other_config[key] ?? "")));
    // In one call, so that all stays as it was if one value is refused.
    const all = Object.entries({ ...(await call<Record<string, string>>("VM.get_other_config", vm.ref)), ...wanted });
    await call("VM.set_other_config", vm.ref, Object.fromEntries(all.filter(([key, value]) => value || !(key in wanted))));
    if (form.has("vmss") && text("vmss") !== opened.snapshot_schedule) await call("VM.set_snapshot_schedule", vm.ref, text("vmss"));
  }

  // The zone of a time that is entered without one, as in shared/protocol/schedule_settings.py.
  const zoneFor = (key: string) => {
    const stored = [key, "start-at", "stop-at"].map((each) => vm.other_config[each]).find(Boolean);
    return stored ? zoneOf(stored) : poolZone();
  };
  const field = ([key, label, example]: readonly [string, string, string]) => (
    <Field key={key} label={label} name={key} defaultValue={opened.other_config[key]} placeholder={example} />
  );
  const schedules = [...records.vmss.value.values()].sort(byName).map((vmss): Option => [vmss.ref, `${vmss.name_label}: ${inWords(vmss)}`]);
  const others = guests.value.filter((other) => other.ref !== vm.ref && !needed.includes(other)).map(({ uuid, name_label }): Option => [uuid, name_label]);

  return (
    <EditForm label={`Schedule of ${vm.name_label}`} save={save} onEnd={onEnd}>
      <div class="fields">{TIMES.map(([key, label, example]) => field([key, `${label}, ${zoneFor(key)}`, example]))}</div>
      <p class="detail">For another time zone, add its name: 07:00 {poolZone() === "UTC" ? "Europe/Berlin" : poolZone()}.</p>
      <Select label="Snapshot schedule" name="vmss" disabled={!may("VM.set_snapshot_schedule")} initial={opened.snapshot_schedule} options={[[NULL_REF, "none"], ...schedules]} />
      <p class="detail">When the pool starts VMs, each waits until those that it needs answer. It stops them in reverse.</p>
      {needed.map(({ uuid, name_label }) => (
        <Choice key={uuid} name="needs" value={uuid} defaultChecked disabled={!mayOrder}>Needs {name_label}</Choice>
      ))}
      <Select label={needed.length > 0 ? "Also needs" : "Needs"} name="needs" disabled={!mayOrder} options={[["", "no other VM"], ...others]} />
      <p class="detail">For VMs that need {vm.name_label}:</p>
      <div class="fields">{ANSWER.map(field)}</div>
    </EditForm>
  );
}

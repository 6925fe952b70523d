// Schedules by which the pool takes snapshots. A VM's own schedule says which of them it has.

import { useSignal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { past, records } from "../api/live";
import { byName, type Vmss } from "../api/records";
import { may } from "../api/role";
import { attempt, run, runTask } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { Allowed } from "../allowed";
import { ask } from "../ask";
import { Changeable } from "../changeable";
import { confirmEdit } from "../confirm-edit";
import { Choice, Field, Form, type Values } from "../form";
import { NumberField } from "../number-field";
import { TimeZoneField } from "./time-zone";
import { guests, namesIn } from "./view";

const DAYS = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];
const RETAINED_MAX = 10;

const timeOf = ({ schedule }: Vmss) => [schedule.hour, schedule.min].map((part = "0") => part.padStart(2, "0")).join(":");
const daysOf = ({ frequency, schedule }: Vmss) => (frequency === "weekly" ? (schedule.days ?? "Monday").split(",") : DAYS);

/** When it takes snapshots, and how many it keeps. */
export function inWords(vmss: Vmss): string {
  const days = vmss.frequency === "weekly" ? daysOf(vmss).join(", ") : "each day";
  const when = vmss.frequency === "hourly" ? `each hour at ${timeOf(vmss).slice(2)}` : `${days} at ${timeOf(vmss)}`;
  return `${when} ${vmss.time_zone}${vmss.type === "checkpoint" ? ", with memory" : ""}, keeps ${vmss.retained_snapshots}${vmss.enabled ? "" : "; disabled"}`;
}

export function Schedules() {
  const schedules = [...records.vmss.value.values()].sort(byName);
  if (schedules.length === 0 && (past.value || !may("VMSS.create"))) return null;
  return (
    <section class="card" aria-label="Snapshot schedules">
      <h2>Snapshot schedules</h2>
      {schedules.length === 0 && <p class="detail">The pool takes snapshots of VMs at set times, and deletes the old ones.</p>}
      <ul class="devices">{schedules.map((vmss) => <Row key={vmss.ref} vmss={vmss} />)}</ul>
      <Changeable label="Add a schedule" to="VMSS.create">{(end, cancel) => <ScheduleForm end={end}>{cancel}</ScheduleForm>}</Changeable>
    </section>
  );
}

function Row({ vmss }: { vmss: Vmss }) {
  const name = vmss.name_label;
  const vms = guests.value.filter((vm) => vm.snapshot_schedule === vmss.ref);

  async function remove() {
    if (!(await ask({ title: `Remove the schedule ${name}?`, detail: "Its snapshots stay.", verb: "Remove", isHarsh: true }))) return;
    for (const vm of await call<string[]>("VMSS.get_VMs", vmss.ref)) await call("VM.set_snapshot_schedule", vm, NULL_REF);
    await runTask("VMSS.destroy", vmss.ref);
  }

  return (
    <li aria-label={name}>
      <div>
        {name} <span class="detail">{inWords(vmss)}</span>
        <div class="detail">{namesIn(vms) || "No VM yet: choose it in a VM, by Schedule."}</div>
        <Allowed to="VMSS.destroy">
          <div class="actions">
            <button disabled={!!past.value || vms.length === 0} onClick={() => void run(`Snapshots of ${name}`, "VMSS.snapshot_now", vmss.ref)}>Run now</button>
            <button class="harsh" disabled={!!past.value} onClick={() => void attempt(`Remove the schedule ${name}`, remove())}>Remove</button>
            <Changeable label="Change" to="VMSS.set_schedule">{(end, cancel) => <ScheduleForm held={vmss} end={end}>{cancel}</ScheduleForm>}</Changeable>
          </div>
        </Allowed>
      </div>
    </li>
  );
}

/** The record that a form describes. */
function recordOf(form: FormData) {
  const [hour, min] = String(form.get("time")).split(":");
  const days = form.getAll("day");
  const frequency = form.has("hourly") ? "hourly" : days.length === DAYS.length ? "daily" : "weekly";
  return {
    // Saved first, so that an unknown zone changes nothing.
    time_zone: String(form.get("time_zone")),
    name_label: form.get("name"),
    retained_snapshots: Number(form.get("keep")),
    type: form.has("memory") ? "checkpoint" : "snapshot",
    frequency,
    schedule: { hourly: { min }, daily: { hour, min }, weekly: { hour, min, days: days.join() } }[frequency],
    enabled: form.has("enabled"),
  };
}

/** Whether a form and a schedule have the same value for a key; the form pads hours and minutes with a zero. */
const isSame = (shown: string | undefined, held = "0"): boolean => shown === held.padStart(2, "0");

/** A new schedule has the pool's zone, and is then moved if the form names another. */
async function create({ time_zone, ...record }: ReturnType<typeof recordOf>): Promise<void> {
  const ref = await call<string>("VMSS.create", record);
  await call("VMSS.set_time_zone", ref, time_zone).catch(async (error) => {
    await call("VMSS.destroy", ref);
    throw error;
  });
}

function ScheduleForm({ held, end, children }: { held?: Vmss; end: () => void; children: ComponentChildren }) {
  const isHourly = useSignal(held?.frequency === "hourly");
  // The schedule when the form was opened: only fields that differ from it are saved.
  const { value: opened } = useSignal(held);

  async function save(record: ReturnType<typeof recordOf>) {
    if (!opened) return void (await create(record).then(end));
    const isTimeKept = record.frequency === opened.frequency && Object.entries(record.schedule!).every(([key, value]) => isSame(value, opened.schedule[key as keyof Vmss["schedule"]]));
    const changes = Object.entries(record).filter(([field, value]) => (field === "schedule" ? !isTimeKept : String(value) !== String(opened[field as keyof Vmss])));
    const isKeepChanged = changes.some(([field]) => field === "retained_snapshots");
    if (isKeepChanged && !(await confirmEdit("VMSS.set_retained_snapshots", opened.ref, record.retained_snapshots))) return;
    for (const [field, value] of changes) await call(`VMSS.set_${field}`, opened.ref, value);
    end();
  }

  function submit(values: Values) {
    const record = recordOf(values);
    void attempt(`Save the schedule ${record.name_label}`, save(record));
  }

  return (
    <Form class="settings" aria-label="Snapshot schedule" onSend={submit}>
      <div class="fields">
        <Field label="Name" name="name" required defaultValue={held?.name_label} />
        <Field label="Time" type="time" name="time" required defaultValue={held ? timeOf(held) : "02:00"} />
        <TimeZoneField zone={held?.time_zone} />
        <NumberField label="Snapshots kept" name="keep" value={Number(held?.retained_snapshots ?? 7)} least={1} most={RETAINED_MAX} step="1" />
      </div>
      <Choice name="hourly" checked={isHourly.value} onChange={(event) => (isHourly.value = event.currentTarget.checked)}>Each hour, at that minute</Choice>
      {!isHourly.value && (
        <div class="actions" role="group" aria-label="Days">
          {DAYS.map((day) => (
            <Choice key={day} name="day" value={day} defaultChecked={!held || daysOf(held).includes(day)}>{day.slice(0, 3)}</Choice>
          ))}
        </div>
      )}
      <Choice name="memory" defaultChecked={held?.type === "checkpoint"}>With the memory of running VMs</Choice>
      <Choice name="enabled" defaultChecked={held?.enabled ?? true}>Enabled</Choice>
      <div class="actions">
        <button class="primary">Save</button>
        {children}
      </div>
    </Form>
  );
}

// A VM's start, shutdown and snapshot schedules, and the VMs that must be ready before it starts.

import { Changes } from "../api/changes";
import { useState } from "preact/hooks";

import { records } from "../api/live";
import { byName, type Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { NULL_REF } from "../api/xenapi";
import { Checkbox, EditForm, Field, Select, type Option, type FormValues } from "../form";
import { describeSchedule } from "../vm-list/snapshot-schedules";
import { poolZone } from "../pool/time-zone";
import { guests, formatNames } from "../model/view";
import { withExplicitZone, zoneOf } from "../time";
import { lookUp } from "../untrusted";

/** The text settings from shared/settings/definitions.py, as [key, label, placeholder]. */
const TIME_FIELDS = [
  ["start-at", "Start at", "Never"],
  ["stop-at", "Shut down at", "Never"],
] as const;
const READINESS_FIELDS = [
  ["ready-port", "Readiness port", "use the guest agent"],
  ["ready-address", "Readiness address", "from the guest agent"],
  ["ready-wait-s", "Readiness timeout (seconds)", "300"],
] as const;

function dependenciesOf(vm: Vm): Vm[] {
  const uuids = vm.other_config.needs?.split(",").map((uuid) => uuid.trim());
  return uuids ? guests.value.filter(({ uuid }) => uuids.includes(uuid)) : [];
}

/**
 * Return the VM's start and shutdown times, snapshot schedule and dependencies as display texts,
 * keyed by label. A setting that is not set is empty or undefined.
 */
export function scheduleProperties(vm: Vm) {
  const vmss = records.vmss.value.get(vm.snapshot_schedule);
  const { "start-at": start, "stop-at": stop } = vm.other_config;
  return {
    "Scheduled start": withExplicitZone(start),
    "Scheduled shutdown": withExplicitZone(stop),
    "Snapshot schedule": vmss && `${vmss.name_label}: ${describeSchedule(vmss)}`,
    "Depends on": formatNames(dependenciesOf(vm)),
  };
}

export function ScheduleForm({ vm, onDone }: { vm: Vm; onDone: () => void }) {
  // The form saves only the fields that differ from this record, so it keeps concurrent changes.
  const [original] = useState(vm);
  const dependencies = dependenciesOf(original);
  const canSetDependencies = isPermitted("VM.set_order");

  async function save(form: FormValues) {
    const text = (name: string) => form.text(name).trim();
    const entered = Object.fromEntries(
      [...TIME_FIELDS, ...READINESS_FIELDS].map(([key]) => [key, text(key)]),
    );
    if (canSetDependencies) entered.needs = form.getAll("needs").filter(Boolean).join();
    const changes = new Changes();
    for (const [key, value] of Object.entries(entered))
      changes.setKey(
        "VM",
        vm.ref,
        `other_config:${key}`,
        lookUp(original.other_config, key),
        value,
      );
    if (form.has("vmss"))
      changes.set("VM", vm.ref, "snapshot_schedule", original.snapshot_schedule, text("vmss"));
    await changes.apply();
  }

  // The zone of a time that is entered without one, as in shared/settings/schedule_settings.py.
  const zoneFor = (key: string) => {
    const stored = [key, "start-at", "stop-at"]
      .map((each) => lookUp(vm.other_config, each))
      .find(Boolean);
    return stored ? zoneOf(stored) : poolZone();
  };
  const field = ([key, label, example]: readonly [string, string, string]) => (
    <Field
      key={key}
      label={label}
      name={key}
      defaultValue={lookUp(original.other_config, key)}
      placeholder={example}
    />
  );
  const schedules = [...records.vmss.value.values()]
    .sort(byName)
    .map((vmss): Option => [vmss.ref, `${vmss.name_label}: ${describeSchedule(vmss)}`]);
  const others = guests.value
    .filter((other) => other.ref !== vm.ref && !dependencies.includes(other))
    .map(({ uuid, name_label }): Option => [uuid, name_label]);

  return (
    <EditForm kind="vm-schedule" label={`Schedule of ${vm.name_label}`} save={save} onDone={onDone}>
      <div class="fields long-placeholders">
        {TIME_FIELDS.map(([key, label, example]) =>
          field([key, `${label} (${zoneFor(key)})`, example]),
        )}
      </div>
      <p class="detail">
        Enter a time such as 19:00 or Mon-Fri 07:00. For another time zone, add its name: 07:00{" "}
        {poolZone() === "UTC" ? "Europe/Berlin" : poolZone()}.
      </p>
      <Select
        label="Snapshot schedule"
        name="vmss"
        disabled={!isPermitted("VM.set_snapshot_schedule")}
        initial={original.snapshot_schedule}
        options={[[NULL_REF, "none"], ...schedules]}
      />
      {dependencies.map(({ uuid, name_label }) => (
        <Checkbox
          key={uuid}
          name="needs"
          value={uuid}
          defaultChecked
          disabled={!canSetDependencies}
        >
          Depends on {name_label}
        </Checkbox>
      ))}
      <Select
        label={dependencies.length > 0 ? "Also depends on" : "Depends on"}
        name="needs"
        disabled={!canSetDependencies}
        options={[["", "no other VM"], ...others]}
      />
      <p class="detail">
        When the pool starts VMs, each VM waits until its dependencies are ready. VMs are shut down
        in reverse order.
      </p>
      <p class="form-section">
        <strong>Readiness check for VMs that depend on {vm.name_label}</strong>
      </p>
      <div class="fields long-placeholders">{READINESS_FIELDS.map(field)}</div>
    </EditForm>
  );
}

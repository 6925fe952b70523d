// The pool's time zone: its dialog, the schedules in other time zones, and the form field for a time zone.

import { useSignal } from "@preact/signals";
import { changesOf } from "../api/changes";
import { useId } from "preact/hooks";
import { pastRecords, records } from "../api/live";
import { reportFailure } from "../api/tasks";
import { FormDialog, type FormControls } from "../form-dialog";
import { Field, Form } from "../form";
import { zoneOf } from "../time";
import { guests, formatNames, pool } from "../model/view";

export const poolZone = (): string => pool.value?.time_zone ?? "UTC";

/** A field for a time zone name. The initial value is `zone`, or the pool's zone. */
export function TimeZoneField({ zone = poolZone() }: { zone?: string }) {
  const list = useId();
  const names = new Set([poolZone(), "UTC", ...Intl.supportedValuesOf("timeZone")]);
  return (
    <>
      <Field label="Time zone" name="time_zone" required list={list} defaultValue={zone} />
      <datalist id={list}>
        {[...names].map((name) => (
          <option key={name} value={name} />
        ))}
      </datalist>
    </>
  );
}

/**
 * Return the schedules that are not in the pool's time zone, labelled like "daily summary (UTC)"
 * for formatNames. This covers backup and snapshot schedules, the daily summary mail, and the start
 * and shutdown times of VMs.
 */
function schedulesInOtherZones(): { name_label: string }[] {
  const { backup_schedules = {}, other_config = {} } = pool.value ?? {};
  const setting = (name: string, text?: string) => (text ? [[name, zoneOf(text)]] : []);
  const all = [
    ...Object.entries(backup_schedules).map(([name, { time_zone = "UTC" }]) => [
      `backups ${name}`.trim(),
      time_zone,
    ]),
    ...[...records.vmss.value.values()].map((vmss) => [
      `snapshots ${vmss.name_label}`,
      vmss.time_zone,
    ]),
    ...setting("daily summary", other_config["mail-summary-at"]),
    ...guests.value.flatMap((vm) => [
      ...setting(`start of ${vm.name_label}`, vm.other_config["start-at"]),
      ...setting(`shutdown of ${vm.name_label}`, vm.other_config["stop-at"]),
    ]),
  ];
  return all
    .filter(([, zone]) => zone !== poolZone())
    .map(([name, zone]) => ({ name_label: `${name} (${zone})` }));
}

export function EditTimeZone() {
  return (
    <FormDialog label="Edit time zone" method="pool.set_time_zone">
      {(close, cancel) => <TimeZoneForm close={close} cancel={cancel} />}
    </FormDialog>
  );
}

function TimeZoneForm({ close, cancel }: FormControls) {
  const { ref, time_zone: shown } = useSignal(pool.value!).value;
  const save = (zone: string) =>
    changesOf((changes) => changes.set("pool", ref, "time_zone", shown, zone)).send();
  return (
    <Form
      kind="time-zone"
      onValues={(values) =>
        reportFailure("Set the time zone", save(values.text("time_zone")).then(close))
      }
    >
      <TimeZoneField />
      <p class="detail">New schedules use this time zone. Existing schedules keep their zones.</p>
      <div class="buttons">
        {cancel}
        <button type="submit" class="primary" disabled={!!pastRecords.value}>
          Save
        </button>
      </div>
    </Form>
  );
}

export function TimeZone() {
  const others = schedulesInOtherZones();
  return (
    <>
      {poolZone()}
      {others.length > 0 && (
        <p class="detail">
          These schedules keep their zones: {formatNames(others)}. To move a schedule, edit its time
          zone, or run <code>vmpool schedule move-all</code>.
        </p>
      )}
    </>
  );
}

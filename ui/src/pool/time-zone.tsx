// The pool's time zone, the schedules that are in another one, and the field for entering a zone.

import { useId } from "preact/hooks";
import { past, records } from "../api/live";
import { attempt } from "../api/tasks";
import { call } from "../api/xenapi";
import { Changeable } from "../changeable";
import { Field, Form } from "../form";
import { zoneOf } from "../time";
import { guests, namesIn, pool } from "./view";

export const poolZone = (): string => pool.value?.time_zone ?? "UTC";

/** The name of a zone; initially `zone`, or the pool's. */
export function TimeZoneField({ zone = poolZone() }: { zone?: string }) {
  const list = useId();
  const names = new Set([poolZone(), "UTC", ...Intl.supportedValuesOf("timeZone")]);
  return (
    <>
      <Field label="Time zone" name="time_zone" required list={list} defaultValue={zone} />
      <datalist id={list}>{[...names].map((name) => <option key={name} value={name} />)}</datalist>
    </>
  );
}

/** The schedules that are not in the pool's zone, each named with its own zone. */
function inOtherZones(): { name_label: string }[] {
  const { backup_schedules = {}, other_config = {} } = pool.value ?? {};
  const setting = (name: string, text?: string) => (text ? [[name, zoneOf(text)]] : []);
  const all = [
    ...Object.entries(backup_schedules).map(([name, { time_zone = "UTC" }]) => [`backups ${name}`.trim(), time_zone]),
    ...[...records.vmss.value.values()].map((vmss) => [`snapshots ${vmss.name_label}`, vmss.time_zone]),
    ...setting("daily summary", other_config["mail-summary-at"]),
    ...guests.value.flatMap((vm) => [...setting(`start of ${vm.name_label}`, vm.other_config["start-at"]), ...setting(`shutdown of ${vm.name_label}`, vm.other_config["stop-at"])]),
  ];
  return all.filter(([, zone]) => zone !== poolZone()).map(([name, zone]) => ({ name_label: `${name} (${zone})` }));
}

export function TimeZone() {
  const others = inOtherZones();
  return (
    <section class="card" aria-label="Pool time zone">
      <h2>Time zone</h2>
      <p>New schedules use {poolZone()}.</p>
      {others.length > 0 && (
        <p class="detail">
          These schedules keep their zones: {namesIn(others)}. To move a schedule, edit its time zone, or run <code>vmpool schedule move-all</code>.
        </p>
      )}
      <Changeable label="Edit time zone" to="pool.set_time_zone">
        {(end, cancel) => (
          <Form onSend={(values) => attempt("Set the time zone", call("pool.set_time_zone", pool.value!.ref, values.text("time_zone")).then(end))}>
            <div class="fields"><TimeZoneField /></div>
            <div class="actions">
              <button class="primary" disabled={!!past.value}>Save</button>
              {cancel}
            </div>
          </Form>
        )}
      </Changeable>
    </section>
  );
}

// The backups of VMs: which there are, whether they have booted, and by which schedules the pool makes them.

import { computed, signal, useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { followDevices, past, records } from "../api/live";
import type { Ref, Vm } from "../api/records";
import { may } from "../api/role";
import { attempt, isUnderWay, messageOf, run, unbroken } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { Allowed } from "../allowed";
import { ask } from "../ask";
import { confirmAdoption, confirmEdit, previewEdit } from "../confirm-edit";
import { Choice } from "../form";
import { AskWhy } from "../history/why";
import { NumberField } from "../number-field";
import { formatMoment, zoneOffset } from "../time";
import { BackupFiles } from "./backup-files";
import { BACKUP_WORK, TaskRow } from "./activity";
import { backupsOf, dayOfBackup, restorePointsOf, type RestorePoint } from "./columns";
import { isNamed, query } from "./search";
import { TimeZoneField } from "./time-zone";
import { byName, guests, linkTo, pool, timeOf } from "./view";

/** More rows than anybody reads; the search finds the others. */
const ROWS_MAX = 80;
const STATES = {
  booted: { label: "has booted", title: "A copy of the VM has booted from this backup." },
  failed: { label: "does not boot", title: "A copy of the VM has not booted from this backup." },
  unproven: { label: "not tried", title: "Whether a copy of the VM boots from this backup was not tried yet." },
};

type Schedule = Record<string, string>;

/** A VM, or one of which only backups are left. */
interface Row {
  uuid: string;
  name_label: string;
  vm?: Vm;
  /** That of the last backup; "" for never. */
  day: string;
}

const schedules = (): [string, Schedule][] => Object.entries(pool.value?.backup_schedules ?? {});

/** The name of the one that is being changed; null for none. */
const edited = signal<string | null>(null);

export function Backups() {
  useEffect(followDevices, []);
  const held = schedules();
  const isNew = held.length === 0 || edited.value === NEW;
  const tasks = [...records.task.value.values()].filter((task) => BACKUP_WORK[messageOf(task)] && isUnderWay(task));
  return (
    <>
      <section class="card" aria-label="Schedule">
        <ul class="devices">
          {held.map(([name, schedule]) => (
            <li key={name}>{edited.value === name ? <Form name={name} held={schedule} /> : <Scheduled name={name} schedule={schedule} />}</li>
          ))}
          {tasks.map((task) => <TaskRow key={task.ref} task={task} />)}
        </ul>
        {held.length === 0 && <p>The pool makes no backups yet.{may("pool.set_backup_schedule") && " Say where they shall be, and how often."}</p>}
        {isNew && may("pool.set_backup_schedule") && <Form name={NEW} held={{}} isFirst={held.length === 0} />}
        {!isNew && may("pool.set_backup_schedule") && <button disabled={!!past.value} onClick={() => (edited.value = NEW)}>Add a schedule</button>}
        {held.length > 0 && <CopiedElsewhere />}
      </section>
      {held.length > 0 && <List />}
    </>
  );
}

function Scheduled({ name, schedule }: { name: string; schedule: Schedule }) {
  const called = name ? ` ${name}` : "";
  return (
    <Allowed to="pool.set_backup_schedule">
      <span>{name && <strong>{name}: </strong>}{inWords(schedule)}</span>
      <div class="actions">
        <button disabled={!!past.value} aria-label={`Change${called}`} onClick={() => (edited.value = name)}>Change</button>
        <button disabled={!!past.value} aria-label={`Scrub${called}`} title="Read all backups and verify their checksums." onClick={() => void run("Scrub backups", "VM_backup.scrub", name)}>Scrub</button>
        <button class="primary" disabled={!!past.value} aria-label={`Back up now${called}`} onClick={() => void run("Back up", "VM_backup.run", [], name)}>
          Back up now
        </button>
      </div>
    </Allowed>
  );
}

/** When all backups were last copied to S3 or elsewhere; where to is in a file of the masters, with its secrets. */
function CopiedElsewhere() {
  const copies = [...records.message.value.values()].filter(({ name }) => name === "VM_BACKUPS_COPIED");
  const last = copies.at(-1);
  return last ? <p class="detail">{last.body} That was on {formatMoment(timeOf(last.timestamp))}.</p> : null;
}

function inWords({ target, time, time_zone = "UTC", every_hours, tags, VMs, keep_hourly, keep_daily, keep_weekly, keep_monthly }: Schedule): string {
  const some = [tags && `with the tag ${tags!.replaceAll(",", " or ")}`, VMs && `${VMs.split(",").length} chosen ones`].filter(Boolean);
  const which = some.length ? `VMs: ${some.join(", ")}` : "all VMs";
  const kept = [[keep_hourly, "hour"], [keep_daily, "day"], [keep_weekly, "week"], [keep_monthly, "month"]].filter(([count]) => Number(count));
  const hours = Number(every_hours);
  const often = hours < 24 ? `Every ${hours === 1 ? "hour" : `${hours} hours`}, as at` : "Every day at";
  const when = time ? `${often} ${time} ${time_zone}` : "Only on demand";
  return `${when}, to ${target}: ${which}. The last backups of ${kept.map(([count, unit]) => `${count} ${unit}${count === "1" ? "" : "s"}`).join(", ")} are kept.`;
}

/** Of a new schedule, which is not called anything yet. */
const NEW = "\0";
/** What a place on S3 is reached with, and its backups are encrypted by. */
const SECRETS = { AWS_ACCESS_KEY_ID: "Access key", AWS_SECRET_ACCESS_KEY: "Secret key", RESTIC_PASSWORD: "Password of the backups" };
const OFTEN = { 1: "hour", 2: "2 hours", 3: "3 hours", 4: "4 hours", 6: "6 hours", 8: "8 hours", 12: "12 hours", 24: "day" };

function Form({ name, held, isFirst }: { name: string; held: Schedule; isFirst?: boolean }) {
  const tags = [...new Set(guests.value.flatMap((vm) => vm.tags))].sort();
  const target = useSignal(held.target ?? "");
  const often = useSignal(held.every_hours ?? "24");
  const places = [...records.sr.value.values()].filter((sr) => sr.shared && ["nfs", "file"].includes(sr.type));
  const isKnown = (pool.value?.other_config["backup-secrets"] ?? "").split(" ").includes(name || "-");
  const close = () => (edited.value = null);
  // The settings when the form was opened: only fields that differ from them are saved.
  const { value: opened } = useSignal(held);

  async function save(form: HTMLFormElement) {
    const { called = isFirst ? "" : name, ...given } = Object.fromEntries(new FormData(form)) as Schedule;
    const secrets = Object.fromEntries(Object.keys(SECRETS).filter((key) => given[key]).map((key) => [key, given[key]]));
    for (const key of Object.keys(SECRETS)) delete given[key];
    const place = places.find((sr) => sr.name_label === given.target)?.uuid ?? given.target!;
    if (name === NEW && called in pool.value!.backup_schedules) {
      await ask({ title: `The schedule ${called} exists`, detail: "Choose another name, or change that schedule.", verb: "Close", isNotice: true });
      return;
    }
    const shown: Schedule = { VMs: "", ...given, target: place };
    // An empty map would remove the schedule, so the target is always sent.
    const changes = Object.fromEntries(Object.entries(shown).filter(([key, value]) => value !== opened[key]));
    const wanted = { target: held.target, ...changes };
    if (!(await confirmEdit("pool.set_backup_schedule", pool.value!.ref, wanted, called))) return;
    if (held.target && changes.target) {
      const detail = `${await remaining()} The retention also applies to backups that the new target has already.`;
      if (!(await ask({ title: "Change the target?", detail, verb: "Change" }))) return;
    }
    if (Object.keys(secrets).length > 0) await call("pool.set_backup_secrets", called, secrets);
    await call("pool.set_backup_schedule", pool.value!.ref, wanted, called);
    close();
    if (changes.target && shown.time) await unbroken(confirmAdoption(pool.value!.ref, called, shown.time));
  }

  async function remaining(): Promise<string> {
    const { restore_points } = await previewEdit("pool.set_backup_schedule", pool.value!.ref, {}, name);
    return `The backups in ${held.target} remain (${restore_points} known), but the pool no longer lists or prunes them. The working snapshots are deleted.`;
  }

  async function turnOff() {
    const detail = `The schedule makes no more backups. ${await remaining()}`;
    if (!(await ask({ title: "Turn off backups?", detail, verb: "Turn off", isHarsh: true }))) return;
    await call("pool.set_backup_schedule", pool.value!.ref, {}, name);
    close();
  }

  function submit(event: SubmitEvent) {
    event.preventDefault();
    attempt("Schedule backups", save(event.target as HTMLFormElement));
  }

  return (
    <form aria-label="Schedule backups" onSubmit={submit}>
      <div class="fields">
        {name === NEW && !isFirst && (
          <label>
            Name
            <input name="called" required pattern="[A-Za-z][\w\-]{0,29}" placeholder="databases" />
          </label>
        )}
        <label class="wide">
          Folder that every master has, NFS share, shared storage, or S3
          <input
            name="target"
            required
            list="places"
            value={target}
            onInput={(event) => (target.value = event.currentTarget.value)}
          />
          <datalist id="places">{places.map((sr) => <option key={sr.ref} value={sr.name_label} />)}</datalist>
        </label>
      </div>
      <p class="detail">Places are written like /srv/backups, server:/path or s3:https://server/bucket.</p>
      {target.value.startsWith("s3:") && (
        <div class="fields">
          {Object.entries(SECRETS).map(([key, label]) => (
            <label key={key}>
              {label}
              <input name={key} type="password" autocomplete="new-password" required={!isKnown} placeholder={isKnown ? "set; type to replace it" : ""} />
            </label>
          ))}
          <p class="detail">Keep the password elsewhere, too: without it nobody can read these backups.</p>
        </div>
      )}
      <div class="fields">
        <label>
          Every
          <select name="every_hours" value={often} onChange={(event) => (often.value = event.currentTarget.value)}>
            {Object.entries(OFTEN).map(([hours, label]) => <option key={hours} value={hours}>{label}</option>)}
          </select>
        </label>
        <label>
          At
          <input name="time" type="time" defaultValue={held.time ?? "02:00"} />
        </label>
        <TimeZoneField zone={held.time_zone} />
        <label>
          Only VMs with the tag
          <input name="tags" list="tags" placeholder="all VMs" defaultValue={held.tags} />
          <datalist id="tags">{tags.map((tag) => <option key={tag} value={tag} />)}</datalist>
        </label>
        {opened.VMs && <Choice name="VMs" value={opened.VMs} defaultChecked>Selected VMs ({opened.VMs.split(",").length})</Choice>}
      </div>
      <div class="fields">
        <NumberField name="keep_hourly" label="Hours kept" value={Number(held.keep_hourly ?? (often.value === "24" ? "0" : "24"))} least={0} step="1" />
        <NumberField name="keep_daily" label="Days kept" value={Number(held.keep_daily ?? "7")} least={0} step="1" />
        <NumberField name="keep_weekly" label="Weeks kept" value={Number(held.keep_weekly ?? "4")} least={0} step="1" />
        <NumberField name="keep_monthly" label="Months kept" value={Number(held.keep_monthly ?? "0")} least={0} step="1" />
        <NumberField name="verify" label="VMs booted from it as a test" value={Number(held.verify ?? "1")} least={0} step="1" />
        <button class="primary" disabled={!!past.value}>Save</button>
        {!isFirst && <button type="button" onClick={close}>Cancel</button>}
        {held.target && <button type="button" class="harsh" onClick={() => attempt("Turn off backups", turnOff())}>Turn off</button>}
      </div>
    </form>
  );
}

/** All VMs and those of which only backups are left, with what was not backed up for the longest time first. */
const rows = computed<Row[]>(() => {
  const left = new Map(backupsOf.value);
  const found: Row[] = guests.value.map((vm) => (left.delete(vm.uuid), { uuid: vm.uuid, name_label: vm.name_label, vm, day: dayOfBackup(vm.uuid) }));
  for (const [uuid, [backup]] of left) found.push({ uuid, name_label: backup!.name_label, day: dayOfBackup(uuid) });
  if (left.size > 0) found.sort(byName); // the others are in this order already
  return found.sort((one, other) => (one.day < other.day ? -1 : one.day > other.day ? 1 : 0));
});

function List() {
  const found = query.value ? rows.value.filter((row) => isNamed(row.name_label)) : rows.value;
  return (
    <section class="card new" aria-label="Backups">
      <ul class="devices many">
        {found.slice(0, ROWS_MAX).map(({ uuid, name_label, vm }) => <BackupRow key={uuid} uuid={uuid} name={name_label || uuid} vm={vm} />)}
      </ul>
      {found.length > ROWS_MAX && <p class="detail">{found.length - ROWS_MAX} more were backed up later. The search finds them.</p>}
      {found.length === 0 && <p>{rows.value.length ? "Nothing is called that." : "The pool has no VMs yet."}</p>}
    </section>
  );
}

/** A backup's name is when it was made: 2026-12-24T02-00-00Z. */
const momentOf = (made: string): string =>
  formatMoment(new Date(made.replace(/T(\d\d)-(\d\d)-/, "T$1:$2:")));

const HOUR_MS = 3_600_000;

/** What explains why a VM has no newer backup, which it should have by now; undefined if it is as it should be. */
function lateBy(vm: Vm | undefined, kept: RestorePoint[]): Ref | undefined {
  if (!vm || past.value) return undefined;
  for (const [name, schedule] of schedules()) {
    const { time, tags, VMs } = schedule;
    const isMeant = !(tags || VMs) || VMs?.split(",").includes(vm.uuid) || vm.tags.some((tag) => tags?.split(",").includes(tag));
    const horizon = new Date(Date.now() + HOUR_MS).toISOString().replaceAll(":", "-");
    const last = kept.find(({ by, damage, made }) => by.schedule === name && !damage && made < horizon);
    if (time && isMeant && (last?.made ?? "") < lastDue(schedule)) return last?.by.ref ?? vm.ref;
  }
  return undefined;
}

/** When backups were due that must have been made by now, as a backup would be called: the pool has a quarter of the time for them. */
function lastDue({ time, time_zone = "UTC", every_hours }: Schedule): string {
  const period = Number(every_hours) * HOUR_MS;
  // Around a change of daylight saving time, the offsets are chosen so that no backup is called late too early.
  const offsets = [Date.now() - 48 * HOUR_MS, Date.now()].map((moment) => zoneOffset(time_zone, moment));
  const now = Date.now() - Math.max(HOUR_MS, period / 4) + Math.min(...offsets);
  const [hours, minutes] = time!.split(":").map(Number);
  const first = new Date(now - 24 * HOUR_MS).setUTCHours(hours!, minutes!, 0, 0) - 24 * HOUR_MS;
  return new Date(now - ((now - first) % period) - Math.max(...offsets)).toISOString().slice(0, 19).replaceAll(":", "-");
}

/** It is given no more than it shows, so that it is drawn again only when that has changed. */
function BackupRow({ uuid, name, vm }: { uuid: string; name: string; vm?: Vm }) {
  const chosen = useSignal("");
  const kept = restorePointsOf(uuid);
  const keyOf = ({ made, by }: RestorePoint) => `${made}/${by.schedule}`;
  const last = kept[0];
  const one = kept.find((each) => keyOf(each) === chosen.value) ?? last;
  const state = one && STATES[one.by.backups[one.made]!];
  const isLastOfItsSchedule = one && one === kept.find(({ by }) => by === one.by);
  const late = lateBy(vm, kept);
  const isReading = useSignal(false);
  const pin = one?.isPinned ? "Unpin" : "Pin";

  async function remove({ made, by }: RestorePoint) {
    const detail = `The damaged backup of ${momentOf(made)} is deleted, including its readable data.`;
    if (await ask({ title: `Delete a backup of ${name}?`, detail, verb: "Delete", isHarsh: true })) await run(`Delete a backup of ${name}`, "VM_backup.delete", by.ref, [made]);
  }

  async function restore({ made, by }: RestorePoint) {
    const text = { label: "Name of the new VM", value: vm ? `${name} restored` : name };
    const answer = await ask({ title: `Restore ${name}?`, detail: `As it was on ${momentOf(made)}. It becomes ${vm ? "a second VM beside this one, with new MAC addresses" : "the same VM again"}, and does not run yet.`, verb: "Restore", text });
    if (answer) await run(`Restore ${name}`, "VM_backup.restore", by.ref, made, answer.text, NULL_REF);
  }

  return (
    <li>
      <span>
        {vm ? <a href={linkTo({ vm: uuid })}>{name}</a> : name}
        {!vm && <span class="badge">deleted</span>}
        {late && <AskWhy of={late} about={`No newer backup of ${name}`} only={["backup"]} />}
      </span>
      {isReading.value && one && <BackupFiles backup={one.by} made={one.made} title={`${name}, ${momentOf(one.made)}`} leave={() => (isReading.value = false)} />}
      <div class="actions">
        {one ? (
          <>
            {one.damage ? (
              <span class="lacking" title={one.damage}>damaged</span>
            ) : (
              <span class={state === STATES.failed ? "lacking" : "detail"} title={state!.title}>{state!.label}</span>
            )}
            {!one.damage && !one.hasChecksums && <span class="badge" title="An older version made this backup. A restore cannot verify its data.">no checksums</span>}
            <select aria-label={`Backup of ${name}`} value={keyOf(one)} onChange={(event) => (chosen.value = event.currentTarget.value)}>
              {kept.map((each) => (
                <option key={keyOf(each)} value={keyOf(each)}>{momentOf(each.made)}{each.by.schedule && ` · ${each.by.schedule}`}{each.damage && " · damaged"}{each.isPinned && " · pinned"}</option>
              ))}
            </select>
            <Allowed to="VM_backup.restore">
              <button disabled={!!past.value} aria-label={`Restore ${name}`} onClick={() => void restore(one)}>Restore</button>
              <button disabled={!!past.value} aria-label={`Files of ${name}`} onClick={() => (isReading.value = true)}>Files…</button>
              <button disabled={!!past.value || !isLastOfItsSchedule} aria-label={`Boot a copy of ${name}`} onClick={() => void run(`Boot a copy of ${name}`, "VM_backup.verify", one.by.ref)}>
                Boot a copy
              </button>
              <button disabled={!!past.value} aria-label={`${pin} the backup of ${name}`} title="Retention keeps a pinned backup." onClick={() => void run(`${pin} a backup of ${name}`, `VM_backup.${pin.toLowerCase()}`, one.by.ref, one.made)}>
                {pin}
              </button>
              {one.damage && <button class="harsh" disabled={!!past.value} aria-label={`Delete the backup of ${name}`} onClick={() => void remove(one)}>Delete</button>}
            </Allowed>
          </>
        ) : (
          <span class="lacking">no backup</span>
        )}
        <Allowed to="VM_backup.run">
          <button disabled={!!past.value || !vm} aria-label={`Back up ${name}`} onClick={() => void run(`Back up ${name}`, "VM_backup.run", [vm?.ref])}>Back up</button>
        </Allowed>
      </div>
    </li>
  );
}

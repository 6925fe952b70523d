// The Backups view: backup schedules, and each VM's restore points with their boot test results.

import { computed, signal, useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { watchDetails, pastRecords, records } from "../api/live";
import type { Ref, Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { reportFailure, isInProgress, methodOf, runAndReport, guardUnload } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { RequirePermission } from "../require-permission";
import { showDialog } from "../dialog";
import { confirmAdoption, confirmEdit, previewEdit } from "../confirm-edit";
import { Checkbox } from "../form";
import { ExplainLink } from "../history/explanation";
import { NumberField } from "../number-field";
import { formatMoment, zoneOffset } from "../time";
import { BackupFiles } from "./backup-files";
import { BACKUP_TASK_LABELS, TaskRow } from "./running-tasks";
import { backupsByVm, lastBackupDate, restorePointsOf, type RestorePoint } from "./columns";
import { matchesSearch, query } from "./search";
import { TimeZoneField } from "./time-zone";
import { byName, guests, linkTo, pool, parseTime } from "./view";

/** The maximum number of rows. Further VMs can be found with the search. */
const ROWS_MAX = 80;
const STATES = {
  booted: { label: "boot test passed", title: "A test VM booted successfully from this backup." },
  failed: { label: "boot test failed", title: "A test VM failed to boot from this backup." },
  unproven: { label: "not tested", title: "No boot test has been run for this backup." },
};

type Schedule = Record<string, string>;

/** An existing VM, or a deleted VM that still has backups. */
interface Row {
  uuid: string;
  name_label: string;
  vm?: Vm;
  /** The date of the last backup, or "" if there is none. */
  day: string;
}

const schedules = (): [string, Schedule][] => Object.entries(pool.value?.backup_schedules ?? {});

/** The name of the schedule that is being edited, or null. */
const editedName = signal<string | null>(null);

export function Backups() {
  useEffect(watchDetails, []);
  const saved = schedules();
  const isNew = saved.length === 0 || editedName.value === NEW;
  const tasks = [...records.task.value.values()].filter((task) => BACKUP_TASK_LABELS[methodOf(task)] && isInProgress(task));
  return (
    <>
      <section class="card" aria-label="Backup schedules">
        <ul class="devices">
          {saved.map(([name, schedule]) => (
            <li key={name}>{editedName.value === name ? <ScheduleForm name={name} saved={schedule} /> : <ScheduleSummary name={name} schedule={schedule} />}</li>
          ))}
          {tasks.map((task) => <TaskRow key={task.ref} task={task} />)}
        </ul>
        {saved.length === 0 && <p>No backups are scheduled.{isPermitted("pool.set_backup_schedule") && " Choose a target and an interval."}</p>}
        {isNew && isPermitted("pool.set_backup_schedule") && <ScheduleForm name={NEW} saved={{}} isFirst={saved.length === 0} />}
        {!isNew && isPermitted("pool.set_backup_schedule") && <button disabled={!!pastRecords.value} onClick={() => (editedName.value = NEW)}>Add schedule</button>}
        {saved.length > 0 && <OffsiteCopyStatus />}
      </section>
      {saved.length > 0 && <BackupList />}
    </>
  );
}

function ScheduleSummary({ name, schedule }: { name: string; schedule: Schedule }) {
  const scheduleName = name ? ` ${name}` : "";
  return (
    <RequirePermission method="pool.set_backup_schedule">
      <span>{name && <strong>{name}: </strong>}{describeSchedule(schedule)}</span>
      <div class="actions">
        <button disabled={!!pastRecords.value} aria-label={`Edit${scheduleName}`} onClick={() => (editedName.value = name)}>Edit</button>
        <button disabled={!!pastRecords.value} aria-label={`Scrub${scheduleName}`} title="Read all backups and verify their checksums." onClick={() => void runAndReport("Scrub backups", "VM_backup.scrub", name)}>Scrub</button>
        <button class="primary" disabled={!!pastRecords.value} aria-label={`Back up now${scheduleName}`} onClick={() => void runAndReport("Back up", "VM_backup.run", [], name)}>
          Back up now
        </button>
      </div>
    </RequirePermission>
  );
}

/**
 * The text and time of the latest VM_BACKUPS_COPIED alert, which reports an off-site copy of the
 * backups, for example to S3. Renders nothing if there is no such alert. The copy's destination and
 * credentials are configured in a file on the masters.
 */
function OffsiteCopyStatus() {
  const copies = [...records.message.value.values()].filter(({ name }) => name === "VM_BACKUPS_COPIED");
  const last = copies.at(-1);
  return last ? <p class="detail">{last.body} ({formatMoment(parseTime(last.timestamp))})</p> : null;
}

function describeSchedule({ target, time, time_zone = "UTC", every_hours, tags, VMs, keep_hourly, keep_daily, keep_weekly, keep_monthly }: Schedule): string {
  const filters = [tags && `tagged ${tags!.replaceAll(",", " or ")}`, VMs && `${VMs.split(",").length} selected`].filter(Boolean);
  const selection = filters.length ? `VMs: ${filters.join(", ")}` : "all VMs";
  const retained = [[keep_hourly, "hour"], [keep_daily, "day"], [keep_weekly, "week"], [keep_monthly, "month"]].filter(([count]) => Number(count));
  const hours = Number(every_hours);
  const interval = hours < 24 ? `Every ${hours === 1 ? "hour" : `${hours} hours`}, aligned to` : "Daily at";
  const when = time ? `${interval} ${time} ${time_zone}` : "On demand only";
  return `${when}, to ${target}: ${selection}. Retention: ${retained.map(([count, unit]) => `${count} ${unit}${count === "1" ? "" : "s"}`).join(", ")}.`;
}

/** The placeholder name of a schedule that is being created. */
const NEW = "\0";
/** The credentials of an S3 target, and the encryption password of its backups. */
const SECRETS = { AWS_ACCESS_KEY_ID: "Access key", AWS_SECRET_ACCESS_KEY: "Secret key", RESTIC_PASSWORD: "Encryption password" };
const INTERVALS = { 1: "1 hour", 2: "2 hours", 3: "3 hours", 4: "4 hours", 6: "6 hours", 8: "8 hours", 12: "12 hours", 24: "1 day" };

function ScheduleForm({ name, saved, isFirst }: { name: string; saved: Schedule; isFirst?: boolean }) {
  const tags = [...new Set(guests.value.flatMap((vm) => vm.tags))].sort();
  const target = useSignal(saved.target ?? "");
  const interval = useSignal(saved.every_hours ?? "24");
  const targetSrs = [...records.sr.value.values()].filter((sr) => sr.shared && ["nfs", "file"].includes(sr.type));
  const hasSecrets = (pool.value?.other_config["backup-secrets"] ?? "").split(" ").includes(name || "-");
  const close = () => (editedName.value = null);
  // The settings when the form was opened: only fields that differ from them are saved.
  const { value: original } = useSignal(saved);

  async function save(form: HTMLFormElement) {
    const { called: scheduleName = isFirst ? "" : name, ...entered } = Object.fromEntries(new FormData(form)) as Schedule;
    const secrets = Object.fromEntries(Object.keys(SECRETS).filter((key) => entered[key]).map((key) => [key, entered[key]]));
    for (const key of Object.keys(SECRETS)) delete entered[key];
    const targetId = targetSrs.find((sr) => sr.name_label === entered.target)?.uuid ?? entered.target!;
    if (name === NEW && scheduleName in pool.value!.backup_schedules) {
      await showDialog({ title: `Duplicate schedule name`, detail: `A schedule named ${scheduleName} already exists. Choose another name, or edit that schedule.`, confirmLabel: "Close", isNotice: true });
      return;
    }
    const formValues: Schedule = { VMs: "", ...entered, target: targetId };
    // An empty map would remove the schedule, so the target is always sent.
    const changes = Object.fromEntries(Object.entries(formValues).filter(([key, value]) => value !== original[key]));
    const update = { target: saved.target, ...changes };
    if (!(await confirmEdit("pool.set_backup_schedule", pool.value!.ref, update, scheduleName))) return;
    if (saved.target && changes.target) {
      const detail = `${await describeRemainingBackups()} The retention also applies to backups that already exist in the new target.`;
      if (!(await showDialog({ title: "Change backup target", detail, confirmLabel: "Change" }))) return;
    }
    if (Object.keys(secrets).length > 0) await call("pool.set_backup_secrets", scheduleName, secrets);
    await call("pool.set_backup_schedule", pool.value!.ref, update, scheduleName);
    close();
    if (changes.target && formValues.time) await guardUnload(confirmAdoption(pool.value!.ref, scheduleName, formValues.time));
  }

  async function describeRemainingBackups(): Promise<string> {
    const { restore_points } = await previewEdit("pool.set_backup_schedule", pool.value!.ref, {}, name);
    return `The backups in ${saved.target} remain (${restore_points} known), but the pool no longer lists or prunes them. The working snapshots are deleted.`;
  }

  async function deleteSchedule() {
    const detail = `The schedule will create no further backups. ${await describeRemainingBackups()}`;
    if (!(await showDialog({ title: "Delete backup schedule", detail, confirmLabel: "Delete schedule", isDestructive: true }))) return;
    await call("pool.set_backup_schedule", pool.value!.ref, {}, name);
    close();
  }

  function submit(event: SubmitEvent) {
    event.preventDefault();
    reportFailure("Save backup schedule", save(event.target as HTMLFormElement));
  }

  return (
    <form aria-label="Backup schedule" onSubmit={submit}>
      <div class="fields">
        {name === NEW && !isFirst && (
          <label>
            Name
            <input name="called" required pattern="[A-Za-z][\w\-]{0,29}" placeholder="databases" />
          </label>
        )}
        <label class="wide">
          Target (directory on every master, NFS share, shared storage or S3)
          <input
            name="target"
            required
            list="backup-targets"
            value={target}
            onInput={(event) => (target.value = event.currentTarget.value)}
          />
          <datalist id="backup-targets">{targetSrs.map((sr) => <option key={sr.ref} value={sr.name_label} />)}</datalist>
        </label>
      </div>
      <p class="detail">Examples: /srv/backups, server:/path or s3:https://server/bucket.</p>
      {target.value.startsWith("s3:") && (
        <div class="fields">
          {Object.entries(SECRETS).map(([key, label]) => (
            <label key={key}>
              {label}
              <input name={key} type="password" autocomplete="new-password" required={!hasSecrets} placeholder={hasSecrets ? "set; type to replace" : ""} />
            </label>
          ))}
          <p class="detail">Store the password in a safe place. The backups cannot be read without it.</p>
        </div>
      )}
      <div class="fields">
        <label>
          Interval
          <select name="every_hours" value={interval} onChange={(event) => (interval.value = event.currentTarget.value)}>
            {Object.entries(INTERVALS).map(([hours, label]) => <option key={hours} value={hours}>{label}</option>)}
          </select>
        </label>
        <label>
          Start time
          <input name="time" type="time" defaultValue={saved.time ?? "02:00"} />
        </label>
        <TimeZoneField zone={saved.time_zone} />
        <label>
          VM tag filter
          <input name="tags" list="tags" placeholder="all VMs" defaultValue={saved.tags} />
          <datalist id="tags">{tags.map((tag) => <option key={tag} value={tag} />)}</datalist>
        </label>
        {original.VMs && <Checkbox name="VMs" value={original.VMs} defaultChecked>Selected VMs ({original.VMs.split(",").length})</Checkbox>}
      </div>
      <div class="fields">
        <NumberField name="keep_hourly" label="Keep hourly" value={Number(saved.keep_hourly ?? (interval.value === "24" ? "0" : "24"))} min={0} step="1" />
        <NumberField name="keep_daily" label="Keep daily" value={Number(saved.keep_daily ?? "7")} min={0} step="1" />
        <NumberField name="keep_weekly" label="Keep weekly" value={Number(saved.keep_weekly ?? "4")} min={0} step="1" />
        <NumberField name="keep_monthly" label="Keep monthly" value={Number(saved.keep_monthly ?? "0")} min={0} step="1" />
        <NumberField name="verify" label="VMs to boot-test" value={Number(saved.verify ?? "1")} min={0} step="1" />
        <button class="primary" disabled={!!pastRecords.value}>Save</button>
        {!isFirst && <button type="button" onClick={close}>Cancel</button>}
        {saved.target && <button type="button" class="danger" onClick={() => reportFailure("Delete backup schedule", deleteSchedule())}>Delete schedule</button>}
      </div>
    </form>
  );
}

/**
 * All guests, and deleted VMs that still have backups, ordered by the date of the last intact
 * backup: none first, then oldest first.
 */
const rows = computed<Row[]>(() => {
  const orphaned = new Map(backupsByVm.value);
  const result: Row[] = guests.value.map((vm) => (orphaned.delete(vm.uuid), { uuid: vm.uuid, name_label: vm.name_label, vm, day: lastBackupDate(vm.uuid) }));
  for (const [uuid, [backup]] of orphaned) result.push({ uuid, name_label: backup!.name_label, day: lastBackupDate(uuid) });
  if (orphaned.size > 0) result.sort(byName); // existing VMs are already sorted by name
  return result.sort((a, b) => (a.day < b.day ? -1 : a.day > b.day ? 1 : 0));
});

function BackupList() {
  const result = query.value ? rows.value.filter((row) => matchesSearch(row.name_label)) : rows.value;
  return (
    <section class="card new" aria-label="Backups">
      <ul class="devices multi-column">
        {result.slice(0, ROWS_MAX).map(({ uuid, name_label, vm }) => <BackupRow key={uuid} uuid={uuid} name={name_label || uuid} vm={vm} />)}
      </ul>
      {result.length > ROWS_MAX && <p class="detail">{result.length - ROWS_MAX} more VMs are not shown. Use the search to find them.</p>}
      {result.length === 0 && <p>{rows.value.length ? "No matches." : "The pool has no VMs yet."}</p>}
    </section>
  );
}

/** Format a backup's name, which is its creation time (2026-12-24T02-00-00Z), in the browser's time zone. */
const formatBackupTime = (made: string): string =>
  formatMoment(new Date(made.replace(/T(\d\d)-(\d\d)-/, "T$1:$2:")));

const HOUR_MS = 3_600_000;

/**
 * If a VM's backup is overdue, return the object whose explanation gives the reason; otherwise
 * undefined. The object is the record of the schedule's last intact backup, or the VM if it has
 * none. Nothing is overdue for a deleted VM, for an on-demand schedule, or while the history is
 * shown. Only schedules that include the VM count, and the first overdue one is used. Backups dated
 * more than an hour in the future are ignored.
 */
function overdueBackupRef(vm: Vm | undefined, retained: RestorePoint[]): Ref | undefined {
  if (!vm || pastRecords.value) return undefined;
  for (const [name, schedule] of schedules()) {
    const { time, tags, VMs } = schedule;
    const isIncluded = !(tags || VMs) || VMs?.split(",").includes(vm.uuid) || vm.tags.some((tag) => tags?.split(",").includes(tag));
    const horizon = new Date(Date.now() + HOUR_MS).toISOString().replaceAll(":", "-");
    const last = retained.find(({ record, damage, made }) => record.schedule === name && !damage && made < horizon);
    if (time && isIncluded && (last?.made ?? "") < lastDueTime(schedule)) return last?.record.ref ?? vm.ref;
  }
  return undefined;
}

/**
 * Return the latest due time whose backups must have finished by now. The result is in UTC and
 * compares with backup names as a string (2026-12-24T02-00-00, without the Z). The grace period is
 * a quarter of the interval, but at least one hour.
 */
function lastDueTime({ time, time_zone = "UTC", every_hours }: Schedule): string {
  const period = Number(every_hours) * HOUR_MS;
  // Around a daylight saving time change, choose the offsets so that no backup is reported as overdue too early.
  const offsets = [Date.now() - 48 * HOUR_MS, Date.now()].map((moment) => zoneOffset(time_zone, moment));
  const now = Date.now() - Math.max(HOUR_MS, period / 4) + Math.min(...offsets);
  const [hours, minutes] = time!.split(":").map(Number);
  const first = new Date(now - 24 * HOUR_MS).setUTCHours(hours!, minutes!, 0, 0) - 24 * HOUR_MS;
  return new Date(now - ((now - first) % period) - Math.max(...offsets)).toISOString().slice(0, 19).replaceAll(":", "-");
}

/**
 * The row of one VM: its restore points, the selected one's boot test result or damage, and buttons
 * to restore, browse, test, pin and back up. A damaged backup can also be deleted, and an overdue
 * backup gets an Explain link. `vm` is undefined for a deleted VM. The props contain only what is
 * displayed, which avoids needless re-rendering.
 */
function BackupRow({ uuid, name, vm }: { uuid: string; name: string; vm?: Vm }) {
  const selectedKey = useSignal("");
  const retained = restorePointsOf(uuid);
  const keyOf = ({ made, record }: RestorePoint) => `${made}/${record.schedule}`;
  const last = retained[0];
  const point = retained.find((each) => keyOf(each) === selectedKey.value) ?? last;
  const state = point && STATES[point.record.backups[point.made]!];
  const isLastOfItsSchedule = point && point === retained.find(({ record }) => record === point.record);
  const overdue = overdueBackupRef(vm, retained);
  const isBrowsing = useSignal(false);
  const pin = point?.isPinned ? "Unpin" : "Pin";

  async function remove({ made, record }: RestorePoint) {
    const detail = `The damaged backup of ${formatBackupTime(made)} will be deleted, including its readable data.`;
    if (await showDialog({ title: `Delete backup of ${name}`, detail, confirmLabel: "Delete", isDestructive: true })) await runAndReport(`Delete backup of ${name}`, "VM_backup.delete", record.ref, [made]);
  }

  async function restore({ made, record }: RestorePoint) {
    const text = { label: "Name of the new VM", value: vm ? `${name} restored` : name };
    const choice = { label: "Disconnect the network interfaces", value: false };
    const input = await showDialog({ title: `Restore ${name}`, detail: `The backup of ${formatBackupTime(made)} is restored as ${vm ? "an additional VM with new MAC addresses" : "the original VM"}. The VM is not started.`, confirmLabel: "Restore", text, choice });
    if (input) await runAndReport(`Restore ${name}`, "VM_backup.restore", record.ref, made, input.text, NULL_REF, NULL_REF, false, input.choice);
  }

  return (
    <li>
      <span>
        {vm ? <a href={linkTo({ vm: uuid })}>{name}</a> : name}
        {!vm && <span class="badge">deleted</span>}
        {overdue && <ExplainLink of={overdue} about={`Overdue backup of ${name}`} topics={["backup"]} />}
      </span>
      {isBrowsing.value && point && <BackupFiles backup={point.record} made={point.made} title={`${name}, ${formatBackupTime(point.made)}`} onClose={() => (isBrowsing.value = false)} />}
      <div class="actions">
        {point ? (
          <>
            {point.damage ? (
              <span class="attention" title={point.damage}>damaged</span>
            ) : (
              <span class={state === STATES.failed ? "attention" : "detail"} title={state!.title}>{state!.label}</span>
            )}
            {!point.damage && !point.hasChecksums && <span class="badge" title="This backup was created by an older version. A restore cannot verify its data.">no checksums</span>}
            <select aria-label={`Backup of ${name}`} value={keyOf(point)} onChange={(event) => (selectedKey.value = event.currentTarget.value)}>
              {retained.map((each) => (
                <option key={keyOf(each)} value={keyOf(each)}>{formatBackupTime(each.made)}{each.record.schedule && ` · ${each.record.schedule}`}{each.damage && " · damaged"}{each.isPinned && " · pinned"}</option>
              ))}
            </select>
            <RequirePermission method="VM_backup.restore">
              <button disabled={!!pastRecords.value} aria-label={`Restore ${name}`} onClick={() => void restore(point)}>Restore</button>
              <button disabled={!!pastRecords.value} aria-label={`Files of ${name}`} onClick={() => (isBrowsing.value = true)}>Files…</button>
              <button disabled={!!pastRecords.value || !isLastOfItsSchedule} aria-label={`Test boot ${name}`} onClick={() => void runAndReport(`Test boot ${name}`, "VM_backup.verify", point.record.ref)}>
                Test boot
              </button>
              <button disabled={!!pastRecords.value} aria-label={`${pin} backup of ${name}`} title="A pinned backup is exempt from retention." onClick={() => void runAndReport(`${pin} backup of ${name}`, `VM_backup.${pin.toLowerCase()}`, point.record.ref, point.made)}>
                {pin}
              </button>
              {point.damage && <button class="danger" disabled={!!pastRecords.value} aria-label={`Delete backup of ${name}`} onClick={() => void remove(point)}>Delete</button>}
            </RequirePermission>
          </>
        ) : (
          <span class="attention">no backup</span>
        )}
        <RequirePermission method="VM_backup.run">
          <button disabled={!!pastRecords.value || !vm} aria-label={`Back up ${name}`} onClick={() => void runAndReport(`Back up ${name}`, "VM_backup.run", [vm?.ref])}>Back up</button>
        </RequirePermission>
      </div>
    </li>
  );
}

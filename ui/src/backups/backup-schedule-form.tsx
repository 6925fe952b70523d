// The form that creates, edits and deletes a backup schedule.

import { Form } from "../form";
import { Changes } from "../api/changes";
import { useSignal } from "@preact/signals";
import { records } from "../api/live";
import { reportFailure, guardUnload, waitForTask } from "../api/tasks";
import { ApiError, call, sleep } from "../api/xenapi";
import { confirmAdoption, confirmEdit, previewEdit } from "../confirm-edit";
import { showDialog } from "../dialog";
import type { FormControls } from "../form-dialog";
import { Icon } from "../icon";
import { DAYS, DaysField, TimeField } from "../pickers";
import { NumberField } from "../number-field";
import type { BackupSchedule as Schedule } from "./next-run";
import { VmSelection } from "./vm-selection";
import { TimeZoneField } from "../pool/time-zone";
import { pool, srName } from "../model/view";
import { lookUp } from "../untrusted";
import { spelled } from "../spellings";

/** The placeholder name of a schedule that is being created. */
export const NEW = "\0";
/** The credentials of an S3 target, and the encryption password of its backups. */
const SECRETS = {
  AWS_ACCESS_KEY_ID: "Access key",
  AWS_SECRET_ACCESS_KEY: "Secret key",
  RESTIC_PASSWORD: "Encryption password",
};
const INTERVALS = {
  1: "1 hour",
  2: "2 hours",
  3: "3 hours",
  4: "4 hours",
  6: "6 hours",
  8: "8 hours",
  12: "12 hours",
  24: "1 day",
};

/** The name of the backup secrets that VM_backup.check_target prefers to the schedule's. */
const CHECK_SECRETS = "vmpool-target-check";
const CHECK_TIMEOUT_S = 60;

/**
 * Have the leader's machine check that it can use the target of the schedule `name`, and reject with an ApiError if it
 * cannot. A schedule without a time may have a read-only store. `secrets` are stored only during the check.
 * The result is the ID of the store in a new directory or share, or "".
 */
async function checkTarget(
  { target = "", time }: Schedule,
  name: string,
  secrets: Record<string, string>,
): Promise<string> {
  const hasSecrets = Object.keys(secrets).length > 0;
  try {
    if (hasSecrets) await call("pool.set_backup_secrets", CHECK_SECRETS, secrets);
    const task = await call("Async.VM_backup.check_target", target, name, !time);
    const store = await Promise.race([waitForTask(task), sleep(CHECK_TIMEOUT_S * 1000)]);
    if (typeof store === "string") return store;
    void call("task.cancel", task).catch(() => undefined);
    throw new ApiError("BACKUP_FAILED", [
      `The leader's machine has not finished checking ${target} within ${CHECK_TIMEOUT_S} s. ` +
        "Check that the target responds",
    ]);
  } finally {
    if (hasSecrets) await call("pool.set_backup_secrets", CHECK_SECRETS, {}).catch(() => undefined);
  }
}

export function ScheduleForm({
  name,
  saved,
  close,
  cancel,
}: { name: string; saved: Schedule } & FormControls) {
  // The first schedule has no name.
  const { value: isFirst } = useSignal(
    Object.keys(pool.value?.backup_schedules ?? {}).length === 0,
  );
  const lacksDefault = !lookUp(pool.value?.backup_schedules, "");
  const target = useSignal(saved.target ?? "");
  const isChecking = useSignal(false);
  const interval = useSignal(saved.every_hours ?? "24");
  const compression = useSignal(saved.compression ?? "none");
  const targetSrs = [...records.sr.value.values()].filter((sr) => sr.shared && sr.has_files);
  const hasSecrets = (pool.value?.other_config["backup-secrets"] ?? "")
    .split(" ")
    .includes(name || "-");
  // The settings when the form was opened: only fields that differ from them are saved.
  const { value: original } = useSignal(saved);

  async function save(form: HTMLFormElement) {
    const values = new FormData(form);
    const {
      called: scheduleName = isFirst ? "" : name,
      day: _,
      ...entered
    } = Object.fromEntries(values) as Schedule;
    const days = values.getAll("day");
    const secrets = Object.fromEntries(
      Object.keys(SECRETS)
        .filter((key) => lookUp(entered, key))
        .map((key) => [key, lookUp(entered, key)!]),
    );
    for (const key of Object.keys(SECRETS)) delete entered[key];
    const targetId = targetSrs.find((sr) => srName(sr) === entered.target)?.uuid ?? entered.target!;
    if (name === NEW && Object.hasOwn(pool.value!.backup_schedules, scheduleName)) {
      await showDialog({
        title: `Duplicate schedule name`,
        detail: `A schedule named ${scheduleName} already exists. Choose another name, or edit that schedule.`,
        confirmLabel: "Close",
        isNotice: true,
      });
      return;
    }
    const formValues: Schedule = {
      ...entered,
      days: days.length < DAYS.length ? days.join() : "",
      target: targetId,
    };
    // An empty map would remove the schedule, so the target is always sent.
    const changes = Object.fromEntries(
      Object.entries(formValues).filter(([key, value]) => value !== (lookUp(original, key) ?? "")),
    );
    const update = { target: saved.target ?? targetId, ...changes };
    if (!(await confirmEdit("pool.set_backup_schedule", pool.value!.ref, update, scheduleName)))
      return;
    let store = "";
    if (changes.target || Object.keys(secrets).length > 0) {
      isChecking.value = true;
      store = await guardUnload(checkTarget(formValues, scheduleName, secrets)).finally(
        () => (isChecking.value = false),
      );
      if (!form.isConnected) return; // the user has cancelled the dialog meanwhile
    }
    if (saved.target && changes.target) {
      const detail =
        `${await describeRemainingBackups()} The retention also applies to backups that ` +
        "already exist in the new target.";
      if (!(await showDialog({ title: "Change backup target", detail, confirmLabel: "Change" })))
        return;
    }
    const current = lookUp(pool.value!.backup_schedules, scheduleName);
    const stale = Object.keys(update).find((key) => lookUp(current, key) !== lookUp(original, key));
    if (stale) throw new ApiError("CONCURRENT_CHANGE", [pool.value!.ref, stale]);
    const request = new Changes();
    request.expect("pool", pool.value!.ref, `backup_schedules:${scheduleName}`, current);
    request.add("pool.set_backup_schedule", pool.value!.ref, update, scheduleName);
    if (store) request.add("VM_backup.set_store", scheduleName, store);
    await (Object.keys(secrets).length > 0
      ? call("pool.set_backup_secrets", scheduleName, secrets, ...request.parameters)
      : request.send());
    close();
    if (changes.target && formValues.time)
      await guardUnload(confirmAdoption(pool.value!.ref, scheduleName, formValues.time));
  }

  async function describeRemainingBackups(): Promise<string> {
    const { restore_points } = await previewEdit(
      "pool.set_backup_schedule",
      pool.value!.ref,
      {},
      name,
    );
    return (
      `The backups in ${saved.target} remain (${restore_points} known), but the pool no longer ` +
      "lists or prunes them. The working snapshots are deleted."
    );
  }

  async function deleteSchedule() {
    const detail = `The schedule will create no further backups. ${await describeRemainingBackups()}`;
    if (
      !(await showDialog({
        title: "Delete backup schedule",
        detail,
        confirmLabel: "Delete schedule",
        isDestructive: true,
      }))
    )
      return;
    await call("pool.set_backup_schedule", pool.value!.ref, {}, name);
    close();
  }

  return (
    <Form
      kind="backup-schedule"
      aria-label="Backup schedule"
      onValues={(_, form) => reportFailure("Save backup schedule", save(form))}
    >
      <div class="fields">
        {name === NEW && !isFirst && (
          <label class="full">
            Name
            <input
              name="called"
              {...spelled("name")}
              required={!lacksDefault}
              pattern="[A-Za-z][\w\-]{0,29}"
              placeholder="databases"
            />
          </label>
        )}
        {name === NEW && !isFirst && (
          <p class="detail full">
            A named schedule stores its backups in a subdirectory of the target, with its name.
            {lacksDefault &&
              " Leave the name empty to use the target itself, with the backups of a removed default schedule."}
          </p>
        )}
        <label class="wide">
          Target
          <input
            name="target"
            {...spelled("location")}
            required
            list="backup-targets"
            value={target}
            onInput={(event) => (target.value = event.currentTarget.value)}
          />
          <datalist id="backup-targets">
            {targetSrs.map((sr) => (
              <option key={sr.ref} value={srName(sr)} />
            ))}
          </datalist>
          <span class="detail">
            Examples: /srv/backups, server:/path or s3:https://server/bucket.
          </span>
          <span class="detail">
            A directory on every master, an NFS share, shared storage or S3.
          </span>
        </label>
      </div>
      {target.value.startsWith("s3:") && (
        <div class="fields">
          {Object.entries(SECRETS).map(([key, label]) => (
            <label key={key}>
              {label}
              <input
                name={key}
                type="password"
                autocomplete="new-password"
                required={!hasSecrets}
                placeholder={hasSecrets ? "set; type to replace" : ""}
              />
            </label>
          ))}
          <p class="detail">
            Store the password in a safe place. The backups cannot be read without it.
          </p>
        </div>
      )}
      <div class="fields">
        <label>
          Interval
          <select
            name="every_hours"
            value={interval}
            onChange={(event) => (interval.value = event.currentTarget.value)}
          >
            {Object.entries(INTERVALS).map(([hours, label]) => (
              <option key={hours} value={hours}>
                {label}
              </option>
            ))}
          </select>
        </label>
        <TimeField label="Start time" name="time" defaultValue={saved.time ?? "02:00"} />
        <TimeZoneField zone={saved.time_zone} />
      </div>
      <DaysField days={saved.days ? saved.days.split(",") : DAYS} />
      <VmSelection saved={original} />
      <div class="fields form-section">
        <NumberField
          name="keep_hourly"
          label="Keep hourly"
          value={Number(saved.keep_hourly ?? (interval.value === "24" ? "0" : "24"))}
          min={0}
          step="1"
        />
        <NumberField
          name="keep_daily"
          label="Keep daily"
          value={Number(saved.keep_daily ?? "7")}
          min={0}
          step="1"
        />
        <NumberField
          name="keep_weekly"
          label="Keep weekly"
          value={Number(saved.keep_weekly ?? "4")}
          min={0}
          step="1"
        />
        <NumberField
          name="keep_monthly"
          label="Keep monthly"
          value={Number(saved.keep_monthly ?? "0")}
          min={0}
          step="1"
        />
        <NumberField
          name="verify"
          label="VMs to boot-test"
          value={Number(saved.verify ?? "1")}
          min={0}
          step="1"
        />
        {!target.value.startsWith("s3:") && (
          <label>
            Compression
            <select
              name="compression"
              value={compression}
              onChange={(event) => (compression.value = event.currentTarget.value)}
            >
              <option value="none">None</option>
              <option value="zstd">zstd</option>
            </select>
          </label>
        )}
      </div>
      <div class="buttons">
        {saved.target && (
          <button
            type="button"
            class="danger"
            onClick={() => reportFailure("Delete backup schedule", deleteSchedule())}
          >
            Delete schedule
          </button>
        )}
        {cancel}
        <button type="submit" class="primary">
          {isChecking.value && <Icon name="spinner" />}
          Save
        </button>
      </div>
    </Form>
  );
}

// The Backups view: the backup schedules, followed by each VM's restore points.

import { useEffect } from "preact/hooks";
import { watchDetails, pastRecords, records } from "../api/live";
import { runAndReport } from "../api/tasks";
import { Card, EmptyState } from "../card";
import { FormDialog } from "../form-dialog";
import { RequirePermission } from "../require-permission";
import { Notice } from "../severity";
import { formatMoment } from "../time";
import { activeAlerts, severityOf } from "../alerts/alert-lists";
import { LINKS, VM_BACKUPS_COPIED } from "../alerts/catalog";
import { groupAlerts, textOf } from "../alerts/alert-rows";
import { TextWithCode } from "../text-with-code";
import { NEW, ScheduleForm } from "./backup-schedule-form";
import { BackupTable, TimelineLegend } from "./backup-table";
import { useNextRuns, type BackupSchedule as Schedule } from "./next-run";
import { pool, parseTime, pluralize } from "../model/view";
import { lookUp } from "../untrusted";

const ALERTS_SHOWN_MAX = 3;

export function Backups() {
  useEffect(watchDetails, []);
  const saved = Object.entries(pool.value?.backup_schedules ?? {});
  const nextRuns = useNextRuns();
  const add = (
    <FormDialog
      label="Add schedule"
      title="Add backup schedule"
      icon="add"
      method="pool.set_backup_schedule"
      isWide
    >
      {(close, cancel) => <ScheduleForm name={NEW} saved={{}} close={close} cancel={cancel} />}
    </FormDialog>
  );
  return (
    <>
      <Card title="Schedules" label="Backup schedules" icon="clock" aside={add}>
        <BackupAlerts />
        <ul class="devices">
          {saved.map(([name, schedule]) => (
            <ScheduleSummary key={name} name={name} schedule={schedule} next={nextRuns.get(name)} />
          ))}
        </ul>
        {saved.length === 0 ? (
          <EmptyState icon="backup" title="No backups are scheduled">
            Add a schedule with a target and an interval. The first backup of a VM is full, and
            later backups are incremental.
          </EmptyState>
        ) : (
          <OffsiteCopyStatus />
        )}
      </Card>
      {saved.length > 0 && (
        <>
          <TimelineLegend />
          <BackupTable />
        </>
      )}
    </>
  );
}

/** The most urgent alerts about backups. Their buttons on the dashboard lead to this view. */
function BackupAlerts() {
  const groups = groupAlerts(
    activeAlerts.value.filter(({ name }) => lookUp(LINKS, name) === "backups"),
  ).slice(0, ALERTS_SHOWN_MAX);
  if (groups.length === 0) return null;
  return (
    <div class="notices">
      {groups.map(([alert]) => (
        <Notice key={alert!.ref} tone={severityOf(alert!)}>
          <TextWithCode text={textOf(alert!)} />
        </Notice>
      ))}
    </div>
  );
}

function ScheduleSummary({
  name,
  schedule,
  next,
}: {
  name: string;
  schedule: Schedule;
  next?: Date;
}) {
  const scheduleName = name ? ` ${name}` : "";
  return (
    <li>
      <div>
        <strong>{name || "Default schedule"}</strong>{" "}
        {next && <span class="detail">· next run {formatMoment(next)}</span>}
        <div class="detail">{describeSchedule(schedule)}</div>
      </div>
      <div class="actions">
        <RequirePermission method="pool.set_backup_schedule">
          <button
            type="button"
            disabled={!!pastRecords.value}
            aria-label={`Back up now${scheduleName}`}
            onClick={() => void runAndReport("Back up", "VM_backup.run", [], name)}
          >
            Back up now
          </button>
          <button
            type="button"
            disabled={!!pastRecords.value}
            aria-label={`Scrub${scheduleName}`}
            title="Read all backups and verify their checksums."
            onClick={() => void runAndReport("Scrub backups", "VM_backup.scrub", name)}
          >
            Scrub
          </button>
          <FormDialog
            label={`Edit${scheduleName}`}
            title={`Edit backup schedule${scheduleName}`}
            icon="edit"
            isCompact
            method="pool.set_backup_schedule"
            isWide
          >
            {(close, cancel) => (
              <ScheduleForm name={name} saved={schedule} close={close} cancel={cancel} />
            )}
          </FormDialog>
        </RequirePermission>
      </div>
    </li>
  );
}

/**
 * The text and time of the latest VM_BACKUPS_COPIED alert, which reports an off-site copy of the
 * backups, for example to S3. Renders nothing if there is no such alert. The copy's destination and
 * credentials are configured in a file on the masters.
 */
function OffsiteCopyStatus() {
  const copies = [...records.message.value.values()].filter(
    ({ name }) => name === VM_BACKUPS_COPIED,
  );
  const last = copies.at(-1);
  return last ? (
    <p class="detail">
      {last.body} ({formatMoment(parseTime(last.timestamp))})
    </p>
  ) : null;
}

function describeSchedule({
  target,
  time,
  time_zone = "UTC",
  every_hours,
  days,
  tags,
  VMs,
  excluded_VMs,
  keep_hourly,
  keep_daily,
  keep_weekly,
  keep_monthly,
}: Schedule): string {
  const filters = [
    tags && `VMs tagged ${tags!.replaceAll(",", " or ")}`,
    VMs && pluralize(VMs.split(",").length, "selected VM"),
  ].filter(Boolean);
  const exclusions = excluded_VMs
    ? `, except ${pluralize(excluded_VMs.split(",").length, "VM")}`
    : "";
  const selection = (filters.join(", ") || "all VMs") + exclusions;
  const weekdays = days
    ?.split(",")
    .map((day) => day.slice(0, 3))
    .join(", ");
  const retained = [
    [keep_hourly, "hourly"],
    [keep_daily, "daily"],
    [keep_weekly, "weekly"],
    [keep_monthly, "monthly"],
  ].filter(([count]) => Number(count));
  const hours = Number(every_hours);
  const interval =
    hours < 24
      ? `Every ${hours === 1 ? "hour" : `${hours} hours`}${weekdays ? ` on ${weekdays}` : ""}, aligned to`
      : `${weekdays || "Daily"} at`;
  const when = time ? `${interval} ${time} ${time_zone}` : "On demand only";
  const retention = retained.map(([count, unit]) => `${count} ${unit}`).join(", ");
  return `${when}, to ${target}: ${selection}. Retention: ${retention}.`;
}

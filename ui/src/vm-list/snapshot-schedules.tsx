// Snapshot schedules. VMs are assigned to a schedule in their own Schedule form.

import { Changes } from "../api/changes";
import { useSignal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { pastRecords, records } from "../api/live";
import { byName, type Vmss } from "../api/records";
import { reportFailure, runAndReport, runTask } from "../api/tasks";
import { RequirePermission } from "../require-permission";
import { showDialog } from "../dialog";
import { FormDialog } from "../form-dialog";
import { confirmEdit } from "../confirm-edit";
import { Checkbox, Field, Form, type FormValues } from "../form";
import { NumberField } from "../number-field";
import { DAYS, DaysField, TimeField } from "../pickers";
import { TimeZoneField } from "../pool/time-zone";
import { guests, formatNames } from "../model/view";
import { EmptyState } from "../card";
import { IconButton } from "../icon";
import { Table, type Column } from "../table";
import { formatMoment } from "../time";
import { useNextRuns } from "../backups/next-run";
import { lookUp } from "../untrusted";
import { spelled } from "../spellings";

const RETAINED_MAX = 10;

const timeOf = ({ schedule }: Vmss) =>
  [schedule.hour, schedule.min].map((part = "0") => part.padStart(2, "0")).join(":");
const daysOf = ({ frequency, schedule }: Vmss) =>
  frequency === "weekly" ? (schedule.days ?? "Monday").split(",") : DAYS;

/**
 * Describe when a schedule takes snapshots and how many it retains, for example "daily at 02:00
 * UTC, keeps 7". The text also says if the snapshots include memory, or if the schedule is
 * disabled.
 */
export function describeSchedule(vmss: Vmss): string {
  const days = vmss.frequency === "weekly" ? daysOf(vmss).join(", ") : "daily";
  const when =
    vmss.frequency === "hourly"
      ? `hourly at ${timeOf(vmss).slice(2)}`
      : `${days} at ${timeOf(vmss)}`;
  const memory = vmss.type === "checkpoint" ? ", with memory" : "";
  const state = vmss.enabled ? "" : "; disabled";
  return `${when} ${vmss.time_zone}${memory}, keeps ${vmss.retained_snapshots}${state}`;
}

const membersOf = (vmss: Vmss) => guests.value.filter((vm) => vm.snapshot_schedule === vmss.ref);

const columnsFor = (nextRuns: Map<string, Date>): Column<Vmss>[] => [
  { label: "Name", value: (vmss) => vmss.name_label },
  { label: "Runs", value: describeSchedule },
  {
    label: "Members",
    kind: "text",
    needs: "medium",
    cell: (vmss) =>
      formatNames(membersOf(vmss)) || (
        <span class="detail">No VMs. To add a VM, select it and click Schedule.</span>
      ),
  },
  {
    label: "Next run",
    kind: "numeric",
    needs: "wide",
    cell: (vmss) => formatMoment(nextRuns.get(vmss.ref) ?? new Date(NaN)),
  },
];

export function Schedules() {
  const nextRuns = useNextRuns();
  return (
    <Table
      label="Schedules"
      rows={[...records.vmss.value.values()].sort(byName)}
      columns={columnsFor(nextRuns)}
      keyOf={(vmss) => vmss.ref}
      nameOf={(vmss) => vmss.name_label}
      actions={(vmss) => <Actions vmss={vmss} />}
      empty={
        <EmptyState icon="snapshot" title="No snapshot schedules">
          A schedule takes VM snapshots at fixed times and deletes old snapshots.
        </EmptyState>
      }
    />
  );
}

export function AddSchedule() {
  return (
    <FormDialog label="Add schedule" icon="add" method="VMSS.create">
      {(close, cancel) => <ScheduleForm close={close}>{cancel}</ScheduleForm>}
    </FormDialog>
  );
}

function Actions({ vmss }: { vmss: Vmss }) {
  const name = vmss.name_label;

  async function remove() {
    if (
      !(await showDialog({
        title: `Remove schedule ${name}`,
        detail: "Existing snapshots are kept.",
        confirmLabel: "Remove",
        isDestructive: true,
      }))
    )
      return;
    await runTask("VMSS.destroy", vmss.ref, true);
  }

  return (
    <RequirePermission method="VMSS.destroy">
      <button
        type="button"
        disabled={!!pastRecords.value || membersOf(vmss).length === 0}
        onClick={() => void runAndReport(`Run schedule ${name}`, "VMSS.snapshot_now", vmss.ref)}
      >
        Run now
      </button>
      <FormDialog label={`Edit schedule ${name}`} icon="edit" isCompact method="VMSS.set_schedule">
        {(close, cancel) => (
          <ScheduleForm saved={vmss} close={close}>
            {cancel}
          </ScheduleForm>
        )}
      </FormDialog>
      <IconButton
        icon="delete"
        class="danger"
        label={`Remove schedule ${name}`}
        disabled={!!pastRecords.value}
        onClick={() => void reportFailure(`Remove schedule ${name}`, remove())}
      />
    </RequirePermission>
  );
}

/**
 * Build a VMSS record from the form values. The frequency is hourly if that box is checked, daily
 * if all seven days are checked, and otherwise weekly.
 */
function recordOf(form: FormData) {
  const [hour = "", min = ""] = String(form.get("time")).split(":");
  const days = form.getAll("day");
  const frequency = form.has("hourly")
    ? "hourly"
    : days.length === DAYS.length
      ? "daily"
      : "weekly";
  return {
    time_zone: String(form.get("time_zone")),
    name_label: String(form.get("name")),
    retained_snapshots: Number(form.get("keep")),
    type: form.has("memory") ? "checkpoint" : "snapshot",
    frequency,
    schedule: {
      ...(frequency !== "hourly" && { hour }),
      min,
      ...(frequency === "weekly" && { days: days.join() }),
    },
    enabled: form.has("enabled"),
  } satisfies Partial<Vmss>;
}

/**
 * Return whether a value from the form equals the saved one, ignoring the form's zero padding of
 * hours and minutes. A missing saved value counts as 0.
 */
const matchesSavedValue = (entered: string | undefined, saved = "0"): boolean =>
  entered === saved.padStart(2, "0");

function create({ time_zone, ...record }: ReturnType<typeof recordOf>): Promise<string> {
  const changes = new Changes();
  changes.add("VMSS.set_time_zone", changes.add("VMSS.create", record), time_zone);
  return changes.send();
}

function ScheduleForm({
  saved,
  close,
  children,
}: {
  saved?: Vmss;
  close: () => void;
  children: ComponentChildren;
}) {
  const isHourly = useSignal(saved?.frequency === "hourly");
  // The schedule when the form was opened: only fields that differ from it are saved.
  const { value: original } = useSignal(saved);

  async function save(record: ReturnType<typeof recordOf>) {
    if (!original) return void (await create(record).then(close));
    const isTimeUnchanged =
      record.frequency === original.frequency &&
      Object.entries(record.schedule!).every(([key, value]) =>
        matchesSavedValue(value, lookUp(original.schedule, key)),
      );
    const isRetentionChanged = record.retained_snapshots !== original.retained_snapshots;
    if (
      isRetentionChanged &&
      !(await confirmEdit("VMSS.set_retained_snapshots", original.ref, record.retained_snapshots))
    )
      return;
    const changes = new Changes();
    for (const field of Object.keys(record) as (keyof typeof record)[])
      if (field !== "schedule" || !isTimeUnchanged)
        changes.set("VMSS", original.ref, field, original[field], record[field]);
    await changes.send();
    close();
  }

  function submit(values: FormValues) {
    const record = recordOf(values);
    return reportFailure(`Save schedule ${record.name_label}`, save(record));
  }

  return (
    <Form
      kind="snapshot-schedule"
      class="settings"
      aria-label="Snapshot schedule"
      onValues={submit}
    >
      <div class="fields">
        <Field
          label="Name"
          name="name"
          {...spelled("name")}
          required
          defaultValue={saved?.name_label}
        />
        <TimeField
          label="Time"
          name="time"
          required
          defaultValue={saved ? timeOf(saved) : "02:00"}
        />
      </div>
      <div class="fields">
        <TimeZoneField zone={saved?.time_zone} />
        <NumberField
          label="Snapshots to keep"
          name="keep"
          value={Number(saved?.retained_snapshots ?? 7)}
          min={1}
          max={RETAINED_MAX}
          step="1"
        />
      </div>
      <Checkbox
        name="hourly"
        checked={isHourly.value}
        onChange={(event) => (isHourly.value = event.currentTarget.checked)}
      >
        Hourly, at the given minute
      </Checkbox>
      {!isHourly.value && <DaysField days={saved ? daysOf(saved) : DAYS} />}
      <Checkbox name="memory" defaultChecked={saved?.type === "checkpoint"}>
        Include the memory of running VMs
      </Checkbox>
      <Checkbox name="enabled" defaultChecked={saved?.enabled ?? true}>
        Enabled
      </Checkbox>
      <div class="buttons">
        {children}
        <button type="submit" class="primary">
          Save
        </button>
      </div>
    </Form>
  );
}

// The table of VMs with their restore points on a timeline, and the actions on the selected restore point.

import { computed, signal } from "@preact/signals";
import { useLayoutEffect } from "preact/hooks";
import { pastRecords, records } from "../api/live";
import type { Ref, Vm } from "../api/records";
import { isPermitted, permissionError } from "../api/role";
import { isInProgress, reportFailure, runAndReport, runTask } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { EmptyState } from "../card";
import { showDialog } from "../dialog";
import { optionsOf, Select } from "../form";
import { fetchNewDiskSrs, srOptions } from "../storage/sr-options";
import { useBackupStatuses } from "./coverage";
import { ExplainLink } from "../history/explanation";
import { shownTime } from "../history/moment";
import { Menu } from "../menu";
import { ActionButton, offered, type ObjectAction } from "../object-actions";
import { Badge } from "../severity";
import { Table, type BulkAction, type Column } from "../table";
import { formatMoment } from "../time";
import { chooseCandidate } from "./candidates";
import { BackupFiles } from "./backup-files";
import { restoreInPlace } from "./restore-in-place";
import {
  backupsByVm,
  backupTime,
  lastBackupDate,
  quiescenceLabel,
  restorePointsOf,
  type RestorePoint,
} from "./restore-points";
import { byName, formatBytes, linkTo, navigate, protectableGuests, route } from "../model/view";
import { lookUp } from "../untrusted";

const TIMELINE_DAYS = 30;
const STATES = {
  booted: {
    label: "boot test passed",
    tone: "good",
    title: "A test VM booted successfully from this backup.",
  },
  failed: {
    label: "boot test failed",
    tone: "warning",
    title: "A test VM failed to boot from this backup.",
  },
  untested: {
    label: "not tested",
    tone: undefined,
    title: "No boot test has been run for this backup.",
  },
} as const;

/** An existing VM, or a deleted VM that still has backups. */
interface Row {
  uuid: string;
  name_label: string;
  vm?: Vm;
  /** The date of the last backup, or "" if there is none. */
  day: string;
}

type Statuses = ReturnType<typeof useBackupStatuses>;

/**
 * All guests but test VMs, and deleted VMs that still have backups, ordered by the date of the last
 * intact backup: none first, then oldest first.
 */
export const backupRows = computed<Row[]>(() => {
  const orphaned = new Map(backupsByVm.value);
  const result: Row[] = protectableGuests.value.map((vm) => ({
    uuid: vm.uuid,
    name_label: vm.name_label,
    vm,
    day: lastBackupDate(vm.uuid),
  }));
  for (const { uuid } of result) orphaned.delete(uuid);
  for (const [uuid, [backup]] of orphaned)
    result.push({ uuid, name_label: backup!.name_label, day: lastBackupDate(uuid) });
  if (orphaned.size > 0) result.sort(byName); // existing VMs are already sorted by name
  return result.sort((a, b) => (a.day < b.day ? -1 : a.day > b.day ? 1 : 0));
});

/** Format a backup's name, which is its creation time (2026-12-24T02-00-00Z), in the browser's time zone. */
const formatBackupTime = (made: string): string => formatMoment(backupTime(made));

const HOUR_MS = 3_600_000;

/**
 * If the pool reports a VM's backup as overdue, return the object whose explanation gives the reason: the record of
 * that schedule's backups, or the VM if it has none.
 */
function overdueBackupRef({ uuid, vm }: Row, statuses: Statuses): Ref | undefined {
  const late = statuses?.get(uuid)?.find(({ is_overdue }) => is_overdue === "true");
  if (!late) return undefined;
  const record = backupsByVm.value
    .get(uuid)
    ?.find(({ schedule }) => schedule === (late.schedule ?? ""));
  return (late.snapshot_time && record?.ref) || vm?.ref;
}

const nameOf = ({ name_label, uuid }: Row) => name_label || uuid;
/** Return the names of the disks whose data a backup omits, or "" if it has all disks. */
const excludedDisks = ({ made, record }: RestorePoint) =>
  lookUp(record.details, made)?.excluded ?? "";
const keyOf = ({ made, record }: RestorePoint) => `${made}/${record.schedule}`;

/** The keys of the restore points that the user has selected, by VM UUID. */
const selectedKeys = signal<Record<string, string>>({});
const selectPoint = (uuid: string, key: string) =>
  (selectedKeys.value = { ...selectedKeys.value, [uuid]: key });

/**
 * Return a VM's selected restore point, or undefined if it has none. The default is the newest own
 * backup, or else the newest of another owner.
 */
function selectedPoint(uuid: string): RestorePoint | undefined {
  const retained = restorePointsOf(uuid);
  return (
    retained.find((point) => keyOf(point) === lookUp(selectedKeys.value, uuid)) ??
    retained.find((point) => !point.isForeign) ??
    retained[0]
  );
}

/** Return the label, severity and tooltip of a restore point's damage or boot test result. */
const stateOf = ({ damage, record, made }: RestorePoint) =>
  damage
    ? ({ label: "damaged", tone: "critical", title: damage } as const)
    : STATES[lookUp(record.backups, made)!];

const verificationOf = (point?: RestorePoint) => (point ? stateOf(point).label : "");
const formatSize = (point?: RestorePoint) => (point?.stored ? formatBytes(point.stored) : "");

function Name({ row, statuses }: { row: Row; statuses: Statuses }) {
  const overdue = overdueBackupRef(row, statuses);
  return (
    <>
      {row.vm ? (
        <a href={linkTo({ vm: row.uuid })}>{nameOf(row)}</a>
      ) : (
        <>
          <span>{nameOf(row)}</span>
          <Badge>deleted</Badge>
        </>
      )}
      {overdue && (
        <ExplainLink of={overdue} about={`Overdue backup of ${nameOf(row)}`} topics={["backup"]} />
      )}
    </>
  );
}

/**
 * One mark per restore point of the last TIMELINE_DAYS. A click selects it; the list next to it
 * does the same by keyboard.
 */
function Timeline({ row }: { row: Row }) {
  const now = shownTime.value?.getTime() ?? Date.now();
  const position = ({ made }: RestorePoint) =>
    Math.min(1, 1 - (now - backupTime(made).getTime()) / (TIMELINE_DAYS * 24 * HOUR_MS));
  const points = restorePointsOf(row.uuid).filter((point) => position(point) >= 0);
  const selected = selectedPoint(row.uuid);
  if (!selected) return null;
  return (
    <div
      class="restore-points"
      role="img"
      aria-label={`${points.length} restore points in ${TIMELINE_DAYS} days`}
    >
      {points.toReversed().map((point) => (
        // biome-ignore lint/a11y/useKeyWithClickEvents: the list of restore points serves the keyboard
        // biome-ignore lint/a11y/noStaticElementInteractions: the list of restore points serves the keyboard
        <span
          key={keyOf(point)}
          class={`is-${stateOf(point).tone ?? "neutral"}${keyOf(point) === keyOf(selected) ? " selected" : ""}`}
          style={{ left: `${100 * position(point)}%` }}
          title={`${formatBackupTime(point.made)}: ${[formatSize(point), stateOf(point).label].filter(Boolean).join(", ")}`}
          onClick={() => selectPoint(row.uuid, keyOf(point))}
        />
      ))}
    </div>
  );
}

function PointSelect({ row }: { row: Row }) {
  const point = selectedPoint(row.uuid);
  if (!point) return <Badge tone="warning">no backup</Badge>;
  return (
    <select
      class="restore-point"
      aria-label={`Backup of ${nameOf(row)}`}
      value={keyOf(point)}
      onChange={(event) => selectPoint(row.uuid, event.currentTarget.value)}
    >
      {restorePointsOf(row.uuid).map((each) => (
        <option key={keyOf(each)} value={keyOf(each)}>
          {formatBackupTime(each.made)}
          {each.record.schedule && ` · ${each.record.schedule}`}
          {each.damage && " · damaged"}
          {excludedDisks(each) && " · disks excluded"}
          {each.lost ? " · disks lost" : each.isDiskless && " · no disks"}
          {each.isPinned && " · pinned"}
          {each.isForeign && " · other owner"}
        </option>
      ))}
    </select>
  );
}

function Verification({ point }: { point?: RestorePoint }) {
  if (!point) return null;
  const { label, tone, title } = stateOf(point);
  return (
    <div class="verification">
      <Badge tone={tone} title={title}>
        {label}
      </Badge>
      <div class="detail">{quiescenceLabel(point.quiescence)}</div>
      {excludedDisks(point) && <div class="detail">excludes {excludedDisks(point)}</div>}
      {point.lost && <div class="detail">lacks lost {point.lost}</div>}
      {!point.damage && !point.hasChecksums && (
        <div
          class="detail"
          title="This backup was created by an older version. A restore cannot verify its data."
        >
          no checksums
        </div>
      )}
    </div>
  );
}

function columnsFor(statuses: Statuses): Column<Row>[] {
  const nextRun = ({ uuid }: Row) =>
    Math.min(...(statuses?.get(uuid) ?? []).flatMap(({ next }) => (next ? Date.parse(next) : [])));
  return [
    { label: "VM", value: nameOf, cell: (row) => <Name row={row} statuses={statuses} /> },
    {
      label: `Last ${TIMELINE_DAYS} days`,
      needs: "wide",
      isEssential: true,
      cell: (row) => <Timeline row={row} />,
    },
    { label: "Restore point", value: (row) => row.day, cell: (row) => <PointSelect row={row} /> },
    {
      label: "Size",
      kind: "numeric",
      needs: "medium",
      isEssential: true,
      value: (row) => selectedPoint(row.uuid)?.stored ?? 0,
      cell: (row) => formatSize(selectedPoint(row.uuid)),
    },
    {
      label: "Verification",
      needs: "medium",
      isEssential: true,
      value: (row) => verificationOf(selectedPoint(row.uuid)),
      cell: (row) => <Verification point={selectedPoint(row.uuid)} />,
    },
    {
      label: "Next run",
      kind: "numeric",
      needs: "wide",
      isEssential: true,
      value: (row) => Math.min(nextRun(row), Number.MAX_SAFE_INTEGER),
      cell: (row) => (
        <div class="detail next-run">
          {formatMoment(new Date(nextRun(row))) || (statuses && "not scheduled")}
        </div>
      ),
    },
  ];
}

/** Back each VM up to the store of the schedule that the pool names for it. */
async function backUp(rows: Row[]): Promise<void> {
  const vms = rows.flatMap(({ vm }) => vm?.ref ?? []);
  const destinations = Object.entries(await call("VM_backup.get_destinations", vms));
  await Promise.all(destinations.map(([name, group]) => runTask("VM_backup.run", group, name)));
}

const BULK_ACTIONS: BulkAction<Row>[] = [
  { label: "Back up", method: "VM_backup.run", run: backUp },
];

/** Explains the marks of the timelines. */
export const TimelineLegend = () => (
  <ul class="legend" aria-label="Timeline legend">
    {Object.values(STATES).map(({ label, tone }) => (
      <li key={label}>
        <i class={`is-${tone ?? "neutral"}`} />
        {label}
      </li>
    ))}
    <li>
      <i class="is-critical" />
      damaged
    </li>
    <li>The tall mark is the selected restore point. Today is on the right.</li>
  </ul>
);

/** The restore point whose files are shown. */
const browsed = signal<{ point: RestorePoint; name: string } | null>(null);
const closeFiles = () => {
  browsed.value = null;
};

export function BackupTable() {
  useLayoutEffect(() => closeFiles, []);
  const files = browsed.value;
  const statuses = useBackupStatuses();
  return (
    <>
      <Table
        label="Backups"
        rows={backupRows.value}
        columns={columnsFor(statuses)}
        keyOf={(row) => row.uuid}
        nameOf={nameOf}
        searchText={nameOf}
        actions={(row) => <Actions row={row} />}
        bulkActions={BULK_ACTIONS}
        empty={<EmptyState icon="vm" title="No VMs yet" />}
      />
      {files && (
        <BackupFiles
          backup={files.point.record}
          made={files.point.made}
          title={`${files.name}, ${formatBackupTime(files.point.made)}`}
          onClose={closeFiles}
        />
      )}
    </>
  );
}

/** Return the actions of a VM and of its selected restore point. The main action is first. */
export function backupActions(row: Row): ObjectAction[] {
  const [name, point] = [nameOf(row), selectedPoint(row.uuid)];
  const backUpAction: ObjectAction = {
    label: "Back up",
    icon: "backup",
    blocker: permissionError("VM_backup.run") || (row.vm ? "" : "The VM has been deleted."),
    run: () => reportFailure(`Back up ${name}`, backUp([row])),
  };
  if (!point) return [backUpAction];
  const [{ record, made }, { vm }] = [point, row];
  const pin = point.isPinned ? "Unpin" : "Pin";
  const blocker = permissionError("VM_backup.restore");
  const changeBlocker =
    blocker || (point.isForeign ? "Another pool or schedule owns this backup." : "");
  return offered<ObjectAction>([
    {
      label: "Restore",
      icon: "backup",
      blocker,
      run: () => withChosenPoint(row, (chosen) => restore(row, chosen)),
    },
    backUpAction,
    vm && {
      label: "Restore in place…",
      icon: "backup",
      blocker,
      hint: "Replaces the VM's disks, and keeps its current state as a snapshot.",
      run: () =>
        withChosenPoint(row, (chosen) =>
          reportFailure(`Restore ${name} in place`, restoreInPlace(vm, chosen)),
        ),
    },
    {
      label: "Restore files…",
      icon: "files",
      blocker,
      run: () =>
        withChosenPoint(row, async (chosen) => {
          if (route.peek().view !== "backups" || route.peek().tab) navigate({ view: "backups" });
          browsed.value = { point: chosen, name };
        }),
    },
    {
      label: "Test boot",
      icon: "start",
      blocker,
      run: () => runAndReport(`Test boot ${name}`, "VM_backup.verify", record.ref, made),
    },
    {
      label: `${pin} backup`,
      icon: "pin",
      blocker: changeBlocker,
      hint: "A pinned backup is exempt from retention.",
      run: () => setPinned(name, point),
    },
    {
      label: "Delete backup…",
      icon: "delete",
      style: "danger",
      blocker: changeBlocker,
      run: () => remove(name, point),
    },
    point.isForeign && {
      label: "Take over store…",
      icon: "backup",
      style: "danger",
      blocker: permissionError("VM_backup.take_over"),
      run: () => reportFailure("Take over backup store", takeOver(record.schedule)),
    },
  ]);
}

/**
 * Run an action with the restore point that the user has selected, or else with the pool's default.
 * If the pool finds the default ambiguous, the user chooses among its candidates.
 */
async function withChosenPoint(row: Row, run: (point: RestorePoint) => Promise<void>) {
  const points = restorePointsOf(row.uuid);
  const selected = points.find((point) => keyOf(point) === lookUp(selectedKeys.value, row.uuid));
  if (selected) return run(selected);
  await reportFailure(
    `Select a backup of ${nameOf(row)}`,
    chooseCandidate(row.uuid, nameOf(row)).then((point) => point && run(point)),
  );
}

async function takeOver(schedule: string): Promise<void> {
  const title = "Take over backup store";
  await runTask("VM_backup.scan", schedule);
  const { foreign, expiring } = (await call("VM_backup.preview_take_over", schedule)) as {
    foreign: number;
    expiring: number;
  };
  const detail =
    `The ${schedule ? `schedule ${schedule}` : "unnamed schedule"} will own the backups of all VMs in its store, ` +
    `including ${foreign} of other pools or schedules. Its next scheduled run will delete up to ${expiring} backups.`;
  if (await showDialog({ title, detail, confirmLabel: "Take over", isDestructive: true }))
    await runAndReport(title, "VM_backup.take_over", schedule);
}

async function remove(name: string, { made, record, damage }: RestorePoint): Promise<void> {
  const detail = damage
    ? `The damaged backup of ${formatBackupTime(made)} will be deleted, including its readable data.`
    : `The backup of ${formatBackupTime(made)} will be deleted, and ${name} can no longer be restored to that time.`;
  const title = `Delete backup of ${name}`;
  if (await showDialog({ title, detail, confirmLabel: "Delete", isDestructive: true }))
    await runAndReport(title, "VM_backup.delete", record.ref, [made]);
}

async function setPinned(name: string, { made, record, isPinned }: RestorePoint): Promise<void> {
  if (!isPinned) return runAndReport(`Pin backup of ${name}`, "VM_backup.pin", record.ref, made);
  const title = `Unpin backup of ${name}`;
  const detail = `The schedule's next run deletes the backup of ${formatBackupTime(made)}, unless its retention keeps it.`;
  if (await showDialog({ title, detail, confirmLabel: "Unpin", isDestructive: true }))
    await runAndReport(title, "VM_backup.unpin", record.ref, made);
}

/** The input of each restore that has not succeeded, by VM UUID. The next attempt starts with it. */
const lastInputs = new Map<string, { text: string; choice: boolean; sr: Ref; network: Ref }>();

function RestoreProgress({ task }: { task: Ref }) {
  const record = records.task.value.get(task);
  return (
    <p role="status">
      {record && !isInProgress(record) ? (
        "The restore has ended. The Tasks view has its result."
      ) : (
        <>
          <progress aria-label="Restore progress" value={record?.progress ?? 0} /> A restore of this
          VM is in progress.
        </>
      )}
    </p>
  );
}

async function restore(row: Row, point: RestorePoint): Promise<void> {
  const [task] = await call("VM_backup.get_restore_tasks", row.uuid);
  if (!task) return askAndRestore(row, point);
  const [title, detail] = [`Restoring ${nameOf(row)}`, <RestoreProgress key={task} task={task} />];
  await showDialog({ title, detail, confirmLabel: "Close", isNotice: true });
}

async function askAndRestore(row: Row, point: RestorePoint): Promise<void> {
  const { made, record } = point;
  const excluded = excludedDisks(point);
  const [name, last] = [nameOf(row), lastInputs.get(row.uuid)];
  const storage = srOptions(await fetchNewDiskSrs());
  let { sr, network } = last ?? { sr: storage[0]?.[0] ?? NULL_REF, network: NULL_REF };
  const input = await showDialog({
    title: `Restore ${name}`,
    detail: (
      <div class="stack">
        <p>
          The backup of {formatBackupTime(made)} is restored as{" "}
          {row.vm ? "an additional VM with new MAC addresses" : "the original VM"}. The VM is not
          started.
          {!row.vm &&
            " If another pool created the backup, the VM gets a new UUID and new MAC addresses, and no static address."}
          {row.vm?.other_config["static-address"] && " It does not get the static address."}
          {excluded &&
            ` These disks were excluded from the backup, and are created empty: ${excluded}.`}
          {point.lost &&
            ` These disks were lost before the backup, and are missing: ${point.lost}.`}
        </p>
        <Select label="Storage" options={storage} initial={sr} onPick={(ref) => (sr = ref)} />
        <Select
          label="Network"
          options={[
            [NULL_REF, "The original networks"],
            ...optionsOf(records.network.value.values()),
          ]}
          initial={network}
          onPick={(ref) => (network = ref)}
        />
      </div>
    ),
    confirmLabel: "Restore",
    text: {
      label: "Name of the new VM",
      value: last?.text ?? (row.vm ? `${name} restored` : name),
    },
    choice: { label: "Disconnect the network interfaces", value: last?.choice ?? false },
  });
  if (!input) return;
  lastInputs.set(row.uuid, { ...input, sr, network });
  await reportFailure(
    `Restore ${name}`,
    runTask(
      "VM_backup.restore",
      record.ref,
      made,
      input.text,
      sr,
      network,
      false,
      input.choice,
    ).then(() => lastInputs.delete(row.uuid)),
  );
}

/** A button for a row's first action, and a menu with the others. */
function Actions({ row }: { row: Row }) {
  const [first, ...others] = backupActions(row);
  const { label, blocker, run } = first!;
  const isPast = !!pastRecords.value;
  const hasMenu =
    others.length > 0 && (isPermitted("VM_backup.restore") || isPermitted("VM_backup.run"));
  return (
    <>
      <button
        type="button"
        aria-label={`${label} ${nameOf(row)}`}
        disabled={isPast || !!blocker}
        title={blocker}
        onClick={() => void run()}
      >
        {label}
      </button>
      {!isPast && hasMenu && (
        <Menu label={`More actions for ${nameOf(row)}`} icon="more">
          {others.map((action) => (
            <ActionButton key={action.label} {...action} />
          ))}
        </Menu>
      )}
    </>
  );
}

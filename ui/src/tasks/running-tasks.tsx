// The list of running tasks.

import { computed } from "@preact/signals";
import { pastRecords, records } from "../api/live";
import type { Task } from "../api/records";
import { isInProgress, labelOf, callAndReport } from "../api/tasks";
import {
  activityOf,
  guests,
  nameOf,
  formatBytes,
  linkTo,
  formatCount,
  formatDuration,
} from "../model/view";
import { Icon } from "../icon";
import { lookUp } from "../untrusted";
import { Boundary } from "../boundary";

const ROWS_MAX = 20;

/** Labels for backup tasks, keyed by the API method that starts them. */
const BACKUP_TASK_LABELS: Record<string, string> = {
  "VM_backup.run": "Backing up VMs",
  "VM_backup.restore": "Restoring a VM",
  "VM_backup.restore_in_place": "Restoring a VM in place",
  "VM.complete_restore": "Swapping in restored disks",
  "VM_backup.read_files": "Reading files from a backup",
  "VM_backup.verify": "Running a boot test",
  "VM_backup.pin": "Pinning a backup",
  "VM_backup.unpin": "Unpinning a backup",
  "VM_backup.delete": "Deleting backups",
  "VM_backup.scrub": "Scrubbing backups",
  "VM_backup.scan": "Reading a backup store",
  "VM_backup.back_up_pool": "Backing up the pool's state",
  "VM_backup.take_over": "Taking over a backup store",
  "Scheduled backup": "Scheduled backup",
  "Scheduled scrub": "Scheduled scrub",
};

const CLASS_LABELS: Record<string, string> = {
  VDI: "Disk",
  VBD: "Disk attachment",
  VIF: "Network interface",
  SR: "Storage",
  PBD: "Storage connection",
  PIF: "NIC",
  VMSS: "Snapshot schedule",
  subject: "User",
};

/**
 * Convert an API method such as "VDI.pool_migrate" to "Disk: pool migrate", and "VM.start_on" to
 * "VM: start". Other task names are returned unchanged.
 */
function describeMethod(method: string): string {
  const [, kind, operation] = /^(\w+)\.(\w+)$/.exec(method) ?? [];
  if (!kind) return method;
  const subject = lookUp(CLASS_LABELS, kind) ?? kind[0]!.toUpperCase() + kind.slice(1);
  return `${subject}: ${operation!.replace(/_on$/, "")}`.replaceAll("_", " ");
}

export function RunningTasks() {
  const running = [...records.task.value.values()].filter(isInProgress);
  if (running.length === 0) return null;
  return (
    <section class="running-tasks" aria-label="Running tasks">
      <ul>
        {running.slice(0, ROWS_MAX).map((task) => (
          <Boundary key={task.ref} as="li">
            <TaskRow task={task} />
          </Boundary>
        ))}
      </ul>
      {running.length > ROWS_MAX && (
        <a href={linkTo({ view: "tasks" })}>{formatCount(running.length - ROWS_MAX)} more…</a>
      )}
    </section>
  );
}

const vmsByTask = computed(
  () =>
    new Map(
      guests.value.flatMap((vm) => Object.keys(vm.current_operations).map((task) => [task, vm])),
    ),
);

/** Return a task's name for users, with the name of its VM while it is running. */
export function describeTask(task: Task): string {
  const vm = isInProgress(task) && vmsByTask.value.get(task.ref);
  const method = labelOf(task);
  const removal =
    method.startsWith("pool.eject") && `Removing ${nameOf(task.resident_on) || "a machine"}`;
  return vm
    ? `${vm.name_label}: ${activityOf(vm)}`
    : removal || (lookUp(BACKUP_TASK_LABELS, method) ?? describeMethod(method));
}

/** Describe a running task's rate and remaining time, and a migration's remaining data and throttling. */
function describeTransfer(task: Task): string {
  const { remaining_bytes: bytes, throttle_percent: percent } = task;
  const parts = [
    bytes && `${formatBytes(bytes)} remaining`,
    percent && `guest throttled by ${percent} %`,
    task.bytes_per_second && `${formatBytes(task.bytes_per_second)}/s`,
    task.remaining_seconds && `about ${formatDuration(task.remaining_seconds * 1000)} left`,
  ];
  return isInProgress(task) ? parts.filter(Boolean).join(", ") : "";
}

export function TaskRow({ task }: { task: Task }) {
  const name = describeTask(task);
  return (
    <li class="task">
      <Icon name="spinner" />
      <span>
        {name} <span class="detail">{describeTransfer(task)}</span>
      </span>
      <progress aria-label={name} value={task.progress || undefined} />
      <button
        type="button"
        aria-label={`Cancel ${name}`}
        disabled={!!pastRecords.value || !task.allowed_operations.includes("cancel")}
        onClick={() => void callAndReport(`Cancel ${name}`, "task.cancel", task.ref)}
      >
        Cancel
      </button>
    </li>
  );
}

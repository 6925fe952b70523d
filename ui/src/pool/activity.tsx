// What the pool is doing now.

import { past, records } from "../api/live";
import type { Task } from "../api/records";
import { isUnderWay, messageOf, runNow } from "../api/tasks";
import { activityOf, guests, nameOf } from "./view";

/** What is done for backups, by the messages that begin it. */
export const BACKUP_WORK: Record<string, string> = {
  "VM_backup.run": "Backing up VMs",
  "VM_backup.restore": "Restoring a VM",
  "VM_backup.read_files": "Reading files of a backup",
  "VM_backup.verify": "Booting a copy of a VM",
  "VM_backup.pin": "Pinning a backup",
  "VM_backup.unpin": "Unpinning a backup",
  "VM_backup.delete": "Deleting backups",
  "VM_backup.scrub": "Scrubbing backups",
  "Scheduled backup": "Scheduled backup",
  "Scheduled scrub": "Scheduled scrub",
};

export function RunningTasks() {
  const running = [...records.task.value.values()].filter(isUnderWay);
  if (running.length === 0) return null;
  return (
    <section class="running-tasks" aria-label="Running tasks">
      <ul>{running.map((task) => <TaskRow key={task.ref} task={task} />)}</ul>
    </section>
  );
}

export function TaskRow({ task }: { task: Task }) {
  const vm = guests.value.find((vm) => task.ref in vm.current_operations);
  const message = messageOf(task);
  const removal = message.startsWith("pool.eject") && `Removing ${nameOf(task.resident_on) || "a machine"}`;
  const name = vm ? `${vm.name_label}: ${activityOf(vm)}` : removal || (BACKUP_WORK[message] ?? message);
  return (
    <li class="task">
      <span>{name}</span>
      <progress aria-label={name} value={task.progress || undefined} />
      <button
        aria-label={`Cancel ${name}`}
        disabled={!!past.value || !task.allowed_operations.includes("cancel")}
        onClick={() => void runNow(`Cancel ${name}`, "task.cancel", task.ref)}
      >
        Cancel
      </button>
    </li>
  );
}

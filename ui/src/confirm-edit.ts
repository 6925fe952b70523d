// Asks for confirmation before an edit that deletes restore points.

import type { ParametersOf } from "./api/methods";
import { errorMessage } from "./api/errors";
import { waitForTask } from "./api/tasks";
import { call, sleep } from "./api/xenapi";
import { showDialog } from "./dialog";

/**
 * The API methods that can shorten a retention, each with the name of its restore points, as in
 * vmpool/client/confirmation.py.
 */
const RETENTION_EDITS = {
  "pool.set_backup_schedule": "backups",
  "VMSS.set_retained_snapshots": "scheduled snapshots",
  "VM.replicate_to_pool": "replicas",
};
type Edit = keyof typeof RETENTION_EDITS;
const PREVIEWS = {
  "pool.set_backup_schedule": "pool.preview_set_backup_schedule",
  "VMSS.set_retained_snapshots": "VMSS.preview_set_retained_snapshots",
  "VM.replicate_to_pool": "VM.preview_replicate_to_pool",
} as const;
type Counts = { restore_points: number; deleted: number; expiring?: number; needs_scan?: number };

/**
 * Preview a call without making it. Returns the numbers of restore points that exist, that the call would delete
 * (`deleted`), and that the schedule's next run would prune (`expiring`). With `needs_scan`, the
 * store may have backups that these numbers omit.
 */
export const previewEdit = <M extends Edit>(method: M, ...parameters: ParametersOf<M>) =>
  call<(typeof PREVIEWS)[Edit]>(
    PREVIEWS[method],
    ...(parameters as ParametersOf<(typeof PREVIEWS)[Edit]>),
  ) as Promise<Counts>;

/** Return whether a call may be made: it deletes no restore points, or the user has confirmed their deletion. */
export async function confirmEdit<M extends Edit>(
  method: M,
  ...parameters: ParametersOf<M>
): Promise<boolean> {
  let counts = await previewEdit(method, ...parameters);
  let error = "";
  if (Number(counts.needs_scan)) {
    error = await scanStore(String(parameters[2] ?? ""));
    counts = await previewEdit(method, ...parameters);
  }
  if (!error && !Number(counts.deleted)) return true;
  const detail = error
    ? `This change may delete backups. ${uncounted(error)}`
    : `This change will delete ${counts.deleted} of ${counts.restore_points} ${RETENTION_EDITS[method]}.`;
  return !!(await showDialog({
    title: "Shorten retention",
    detail,
    confirmLabel: "Save and delete",
    isDestructive: true,
  }));
}

const SCAN_TIMEOUT_S = 120;

/** Have the pool read the store of a backup schedule. Returns why that failed, or "". */
async function scanStore(name: string): Promise<string> {
  try {
    const task = await call("Async.VM_backup.scan", name);
    if (await Promise.race([waitForTask(task).then(() => true), sleep(SCAN_TIMEOUT_S * 1000)]))
      return "";
    await call("task.cancel", task);
    return `The scan has not finished within ${SCAN_TIMEOUT_S} s.`;
  } catch (error) {
    return errorMessage(error);
  }
}

const uncounted = (error: string) =>
  `They cannot be counted, because the store cannot be read. ${error}`;

/**
 * Ask for confirmation before a backup schedule prunes existing backups in its new target, as in
 * vmpool/cli/backup/schedule.py. Only scheduled runs prune backups, so the schedule's start time,
 * `time`, is cleared until the user confirms. If the user cancels, it stays cleared. Does nothing if
 * a scan of the target shows that no backups would be pruned.
 */
export async function confirmAdoption(pool: string, name: string, time: string): Promise<void> {
  const error = await scanStore(name);
  const { expiring, restore_points } = await previewEdit(
    "pool.set_backup_schedule",
    pool,
    { time },
    name,
  );
  if (!error && !Number(expiring)) return;
  await call("pool.set_backup_schedule", pool, { time: "" }, name);
  const effect = error
    ? `may delete backups in the target. ${uncounted(error)}`
    : `will delete ${expiring} of the ${restore_points} backups in the target.`;
  if (
    await showDialog({
      title: "Apply retention to existing backups",
      detail: `The schedule's next run ${effect} If you cancel, it runs only on demand and deletes none.`,
      confirmLabel: "Apply and delete",
      isDestructive: true,
    })
  ) {
    await call("pool.set_backup_schedule", pool, { time }, name);
  }
}

// Asks for confirmation before an edit that deletes restore points.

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

/**
 * Preview a call without making it. Returns the numbers of restore points that exist, that the call would delete
 * (`deleted`), and that the schedule's next run would prune (`expiring`).
 */
export const previewEdit = (method: Edit, ...parameters: unknown[]) =>
  call<{ restore_points: number; deleted: number; expiring?: number }>(
    method.replace(".", ".preview_"),
    ...parameters,
  );

/** Return whether a call may be made: it deletes no restore points, or the user has confirmed their deletion. */
export async function confirmEdit(method: Edit, ...parameters: unknown[]): Promise<boolean> {
  const { deleted, restore_points } = await previewEdit(method, ...parameters);
  if (!Number(deleted)) return true;
  const detail = `This change will delete ${deleted} of ${restore_points} ${RETENTION_EDITS[method]}.`;
  return !!(await showDialog({
    title: "Shorten retention",
    detail,
    confirmLabel: "Save and delete",
    isDestructive: true,
  }));
}

const SCAN_TIMEOUT_MS = 120_000;
const POLL_INTERVAL_MS = 250;

/**
 * Ask for confirmation before a backup schedule prunes existing backups in its new target, as in
 * vmpool/cli/backup/schedule.py. First waits for the scan of the target, and returns without asking
 * if that times out. Only scheduled runs prune backups, so the schedule's start time, `time`, is
 * cleared until the user confirms. If the user cancels, it stays cleared. Does nothing if no
 * backups would be pruned.
 */
export async function confirmAdoption(pool: string, name: string, time: string): Promise<void> {
  const deadline = performance.now() + SCAN_TIMEOUT_MS;
  while (
    (await call<{ lane: string }[]>("task.get_jobs")).some(({ lane }) => lane === `scan ${name}`)
  ) {
    if (performance.now() > deadline) return;
    await sleep(POLL_INTERVAL_MS);
  }
  const { expiring, restore_points } = await previewEdit(
    "pool.set_backup_schedule",
    pool,
    { time },
    name,
  );
  if (!Number(expiring)) return;
  await call("pool.set_backup_schedule", pool, { time: "" }, name);
  const detail =
    `The schedule's next run will delete ${expiring} of the ${restore_points} backups in the ` +
    "target. If you cancel, it runs only on demand and deletes none.";
  if (
    await showDialog({
      title: "Apply retention to existing backups",
      detail,
      confirmLabel: "Apply and delete",
      isDestructive: true,
    })
  ) {
    await call("pool.set_backup_schedule", pool, { time }, name);
  }
}

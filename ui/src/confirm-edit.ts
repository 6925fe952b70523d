// Asks for confirmation before an edit that deletes restore points.

import { call } from "./api/xenapi";
import { ask } from "./ask";

/** The messages that can shorten a retention, each with its restore points, as in client/confirmation.py. */
const RETENTION_EDITS = {
  "pool.set_backup_schedule": "backups",
  "VMSS.set_retained_snapshots": "scheduled snapshots",
  "VM.replicate_to_pool": "replicas",
};
type Edit = keyof typeof RETENTION_EDITS;

/** Return the numbers of restore points that exist, and that a call would delete. */
export const previewEdit = (method: Edit, ...parameters: unknown[]) =>
  call<{ restore_points: number; deleted: number }>(method.replace(".", ".preview_"), ...parameters);

/** Return whether a call may be made: it deletes no restore points, or the user has confirmed their deletion. */
export async function confirmEdit(method: Edit, ...parameters: unknown[]): Promise<boolean> {
  const { deleted, restore_points } = await previewEdit(method, ...parameters);
  if (!Number(deleted)) return true;
  const detail = `This change will delete ${deleted} of ${restore_points} ${RETENTION_EDITS[method]}.`;
  return !!(await ask({ title: "Shorten the retention?", detail, verb: "Save and delete", isHarsh: true }));
}

// The restore points of each VM, from the pool's backup records.

import { computed } from "@preact/signals";
import { records } from "../api/live";
import type { VmBackup } from "../api/records";
import { lookUp } from "../untrusted";

/** The backup records keyed by VM UUID, one record per schedule. */
export const backupsByVm = computed(() =>
  Map.groupBy(records.vm_backup.value.values(), (backup) => backup.VM_uuid),
);

const QUIESCENCE_LABELS: Record<string, string> = {
  quiesced: "quiesced",
  halted: "VM was off",
  disabled: "not quiesced",
  unavailable: "not quiesced",
  failed: "quiescing failed",
};

/** Return whether a restore point's file systems were quiesced, as a label; "" if that is unknown. */
export const quiescenceLabel = (quiescence: string): string =>
  lookUp(QUIESCENCE_LABELS, quiescence) ?? "";

/** One backup. Two schedules can create backups in the same second, so `made` alone does not identify it. */
export interface RestorePoint {
  /** The backup's name, which is its creation time (2026-12-24T02-00-00Z). */
  made: string;
  record: VmBackup;
  sequence: number;
  damage: string;
  isPinned: boolean;
  /** Whether another pool or schedule owns the backup, so that this schedule only reads it. */
  isForeign: boolean;
  /** The ID of the pool that made the backup, or "" for this pool. */
  writer: string;
  /** The names of the disks that the VM had lost, which the backup lacks. */
  lost: string;
  /** Whether the VM had no disk at all. */
  isDiskless: boolean;
  hasChecksums: boolean;
  quiescence: string;
  /** The bytes that the backup's own images occupy, or 0 if that is unknown. */
  stored: number;
}

/** Return a VM's backups from all schedules, newest first. The order is by sequence number, not by date. */
export const restorePointsOf = (uuid: string): RestorePoint[] =>
  (backupsByVm.value.get(uuid) ?? [])
    .flatMap((record) =>
      Object.keys(record.backups).map((made) => {
        const {
          sequence = "0",
          damage = "",
          pinned,
          foreign,
          writer = "",
          lost = "",
          diskless,
          checksums,
          stored = "0",
          quiescence = "unknown",
        } = lookUp(record.details, made) ?? {};
        return {
          made,
          record,
          sequence: Number(sequence),
          damage,
          isPinned: !!pinned,
          isForeign: !!foreign,
          writer,
          lost,
          isDiskless: !!diskless,
          hasChecksums: !!checksums,
          quiescence,
          stored: Number(stored),
        };
      }),
    )
    .sort((a, b) => b.sequence - a.sequence || (a.made < b.made ? 1 : a.made > b.made ? -1 : 0));

/** The name of each VM's last intact backup. Backups of other owners do not protect the VM. */
const lastBackups = computed(
  () =>
    new Map(
      [...backupsByVm.value.keys()].map((uuid) => [
        uuid,
        restorePointsOf(uuid).find(({ damage, isForeign }) => !damage && !isForeign)?.made,
      ]),
    ),
);

/** Return the UTC date (YYYY-MM-DD) of a VM's last intact backup, or "" if there is none. */
export const lastBackupDate = (uuid: string): string =>
  lastBackups.value.get(uuid)?.slice(0, 10) ?? "";

/** Return the creation time of the backup named `made`. */
export const backupTime = (made: string): Date =>
  new Date(made.replace(/T(\d\d)-(\d\d)-/, "T$1:$2:"));

/** Return the creation time of a VM's last intact backup, or undefined if there is none. */
export function lastBackupTime(uuid: string): Date | undefined {
  const made = lastBackups.value.get(uuid);
  return made ? backupTime(made) : undefined;
}

// The kinds of protection that a VM has: high availability, a replica, a recent backup and deletion protection.

import type { Vm } from "../api/records";
import { shownTime } from "../history/moment";
import { lastBackupTime } from "../backups/restore-points";
import { pool } from "../model/view";

/** A backup counts as recent for this long. Schedules run at least daily, so one missed run is tolerated. */
export const RECENT_BACKUP_HOURS = 48;

/** Return whether the pool refuses to delete a VM, and to delete or detach its disks. */
export const hasDeletionProtection = (vm: Vm): boolean =>
  Object.hasOwn(vm.blocked_operations, "destroy");

/** Return whether a VM is replicated to another host. False as soon as the replication has been stopped. */
export const isReplicatedToHost = ({ replication }: Vm) =>
  !["", "off", "ending"].includes(replication.state ?? "");

/**
 * Return a VM's protection. A protected VM has none from HA while HA is disabled, and a replica
 * counts once it is complete.
 */
export function protectionOf(vm: Vm): {
  hasHa: boolean;
  hasReplica: boolean;
  hasRecentBackup: boolean;
} {
  const backup = lastBackupTime(vm.uuid);
  return {
    hasHa: vm.ha_restart_priority === "restart" && !!pool.value?.ha_enabled,
    hasReplica:
      (isReplicatedToHost(vm) && !!vm.replication.snapshot_time) ||
      !!vm.site_replication.snapshot_time,
    hasRecentBackup:
      !!backup &&
      (shownTime.value?.getTime() ?? Date.now()) - backup.getTime() <
        RECENT_BACKUP_HOURS * 3_600_000,
  };
}

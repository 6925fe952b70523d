// The VMs that backup schedules cover. The pool computes them, so that the rule exists only once.

import { computed } from "@preact/signals";
import { activeAlerts } from "../alerts/alert-lists";
import { VM_BACKUP_OVERDUE } from "../alerts/catalog";
import { pastRecords } from "../api/live";
import type { Ref } from "../api/records";
import { call, connection } from "../api/xenapi";
import { guests, pool } from "../model/view";
import { useQuery } from "../use-query";

const METHOD = "VM_backup.get_scheduled_VMs";
const POLL_INTERVAL_MS = 30_000;

/** A text that changes whenever a change of the VMs may change the result. */
const selectable = computed(() => guests.value.map((vm) => `${vm.ref}${vm.tags.join()}`).join());

/** A text that changes when a VM's backup becomes overdue, or stops being so. */
const overdueAlerts = computed(() =>
  activeAlerts.value.flatMap(({ name, ref }) => (name === VM_BACKUP_OVERDUE ? ref : [])).join(),
);

/** An entry of VM.get_all_protection_statuses. Without `location`, the VM has no replicas or backups. */
export type ProtectionEntry = Record<"name_label" | "uuid", string> &
  Partial<
    Record<
      | "location"
      | "snapshot_time"
      | "next"
      | "is_overdue"
      | "is_current"
      | "is_backup"
      | "is_unscheduled"
      | "schedule"
      | "size"
      | "error",
      string
    >
  >;

/** Return each VM's status in the backup schedules, by its UUID. Undefined until loaded, and in the history. */
export function useBackupStatuses(): Map<string, ProtectionEntry[]> | undefined {
  const found = useQuery(
    async () => {
      const all = (await call("VM.get_all_protection_statuses")) as ProtectionEntry[];
      return Map.groupBy(
        all.filter((entry) => entry.is_backup),
        (entry) => entry.uuid,
      );
    },
    [
      JSON.stringify(pool.value?.backup_schedules),
      selectable.value,
      overdueAlerts.value,
      connection.value,
    ],
    POLL_INTERVAL_MS,
  );
  return pastRecords.value ? undefined : found;
}

export type Selection = Record<"tags" | "VMs" | "excluded_VMs", string>;

/** Return the VMs that a schedule with this selection would cover. Undefined until the result for it has arrived. */
export function useSelectedVms(selection: Selection): Set<Ref> | undefined {
  const key = JSON.stringify(selection);
  const result = useQuery(
    async () => ({ key, vms: new Set(await call(METHOD, "", selection)) }),
    [key, selectable.value, connection.value],
  );
  return result?.key === key ? result.vms : undefined;
}

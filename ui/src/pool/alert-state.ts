// Which of the pool's messages are alerts, and of which somebody has to think still.

import { records } from "../api/live";
import type { Alert } from "../api/records";
import { guests, hosts, pool } from "./view";

// 1 is critical; from here on it is the everyday life of VMs.
const INFORMATION_PRIORITY = 5;

export const isAlert = (message: Alert): boolean => message.priority < INFORMATION_PRIORITY;

/** Alerts of what went well, or of a change after which nothing is to be done. */
const GOOD_NEWS = ["HA_HOST_WAS_FENCED", "HOST_RESPONDS", "MASTER_WORKS", "POOL_CLOCK_OK", "HOST_CLOCK_OK", "POOL_MASTER_TRANSITION", "VM_BACKED_UP", "VM_BACKUP_DAMAGE_CLEARED", "HA_PAUSE_ENDED", "LOG_STORE_MENDED", "VM_STORAGE_RESPONDS", "HA_PROTECTED_VM_DOWNTIME_ENDED"];

/** What a later message says once an alert is over. */
const ENDED_BY: Record<string, string> = { HA_PROTECTED_VM_DOWN: "HA_PROTECTED_VM_DOWNTIME_ENDED", MASTER_FAILS: "MASTER_WORKS", HOST_CLOCK_WRONG: "HOST_CLOCK_OK", VM_BACKUP_FAILED: "VM_BACKED_UP", VM_BACKUP_LATE: "VM_BACKED_UP", VM_BACKUP_DAMAGED: "VM_BACKUP_DAMAGE_CLEARED" };

/** Whether nobody needs to do anything about an alert any more: the host is back, the master works, or there is room again. */
export function isOver({ name, about, obj_uuid: uuid, ref }: Alert): boolean {
  if (name === "HA_HOST_FAILED") return hosts.value.some((host) => host.uuid === uuid && host.live);
  if (name === "POOL_CLOCK_SUSPECT") return !pool.value?.retention_hold;
  if (name === "HA_POOL_OVERCOMMITTED") return !pool.value?.ha_overcommitted;
  if (name === "HA_PROTECTED_VM_DOWN" && !guests.value.some((vm) => vm.uuid === uuid)) return true;
  if (!(name in ENDED_BY)) return GOOD_NEWS.includes(name);
  // The table is in order of creation. A date may come from a wrong clock.
  const endsIt = (other: Alert) => other.name === ENDED_BY[name] && other.obj_uuid === uuid && other.about === about;
  const last = [...records.message.value.values()].findLast((other) => other.ref === ref || endsIt(other));
  return !!last && last.ref !== ref;
}

export const isOpen = (message: Alert): boolean => isAlert(message) && !isOver(message);

// Determines which XenAPI `message` objects are alerts, and which alerts are still active.

import { computed } from "@preact/signals";
import { records } from "../api/live";
import type { Alert } from "../api/records";
import { guests, hosts, pool } from "../model/view";
import { SEVERITIES, type Severity } from "../severity";

// Priority 1 is critical. This priority and higher numbers are routine VM lifecycle notices.
const INFORMATION_PRIORITY = 5;

export const isAlert = (message: Alert): boolean => message.priority < INFORMATION_PRIORITY;

/** Alerts that report a recovery, or a change that requires no action. */
const INFORMATIONAL_ALERTS = [
  "HA_HOST_WAS_FENCED",
  "HOST_REACHABLE",
  "CLEANUP_ENDED",
  "MASTER_RECOVERED",
  "POOL_CLOCK_OK",
  "HOST_CLOCK_OK",
  "HOST_OVERLOAD_ENDED",
  "POOL_MASTER_TRANSITION",
  "VM_BACKED_UP",
  "VM_BACKUP_DAMAGE_CLEARED",
  "HA_PAUSE_ENDED",
  "LOG_STORE_REPAIRED",
  "VM_FILESYSTEM_OK",
  "VM_DUPLICATE_ADDRESS_ENDED",
  "VM_GUEST_AGENT_RECOVERED",
  "VM_STORAGE_RECOVERED",
  "HA_PROTECTED_VM_DOWNTIME_ENDED",
  "HA_FORECAST_IMPROVED",
  "HA_FORECAST_OK",
  "HA_FORECAST_RECOVERED",
];

/** Alerts that are also resolved when their VM is destroyed. */
const ENDS_WITH_VM = [
  "HA_PROTECTED_VM_DOWN",
  "VM_FILESYSTEM_FULL",
  "VM_DUPLICATE_ADDRESS",
  "VM_GUEST_AGENT_UNRESPONSIVE",
];

/** Maps an alert to the later alert that resolves it. */
const RESOLVED_BY: Record<string, string> = {
  HA_PROTECTED_VM_DOWN: "HA_PROTECTED_VM_DOWNTIME_ENDED",
  HA_FORECAST_AT_RISK: "HA_FORECAST_OK",
  HA_FORECAST_FAILED: "HA_FORECAST_RECOVERED",
  MASTER_DEGRADED: "MASTER_RECOVERED",
  CLEANUP_OVERDUE: "CLEANUP_ENDED",
  VM_FILESYSTEM_FULL: "VM_FILESYSTEM_OK",
  VM_DUPLICATE_ADDRESS: "VM_DUPLICATE_ADDRESS_ENDED",
  VM_GUEST_AGENT_UNRESPONSIVE: "VM_GUEST_AGENT_RECOVERED",
  HOST_OVERLOADED: "HOST_OVERLOAD_ENDED",
  HOST_CLOCK_SKEW: "HOST_CLOCK_OK",
  VM_BACKUP_FAILED: "VM_BACKED_UP",
  VM_BACKUP_OVERDUE: "VM_BACKED_UP",
  VM_BACKUP_DAMAGED: "VM_BACKUP_DAMAGE_CLEARED",
};

/**
 * Return whether an alert needs no action: it is informational, or its cause has ended (for
 * example, the host is back). The end of a cause is detected from the pool's current state, or from
 * a later RESOLVED_BY alert about the same subject. All other alerts stay unresolved.
 */
export function isResolved({ name, about, obj_uuid: uuid, ref }: Alert): boolean {
  if (name === "HA_HOST_FAILED") return hosts.value.some((host) => host.uuid === uuid && host.live);
  if (name === "POOL_CLOCK_SUSPECT") return !pool.value?.retention_hold;
  if (name === "HA_POOL_OVERCOMMITTED") return !pool.value?.ha_overcommitted;
  if (ENDS_WITH_VM.includes(name) && !guests.value.some((vm) => vm.uuid === uuid)) return true;
  if (!(name in RESOLVED_BY)) return INFORMATIONAL_ALERTS.includes(name);
  // Compare by position, not by timestamp: the table is in creation order, whereas the clock may have been wrong.
  const resolvesIt = (other: Alert) =>
    other.name === RESOLVED_BY[name] && other.obj_uuid === uuid && other.about === about;
  const last = [...records.message.value.values()].findLast(
    (other) => other.ref === ref || resolvesIt(other),
  );
  return !!last && last.ref !== ref;
}

/** Return an alert's severity: priorities 1 and 2 are critical, 3 is a warning, and the others are information. */
export const severityOf = ({ priority }: Alert): Severity =>
  priority <= 2 ? "critical" : priority <= 3 ? "warning" : "info";

/** The alerts, newest first. The table is in creation order, which a wrong clock does not affect. */
export const allAlerts = computed(() =>
  [...records.message.value.values()].filter(isAlert).reverse(),
);

/** The unresolved alerts: most urgent first, and newest first within a severity. */
export const activeAlerts = computed(() => {
  const active = allAlerts.value.filter((alert) => !isResolved(alert));
  return SEVERITIES.flatMap((severity) => active.filter((alert) => severityOf(alert) === severity));
});

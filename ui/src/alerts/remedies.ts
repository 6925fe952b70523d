// Maps each alert to its remedy: a link to the relevant view, or an action.

import type { Alert } from "../api/records";
import { records } from "../api/live";
import { reportFailure, callAndReport } from "../api/tasks";
import { confirmDeclareDead } from "../host/plan";
import { hosts, linkTo, pool, type HostView, type Route } from "../model/view";

/** The link or button next to an alert: its label, and its target or action. */
export interface Remedy {
  label: string;
  to?: string;
  action?: () => void;
  /** The API method that the action calls, for the permission check. */
  method?: string;
}

const PAUSE_DURATION_S = 3_600;

/** The VM tab to open for each alert. The default is Overview. */
const VM_TABS: Record<string, string> = {
  VM_CRASHED: "output",
  VM_WATCHDOG_RESET: "output",
  VM_GUEST_AGENT_UNRESPONSIVE: "console",
  VM_DISK_ERROR: "devices",
  VM_STORAGE_STALLED: "devices",
  UNSAFE_IMAGE: "devices",
  VM_FAILED_OVER: "snapshots",
};

/** The view to open for each pool-wide alert. */
const VIEWS: Record<string, [label: string, view: Route["view"]]> = {
  HA_RESTARTS_AWAIT_HOSTS: ["View hosts", "hosts"],
  PIF_PLUG_FAILED: ["View networks", "networks"],
  POOL_RESTORED: ["View hosts", "hosts"],
  VM_BACKUP_FAILED: ["View backups", "backups"],
  VM_BACKUP_DAMAGED: ["View backups", "backups"],
  VM_BACKUP_ITEM_SKIPPED: ["View backups", "backups"],
  VM_BACKUP_SCRUB_OVERDUE: ["View backups", "backups"],
  VM_BACKUP_OVERDUE: ["View backups", "backups"],
  VM_BACKUP_BOOT_TEST_FAILED: ["View backups", "backups"],
};

/** Alerts that must be resolved on the machine itself. They link to the host console. */
const CONSOLE_ALERTS = [
  "INTERNAL_ERROR",
  "LOG_DAMAGED",
  "LOG_FOREIGN_RECORD",
  "LOG_STORE_DAMAGED",
  "STALE_DOMAIN_REMOVAL_FAILED",
];
/** Alerts that `vmpool doctor` explains. They link to the host's System tab. */
const DIAGNOSTIC_ALERTS = ["HOST_WITHOUT_KVM", "MASTER_DEGRADED"];

/** Alerts whose XenAPI object is the pool, but whose `about` field names a host. */
const HOST_ALERTS = [...CONSOLE_ALERTS, ...DIAGNOSTIC_ALERTS, "HOST_EXCESSIVE_TRAFFIC"];

const pauseRemedy = (label: string, seconds: number): Remedy => ({
  label,
  action: () => void callAndReport(label, "pool.pause_ha", seconds),
  method: "pool.pause_ha",
});

export function remedyFor(alert: Alert): Remedy {
  const { name, cls, obj_uuid: uuid, about } = alert;
  const [label, view] = VIEWS[name] ?? [];
  if (label) return { label, to: linkTo({ view }) };
  if (name === "HA_PAUSED") return pauseRemedy("Resume HA", 0);
  if (name === "HA_PAUSE_EXPIRING") return pauseRemedy("Pause for another hour", PAUSE_DURATION_S);
  const host =
    cls === "Host"
      ? hosts.value.find((host) => host.uuid === uuid)
      : HOST_ALERTS.includes(name)
        ? findHost(about)
        : undefined;
  if (host) return hostRemedyFor(host, alert);
  const vm = cls === "VM" && [...records.vm.value.values()].find((vm) => vm.uuid === uuid);
  if (vm)
    return {
      label: VM_TABS[name] === "output" ? "View serial log" : "View VM",
      to: linkTo({ vm: uuid, tab: VM_TABS[name] }),
    };
  if (cls === "VMSS")
    return about
      ? { label: "View VM", to: linkTo({ vm: about }) }
      : { label: "View schedules", to: linkTo({ view: "vms", section: "schedules" }) };
  if (cls === "SR") return { label: "View storage", to: linkTo({ view: "storage", sr: uuid }) };
  return { label: "View pool", to: linkTo({ view: "pool" }) };
}

function hostRemedyFor(host: HostView, { name, about }: Alert): Remedy {
  const { name_label: hostName, uuid } = host;
  if (name === "HA_HOST_FAILED" && !host.live) {
    return {
      label: "Declare dead…",
      action: () => reportFailure(`Declare ${hostName} dead`, confirmDeclareDead(host)),
      method: "host.declare_dead",
    };
  }
  const sr =
    name.startsWith("PBD_") && [...records.sr.value.values()].find((sr) => sr.uuid === about);
  if (sr) return { label: "View storage", to: linkTo({ view: "storage", sr: sr.uuid }) };
  if (host.live && (CONSOLE_ALERTS.includes(name) || name.startsWith("PBD_")))
    return { label: `Console of ${hostName}`, to: linkTo({ host: uuid, tab: "console" }) };
  return {
    label: "View host",
    to: linkTo({ host: uuid, tab: host.live && DIAGNOSTIC_ALERTS.includes(name) ? "machine" : "" }),
  };
}

/** Return the host called `name`. If there is none, the alert is about the leader, so return the leader's host. */
function findHost(name: string): HostView | undefined {
  return (
    hosts.value.find((host) => host.name_label === name) ??
    hosts.value.find((host) => host.ref === pool.value?.master)
  );
}

// Where an alert is put right: the view that has what is needed, or the question that does it.

import type { Alert } from "../api/records";
import { records } from "../api/live";
import { attempt, runNow } from "../api/tasks";
import { confirmOff } from "../host/plan";
import { hosts, linkTo, pool, type HostView, type Place } from "./view";

/** What the link or button beside an alert says, and where it leads or what it does. */
export interface Cure {
  label: string;
  to?: string;
  act?: () => void;
  /** The message that it calls, which not everybody may. */
  needs?: string;
}

const PAUSE_S = 3_600;

/** The tab of a VM's panel that is wanted after these; after others, its first. */
const VM_TABS: Record<string, string> = {
  VM_CRASHED: "console",
  VM_DISK_ERROR: "devices",
  VM_STORAGE_STALLED: "devices",
  UNSAFE_IMAGE: "devices",
  VM_FAILED_OVER: "snapshots",
};

/** What belongs to the pool as a whole, by the view that has it. */
const VIEWS: Record<string, [label: string, view: Place["view"]]> = {
  HA_RESTARTS_AWAIT_HOSTS: ["See the hosts", ""],
  PIF_PLUG_FAILED: ["See the networks", "networks"],
  POOL_RESTORED: ["See the hosts", ""],
  VM_BACKUP_FAILED: ["See the backups", "backups"],
  VM_BACKUP_DAMAGED: ["See the backups", "backups"],
  VM_BACKUP_ITEM_SKIPPED: ["See the backups", "backups"],
  VM_BACKUP_SCRUB_OVERDUE: ["See the backups", "backups"],
  VM_BACKUP_LATE: ["See the backups", "backups"],
  VM_BACKUP_NOT_PROVEN: ["See the backups", "backups"],
};

/** What only the machine itself can do: its console is in the page, too. */
const AT_THE_MACHINE = ["INTERNAL_ERROR", "LOG_DAMAGED", "LOG_FOREIGN_RECORD", "LOG_STORE_DAMAGED", "STALE_DOMAIN_KEPT"];
/** What `vmpool doctor` explains, as the host's tab Machine does. */
const OF_THE_MACHINE = ["HOST_WITHOUT_KVM", "MASTER_FAILS"];

/** These are about the pool for XenAPI, and name the host. */
const ABOUT_HOSTS = [...AT_THE_MACHINE, ...OF_THE_MACHINE, "HOST_FLOODS_POOL"];

const pauseFor = (label: string, seconds: number): Cure => ({ label, act: () => void runNow(label, "pool.pause_ha", seconds), needs: "pool.pause_ha" });

export function cureOf(alert: Alert): Cure {
  const { name, cls, obj_uuid: uuid, about } = alert;
  const [label, view] = VIEWS[name] ?? [];
  if (label) return { label, to: linkTo({ view }) };
  if (name === "HA_PAUSED") return pauseFor("End the pause", 0);
  if (name === "HA_PAUSE_ENDS") return pauseFor("Pause for one more hour", PAUSE_S);
  const host = cls === "Host" ? hosts.value.find((host) => host.uuid === uuid) : ABOUT_HOSTS.includes(name) ? hostNamed(about) : undefined;
  if (host) return cureAt(host, alert);
  const vm = cls === "VM" && [...records.vm.value.values()].find((vm) => vm.uuid === uuid);
  if (vm) return { label: "Go to the VM", to: linkTo({ vm: uuid, tab: VM_TABS[name] }) };
  if (cls === "VMSS") return about ? { label: "Go to the VM", to: linkTo({ vm: about }) } : { label: "Go to the schedules", to: linkTo({ view: "vms" }) };
  if (cls === "SR") return { label: "Go to the storage", to: linkTo({ view: "storage", sr: uuid }) };
  return { label: "Go to the pool", to: linkTo({ view: "pool" }) };
}

function cureAt(host: HostView, { name, about }: Alert): Cure {
  const { name_label: called, uuid } = host;
  if (name === "HA_HOST_FAILED" && !host.live) {
    return { label: "Its machine is off…", act: () => attempt(`Confirm that ${called} is off`, confirmOff(host)), needs: "host.declare_dead" };
  }
  const sr = name.startsWith("PBD_") && [...records.sr.value.values()].find((sr) => sr.uuid === about);
  if (sr) return { label: "Go to the storage", to: linkTo({ view: "storage", sr: sr.uuid }) };
  if (host.live && (AT_THE_MACHINE.includes(name) || name.startsWith("PBD_"))) return { label: `Console of ${called}`, to: linkTo({ host: uuid, tab: "console" }) };
  return { label: "Go to the host", to: linkTo({ host: uuid, tab: host.live && OF_THE_MACHINE.includes(name) ? "machine" : "" }) };
}

/** The host that an alert about the pool is about; of what the leader says about itself, that is the master. */
function hostNamed(name: string): HostView | undefined {
  return hosts.value.find((host) => host.name_label === name) ?? hosts.value.find((host) => host.ref === pool.value?.master);
}

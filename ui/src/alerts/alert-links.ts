// Turns the link that the catalog declares for an alert into a route or an action.

import type { Permission } from "../api/methods";
import type { Alert } from "../api/records";
import { records } from "../api/live";
import { reportFailure, callAndReport } from "../api/tasks";
import { hosts, linkTo, pool, type HostView, type Route } from "../model/view";
import { LINKS, type Link } from "./catalog";
import { lookUp } from "../untrusted";
import { registerPreload } from "../lazy";

/** The link or button next to an alert: its label, and its target or action. */
export interface Remedy {
  label: string;
  to?: string;
  action?: () => void;
  /** The API method that the action calls, for the permission check. */
  method?: Permission;
}

const loadPlan = registerPreload(() => import("../host/plan"));

const PAUSE_DURATION_S = 3_600;

const VM_TABS: Partial<Record<Link, string>> = {
  "vm-console": "console",
  "vm-devices": "devices",
  "vm-output": "output",
  "vm-snapshots": "snapshots",
};

const VIEWS: Partial<Record<Link, Route["view"]>> = {
  hosts: "hosts",
  networks: "networks",
  backups: "backups",
};

const pauseRemedy = (label: string, seconds: number): Remedy => ({
  label,
  action: () => void callAndReport(label, "pool.pause_ha", seconds),
  method: "pool.pause_ha",
});

export function remedyFor(alert: Alert): Remedy {
  const { name, cls, obj_uuid: uuid, about } = alert;
  const link = lookUp(LINKS, name) ?? "object";
  const view = VIEWS[link];
  if (view) return { label: `View ${view}`, to: linkTo({ view }) };
  if (link === "resume-ha") return pauseRemedy("Resume HA", 0);
  if (link === "extend-pause") return pauseRemedy("Pause for another hour", PAUSE_DURATION_S);
  const host =
    cls === "Host"
      ? hosts.value.find((host) => host.uuid === uuid)
      : link === "host-console" || link === "host-system"
        ? findHost(about)
        : undefined;
  if (host) return hostRemedyFor(host, link, about);
  const vm = cls === "VM" && [...records.vm.value.values()].find((vm) => vm.uuid === uuid);
  if (vm)
    return {
      label: VM_TABS[link] === "output" ? "View serial log" : "View VM",
      to: linkTo({ vm: uuid, tab: VM_TABS[link] }),
    };
  if (cls === "VMSS")
    return about
      ? { label: "View VM", to: linkTo({ vm: about }) }
      : { label: "View schedules", to: linkTo({ view: "vms", section: "schedules" }) };
  if (cls === "SR") return { label: "View storage", to: linkTo({ view: "storage", sr: uuid }) };
  return { label: "View pool", to: linkTo({ view: "pool" }) };
}

function hostRemedyFor(host: HostView, link: Link, about: string): Remedy {
  const { name_label: hostName, uuid } = host;
  if (link === "declare-dead" && !host.live) {
    return {
      label: "Declare dead…",
      action: () =>
        reportFailure(
          `Declare ${hostName} dead`,
          loadPlan().then(({ confirmDeclareDead }) => confirmDeclareDead(host)),
        ),
      method: "host.declare_dead",
    };
  }
  const sr = link === "storage" && [...records.sr.value.values()].find((sr) => sr.uuid === about);
  if (sr) return { label: "View storage", to: linkTo({ view: "storage", sr: sr.uuid }) };
  if (host.live && (link === "host-console" || link === "storage"))
    return { label: `Console of ${hostName}`, to: linkTo({ host: uuid, tab: "console" }) };
  return {
    label: "View host",
    to: linkTo({ host: uuid, tab: host.live && link === "host-system" ? "machine" : "" }),
  };
}

/** Return the host called `name`. If there is none, the alert is about the leader, so return the leader's host. */
function findHost(name: string): HostView | undefined {
  return (
    hosts.value.find((host) => host.name_label === name) ??
    hosts.value.find((host) => host.ref === pool.value?.master)
  );
}

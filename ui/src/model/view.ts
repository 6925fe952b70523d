// The view model: values derived from the pool's records, the URL route, and formatting helpers. It makes no API calls.

import { computed, effect, signal } from "@preact/signals";
import { pastRecords, priorityVm, records } from "../api/live";
import {
  byName,
  type Host,
  type HostCondition,
  type HostMetrics,
  type Ref,
  type Sr,
  type Vm,
} from "../api/records";
import { NULL_REF } from "../api/xenapi";
import { lookUp } from "../untrusted";

export { byName, compareNames } from "../api/records";

export interface HostView extends Host {
  live: boolean;
  isLeader: boolean;
  memoryTotal: number;
  /** The memory that is reserved for the host itself and for its VMs, as in `vmpool status`. */
  memoryUsed: number;
  /** The conditions of a live host, without missed heartbeats. */
  problems: HostCondition[];
  /** Whether one of `problems` is more than a warning. */
  isDegraded: boolean;
  vms: Vm[];
}

const OPERATION_LABELS: Record<string, string> = {
  start: "starting",
  start_on: "starting",
  clean_shutdown: "shutting down",
  shutdown: "shutting down",
  hard_shutdown: "powering off",
  clean_reboot: "rebooting",
  hard_reboot: "resetting",
  pause: "pausing",
  unpause: "unpausing",
  suspend: "suspending",
  resume: "resuming",
  resume_on: "resuming",
  pool_migrate: "migrating",
  migrate_send: "migrating",
  clone: "being cloned",
  copy: "being copied",
  snapshot: "taking a snapshot",
  revert: "reverting",
  reverting: "reverting",
  provision: "provisioning disks",
  destroy: "being deleted",
};

/** Return whether a VM is a regular VM, not a template, snapshot or control domain. */
export const isGuest = (vm: Vm): boolean =>
  !vm.is_a_template && !vm.is_a_snapshot && !vm.is_control_domain;

/** The regular VMs, sorted by name. */
export const guests = computed<Vm[]>(() =>
  [...records.vm.value.values()].filter(isGuest).sort(byName),
);

/** The guests without the temporary VMs of validations, boot tests and restores in place, which need no protection. */
export const protectableGuests = computed<Vm[]>(() =>
  guests.value.filter(({ job }) => !job.purpose || job.purpose === "restore"),
);

export const templates = computed<Vm[]>(() =>
  [...records.vm.value.values()].filter((vm) => vm.is_a_template && !vm.is_a_snapshot).sort(byName),
);

export const pool = computed(() => [...records.pool.value.values()][0]);

/** The leader's figures for the free memory of the hosts, by reference. They include the reservations for restarts. */
export const freeMemory = signal<Record<string, number>>({});

export const hosts = computed<HostView[]>(() => {
  const residents = Map.groupBy(guests.value, (vm) => vm.resident_on);
  const views = [...records.host.value.values()].map((host) => {
    const metrics = records.host_metrics.value.get(host.metrics);
    const vms = residents.get(host.ref) ?? [];
    const free = pastRecords.value ? undefined : lookUp(freeMemory.value, host.ref);
    // The sum is for the history, and for the time until the leader has responded.
    const memoryUsed =
      metrics && free !== undefined
        ? Math.max(0, metrics.memory_total - free)
        : vms.reduce((sum, vm) => sum + hostMemoryOf(vm), host.memory_overhead);
    return viewOf(host, metrics, { isLeader: host.ref === pool.value?.master, vms, memoryUsed });
  });
  return views.sort(byName);
});

const views = new WeakMap<Host, { view: HostView; metrics: HostMetrics | undefined }>();

/**
 * Return a host's view model: its record with its liveness, conditions, memory and VMs.
 * Without `metrics`, the host counts as not live. The previous object is reused if nothing has
 * changed, which avoids re-rendering.
 */
function viewOf(
  host: Host,
  metrics: HostMetrics | undefined,
  { isLeader, vms, memoryUsed }: Pick<HostView, "isLeader" | "vms" | "memoryUsed">,
): HostView {
  const last = views.get(host);
  const { view: { vms: before, isLeader: wasLeader } = {} } = last ?? {};
  const isSame =
    before?.length === vms.length &&
    wasLeader === isLeader &&
    last?.metrics === metrics &&
    last?.view.memoryUsed === memoryUsed &&
    before.every((vm, index) => vm === vms[index]);
  if (isSame) return last!.view;
  const live = metrics?.live ?? false;
  const problems = Object.values(host.conditions).filter(
    ({ dependency }) => live && dependency !== "heartbeat",
  );
  const view = {
    ...host,
    live,
    problems,
    isDegraded: problems.some(({ effect }) => effect !== "warning"),
    isLeader,
    memoryTotal: metrics?.memory_total ?? 0,
    memoryUsed,
    vms,
  };
  views.set(host, { view, metrics });
  return view;
}

/** A suffix such as ", 2 degraded" for a count of hosts. Empty if no host is degraded. */
export const degradedSuffix = computed(() => {
  const count = hosts.value.filter((host) => host.isDegraded).length;
  return count ? `, ${count} degraded` : "";
});

/** Return the memory of a host that new VMs can use, in bytes. */
export const freeMemoryOf = (host: HostView): number =>
  Math.max(0, host.memoryTotal - host.memoryUsed);

/** Return whether a host's agent has not reported its resources yet. */
export const isJoining = ({ live, memoryTotal }: HostView): boolean => !live && memoryTotal === 0;

/** Return whether a host is down although no reboot or shutdown was requested. */
export const hasFailed = (host: HostView): boolean =>
  !host.live && !host.pending_power_action && !isJoining(host);

/** Return "rebooting", "shut down", "joining" or "not available" for a host that is known to be unavailable. */
export const unavailabilityReason = (host: HostView): string =>
  lookUp({ reboot: "rebooting", shutdown: "shut down" }, host.pending_power_action) ??
  (isJoining(host) ? "joining" : "not available");

/** The VMs that are not resident on any host. */
export const stoppedVms = computed(() => guests.value.filter((vm) => vm.resident_on === NULL_REF));

/** The VMs that are known to be running. A VM on a host that does not respond is not among them. */
export const runningVms = computed(() =>
  hosts.value
    .filter((host) => host.live && !host.is_unresponsive)
    .flatMap((host) => host.vms.filter((vm) => vm.power_state === "Running")),
);

/** Whether the New VM dialog is open. */
export const isCreating = signal(false);

// --- Routing. The URL fragment describes the current view, so that it survives a reload and can be shared.

/** The name of a main view in the URL; "" is the dashboard. */
export type ViewName =
  | ""
  | "hosts"
  | "vms"
  | "storage"
  | "networks"
  | "backups"
  | "replicas"
  | "alerts"
  | "tasks"
  | "activity"
  | "validation"
  | "pool"
  | "users";

export interface Route {
  view?: ViewName;
  vm?: string;
  host?: string;
  sr?: string;
  tab?: string;
  // The following parameters, like `view`, persist during navigation.
  /** The tab of the main view. */
  section?: string;
  /** The sort order of a table: "TABLE.COLUMN.DIRECTION". */
  order?: string;
  /** The filters of the audit log. */
  actor?: string;
  category?: string;
  outcome?: string;
  day?: string;
  object?: string;
  routine?: string;
  search?: string;
  tag?: string;
  columns?: string;
  moment?: string;
}

/** The parameters that belong to one view. A link to a view resets them. */
const VIEW_PARAMETERS = [
  "section",
  "order",
  "actor",
  "category",
  "outcome",
  "day",
  "object",
  "routine",
  "search",
  "tag",
] as const;
const PERSISTENT_PARAMETERS = ["view", ...VIEW_PARAMETERS, "columns", "moment"] as const;

export const route = signal(parseRoute());

/** The UUID of the VM whose panel is open. */
export const openVm = computed(() => route.value.vm);
export const selectedVm = computed(() =>
  openVm.value ? guests.value.find((vm) => vm.uuid === openVm.value) : undefined,
);
effect(() => {
  priorityVm.value = selectedVm.value?.ref;
});
export const selectedSr = computed(() =>
  [...records.sr.value.values()].find((sr) => sr.uuid === route.value.sr),
);
export const selectedHost = computed(() =>
  hosts.value.find((host) => host.uuid === route.value.host),
);

const encodeRoute = (to: Route): string =>
  Object.entries(to)
    .map(([name, value]) => (value ? `&${name}=${encodeURIComponent(value)}` : ""))
    .join("");

const persistentPart = (from: Route): Route =>
  Object.fromEntries(PERSISTENT_PARAMETERS.map((name) => [name, from[name]]));

/** The persistent part of the URL. Hundreds of links may share it, and are re-rendered only when it changes. */
const persistentQuery = computed(() => encodeRoute(persistentPart(route.value)));

/**
 * Return the URL fragment ("#...") of a route. The current persistent parameters are kept unless
 * `to` overrides them. Empty parameters are omitted.
 */
export function linkTo(to: Route): string {
  const overridesPersistent = PERSISTENT_PARAMETERS.some((name) => name in to);
  const reset = "view" in to ? Object.fromEntries(VIEW_PARAMETERS.map((name) => [name, ""])) : {};
  const encoded = overridesPersistent
    ? encodeRoute({ ...persistentPart(route.value), ...reset, ...to })
    : persistentQuery.value + encodeRoute(to);
  return `#${encoded.slice(1)}`;
}

/** Go to a route and add a browser history entry. `navigate({})` closes the open panel. */
export function navigate(to: Route): void {
  location.hash = linkTo(to);
}

/**
 * Merge `to` into the current route, and update the URL without adding a browser history entry.
 * Parameters that `to` omits are kept, including the open panel.
 */
export function updateRoute(to: Route): void {
  const next = { ...route.peek(), ...to };
  history.replaceState(null, "", linkTo(next));
  route.value = next;
}

addEventListener("hashchange", () => (route.value = parseRoute()));

function parseRoute(): Route {
  return Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
}

// --- Formatting

/** The hosts of the local SRs whose name another SR has too. */
const ambiguousSrHosts = computed(() => {
  const groups = Map.groupBy(records.sr.value.values(), (sr) => sr.name_label);
  const hosts = new Map<Ref, Ref>();
  for (const { SR, host } of records.pbd.value.values()) {
    const sr = records.sr.value.get(SR);
    if (sr && !sr.shared && groups.get(sr.name_label)!.length > 1) hosts.set(SR, host);
  }
  return hosts;
});

/** Return an SR's name, with its host if the name is ambiguous, as in "Local storage on host2". */
export function srName({ ref, name_label }: Sr): string {
  const host = records.host.value.get(ambiguousSrHosts.value.get(ref) ?? "");
  return host ? `${name_label} on ${host.name_label}` : name_label;
}

/** Return the name of a host, pool, SR, network, VM, VDI, VM group or snapshot schedule; "" for any other reference. */
export function nameOf(ref: Ref): string {
  // Search the small tables first, so that the caller does not subscribe to changes in the large ones unnecessarily.
  const sr = records.sr.value.get(ref);
  if (sr) return srName(sr);
  for (const table of [
    records.host,
    records.pool,
    records.network,
    records.vm,
    records.vdi,
    records.vm_group,
    records.security_group,
    records.vmss,
  ]) {
    const name = table.value.get(ref)?.name_label;
    if (name) return name;
  }
  return "";
}

/**
 * Return the memory reserved for a VM in bytes: its static maximum less its overcommit, but at
 * least its static minimum and its dynamic minimum (capped at the static maximum).
 */
export function memoryOf(vm: Vm): number {
  const minimum = Math.max(
    vm.memory_static_min,
    Math.min(vm.memory_static_max, vm.memory_dynamic_min),
  );
  return Math.max(minimum, vm.memory_static_max - vm.memory_overcommit);
}

/** Return the memory that a VM takes from its host, including QEMU's overhead, in bytes. */
export const hostMemoryOf = (vm: Vm): number => memoryOf(vm) + vm.memory_overhead;

/** Return "host unreachable" or "host unresponsive" if a VM's power state may be out of date; otherwise "". */
export function hostProblemOf(vm: Vm): string {
  const host = records.host.value.get(vm.resident_on);
  if (!host) return "";
  if (records.host_metrics.value.get(host.metrics)?.live === false) return "host unreachable";
  return host.is_unresponsive ? "host unresponsive" : "";
}

/** Describe a VM's current operation, for example "migrating to host2". Returns "" if there is none. */
export function activityOf(vm: Vm): string {
  const operation = Object.values(vm.current_operations)[0];
  if (!operation) return "";
  const label = lookUp(OPERATION_LABELS, operation) ?? operation.replaceAll("_", " ");
  const destination = vm.scheduled_to_be_resident_on;
  return operation === "pool_migrate" && destination !== NULL_REF
    ? `${label} to ${nameOf(destination)}`
    : label;
}

/** Format a whole number with thousands separators. Intl.NumberFormat would delay the first view. */
export const formatCount = (count: number): string =>
  String(count).replace(/\B(?=(\d{3})+$)/g, ",");

/** Format a count with a singular or plural noun, for example "2 VMs". */
export const pluralize = (count: number, label: string): string =>
  `${formatCount(count)} ${label}${count === 1 ? "" : "s"}`;

/**
 * Join the objects' names with commas. A list of more than `max` + 1 names is cut after `max` names
 * and ends with "and N more".
 */
export function formatNames(objects: { name_label: string }[], max = 8): string {
  const names = objects.map((object) => object.name_label);
  return names.length > max + 1
    ? `${names.slice(0, max).join(", ")} and ${formatCount(names.length - max)} more`
    : names.join(", ");
}

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

/** Format a size. `isPrecise` always adds `decimals`, for sizes that readers add up or compare. */
export function formatBytes(bytes: number, { isPrecise = false, decimals = 1 } = {}): string {
  let unit = 0;
  while (bytes >= 1024 && unit < UNITS.length - 1) {
    bytes /= 1024;
    unit += 1;
  }
  // A no-break space keeps the number with its unit.
  return `${Number(bytes.toFixed(bytes < 10 || isPrecise ? decimals : 0))}\u00a0${UNITS[unit]}`;
}

const DURATIONS = [
  [86_400_000, "d"],
  [3_600_000, "h"],
  [60_000, "min"],
] as const;

/**
 * Format a duration in its largest whole unit (d, h, min or s), rounded down, for example "5 d".
 * Returns "" for zero.
 */
export function formatDuration(milliseconds: number): string {
  const [length, unit] = DURATIONS.find(([length]) => milliseconds >= length) ?? [1_000, "s"];
  return milliseconds ? `${Math.floor(milliseconds / length)} ${unit}` : "";
}

/** Parse a time in XenAPI's format, for example 20240420T12:00:00Z. */
export function parseTime(text: string): Date {
  return new Date(text.replace(/^(\d{4})(\d\d)(\d\d)T/, "$1-$2-$3T"));
}

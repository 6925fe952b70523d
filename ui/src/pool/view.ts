// What the page shows, computed from the pool's records. Pure functions and signals; no DOM, no calls.

import { computed, effect, signal } from "@preact/signals";
import { opened, records } from "../api/live";
import { byName, type Host, type HostMetrics, type Ref, type Vm } from "../api/records";
import { NULL_REF } from "../api/xenapi";

export { byName, compare } from "../api/records";

export interface HostView extends Host {
  live: boolean;
  isMaster: boolean;
  memoryTotal: number;
  memoryUsed: number;
  vms: Vm[];
}

const ACTIVITIES: Record<string, string> = {
  start: "starting",
  start_on: "starting",
  clean_shutdown: "shutting down",
  shutdown: "shutting down",
  hard_shutdown: "powering off",
  clean_reboot: "rebooting",
  hard_reboot: "resetting",
  pause: "pausing",
  unpause: "continuing",
  suspend: "suspending",
  resume: "resuming",
  resume_on: "resuming",
  pool_migrate: "migrating",
  clone: "being cloned",
  copy: "being copied",
  snapshot: "taking a snapshot",
  revert: "reverting",
  reverting: "reverting",
  provision: "getting its disks",
  destroy: "being deleted",
};

/** Whether it is no template, snapshot or control domain. */
export const isGuest = (vm: Vm): boolean => !vm.is_a_template && !vm.is_a_snapshot && !vm.is_control_domain;

/** The pool's guests, by name. */
export const guests = computed<Vm[]>(() => [...records.vm.value.values()].filter(isGuest).sort(byName));

export const templates = computed<Vm[]>(() =>
  [...records.vm.value.values()].filter((vm) => vm.is_a_template && !vm.is_a_snapshot).sort(byName),
);

export const pool = computed(() => [...records.pool.value.values()][0]);

export const hosts = computed<HostView[]>(() => {
  const residents = Map.groupBy(guests.value, (vm) => vm.resident_on);
  const views = [...records.host.value.values()].map((host) => {
    const metrics = records.host_metrics.value.get(host.metrics);
    return viewOf(host, metrics, host.ref === pool.value?.master, residents.get(host.ref) ?? []);
  });
  return views.sort(byName);
});

const views = new WeakMap<Host, { view: HostView; metrics: HostMetrics | undefined }>();

/** The same object as before unless something has changed: then the host need not be drawn again. */
function viewOf(host: Host, metrics: HostMetrics | undefined, isMaster: boolean, vms: Vm[]): HostView {
  const last = views.get(host);
  const { view: { vms: before, isMaster: wasMaster } = {} } = last ?? {};
  const isSame = before?.length === vms.length && wasMaster === isMaster && last?.metrics === metrics && before.every((vm, index) => vm === vms[index]);
  if (isSame) return last!.view;
  const memoryUsed = vms.reduce((sum, vm) => sum + memoryOf(vm), 0);
  const view = { ...host, live: metrics?.live ?? false, isMaster, memoryTotal: metrics?.memory_total ?? 0, memoryUsed, vms };
  views.set(host, { view, metrics });
  return view;
}

/** Whether its agent has not said yet what it has. */
export const isJoining = ({ live, memoryTotal }: HostView): boolean => !live && memoryTotal === 0;

/** Why a host is not available, in a word. */
export const absenceOf = (host: HostView): string =>
  ({ reboot: "rebooting", shutdown: "shut down" })[host.stops_for] ?? (isJoining(host) ? "joining" : "not available");

/** VMs that are on no host. */
export const atRest = computed(() => guests.value.filter((vm) => vm.resident_on === NULL_REF));

/** Whether somebody is about to make a VM. */
export const isCreating = signal(false);

// --- the page's address says what is shown, so it survives a reload, and a link leads there

export interface Place {
  /** What the page shows as a whole: the hosts, or one of the lists. */
  view?: "" | "vms" | "storage" | "networks" | "backups" | "activity" | "pool";
  vm?: string;
  host?: string;
  sr?: string;
  tab?: string;
  /** These stay wherever one goes: the search, how the list of VMs looks, and the moment of the past that is shown. */
  search?: string;
  tag?: string;
  sort?: string;
  columns?: string;
  moment?: string;
}

const LASTING = ["view", "search", "tag", "sort", "columns", "moment"] as const;

export const place = signal(placeInAddress());

/** The uuid of the VM that is open. */
export const openVm = computed(() => place.value.vm);
export const selectedVm = computed(() => (openVm.value ? guests.value.find((vm) => vm.uuid === openVm.value) : undefined));
effect(() => void (opened.value = selectedVm.value?.ref));
export const selectedSr = computed(() => [...records.sr.value.values()].find((sr) => sr.uuid === place.value.sr));
export const selectedHost = computed(() => hosts.value.find((host) => host.uuid === place.value.host));

const written = (to: Place): string =>
  Object.entries(to).map(([name, value]) => (value ? `&${name}=${encodeURIComponent(value)}` : "")).join("");

const lastingOf = (from: Place): Place => Object.fromEntries(LASTING.map((name) => [name, from[name]]));

/** The part that most links share: there may be hundreds, which are written again only when it changes. */
const lasting = computed(() => written(lastingOf(place.value)));

/** The link to a place; what lasts stays unless it is named. */
export function linkTo(to: Place): string {
  const isElsewhere = LASTING.some((name) => name in to);
  return `#${(isElsewhere ? written({ ...lastingOf(place.value), ...to }) : lasting.value + written(to)).slice(1)}`;
}

export function go(to: Place): void {
  location.hash = linkTo(to);
}

/** Change what the page shows, and its address, without a step that leads back. */
export function change(to: Place): void {
  const next = { ...place.peek(), ...to };
  history.replaceState(null, "", linkTo(next));
  place.value = next;
}

addEventListener("hashchange", () => (place.value = placeInAddress()));

function placeInAddress(): Place {
  return Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
}

// --- words and figures

export function nameOf(ref: Ref): string {
  // Those with few objects first: who has found a name needs not know of changes in the others.
  for (const table of [records.host, records.pool, records.sr, records.network, records.vm, records.vdi, records.vm_group, records.vmss]) {
    const name = table.value.get(ref)?.name_label;
    if (name) return name;
  }
  return "";
}

/** What the pool reserves for a VM, in bytes: its static maximum less its overcommit, but at least its dynamic minimum. */
export function memoryOf(vm: Vm): number {
  const minimum = Math.max(vm.memory_static_min, Math.min(vm.memory_static_max, vm.memory_dynamic_min));
  return Math.max(minimum, vm.memory_static_max - vm.memory_overcommit);
}

/** Why the VM's power state may be out of date; "" if its host responds. */
export function hostProblemOf(vm: Vm): string {
  const host = records.host.value.get(vm.resident_on);
  if (!host) return "";
  if (records.host_metrics.value.get(host.metrics)?.live === false) return "host unreachable";
  return host.is_unresponsive ? "host unresponsive" : "";
}

/** What is being done to a VM, for example "migrating to host2"; "" for nothing. */
export function activityOf(vm: Vm): string {
  const operation = Object.values(vm.current_operations)[0];
  if (!operation) return "";
  const what = ACTIVITIES[operation] ?? operation.replaceAll("_", " ");
  const goal = vm.scheduled_to_be_resident_on;
  return operation === "pool_migrate" && goal !== NULL_REF ? `${what} to ${nameOf(goal)}` : what;
}

/** How many there are of something, for a sentence. */
export const counted = (count: number, what: string): string => `${count} ${what}${count === 1 ? "" : "s"}`;

/** Names for a sentence; of more than anybody reads, the others are counted. */
export function namesIn(things: { name_label: string }[], most = 8): string {
  const names = things.map((thing) => thing.name_label);
  return names.length > most + 1 ? `${names.slice(0, most).join(", ")} and ${names.length - most} more` : names.join(", ");
}

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

export function formatBytes(bytes: number): string {
  let unit = 0;
  while (bytes >= 1024 && unit < UNITS.length - 1) {
    bytes /= 1024;
    unit += 1;
  }
  return `${Number(bytes.toFixed(bytes < 10 ? 1 : 0))}\u00a0${UNITS[unit]}`; // a figure stays with its unit
}

const DURATIONS = [[86_400_000, "d"], [3_600_000, "h"], [60_000, "min"]] as const;

/** How long something takes, in its largest unit: 5 d; "" for nothing. */
export function formatDuration(milliseconds: number): string {
  const [length, unit] = DURATIONS.find(([length]) => milliseconds >= length) ?? [1_000, "s"];
  return milliseconds ? `${Math.floor(milliseconds / length)} ${unit}` : "";
}

/** A moment in XenAPI's form: 20240420T12:00:00Z. */
export function timeOf(text: string): Date {
  return new Date(text.replace(/^(\d{4})(\d\d)(\d\d)T/, "$1-$2-$3T"));
}

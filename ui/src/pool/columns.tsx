// The columns of the list of VMs: what each says, how it sorts, and which of them have room.

import { computed, signal } from "@preact/signals";
import { records } from "../api/live";
import type { Vm, VmBackup } from "../api/records";
import { Choice } from "../form";
import { isForVms, loadOfVm } from "./load";
import { change, formatBytes, formatDuration, guests, memoryOf, nameOf, place, timeOf } from "./view";

interface Column {
  label: string;
  px: number;
  text: (vm: Vm) => string;
  /** Rows are sorted by it. */
  order: (vm: Vm) => string | number;
  /** It is compared down the column, and the largest comes first. */
  isFigure?: boolean;
  /** Many pools have none: then nobody misses the column. */
  isOptional?: boolean;
}

const NAME_PX_MIN = 230;
const ACTION_PX = 125;
/** In less, as on a phone, names need all of it: what can be done stands beside each VM. */
const WITH_ACTION_PX_MIN = 600;
/** About what a letter takes, and what stands beside a name. */
const LETTER_PX = 7.8;
const BESIDE_NAME_PX = 100;
/** Of the width, so that one long name leaves something to the others. */
const NAME_SHARE_MAX = 0.4;

/** By their names in the page's address; the first ones are shown where there is little room. */
export const COLUMNS: Record<string, Column> = {
  host: { label: "Host", px: 110, text: (vm) => nameOf(vm.resident_on), order: (vm) => nameOf(vm.resident_on) || "\uffff" },
  cpu: { label: "CPU", px: 80, isFigure: true, text: (vm) => shareOf(loadOfVm(vm.uuid)), order: (vm) => -(loadOfVm(vm.uuid) ?? -1) },
  memory: { label: "Memory", px: 100, isFigure: true, text: (vm) => formatBytes(memoryOf(vm)), order: (vm) => -memoryOf(vm) },
  address: { label: "Address", px: 140, text: addressOf, order: (vm) => addressOf(vm) || "\uffff", isOptional: true },
  tags: { label: "Tags", px: 160, text: (vm) => vm.tags.join(", "), order: (vm) => vm.tags.join() || "\uffff", isOptional: true },
  uptime: { label: "Uptime", px: 100, isFigure: true, text: (vm) => formatDuration(uptimeOf(vm)), order: (vm) => -uptimeOf(vm) },
  disk: { label: "Disk", px: 100, isFigure: true, text: (vm) => (diskOf(vm) ? formatBytes(diskOf(vm)) : ""), order: (vm) => -diskOf(vm) },
  backup: { label: "Backup", px: 140, text: ({ uuid }) => dayOfBackup(uuid) && `${dayOfBackup(uuid)} UTC`, order: ({ uuid }) => dayOfBackup(uuid), isOptional: true },
  cpus: { label: "CPUs", px: 80, isFigure: true, text: (vm) => String(vm.VCPUs_at_startup), order: (vm) => -vm.VCPUs_at_startup },
};

/** What is in some VM; all, until disks and the like are known. */
const usedColumns = computed(() =>
  Object.keys(COLUMNS).filter((id) => {
    const { text, isOptional } = COLUMNS[id]!;
    if (id === "cpu") return isForVms.value;
    return !isOptional || records.sr.value.size === 0 || guests.value.some((vm) => text(vm) !== "");
  }),
);

/** The columns that somebody wants to see; all that are used, unless the page's address names some. */
function wantedColumns(): string[] {
  const { columns } = place.value;
  return columns ? Object.keys(COLUMNS).filter((id) => columns.split(",").includes(id)) : usedColumns.value;
}

const longestName = computed(() => Math.max(0, ...guests.value.map((vm) => vm.name_label.length)));
const longestTags = computed(() => Math.max(0, ...guests.value.map((vm) => vm.tags.join(", ").length)));

interface Layout {
  columns: { id: string; px: number }[];
  namePx: number;
  hasAction: boolean;
}

/** Of the list, in pixels. */
export const width = signal(0);

/** The columns that have room. What is left goes to long names and tags first. */
export const layout = computed<Layout>(() => layoutFor(width.value));

function layoutFor(width: number): Layout {
  const hasAction = width >= WITH_ACTION_PX_MIN;
  let room = width - NAME_PX_MIN - (hasAction ? ACTION_PX : 0);
  const columns = wantedColumns().filter((id) => (room -= COLUMNS[id]!.px) >= 0).map((id) => ({ id, px: COLUMNS[id]!.px }));
  room = width - NAME_PX_MIN - (hasAction ? ACTION_PX : 0) - columns.reduce((sum, { px }) => sum + px, 0);
  const take = (wanted: number) => {
    const taken = Math.max(0, Math.min(room, wanted));
    room -= taken;
    return taken;
  };
  const namePx = Math.min(NAME_SHARE_MAX * width, BESIDE_NAME_PX + LETTER_PX * longestName.value);
  const name = NAME_PX_MIN + take(namePx - NAME_PX_MIN);
  const tags = columns.find(({ id }) => id === "tags");
  if (tags) tags.px += take(LETTER_PX * longestTags.value + 30 - tags.px);
  return { columns, namePx: name, hasAction };
}

export function ColumnChoice() {
  const wanted = wantedColumns();
  const lacking = wanted.filter((wanted) => !layout.value.columns.some(({ id }) => id === wanted));
  const toggle = (id: string) => change({ columns: (wanted.includes(id) ? wanted.filter((each) => each !== id) : [...wanted, id]).join() });
  return (
    <details>
      <summary>Columns</summary>
      {Object.entries(COLUMNS).map(([id, { label }]) => (
        <Choice key={id} checked={wanted.includes(id)} onChange={() => toggle(id)}>{label}</Choice>
      ))}
      {lacking.length > 0 && <p class="detail">No room for {lacking.map((id) => COLUMNS[id]!.label).join(", ")}</p>}
    </details>
  );
}

export function sorted(vms: Vm[]): Vm[] {
  const column = COLUMNS[place.value.sort ?? ""];
  if (!column) return vms; // by name already
  const keyed = vms.map((vm) => [column.order(vm), vm] as const);
  return keyed.sort(([one], [other]) => (one < other ? -1 : one > other ? 1 : 0)).map(([, vm]) => vm);
}

const shareOf = (load: number | undefined) => (load === undefined ? "" : `${Math.round(100 * load)} %`);

/** The first address that the guest has told; IPv4 before IPv6. */
function addressOf(vm: Vm): string {
  const addresses = Object.values(records.vm_guest_metrics.value.get(vm.guest_metrics)?.networks ?? {});
  return addresses.find((address) => !address.includes(":")) ?? addresses[0] ?? "";
}

function uptimeOf(vm: Vm): number {
  const metrics = vm.power_state === "Running" && records.vm_metrics.value.get(vm.metrics);
  return metrics ? Math.max(0, Date.now() - timeOf(metrics.start_time).getTime()) : 0;
}

function diskOf(vm: Vm): number {
  const disks = vm.VBDs.map((ref) => records.vbd.value.get(ref)).filter((vbd) => vbd?.type === "Disk");
  return disks.reduce((sum, vbd) => sum + (records.vdi.value.get(vbd!.VDI)?.virtual_size ?? 0), 0);
}

/** By the VMs' uuids: one record for each schedule. */
export const backupsOf = computed(() => Map.groupBy(records.vm_backup.value.values(), (backup) => backup.VM_uuid));

/** One backup; two schedules may have made theirs in the same second. */
export interface RestorePoint {
  made: string;
  by: VmBackup;
  sequence: number;
  damage: string;
  isPinned: boolean;
  hasChecksums: boolean;
}

/** The backups of a VM by all schedules, the one that was made last first, regardless of their dates. */
export const restorePointsOf = (uuid: string): RestorePoint[] =>
  (backupsOf.value.get(uuid) ?? [])
    .flatMap((by) =>
      Object.keys(by.backups).map((made) => {
        const { sequence = "0", damage = "", pinned, checksums } = by.details?.[made] ?? {};
        return { made, by, sequence: Number(sequence), damage, isPinned: !!pinned, hasChecksums: !!checksums };
      }),
    )
    .sort((one, other) => other.sequence - one.sequence || (one.made < other.made ? 1 : one.made > other.made ? -1 : 0));

const lastBackups = computed(() => new Map([...backupsOf.value.keys()].map((uuid) => [uuid, restorePointsOf(uuid).find(({ damage }) => !damage)?.made])));

/** The day of a VM's last intact backup; "" for never. */
export const dayOfBackup = (uuid: string): string => lastBackups.value.get(uuid)?.slice(0, 10) ?? "";

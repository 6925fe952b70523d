// The columns of the VM table: their content, their sort order, and which of them fit.

import { computed, signal } from "@preact/signals";
import { records } from "../api/live";
import type { Vm } from "../api/records";
import { addressesOf } from "../model/addresses";
import { Checkbox } from "../form";
import { hasVmLoads, loadOfVm } from "../model/load";
import {
  updateRoute,
  formatBytes,
  formatDuration,
  guests,
  memoryOf,
  nameOf,
  route,
  parseTime,
} from "../model/view";
import { protectionOf } from "../vm/protection";
import { Menu } from "../menu";
import { lastBackupDate } from "../backups/restore-points";
import { lookUp } from "../untrusted";

interface Column {
  label: string;
  px: number;
  text: (vm: Vm) => string;
  /** Returns the number by which a numeric column is sorted. Other columns are sorted by their text. */
  amount?: (vm: Vm) => number;
  /** Whether the column is hidden by default if it is empty for all VMs. */
  isOptional?: boolean;
}

/** The minimum width of the name, including the checkbox in front of it. */
const NAME_PX_MIN = 230;
const CHECKBOX_PX = 32;
const ACTION_PX = 125;
/** Below this width, as on a phone, the Action column is hidden to leave space for the names. */
const WITH_ACTION_PX_MIN = 600;
/** The approximate width of a character, and the width of the controls next to a name. */
const CHARACTER_PX = 7.8;
const NAME_CONTROLS_PX = 100;
/** The name column's maximum share of the width, so that one long name does not displace the other columns. */
const NAME_SHARE_MAX = 0.4;

/**
 * The columns, keyed by their names in the URL parameter "columns". If space is limited, earlier
 * columns take precedence.
 */
export const COLUMNS: Record<string, Column> = {
  host: { label: "Host", px: 90, text: (vm) => nameOf(vm.resident_on) },
  cpu: {
    label: "CPU",
    px: 70,
    text: (vm) => formatLoad(loadOfVm(vm)),
    amount: (vm) => loadOfVm(vm) ?? -1,
  },
  memory: { label: "Memory", px: 90, text: (vm) => formatBytes(memoryOf(vm)), amount: memoryOf },
  address: { label: "IP address", px: 140, text: addressOf, isOptional: true },
  protection: { label: "Protection", px: 100, text: describeProtection, isOptional: true },
  tags: { label: "Tags", px: 135, text: (vm) => vm.tags.join(", "), isOptional: true },
  folder: {
    label: "Folder",
    px: 110,
    text: (vm) => vm.other_config.folder ?? "",
    isOptional: true,
  },
  uptime: { label: "Uptime", px: 80, text: (vm) => formatDuration(uptimeOf(vm)), amount: uptimeOf },
  disk: {
    label: "Disk",
    px: 80,
    text: (vm) => (totalDiskSize(vm) ? formatBytes(totalDiskSize(vm)) : ""),
    amount: totalDiskSize,
  },
  backup: {
    label: "Backup",
    px: 140,
    text: ({ uuid }) => lastBackupDate(uuid) && `${lastBackupDate(uuid)} UTC`,
    isOptional: true,
  },
  cpus: {
    label: "vCPUs",
    px: 80,
    text: (vm) => String(vm.VCPUs_at_startup),
    amount: (vm) => vm.VCPUs_at_startup,
  },
};

/**
 * The default columns. An optional column is omitted once the details are loaded and it is empty
 * for all VMs. CPU is omitted if the usage of VMs is not polled.
 */
const usedColumns = computed(() =>
  Object.keys(COLUMNS).filter((id) => {
    const { text, isOptional } = lookUp(COLUMNS, id)!;
    if (id === "cpu") return hasVmLoads.value;
    return !isOptional || records.sr.value.size === 0 || guests.value.some((vm) => text(vm) !== "");
  }),
);

/** Return the columns named in the URL, or by default `usedColumns`. */
function requestedColumns(): string[] {
  const { columns } = route.value;
  return columns
    ? Object.keys(COLUMNS).filter((id) => columns.split(",").includes(id))
    : usedColumns.value;
}

const longestName = computed(() =>
  guests.value.reduce((max, vm) => Math.max(max, vm.name_label.length), 0),
);
const longestTags = computed(() =>
  guests.value.reduce((max, vm) => Math.max(max, vm.tags.join(", ").length), 0),
);

interface Layout {
  /** The widths of the visible columns, by ID. */
  widths: Record<string, number>;
  namePx: number;
  hasAction: boolean;
}

/** The width of the table in pixels. */
export const width = signal(0);

/** The columns that fit. Remaining space goes to long names first, then to tags. */
export const layout = computed<Layout>(() => layoutFor(width.value));

function layoutFor(width: number): Layout {
  const hasAction = width >= WITH_ACTION_PX_MIN;
  let space = width - NAME_PX_MIN - (hasAction ? ACTION_PX : 0);
  const columns = requestedColumns()
    .filter((id) => {
      space -= lookUp(COLUMNS, id)!.px;
      return space >= 0;
    })
    .map((id) => ({ id, px: lookUp(COLUMNS, id)!.px }));
  space =
    width -
    NAME_PX_MIN -
    (hasAction ? ACTION_PX : 0) -
    columns.reduce((sum, { px }) => sum + px, 0);
  const allocate = (requested: number) => {
    const allocatedPx = Math.max(0, Math.min(space, requested));
    space -= allocatedPx;
    return allocatedPx;
  };
  const namePx = Math.min(
    NAME_SHARE_MAX * width,
    NAME_CONTROLS_PX + CHARACTER_PX * longestName.value,
  );
  const name = NAME_PX_MIN + allocate(namePx - NAME_PX_MIN);
  const tags = columns.find(({ id }) => id === "tags");
  if (tags) tags.px += allocate(CHARACTER_PX * longestTags.value + 30 - tags.px);
  return {
    widths: Object.fromEntries(columns.map(({ id, px }) => [id, px])),
    namePx: name - CHECKBOX_PX,
    hasAction,
  };
}

export function ColumnPicker() {
  const requested = requestedColumns();
  const hidden = requested.filter((id) => !lookUp(layout.value.widths, id));
  const toggle = (id: string) =>
    updateRoute({
      columns: (requested.includes(id)
        ? requested.filter((each) => each !== id)
        : [...requested, id]
      ).join(),
    });
  return (
    <Menu label="Columns">
      {Object.entries(COLUMNS).map(([id, { label }]) => (
        <Checkbox key={id} checked={requested.includes(id)} onChange={() => toggle(id)}>
          {label}
        </Checkbox>
      ))}
      {hidden.length > 0 && (
        <p class="detail">
          Not enough space for {hidden.map((id) => lookUp(COLUMNS, id)!.label).join(", ")}
        </p>
      )}
    </Menu>
  );
}

function describeProtection(vm: Vm): string {
  const { hasHa, hasReplica, hasRecentBackup } = protectionOf(vm);
  return [hasHa && "HA", hasReplica && "Replica", hasRecentBackup && "Backup"]
    .filter(Boolean)
    .join(", ");
}

const formatLoad = (load: number | undefined) =>
  load === undefined ? "" : `${Math.round(100 * load)} %`;

/** Return the VM's first IP address, or "" if none is known. */
function addressOf(vm: Vm): string {
  return addressesOf(vm)[0] ?? "";
}

/**
 * Return a VM's uptime in milliseconds, or 0 if it is not running or its metrics are not loaded.
 */
function uptimeOf(vm: Vm): number {
  const metrics = vm.power_state === "Running" && records.vm_metrics.value.get(vm.metrics);
  return metrics ? Math.max(0, Date.now() - parseTime(metrics.start_time).getTime()) : 0;
}

/**
 * Return the total virtual size of a VM's disks in bytes. CDs, and disks that are not loaded yet,
 * do not count.
 */
function totalDiskSize(vm: Vm): number {
  const disks = vm.VBDs.map((ref) => records.vbd.value.get(ref)).filter(
    (vbd) => vbd?.type === "Disk",
  );
  return disks.reduce((sum, vbd) => sum + (records.vdi.value.get(vbd!.VDI)?.virtual_size ?? 0), 0);
}

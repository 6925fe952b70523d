// Creates and modifies VMs, and adds devices to them.

import type { ParametersOf } from "../api/methods";
import { Changes, changesOf, withForceIfInsisting } from "../api/changes";
import type { Records, Ref, Vm } from "../api/records";
import { runTask, showNotice, startTask, waitForTask } from "../api/tasks";
import { ApiError, call, NULL_REF } from "../api/xenapi";
import { pool } from "../model/view";
import { lookUp } from "../untrusted";
import { hasDeletionProtection } from "./protection";

const GIB = 2 ** 30;
const DISKS = "disks";
const LEADER_CHANGES_MAX = 5;
const AUTO_POWERON = "auto_poweron";

export interface Settings {
  name: string;
  description: string;
  memoryGib: number;
  cpus: number;
}

export interface NewVm extends Settings {
  template: Ref;
  /** The size of the template's first disk, or 0 to keep it. A `memoryGib` of 0 keeps the memory. */
  diskGib: number;
  /** The SR for the disk. */
  sr: Ref;
  /** The ISO to insert in the CD drive, or "". */
  iso: Ref;
  /** The ISO for a second CD drive, or "". */
  drivers: Ref;
  /** The disk to copy instead of creating an empty one, or "". */
  image: Ref;
  /** Whether the template's disks are copied to `sr` instead of cloned. */
  isFullCopy: boolean;
  /** Whether the pool must place the disks where the VM can start. */
  mustStart: boolean;
  cloudInit: Record<string, string>;
  /** The network to connect to, or "". */
  network: Ref;
}

/** Return the template's default disk size in bytes, or 0 if it defines no disk. */
export const templateDiskSize = (template: Vm | undefined) =>
  Number(/size="(\d+)"/.exec(template?.other_config[DISKS] ?? "")?.[1] ?? 0);

/** Return whether VMs from a template get a new disk whose size can be chosen. */
export const getsNewDisk = (template: Vm | undefined) => templateDiskSize(template) > 0;

/** Create a halted VM from a template, and return its reference. `onTask` receives the task of each attempt. */
export const createVm = (desired: NewVm, onTask: (task: Ref) => void): Promise<Ref> =>
  installVm(installParameters(desired), onTask);

/**
 * Call VM.install, and return the reference of the new VM. The pool completes the VM, or removes its parts before
 * the task fails. The installation is therefore repeated if a leader change has failed it, at most LEADER_CHANGES_MAX
 * times. `onTask` receives the task of each attempt.
 */
export const installVm = (
  parameters: ParametersOf<"VM.install">,
  onTask?: (task: Ref) => void,
): Promise<Ref> => runInstallation("VM.install", parameters, onTask);

/** Return the template of a catalog image, which the pool downloads to `sr` if necessary. */
export const downloadImage = (
  name: string,
  sr: Ref,
  refresh: boolean,
  onTask: (task: Ref) => void,
): Promise<Ref> => runInstallation("VM.download_image", [name, sr || NULL_REF, refresh], onTask);

async function runInstallation<M extends "VM.install" | "VM.download_image">(
  method: M,
  parameters: ParametersOf<M>,
  onTask?: (task: Ref) => void,
): Promise<Ref> {
  for (let changes = 0; ; changes++) {
    const task = await startTask(method, ...parameters);
    onTask?.(task);
    try {
      return await waitForTask(task);
    } catch (error) {
      const hasLeaderChanged =
        error instanceof ApiError && error.code === "INSTALLATION_INTERRUPTED";
      if (!hasLeaderChanged || changes === LEADER_CHANGES_MAX) throw error;
    }
  }
}

/** Return the parameters of VM.install. */
function installParameters(desired: NewVm): ParametersOf<"VM.install"> {
  const record = {
    name_label: desired.name,
    name_description: desired.description,
    VCPUs_max: desired.cpus,
    ...(desired.memoryGib > 0 && { memory_static_max: Math.round(desired.memoryGib * GIB) }),
  };
  const disk = {
    ...(desired.diskGib > 0 && {
      template_disk: "0",
      virtual_size: String(Math.round(desired.diskGib * GIB)),
    }),
    ...(desired.image && { source: desired.image }),
  };
  return [
    desired.template || NULL_REF,
    record,
    Object.keys(disk).length > 0 ? [disk] : [],
    [desired.iso, desired.drivers].filter(Boolean),
    desired.network ? [{ network: desired.network }] : [],
    {
      ...(desired.sr && { SR: desired.sr, full_copy: String(desired.isFullCopy) }),
      ...(desired.mustStart && { assert_can_start: "true" }),
    },
    desired.cloudInit,
  ];
}

export interface EditableSettings extends Settings {
  tags: string[];
  /** A path such as /shop/web, or "". */
  folder: string;
  /** Whether the VM starts automatically after a power failure of its host. */
  autostart: boolean;
  /** Whether high availability restarts the VM on another host if its host fails. */
  isProtected: boolean;
  hasDeletionProtection: boolean;
  /** The preferred host, or "". */
  preferredHost: Ref;
  groups: Ref[];
}

export const settingsOf = (vm: Vm): EditableSettings => ({
  name: vm.name_label,
  description: vm.name_description,
  memoryGib: Number(vm.pending_changes.memory ?? vm.memory_static_max) / GIB,
  cpus: Number(vm.pending_changes.VCPUs ?? vm.VCPUs_at_startup),
  tags: vm.tags,
  folder: vm.other_config.folder ?? "",
  autostart: vm.other_config[AUTO_POWERON] === "true",
  isProtected: vm.ha_restart_priority === "restart",
  hasDeletionProtection: hasDeletionProtection(vm),
  preferredHost: vm.affinity === NULL_REF ? "" : vm.affinity,
  groups: [...vm.groups].sort(),
});

/**
 * Save the settings in `desired` that differ from those of `vm`, the record that the form has shown. `addOptions` adds
 * further changes. Enabling autostart also enables it for the pool, without which it has no effect.
 */
export async function updateVm(
  vm: Vm,
  desired: EditableSettings,
  addOptions: (changes: Changes) => void,
): Promise<void> {
  const [changes, current, { ref }] = [new Changes(), settingsOf(vm), vm];
  const setKey = (key: string, value: string) =>
    changes.setKey("VM", ref, `other_config:${key}`, lookUp(vm.other_config, key), value);
  const setPriority = (priority: string) =>
    changes.set("VM", ref, "ha_restart_priority", vm.ha_restart_priority, priority);
  // Protection forbids some values, so it ends before the other changes, and begins after them.
  if (current.isProtected && !desired.isProtected) setPriority("");
  changes.set("VM", ref, "name_label", current.name, desired.name);
  changes.set("VM", ref, "name_description", current.description, desired.description);
  changes.set("VM", ref, "tags", current.tags, desired.tags);
  changes.set("VM", ref, "affinity", vm.affinity, desired.preferredHost || NULL_REF);
  changes.set("VM", ref, "groups", current.groups, desired.groups);
  if (desired.folder !== current.folder) setKey("folder", folderPath(desired.folder));
  if (desired.hasDeletionProtection !== current.hasDeletionProtection)
    setDeletionProtection(changes, vm, desired.hasDeletionProtection);
  if (desired.autostart !== current.autostart) {
    setKey(AUTO_POWERON, desired.autostart ? "true" : "");
    if (desired.autostart && pool.value && pool.value.other_config[AUTO_POWERON] !== "true")
      changes.add("pool.add_to_other_config", pool.value.ref, AUTO_POWERON, "true");
  }
  addOptions(changes);
  if (desired.isProtected && !current.isProtected) setPriority("restart");
  const memory = desired.memoryGib === current.memoryGib ? 0 : Math.round(desired.memoryGib * GIB);
  const cpus = desired.cpus === current.cpus ? 0 : desired.cpus;
  if (memory) {
    changes.expect("VM", ref, "memory_static_max", vm.memory_static_max);
    changes.expect("VM", ref, "pending_changes:memory", vm.pending_changes.memory);
  }
  if (cpus) {
    changes.expect("VM", ref, "VCPUs_at_startup", vm.VCPUs_at_startup);
    changes.expect("VM", ref, "pending_changes:VCPUs", vm.pending_changes.VCPUs);
  }
  if (memory || cpus) changes.add("VM.resize", ref, memory, cpus);
  const remark = await changes.apply();
  if (remark) showNotice(`Resize ${desired.name}`, remark);
}

function folderPath(text: string): string {
  const levels = text.split("/").flatMap((level) => level.trim() || []);
  return levels[0] ? `/${levels.join("/")}` : "";
}

/** Protect a VM with high availability. The pool refuses if the VM could then not start. */
export const protectVm = (vm: Vm): Promise<string> =>
  changesOf((changes) => changes.add("VM.set_ha_restart_priority", vm.ref, "restart")).send();

// --- Devices. They are hot-plugged into a running VM.

const device = {
  userdevice: "autodetect",
  empty: false,
  other_config: {},
  qos_algorithm_type: "",
  qos_algorithm_params: {},
};

/** Return the VBD record of a bootable CD drive that contains an ISO. */
export const cdDriveRecord = (vm: Ref, iso: Ref): Partial<Records["VBD"]> => ({
  ...device,
  VM: vm,
  VDI: iso,
  type: "CD",
  mode: "RO",
  bootable: true,
});

/** Create a disk of `gib` GiB in `sr`, and attach it. It is hot-plugged if the VM is running. */
export const addDisk = (vm: Vm, gib: number, sr: Ref): Promise<unknown> =>
  withForceIfInsisting((force) =>
    runTask("VM.add_disk", vm.ref, sr, Math.round(gib * GIB), "", "", true, force),
  ).catch(noteFullBus("VBD"));

export const attachDisk = (vm: Vm, vdi: Ref): Promise<void> =>
  addDevice(vm, "VBD", {
    ...device,
    VM: vm.ref,
    VDI: vdi,
    type: "Disk",
    mode: "RW",
    bootable: false,
  });

/** Add a network interface to a VM. The pool generates an empty `mac`. */
export async function addNetwork(vm: Vm, network: Ref, mac: string): Promise<void> {
  const [slot = "0"] = await call("VM.get_allowed_VIF_devices", vm.ref);
  await addDevice(vm, "VIF", { VM: vm.ref, network, device: slot, MAC: mac });
}

/** Create a device, and hot-plug it if the VM runs. One for which the guest has no free slot is kept for the next start. */
export async function addDevice<K extends "VBD" | "VIF">(
  vm: Vm,
  kind: K,
  record: Partial<Records[K]>,
): Promise<void> {
  const changes = new Changes();
  const created = changes.add<"VBD.create" | "VIF.create">(`${kind}.create`, record);
  if (vm.power_state === "Running") changes.add<"VBD.plug" | "VIF.plug">(`${kind}.plug`, created);
  await changes.apply().catch(noteFullBus(kind));
}

function noteFullBus(kind: "VBD" | "VIF") {
  return (error: unknown) => {
    if (!(error instanceof ApiError && error.code === "VM_PCI_BUS_FULL")) throw error;
    showNotice(
      kind === "VBD" ? "Disk added" : "Interface added",
      "The guest has no free hot-plug slot. The device will be attached at the VM's next start.",
    );
  };
}

/** Add the change that turns the deletion protection of a VM or snapshot on or off. */
export function setDeletionProtection(changes: Changes, vm: Vm, isOn: boolean): void {
  const reason = isOn ? "deletion protection is on" : "";
  changes.setKey("VM", vm.ref, "blocked_operations:destroy", vm.blocked_operations.destroy, reason);
}

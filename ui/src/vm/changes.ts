// Creates and modifies VMs. These operations take several API calls; if a call fails, newly created objects
// are removed.

import { records } from "../api/live";
import type { Ref, Vm } from "../api/records";
import { setOtherConfig, runTask, completeOrUndo, showNotice } from "../api/tasks";
import { upload } from "../api/transfers";
import { ApiError, call, NULL_REF } from "../api/xenapi";
import { memoryOf, pool } from "../model/view";
import { uninstalledObjects, uninstallVm } from "./deletion";
import { hasDeletionProtection } from "./protection";

const GIB = 2 ** 30;
const DISKS = "disks";
const AUTO_POWERON = "auto_poweron";

export interface Settings {
  name: string;
  description: string;
  memoryGib: number;
  cpus: number;
}

export interface NewVm extends Settings {
  template: Ref;
  /** The disk size, if the template does not include its own disks. */
  diskGib: number;
  /** The SR for the disk. */
  sr: Ref;
  /** The ISO to insert in the CD drive, or "". */
  iso: Ref;
  /** The ISO for a second CD drive, or "". */
  drivers: Ref;
  /** The disk to copy instead of creating an empty one, or "". */
  image: Ref;
  /** The public SSH key that cloud-init installs in a cloud image, or "". */
  sshKey: string;
  /** The network to connect to, or "". */
  network: Ref;
}

/** Return whether VMs from a template get a new disk whose size can be chosen. */
export const getsNewDisk = (template: Vm | undefined) =>
  template?.other_config[DISKS] !== undefined;

/** Return the template's default disk size in bytes, or 0 if it defines no disk. */
export const templateDiskSize = (template: Vm | undefined) =>
  Number(/size="(\d+)"/.exec(template?.other_config[DISKS] ?? "")?.[1] ?? 0);

/**
 * Create a halted VM from a template, and return its reference. Sets its description, memory and
 * CPUs, provisions its disks or attaches a copy of `image`, and adds the SSH key (through
 * cloud-init), ISOs and network that are given. If a step fails, the VM and its attached disks are
 * deleted, and the error is rethrown.
 */
export async function createVm(desired: NewVm): Promise<Ref> {
  const template = records.vm.peek().get(desired.template);
  const vm = await runTask("VM.clone", desired.template, desired.name);
  await completeOrUndo(
    async () => uninstallVm(vm, await uninstalledObjects(vm)),
    async () => {
      await call("VM.set_name_description", vm, desired.description);
      // Set the memory only if it differs, because a role that may create VMs may not be allowed to set it.
      if (!template || desired.memoryGib !== Number((memoryOf(template) / GIB).toFixed(2)))
        await call("VM.set_memory", vm, Math.round(desired.memoryGib * GIB));
      await setCpus(vm, desired.cpus, template?.VCPUs_at_startup ?? 1);
      const disks = template?.other_config[DISKS];
      if (disks !== undefined) {
        const sr = records.sr.peek().get(desired.sr)?.uuid ?? "";
        const sized = disks
          .replace(/size="\d+"/, `size="${Math.round(desired.diskGib * GIB)}"`)
          .replace(/ sr="[^"]*"/g, "")
          .replaceAll("<disk ", `<disk sr="${sr}" `);
        await setOtherConfig("VM", vm, DISKS, desired.image ? "" : sized);
      }
      await runTask("VM.provision", vm);
      if (desired.image) await attachImageCopy(vm, desired);
      if (desired.sshKey)
        await upload(
          `Upload cloud-init data for ${desired.name}`,
          "import_cloud_init",
          { vm },
          JSON.stringify({ ssh_keys: [desired.sshKey] }),
        );
      if (desired.iso) await runTask("VBD.create", cdDriveRecord(vm, desired.iso));
      // The firmware tries the drives in the order of their creation.
      if (desired.drivers)
        await runTask("VBD.create", { ...cdDriveRecord(vm, desired.drivers), bootable: false });
      if (desired.network) await addNetwork(vm, desired.network);
    },
  );
  return vm;
}

/**
 * Attach a copy of a disk image to a VM as its boot disk, name it after the VM, and grow it to the
 * requested size. Within one SR, the copy is a clone. If attaching fails, the copy is destroyed.
 */
async function attachImageCopy(vm: Ref, { name, image, diskGib, sr }: NewVm): Promise<void> {
  const isSameSr = records.vdi.peek().get(image)?.SR === sr;
  const vdi = await (isSameSr
    ? runTask("VDI.clone", image, {})
    : runTask("VDI.copy", image, sr, NULL_REF, NULL_REF));
  const vbd = { ...device, VM: vm, VDI: vdi, type: "Disk", mode: "RW", bootable: true };
  await completeOrUndo(
    () => runTask("VDI.destroy", vdi),
    () => runTask("VBD.create", vbd),
  );
  await call("VDI.set_name_label", vdi, `${name} disk`);
  const size = Math.round(diskGib * GIB);
  if (size > Number(await call("VDI.get_virtual_size", vdi)))
    await runTask("VDI.resize", vdi, size);
}

export interface EditableSettings extends Settings {
  tags: string[];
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
  autostart: vm.other_config[AUTO_POWERON] === "true",
  isProtected: vm.ha_restart_priority === "restart",
  hasDeletionProtection: hasDeletionProtection(vm),
  preferredHost: vm.affinity === NULL_REF ? "" : vm.affinity,
  groups: [...vm.groups].sort(),
});

/**
 * Apply the settings in `desired` that differ from `current`. Enabling autostart also enables it
 * for the pool. If a call fails, the earlier changes remain.
 */
export async function updateVm(
  vm: Vm,
  current: EditableSettings,
  desired: EditableSettings,
): Promise<void> {
  if (desired.name !== current.name) await call("VM.set_name_label", vm.ref, desired.name);
  if (desired.description !== current.description)
    await call("VM.set_name_description", vm.ref, desired.description);
  if (desired.tags.join() !== current.tags.join()) await call("VM.set_tags", vm.ref, desired.tags);
  if (desired.isProtected !== current.isProtected)
    await call("VM.set_ha_restart_priority", vm.ref, desired.isProtected ? "restart" : "");
  if (desired.hasDeletionProtection !== current.hasDeletionProtection)
    await (desired.hasDeletionProtection
      ? call("VM.add_to_blocked_operations", vm.ref, "destroy", "deletion protection is on")
      : call("VM.remove_from_blocked_operations", vm.ref, "destroy"));
  if (desired.autostart !== current.autostart) await setAutostart(vm, desired.autostart);
  if (desired.preferredHost !== current.preferredHost)
    await call("VM.set_affinity", vm.ref, desired.preferredHost || NULL_REF);
  if (desired.groups.join() !== current.groups.join())
    await call("VM.set_groups", vm.ref, desired.groups);
  const memory = desired.memoryGib === current.memoryGib ? 0 : Math.round(desired.memoryGib * GIB);
  const cpus = desired.cpus === current.cpus ? 0 : desired.cpus;
  const remark = memory || cpus ? await runTask("VM.resize", vm.ref, memory, cpus) : "";
  if (remark) showNotice(`Resize ${desired.name}`, remark);
}

/**
 * Set both VCPUs_at_startup and VCPUs_max to `desired`, in an order that keeps VCPUs_at_startup <=
 * VCPUs_max at every step.
 */
async function setCpus(vm: Ref, desired: number, current: number): Promise<void> {
  await call("VM.set_VCPUs_max", vm, Math.max(desired, current));
  await call("VM.set_VCPUs_at_startup", vm, desired);
  await call("VM.set_VCPUs_max", vm, desired);
}

/** Set a VM's autostart flag. Enabling it also enables the pool's flag, without which autostart has no effect. */
async function setAutostart(vm: Vm, isEnabled: boolean): Promise<void> {
  await setOtherConfig("VM", vm.ref, AUTO_POWERON, isEnabled ? "true" : "");
  if (isEnabled && pool.value && pool.value.other_config[AUTO_POWERON] !== "true")
    await setOtherConfig("pool", pool.value.ref, AUTO_POWERON, "true");
}

// --- Devices. They are hot-plugged into a running VM.

const device = {
  userdevice: "autodetect",
  empty: false,
  other_config: {},
  qos_algorithm_type: "",
  qos_algorithm_params: {},
};

/** Return the VBD record of a bootable CD drive that contains an ISO. */
export const cdDriveRecord = (vm: Ref, iso: Ref) => ({
  ...device,
  VM: vm,
  VDI: iso,
  type: "CD",
  mode: "RO",
  bootable: true,
});

/**
 * Create a disk of `gib` GiB in `sr`, named after the VM, and attach it. It is hot-plugged if the
 * VM is running. If attaching fails, the disk is destroyed.
 */
export async function addDisk(vm: Vm, gib: number, sr: Ref): Promise<void> {
  const disk = {
    SR: sr,
    name_label: `${vm.name_label} disk`,
    virtual_size: Math.round(gib * GIB),
    type: "user",
  };
  const vdi = await runTask("VDI.create", {
    ...disk,
    sharable: false,
    read_only: false,
    other_config: {},
  });
  await completeOrUndo(
    () => runTask("VDI.destroy", vdi),
    () => attachDisk(vm, vdi),
  );
}

export async function attachDisk(vm: Vm, vdi: Ref): Promise<void> {
  const vbd = await runTask("VBD.create", {
    ...device,
    VM: vm.ref,
    VDI: vdi,
    type: "Disk",
    mode: "RW",
    bootable: false,
  });
  if (vm.power_state === "Running") await plug("VBD", vbd);
}

/**
 * Hot-plug a new device, and destroy it on failure: a device that the host cannot provide would prevent the next start.
 * A device for which the guest has no free slot is kept for that start.
 */
async function plug(kind: "VBD" | "VIF", device: Ref): Promise<void> {
  await completeOrUndo(
    () => runTask(`${kind}.destroy`, device),
    () =>
      runTask(`${kind}.plug`, device).catch((error: unknown) => {
        if (!(error instanceof ApiError && error.code === "VM_PCI_BUS_FULL")) throw error;
        showNotice(
          kind === "VBD" ? "Disk added" : "Interface added",
          "The guest has no free hot-plug slot. The device will be attached at the VM's next start.",
        );
      }),
  );
}

/**
 * Add a network interface to a VM. With `isRunning`, also hot-plug it, and destroy it again if that
 * fails.
 */
export async function addNetwork(vm: Ref, network: Ref, isRunning = false): Promise<void> {
  const [slot = "0"] = await call<string[]>("VM.get_allowed_VIF_devices", vm);
  const desired = { VM: vm, network, device: slot, MAC: "", MTU: 0, other_config: {} };
  const vif = await runTask("VIF.create", {
    ...desired,
    qos_algorithm_type: "",
    qos_algorithm_params: {},
  });
  if (isRunning) await plug("VIF", vif);
}

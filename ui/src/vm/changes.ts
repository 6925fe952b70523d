// Makes, changes and deletes VMs: each is several calls, of which a failing one leaves nothing half done behind.

import { records } from "../api/live";
import type { Ref, Vbd, Vm } from "../api/records";
import { configure, runTask, wholeOrGone } from "../api/tasks";
import { send } from "../api/transfers";
import { call, NULL_REF } from "../api/xenapi";
import { memoryOf, pool } from "../pool/view";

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
  /** The size of its disk, where the template does not bring its own. */
  diskGib: number;
  /** Where its disk is. */
  sr: Ref;
  /** An installer in its drive; "" for none. */
  iso: Ref;
  /** A disk of which it gets a copy instead of a new one; "" for none. */
  image: Ref;
  /** Who may log in to a cloud image, which cloud-init reads; "" for nobody. */
  sshKey: string;
  /** "" for none. */
  network: Ref;
}

/** Whether the VMs of a template get a new disk, whose size can be chosen. */
export const getsNewDisk = (template: Vm | undefined) => template?.other_config[DISKS] !== undefined;

/** The size that a template wants for it, in bytes. */
export const diskOf = (template: Vm | undefined) => Number(/size="(\d+)"/.exec(template?.other_config[DISKS] ?? "")?.[1] ?? 0);

/** Create a VM, and return its reference. */
export async function createVm(wanted: NewVm): Promise<Ref> {
  const template = records.vm.peek().get(wanted.template);
  const vm = await runTask("VM.clone", wanted.template, wanted.name);
  await wholeOrGone(() => deleteVm(vm, true), async () => {
    await call("VM.set_name_description", vm, wanted.description);
    // Whoever may make VMs may not always choose how much they have.
    if (!template || wanted.memoryGib !== Number((memoryOf(template) / GIB).toFixed(2))) await call("VM.set_memory", vm, Math.round(wanted.memoryGib * GIB));
    await setCpus(vm, wanted.cpus, template?.VCPUs_at_startup ?? 1);
    const disks = template?.other_config[DISKS];
    if (disks !== undefined) {
      const sr = records.sr.peek().get(wanted.sr)?.uuid ?? "";
      const sized = disks.replace(/size="\d+"/, `size="${Math.round(wanted.diskGib * GIB)}"`).replace(/ sr="[^"]*"/g, "").replaceAll("<disk ", `<disk sr="${sr}" `);
      await configure("VM", vm, DISKS, wanted.image ? "" : sized);
    }
    await runTask("VM.provision", vm);
    if (wanted.image) await addCopy(vm, wanted);
    if (wanted.sshKey) await send(`Settings of ${wanted.name}`, "import_cloud_init", { vm }, JSON.stringify({ ssh_keys: [wanted.sshKey] }));
    if (wanted.iso) await runTask("VBD.create", drive(vm, wanted.iso));
    if (wanted.network) await addNetwork(vm, wanted.network);
  });
  return vm;
}

/** Give a VM a copy of a disk, enlarged to the size that is wanted. */
async function addCopy(vm: Ref, { name, image, diskGib, sr }: NewVm): Promise<void> {
  const isThere = records.vdi.peek().get(image)?.SR === sr;
  const vdi = await (isThere ? runTask("VDI.clone", image, {}) : runTask("VDI.copy", image, sr, NULL_REF, NULL_REF));
  await runTask("VBD.create", { ...device, VM: vm, VDI: vdi, type: "Disk", mode: "RW", bootable: true });
  await call("VDI.set_name_label", vdi, `${name} disk`);
  const size = Math.round(diskGib * GIB);
  if (size > Number(await call("VDI.get_virtual_size", vdi))) await runTask("VDI.resize", vdi, size);
}

export interface ChangedSettings extends Settings {
  tags: string[];
  /** Whether it starts again after a power failure of its host. */
  autostart: boolean;
  /** Whether high availability starts it on another host when its own fails. */
  isProtected: boolean;
  /** The host that it prefers; "" for none. */
  home: Ref;
  groups: Ref[];
}

export const settingsOf = (vm: Vm): ChangedSettings => ({
  name: vm.name_label,
  description: vm.name_description,
  memoryGib: memoryOf(vm) / GIB,
  cpus: vm.VCPUs_at_startup,
  tags: vm.tags,
  autostart: vm.other_config[AUTO_POWERON] === "true",
  isProtected: vm.ha_restart_priority === "restart",
  home: vm.affinity === NULL_REF ? "" : vm.affinity,
  groups: [...vm.groups].sort(),
});

/** Change what differs from the settings in `held`. */
export async function changeVm(vm: Vm, held: ChangedSettings, wanted: ChangedSettings): Promise<void> {
  if (wanted.name !== held.name) await call("VM.set_name_label", vm.ref, wanted.name);
  if (wanted.description !== held.description) await call("VM.set_name_description", vm.ref, wanted.description);
  if (wanted.tags.join() !== held.tags.join()) await call("VM.set_tags", vm.ref, wanted.tags);
  if (wanted.isProtected !== held.isProtected) await call("VM.set_ha_restart_priority", vm.ref, wanted.isProtected ? "restart" : "");
  if (wanted.autostart !== held.autostart) await setAutostart(vm, wanted.autostart);
  if (wanted.home !== held.home) await call("VM.set_affinity", vm.ref, wanted.home || NULL_REF);
  if (wanted.groups.join() !== held.groups.join()) await call("VM.set_groups", vm.ref, wanted.groups);
  if (wanted.memoryGib !== held.memoryGib) await call("VM.set_memory", vm.ref, Math.round(wanted.memoryGib * GIB));
  if (wanted.cpus === held.cpus) return;
  if (vm.power_state === "Halted") await setCpus(vm.ref, wanted.cpus, vm.VCPUs_at_startup);
  else await runTask("VM.set_VCPUs_number_live", vm.ref, wanted.cpus);
}

/** At every step there are at most as many CPUs at the start as there may be at all. */
async function setCpus(vm: Ref, wanted: number, held: number): Promise<void> {
  await call("VM.set_VCPUs_max", vm, Math.max(wanted, held));
  await call("VM.set_VCPUs_at_startup", vm, wanted);
  await call("VM.set_VCPUs_max", vm, wanted);
}

/** VMs start by themselves only if the pool has the same setting. */
async function setAutostart(vm: Vm, isOn: boolean): Promise<void> {
  await configure("VM", vm.ref, AUTO_POWERON, isOn ? "true" : "");
  if (isOn && pool.value && pool.value.other_config[AUTO_POWERON] !== "true") await configure("pool", pool.value.ref, AUTO_POWERON, "true");
}

/** Delete a VM or snapshot, and with it the disks that no other VM has. */
export async function deleteVm(vm: Ref, withDisks: boolean): Promise<void> {
  const devices = await call<Ref[]>("VM.get_VBDs", vm);
  const vbds = await Promise.all(devices.map((device) => call<Vbd>("VBD.get_record", device)));
  const disks = vbds.filter((vbd) => vbd.type === "Disk" && !vbd.empty).map((vbd) => vbd.VDI);
  await runTask("VM.destroy", vm);
  if (!withDisks) return;
  for (const disk of disks) {
    const holders = await call<Ref[]>("VDI.get_VBDs", disk);
    if (holders.length === 0) await runTask("VDI.destroy", disk);
  }
}

// --- devices; a running VM gets them at once

const device = { userdevice: "autodetect", empty: false, other_config: {}, qos_algorithm_type: "", qos_algorithm_params: {} };

/** The record of a drive with an installer in it. */
export const drive = (vm: Ref, iso: Ref) => ({ ...device, VM: vm, VDI: iso, type: "CD", mode: "RO", bootable: true });

export async function addDisk(vm: Vm, gib: number, sr: Ref): Promise<void> {
  const disk = { SR: sr, name_label: `${vm.name_label} disk`, virtual_size: Math.round(gib * GIB), type: "user" };
  const vdi = await runTask("VDI.create", { ...disk, sharable: false, read_only: false, other_config: {} });
  await wholeOrGone(() => runTask("VDI.destroy", vdi), () => attachDisk(vm, vdi));
}

export async function attachDisk(vm: Vm, vdi: Ref): Promise<void> {
  const vbd = await runTask("VBD.create", { ...device, VM: vm.ref, VDI: vdi, type: "Disk", mode: "RW", bootable: false });
  if (vm.power_state === "Running") await plug("VBD", vbd);
}

/** Let a running VM have a new device, or leave none behind: with one that its host cannot offer, it would not start again. */
async function plug(kind: "VBD" | "VIF", device: Ref): Promise<void> {
  await wholeOrGone(() => runTask(`${kind}.destroy`, device), () => runTask(`${kind}.plug`, device));
}

export async function addNetwork(vm: Ref, network: Ref, isRunning = false): Promise<void> {
  const [place = "0"] = await call<string[]>("VM.get_allowed_VIF_devices", vm);
  const wanted = { VM: vm, network, device: place, MAC: "", MTU: 0, other_config: {} };
  const vif = await runTask("VIF.create", { ...wanted, qos_algorithm_type: "", qos_algorithm_params: {} });
  if (isRunning) await plug("VIF", vif);
}

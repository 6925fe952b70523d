// A VM's disks, drives and network interfaces.

import { past, records } from "../api/live";
import type { Vbd, Vif, Vm } from "../api/records";
import { attempt, runTask } from "../api/tasks";
import { Allowed } from "../allowed";
import { ask } from "../ask";
import { ActionList, Form, optionsOf, Select, type Values } from "../form";
import { AskWhy } from "../history/why";
import { NumberField } from "../number-field";
import { formatBytes, nameOf } from "../pool/view";
import { DiskActions } from "../storage/disk";
import { diskSrs, srOptions } from "../storage/choice";
import { addDisk, addNetwork, attachDisk, drive } from "./changes";
import { images, isos } from "./create";
import { Drive } from "./drive";

const USUAL_DISK_GIB = 10;

export function Devices({ vm }: { vm: Vm }) {
  const vbds = vm.VBDs.flatMap((ref) => records.vbd.value.get(ref) ?? []);
  const vifs = vm.VIFs.flatMap((ref) => records.vif.value.get(ref) ?? []);
  return (
    <Allowed to="VBD.create">
      <h3>Disks</h3>
      <ul class="devices">{vbds.map((vbd) => (vbd.type === "CD" ? <Drive key={vbd.ref} vbd={vbd} /> : <Disk key={vbd.ref} vbd={vbd} />))}</ul>
      {!past.value && <NewDisk vm={vm} hasDrive={vbds.some((vbd) => vbd.type === "CD")} />}
      <h3>Network interfaces</h3>
      <ul class="devices">{vifs.map((vif) => <Interface key={vif.ref} vm={vm} vif={vif} />)}</ul>
      {!past.value && <NewInterface vm={vm} />}
    </Allowed>
  );
}

function obstacleToRemove(device: Vbd | Vif): string {
  if (past.value) return "This is the past, and cannot be changed.";
  const canGo = !device.currently_attached || device.allowed_operations.includes("unplug");
  return canGo ? "" : "Not possible now: the VM uses it.";
}

function Disk({ vbd }: { vbd: Vbd }) {
  const vdi = records.vdi.value.get(vbd.VDI);
  const name = vdi?.name_label || "disk";
  const obstacle = obstacleToRemove(vbd);
  const trouble = vdi?.missing ? "missing" : vdi?.read_only ? "read-only" : "";

  async function remove() {
    const answer = await ask({
      title: `Remove ${name}?`,
      verb: "Remove",
      isHarsh: true,
      choice: { label: "Delete it with all that is on it", value: false },
    });
    if (!answer) return;
    if (vbd.currently_attached) await runTask("VBD.unplug", vbd.ref);
    await runTask("VBD.destroy", vbd.ref);
    if (answer.choice) await runTask("VDI.destroy", vbd.VDI);
  }

  return (
    <li>
      <span>
        {name} <span class="detail">{[vbd.device, vdi && `${formatBytes(vdi.virtual_size)} in ${nameOf(vdi.SR)}`].filter(Boolean).join(" · ")}</span> {trouble && <span class="lacking">{trouble}</span>}
        {trouble && <AskWhy of={vbd.VDI} about={name} />}
      </span>
      <div class="actions">
        {vdi && <DiskActions vdi={vdi} />}
        <button disabled={!!obstacle} title={obstacle} aria-label={`Remove ${name}`} onClick={() => attempt(`Remove ${name}`, remove())}>
          Remove
        </button>
      </div>
    </li>
  );
}

function NewDisk({ vm, hasDrive }: { vm: Vm; hasDrive: boolean }) {
  const submit = (values: Values) => attempt(`Add a disk to ${vm.name_label}`, addDisk(vm, Number(values.get("size")), values.text("sr")));
  return (
    <Form class="fields" onSend={submit}>
      <NumberField label="New disk, GiB" name="size" value={USUAL_DISK_GIB} least={0.1} />
      <Select label="In" name="sr" options={srOptions(diskSrs())} />
      <button>Add disk</button>
      {images().length > 0 && (
        <label>
          Or one of no VM
          <ActionList label="Attach" aria-label="Attach a disk" options={optionsOf(images())} onChoose={(vdi) => attempt(`Attach ${nameOf(vdi)}`, attachDisk(vm, vdi))} />
        </label>
      )}
      {!hasDrive && isos()[0] && vm.power_state === "Halted" && (
        <button type="button" onClick={() => attempt("Add a drive", runTask("VBD.create", drive(vm.ref, isos()[0]!.ref)))}>
          Add drive
        </button>
      )}
    </Form>
  );
}

function Interface({ vm, vif }: { vm: Vm; vif: Vif }) {
  const guest = records.vm_guest_metrics.value.get(vm.guest_metrics);
  const addresses = Object.entries(guest?.networks ?? {}).flatMap(([key, value]) => (key.startsWith(`${vif.device}/`) ? [value] : []));
  const obstacle = obstacleToRemove(vif);

  async function remove() {
    if (vif.currently_attached) await runTask("VIF.unplug", vif.ref);
    await runTask("VIF.destroy", vif.ref);
  }

  return (
    <li>
      <span>
        {nameOf(vif.network)} <span class="detail">{vif.MAC}</span>
      </span>
      <div class="actions">
        <span>{[...new Set(addresses)].join(", ")}</span>
        <button
          disabled={!!obstacle}
          title={obstacle}
          aria-label={`Remove interface ${vif.device}`}
          onClick={() => attempt("Remove the interface", remove())}
        >
          Remove
        </button>
      </div>
    </li>
  );
}

function NewInterface({ vm }: { vm: Vm }) {
  const submit = (values: Values) => attempt(`Connect ${vm.name_label}`, addNetwork(vm.ref, values.text("network"), vm.power_state === "Running"));
  return (
    <Form class="fields" onSend={submit}>
      <Select label="New interface on" name="network" options={optionsOf(records.network.value.values())} />
      <button>Add interface</button>
    </Form>
  );
}

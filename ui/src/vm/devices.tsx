// The Devices tab of a VM: disks, CD drives and network interfaces.

import { pastRecords, records } from "../api/live";
import type { Vbd, Vif, Vm } from "../api/records";
import { reportFailure, runTask } from "../api/tasks";
import { RequirePermission } from "../require-permission";
import { showDialog } from "../dialog";
import { ActionList, Form, optionsOf, Select, type FormValues } from "../form";
import { ExplainLink } from "../history/explanation";
import { NumberField } from "../number-field";
import { formatBytes, nameOf } from "../pool/view";
import { DiskActions } from "../storage/disk";
import { diskSrs, srOptions } from "../storage/sr-options";
import { addDisk, addNetwork, attachDisk, cdDriveRecord } from "./changes";
import { images, isos } from "./create";
import { Drive } from "./drive";

const DEFAULT_DISK_GIB = 10;

export function Devices({ vm }: { vm: Vm }) {
  const vbds = vm.VBDs.flatMap((ref) => records.vbd.value.get(ref) ?? []);
  const vifs = vm.VIFs.flatMap((ref) => records.vif.value.get(ref) ?? []);
  return (
    <RequirePermission method="VBD.create">
      <h3>Disks</h3>
      <ul class="devices">{vbds.map((vbd) => (vbd.type === "CD" ? <Drive key={vbd.ref} vbd={vbd} /> : <Disk key={vbd.ref} vbd={vbd} />))}</ul>
      {!pastRecords.value && <NewDisk vm={vm} hasDrive={vbds.some((vbd) => vbd.type === "CD")} />}
      <h3>Network interfaces</h3>
      <ul class="devices">{vifs.map((vif) => <Interface key={vif.ref} vm={vm} vif={vif} />)}</ul>
      {!pastRecords.value && <NewInterface vm={vm} />}
    </RequirePermission>
  );
}

function whyNotRemovable(device: Vbd | Vif): string {
  if (pastRecords.value) return "The history is read-only.";
  const isRemovable = !device.currently_attached || device.allowed_operations.includes("unplug");
  return isRemovable ? "" : "The device is in use and cannot be unplugged now.";
}

function Disk({ vbd }: { vbd: Vbd }) {
  const vdi = records.vdi.value.get(vbd.VDI);
  const name = vdi?.name_label || "disk";
  const disabledReason = whyNotRemovable(vbd);
  const fault = vdi?.missing ? "missing" : vdi?.read_only ? "read-only" : "";

  async function remove() {
    const input = await showDialog({
      title: `Remove ${name}`,
      confirmLabel: "Remove",
      isDestructive: true,
      choice: { label: "Also delete the disk and all its data", value: false },
    });
    if (!input) return;
    if (vbd.currently_attached) await runTask("VBD.unplug", vbd.ref);
    await runTask("VBD.destroy", vbd.ref);
    if (input.choice) await runTask("VDI.destroy", vbd.VDI);
  }

  return (
    <li>
      <span>
        {name} <span class="detail">{[vbd.device, vdi && `${formatBytes(vdi.virtual_size)} in ${nameOf(vdi.SR)}`].filter(Boolean).join(" · ")}</span> {fault && <span class="attention">{fault}</span>}
        {fault && <ExplainLink of={vbd.VDI} about={name} />}
      </span>
      <div class="actions">
        {vdi && <DiskActions vdi={vdi} />}
        <button disabled={!!disabledReason} title={disabledReason} aria-label={`Remove ${name}`} onClick={() => reportFailure(`Remove ${name}`, remove())}>
          Remove
        </button>
      </div>
    </li>
  );
}

function NewDisk({ vm, hasDrive }: { vm: Vm; hasDrive: boolean }) {
  const submit = (values: FormValues) => reportFailure(`Add a disk to ${vm.name_label}`, addDisk(vm, Number(values.get("size")), values.text("sr")));
  return (
    <Form class="fields" onValues={submit}>
      <NumberField label="New disk (GiB)" name="size" value={DEFAULT_DISK_GIB} min={0.1} />
      <Select label="Storage" name="sr" options={srOptions(diskSrs())} />
      <button>Add disk</button>
      {images().length > 0 && (
        <label>
          Existing disk
          <ActionList label="Attach" aria-label="Attach disk" options={optionsOf(images())} onPick={(vdi) => reportFailure(`Attach ${nameOf(vdi)}`, attachDisk(vm, vdi))} />
        </label>
      )}
      {!hasDrive && isos()[0] && vm.power_state === "Halted" && (
        <button type="button" onClick={() => reportFailure("Add CD drive", runTask("VBD.create", cdDriveRecord(vm.ref, isos()[0]!.ref)))}>
          Add CD drive
        </button>
      )}
    </Form>
  );
}

function Interface({ vm, vif }: { vm: Vm; vif: Vif }) {
  const guest = records.vm_guest_metrics.value.get(vm.guest_metrics);
  const addresses = Object.entries(guest?.networks ?? {}).flatMap(([key, value]) => (key.startsWith(`${vif.device}/`) ? [value] : []));
  const disabledReason = whyNotRemovable(vif);
  const toggle = vif.disconnected ? "Connect" : "Disconnect";

  async function remove() {
    if (vif.currently_attached) await runTask("VIF.unplug", vif.ref);
    await runTask("VIF.destroy", vif.ref);
  }

  return (
    <li>
      <span>
        {nameOf(vif.network)} <span class="detail">{vif.MAC}</span> {vif.disconnected && <span class="attention">disconnected</span>}
      </span>
      <div class="actions">
        <span>{[...new Set(addresses)].join(", ")}</span>
        <button
          disabled={!!pastRecords.value}
          aria-label={`${toggle} interface ${vif.device}`}
          onClick={() => reportFailure(`${toggle} interface`, runTask("VIF.set_disconnected", vif.ref, !vif.disconnected))}
        >
          {toggle}
        </button>
        <button
          disabled={!!disabledReason}
          title={disabledReason}
          aria-label={`Remove interface ${vif.device}`}
          onClick={() => reportFailure("Remove interface", remove())}
        >
          Remove
        </button>
      </div>
    </li>
  );
}

function NewInterface({ vm }: { vm: Vm }) {
  const submit = (values: FormValues) => reportFailure(`Connect ${vm.name_label}`, addNetwork(vm.ref, values.text("network"), vm.power_state === "Running"));
  return (
    <Form class="fields" onValues={submit}>
      <Select label="Network for new interface" name="network" options={optionsOf(records.network.value.values())} />
      <button>Add interface</button>
    </Form>
  );
}

// The Devices tab of a VM: disks, CD drives, network interfaces, PCI devices and the TPM.

import { Changes } from "../api/changes";
import { useSignal } from "@preact/signals";
import { pastRecords, records } from "../api/live";
import type { Vbd, Vif, Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { reportFailure, runTask } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { RequirePermission } from "../require-permission";
import { showDialog } from "../dialog";
import {
  ActionList,
  EditForm,
  Field,
  Form,
  optionsOf,
  Select,
  useFormAction,
  type FormValues,
} from "../form";
import { ExplainLink } from "../history/explanation";
import { chosenGroups, GroupChoices } from "../network/security-groups";
import { NumberField } from "../number-field";
import { formatBytes, formatCount, nameOf } from "../model/view";
import { DiskActions } from "../storage/disk";
import { useQuery } from "../use-query";
import { diskSrsAmong, srOptions } from "../storage/sr-options";
import { addDevice, addDisk, addNetwork, attachDisk, cdDriveRecord } from "./changes";
import { images, isos } from "./create";
import { Drive } from "./drive";
import { LostDisks } from "./lost-disks";
import { PciDevices } from "./pci";
import { Tpm } from "./tpm";
import { hasDeletionProtection } from "./protection";
import { FormDialog, type FormControls } from "../form-dialog";
import { Badge } from "../severity";
import { spelled } from "../spellings";

const DEFAULT_DISK_GIB = 10;
const RATE_LIMIT = "ratelimit";

export function Devices({ vm }: { vm: Vm }) {
  const vbds = vm.VBDs.flatMap((ref) => records.vbd.value.get(ref) ?? []);
  const vifs = vm.VIFs.flatMap((ref) => records.vif.value.get(ref) ?? []);
  return (
    <RequirePermission method="VBD.create">
      <div class="section-heading">
        <h3>Disks</h3>
        {!pastRecords.value && (
          <AttachActions vm={vm} hasDrive={vbds.some((vbd) => vbd.type === "CD")} />
        )}
        <FormDialog label="Add disk" icon="add" method="VBD.create">
          {(close, cancel) => <NewDisk vm={vm} close={close} cancel={cancel} />}
        </FormDialog>
      </div>
      <ul class="devices boxed">
        {vbds.map((vbd) =>
          vbd.type === "CD" ? <Drive key={vbd.ref} vbd={vbd} /> : <Disk key={vbd.ref} vbd={vbd} />,
        )}
        <LostDisks vm={vm} />
        {vm.VBDs.length === 0 && (
          <li>
            <span class="detail">No disks</span>
          </li>
        )}
      </ul>
      <div class="section-heading">
        <h3>Network interfaces</h3>
        <FormDialog label="Add interface" icon="add" method="VIF.create">
          {(close, cancel) => <NewInterface vm={vm} close={close} cancel={cancel} />}
        </FormDialog>
      </div>
      <ul class="devices boxed">
        {vifs.map((vif) => (
          <Interface key={vif.ref} vm={vm} vif={vif} />
        ))}
        {vm.VIFs.length === 0 && (
          <li>
            <span class="detail">No interfaces</span>
          </li>
        )}
      </ul>
      {!pastRecords.value && <PciDevices vm={vm} />}
      {!pastRecords.value && <Tpm vm={vm} />}
    </RequirePermission>
  );
}

function whyNotRemovable(device: Vbd | Vif): string {
  if (pastRecords.value) return "The history is read-only.";
  const isRemovable = !device.currently_attached || device.allowed_operations.includes("unplug");
  return isRemovable ? "" : "The device is in use and cannot be unplugged now.";
}

/** Marks a device that the VM's guest does not have yet. */
function PendingBadge({ device }: { device: Vbd | Vif }) {
  const state = records.vm.value.get(device.VM)?.power_state;
  const isPending = !device.currently_attached && (state === "Running" || state === "Paused");
  return isPending ? <Badge tone="warning">attached at next start</Badge> : null;
}

const limitsOf = (device: Vbd | Vif): Record<string, string> =>
  device.qos_algorithm_type === RATE_LIMIT ? device.qos_algorithm_params : {};

/** Return a phrase such as "limited to 10 MiB/s and 500 IOPS", or "" for a device without limits. */
function describeLimits(device: Vbd | Vif): string {
  const { kbps, iops } = limitsOf(device);
  const rates = [
    Number(kbps) && `${formatBytes(1_024 * Number(kbps), { isPrecise: true })}/s`,
    Number(iops) && `${formatCount(Number(iops))} IOPS`,
  ].filter(Boolean);
  return rates.length > 0 ? `limited to ${rates.join(" and ")}` : "";
}

/** The button and the dialog that change the rate limits of a disk or a NIC. */
function Limits({ kind, device, name }: { kind: "VBD" | "VIF"; device: Vbd | Vif; name: string }) {
  return (
    <FormDialog
      label="Limits"
      title={`Limits of ${name}`}
      method={`${kind}.set_qos_algorithm_params`}
    >
      {(close) => <LimitsForm kind={kind} device={device} close={close} />}
    </FormDialog>
  );
}

function LimitsForm({
  kind,
  device,
  close,
}: {
  kind: "VBD" | "VIF";
  device: Vbd | Vif;
  close: () => void;
}) {
  const { value: shown } = useSignal(device);
  const limits = limitsOf(shown);
  const [mib, iops] = [Number(limits.kbps ?? 0) / 1_024, Number(limits.iops ?? 0)];

  async function save(values: FormValues) {
    const [newMib, newIops] = [Number(values.text("kbps")), Number(values.text("iops"))];
    // If the rounded value was not edited, keep the exact value.
    const kbps = Math.ceil(1_024 * (newMib === Number(mib.toFixed(2)) ? mib : newMib));
    if (kbps === 1_024 * mib && newIops === iops) return;
    const entries = Object.entries({ ...limits, kbps, iops: newIops }).filter(([, value]) => value);
    const params = Object.fromEntries(entries.map(([key, value]) => [key, String(value)]));
    const [changes, type] = [new Changes(), entries.length > 0 ? RATE_LIMIT : ""];
    changes.set(kind, device.ref, "qos_algorithm_params", shown.qos_algorithm_params, params);
    changes.set(kind, device.ref, "qos_algorithm_type", shown.qos_algorithm_type, type);
    await changes.apply();
  }

  return (
    <EditForm kind="limits" label="Limits" save={save} onDone={close}>
      <NumberField label="Bandwidth (MiB/s)" name="kbps" value={mib} min={0} />
      {kind === "VBD" && <NumberField label="IOPS" name="iops" value={iops} min={0} step="1" />}
      <p class="detail">
        {kind === "VBD"
          ? "Reads and writes count together."
          : "Only the traffic that the guest sends is limited."}{" "}
        0 is unlimited.
      </p>
    </EditForm>
  );
}

/** The button and the dialog that exclude a disk from backups, or include it again. */
function BackupSetting({ vbd, name }: { vbd: Vbd; name: string }) {
  const method = "VBD.set_exclude_from_backups";
  if (pastRecords.value || !isPermitted(method)) return null;
  const edit = () =>
    showDialog({
      title: `Backup of ${name}`,
      detail:
        "Later backups omit the data of an excluded disk, and a restore creates the disk empty. " +
        "Snapshots, replicas and moves still include it.",
      choice: { label: "Exclude from backups", value: vbd.exclude_from_backups },
      confirmLabel: "Save",
      run: (input) => call(method, vbd.ref, input.choice),
    });
  return (
    <button type="button" aria-label={`Backup of ${name}`} onClick={() => void edit()}>
      Backup
    </button>
  );
}

function Disk({ vbd }: { vbd: Vbd }) {
  const vdi = records.vdi.value.get(vbd.VDI);
  const name = vdi?.name_label || "disk";
  const vm = records.vm.value.get(vbd.VM);
  const disabledReason =
    vm && hasDeletionProtection(vm) && !(vdi?.is_a_snapshot && vbd.mode === "RO")
      ? "The VM has deletion protection. Turn it off in the VM's settings first."
      : whyNotRemovable(vbd);
  const fault = vdi?.missing ? "missing" : vdi?.read_only ? "read-only" : "";

  async function remove() {
    const input = await showDialog({
      title: `Remove ${name}`,
      detail:
        `${vm?.name_label} loses the disk ${name}${vdi ? ` (${formatBytes(vdi.virtual_size)})` : ""}. ` +
        (vbd.currently_attached ? "Unmount its file systems in the guest first. " : "") +
        "Unless you delete the disk, it stays in its storage and can be attached again.",
      confirmLabel: "Remove",
      isDestructive: true,
      choice: { label: "Also delete the disk and all its data", value: false },
    });
    if (input) await runTask("VBD.uninstall", vbd.ref, input.choice ? vbd.VDI : NULL_REF);
  }

  return (
    <li>
      <div>
        <strong>{name}</strong> {fault && <Badge tone="warning">{fault}</Badge>}
        {fault && <ExplainLink of={vbd.VDI} about={name} />}
        {vbd.exclude_from_backups && <Badge>excluded from backups</Badge>}
        <PendingBadge device={vbd} />
        <div class="detail">
          {[
            vbd.device.replace(/^xvd/, "vd"), // the guest's name for the disk
            vdi && `${formatBytes(vdi.virtual_size)} in ${nameOf(vdi.SR)}`,
            describeLimits(vbd),
          ]
            .filter(Boolean)
            .join(" · ")}
        </div>
      </div>
      <div class="actions">
        {vdi && <DiskActions vdi={vdi} />}
        <Limits kind="VBD" device={vbd} name={name} />
        <BackupSetting vbd={vbd} name={name} />
        <button
          type="button"
          disabled={!!disabledReason}
          title={disabledReason}
          aria-label={`Remove ${name}`}
          onClick={() => reportFailure(`Remove ${name}`, remove())}
        >
          Remove
        </button>
      </div>
    </li>
  );
}

function NewDisk({ vm, close, cancel }: { vm: Vm } & FormControls) {
  const { runAction, isBusy, errorAlert } = useFormAction();
  const possible = useQuery(
    () => call("VM.get_possible_SRs", vm.ref),
    [vm.resident_on, records.pbd.value],
  );
  if (!possible) return <p class="detail">Loading…</p>;
  return (
    <Form
      kind="add-disk"
      aria-label="Add disk"
      onValues={(values) =>
        runAction(addDisk(vm, Number(values.get("size")), values.text("sr")).then(close))
      }
    >
      <NumberField label="Size (GiB)" name="size" value={DEFAULT_DISK_GIB} min={0.1} />
      <Select label="Storage" name="sr" required options={srOptions(diskSrsAmong(possible))} />
      <div class="buttons">
        {errorAlert}
        {cancel}
        <button type="submit" class="primary" disabled={isBusy}>
          Add
        </button>
      </div>
    </Form>
  );
}

/** The controls that attach an existing disk or add a CD drive, where that is possible. */
function AttachActions({ vm, hasDrive }: { vm: Vm; hasDrive: boolean }) {
  return (
    <>
      {images().length > 0 && (
        <ActionList
          label="Attach"
          aria-label="Attach disk"
          options={optionsOf(images())}
          onPick={(vdi) => reportFailure(`Attach ${nameOf(vdi)}`, attachDisk(vm, vdi))}
        />
      )}
      {!hasDrive && isos()[0] && vm.power_state === "Halted" && (
        <button
          type="button"
          onClick={() =>
            reportFailure(
              "Add CD drive",
              addDevice(vm, "VBD", cdDriveRecord(vm.ref, isos()[0]!.ref)),
            )
          }
        >
          Add CD drive
        </button>
      )}
    </>
  );
}

function Interface({ vm, vif }: { vm: Vm; vif: Vif }) {
  const guest = records.vm_guest_metrics.value.get(vm.guest_metrics);
  const addresses = Object.entries(guest?.networks ?? {}).flatMap(([key, value]) =>
    key.startsWith(`${vif.device}/`) ? [value] : [],
  );
  const groups =
    vif.security_groups.length > 0 && `security groups: ${vif.security_groups.join(", ")}`;
  const disabledReason = whyNotRemovable(vif);
  const toggle = vif.disconnected ? "Connect" : "Disconnect";

  const subject = `interface ${vif.device} of ${vm.name_label}`;
  const loss = `${vm.name_label} loses its connection to ${nameOf(vif.network)}`;

  async function setLink() {
    const detail = `${loss} until you connect the interface again.`;
    const isDisruptive = !vif.disconnected && vif.currently_attached;
    if (
      !isDisruptive ||
      (await showDialog({ title: `Disconnect ${subject}`, detail, confirmLabel: "Disconnect" }))
    )
      await runTask("VIF.set_disconnected", vif.ref, !vif.disconnected);
  }

  async function remove() {
    const detail = `${loss}. The interface is deleted with its MAC address ${vif.MAC} and its settings.`;
    if (
      !(await showDialog({
        title: `Remove ${subject}`,
        detail,
        confirmLabel: "Remove",
        isDestructive: true,
      }))
    )
      return;
    await runTask("VIF.uninstall", vif.ref);
  }

  return (
    <li>
      <div>
        <strong>{nameOf(vif.network)}</strong>{" "}
        {vif.disconnected && <Badge tone="warning">disconnected</Badge>}
        <PendingBadge device={vif} />
        <div class="detail">
          {[vif.MAC, ...new Set(addresses), describeLimits(vif), groups]
            .filter(Boolean)
            .join(" · ")}
        </div>
      </div>
      <div class="actions">
        <FormDialog
          label={`Edit interface ${vif.device}`}
          title={`Edit ${subject}`}
          icon="edit"
          isCompact
          method="VIF.move"
        >
          {(close) => <InterfaceForm vif={vif} close={close} />}
        </FormDialog>
        <button
          type="button"
          disabled={!!pastRecords.value}
          aria-label={`${toggle} interface ${vif.device}`}
          onClick={() => reportFailure(`${toggle} interface`, setLink())}
        >
          {toggle}
        </button>
        <Limits kind="VIF" device={vif} name={`interface ${vif.device}`} />
        <button
          type="button"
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

const usableNetworks = () =>
  [...records.network.value.values()].filter((each) => !each.is_being_deleted);

const MacField = ({ mac }: { mac?: string }) => (
  <Field
    label="MAC address"
    name="mac"
    {...spelled("mac")}
    defaultValue={mac}
    placeholder="automatic"
    autocomplete="off"
    pattern="[\dA-Fa-f][02468ACEace](:[\dA-Fa-f]{2}){5}"
    title="Enter a unicast address, such as 02:00:00:12:34:56."
  />
);

function InterfaceForm({ vif, close }: { vif: Vif; close: () => void }) {
  // The record when the form was opened: only fields that differ from it are saved.
  const { value: original } = useSignal(vif);
  const mayAssign = isPermitted("VIF.set_security_groups");

  async function save(values: FormValues) {
    const [network, mac] = [values.text("network"), values.text("mac")];
    const isNewMac = mac.toLowerCase() !== original.MAC.toLowerCase();
    const isPlugged = vif.currently_attached;
    const detail =
      `The guest loses the interface with the address ${original.MAC} and its connections, and gets a new one. ` +
      "It may stay offline until you adapt its network configuration.";
    if (
      isNewMac &&
      isPlugged &&
      !(await showDialog({
        title: "Change MAC address",
        detail,
        confirmLabel: "Change",
        isDestructive: true,
      }))
    )
      return false;
    const changes = new Changes();
    changes.expect("VIF", vif.ref, "network", original.network);
    changes.expect("VIF", vif.ref, "MAC", original.MAC);
    const shown = original.security_groups;
    if (mayAssign)
      changes.set("VIF", vif.ref, "security_groups", shown, chosenGroups(values, shown));
    if (isNewMac || network !== original.network)
      changes.add("VIF.reconfigure", vif.ref, network, mac);
    await changes.apply();
    return true;
  }

  return (
    <EditForm kind="interface" label={`Interface ${vif.device}`} save={save} onDone={close}>
      <Select
        label="Network"
        name="network"
        initial={original.network}
        options={optionsOf(usableNetworks())}
      />
      <MacField mac={original.MAC} />
      <GroupChoices chosen={original.security_groups} disabled={!mayAssign} />
      <p class="detail">
        A running guest is moved to the network immediately. A guest whose network configuration
        names the MAC address, as that of cloud-init does, must be adapted to a new address.
      </p>
    </EditForm>
  );
}

function NewInterface({ vm, close, cancel }: { vm: Vm } & FormControls) {
  const { runAction, isBusy, errorAlert } = useFormAction();
  return (
    <Form
      kind="add-interface"
      aria-label="Add interface"
      onValues={(values) =>
        runAction(addNetwork(vm, values.text("network"), values.text("mac")).then(close))
      }
    >
      <Select label="Network" name="network" options={optionsOf(usableNetworks())} />
      <MacField />
      <div class="buttons">
        {errorAlert}
        {cancel}
        <button type="submit" class="primary" disabled={isBusy}>
          Add
        </button>
      </div>
    </Form>
  );
}

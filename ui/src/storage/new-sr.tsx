// The form that adds shared or local storage.

import { useSignal } from "@preact/signals";
import { records } from "../api/live";
import type { Ref } from "../api/records";
import { reportFailure, runTask } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { showDialog } from "../dialog";
import { Field, Form, optionsOf, Select, type Option, type FormValues } from "../form";
import { hosts, pool, type HostView } from "../pool/view";
import type { FormControls } from "../form-dialog";

/** The location of an SR: its XenAPI type and device configuration. */
interface Location {
  type: string;
  config: Record<string, string>;
}

const NFS = /^([^/:]+|\[[^\]]+\]):(\/.*)$/;
const CEPH_FIELDS = ["hosts", "pool", "user", "secret"];
const CONTENT_TYPES = { user: "Disks", iso: "ISO files", lvm: "Disks on LVM", rbd: "Disks on Ceph" };

/**
 * Convert the form values to an SR type and device configuration. `content` is a key of
 * CONTENT_TYPES. For "lvm", the location is a device if it begins with /dev/, and otherwise a
 * volume group. For "user", server:/path selects the type "nfs", and any other location the type
 * "file".
 */
function locationOf(content: string, values: FormValues): Location {
  const location = values.text("location");
  if (content === "iso") return { type: "iso", config: { location } };
  if (content === "lvm") return { type: "lvm", config: isDevice(location) ? { device: location.replaceAll(" ", "") } : { vg: location } };
  if (content === "rbd") {
    const fields = CEPH_FIELDS.map((field) => [field, values.text(field).replaceAll(" ", "")]);
    return { type: "rbd", config: Object.fromEntries(fields.filter(([, value]) => value)) };
  }
  const [, server, serverpath] = NFS.exec(location) ?? [];
  return server ? { type: "nfs", config: { server, serverpath: serverpath! } } : { type: "file", config: { location } };
}

const isDevice = (location: string) => location.startsWith("/dev/");

/**
 * Create or reattach a shared SR, or a local SR on `localHost`. A shared SR for disks may become
 * the default SR. The user must confirm before a device is erased or an existing SR is reattached.
 * Returns false if the user cancels.
 */
async function create(name: string, location: Location, localHost?: HostView): Promise<boolean> {
  const { type, config } = location;
  if (config.device) {
    const detail = `All data on ${config.device} of ${localHost!.name_label} will be erased.`;
    if (!(await showDialog({ title: `Use ${config.device} for ${name}`, detail, confirmLabel: "Erase and use", isDestructive: true }))) return false;
  }
  const targetHosts = localHost ? [localHost] : hosts.value.filter((host) => host.live);
  const host = (targetHosts.find((each) => !each.is_unresponsive) ?? targetHosts[0])?.ref ?? NULL_REF;
  const uuid = await probeUuid(location, host);
  if (uuid) {
    const detail = "This location contains storage that was disconnected from a pool. Its disks can be reused. Make sure that no other pool uses it, or VMs would corrupt each other's disks.";
    if (!(await showDialog({ title: "Reattach existing storage", detail, confirmLabel: "Reattach" }))) return false;
  }
  const sr = uuid
    ? await reattach(uuid, name, location, targetHosts, !localHost)
    : await runTask("SR.create", host, config, 0, name, "", type, type === "iso" ? "iso" : "user", !localHost, {});
  if (type !== "iso" && !localHost) await preferAsDefault(sr);
  return true;
}

/**
 * Make a shared SR the default, unless the default is already shared. Only VMs on shared storage can restart on any
 * host.
 */
async function preferAsDefault(sr: Ref): Promise<void> {
  const { ref, default_SR } = pool.value!;
  if (!records.sr.value.get(default_SR)?.shared) await call("pool.set_default_SR", ref, sr);
}

/**
 * Return the UUID of an existing SR at a location. Only the types "nfs" and "file" are probed. Returns "" for other
 * types, if there is no SR, or if probing fails; SR.create then reports any error.
 */
async function probeUuid({ type, config }: Location, host: Ref): Promise<string> {
  if (!["nfs", "file"].includes(type)) return "";
  const results = await call<{ sr?: { uuid: string } }[]>("SR.probe_ext", host, config, type, {}).catch(() => []);
  return results[0]?.sr?.uuid ?? "";
}

async function reattach(uuid: string, name: string, { type, config }: Location, targetHosts: HostView[], isShared: boolean): Promise<Ref> {
  const sr = await runTask("SR.introduce", uuid, name, "", type, "user", isShared, {});
  for (const host of targetHosts) await runTask("PBD.plug", await runTask("PBD.create", { host: host.ref, SR: sr, device_config: config }));
  await runTask("SR.scan", sr);
  return sr;
}

export function NewSr({ close, cancel }: FormControls) {
  const isBusy = useSignal(false);
  const content = useSignal("user");
  const selectedHost = useSignal("");
  const live = hosts.value.filter((host) => host.live);
  const isLocalOnly = content.value === "lvm";
  const localHost = content.value === "rbd" ? undefined : (live.find((host) => host.ref === selectedHost.value) ?? (isLocalOnly ? live[0] : undefined));
  const hostOptions: Option[] = isLocalOnly ? optionsOf(live) : [["", "all hosts"], ...optionsOf(live)];

  function submit(values: FormValues) {
    const name = values.text("name");
    isBusy.value = true;
    const created = create(name, locationOf(content.value, values), localHost).then((isDone) => isDone && close());
    reportFailure(`Add ${name}`, created.finally(() => (isBusy.value = false)));
  }

  return (
    <Form aria-label="Add storage" onValues={submit}>
      <Field label="Name" name="name" required />
      <Select label="Content" value={content} options={Object.entries(CONTENT_TYPES)} onPick={(value) => (content.value = value)} />
      {content.value === "rbd" ? <CephFields /> : <LocationField isLvm={isLocalOnly} localHost={localHost} />}
      {content.value !== "rbd" && <Select label="Available on" value={localHost?.ref ?? ""} options={hostOptions} onPick={(host) => (selectedHost.value = host)} />}
      <div class="buttons">
        {cancel}
        <button class="primary" disabled={isBusy.value}>{isBusy.value ? "Connecting…" : "Add"}</button>
      </div>
    </Form>
  );
}

function LocationField({ isLvm, localHost }: { isLvm: boolean; localHost?: HostView }) {
  const field = isLvm
    ? { label: `Volume group on ${localHost?.name_label}, or a disk to erase`, pattern: "\\/dev\\/.+|[^\\/\\s]+", placeholder: "vg0 or /dev/sdb" }
    : localHost
      ? { label: `Directory on ${localHost.name_label}`, pattern: "\\/.+", placeholder: "/path" }
      : { label: "NFS share or shared directory", pattern: "[^\\/]*:?\\/.*", placeholder: "server:/path or /path" };
  return <Field isWide name="location" required {...field} />;
}

/** The Ceph fields. The key itself is stored in a libvirt secret on each host, never in the event log. */
function CephFields() {
  return (
    <>
      <Field isWide label="Ceph monitors" name="hosts" required placeholder="10.0.0.1, 10.0.0.2" pattern="[^\s,]+(\s*,\s*[^\s,]+)*" />
      <Field label="Ceph pool" name="pool" required />
      <Field label="User" name="user" placeholder="none" />
      <Field label="libvirt secret" name="secret" placeholder="UUID" pattern="[0-9a-f\-]{36}" />
    </>
  );
}

// A form that adds storage: for all hosts, or in the machine of one.

import { useSignal } from "@preact/signals";
import { records } from "../api/live";
import type { Ref } from "../api/records";
import { attempt, runTask } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { ask } from "../ask";
import { Field, Form, optionsOf, Select, type Option, type Values } from "../form";
import { hosts, pool, type HostView } from "../pool/view";

/** Where an SR is: its type in XenAPI, and what that needs to find it. */
interface Location {
  type: string;
  config: Record<string, string>;
}

const NFS = /^([^/:]+|\[[^\]]+\]):(\/.*)$/;
const CEPH = ["hosts", "pool", "user", "secret"];
const USES = { user: "disks", iso: "ISO files", lvm: "disks, on LVM", rbd: "disks, on Ceph" };

/** What was written into the form, as XenAPI has it. */
function locationOf(use: string, values: Values): Location {
  const location = values.text("location");
  if (use === "iso") return { type: "iso", config: { location } };
  if (use === "lvm") return { type: "lvm", config: isDevice(location) ? { device: location.replaceAll(" ", "") } : { vg: location } };
  if (use === "rbd") {
    const given = CEPH.map((field) => [field, values.text(field).replaceAll(" ", "")]);
    return { type: "rbd", config: Object.fromEntries(given.filter(([, value]) => value)) };
  }
  const [, server, serverpath] = NFS.exec(location) ?? [];
  return server ? { type: "nfs", config: { server, serverpath: serverpath! } } : { type: "file", config: { location } };
}

const isDevice = (location: string) => location.startsWith("/dev/");

/** Create an SR that all hosts have, or `only` one. Return whether that was still wanted once it was clear what it means. */
async function create(name: string, location: Location, only?: HostView): Promise<boolean> {
  const { type, config } = location;
  if (config.device) {
    const detail = `All that is on ${config.device} of ${only!.name_label} is lost.`;
    if (!(await ask({ title: `Use ${config.device} for ${name}?`, detail, verb: "Erase and use", isHarsh: true }))) return false;
  }
  const reached = only ? [only] : hosts.value.filter((host) => host.live);
  const host = (reached.find((each) => !each.is_unresponsive) ?? reached[0])?.ref ?? NULL_REF;
  const uuid = await uuidAt(location, host);
  if (uuid) {
    const detail = "It was disconnected, and its disks can be used again. Make sure that no other pool has it: VMs would damage each other's disks.";
    if (!(await ask({ title: "There is storage of a pool already", detail, verb: "Use it again" }))) return false;
  }
  const sr = uuid
    ? await reuse(uuid, name, location, reached, !only)
    : await runTask("SR.create", host, config, 0, name, "", type, type === "iso" ? "iso" : "user", !only, {});
  if (type !== "iso" && !only) await prefer(sr);
  return true;
}

/** Let new disks go to storage that all hosts have, if they go to that of one host yet: only from there VMs restart anywhere. */
async function prefer(sr: Ref): Promise<void> {
  const { ref, default_SR } = pool.value!;
  if (!records.sr.value.get(default_SR)?.shared) await call("pool.set_default_SR", ref, sr);
}

/** The SR that is there already; "" if there is none, or if it cannot be known: then the pool says what is wrong. */
async function uuidAt({ type, config }: Location, host: Ref): Promise<string> {
  if (!["nfs", "file"].includes(type)) return "";
  const found = await call<{ sr?: { uuid: string } }[]>("SR.probe_ext", host, config, type, {}).catch(() => []);
  return found[0]?.sr?.uuid ?? "";
}

async function reuse(uuid: string, name: string, { type, config }: Location, reached: HostView[], isShared: boolean): Promise<Ref> {
  const sr = await runTask("SR.introduce", uuid, name, "", type, "user", isShared, {});
  for (const host of reached) await runTask("PBD.plug", await runTask("PBD.create", { host: host.ref, SR: sr, device_config: config }));
  await runTask("SR.scan", sr);
  return sr;
}

export function NewSr() {
  const isBusy = useSignal(false);
  const use = useSignal("user");
  const chosen = useSignal("");
  const live = hosts.value.filter((host) => host.live);
  const isOfOne = use.value === "lvm";
  const only = use.value === "rbd" ? undefined : (live.find((host) => host.ref === chosen.value) ?? (isOfOne ? live[0] : undefined));
  const reach: Option[] = isOfOne ? optionsOf(live) : [["", "all hosts"], ...optionsOf(live)];

  function submit(values: Values, form: HTMLFormElement) {
    const name = values.text("name");
    const clear = () => (form.reset(), (use.value = "user"), (chosen.value = ""));
    isBusy.value = true;
    const created = create(name, locationOf(use.value, values), only).then((isDone) => isDone && clear());
    attempt(`Add ${name}`, created.finally(() => (isBusy.value = false)));
  }

  return (
    <Form class="card fields new" aria-label="Add storage" onSend={submit}>
      <Field label="New storage" name="name" required placeholder="Name" />
      <Select label="For" value={use} options={Object.entries(USES)} onChoose={(value) => (use.value = value)} />
      {use.value === "rbd" ? <Ceph /> : <Place isLvm={isOfOne} only={only} />}
      {use.value !== "rbd" && <Select label="Which hosts" value={only?.ref ?? ""} options={reach} onChoose={(host) => (chosen.value = host)} />}
      <button disabled={isBusy.value}>{isBusy.value ? "Connecting…" : "Add"}</button>
    </Form>
  );
}

function Place({ isLvm, only }: { isLvm: boolean; only?: HostView }) {
  const field = isLvm
    ? { label: `Volume group of ${only?.name_label}, or a disk to be erased`, pattern: "\\/dev\\/.+|[^\\/\\s]+", placeholder: "vg0 or /dev/sdb" }
    : only
      ? { label: `Directory of ${only.name_label}`, pattern: "\\/.+", placeholder: "/path" }
      : { label: "NFS share, or a shared directory", pattern: "[^\\/]*:?\\/.*", placeholder: "server:/path or /path" };
  return <Field isWide name="location" required {...field} />;
}

/** The key itself is in a secret of each host's libvirt, and never in the pool's log. */
function Ceph() {
  return (
    <>
      <Field isWide label="Ceph's monitors" name="hosts" required placeholder="10.0.0.1, 10.0.0.2" pattern="[^\s,]+(\s*,\s*[^\s,]+)*" />
      <Field label="Its pool" name="pool" required />
      <Field label="User" name="user" placeholder="none" />
      <Field label="Its key in libvirt" name="secret" placeholder="UUID" pattern="[0-9a-f\-]{36}" />
    </>
  );
}

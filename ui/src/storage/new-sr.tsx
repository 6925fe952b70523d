// The form that adds shared or local storage.

import { useSignal } from "@preact/signals";
import type { Ref } from "../api/records";
import { reportFailure, runTask } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { showDialog } from "../dialog";
import { Field, Form, optionsOf, Select, type Option, type FormValues } from "../form";
import { hosts, type HostView } from "../model/view";
import type { FormControls } from "../form-dialog";
import { Notice } from "../severity";
import { LunFields, type ProbeResult } from "./lun-fields";
import { lookUp } from "../untrusted";
import { spelled } from "../spellings";

/** The location of an SR: its XenAPI type and device configuration. */
interface Location {
  type: string;
  config: Record<string, string>;
}

/** A choice of the form's field "Content". */
interface Kind {
  label: string;
  /** Which hosts can use such an SR. With "either", the user chooses. */
  scope: "shared" | "local" | "either";
  /** The SR type, if the user chooses a LUN instead of entering a location. */
  lunType?: string;
  isLibrary?: boolean;
  /** Converts the form's values to a location. */
  locate?: (values: FormValues) => Location;
}

const NFS = /^([^/:]+|\[[^\]]+\]):(\/.*)$/;
const CEPH_FIELDS = ["hosts", "pool", "user", "key"];

const KINDS: Record<string, Kind> = {
  user: {
    label: "Disks",
    scope: "either",
    locate(values): Location {
      const [, server, serverpath] = NFS.exec(values.text("location")) ?? [];
      return server
        ? { type: "nfs", config: { server, serverpath: serverpath! } }
        : { type: "file", config: { location: values.text("location") } };
    },
  },
  iso: {
    label: "ISO files",
    scope: "either",
    isLibrary: true,
    locate: (values) => ({ type: "iso", config: { location: values.text("location") } }),
  },
  iscsi: { label: "Disks on an iSCSI SAN", scope: "shared", lunType: "lvmoiscsi" },
  hba: { label: "Disks on a Fibre Channel or SAS SAN", scope: "shared", lunType: "lvmohba" },
  lvm: {
    label: "Disks on LVM",
    scope: "local",
    locate(values) {
      const location = values.text("location");
      const config: Location["config"] = location.startsWith("/")
        ? { device: location.replaceAll(" ", "") }
        : { vg: location };
      return { type: "lvm", config };
    },
  },
  rbd: {
    label: "Disks on Ceph",
    scope: "shared",
    locate(values) {
      const fields = CEPH_FIELDS.map((field) => [field, values.text(field).replaceAll(" ", "")]);
      return { type: "rbd", config: Object.fromEntries(fields.filter(([, value]) => value)) };
    },
  },
};

/** Return the host that inspects and creates a shared SR: one that responds and supports LUNs, if possible. */
function chooseHost(live: HostView[]): Ref {
  const responsive = live.filter((host) => !host.is_unresponsive);
  return (
    (responsive.find((host) => host.multipathing) ?? responsive[0] ?? live[0])?.ref ?? NULL_REF
  );
}

/**
 * Create or reattach a shared SR, or a local SR on `localHost`. A shared SR for disks may become
 * the default SR. The user must confirm before a device is erased or an existing SR is reattached.
 * `lun` is the chosen LUN, if any. Returns false if the user cancels.
 */
async function create(
  name: string,
  kind: Kind,
  { type, config }: Location,
  localHost?: HostView,
  lun?: ProbeResult,
): Promise<boolean> {
  const live = localHost ? [localHost] : hosts.value.filter((host) => host.live);
  const host = chooseHost(live);
  const found = lun ?? (await probe({ type, config }, host));
  const confirmed = await (found?.sr
    ? confirmReattach(config, found)
    : confirmErase(name, config, localHost, lun));
  if (!confirmed) return false;
  const [uuid, content] = [found?.sr?.uuid, kind.isLibrary ? "iso" : "user"];
  await (uuid
    ? runTask("SR.reattach", host, confirmed, uuid, name, type, !localHost, true)
    : runTask("SR.create", host, confirmed, 0, name, "", type, content, !localHost, {}, true));
  return true;
}

/**
 * Ask before a device or a LUN with data is erased. Returns the device configuration to use, or
 * null if the user cancels.
 */
async function confirmErase(
  name: string,
  config: Location["config"],
  localHost?: HostView,
  lun?: ProbeResult,
) {
  const ask = (device: string, detail: string) =>
    showDialog({
      title: `Use ${device} for ${name}`,
      detail,
      confirmLabel: "Erase and use",
      isDestructive: true,
    });
  if (config.device)
    return (
      (await ask(
        config.device,
        `All data on ${config.device} of ${localHost!.name_label} will be erased.`,
      )) && config
    );
  if (lun?.extra_info.use !== "erase") return config;
  const { LUNid, SCSIid, content } = lun.extra_info;
  return (
    (await ask(
      `LUN ${LUNid}`,
      `The LUN ${SCSIid} holds ${content}. All its data will be erased.`,
    )) && { ...config, erase: SCSIid! }
  );
}

/** Ask before an existing SR is reattached. Returns the device configuration to use, or null if the user cancels. */
async function confirmReattach(config: Location["config"], found: ProbeResult) {
  const detail =
    "This location contains storage that was disconnected from a pool. Its disks can be " +
    "reused. Make sure that no other pool uses it, or VMs would corrupt each other's disks.";
  const choice =
    Number(found.extra_info.keys) > 0
      ? {
          label:
            "Clear the other pool's reservation keys. Its hosts can then no longer write to the LUN.",
          value: false,
        }
      : undefined;
  const answer = await showDialog({
    title: "Reattach existing storage",
    detail,
    choice,
    confirmLabel: "Reattach",
  });
  return answer && (answer.choice ? { ...config, clear_keys: "true" } : config);
}

/** Return the probe result for a location. If the probe fails or the type has none, SR.create reports any error. */
async function probe({ type, config }: Location, host: Ref): Promise<ProbeResult | undefined> {
  return (
    await (call("SR.probe_ext", host, config, type, {}) as Promise<ProbeResult[]>).catch(() => [])
  )[0];
}

export function NewSr({ close, cancel }: FormControls) {
  const isBusy = useSignal(false);
  const content = useSignal("user");
  const selectedHost = useSignal("");
  const lun = useSignal<ProbeResult | undefined>(undefined);
  const kind = lookUp(KINDS, content.value)!;
  const live = hosts.value.filter((host) => host.live);
  const isLocalOnly = kind.scope === "local";
  const localHost =
    kind.scope === "shared"
      ? undefined
      : (live.find((host) => host.ref === selectedHost.value) ??
        (isLocalOnly ? live[0] : undefined));
  const hostOptions: Option[] = isLocalOnly
    ? optionsOf(live)
    : [["", "all hosts"], ...optionsOf(live)];

  function submit(values: FormValues) {
    const name = values.text("name");
    const location = kind.locate?.(values) ?? {
      type: kind.lunType!,
      config: lun.value!.configuration,
    };
    isBusy.value = true;
    const created = create(name, kind, location, localHost, lun.value).then(
      (isDone) => isDone && close(),
    );
    return reportFailure(
      `Add ${name}`,
      created.finally(() => (isBusy.value = false)),
    );
  }

  function pickContent(value: string) {
    content.value = value;
    lun.value = undefined;
  }

  return (
    <Form kind="add-storage" aria-label="Add storage" onValues={submit}>
      <Field label="Name" name="name" {...spelled("name")} required />
      <Select
        label="Content"
        value={content}
        options={Object.entries(KINDS).map(([value, { label }]) => [value, label])}
        onPick={pickContent}
      />
      {kind.lunType && (
        <LunFields
          key={kind.lunType}
          type={kind.lunType}
          isIscsi={kind === KINDS.iscsi}
          host={chooseHost(live)}
          onPick={(chosen) => (lun.value = chosen)}
        />
      )}
      {kind === KINDS.rbd && <CephFields />}
      {kind.scope !== "shared" && <LocationField isLvm={isLocalOnly} localHost={localHost} />}
      {kind.scope !== "shared" && (
        <Select
          label="Available on"
          value={localHost?.ref ?? ""}
          options={hostOptions}
          onPick={(host) => (selectedHost.value = host)}
        />
      )}
      {lun.value?.extra_info.persistent_reservations === "false" && (
        <div class="wide">
          <Notice role="status" tone="warning">
            This LUN has no persistent reservations. Only a fence agent or an operator can fence a
            failed host from it.
          </Notice>
        </div>
      )}
      <div class="buttons">
        {cancel}
        <button
          type="submit"
          class="primary"
          disabled={isBusy.value || (!!kind.lunType && !lun.value)}
        >
          {isBusy.value ? "Connecting…" : "Add"}
        </button>
      </div>
    </Form>
  );
}

function LocationField({ isLvm, localHost }: { isLvm: boolean; localHost?: HostView }) {
  const field = isLvm
    ? {
        label: `Volume group on ${localHost?.name_label}, or a disk to erase`,
        pattern: "\\/dev\\/.+|[^\\/\\s]+",
        placeholder: "vg0 or /dev/sdb",
      }
    : localHost
      ? { label: `Directory on ${localHost.name_label}`, pattern: "\\/.+", placeholder: "/path" }
      : {
          label: "NFS share or shared directory",
          pattern: "[^\\/]*:?\\/.*",
          placeholder: "server:/path or /path",
        };
  return <Field isWide name="location" {...spelled("location")} required {...field} />;
}

/** The Ceph fields. The leader moves the key to the secret store, and sends it to the hosts. */
function CephFields() {
  return (
    <>
      <Field
        isWide
        label="Ceph monitors"
        name="hosts"
        required
        placeholder="10.0.0.1, 10.0.0.2"
        pattern="[^\s,]+(\s*,\s*[^\s,]+)*"
      />
      <Field label="Ceph pool" name="pool" required />
      <Field label="Ceph user" name="user" placeholder="none" autocomplete="off" />
      <Field label="Ceph key" name="key" type="password" autocomplete="new-password" />
    </>
  );
}

// The Software card: the version of each machine in update order, and the preview, start and progress of a rolling
// update.

import { useSignal } from "@preact/signals";
import { pastRecords } from "../api/live";
import type { Master } from "../api/records";
import { reportFailure } from "../api/tasks";
import { upload } from "../api/transfers";
import { call } from "../api/xenapi";
import { RequirePermission } from "../require-permission";
import { ExplainLink } from "../history/explanation";
import { fetchEvacuationPlan, type Placements } from "../host/plan";
import {
  compareNames,
  hosts,
  linkTo,
  nameOf,
  formatNames,
  pool,
  type HostView,
  pluralize,
} from "../model/view";
import { Checkbox, EditForm, type FormValues } from "../form";
import { FormDialog } from "../form-dialog";
import { FileField } from "../pickers";
import { Card } from "../card";
import { PatchButton, PatchProgress } from "./patching";

/** The key that is set in a host's other_config while the host is evacuated for an update. */
const EVACUATED_KEY = "moved-for-update";

/** With more machines than this, the list scrolls so that the buttons stay visible. */
const SHOWN_MAX = 12;

interface Machine {
  name: string;
  host?: HostView;
  master?: Master;
  /** The versions of the machine's agent and master. They differ after an interrupted update. */
  versions: string[];
}

/**
 * Return all machines in the order of `vmpool pool update`: hosts, then standby masters, then the
 * leader. An unreachable master is listed only if it is also a host, and then ranks as one.
 */
function machinesOf(masters: Record<string, Master>): Machine[] {
  const remaining = new Map(
    Object.entries(masters).filter(([, { state }]) => state !== "unreachable"),
  );
  const machines = hosts.value.map((host): Machine => {
    const [name, master] = [...remaining].find(([, { address }]) => address === host.address) ?? [];
    if (name) remaining.delete(name);
    return {
      name: host.name_label,
      host,
      master,
      versions: versionsOf(host.software_version.vmpool, master?.version),
    };
  });
  for (const [name, master] of remaining)
    machines.push({ name, master, versions: versionsOf(master.version) });
  const rank = ({ master }: Machine) => (!master ? 0 : master.state === "leader" ? 2 : 1);
  return machines.sort((a, b) => rank(a) - rank(b) || compareNames(a.name, b.name));
}

const versionsOf = (...versions: (string | undefined)[]) => [
  ...new Set(versions.filter((version) => version !== undefined)),
];

/** Sorts as shared/protocol/package_versions.py does: 0.2.0.dev0 < 0.2.0rc1 < 0.2.0 < 0.2.1. */
function compareVersions(a: string, b: string): number {
  const [releaseA = "", suffixA = ""] = a.split(/\.?((?:dev|rc)\d+)$/);
  const [releaseB = "", suffixB = ""] = b.split(/\.?((?:dev|rc)\d+)$/);
  return (
    compareNames(releaseA, releaseB) ||
    Number(!suffixA) - Number(!suffixB) ||
    compareNames(suffixA, suffixB)
  );
}

export function Software({ masters }: { masters: Record<string, Master> }) {
  const previews = useSignal<Map<string, Placements> | null>(null);
  const machines = machinesOf(masters);
  const update = pool.value?.software_update ?? {};
  const target =
    update.version ??
    machines
      .flatMap(({ versions }) => versions)
      .sort(compareVersions)
      .at(-1);
  const isDone = ({ host, versions }: Machine) =>
    versions.join() === target && host?.other_config[EVACUATED_KEY] === undefined;
  const remaining = machines.filter((machine) => !isDone(machine));

  async function preview() {
    const live = hosts.value.filter((host) => host.live);
    previews.value = new Map(
      await Promise.all(
        live.map(async (host) => [host.ref, await fetchEvacuationPlan(host)] as const),
      ),
    );
  }

  return (
    <Card
      title="Software"
      icon="upload"
      aside={<span class="detail">{pluralize(machines.length, "machine")}</span>}
    >
      {remaining.length > 0 && (
        <p role="status" class="row wrapping">
          <span class="grow">
            {machines.length - remaining.length} of {machines.length} machines run {target}.
          </span>
          <progress aria-label="Updated machines" value={1 - remaining.length / machines.length} />
        </p>
      )}
      <PatchProgress />
      {update.version && <UpdateProgress update={update} />}
      {update.version && (
        <ExplainLink of={pool.value!.ref} about="Rolling update" topics={["update"]} />
      )}
      <p class="detail">
        A rolling update installs a new version on one machine at a time, in the order below. Each
        host is evacuated first, and its VMs migrate back afterwards.
      </p>
      <ol class={machines.length > SHOWN_MAX ? "devices log" : "devices"}>
        {machines.map((machine) => (
          <li key={machine.name}>
            <div>
              {machine.host ? (
                <a href={linkTo({ host: machine.host.uuid })}>{machine.name}</a>
              ) : (
                machine.name
              )}
              {previews.value && machine.host && (
                <MigrationPreview
                  host={machine.host}
                  placements={previews.value.get(machine.host.ref)}
                />
              )}
            </div>
            <span class={isDone(machine) ? "detail" : "attention"}>
              {describeVersion(machine)}
              {update.version &&
                remaining.indexOf(machine) > 0 &&
                `, waiting for ${remaining[remaining.indexOf(machine) - 1]!.name}`}
            </span>
          </li>
        ))}
      </ol>
      <div class="actions">
        <button
          type="button"
          disabled={!!pastRecords.value}
          onClick={() => reportFailure("Preview migrations", preview())}
        >
          Preview migrations
        </button>
        <PatchButton order={machines.map(({ name }) => name)} />
        {!update.version && (
          <FormDialog label="Update all machines" method="pool.set_software_update">
            {(close) => (
              <UpdateForm
                previews={previews.value}
                onChoice={() => reportFailure("Preview migrations", preview())}
                onDone={close}
              />
            )}
          </FormDialog>
        )}
      </div>
    </Card>
  );
}

/**
 * The current step of an update, or the error that stopped it, with a button that cancels the
 * update. After an error, a second button resumes it.
 */
function UpdateProgress({
  update: { step, error, ...target },
}: {
  update: Record<string, string>;
}) {
  const set = (value: Record<string, string>) =>
    reportFailure("Update the pool", call("pool.set_software_update", pool.value!.ref, value));
  return (
    <>
      <p class={error ? "problem" : "detail"} role="status">
        {error ? `The update has stopped. ${error}` : step || "The update starts within seconds."}
      </p>
      <RequirePermission method="pool.set_software_update">
        <div class="actions">
          {error && (
            <button type="button" class="primary" onClick={() => set(target)}>
              Resume update
            </button>
          )}
          <button type="button" disabled={!!pastRecords.value} onClick={() => set({})}>
            Cancel update
          </button>
        </div>
      </RequirePermission>
    </>
  );
}

/**
 * The form that uploads .deb packages and so starts an update, optionally in place (without
 * migrating VMs). Choosing packages calls `onChoice`, which previews the migrations.
 */
function UpdateForm({
  previews,
  onChoice,
  onDone,
}: {
  previews: Map<string, Placements> | null;
  onChoice: () => void;
  onDone: () => void;
}) {
  const isBlocked = (host: HostView) =>
    !previews!.has(host.ref) ||
    host.vms.some(
      (vm) => previews!.get(host.ref)!.has(vm.ref) && !previews!.get(host.ref)!.get(vm.ref)!.host,
    );

  function start(values: FormValues) {
    const files = values.getAll("packages") as File[];
    const [name, bytes] = [
      files.map((file) => file.name).join("/"),
      files.map((file) => file.size).join("/"),
    ];
    return upload(
      "Start update",
      "update",
      { name, bytes, in_place: String(values.has("in_place")) },
      new Blob(files),
    );
  }

  return (
    <EditForm
      kind="update"
      label="Update all machines"
      saveLabel="Start update"
      save={start}
      onDone={onDone}
    >
      <FileField
        label="Update packages (one per OS release and CPU architecture)"
        name="packages"
        accept=".deb"
        required
        onChoice={onChoice}
      />
      <Checkbox name="in_place">Update in place (do not migrate VMs)</Checkbox>
      {previews &&
        hosts.value.filter(isBlocked).map((host) => (
          <div key={host.ref}>
            <strong>{host.name_label}</strong>
            <MigrationPreview host={host} placements={previews.get(host.ref)} />
          </div>
        ))}
    </EditForm>
  );
}

function describeVersion({ host, versions }: Machine): string {
  const suffix = host?.other_config[EVACUATED_KEY] === undefined ? "" : ", updating (evacuated)";
  return `${versions.filter(Boolean).join(" and ") || "unknown"}${suffix}`;
}

/**
 * The destination of each VM of a host, preceded by the VMs that cannot be migrated. Without
 * `placements`, it shows only a notice that the host is not responding.
 */
function MigrationPreview({ host, placements }: { host: HostView; placements?: Placements }) {
  if (!placements)
    return <p class="attention">The host is not responding. An update would wait for it.</p>;
  const stuck = host.vms.filter((vm) => placements.has(vm.ref) && !placements.get(vm.ref)!.host);
  const destinations = Map.groupBy(
    host.vms.filter((vm) => placements.get(vm.ref)?.host),
    (vm) => placements.get(vm.ref)!.host!,
  );
  return (
    <div class="detail">
      {stuck.map((vm) => (
        <p key={vm.ref} class="problem">
          {vm.name_label} cannot be migrated: {placements.get(vm.ref)!.reason}
        </p>
      ))}
      {stuck.length > 0 && (
        <p>
          With local disks, or with one or two hosts, the update runs in place: the VMs keep running
          while the services restart. Otherwise it stops here unless you select "Update in place".
        </p>
      )}
      {[...destinations].map(([destination, vms]) => (
        <p key={destination}>
          To {nameOf(destination)}: {formatNames(vms)}
        </p>
      ))}
      {host.vms.length === 0 && <p>No running VMs.</p>}
    </div>
  );
}

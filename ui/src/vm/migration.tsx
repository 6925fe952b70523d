// Migrates VMs and templates to another host. The pool decides which disks move, and where
// (docs/design/migration.md#mirrored-disks).

import { signal, type Signal } from "@preact/signals";
import { errorFormatters, errorMessage } from "../api/errors";
import { records } from "../api/live";
import type { Ref, Vm } from "../api/records";
import { reportFailure, runTask, showNotice } from "../api/tasks";
import { ApiError, call, NULL_REF } from "../api/xenapi";
import { showDialog } from "../dialog";
import { Checkbox, Select } from "../form";
import { formatBytes, formatNames, nameOf, pluralize, type HostView } from "../model/view";
import { PropertyList } from "../panel";
import { Notice } from "../severity";
import { hostsOf, srOptions, useNewDiskSrs } from "../storage/sr-options";
import { useQuery } from "../use-query";
import { AffectedVms } from "../vm-list/affected-vms";
import { HostSelect, proposeHost } from "./host-select";

const POLL_INTERVAL_MS = 5_000;
const CONCURRENT_PLANS_MAX = 10;
const ISO_INSERTED = "ISO_INSERTED";
errorFormatters.set(ISO_INSERTED, ([isos]) => `Select “Eject ${isos}”, or choose another host.`);

/** An entry in the result of VM.get_migration_plan. */
type Step = {
  action: "copy" | "eject";
  VDI: Ref;
  name_label: string;
  SR?: Ref;
  SR_name_label?: string;
  size?: string;
  snapshot?: string;
};

/** The input of the dialog. Without `sr`, the pool chooses. `ejected` are the ISOs that the user has agreed to eject. */
interface Choice {
  host: Ref;
  sr?: Ref;
  ejected?: Ref[];
}

const optionsFor = (sr?: Ref): Record<string, string> => (sr ? { sr } : { move_disks: "true" });
const stepsOf = (plan: Step[], action: Step["action"]) => plan.filter((x) => x.action === action);

export const runMigration = (vm: Vm, { host, sr }: Choice) =>
  runTask("VM.pool_migrate", vm.ref, host, optionsFor(sr));

const fetchPlan = (vm: Vm, { host, sr }: Choice): Promise<Step[]> =>
  call("VM.get_migration_plan", vm.ref, host, optionsFor(sr)) as Promise<Step[]>;

/** Migrate a VM that was dropped on a host. The dialog opens only if disks would be copied or ejected. */
export async function migrateTo(vm: Vm, host: Ref): Promise<void> {
  const plan = await fetchPlan(vm, { host });
  await (plan.length > 0 ? chooseAndMigrate(vm, host) : runMigration(vm, { host }));
}

/** Ask for the destination, show the pool's plan, and start the migration. The dialog does not wait for it. */
export async function chooseAndMigrate(vm: Vm, host?: Ref): Promise<void> {
  const title = `Migrate ${vm.name_label}`;
  const home = hostsWithLocalDisks(vm);
  const proposed = host ?? proposeHost((x) => isDestination(vm, x) && !home.includes(x.ref));
  const choice = signal<Choice>({ host: proposed ?? "" });

  async function start() {
    const chosen = choice.value;
    const isos = stepsOf(await fetchPlan(vm, chosen), "eject");
    if (isos.some((iso) => !chosen.ejected?.includes(iso.VDI)))
      throw new ApiError(ISO_INSERTED, [formatNames(isos)]);
    void reportFailure(title, runMigration(vm, chosen));
  }

  const detail = <Destination vm={vm} choice={choice} />;
  await showDialog({ title, detail, confirmLabel: "Migrate", run: start });
}

/**
 * Return those of the VMs that have something to move, or none if the user declines. One VM needs
 * confirmation only if disks would be copied or ejected. A VM without a plan fails later.
 */
export async function confirmMigrations(selected: Vm[], host: Ref): Promise<Vm[]> {
  const plans = new Map<Vm, Step[] | undefined>();
  const elsewhere = selected.filter((vm) => vm.resident_on !== host);
  for (let first = 0; first < elsewhere.length; first += CONCURRENT_PLANS_MAX) {
    const batch = elsewhere.slice(first, first + CONCURRENT_PLANS_MAX);
    await Promise.all(
      batch.map(async (vm) => plans.set(vm, await fetchPlan(vm, { host }).catch(() => undefined))),
    );
  }
  const vms = elsewhere.filter((vm) => vm.resident_on !== NULL_REF || plans.get(vm)?.length !== 0);
  const plan = vms.flatMap((vm) => plans.get(vm) ?? []);
  if (vms.length === 0)
    showNotice("Migrate", `Nothing to move: the VMs run on ${nameOf(host)}, or can start there.`);
  if (vms.length < 2 && plan.length === 0) return vms;
  const isos = new Map(stepsOf(plan, "eject").map((iso) => [iso.VDI, iso]));
  const detail = (
    <>
      <AffectedVms vms={vms} />
      {plan.length > 0 && (
        <Copies plan={plan} more={{ "ISOs to eject": formatNames([...isos.values()]) }} />
      )}
    </>
  );
  const title = `Migrate ${pluralize(vms.length, "VM")} to ${nameOf(host)}`;
  return (await showDialog({ title, detail, confirmLabel: "Migrate" })) ? vms : [];
}

const isDestination = (vm: Vm, host: HostView) => host.live && host.ref !== vm.resident_on;

const hostsWithLocalDisks = (vm: Vm): Ref[] =>
  vm.VBDs.flatMap((ref) => {
    const vbd = records.vbd.value.get(ref);
    const sr = records.sr.value.get(records.vdi.value.get(vbd?.VDI ?? "")?.SR ?? "");
    return vbd?.type === "Disk" && sr && !sr.shared ? hostsOf(sr.ref) : [];
  });

function Destination({ vm, choice }: { vm: Vm; choice: Signal<Choice> }) {
  const { host, sr } = choice.value;
  const response = useQuery(
    async () => {
      const plan = host ? await fetchPlan(vm, { host, sr }).catch(errorMessage) : undefined;
      return { host, sr, plan };
    },
    [host, sr],
    POLL_INTERVAL_MS,
  );
  const plan = response?.host === host && response.sr === sr ? response.plan : undefined;
  const isos = Array.isArray(plan) ? stepsOf(plan, "eject") : [];
  const srs = useNewDiskSrs().filter((each) => hostsOf(each.ref).includes(host));
  return (
    <div class="stack">
      <div class="fields">
        <HostSelect
          vm={vm}
          isPossible={(each) => isDestination(vm, each)}
          initial={host}
          onPick={(picked) => (choice.value = { host: picked })}
        />
        <Select
          key={host}
          label="Destination storage"
          options={[["", "Automatic"], ...srOptions(srs)]}
          onPick={(picked) => (choice.value = { ...choice.value, sr: picked })}
        />
      </div>
      {typeof plan === "string" ? (
        <Notice tone="warning">{plan}</Notice>
      ) : (
        plan && <Copies plan={plan} />
      )}
      {isos.length > 0 && (
        <Checkbox
          checked={!!choice.value.ejected}
          onChange={({ currentTarget: { checked } }) =>
            (choice.value = { host, sr, ejected: checked ? isos.map((x) => x.VDI) : undefined })
          }
        >
          Eject {formatNames(isos)}, which {nameOf(host)} cannot access
        </Checkbox>
      )}
    </div>
  );
}

function Copies({ plan, more }: { plan: Step[]; more?: Record<string, string> }) {
  const copies = stepsOf(plan, "copy");
  const srs = new Set(copies.map((copy) => nameOf(copy.SR ?? "") || copy.SR_name_label));
  const snapshots = new Set(copies.flatMap((copy) => copy.snapshot ?? []));
  const bytes = copies.reduce((sum, copy) => sum + Number(copy.size), 0);
  const amount = `about ${formatBytes(bytes)} to ${[...srs].join(", ")}`;
  return (
    <PropertyList
      properties={{
        "Disks to copy": formatNames(copies.filter((copy) => !("snapshot" in copy))) || "None",
        Snapshots: formatNames([...snapshots].map((name) => ({ name_label: name }))),
        Amount: copies.length > 0 && amount,
        ...more,
      }}
    />
  );
}

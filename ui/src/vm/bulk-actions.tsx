// Bulk actions on the VMs selected in the table, with limited concurrency and a combined result.

import { signal, type Signal } from "@preact/signals";
import { errorMessage } from "../api/errors";
import { pastRecords } from "../api/live";
import { isPermitted } from "../api/role";
import type { Ref, Vm } from "../api/records";
import { runTask, runTaskOn, guardUnload } from "../api/tasks";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { ActionList, Select, type Option } from "../form";
import { protectVm } from "./changes";
import { AffectedVms } from "../vm-list/affected-vms";
import { compareNames, formatCount, pluralize, hosts, formatNames } from "../model/view";
import {
  COMMON_ACTIONS,
  START_ACTIONS,
  permissionFor,
  type OfferedOperation,
  type Action,
} from "./actions";
import { FORCED_ACTIONS, MENU_ACTIONS } from "./menu-actions";
import { DeletedObjects, uninstalledObjects, uninstallVm, type DisksByVm } from "./deletion";
import { confirmMigrations, runMigration } from "./migration";
import { runSnapshot } from "./snapshots";
import { IconButton } from "../icon";
import { Menu } from "../menu";
import { clip } from "../untrusted";

/** More concurrent operations would only queue up on the hosts. */
const CONCURRENCY = 10;
const FAILURES_SHOWN = 10;
const TAGS_OFFERED_MAX = 1_000;

export const selectedRefs = signal<ReadonlySet<Ref>>(new Set());

interface BulkResult {
  title: string;
  total: number;
  finished: number;
  failures: { name: string; reason: string }[];
}

/** The results of the running bulk actions, and of those that have finished since the last one began. */
const results = signal<Signal<BulkResult>[]>([]);

const hasFinished = ({ finished, total }: BulkResult) => finished === total;
const closeResult = (result: Signal<BulkResult>) =>
  (results.value = results.value.filter((each) => each !== result));

/**
 * Call `operate` for each VM, at most CONCURRENCY at a time, and return the result, which is shown in `results` from the
 * start. Until all calls have finished, closing the browser tab requires confirmation.
 */
async function runBulk(
  title: string,
  vms: Vm[],
  operate: (vm: Vm) => Promise<unknown>,
): Promise<Signal<BulkResult>> {
  const queue = [...vms];
  const result = signal<BulkResult>({ title, total: vms.length, finished: 0, failures: [] });
  results.value = [...results.value.filter((each) => !hasFinished(each.value)), result];
  const next = async (): Promise<void> => {
    for (let vm = queue.shift(); vm; vm = queue.shift()) {
      const name = vm.name_label;
      const failure = await operate(vm).then(
        () => [],
        (error) => [{ name, reason: errorMessage(error) }],
      );
      const { finished, failures } = result.value;
      result.value = {
        ...result.value,
        finished: finished + 1,
        failures: [...failures, ...failure],
      };
    }
  };
  await guardUnload(Promise.all(Array.from({ length: CONCURRENCY }, next)));
  return result;
}

async function performBulkAction(action: Action, vms: Vm[]): Promise<void> {
  const detail = (
    <>
      {action.isDestructive && <p>Unsaved data in the guests will be lost.</p>}
      <AffectedVms vms={vms} />
    </>
  );
  // Starting VMs is harmless and needs no confirmation.
  const needsConfirmation = !START_ACTIONS.includes(action);
  if (
    needsConfirmation &&
    !(await showDialog({
      title: `${action.label} ${pluralize(vms.length, "VM")}`,
      detail,
      confirmLabel: action.label,
      isDestructive: action.isDestructive,
    }))
  )
    return;
  await runBulk(action.label, vms, (vm) => runTaskOn(vm.ref, action));
}

/** The text that was typed for each bulk action that has failed for some VMs. The next attempt starts with it. */
const failedInputs = new Map<string, string>();

async function runBulkWithText(
  title: string,
  text: string,
  vms: Vm[],
  operate: (vm: Vm) => Promise<unknown>,
): Promise<void> {
  const result = await runBulk(title, vms, operate);
  failedInputs.set(title, result.value.failures.length > 0 ? text : "");
}

const isRunning = (vm: Vm) => vm.power_state === "Running";

async function snapshot(vms: Vm[]): Promise<void> {
  const input = await showDialog({
    title: `Snapshot of ${pluralize(vms.length, "VM")}`,
    confirmLabel: "Take snapshots",
    text: { label: "Name", value: failedInputs.get("Snapshot") ?? "" },
    choice: vms.some(isRunning)
      ? { label: "Include the memory of running VMs", value: false }
      : undefined,
  });
  if (input)
    await runBulkWithText("Snapshot", input.text, vms, (vm) =>
      runSnapshot(vm, input.text, input.choice && isRunning(vm)),
    );
}

async function tag(vms: Vm[]): Promise<void> {
  const input = await showDialog({
    title: `Tag ${pluralize(vms.length, "VM")}`,
    confirmLabel: "Tag",
    text: { label: "Tag", value: failedInputs.get("Tag") ?? "" },
  });
  if (input)
    await runBulkWithText("Tag", input.text, vms, (vm) => call("VM.add_tags", vm.ref, input.text));
}

async function removeTag(vms: Vm[]): Promise<void> {
  const counts = Map.groupBy(
    vms.flatMap((vm) => vm.tags),
    (each) => each,
  );
  const options = [...counts.keys()]
    .sort(compareNames)
    .slice(0, TAGS_OFFERED_MAX)
    .map((each): Option => [each, `${clip(each)} (${pluralize(counts.get(each)!.length, "VM")})`]);
  let chosen = options[0]![0];
  const detail = (
    <div class="stack">
      <Select label="Tag" options={options} onPick={(each) => (chosen = each)} />
      <p>The VMs leave the backup schedules and the users' scopes that select them by this tag.</p>
    </div>
  );
  if (
    await showDialog({
      title: "Remove tag",
      detail,
      confirmLabel: "Remove tag",
      isDestructive: true,
    })
  )
    await runBulk(
      "Remove tag",
      vms.filter((vm) => vm.tags.includes(chosen)),
      (vm) => call("VM.remove_tags", vm.ref, chosen),
    );
}

const protect = (vms: Vm[]) => runBulk("Protect", vms, protectVm);

async function remove(selected: Vm[]): Promise<void> {
  const objects = new Map<Ref, DisksByVm>();
  const listing = await runBulk("List disks and snapshots", selected, async ({ ref }) =>
    objects.set(ref, await uninstalledObjects(ref)),
  );
  const vms = selected.filter((vm) => objects.has(vm.ref));
  if (vms.length === selected.length) closeResult(listing);
  if (vms.length === 0) return;
  const input = await showDialog({
    title: `Delete ${pluralize(vms.length, "VM")}`,
    detail: (
      <>
        <p>This cannot be undone. VMs to delete: {formatNames(vms)}.</p>
        <DeletedObjects objects={objects} />
      </>
    ),
    confirmLabel: "Delete",
    choice: { label: "Also delete their disks and snapshots", value: true },
    isDestructive: true,
  });
  if (input)
    await runBulk("Delete", vms, ({ ref }) =>
      input.choice ? uninstallVm(ref, objects.get(ref)!) : runTask("VM.destroy", ref),
    );
}

/** The actions for the selected VMs among `listed`. A selected VM that a filter hides is not affected. */
export function BulkActions({ listed }: { listed: Vm[] }) {
  const vms = listed.filter((vm) => selectedRefs.value.has(vm.ref));
  if (vms.length === 0 && results.value.length === 0) return null;
  const unprotected = vms.filter((vm) => vm.ha_restart_priority !== "restart");
  const eligibleVms = (operation: OfferedOperation) =>
    isPermitted(permissionFor(operation))
      ? vms.filter((vm) => vm.allowed_operations.includes(operation))
      : [];
  const renderButtons = (actions: Action[]) =>
    actions.map((action) => {
      const eligible = eligibleVms(action.operation);
      return (
        eligible.length > 0 && (
          <button
            type="button"
            key={action.label}
            class={action.isDestructive ? "danger" : ""}
            onClick={() => void performBulkAction(action, eligible)}
          >
            {action.label}{" "}
            {eligible.length < vms.length && (
              <span class="count">{formatCount(eligible.length)}</span>
            )}
          </button>
        )
      );
    });
  const deletable = eligibleVms("destroy");
  const menuItems = [
    ...renderButtons([...COMMON_ACTIONS.slice(1), ...MENU_ACTIONS]),
    isPermitted("VM.snapshot") && (
      <button type="button" key="snapshot" onClick={() => void snapshot(vms)}>
        Snapshot
      </button>
    ),
    isPermitted("VM.remove_tags") && vms.some((vm) => vm.tags.length > 0) && (
      <button type="button" key="untag" onClick={() => void removeTag(vms)}>
        Remove tag
      </button>
    ),
    isPermitted("VM.set_ha_restart_priority") && unprotected.length > 0 && (
      <button
        type="button"
        key="protect"
        title="Restart these VMs on another host if their host fails"
        onClick={() => void protect(unprotected)}
      >
        Protect
      </button>
    ),
    ...renderButtons(FORCED_ACTIONS),
    deletable.length > 0 && (
      <button type="button" key="delete" class="danger" onClick={() => void remove(deletable)}>
        Delete{" "}
        {deletable.length < vms.length && (
          <span class="count">{formatCount(deletable.length)}</span>
        )}
      </button>
    ),
  ];
  return (
    <section class="card selection" aria-label="Selected VMs">
      {vms.length > 0 && !pastRecords.value && (
        <div class="actions">
          <strong>{formatCount(vms.length)} selected</strong>
          {renderButtons([...START_ACTIONS, COMMON_ACTIONS[0]!])}
          {isPermitted("VM.pool_migrate") && vms.some(canMigrate) && <Migrate vms={vms} />}
          {isPermitted("VM.add_tags") && (
            <button type="button" onClick={() => void tag(vms)}>
              Tag
            </button>
          )}
          {menuItems.some(Boolean) && <Menu label="More">{menuItems}</Menu>}
          <IconButton
            icon="close"
            label="Clear selection"
            onClick={() => (selectedRefs.value = new Set())}
          />
        </div>
      )}
      {results.value.map((result) => (
        <Result key={result} result={result} />
      ))}
    </section>
  );
}

const canMigrate = (vm: Vm) =>
  vm.allowed_operations.some((each) => each === "pool_migrate" || each === "migrate_send");

function Migrate({ vms }: { vms: Vm[] }) {
  const destinations = hosts.value.filter((host) => host.live && host.enabled);
  if (destinations.length < 2) return null;
  async function migrate(host: Ref) {
    const moving = await confirmMigrations(vms, host);
    if (moving.length > 0) await runBulk("Migrate", moving, (vm) => runMigration(vm, { host }));
  }
  return (
    <ActionList
      label="Migrate to"
      aria-label="Migrate the selected VMs to host"
      options={destinations.map((host) => [
        host.ref,
        host.name_label + (host.isDegraded ? " (degraded)" : ""),
      ])}
      onPick={migrate}
    />
  );
}

function Result({ result }: { result: Signal<BulkResult> }) {
  const { title, total, finished, failures } = result.value;
  return (
    <>
      <p role="status" class="row">
        <span class="grow">
          {title}: {formatCount(finished - failures.length)} of {formatCount(total)} done
          {failures.length > 0 && `, ${formatCount(failures.length)} failed`}
        </span>
        {hasFinished(result.value) && (
          <button type="button" onClick={() => closeResult(result)}>
            Close
          </button>
        )}
      </p>
      <ul>
        {failures.slice(0, FAILURES_SHOWN).map(({ name, reason }) => (
          <li key={name} class="problem">
            {name}: {reason}
          </li>
        ))}
      </ul>
    </>
  );
}

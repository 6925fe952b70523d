// Does the same to all VMs that are selected in the list, a few at a time, and says in one place what came of it.

import { computed, signal } from "@preact/signals";
import { explain } from "../api/errors";
import { past } from "../api/live";
import { may } from "../api/role";
import type { Ref, Vm } from "../api/records";
import { runTask, unbroken } from "../api/tasks";
import { call } from "../api/xenapi";
import { ask } from "../ask";
import { ActionList, optionsOf } from "../form";
import { Affected } from "../pool/affected";
import { counted, guests, hosts, namesIn } from "../pool/view";
import { ACTIONS, HARSH_ACTIONS, RARE_ACTIONS, WAYS_ON, type Action } from "./actions";
import { deleteVm } from "./changes";

/** More at once would wait for the hosts all the same. */
const AT_ONCE = 10;
const FAILURES_SHOWN = 10;

const marked = signal<ReadonlySet<Ref>>(new Set());

/** The selected VMs that still exist. */
export const selected = computed(() => guests.value.filter((vm) => marked.value.has(vm.ref)));

export const isSelected = (vm: Vm): boolean => marked.value.has(vm.ref);

export function select(vms: Vm[], isWanted: boolean): void {
  const next = new Set(marked.value);
  for (const vm of vms) isWanted ? next.add(vm.ref) : next.delete(vm.ref);
  marked.value = next;
}

interface Outcome {
  title: string;
  all: number;
  ended: number;
  failures: { name: string; reason: string }[];
}

const outcome = signal<Outcome | null>(null);

async function forEach(title: string, vms: Vm[], work: (vm: Vm) => Promise<unknown>): Promise<void> {
  const left = [...vms];
  outcome.value = { title, all: vms.length, ended: 0, failures: [] };
  const next = async (): Promise<void> => {
    for (let vm = left.shift(); vm; vm = left.shift()) {
      const name = vm.name_label;
      const failure = await work(vm).then(() => [], (error) => [{ name, reason: explain(error) }]);
      const { ended, failures } = outcome.value!;
      outcome.value = { ...outcome.value!, ended: ended + 1, failures: [...failures, ...failure] };
    }
  };
  await unbroken(Promise.all(Array.from({ length: AT_ONCE }, next)));
}

async function act(action: Action, vms: Vm[]): Promise<void> {
  const detail = (
    <>
      {action.isHarsh && <p>What their guests have not saved is lost.</p>}
      <Affected vms={vms} />
    </>
  );
  // Nobody misses anything while VMs start.
  const isAsked = !WAYS_ON.includes(action);
  if (isAsked && !(await ask({ title: `${action.label} ${counted(vms.length, "VM")}?`, detail, verb: action.label, isHarsh: action.isHarsh }))) return;
  await forEach(action.label, vms, (vm) => runTask(action.message, vm.ref, ...action.parameters));
}

async function snapshot(vms: Vm[]): Promise<void> {
  const answer = await ask({ title: `Snapshot of ${counted(vms.length, "VM")}`, verb: "Take snapshots", text: { label: "Name", value: "" } });
  if (answer) await forEach("Snapshot", vms, (vm) => runTask("VM.snapshot", vm.ref, answer.text));
}

async function tag(vms: Vm[]): Promise<void> {
  const answer = await ask({ title: `Tag ${counted(vms.length, "VM")}`, verb: "Tag", text: { label: "Tag", value: "" } });
  if (answer) await forEach("Tag", vms, (vm) => call("VM.add_tags", vm.ref, answer.text));
}

const protect = (vms: Vm[]): Promise<void> => forEach("Protect", vms, (vm) => call("VM.set_ha_restart_priority", vm.ref, "restart"));

async function remove(vms: Vm[]): Promise<void> {
  const choice = { label: "Delete their disks as well", value: true };
  const answer = await ask({ title: `Delete ${counted(vms.length, "VM")}?`, detail: `There is no way back: ${namesIn(vms)}.`, verb: "Delete", choice, isHarsh: true });
  if (answer) await forEach("Delete", vms, (vm) => deleteVm(vm.ref, answer.choice));
}

export function Selection() {
  const vms = selected.value;
  if (vms.length === 0 && !outcome.value) return null;
  const unprotected = vms.filter((vm) => vm.ha_restart_priority !== "restart");
  const able = (operation: string) => (may(`VM.${operation}`) ? vms.filter((vm) => vm.allowed_operations.includes(operation)) : []);
  return (
    <section class="card selection" aria-label="Selected VMs">
      {vms.length > 0 && !past.value && (
        <div class="actions">
          <strong>{vms.length} selected</strong>
          {[...WAYS_ON, ...ACTIONS, ...RARE_ACTIONS, ...HARSH_ACTIONS].map((action) => {
            const fitting = able(action.operation);
            return fitting.length > 0 && (
              <button key={action.label} class={action.isHarsh ? "harsh" : ""} onClick={() => void act(action, fitting)}>
                {action.label} {fitting.length < vms.length && fitting.length}
              </button>
            );
          })}
          <Migrate vms={able("pool_migrate")} />
          {may("VM.snapshot") && <button onClick={() => void snapshot(able("snapshot"))}>Snapshot</button>}
          {may("VM.add_tags") && <button onClick={() => void tag(vms)}>Tag</button>}
          {may("VM.set_ha_restart_priority") && unprotected.length > 0 && (
            <button title="Let high availability start them on another host when theirs fails" onClick={() => void protect(unprotected)}>Protect</button>
          )}
          {able("destroy").length > 0 && (
            <button class="harsh" onClick={() => void remove(able("destroy"))}>
              Delete {able("destroy").length < vms.length && able("destroy").length}
            </button>
          )}
          <button onClick={() => select(vms, false)}>Select none</button>
        </div>
      )}
      {outcome.value && <Result outcome={outcome.value} />}
    </section>
  );
}

function Migrate({ vms }: { vms: Vm[] }) {
  const goals = hosts.value.filter((host) => host.live && host.enabled);
  if (vms.length === 0 || goals.length < 2) return null;
  const migrate = (host: Ref) => forEach("Migrate", vms.filter((vm) => vm.resident_on !== host), (vm) => runTask("VM.pool_migrate", vm.ref, host, {}));
  return <ActionList label="Migrate to" aria-label="Migrate the selected VMs to host" options={optionsOf(goals)} onChoose={migrate} />;
}

function Result({ outcome: { title, all, ended, failures } }: { outcome: Outcome }) {
  const isOver = ended === all;
  return (
    <>
      <p role="status" class="row">
        <span class="spread">{title}: {ended - failures.length} of {all} done{failures.length > 0 && `, ${failures.length} failed`}</span>
        {isOver && <button onClick={() => (outcome.value = null)}>Close</button>}
      </p>
      <ul>
        {failures.slice(0, FAILURES_SHOWN).map(({ name, reason }) => <li key={name} class="problem">{name}: {reason}</li>)}
      </ul>
    </>
  );
}

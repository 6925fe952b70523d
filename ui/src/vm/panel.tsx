// The VM panel: status, actions and tabs.

import "../main"; // see lazy.tsx
import type { Vm } from "../api/records";
import { reportError, runAndReport } from "../api/tasks";
import { showDialog } from "../dialog";
import { ActionList } from "../form";
import { AuditLog } from "../history/audit-log";
import { Menu } from "../menu";
import { Panel, type Tab } from "../panel";
import { activityOf, navigate, hostProblemOf, hosts, nameOf } from "../pool/view";
import { performAction, COMMON_ACTIONS, appliesTo, FORCED_ACTIONS, whyUnavailable, MENU_ACTIONS, START_ACTIONS, moveActionFor, type Action } from "./actions";
import { deleteVm } from "./changes";
import { Console, ConsoleLogTab } from "./console";
import { Devices } from "./devices";
import { OperationButton } from "./operation-button";
import { Overview } from "./overview";
import { Snapshots, takeSnapshot } from "./snapshots";
import { Icon } from "../icon";
import { PowerState } from "./power-state";

const TABS: Record<string, Tab<{ vm: Vm }>> = {
  "": { label: "Overview", Content: Overview },
  console: { label: "Console", Content: Console },
  output: { label: "Serial log", Content: ConsoleLogTab },
  devices: { label: "Devices", Content: Devices },
  snapshots: { label: "Snapshots", Content: Snapshots },
  history: { label: "History", Content: ({ vm }) => <AuditLog filter={{ ref: vm.ref }} /> },
};

export function VmPanel({ vm }: { vm: Vm }) {
  return (
    <Panel
      name={vm.name_label}
      icon="vm"
      state={<PowerState vm={vm} />}
      status={statusOf(vm)}
      actions={<Actions vm={vm} />}
      tabs={TABS}
      of={{ vm }}
      at={{ vm: vm.uuid }}
    />
  );
}

function statusOf(vm: Vm): string {
  const host = nameOf(vm.resident_on);
  const activity = activityOf(vm) || hostProblemOf(vm);
  return `${vm.power_state}${host && ` on ${host}`}${activity && `, ${activity}`}`;
}

function Actions({ vm }: { vm: Vm }) {
  const renderButtons = (actions: Action[], style?: string) =>
    actions.filter((action) => appliesTo(vm, action)).map((action) => (
      <OperationButton key={action.label} vm={vm} operation={action.operation} class={style} onClick={() => void performAction(vm, action)}>
        <Icon name={action.icon} />{action.label}
      </OperationButton>
    ));
  return (
    <>
      {renderButtons(START_ACTIONS, "primary")}
      {renderButtons(COMMON_ACTIONS.slice(0, 1))}
      <HostSelect vm={vm} />
      <Menu label="More">
        {renderButtons([...COMMON_ACTIONS.slice(1), ...MENU_ACTIONS])}
        <OperationButton vm={vm} operation="snapshot" onClick={() => void takeSnapshot(vm)}><Icon name="snapshot" />Snapshot</OperationButton>
        <OperationButton vm={vm} operation="clone" onClick={() => void clone(vm)}><Icon name="clone" />Clone</OperationButton>
        <OperationButton vm={vm} operation="make_into_template" onClick={() => void convertToTemplate(vm)}><Icon name="template" />Convert to template</OperationButton>
        <hr />
        {renderButtons(FORCED_ACTIONS, "danger")}
        <OperationButton vm={vm} operation="destroy" class="danger" onClick={() => void remove(vm)}><Icon name="delete" />Delete</OperationButton>
      </Menu>
    </>
  );
}

async function clone(vm: Vm): Promise<void> {
  const text = { label: "Name of the clone", value: `${vm.name_label} clone` };
  const input = await showDialog({ title: `Clone ${vm.name_label}`, confirmLabel: "Clone", text });
  if (input) await runAndReport(`Clone ${vm.name_label}`, "VM.clone", vm.ref, input.text);
}

async function convertToTemplate(vm: Vm): Promise<void> {
  const detail = "A template cannot be started; “New VM” creates VMs from it. Templates are listed in the VMs view, where you can convert them back.";
  if (!(await showDialog({ title: `Convert ${vm.name_label} to template`, detail, confirmLabel: "Convert to template" }))) return;
  navigate({});
  await runAndReport(`Convert ${vm.name_label} to template`, "VM.set_is_a_template", vm.ref, true);
}

async function remove(vm: Vm): Promise<void> {
  const choice = { label: "Also delete its disks", value: true };
  const input = await showDialog({ title: `Delete ${vm.name_label}`, detail: "This cannot be undone.", confirmLabel: "Delete", choice, isDestructive: true });
  if (!input) return;
  navigate({});
  await deleteVm(vm.ref, input.choice).catch((error) => reportError(`Delete ${vm.name_label}`, error));
}

/**
 * A list of all hosts. Choosing a host starts or resumes the VM there, or migrates it there. Hosts
 * for which that is not possible are disabled.
 */
function HostSelect({ vm }: { vm: Vm }) {
  const moves = hosts.value.map((host) => ({ host, action: moveActionFor(vm, host) }));
  const action = moves.find(({ action }) => action)?.action;
  const label = action && action.label !== "Migrate" ? `${action.label} on` : "Migrate to";
  return (
    <ActionList
      label={label}
      aria-label={`${label} host`}
      disabled={!action}
      title={action ? "" : whyUnavailable(vm, "pool_migrate")}
      options={moves.map(({ host, action }) => [host.ref, host.ref === vm.resident_on ? `${host.name_label} (current host)` : host.name_label, !action])}
      onPick={(hostRef) => {
        const { action } = moves.find(({ host }) => host.ref === hostRef) ?? {};
        if (action) void performAction(vm, action);
      }}
    />
  );
}

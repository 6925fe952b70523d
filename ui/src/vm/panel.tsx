// One VM: what it is, and what can be done to it.

import type { Vm } from "../api/records";
import { report, run } from "../api/tasks";
import { ask } from "../ask";
import { ActionList } from "../form";
import { Story } from "../history/story";
import { Menu } from "../menu";
import { Panel, type Tab } from "../panel";
import { PowerState } from "../pool/hosts";
import { activityOf, go, hostProblemOf, hosts, nameOf } from "../pool/view";
import { act, ACTIONS, fits, HARSH_ACTIONS, obstacleTo, RARE_ACTIONS, WAYS_ON, wayTo, type Action } from "./actions";
import { deleteVm } from "./changes";
import { Console } from "./console";
import { Devices } from "./devices";
import { OperationButton } from "./operation-button";
import { Overview } from "./overview";
import { Snapshots, takeSnapshot } from "./snapshots";

const TABS: Record<string, Tab<{ vm: Vm }>> = {
  "": { label: "Overview", Content: Overview },
  console: { label: "Console", Content: Console },
  devices: { label: "Devices", Content: Devices },
  snapshots: { label: "Snapshots", Content: Snapshots },
  history: { label: "History", Content: ({ vm }) => <Story wanted={{ ref: vm.ref }} /> },
};

export function VmPanel({ vm }: { vm: Vm }) {
  return (
    <Panel
      name={vm.name_label}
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
  const shown = (actions: Action[], style?: string) =>
    actions.filter((action) => fits(vm, action)).map((action) => (
      <OperationButton key={action.label} vm={vm} operation={action.operation} class={style} onClick={() => void act(vm, action)}>
        {action.label}
      </OperationButton>
    ));
  return (
    <>
      {shown(WAYS_ON, "primary")}
      {shown(ACTIONS)}
      <Move vm={vm} />
      <Menu label="More">
        {shown(RARE_ACTIONS)}
        <OperationButton vm={vm} operation="snapshot" onClick={() => void takeSnapshot(vm)}>Snapshot</OperationButton>
        <OperationButton vm={vm} operation="clone" onClick={() => void clone(vm)}>Clone</OperationButton>
        <OperationButton vm={vm} operation="make_into_template" onClick={() => void makeTemplate(vm)}>Make a template</OperationButton>
        {shown(HARSH_ACTIONS, "harsh")}
        <OperationButton vm={vm} operation="destroy" class="harsh" onClick={() => void remove(vm)}>Delete</OperationButton>
      </Menu>
    </>
  );
}

async function clone(vm: Vm): Promise<void> {
  const text = { label: "Name of the clone", value: `${vm.name_label} clone` };
  const answer = await ask({ title: `Clone ${vm.name_label}`, verb: "Clone", text });
  if (answer) await run(`Clone ${vm.name_label}`, "VM.clone", vm.ref, answer.text);
}

async function makeTemplate(vm: Vm): Promise<void> {
  const detail = "It does not start any more: “New VM” makes VMs from it. The list of VMs has all templates, and makes it a VM again.";
  if (!(await ask({ title: `Make a template of ${vm.name_label}?`, detail, verb: "Make a template" }))) return;
  go({});
  await run(`Make a template of ${vm.name_label}`, "VM.set_is_a_template", vm.ref, true);
}

async function remove(vm: Vm): Promise<void> {
  const choice = { label: "Delete its disks as well", value: true };
  const answer = await ask({ title: `Delete ${vm.name_label}?`, detail: "There is no way back.", verb: "Delete", choice, isHarsh: true });
  if (!answer) return;
  go({});
  await deleteVm(vm.ref, answer.choice).catch((error) => report(`Delete ${vm.name_label}`, error));
}

/** A menu of the hosts to which the VM can be brought now. */
function Move({ vm }: { vm: Vm }) {
  const ways = hosts.value.map((host) => ({ host, way: wayTo(vm, host) }));
  const way = ways.find(({ way }) => way)?.way;
  const label = way && way.label !== "Migrate" ? `${way.label} on` : "Migrate to";
  return (
    <ActionList
      label={label}
      aria-label={`${label} host`}
      disabled={!way}
      title={way ? "" : obstacleTo(vm, "pool_migrate")}
      options={ways.map(({ host, way }) => [host.ref, host.name_label, !way])}
      onChoose={(chosen) => {
        const { way } = ways.find(({ host }) => host.ref === chosen) ?? {};
        if (way) void act(vm, way);
      }}
    />
  );
}

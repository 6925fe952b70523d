// The VM panel: status, actions and tabs.

import type { Permission } from "../api/methods";
import { signal } from "@preact/signals";
import { useLayoutEffect, useMemo } from "preact/hooks";
import { hasDetails, pastRecords } from "../api/live";
import type { Vm } from "../api/records";
import { permissionError } from "../api/role";
import { reportError, runAndReport, runTask } from "../api/tasks";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { EditForm, type FormValues } from "../form";
import { Modal } from "../form-dialog";
import { ObjectHistory } from "../history/object-history";
import { Panel, type Tab } from "../panel";
import { activityOf, navigate, hostProblemOf, hosts, nameOf, type HostView } from "../model/view";
import { lastBackupTime } from "../backups/restore-points";
import { Badge } from "../severity";
import { formatMoment } from "../time";
import { lookUp } from "../untrusted";
import { useQuery } from "../use-query";
import {
  performAction,
  COMMON_ACTIONS,
  appliesTo,
  START_ACTIONS,
  moveActionFor,
  type OfferedOperation,
  type Action,
  whyUnavailable,
  whyNotEditable,
} from "./actions";
import { FORCED_ACTIONS, MENU_ACTIONS } from "./menu-actions";
import { silenceAction } from "../alerts/silence";
import { clone } from "./clone";
import { exportVm, needsSnapshot } from "./export";
import { Console, ConsoleLogTab } from "./console";
import { DeletedObjects, uninstalledObjects, uninstallVm } from "./deletion";
import { Devices } from "./devices";
import { openForm, VmFormDialog } from "./forms";
import { HostSelect, proposeHost } from "./host-select";
import { chooseAndMigrate } from "./migration";
import { OperationButton } from "./operation-button";
import { Overview } from "./overview";
import { Snapshots, takeSnapshot } from "./snapshots";
import { Icon, type IconName } from "../icon";
import { PowerState } from "./power-state";
import { ActionBar, ActionButton, offered, type ObjectAction } from "../object-actions";

export const TABS: Record<string, Tab<{ vm: Vm }>> = {
  "": { label: "Overview", Content: Overview },
  console: { label: "Console", Content: Console },
  output: { label: "Serial log", Content: ConsoleLogTab },
  devices: { label: "Devices", Content: Devices },
  snapshots: { label: "Snapshots", Content: Snapshots },
  history: { label: "History", Content: ({ vm }) => <ObjectHistory object={vm.ref} /> },
};

const POLL_INTERVAL_MS = 5_000;

/** The operation that starts a VM on a chosen host, by power state. */
const MOVES: Partial<
  Record<Vm["power_state"], { label: string; verb: string; operation: OfferedOperation }>
> = {
  Halted: { label: "Start on host", verb: "Start", operation: "start_on" },
  Suspended: { label: "Resume on host", verb: "Resume", operation: "resume_on" },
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
    >
      <VmFormDialog vm={vm} />
    </Panel>
  );
}

function statusOf(vm: Vm): string {
  const host = nameOf(vm.resident_on);
  const activity = activityOf(vm) || hostProblemOf(vm);
  return `${vm.power_state}${host && ` on ${host}`}${activity && `, ${activity}`}`;
}

/** Whether the dialog that chooses a host for the panel's VM is open. */
const isChoosingHost = signal(false);
const closeHostDialog = () => {
  isChoosingHost.value = false;
};

type VmAction = ObjectAction & { vm: Vm; operation?: OfferedOperation };

/** Return the actions of a VM's panel. Those that open a form require the panel to be open. */
export function vmActions(vm: Vm): VmAction[] {
  const move = MOVES[vm.power_state];
  const migration = vm.power_state === "Running" ? "pool_migrate" : "migrate_send";
  const action = (
    operation: OfferedOperation,
    label: string,
    icon: IconName,
    run: (vm: Vm) => unknown,
  ): VmAction => ({
    vm,
    operation,
    label,
    icon,
    run: () => run(vm),
    blocker: whyUnavailable(vm, operation),
  });
  const power = (actions: Action[], look?: Partial<ObjectAction>) =>
    actions
      .filter((each) => appliesTo(vm, each))
      .map((each) => ({
        ...action(each.operation, each.label, each.icon, () => performAction(vm, each)),
        ...look,
      }));
  return offered<VmAction>([
    ...power(START_ACTIONS, { style: "primary", isButton: true }),
    ...power(COMMON_ACTIONS.slice(0, 1), { isButton: true }),
    {
      vm,
      label: "Edit settings",
      icon: "edit",
      run: () => (openForm.value = "settings"),
      blocker: whyNotEditable(vm),
    },
    move &&
      hosts.value.length > 1 &&
      action(move.operation, move.label, "host", () => (isChoosingHost.value = true)),
    hosts.value.length > 1 &&
      vm.power_state !== "Paused" &&
      action(migration, "Migrate", "host", chooseAndMigrate),
    ...power([...COMMON_ACTIONS.slice(1), ...MENU_ACTIONS]),
    action("snapshot", "Snapshot", "snapshot", takeSnapshot),
    vm.power_state === "Halted"
      ? action("clone", "Clone", "clone", clone)
      : {
          vm,
          label: "Clone",
          icon: "clone",
          run: () => clone(vm),
          blocker: whyNotLive(vm, "clone", "VM.clone_live"),
        },
    needsSnapshot(vm)
      ? {
          vm,
          label: "Export…",
          icon: "files",
          run: () => exportVm(vm),
          blocker: whyNotLive(vm, "export", "VM.create_working_snapshot"),
        }
      : action("export", "Export…", "files", exportVm),
    !pastRecords.value && { vm, ...silenceAction("VM", vm) },
    action("make_into_template", "Convert to template", "template", convertToTemplate),
    ...power(FORCED_ACTIONS, { style: "danger" }),
    { ...action("destroy", "Delete", "delete", remove), style: "danger" },
  ]);
}

const VmButton = ({ vm, operation, ...action }: VmAction) =>
  operation ? (
    <OperationButton vm={vm} operation={operation} class={action.style} onClick={action.run}>
      <Icon name={action.icon} />
      {action.label}
    </OperationButton>
  ) : (
    <ActionButton {...action} />
  );

function Actions({ vm }: { vm: Vm }) {
  const move = MOVES[vm.power_state];
  useLayoutEffect(() => closeHostDialog, []);
  return (
    <>
      <ActionBar actions={vmActions(vm)} Button={VmButton} />
      {isChoosingHost.value && move && (
        <HostDialog vm={vm} verb={move.verb} onClose={closeHostDialog} />
      )}
    </>
  );
}

/** `allowed_operations` omits "clone" and "export" for a running VM, which `method` handles through a snapshot. */
const whyNotLive = (vm: Vm, operation: OfferedOperation, method: Permission): string =>
  pastRecords.value || lookUp(vm.blocked_operations, operation)
    ? whyUnavailable(vm, operation)
    : permissionError(method);

async function convertToTemplate(vm: Vm): Promise<void> {
  const detail =
    "A template cannot be started; “New VM” creates VMs from it. Templates are listed in the " +
    "VMs view, where you can convert them back.";
  if (
    !(await showDialog({
      title: `Convert ${vm.name_label} to template`,
      detail,
      confirmLabel: "Convert to template",
    }))
  )
    return;
  navigate({});
  await runAndReport(`Convert ${vm.name_label} to template`, "VM.set_is_a_template", vm.ref, true);
}

const remove = (vm: Vm): Promise<void> =>
  confirmAndRemove(vm).catch((error) => reportError(`Delete ${vm.name_label}`, error));

async function confirmAndRemove(vm: Vm): Promise<void> {
  const choice = { label: "Also delete its disks and snapshots", value: true };
  const objects = await uninstalledObjects(vm.ref);
  const lastBackup = lastBackupTime(vm.uuid);
  const properties = {
    "Last backup":
      hasDetails.value &&
      (lastBackup ? formatMoment(lastBackup) : <Badge tone="warning">no backup</Badge>),
  };
  const detail = (
    <>
      <p>This cannot be undone.</p>
      <DeletedObjects objects={new Map([[vm.ref, objects]])} properties={properties} />
    </>
  );
  const input = await showDialog({
    title: `Delete ${vm.name_label}`,
    detail,
    confirmLabel: "Delete",
    choice,
    isDestructive: true,
  });
  if (!input) return;
  navigate({});
  await (input.choice ? uninstallVm(vm.ref, objects) : runTask("VM.destroy", vm.ref));
}

/**
 * The dialog that starts or resumes the VM on a chosen host. It closes without waiting for the task. Only the hosts that
 * the pool would accept for this VM can be chosen.
 */
function HostDialog({ vm, verb, onClose }: { vm: Vm; verb: string; onClose: () => void }) {
  const accepted = useQuery(
    () => call("VM.get_possible_hosts", vm.ref),
    [vm.ref],
    POLL_INTERVAL_MS,
  );
  const isPossible = (host: HostView) =>
    !!moveActionFor(vm, host) && !!accepted?.includes(host.ref);
  const proposed = useMemo(() => proposeHost(isPossible), [!accepted]);

  async function start(values: FormValues) {
    const host = hosts.value.find(({ ref }) => ref === values.text("host"));
    const action = host && moveActionFor(vm, host);
    if (!action) return false;
    void performAction(vm, action);
    return true;
  }

  return (
    <Modal title={`${verb} ${vm.name_label}`} onClose={onClose}>
      <EditForm
        kind="choose-host"
        label="Choose a host"
        saveLabel={verb}
        save={start}
        onDone={onClose}
      >
        <HostSelect key={!accepted} vm={vm} isPossible={isPossible} initial={proposed} />
        {accepted?.length === 0 && <p class="problem">No host can run this VM now.</p>}
      </EditForm>
    </Modal>
  );
}

// VM power actions. Each action runs as a task, so the web UI does not need to wait for it.

import type { ObjectCall, Permission } from "../api/methods";
import { pastRecords } from "../api/live";
import { permissionError } from "../api/role";
import { isFullyLoaded, type Enums, type PowerState, type Vm } from "../api/records";
import { reportFailure, runTaskOn } from "../api/tasks";
import { showDialog } from "../dialog";
import { activityOf, type HostView } from "../model/view";
import type { IconName } from "../icon";
import { registerPreload } from "../lazy";
import { lookUp } from "../untrusted";

const loadMigration = registerPreload(() => import("./migration"));

type Operation = Enums["vm_operations"];

export type Action = ObjectCall & {
  label: string;
  icon: IconName;
  /** The operation's name in XenAPI's allowed_operations. */
  operation: OfferedOperation;
  /** The power states in which the action is offered. */
  states: PowerState[];
  /** The effect on the guest's users. An action that has one requires confirmation. */
  disruption?: string;
  /** Whether the guest loses unsaved data. */
  isDestructive?: boolean;
};

export const START_ACTIONS: Action[] = [
  {
    label: "Start",
    icon: "start",
    operation: "start",
    method: "VM.start",
    parameters: [false, false],
    states: ["Halted"],
  },
  {
    label: "Resume",
    icon: "start",
    operation: "resume",
    method: "VM.resume",
    parameters: [false, false],
    states: ["Suspended"],
  },
  {
    label: "Unpause",
    icon: "start",
    operation: "unpause",
    method: "VM.unpause",
    parameters: [],
    states: ["Paused"],
  },
];

export const COMMON_ACTIONS: Action[] = [
  {
    label: "Shut down",
    icon: "power",
    operation: "clean_shutdown",
    method: "VM.clean_shutdown",
    parameters: [],
    states: ["Running"],
    disruption: "The guest shuts down, and its services stop.",
  },
  {
    label: "Reboot",
    icon: "reboot",
    operation: "clean_reboot",
    method: "VM.clean_reboot",
    parameters: [],
    states: ["Running"],
    disruption: "The guest restarts, and its services are interrupted.",
  },
];

export const appliesTo = (vm: Vm, action: Action): boolean =>
  action.states.includes(vm.power_state);

/**
 * Return the action that starts, resumes or unpauses a VM, depending on its state. For a running
 * VM, the result is Start.
 */
export function startActionFor(vm: Vm): Action {
  return START_ACTIONS.find((action) => appliesTo(vm, action)) ?? START_ACTIONS[0]!;
}

/** Run a power action as a task, after confirmation if it is disruptive. Errors are shown in a banner. */
export async function performAction(vm: Vm, action: Action): Promise<void> {
  const title = `${action.label} ${vm.name_label}`;
  const { disruption: detail, isDestructive } = action;
  if (action.operation === "pool_migrate")
    return reportFailure(
      title,
      loadMigration().then(({ migrateTo }) => migrateTo(vm, action.parameters[0] as string)),
    );
  if (detail && !(await showDialog({ title, detail, confirmLabel: action.label, isDestructive })))
    return;
  await reportFailure(title, runTaskOn(vm.ref, action));
}

/**
 * Return the action that migrates, starts or resumes a VM on a host, or undefined if none is
 * possible. None is possible while the history is shown, if the host is not live or already runs
 * the VM, or if `whyUnavailable` gives a reason.
 */
export function moveActionFor(vm: Vm, host: HostView): Action | undefined {
  if (pastRecords.value || !host.live || vm.resident_on === host.ref) return undefined;
  const candidates: Action[] = [
    {
      label: "Migrate",
      icon: "replica",
      operation: "pool_migrate",
      method: "VM.pool_migrate",
      parameters: [host.ref],
      states: ["Running"],
    },
    {
      label: "Start",
      icon: "start",
      operation: "start_on",
      method: "VM.start_on",
      parameters: [host.ref, false, false],
      states: ["Halted"],
    },
    {
      label: "Resume",
      icon: "start",
      operation: "resume_on",
      method: "VM.resume_on",
      parameters: [host.ref, false, false],
      states: ["Suspended"],
    },
  ];
  return candidates.find(
    (action) => appliesTo(vm, action) && !whyUnavailable(vm, action.operation),
  );
}

/** Return the action that shuts down a running VM, or undefined if that is not possible. */
export function shutdownActionFor(vm: Vm): Action | undefined {
  const action = COMMON_ACTIONS[0]!;
  return appliesTo(vm, action) && !whyUnavailable(vm, action.operation) ? action : undefined;
}

/** The permissions of the operations whose methods have other names. */
const PERMISSIONS = {
  changing_static_range: "VM.set_memory",
  changing_VCPUs_live: "VM.set_VCPUs_number_live",
  migrate_send: "VM.pool_migrate",
  export: "http/get_export",
  make_into_template: "VM.set_is_a_template",
} as const satisfies Partial<Record<Operation, Permission>>;
type NamedLikeMethod<O = Operation> = O extends Operation
  ? `VM.${O}` extends Permission
    ? O
    : never
  : never;
export type OfferedOperation = NamedLikeMethod | keyof typeof PERMISSIONS;

export const permissionFor = (operation: OfferedOperation): Permission =>
  lookUp(PERMISSIONS, operation) ?? `VM.${operation as NamedLikeMethod}`;

/**
 * Return why an operation is not possible now: the history is shown, the user's role forbids it, it
 * is blocked, the VM is busy, or its power state is wrong. Returns "" if it is possible, or if it
 * is permitted and the VM's allowed operations have not been loaded yet.
 */
export function whyUnavailable(vm: Vm, operation: OfferedOperation): string {
  if (pastRecords.value) return "The history is read-only.";
  const denial = permissionError(permissionFor(operation));
  if (denial) return denial;
  if (!isFullyLoaded(vm) || vm.allowed_operations.includes(operation)) return "";
  if (lookUp(vm.blocked_operations, operation))
    return `Blocked: ${lookUp(vm.blocked_operations, operation)}`;
  const activity = activityOf(vm);
  // XenAPI does not advertise the snapshot of a VM with USB devices, which needs `ignore_vusbs`.
  if (!activity && operation === "snapshot" && vm.VUSBs[0]) return "";
  return activity
    ? `The VM is ${activity}.`
    : `Not possible while the VM is ${vm.power_state.toLowerCase()}.`;
}

/** Return why the forms that edit a VM cannot be opened, or "" if they can. */
export const whyNotEditable = (vm: Vm): string =>
  permissionError("VM.set_name_label") || (isFullyLoaded(vm) ? "" : "The VM is still loading.");

// Computes where a host's VMs would go if the host failed, were evacuated, or were removed from the pool.

import type { ObjectCall } from "../api/methods";
import { errorMessageForCode } from "../api/errors";
import type { Master, Pool, Ref, Vm } from "../api/records";
import { reportError, runTask } from "../api/tasks";
import { call, ApiError, NULL_REF, sleep } from "../api/xenapi";
import { showDialog } from "../dialog";
import { hosts, pool, type HostView } from "../model/view";
import { lookUp } from "../untrusted";
import {
  plan,
  type Copy,
  type Loss,
  type MoveDisks,
  type LocalDisks,
  type Plan,
  type RemovalImpact,
} from "./shown-plan";

/** The actions that evacuate a host: the button label, the API method, its parameters after the host, and a description. */
export const EVACUATION_ACTIONS = {
  evacuate: {
    label: "Evacuate",
    method: "host.evacuate",
    parameters: [NULL_REF, 0, false],
    description:
      "Migrates all VMs to other hosts. No VM starts on the host until you enable it again.",
  },
  reboot: {
    label: "Reboot",
    method: "host.reboot",
    parameters: ["migrate", false],
    description: "Migrates all VMs to other hosts, then reboots the host.",
  },
  shutdown: {
    label: "Shut down",
    method: "host.shutdown",
    parameters: ["migrate", false],
    description: "Migrates all VMs to other hosts, then shuts down the host.",
  },
} satisfies Record<string, ObjectCall & { label: string; description: string }>;

/**
 * Compute a plan for a host and store it in `plan`, which displays it. Errors are shown in a
 * banner. For a host that is not live, every kind of plan uses the failover placements. A removal
 * plan also includes the effects on the pool and the disks that would become inaccessible.
 * `moveDisks` is the parameter `move_disks` of the evacuation.
 */
export async function computePlan(
  kind: Plan["kind"],
  host: HostView,
  moveDisks: MoveDisks = kind === "removal" ? "all" : "running",
): Promise<void> {
  try {
    const isDown = kind === "failure" || !host.live;
    const disks =
      kind === "failure"
        ? NO_LOCAL_DISKS
        : await fetchLocalDisks(kind, host, isDown ? "none" : moveDisks);
    const placements = isDown
      ? await fetchFailoverPlan(host)
      : await fetchEvacuationPlan(host, ...disks.parameter);
    const moves = new Map<Ref, Vm[]>();
    const unplaced: Plan["unplaced"] = [];
    const reasons: Plan["reasons"] = new Map();
    for (const vm of host.vms) {
      const placement = placements.get(vm.ref);
      reasons.set(vm.ref, placement?.reason ?? "");
      if (placement?.host) moves.set(placement.host, [...(moves.get(placement.host) ?? []), vm]);
      else if (placement) unplaced.push({ vm, reason: placement.reason ?? "" });
    }
    const impact = kind === "removal" ? await fetchRemovalImpact(host, disks) : undefined;
    plan.value = { kind, host: host.ref, moves, reasons, unplaced, impact, disks };
  } catch (error) {
    reportError(`Compute plan for ${host.name_label}`, error);
  }
}

/**
 * Return the effects of removing a machine, or undefined for a host that was set up manually. The
 * removal is blocked (`needed`) if the pool reports a reason, if high availability requires the
 * live host, or if the machine is a master and another master's log store is behind. For a master,
 * `warning` says whether another machine can take over that role.
 */
async function fetchRemovalImpact(
  { ref, uuid, live }: HostView,
  disks: LocalDisks,
): Promise<RemovalImpact | undefined> {
  const machines = (await call("pool.get_machines", pool.value!.ref)) as Pool["machines"];
  const machine = lookUp(machines, uuid);
  if (!machine) return undefined;
  if (live && (await call("pool.get_ha_enabled", pool.value!.ref)))
    machine.needed ||= await fetchHaBlocker(ref, disks);
  const masters = (await call("pool.get_masters")) as Record<string, Master>;
  const isMaster = (entry?: Master) =>
    entry !== undefined && (entry.log_store_state !== "none" || entry.state !== "unreachable");
  if (!isMaster(lookUp(masters, machine.name))) return { needed: machine.needed, warning: "" };
  const behind = Object.keys(masters).filter(
    (name) => name !== machine.name && lookUp(masters, name)!.log_store_state === "behind",
  );
  const needed =
    machine.needed ||
    (behind.length > 0 ? `the log store on ${behind.join(", ")} is incomplete` : "");
  return { needed, warning: machine.warning ?? "" };
}

/**
 * Return a reason if evacuating a host would break the failover plan; otherwise "". Other API
 * errors of host.assert_can_evacuate are ignored.
 */
async function fetchHaBlocker(host: Ref, disks: LocalDisks): Promise<string> {
  try {
    await call("host.assert_can_evacuate", host, false, ...disks.parameter);
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    if (error.code === "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN")
      return (
        "not all protected VMs could be restarted if another host failed. Protect fewer VMs or " +
        "disable high availability"
      );
  }
  return ""; // VMs that cannot be migrated are listed separately
}

const NO_LOCAL_DISKS: LocalDisks = {
  parameter: [],
  copies: [],
  losses: [],
  hasOthers: false,
  obstacle: "",
};

/** Return the local disks that the action would copy, and for a removal everything that it would lose. */
async function fetchLocalDisks(
  kind: Plan["kind"],
  { ref, live }: HostView,
  moveDisks: MoveDisks,
): Promise<LocalDisks> {
  const disks: LocalDisks = { ...NO_LOCAL_DISKS, parameter: [moveDisks] };
  try {
    if (live && (kind === "removal" || kind === "evacuate"))
      disks.hasOthers = (await call("host.preview_removal", ref, "running")).length > 0;
    if (kind === "removal")
      disks.losses = (await call("host.preview_removal", ref, moveDisks)) as Loss[];
    disks.copies = (await call("host.preview_evacuation", ref, moveDisks)) as Copy[];
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    disks.obstacle = errorMessageForCode(error.code, error.parameters);
  }
  // Without copies, the user has seen no amount, so none may start.
  if (moveDisks === "running" && !disks.obstacle && disks.copies.length === 0)
    disks.parameter = ["none"];
  return disks;
}

/** Longer than any host lease. */
const LEASE_EXPIRY_TIMEOUT_MS = 120_000;
const POLL_INTERVAL_MS = 1_000;

/**
 * Ask the user to confirm that a host is powered off, then declare it dead so that its VMs can
 * start elsewhere. Returns whether the user confirmed. While the host still has a lease, the call
 * is retried for up to two minutes.
 */
export async function confirmDeclareDead(
  { ref, name_label: name, vms }: HostView,
  title = `Declare ${name} dead`,
): Promise<boolean> {
  const text = { label: "Reason (how you verified that the machine is off)", value: "" };
  const affected = vms.length
    ? `These VMs can then start on other hosts: ${vms.map((vm) => vm.name_label).join(", ")}. `
    : "";
  const detail =
    `${affected}Make sure that the machine is powered off. If it is still running, its VMs ` +
    "would run twice (split brain) and corrupt their disks.";
  const result = await showDialog({
    title,
    detail,
    confirmLabel: "Declare dead",
    text,
    isDestructive: true,
  });
  if (result) await retryUntilLeaseExpires(() => runTask("host.declare_dead", ref, result.text));
  return result !== null;
}

/**
 * Run an action, retrying for up to two minutes while it fails with HOST_IS_LIVE, that is, while the host has a lease.
 */
export async function retryUntilLeaseExpires(action: () => Promise<unknown>): Promise<void> {
  for (const deadline = Date.now() + LEASE_EXPIRY_TIMEOUT_MS; ; await sleep(POLL_INTERVAL_MS)) {
    try {
      return void (await action());
    } catch (error) {
      if (!(error instanceof ApiError && error.code === "HOST_IS_LIVE") || Date.now() > deadline)
        throw error;
    }
  }
}

export type Placements = Map<Ref, { host?: Ref; reason?: string }>;

const RESTART_PROBLEMS: Record<string, string> = {
  HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN:
    "The free memory is reserved for protected VMs, in case another host fails.",
  HOST_NOT_ENOUGH_FREE_MEMORY: "No host has enough free memory.",
  PCI_DEVICE_IN_USE: "No other host has a free PCI device for this VM.",
  OPERATION_BLOCKED:
    "The start operation is blocked, so high availability does not restart the VM. Remove " +
    "start from its blocked operations.",
};

/** Return where each VM of a host would restart if the host failed, or why it would not. */
async function fetchFailoverPlan(host: HostView): Promise<Placements> {
  const vms = host.vms.map((vm) => vm.ref);
  const result = (await call("pool.ha_compute_vm_failover_plan", [host.ref], vms)) as Record<
    Ref,
    { host?: Ref; reason?: string; error_code?: string; awaits_confirmation?: string }
  >;
  return new Map(
    Object.entries(result).map(([vm, { host, reason, error_code, awaits_confirmation }]) => {
      const problem =
        lookUp(RESTART_PROBLEMS, error_code ?? "") ??
        `No other host can run this VM${reason ? `: ${reason}` : ""}.`;
      const delay = awaits_confirmation
        ? "only after you declare its current host dead, because the pool cannot fence " +
          "that host without a working fence agent"
        : "";
      return [
        vm,
        { host, reason: host ? [reason, delay].filter(Boolean).join(", but ") : problem },
      ];
    }),
  );
}

/** Return where an evacuation would migrate each VM of a host, or why the VM cannot be migrated. */
export async function fetchEvacuationPlan(
  host: HostView,
  ...moveDisks: [MoveDisks?]
): Promise<Placements> {
  const result = await call("host.retrieve_wlb_evacuate_recommendations", host.ref, ...moveDisks);
  return new Map(
    Object.entries(result).map(([vm, [code = "", ...parameters]]) => {
      const destination =
        code === "WLB" && hosts.value.find((other) => other.uuid === parameters[0]);
      return [
        vm,
        destination
          ? { host: destination.ref, reason: parameters[1] }
          : { reason: errorMessageForCode(code, parameters) },
      ];
    }),
  );
}

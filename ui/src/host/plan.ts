// Asks the pool where a host's VMs would go: if it failed, if it were emptied, or if it left the pool.

import { signal } from "@preact/signals";
import { explainCode } from "../api/errors";
import type { Master, Pool, Ref, Vm } from "../api/records";
import { report, runTask } from "../api/tasks";
import { call, Failure, pause } from "../api/xenapi";
import { ask } from "../ask";
import { counted, hosts, pool, type HostView } from "../pool/view";

/** What empties a host first: how its button is called, and the message with what it needs besides the host. */
export const WAYS_OUT = {
  evacuate: { label: "Evacuate", message: "host.evacuate", parameters: [] },
  reboot: { label: "Restart", message: "host.reboot", parameters: ["migrate"] },
  shutdown: { label: "Shut down", message: "host.shutdown", parameters: ["migrate"] },
};

export interface Plan {
  kind: "failure" | "removal" | keyof typeof WAYS_OUT;
  host: Ref;
  /** The VMs that would go to each host. */
  moves: Map<Ref, Vm[]>;
  /** Why each goes there. */
  reasons: Map<Ref, string>;
  /** Those that could go nowhere, each with the reason. */
  left: { vm: Vm; reason: string }[];
  /** What else a removal means, if the host joined by a token: of others, the pool knows only that they are hosts. */
  loss?: Loss;
  /** Disks that no host would reach after a removal, by where they are. */
  stranded: string[];
}

/** What the picture of the pool shows as if it had happened. */
export const plan = signal<Plan | null>(null);

export async function planFor(kind: Plan["kind"], host: HostView): Promise<void> {
  try {
    const isLost = kind === "failure" || !host.live;
    const places = isLost ? await afterFailure(host) : await afterEvacuation(host);
    const moves = new Map<Ref, Vm[]>();
    const left: Plan["left"] = [];
    const reasons: Plan["reasons"] = new Map();
    for (const vm of host.vms) {
      const found = places.get(vm.ref);
      reasons.set(vm.ref, found?.reason ?? "");
      if (found?.host) moves.set(found.host, [...(moves.get(found.host) ?? []), vm]);
      else if (found) left.push({ vm, reason: found.reason ?? "" });
    }
    const [loss, stranded] = kind === "removal" ? await Promise.all([lossOf(host), strandedBy(host)]) : [undefined, []];
    plan.value = { kind, host: host.ref, moves, reasons, left, loss, stranded };
  } catch (error) {
    report(`Plan for ${host.name_label}`, error);
  }
}

/** What a removal means beside what becomes of the VMs. */
interface Loss {
  /** Why the pool cannot be without the machine now; "" if it can. */
  needed: string;
  /** What the pool is without it, if it is a master. */
  lost: string;
}

/** Return that of a machine which the pool can remove; undefined of a host that was set up by hand. */
async function lossOf({ ref, uuid, live }: HostView): Promise<Loss | undefined> {
  const machines = await call<Pool["machines"]>("pool.get_machines", pool.value!.ref);
  const machine = machines[uuid];
  if (!machine) return undefined;
  if (live && (await call<boolean>("pool.get_ha_enabled", pool.value!.ref))) machine.needed ||= await protectedBy(ref);
  const { [machine.name]: own, ...others } = await call<Record<string, Master>>("pool.get_masters");
  const isMaster = (master?: Master) => master !== undefined && (master.log_copy !== "none" || master.state !== "unreachable");
  if (!isMaster(own)) return { needed: machine.needed, lost: "" };
  const behind = Object.keys(others).filter((name) => others[name]!.log_copy === "behind");
  const needed = machine.needed || (behind.length > 0 ? `the copy of the log on ${behind.join(", ")} is incomplete` : "");
  const hasSuccessor = Object.values(machines).some(({ name }) => name !== machine.name && !isMaster(others[name]));
  const lost = hasSuccessor
    ? "It is a master, and has a copy of the log. Another machine takes its place: leave this one on until it is removed."
    : "It is a master, and has a copy of the log. No other machine can take its place: until one more joins, the pool can change nothing while another one is off.";
  return { needed, lost };
}

/** Why high availability needs a host; "" if it does not. */
async function protectedBy(host: Ref): Promise<string> {
  try {
    await call("host.assert_can_evacuate", host);
  } catch (error) {
    if (!(error instanceof Failure)) throw error;
    if (error.code === "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN") return "if another host failed then, not all protected VMs could start again. Protect fewer, or turn high availability off";
  }
  return ""; // which VMs cannot leave is shown beside
}

async function strandedBy({ ref }: HostView): Promise<string[]> {
  const own = await call<Ref[]>("host.get_PBDs", ref);
  const srs = await call<Record<Ref, { name_label: string; PBDs: Ref[]; VDIs: Ref[] }>>("SR.get_all_records");
  const stranded = Object.values(srs).filter(({ PBDs, VDIs }) => VDIs.length > 0 && PBDs.length > 0 && PBDs.every((pbd) => own.includes(pbd)));
  return stranded.map((sr) => `${counted(sr.VDIs.length, "disk")} in ${sr.name_label}`);
}

/** Above all that a host's lease can last. */
const LEASE_MS_MAX = 120_000;
const LOOK_MS = 1_000;

/** Have somebody confirm that a host's machine is off, so that its VMs may start elsewhere; return whether they have. */
export async function confirmOff({ ref, name_label: name, vms }: HostView, title = `Is the machine of ${name} off?`): Promise<boolean> {
  const text = { label: "How do you know?", value: "" };
  const those = vms.length ? `These VMs may then start on other hosts: ${vms.map((vm) => vm.name_label).join(", ")}. ` : "";
  const detail = `${those}If it still runs, its VMs would run twice, and damage their disks.`;
  const answer = await ask({ title, detail, verb: "It is off", text, isHarsh: true });
  if (answer) await onceDead(() => runTask("host.declare_dead", ref, answer.text));
  return answer !== null;
}

/** Do something as soon as the host's lease has ended. */
export async function onceDead(work: () => Promise<unknown>): Promise<void> {
  for (const end = Date.now() + LEASE_MS_MAX; ; await pause(LOOK_MS)) {
    try {
      return void (await work());
    } catch (error) {
      if (!(error instanceof Failure && error.code === "HOST_IS_LIVE") || Date.now() > end) throw error;
    }
  }
}

export type Places = Map<Ref, { host?: Ref; reason?: string }>;

const RESTART_PROBLEMS: Record<string, string> = {
  HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN: "The free memory is reserved for protected VMs, in case another host fails.",
  HOST_NOT_ENOUGH_FREE_MEMORY: "No host has enough free memory.",
  OPERATION_BLOCKED: "Its start is blocked, so high availability does not restart it. Remove start from its blocked operations.",
};

async function afterFailure(host: HostView): Promise<Places> {
  const vms = host.vms.map((vm) => vm.ref);
  const answer = await call<Record<Ref, { host?: Ref; reason?: string; error_code?: string; awaits_confirmation?: string }>>(
    "pool.ha_compute_vm_failover_plan",
    [host.ref],
    vms,
  );
  return new Map(
    Object.entries(answer).map(([vm, { host, reason, error_code, awaits_confirmation }]) => {
      const problem = RESTART_PROBLEMS[error_code ?? ""] ?? "No other host can run it. Select it, and ask why it is where it is.";
      const delay = awaits_confirmation ? ", but only after you declare its present host dead, which has no watchdog or working fence agent" : "";
      return [vm, { host, reason: host ? `${reason ?? ""}${delay}` : problem }];
    }),
  );
}

export async function afterEvacuation(host: HostView): Promise<Places> {
  const answer = await call<Record<Ref, string[]>>("host.retrieve_wlb_evacuate_recommendations", host.ref);
  return new Map(
    Object.entries(answer).map(([vm, [code = "", ...parameters]]) => {
      const goal = code === "WLB" && hosts.value.find((other) => other.uuid === parameters[0]);
      return [vm, goal ? { host: goal.ref, reason: parameters[1] } : { reason: explainCode(code, parameters) }];
    }),
  );
}

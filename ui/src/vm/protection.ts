// The kinds of protection that a VM has: high availability, a replica, a recent backup and deletion protection.

import { useQuery } from "../use-query";
import { computed, effect, signal } from "@preact/signals";
import type { Ref, Vm } from "../api/records";
import { callAt, sleep } from "../api/xenapi";
import { guests, route } from "../model/view";
import { lookUp } from "../untrusted";

const POLL_INTERVAL_MS = 3_000;
/** The leader's work grows with the number of VMs, and so does the interval. */
const POLL_DELAY_MS_PER_VM = 10;

export type Protections = Record<Ref, string[]>;

const moment = computed(() => route.value.moment ?? "");
let stopPolling: (() => void) | undefined;

/** The result of VM.get_protections, which is polled while a view shows it. Undefined until it is loaded. */
export const protections = signal<Protections | undefined>(undefined, {
  watched: () => {
    stopPolling = effect(() => {
      const controller = new AbortController();
      void poll(moment.value, controller.signal);
      return () => controller.abort();
    });
  },
  unwatched: () => stopPolling?.(),
});

async function poll(at: string, abortSignal: AbortSignal): Promise<void> {
  await sleep(0); // The effect must not depend on the signals that the call reads.
  for (let isFirst = true; !abortSignal.aborted && (isFirst || !at); isFirst = false) {
    if (isFirst || document.visibilityState === "visible") {
      const found = await (callAt(at, "VM.get_protections") as Promise<Protections>).catch(
        () => undefined,
      );
      const isNew = found && JSON.stringify(found) !== JSON.stringify(protections.peek());
      if (isNew && !abortSignal.aborted) protections.value = found;
    }
    await sleep(POLL_INTERVAL_MS + POLL_DELAY_MS_PER_VM * guests.peek().length);
  }
}

/** Return whether the pool refuses to delete a VM, and to delete or detach its disks. */
export const hasDeletionProtection = (vm: Vm): boolean =>
  Object.hasOwn(vm.blocked_operations, "destroy");

/** Return whether a VM is replicated to another host. False as soon as the replication has been stopped. */
export const isReplicatedToHost = ({ replication }: Vm) =>
  !["", "off", "ending"].includes(replication.state ?? "");

/** Return a VM's protection, as the leader has determined it. */
export function protectionOf(vm: Vm, known = protections.value) {
  const kinds = lookUp(known, vm.ref) ?? [];
  return {
    hasHa: kinds.includes("ha"),
    hasReplica: kinds.includes("replica"),
    hasRecentBackup: kinds.includes("backup"),
  };
}

/** Like `protectionOf`, but queries only this VM. Undefined until the result has arrived. */
export function useProtection(vm: Vm) {
  const known = useQuery(
    () => callAt(moment.peek(), "VM.get_protections", [vm.ref]) as Promise<Protections>,
    [vm.ref, vm.ha_restart_priority, moment.value],
    moment.value ? undefined : POLL_INTERVAL_MS,
  );
  return known && protectionOf(vm, known);
}

// Replicas of other pools' VMs, and pending failover requests.

import type { FailoverAction, Ref, Vm } from "../api/records";
import { call } from "../api/xenapi";
import { pool } from "../model/view";

/** Return whether a VM is a replica of a VM that runs in another pool. */
export const isRemoteReplica = (vm: Vm): boolean => !!vm.held_replica.source;

/** Return the names of the remote pools in which this pool has an account. */
export const remotePools = (): string[] =>
  (pool.value?.other_config["site-accounts"] ?? "").split(" ").filter(Boolean);

/**
 * Call VM.request_failover. The pool starts the failover within seconds. `replicaTime` selects a
 * replica other than the latest.
 */
export const requestFailover = (
  vm: Vm,
  action: FailoverAction,
  replicaTime: string,
): Promise<void> => call("VM.request_failover", vm.ref, action, replicaTime);

/** Return the times of the complete local replicas of another pool's VM, newest first. */
export function replicaTimes(vm: Vm, vms: ReadonlyMap<Ref, Vm>): string[] {
  return vm.snapshots
    .flatMap((ref) => vms.get(ref)?.held_replica ?? [])
    .filter(({ copied }) => copied)
    .sort((a, b) => Number(b.number ?? 0) - Number(a.number ?? 0))
    .map(({ snapshot_time }) => snapshot_time ?? "");
}

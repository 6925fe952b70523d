// Replicas of other pools' VMs, and pending failover requests. The pool exposes both as read-only keys of other_config.

import type { Ref, Vm } from "../api/records";
import { call } from "../api/xenapi";
import { pool } from "../model/view";

const SITE = "site-replica";
export const REPLICA_OF = "replica-of-pool";
export const FAILOVER_REQUEST = `${SITE}-wanted`;

/** Return whether a VM is a replica of a VM that runs in another pool. */
export const isRemoteReplica = (vm: Vm): boolean => REPLICA_OF in vm.other_config;

/** Return the names of the remote pools in which this pool has an account. */
export const remotePools = (): string[] =>
  (pool.value?.other_config["site-accounts"] ?? "").split(" ").filter(Boolean);

/**
 * Call VM.request_failover. The pool starts the failover within seconds. `request` is "planned-failover",
 * "unplanned-failover" or "test-failover", optionally followed by a space and the time of a replica other than the
 * latest.
 */
export const requestFailover = (vm: Vm, request: string): Promise<void> => {
  const [action, replicaTime = ""] = request.split(" ");
  return call<void>("VM.request_failover", vm.ref, action, replicaTime);
};

/** Return the times of the complete local replicas of another pool's VM, newest first. */
export function replicaTimes(vm: Vm, vms: ReadonlyMap<Ref, Vm>): string[] {
  const snapshots = vm.snapshots.flatMap((ref) => vms.get(ref) ?? []);
  const replicas = snapshots.filter(({ other_config: config }) => config[`${SITE}-snapshot`]);
  const number = ({ other_config: config }: Vm) => Number(config[`${SITE}-number`] ?? 0);
  return replicas
    .sort((a, b) => number(b) - number(a))
    .map(({ other_config: config }) => config[`${SITE}-moment`] ?? "");
}

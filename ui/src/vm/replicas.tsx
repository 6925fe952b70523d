// The status of a VM's replicas on other hosts and in other pools (age, size, next run), and failover to a replica.

import { signal, useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { pastRecords, records } from "../api/live";
import type { Vm } from "../api/records";
import { reportFailure, runTask } from "../api/tasks";
import { callAt, ApiError, call, NULL_REF } from "../api/xenapi";
import type { ProtectionEntry } from "../backups/coverage";
import { Card } from "../card";
import { Notice } from "../severity";
import { showDialog } from "../dialog";
import { formatCount, pluralize, formatBytes, formatDuration, linkTo, route } from "../model/view";
import { formatClock, formatInstant } from "../time";
import { isRemoteReplica } from "./site-replication";
import { isReplicatedToHost } from "./protection";

export interface ReplicaStatus {
  /** The location as it is displayed, for example "on host2" or "in pool rome". */
  location: string;
  isRemote?: boolean;
  /** The point in time that the replica represents. Undefined until the first replica exists. */
  moment?: Date;
  next?: Date;
  /** The replica's size, or the amount of data transferred. */
  size?: string;
  bytes?: number;
  /** The progress of the running replication, if any. */
  progress?: string;
  error: string;
  /** Which disks are raw and therefore copied in full on each run: the VM's ("own") or the replica's ("replica"). */
  fullCopySide?: string;
  isLate: boolean;
  /** The schedule has backups of the VM, but does not cover it. */
  isUnscheduled?: boolean;
}

const CLOCK_INTERVAL_MS = 5_000;
const now = signal(Date.now());
setInterval(() => (now.value = Date.now()), CLOCK_INTERVAL_MS);

const dateOf = (text?: string) => (text ? new Date(text) : undefined);

/**
 * Return the status of a VM's replication to another host and to another pool. Only active
 * replications have an entry, and a replica of another pool's VM has none for that pool.
 */
export const replicaStatuses = (vm: Vm): ReplicaStatus[] =>
  [
    isReplicatedToHost(vm) && vm.replication,
    !isRemoteReplica(vm) && vm.site_replication.state && vm.site_replication,
  ].flatMap((policy) => (policy ? [parseStatus(policy)] : []));

function parseStatus({
  pool,
  location: place,
  state,
  full_copy_side,
  progress,
  error = "",
  ...policy
}: Record<string, string>): ReplicaStatus {
  const task = records.task.value.get(policy.task ?? "");
  const percentage =
    task && task.progress > 0 && task.progress < 1 ? `${Math.round(100 * task.progress)} %` : "";
  const size = Number(policy.size)
    ? `${formatBytes(Number(policy.size))}${pool ? " sent" : ""}`
    : "";
  const location = pool ? `in pool ${pool}` : (place ?? "");
  return {
    location,
    isRemote: !!pool,
    moment: dateOf(policy.snapshot_time),
    next: dateOf(policy.next),
    size,
    bytes: Number(policy.size),
    progress: progress ?? percentage,
    error,
    isLate: state === "overdue",
    fullCopySide: full_copy_side,
  };
}

/**
 * After confirmation, start a VM from its newest replica that a host can access. Does not wait for
 * the failover; errors are shown in a banner.
 */
export async function confirmFailover(vm: Vm): Promise<void> {
  const name = vm.name_label;
  const detail =
    `The VM starts from its replica ${vm.replication.location}. ` +
    "Data written since the last replication is kept as a snapshot.";
  if (
    await showDialog({
      title: `Fail over ${name} to its replica`,
      detail,
      confirmLabel: "Fail over",
    })
  )
    reportFailure(`Fail over ${name}`, failOver(vm));
}

/**
 * Return whether a snapshot is a replica on another host. Its disks are not snapshots, unless it
 * stayed on the former host when the VM moved to its replica. It then has its own UUID in `replicates`.
 */
async function isReplica({ uuid, replicates, VBDs }: Vm): Promise<boolean> {
  if (!replicates || replicates === uuid) return !!replicates;
  // The web UI does not load the disks of snapshots in advance.
  for (const vbd of VBDs) {
    const vdi = await call("VBD.get_VDI", vbd);
    if (vdi !== NULL_REF && (await call("VDI.get_is_a_snapshot", vdi))) return false;
  }
  return true;
}

/**
 * Fail over to the newest replica that a host can access, and start the VM. An older replica
 * requires confirmation. Returns without a failover if the user declines. Throws NO_HOSTS_AVAILABLE
 * if no replica is accessible.
 */
async function failOver(vm: Vm): Promise<void> {
  const snapshots = vm.snapshots.flatMap((ref) => records.vm.value.get(ref) ?? []);
  const areReplicas = await Promise.all(snapshots.map(isReplica));
  const replicas = snapshots
    .filter((_, index) => areReplicas[index])
    .sort((a, b) => b.snapshot_time.localeCompare(a.snapshot_time));
  let lastError: unknown = new ApiError("NO_HOSTS_AVAILABLE", []);
  for (const { ref, name_label } of replicas) {
    const detail = `No host can access the newest replica. The failover would use the older replica ${name_label}.`;
    if (
      ref !== replicas[0]!.ref &&
      !(await showDialog({
        title: "Use older replica",
        detail,
        confirmLabel: "Fail over",
        isDestructive: true,
      }))
    )
      return;
    try {
      await runTask("VM.fail_over", ref);
    } catch (error) {
      if (!(error instanceof ApiError && error.code === "NO_HOSTS_AVAILABLE")) throw error;
      lastError = error;
      continue;
    }
    // A start can also fail with NO_HOSTS_AVAILABLE, for example for lack of memory. An older replica would not help.
    return start(vm);
  }
  throw lastError;
}

/** Start a VM. High availability may start a protected VM concurrently, so a power state error is ignored. */
async function start(vm: Vm): Promise<void> {
  try {
    await runTask("VM.start", vm.ref, false, false);
  } catch (error) {
    if (!(error instanceof ApiError && error.code === "VM_BAD_POWER_STATE")) throw error;
  }
}

function describeStatus({ location, moment, next, size, progress }: ReplicaStatus): string {
  if (!moment)
    return `${location}: none yet${progress ? `, initial sync in progress, ${progress}` : ""}`;
  const age = pastRecords.value
    ? `as of ${formatInstant(moment)}`
    : `${formatDuration(Math.max(1_000, now.value - moment.getTime()))} old`;
  const nextSync = progress
    ? `sync in progress, ${progress}`
    : next && !pastRecords.value
      ? next.getTime() > now.value
        ? `next sync at ${formatClock(next)}`
        : "next sync due"
      : "";
  return `${location}: ${[age, size, nextSync].filter(Boolean).join(", ")}`;
}

export const ReplicaSummary = ({ vm }: { vm: Vm }) => <StatusList replicas={replicaStatuses(vm)} />;

const StatusList = ({ replicas }: { replicas: ReplicaStatus[] }) => (
  <>
    {replicas.map((status) => (
      <span
        key={status.location}
        class={
          status.isLate || status.error || !(status.moment || status.progress)
            ? "replica attention"
            : "replica"
        }
      >
        {describeStatus(status)}
        {status.isUnscheduled && ", not scheduled"}
        {status.isLate && ", overdue"}
        {status.error && `. ${status.error}`}
        {status.fullCopySide &&
          ". Each sync starts with a full copy within the VM's SR, because its disks are raw"}
      </span>
    ))}
  </>
);

const ROWS_MAX = 5;
const POLL_INTERVAL_MS = 30_000;

const needsAttention = ({ is_current, is_unscheduled, is_overdue, error }: ProtectionEntry) =>
  is_unscheduled ? is_overdue === "true" : !is_current || !!error;

const groupOf = (entries: ProtectionEntry[]) =>
  entries.some(needsAttention)
    ? "unhealthy"
    : entries.every((entry) => entry.is_unscheduled)
      ? "unscheduled"
      : "healthy";

const toStatus = ({ location = "", error = "", ...entries }: ProtectionEntry): ReplicaStatus => ({
  location,
  error,
  moment: dateOf(entries.snapshot_time),
  next: dateOf(entries.next),
  size: entries.size && formatBytes(Number(entries.size)),
  isLate: entries.is_overdue === "true",
  isUnscheduled: !!entries.is_unscheduled,
});

/**
 * The replicas and backups of all VMs. VMs with a location that is overdue, has a problem or has no
 * restore point yet are listed; the others are collapsed. VMs without replication or backups are
 * only counted, and nothing is rendered if that applies to all.
 */
export function DataProtectionSummary() {
  const all = useSignal<ProtectionEntry[]>([]);
  const moment = route.value.moment ?? "";
  const pollCount = Math.floor(now.value / POLL_INTERVAL_MS);
  useEffect(() => {
    void (callAt(moment, "VM.get_all_protection_statuses") as Promise<ProtectionEntry[]>).then(
      (result) => (all.value = result),
      () => undefined,
    ); // the header reports a lost connection
  }, [moment, pollCount]);

  const entries = [
    ...Map.groupBy(
      all.value.filter((status) => status.location),
      (status) => status.uuid,
    ).values(),
  ];
  const { unhealthy = [], unscheduled = [], healthy = [] } = Object.groupBy(entries, groupOf);
  const unprotectedCount = all.value.filter((status) => !status.location).length;
  if (entries.length === 0) return null;
  return (
    <Card title="Replicas and backups" icon="backup">
      {unhealthy.length > 0 && (
        <Notice tone="warning">
          {pluralize(unhealthy.length, "VM")} without an up-to-date replica or backup
        </Notice>
      )}
      <VmList of={unhealthy} />
      {healthy.length > 0 && (
        <details>
          <summary>{pluralize(healthy.length, "VM")} up to date</summary>
          <VmList of={healthy} />
        </details>
      )}
      {unscheduled.length > 0 && (
        <details>
          <summary>{pluralize(unscheduled.length, "VM")} with backups, but in no schedule</summary>
          <VmList of={unscheduled} />
        </details>
      )}
      {unprotectedCount > 0 && (
        <p class="detail">
          {pluralize(unprotectedCount, "VM")} {unprotectedCount === 1 ? "has" : "have"} no replica
          or backup.
        </p>
      )}
    </Card>
  );
}

const VmList = ({ of }: { of: ProtectionEntry[][] }) => (
  <>
    <ul class="devices">
      {of.slice(0, ROWS_MAX).map((replicas) => (
        <li key={replicas[0]!.uuid}>
          <div>
            <a href={linkTo({ vm: replicas[0]!.uuid })}>{replicas[0]!.name_label}</a>
            <div class="detail">
              <StatusList replicas={replicas.map(toStatus)} />
            </div>
          </div>
        </li>
      ))}
    </ul>
    {of.length > ROWS_MAX && (
      <p class="detail">
        {formatCount(of.length - ROWS_MAX)} more are listed in{" "}
        <a href={linkTo({ view: "backups" })}>Backups</a> and{" "}
        <a href={linkTo({ view: "replicas" })}>Replicas</a>.
      </p>
    )}
  </>
);

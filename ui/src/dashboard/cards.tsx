// The lower part of the dashboard: hosts, busiest VMs, protection and tasks.

import type { FaultTolerance } from "../api/records";
import { pastRecords, records } from "../api/live";
import { Card, EmptyState } from "../card";
import { Icon } from "../icon";
import { HostTable } from "../host/host-table";
import { hasVmLoads, loadOf, loadOfVm } from "../model/load";
import { useNextRuns } from "../backups/next-run";
import { TaskRow, useRunningTasks } from "../tasks/running-tasks";
import {
  formatBytes,
  guests,
  hosts,
  isJoining,
  linkTo,
  memoryOf,
  pool,
  type HostView,
  runningVms,
} from "../model/view";
import { Meter } from "../severity";
import { formatMoment, formatWeekdayTime } from "../time";
import { isReplicatedToHost } from "../vm/protection";
import { Protection } from "./protection";
import { Boundary } from "../boundary";

const ROWS_MAX = 5;

export function Cards({ tolerance }: { tolerance?: FaultTolerance }) {
  return (
    <div class="dashboard-grid">
      <Boundary>
        <Hosts />
      </Boundary>
      <Boundary>
        <BusiestVms />
      </Boundary>
      <Boundary>
        <Protection tolerance={tolerance} />
      </Boundary>
      <Boundary>
        <Tasks />
      </Boundary>
    </div>
  );
}

/**
 * The first hosts, beginning with those that are not available or are degraded. In a larger pool,
 * the busiest follow, and joining hosts are last.
 */
function Hosts() {
  const rank = (host: HostView) =>
    isJoining(host) ? 2 : Number(host.live && !host.is_unresponsive && !host.isDegraded);
  const load = (host: HostView) =>
    hosts.value.length > ROWS_MAX ? Math.round(10 * (loadOf(host.uuid) ?? 0)) : 0; // rounded, so that rows rarely move
  const rows = hosts.value.toSorted((a, b) => rank(a) - rank(b) || load(b) - load(a));
  return (
    <Card
      title="Hosts"
      icon="host"
      class="double"
      aside={
        <a href={linkTo({ view: "hosts" })}>
          {rows.length > ROWS_MAX ? `All ${rows.length} hosts` : "VM placement"}
        </a>
      }
    >
      <HostTable rows={rows.slice(0, ROWS_MAX)} isSummary />
    </Card>
  );
}

/** The running VMs with the highest CPU usage, or with the most memory where their usage is not polled. */
function BusiestVms() {
  const isByLoad = hasVmLoads.value && !pastRecords.value;
  const running = runningVms.value.map((vm) => ({
    vm,
    value: isByLoad ? loadOfVm(vm) : memoryOf(vm),
  }));
  const top = running.sort((a, b) => (b.value ?? 0) - (a.value ?? 0)).slice(0, ROWS_MAX);
  return (
    <Card
      title={isByLoad ? "Busiest VMs (CPU)" : "Largest VMs"}
      icon="load"
      aside={
        <a href={linkTo({ view: "vms", order: `VMs.${isByLoad ? "CPU" : "Memory"}.descending` })}>
          All VMs
        </a>
      }
    >
      {top.length === 0 && <EmptyState icon="vm" title="No running VMs" />}
      <ol class="ranking">
        {top.map(({ vm, value }) => (
          <li key={vm.ref}>
            <a href={linkTo({ vm: vm.uuid })} title={vm.name_label}>
              {vm.name_label}
            </a>
            {isByLoad ? (
              <Meter fraction={value} />
            ) : (
              <Meter
                fraction={value! / (top[0]!.value || 1)}
                tone="info"
                text={formatBytes(value!)}
              />
            )}
          </li>
        ))}
      </ol>
    </Card>
  );
}

/** Return the next runs of backup schedules, snapshot schedules and replications, earliest first. */
function scheduledJobs(nextRuns: Map<string, Date>): { name: string; time: Date }[] {
  const replications = guests.value.flatMap((vm) => {
    const next = (isReplicatedToHost(vm) && vm.replication.next) || vm.site_replication.next;
    return next ? [{ name: `Replication of ${vm.name_label}`, time: new Date(next) }] : [];
  });
  const jobs = [
    ...Object.keys(pool.value?.backup_schedules ?? {}).map((name) => ({
      name: name ? `Backups: ${name}` : "Backups",
      time: nextRuns.get(name),
    })),
    ...[...records.vmss.value.values()].map((vmss) => ({
      name: `Snapshots: ${vmss.name_label}`,
      time: nextRuns.get(vmss.ref),
    })),
    ...replications,
  ];
  return jobs
    .flatMap(({ name, time }) => (time ? [{ name, time }] : []))
    .sort((a, b) => a.time.getTime() - b.time.getTime());
}

function Tasks() {
  const running = useRunningTasks();
  const nextRuns = useNextRuns();
  const scheduled = pastRecords.value
    ? []
    : scheduledJobs(nextRuns).slice(0, Math.max(1, ROWS_MAX - 1 - running.length));
  return (
    <Card
      title="Tasks and next jobs"
      icon="task"
      aside={<a href={linkTo({ view: "tasks" })}>All tasks</a>}
    >
      <ul>
        {running.slice(0, ROWS_MAX).map((task) => (
          <Boundary key={task.ref} as="li">
            <TaskRow task={task} />
          </Boundary>
        ))}
      </ul>
      <ul class="facts">
        {running.length === 0 && (
          <li class="detail">
            <Icon name="check" />
            No tasks are running
          </li>
        )}
        {running.length > ROWS_MAX && (
          <li class="detail">{running.length - ROWS_MAX} more tasks are running</li>
        )}
        {scheduled.map(({ name, time }, index) => (
          <li key={index}>
            <Icon name="clock" />
            <span class="grow">{name}</span>
            <time dateTime={time.toJSON()} title={formatMoment(time)}>
              {formatWeekdayTime(time)}
            </time>
          </li>
        ))}
        {scheduled.length === 0 && !pastRecords.value && (
          <li class="detail">
            <Icon name="clock" />
            No jobs are scheduled
          </li>
        )}
      </ul>
    </Card>
  );
}

// The CPU usage of hosts and VMs and the free memory of hosts, polled every few seconds while the browser tab is visible.

import { computed, effect, signal } from "@preact/signals";
import { currentRecords, pastRecords } from "../api/live";
import { fetchMetrics } from "../api/metrics";
import type { Vm } from "../api/records";
import { call, RETRY_DELAY_MS, sleep } from "../api/xenapi";
import { freeMemory, guests, hosts } from "./view";

const POLL_INTERVAL_MS = 5_000;
const SAMPLE_WINDOW_S = 20;
/** With more VMs than this, only host metrics are requested, because the response would be too large. */
const VMS_MAX = 1_000;

const loads = signal<ReadonlyMap<string, number>>(new Map());

/**
 * Return the CPU usage of a host or VM from 0 to 1, or undefined if it is unknown or the history is
 * shown.
 */
export function loadOf(uuid: string): number | undefined {
  return pastRecords.value ? undefined : loads.value.get(uuid);
}

export const sum = (values: number[]) => values.reduce((total, value) => total + value, 0);

/** Return the mean CPU usage of the hosts for which `usageOf` has a value, weighted by their numbers of CPUs. */
export function cpuUsage(usageOf: (uuid: string) => number | undefined): number | undefined {
  const known = hosts.value
    .map((host) => [usageOf(host.uuid), Number(host.cpu_info.cpu_count ?? 1)])
    .filter(([usage]) => usage !== undefined);
  return known.length
    ? sum(known.map(([usage, cpus]) => usage! * cpus!)) / sum(known.map(([, cpus]) => cpus!))
    : undefined;
}

/** Whether the CPU usage of VMs is polled, too. */
export const hasVmLoads = computed(() => guests.value.length <= VMS_MAX);

/**
 * Return a VM's CPU usage from 0 to 1. Undefined if it is unknown, the VM does not run, the history
 * is shown, or the pool has too many VMs for their metrics to be polled. In that last case, the
 * caller is not re-rendered on each poll.
 */
export const loadOfVm = (vm: Vm): number | undefined =>
  hasVmLoads.value && vm.power_state === "Running" ? loadOf(vm.uuid) : undefined;

/**
 * Poll the CPU usage for as long as the web UI is open. Polling pauses while the browser tab is
 * hidden. After a failed request, the previous values remain.
 */
export async function pollLoad(): Promise<never> {
  effect(
    () => void (currentRecords.host.value.size && currentRecords.vm.value && fetchFreeMemory()),
  );
  for (;;) {
    if (document.visibilityState === "visible") {
      if (currentRecords.host.peek().size) void fetchFreeMemory();
      const query = {
        start: `-${SAMPLE_WINDOW_S}`,
        host: "true",
        host_uuid: "all",
        vms: String(hasVmLoads.peek()),
      };
      const result = await fetchMetrics(query).catch(() => undefined);
      if (result) loads.value = latestLoads(result.series);
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
  }
}

let memoryRequests = 0;

/** Update `freeMemory`. The requests that arrive during one update share the next one. */
async function fetchFreeMemory(): Promise<void> {
  if (++memoryRequests > 1) return;
  while (memoryRequests > 0) {
    const served = memoryRequests;
    const free = await call("pool.get_free_memory").catch(() => ({}));
    if (JSON.stringify(free) !== JSON.stringify(freeMemory.peek())) freeMemory.value = free;
    await sleep(RETRY_DELAY_MS);
    memoryRequests -= served;
  }
}

function latestLoads(series: Map<string, (number | null)[]>): Map<string, number> {
  const result = new Map<string, number>();
  for (const [name, values] of series) {
    const [uuid = "", metric] = name.split(" ");
    const last = values.findLast((value) => value !== null);
    if (metric === "cpu_avg" && last !== undefined && last !== null)
      result.set(uuid, Math.min(1, last));
  }
  return result;
}

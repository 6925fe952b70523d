// Shuts down the whole pool in order, for example before a planned power outage: first the VMs, then the machines.

import { useSignal } from "@preact/signals";
import { pastRecords } from "../api/live";
import { isFullyLoaded, type Pool, type Vm } from "../api/records";
import { reportFailure, runTask, guardUnload } from "../api/tasks";
import { call, sleep } from "../api/xenapi";
import { RequirePermission } from "../require-permission";
import { showDialog } from "../dialog";
import { AffectedVms } from "../vm-list/affected-vms";
import { formatNames, pluralize, guests, hosts, pool } from "../model/view";

/** The time that the pool gives its tiebreakers to confirm a shutdown. */
const CONFIRMATION_TIMEOUT_MS = 30_000;
const POLL_INTERVAL_MS = 1_000;

/** The names of the machines that are not hosts, by UUID. */
type Tiebreakers = Map<string, string>;

const runningVms = (): Vm[] =>
  guests.value.filter((vm) => ["Running", "Paused"].includes(vm.power_state));

export function Shutdown() {
  const progress = useSignal("");
  const start = () =>
    reportFailure(
      "Shut down pool",
      confirmShutdown((text) => (progress.value = text)).finally(() => (progress.value = "")),
    );
  return (
    <RequirePermission method="host.shutdown">
      <button
        type="button"
        class="danger"
        disabled={
          !!pastRecords.value || !guests.value.every(isFullyLoaded) || progress.value !== ""
        }
        onClick={start}
      >
        Shut down pool…
      </button>
      {progress.value && (
        <span role="status" class="detail">
          {progress}
        </span>
      )}
    </RequirePermission>
  );
}

async function fetchTiebreakers(): Promise<Tiebreakers> {
  const machines = (await call("pool.get_machines", pool.value!.ref)) as Pool["machines"];
  return new Map(
    Object.entries(machines)
      .filter(([uuid]) => !hosts.value.some((host) => host.uuid === uuid))
      .map(([uuid, { name }]) => [uuid, name]),
  );
}

/** Ask the tiebreakers to power off after the hosts, and return the UUIDs of those that did not confirm in time. */
async function requestTiebreakerShutdown(): Promise<string[]> {
  await call("pool.shutdown_machines");
  for (const deadline = Date.now() + CONFIRMATION_TIMEOUT_MS; ; await sleep(POLL_INTERVAL_MS)) {
    const pending = Object.keys(await call("pool.get_machine_shutdowns", pool.value!.ref));
    if (pending.length === 0 || Date.now() > deadline) return pending;
  }
}

async function confirmShutdown(onProgress: (progress: string) => void): Promise<void> {
  const tiebreakers = await fetchTiebreakers();
  const detail = <ShutdownPreview vms={runningVms()} tiebreakers={[...tiebreakers.values()]} />;
  if (
    await showDialog({
      title: "Shut down pool",
      detail,
      confirmLabel: "Shut down",
      isDestructive: true,
    })
  )
    await guardUnload(shutDownAll(tiebreakers, onProgress));
}

/**
 * Shut down all running VMs, disable all live hosts, and request the shutdown of the tiebreakers
 * and then of the hosts, the leader last. If a VM fails to shut down, the error is thrown and no
 * host is affected. Nothing is shut down if a VM does not allow a clean shutdown.
 */
async function shutDownAll(
  tiebreakers: Tiebreakers,
  onProgress: (progress: string) => void,
): Promise<void> {
  const vms = runningVms();
  const blockers = vms.filter((vm) => !vm.allowed_operations.includes("clean_shutdown"));
  if (blockers.length > 0) {
    const detail =
      `These VMs cannot shut down now: ${formatNames(blockers)}. They are paused, busy, ` +
      "blocked or on an unreachable host. Resolve this or power them off, and try again.";
    return void (await showDialog({
      title: "Pool not shut down",
      detail,
      confirmLabel: "Close",
      isNotice: true,
    }));
  }
  onProgress("Shutting down VMs. Keep this browser tab open.");
  // If any VM fails to shut down, all machines stay on so that an administrator can investigate.
  await Promise.all(vms.map((vm) => runTask("VM.clean_shutdown", vm.ref)));
  onProgress("Shutting down machines. Keep this browser tab open.");
  // The leader goes last: it sends the commands to the others, and there is no leader once two masters are off.
  const live = hosts.value
    .filter((host) => host.live)
    .sort((a, b) => Number(a.isLeader) - Number(b.isLeader));
  for (const host of live) await call("host.disable", host.ref, true, true);
  const unconfirmed = (await requestTiebreakerShutdown()).map(
    (uuid) => tiebreakers.get(uuid) ?? uuid,
  );
  // The notice comes first, because the last call may get no response.
  if (unconfirmed.length > 0) {
    const detail = (
      <>
        Not all tiebreakers have confirmed the shutdown. After the hosts are off, run{" "}
        <code>sudo poweroff</code> on {unconfirmed.join(" and ")}.
      </>
    );
    void showDialog({
      title: "Manual shutdown required",
      detail,
      confirmLabel: "Close",
      isNotice: true,
    });
  }
  for (const host of live) await call("Async.host.shutdown", host.ref);
}

/** Describes the effect of the shutdown on the VMs, and names the tiebreakers. */
function ShutdownPreview({ vms, tiebreakers }: { vms: Vm[]; tiebreakers: string[] }) {
  return (
    <>
      <p class="attention">
        All hosts will be shut down. They cannot be powered on from the web UI.
      </p>
      <p>
        {vms.length === 0
          ? "No VMs are running."
          : `${pluralize(vms.length, "VM")} will be shut down first. If any VM fails to shut ` +
            "down, all hosts stay on. After the hosts are powered on again, these VMs must be started manually:"}
      </p>
      <AffectedVms vms={vms} />
      {tiebreakers.length > 0 && (
        <p>Tiebreakers power off about a minute after the hosts: {tiebreakers.join(", ")}.</p>
      )}
    </>
  );
}

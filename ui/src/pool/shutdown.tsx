// Shuts down the whole pool in order, for example before a planned power outage: first the VMs, then the machines.

import { useSignal } from "@preact/signals";
import { pastRecords } from "../api/live";
import { isFullyLoaded, type Pool, type Vm } from "../api/records";
import { reportFailure, runTask, guardUnload } from "../api/tasks";
import { call } from "../api/xenapi";
import { RequirePermission } from "../require-permission";
import { showDialog } from "../dialog";
import { AffectedVms } from "../vm-list/affected-vms";
import { formatNames, pluralize, guests, hosts, pool } from "../model/view";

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

/** Return the names of the machines that are not hosts. They have no agent, so the pool cannot shut them down. */
async function fetchTiebreakers(): Promise<string[]> {
  const machines = await call<Pool["machines"]>("pool.get_machines", pool.value!.ref);
  return Object.entries(machines)
    .filter(([uuid]) => !hosts.value.some((host) => host.uuid === uuid))
    .map(([, { name }]) => name);
}

async function confirmShutdown(onProgress: (progress: string) => void): Promise<void> {
  const detail = <ShutdownPreview vms={runningVms()} tiebreakers={await fetchTiebreakers()} />;
  if (
    await showDialog({
      title: "Shut down pool",
      detail,
      confirmLabel: "Shut down",
      isDestructive: true,
    })
  )
    await guardUnload(shutDownAll(onProgress));
}

/**
 * Shut down all running VMs, then disable all live hosts and request their shutdown, the
 * leader last. If a VM fails to shut down, the error is thrown and no host is affected. Machines
 * that are not hosts keep running. Nothing is shut down if a VM does not allow a clean shutdown.
 */
async function shutDownAll(onProgress: (progress: string) => void): Promise<void> {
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
  onProgress("Shutting down hosts.");
  // The leader goes last: it sends the commands to the others, and there is no leader once two masters are off.
  const live = hosts.value
    .filter((host) => host.live)
    .sort((a, b) => Number(a.isLeader) - Number(b.isLeader));
  for (const host of live) await call("host.disable", host.ref, true, true);
  for (const host of live) await call("Async.host.shutdown", host.ref);
}

/** Describes the effect of the shutdown on the VMs, and names the machines that stay on. */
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
        <p class="attention">
          The pool cannot shut down tiebreakers. After the hosts are off, run{" "}
          <code>sudo poweroff</code> on {tiebreakers.join(" and ")}.
        </p>
      )}
    </>
  );
}

// Failover and test failover for the replica of a VM that runs in another pool.

import { useSignal } from "@preact/signals";
import { pastRecords, records } from "../api/live";
import type { FailoverAction, Vm } from "../api/records";
import { reportFailure } from "../api/tasks";
import { RequirePermission } from "../require-permission";
import { showDialog } from "../dialog";
import { tryEach } from "../try-each";
import { pluralize } from "../model/view";
import { formatMoment } from "../time";
import { replicaTimes, requestFailover } from "./site-replication";

const formatReplicaTime = (moment: string) => formatMoment(new Date(moment));

/**
 * After confirmation, request the failover of each of `vms` to this pool, without waiting for it to
 * finish. The failover is planned unless the user selects an unplanned one in the dialog. `last` is
 * the time of the newest replica, for display, or "". `replicaTime` selects an older replica; ""
 * uses the newest.
 */
async function failOver(vms: Vm[], last: string, replicaTime = ""): Promise<void> {
  const source = vms[0]!.held_replica.source!;
  const name = vms.length === 1 ? vms[0]!.name_label : pluralize(vms.length, "VM");
  const detail = replicaTime ? (
    <>
      <p>
        The replica of {formatReplicaTime(replicaTime)} is used. Pool {source} shuts down the VM
        first. Later changes are kept as a replica.
      </p>
      <p>If {source} is down, make sure that the VM is no longer in use there.</p>
    </>
  ) : (
    <>
      <p>
        Pool {source} shuts down {vms.length === 1 ? "the VM" : "each VM"} and sends the remaining
        changes, so no data is lost.
      </p>
      <p>
        If {source} is down, the failover uses the latest replica
        {last && `, as of ${formatReplicaTime(last)}`}. Make sure that{" "}
        {vms.length === 1 ? "the VM is" : "the VMs are"} no longer in use there.
      </p>
    </>
  );
  const choice = { label: `Unplanned failover (${source} is down)`, value: false };
  const input = await showDialog({
    title: `Fail over ${name} to this pool`,
    detail,
    confirmLabel: "Fail over",
    choice,
  });
  if (!input) return;
  const action = input.choice ? "unplanned-failover" : "planned-failover";
  await tryEach("VMs not failed over", vms, (vm) => requestFailover(vm, action, replicaTime));
}

function describeRequest(action: FailoverAction, source: string): string {
  if (action === "test-failover") return "A test failover is in progress.";
  if (action === "unplanned-failover") return "The VM will start in this pool within seconds.";
  return (
    `The VM will start in this pool after ${source} has shut it down and sent the remaining ` +
    "changes. If it does not shut down, power it off there."
  );
}

export function SiteReplica({ vm }: { vm: Vm }) {
  const selected = useSignal("");
  const replicas = replicaTimes(vm, records.vm.value);
  const replicaTime = replicas.includes(selected.value) ? selected.value : (replicas[0] ?? "");
  const older = replicaTime === replicas[0] ? "" : replicaTime;
  const request = vm.failover_request.action;
  const name = vm.name_label;
  if (request) {
    return (
      <p role="status" class="detail">
        {describeRequest(request, vm.held_replica.source!)}
      </p>
    );
  }
  if (replicas.length === 0) return <p class="detail">The initial sync is in progress.</p>;
  return (
    <RequirePermission method="VM.request_failover">
      <div class="actions">
        <select
          aria-label={`Replica of ${name}`}
          value={replicaTime}
          onChange={(event) => (selected.value = event.currentTarget.value)}
        >
          {replicas.map((moment) => (
            <option key={moment} value={moment}>
              {formatReplicaTime(moment)}
            </option>
          ))}
        </select>
        <button
          type="button"
          disabled={!!pastRecords.value}
          aria-label={`Fail over ${name}`}
          onClick={() => reportFailure(`Fail over ${name}`, failOver([vm], replicaTime, older))}
        >
          Fail over…
        </button>
        <button
          type="button"
          disabled={!!pastRecords.value}
          aria-label={`Test failover of ${name}`}
          title="Boot a clone of this replica in an isolated network."
          onClick={() =>
            reportFailure(`Test failover of ${name}`, requestFailover(vm, "test-failover", older))
          }
        >
          Test failover
        </button>
      </div>
    </RequirePermission>
  );
}

/** A button that fails over `vms`, the replicas from one remote pool, to this pool after confirmation. */
export function FailoverAllButton({ vms }: { vms: Vm[] }) {
  return (
    <RequirePermission method="VM.request_failover">
      <button
        type="button"
        disabled={!!pastRecords.value}
        onClick={() => reportFailure("Fail over all", failOver(vms, ""))}
      >
        Fail over all {vms.length}…
      </button>
    </RequirePermission>
  );
}

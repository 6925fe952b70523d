// The replica of a VM that another pool runs: fails over to it, and tests that.

import { useSignal } from "@preact/signals";
import { past, records } from "../api/live";
import type { Vm } from "../api/records";
import { attempt } from "../api/tasks";
import { Allowed } from "../allowed";
import { ask } from "../ask";
import { counted } from "../pool/view";
import { formatMoment } from "../time";
import { replicasHere, REPLICA_OF, want, WANTED } from "./site-orders";

const inWords = (moment: string) => formatMoment(new Date(moment));

/** Ask whether to fail over VMs, and whether their pool is lost; the newest replica is `last`. */
async function failOver(vms: Vm[], last: string, made = ""): Promise<void> {
  const source = vms[0]!.other_config[REPLICA_OF]!;
  const name = vms.length === 1 ? vms[0]!.name_label : counted(vms.length, "VM");
  const detail = made ? (
    <>
      <p>As of {inWords(made)}. Pool {source} shuts it down first. What it has had since is kept as a replica.</p>
      <p>If {source} is lost, make sure that nobody uses it there any more.</p>
    </>
  ) : (
    <>
      <p>Pool {source} shuts {vms.length === 1 ? "it" : "each"} down and sends what is missing, so that nothing is lost.</p>
      <p>If {source} is lost, it goes on from the last replica{last && `, as of ${inWords(last)}`}. Make sure that nobody uses it there any more.</p>
    </>
  );
  const choice = { label: `${source} is lost`, value: false };
  const answer = await ask({ title: `Fail over ${name} to this pool?`, detail, verb: "Fail over", choice });
  if (!answer) return;
  for (const vm of vms) await want(vm, `${answer.choice ? "unplanned-failover" : "planned-failover"} ${made}`.trim());
}

function underWay(wanted: string, source: string): string {
  if (wanted.startsWith("test-failover")) return "A test failover is under way.";
  if (wanted.startsWith("unplanned-failover")) return "It starts here within seconds.";
  return `It starts here once ${source} has shut it down and sent the rest. If it does not shut down, power it off there.`;
}

export function SiteReplica({ vm }: { vm: Vm }) {
  const chosen = useSignal("");
  const replicas = replicasHere(vm, records.vm.value);
  const made = replicas.includes(chosen.value) ? chosen.value : (replicas[0] ?? "");
  const older = made === replicas[0] ? "" : made;
  const wanted = vm.other_config[WANTED];
  const name = vm.name_label;
  if (wanted) {
    return <p role="status" class="detail">{underWay(wanted, vm.other_config[REPLICA_OF]!)}</p>;
  }
  if (replicas.length === 0) return <p class="detail">The first replica is on its way.</p>;
  return (
    <Allowed to="VM.request_failover">
      <div class="actions">
        <select aria-label={`Replica of ${name}`} value={made} onChange={(event) => (chosen.value = event.currentTarget.value)}>
          {replicas.map((moment) => <option key={moment} value={moment}>{inWords(moment)}</option>)}
        </select>
        <button
          disabled={!!past.value}
          aria-label={`Fail over ${name}`}
          onClick={() => attempt(`Fail over ${name}`, failOver([vm], made, older))}
        >
          Fail over…
        </button>
        <button
          disabled={!!past.value}
          aria-label={`Test failover of ${name}`}
          title="Boots a clone of this replica in a network where nobody else is."
          onClick={() => attempt(`Test failover of ${name}`, want(vm, `test-failover ${older}`.trim()))}
        >
          Test failover
        </button>
      </div>
    </Allowed>
  );
}

/** Fails over all VMs that one pool runs. */
export function FailoverOfAll({ vms }: { vms: Vm[] }) {
  return (
    <Allowed to="VM.request_failover">
      <button disabled={!!past.value} onClick={() => attempt("Fail over all", failOver(vms, ""))}>Fail over all {vms.length}…</button>
    </Allowed>
  );
}

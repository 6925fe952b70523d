// One host: its load, what it is, and what would happen without it.

import { useEffect } from "preact/hooks";
import { past, records } from "../api/live";
import { may, refusal } from "../api/role";
import { attempt, run, runNow } from "../api/tasks";
import { Charts } from "../charts/charts";
import { Story } from "../history/story";
import { Why } from "../history/why";
import { Allowed } from "../allowed";
import { Facts, Panel, type Tab } from "../panel";
import { statusOf } from "../pool/unresponsive";
import { change, counted, formatBytes, nameOf, namesIn, pool, type HostView } from "../pool/view";
import { Console } from "../vm/console";
import { Machine } from "./machine";
import { confirmOff, plan, planFor, WAYS_OUT, type Plan } from "./plan";
import { Leaving, Removal } from "./removal";

/** Of the VMs that would go to the same host. */
const NAMED_MAX = 20;

const TABS: Record<string, Tab<{ host: HostView }>> = {
  "": { label: "Overview", Content: Overview },
  machine: { label: "Machine", Content: Machine },
  console: { label: "Console", Content: HostConsole },
  history: { label: "History", Content: ({ host }) => <Story wanted={{ ref: host.ref }} /> },
};

export function HostPanel({ host }: { host: HostView }) {
  useEffect(() => () => void (plan.value = null), []);
  return (
    <Panel
      name={host.name_label}
      state={null}
      status={[statusOf(host) ? `It is ${statusOf(host)}` : "Available", host.isMaster && "leads the pool", counted(host.vms.length, "VM")].filter(Boolean).join(", ")}
      actions={<Actions host={host} />}
      tabs={TABS}
      of={{ host }}
      at={{ host: host.uuid }}
    />
  );
}

function Actions({ host }: { host: HostView }) {
  const name = host.name_label;
  // It is shown in the first tab.
  const planThere = (kind: Plan["kind"]) => (change({ tab: "" }), void planFor(kind, host));
  const isLeaving = Object.values(host.current_operations).includes("evacuate");
  return (
    <>
      <button onClick={() => planThere("failure")}>What if it failed?</button>
      <Allowed to="host.disable">
        {host.live && Object.entries(WAYS_OUT).map(([kind, { label }]) => (
          <button key={kind} onClick={() => planThere(kind as Plan["kind"])}>{label}…</button>
        ))}
        {host.enabled ? (
          <button onClick={() => void runNow(`Disable ${name}`, "host.disable", host.ref)}>Take no new VMs</button>
        ) : (
          <button
            disabled={isLeaving}
            title={isLeaving ? "Its VMs are still leaving." : ""}
            onClick={() => void runNow(`Enable ${name}`, "host.enable", host.ref)}
          >
            Take VMs again
          </button>
        )}
        {(!host.live || host.is_unresponsive) && (
          <button class="harsh" onClick={() => attempt(`Confirm that ${name} is off`, confirmOff(host))}>Its machine is off…</button>
        )}
        <button class="harsh" onClick={() => planThere("removal")}>Remove…</button>
      </Allowed>
    </>
  );
}

/** The machine's own, for what can only be done there. */
function HostConsole({ host }: { host: HostView }) {
  const domain = [...records.vm.value.values()].find((vm) => vm.is_control_domain && vm.resident_on === host.ref);
  if (!may("http/connect_console/host_console")) return <p>{refusal("http/connect_console/host_console")}</p>;
  if (!domain || !host.live) return <p>The machine does not answer.</p>;
  return (
    <>
      <p class="detail">Log in as a user of the machine who has a password there.</p>
      <Console vm={domain} />
    </>
  );
}

function Overview({ host }: { host: HostView }) {
  const facts = {
    Address: host.address,
    Processors: [host.cpu_info.cpu_count, host.cpu_info.modelname].filter(Boolean).join(" × "),
    Memory: formatBytes(host.memoryTotal),
    UUID: host.uuid,
  };
  return (
    <>
      <Leaving host={host} />
      {!past.value && plan.value?.host === host.ref && <Outcome host={host} plan={plan.value} />}
      <Why of={host.ref} shown={`${host.enabled} ${host.live} ${host.software_version.vmpool} ${pool.value?.software_update.version}`} />
      {!past.value && host.live && <Charts kind="host" uuid={host.uuid} />}
      <Facts facts={facts} />
    </>
  );
}

function Outcome({ host, plan: shown }: { host: HostView; plan: Plan }) {
  const { kind, moves, reasons, left } = shown;
  const name = host.name_label;
  const isRemoval = kind === "removal";
  const wayOut = kind === "failure" || isRemoval ? undefined : WAYS_OUT[kind];
  const isLost = kind === "failure" || !host.live;
  const unprotected = host.vms.filter((vm) => vm.ha_restart_priority !== "restart");
  return (
    <section class="outcome" aria-label={isRemoval ? `Remove ${name}` : wayOut ? `${wayOut.label} ${name}` : `If ${name} failed`}>
      <h3>{host.vms.length === 0 ? "No VM runs on it" : !isLost ? "Its VMs would migrate here" : host.live ? `If ${name} failed, its VMs could start here` : "Its VMs could start here"}</h3>
      <dl class="facts">
        {[...moves].map(([goal, vms]) => (
          <div key={goal}>
            <dt>{nameOf(goal)}</dt>
            <dd>
              {[...Map.groupBy(vms, (vm) => reasons.get(vm.ref))].map(([reason, vms]) => (
                <p key={reason}>
                  {namesIn(vms, NAMED_MAX)} <span class="detail">{reason}</span>
                </p>
              ))}
            </dd>
          </div>
        ))}
        {[...Map.groupBy(left, ({ reason }) => reason)].map(([reason, vms]) => (
          <div key={reason} class="problem">
            <dt>nowhere</dt>
            <dd>
              {namesIn(vms.map(({ vm }) => vm), NAMED_MAX)}: {reason}
            </dd>
          </div>
        ))}
      </dl>
      {isLost && unprotected.length > 0 && (
        <p class="detail">
          {pool.value?.ha_enabled
            ? `Not restarted by themselves: ${namesIn(unprotected)}.`
            : "High availability is off, so that somebody would have to start them."}
        </p>
      )}
      {wayOut && (
        <button
          class="primary"
          disabled={left.length > 0}
          title={left.length > 0 ? "Some VMs cannot leave." : ""}
          onClick={() => {
            plan.value = null;
            void run(`${wayOut.label} ${host.name_label}`, wayOut.message, host.ref, ...wayOut.parameters);
          }}
        >
          {wayOut.label} now
        </button>
      )}
      {isRemoval && <Removal host={host} plan={shown} />}
    </section>
  );
}

// The host panel: status, performance, actions, and the preview of a failure or evacuation.

import { useLayoutEffect } from "preact/hooks";
import { pastRecords, records } from "../api/live";
import { isPermitted, permissionError } from "../api/role";
import { reportFailure, callAndReport, runTaskOn } from "../api/tasks";
import { silenceAction } from "../alerts/silence";
import { Charts } from "../charts/charts";
import { ObjectHistory } from "../history/object-history";
import { Explanation } from "../history/explanation";
import { PropertyList, Panel, type Tab } from "../panel";
import {
  updateRoute,
  linkTo,
  pluralize,
  formatBytes,
  formatCount,
  nameOf,
  formatNames,
  pool,
  type HostView,
  freeMemoryOf,
} from "../model/view";
import { Console } from "../vm/console";
import { ForecastTimes } from "./forecast";
import { stateOf } from "./host-status";
import { LocalDiskPlan } from "./local-disks";
import { PciTab } from "./pci";
import {
  CHANGES_OFFERED_MAX,
  confirmChange,
  confirmFence,
  confirmHypervisorRestart,
} from "./recovery";
import { LogsTab } from "./logs";
import { SystemTab } from "./system";
import { confirmDeclareDead, computePlan, EVACUATION_ACTIONS } from "./plan";
import { RemovalProgress, Removal } from "./removal";
import { Modal } from "../form-dialog";
import { IconButton, type IconName } from "../icon";
import { ActionBar, offered, type ObjectAction } from "../object-actions";
import { plan, type Plan } from "./shown-plan";

/** The maximum number of VM names in one list. */
const LISTED_NAMES_MAX = 20;

export const TABS: Record<string, Tab<{ host: HostView }>> = {
  "": { label: "Overview", Content: Overview },
  machine: { label: "System", Content: SystemTab },
  logs: { label: "Logs", Content: LogsTab },
  pci: { label: "PCI", Content: PciTab },
  console: { label: "Console", Content: HostConsole },
  history: { label: "History", Content: ({ host }) => <ObjectHistory object={host.ref} /> },
};

export function HostPanel({ host }: { host: HostView }) {
  useLayoutEffect(
    () => () => {
      plan.value = null;
    },
    [],
  );
  const isImpaired = host.is_unresponsive || host.isDegraded;
  return (
    <Panel
      name={host.name_label}
      icon="host"
      state={
        <span
          class={`state ${!host.live ? "halted" : isImpaired ? "unknown" : host.enabled ? "running" : "paused"}`}
        />
      }
      status={[
        stateOf(host) === "available" ? "Available" : `Status: ${stateOf(host)}`,
        host.isLeader && "pool leader",
        pluralize(host.vms.length, "VM"),
      ]
        .filter(Boolean)
        .join(", ")}
      actions={<ActionBar actions={hostActions(host)} />}
      tabs={TABS}
      of={{ host }}
      at={{ host: host.uuid }}
    />
  );
}

/** Return the actions of a host's panel. Those that show a plan require the panel to be open. */
export function hostActions(host: HostView): ObjectAction[] {
  const { name_label: name, ref, live, enabled } = host;
  // The plan is shown on the Overview tab.
  const showPlan = (kind: Plan["kind"]) => () => {
    updateRoute({ tab: "" });
    return computePlan(kind, host);
  };
  const evacuation = (kind: keyof typeof EVACUATION_ACTIONS, icon: IconName, isButton = false) =>
    live && { label: `${EVACUATION_ACTIONS[kind].label}…`, icon, run: showPlan(kind), isButton };
  const isEvacuating = Object.values(host.current_operations).includes("evacuate");
  const changes = offered<ObjectAction>([
    !enabled && {
      label: "Enable",
      icon: "start",
      style: "primary",
      isButton: true,
      blocker: isEvacuating ? "The host is still being evacuated." : "",
      run: () => callAndReport(`Enable ${name}`, "host.enable", ref),
    },
    evacuation("evacuate", "replica", true),
    enabled && {
      label: "Disable",
      icon: "pause",
      hint: "Prevent new VMs from starting on this host. Running VMs keep running.",
      run: () => callAndReport(`Disable ${name}`, "host.disable", ref),
    },
    evacuation("reboot", "reboot"),
    evacuation("shutdown", "power"),
    silenceAction("host", host),
    ...recoveryActions(host),
    { label: "Remove…", icon: "delete", style: "danger", run: showPlan("removal") },
  ]);
  const denial = permissionError("host.disable");
  return [
    {
      label: "Preview failover",
      icon: "protection",
      hint: "Show where the VMs would restart if this host failed. Nothing is changed.",
      run: showPlan("failure"),
    },
    ...changes.map((action) => ({ ...action, blocker: denial || action.blocker })),
  ];
}

const recoveryActions = (host: HostView) =>
  offered<ObjectAction>([
    (!host.live || host.is_unresponsive) && {
      label: "Declare dead…",
      icon: "critical",
      style: "danger",
      isButton: true,
      run: () => reportFailure(`Declare ${host.name_label} dead`, confirmDeclareDead(host)),
    },
    ...host.problems
      .filter(({ dependency }) => dependency === "network")
      .slice(0, CHANGES_OFFERED_MAX)
      .map(
        (condition): ObjectAction => ({
          label: `Accept change of ${condition.subject}…`,
          icon: "network",
          hint: "For a bridge or an uplink that was removed on purpose.",
          run: () => confirmChange(host, condition),
        }),
      ),
    host.live && {
      label: "Restart libvirtd…",
      icon: "reboot",
      hint: "End the operations that are stuck on this host. Its VMs keep running.",
      run: () => confirmHypervisorRestart(host),
    },
    host.live && {
      label: "Fence…",
      icon: "power",
      style: "danger",
      hint: "The last resort for stuck operations. It stops VMs.",
      run: () => confirmFence(host),
    },
  ]);

/**
 * The console of the machine itself, for tasks that require a local login. A notice replaces it if
 * the user lacks the permission, or if the host is not live or has no control domain.
 */
function HostConsole({ host }: { host: HostView }) {
  const domain = [...records.vm.value.values()].find(
    (vm) => vm.is_control_domain && vm.resident_on === host.ref,
  );
  if (!isPermitted("http/connect_console/host_console"))
    return <p>{permissionError("http/connect_console/host_console")}</p>;
  if (!domain || !host.live) return <p>The host is not responding.</p>;
  return (
    <>
      <p class="detail">Log in with a local account on this host.</p>
      <Console vm={domain} />
    </>
  );
}

/** Links to the first LISTED_NAMES_MAX VMs of a host, and to the VM table if there are more. */
function VmLinks({ host }: { host: HostView }) {
  return (
    <>
      {host.vms.slice(0, LISTED_NAMES_MAX).map((vm, index) => (
        <span key={vm.ref}>
          {index > 0 && ", "}
          <a href={linkTo({ vm: vm.uuid })}>{vm.name_label}</a>
        </span>
      ))}
      {host.vms.length > LISTED_NAMES_MAX && (
        <>
          ,{" "}
          <a href={linkTo({ view: "vms", search: host.name_label })}>
            {formatCount(host.vms.length - LISTED_NAMES_MAX)} more…
          </a>
        </>
      )}
    </>
  );
}

function Overview({ host }: { host: HostView }) {
  const facts = {
    Address: host.address,
    CPUs: host.cpu_info.cpu_count,
    Memory:
      host.memoryTotal > 0 && `${formatBytes(host.memoryUsed)} of ${formatBytes(host.memoryTotal)}`,
  };
  return (
    <>
      <dl class="key-facts host-facts">
        {Object.entries(facts).map(([name, value]) => (
          <div key={name}>
            <dt>{name}</dt>
            <dd>{value || "–"}</dd>
          </div>
        ))}
      </dl>
      <RemovalProgress host={host} />
      {!pastRecords.value && plan.value?.host === host.ref && (
        <PlanPreview host={host} plan={plan.value} />
      )}
      <Explanation
        of={host.ref}
        stateKey={`${host.enabled} ${host.live} ${host.software_version.vmpool} ${pool.value?.software_update.version}`}
      />
      {!pastRecords.value && <Charts kind="host" uuid={host.uuid} host={host.ref} />}
      <PropertyList
        properties={{
          VMs: host.vms.length > 0 && <VmLinks host={host} />,
          "Free memory": host.live && formatBytes(freeMemoryOf(host)),
          "Allocatable memory":
            host.memoryTotal > 0 &&
            formatBytes(Math.max(0, host.memoryTotal - host.memory_overhead)),
          "Host reserve": host.memory_overhead > 0 && (
            <>
              {formatBytes(host.memory_overhead - host.memory_unmanaged)}
              <div class="detail">
                To change it, set <code>memory_reserve_mib</code> in the host's{" "}
                <code>/etc/vmpool/agent.toml</code>, and restart its agent.
              </div>
            </>
          ),
          "Unmanaged memory": host.memory_unmanaged > 0 && formatBytes(host.memory_unmanaged),
          "CPU model": host.cpu_info.modelname,
          UUID: host.uuid,
        }}
      />
    </>
  );
}

/** A failover preview is shown in the panel. Any other plan precedes a change, and is confirmed in a dialog. */
function PlanPreview({ host, plan: shown }: { host: HostView; plan: Plan }) {
  const { kind, unplaced, disks } = shown;
  const name = host.name_label;
  const close = () => {
    plan.value = null;
  };
  if (kind === "failure") {
    return (
      <section class="plan" aria-label={`Failover preview for ${name}`}>
        <IconButton icon="close" label="Hide the preview" onClick={close} />
        <Moves host={host} plan={shown} />
        <ForecastTimes host={host} />
      </section>
    );
  }
  const action = kind === "removal" ? undefined : EVACUATION_ACTIONS[kind];
  const title = `${action?.label ?? "Remove"} ${name}`;
  const cancel = (
    <button type="button" onClick={close}>
      Cancel
    </button>
  );
  return (
    <Modal title={title} isConfirmation onClose={close}>
      <section class="stack" aria-label={title}>
        {action ? (
          <>
            <p>{action.description}</p>
            <Moves host={host} plan={shown} />
            <LocalDiskPlan host={host} plan={shown} />
            <div class="buttons">
              {cancel}
              <button
                type="button"
                class="primary"
                disabled={unplaced.length > 0 || disks.obstacle !== ""}
                title={unplaced.length > 0 ? "Some VMs cannot be migrated." : ""}
                onClick={() => {
                  close();
                  void reportFailure(title, runTaskOn(host.ref, action, ...disks.parameter));
                }}
              >
                {action.label} now
              </button>
            </div>
          </>
        ) : (
          <Removal host={host} plan={shown} cancel={cancel}>
            <Moves host={host} plan={shown} />
            <LocalDiskPlan host={host} plan={shown} />
          </Removal>
        )}
      </section>
    </Modal>
  );
}

/** The destinations of a host's VMs. */
function Moves({ host, plan: { kind, moves, reasons, unplaced } }: { host: HostView; plan: Plan }) {
  const name = host.name_label;
  const isDown = kind === "failure" || !host.live;
  const unprotected = host.vms.filter((vm) => vm.ha_restart_priority !== "restart");
  return (
    <div class="moves">
      <h3>
        {host.vms.length === 0
          ? "No running VMs"
          : !isDown
            ? "Migration plan"
            : host.live
              ? `Failover plan for ${name}`
              : "Restart plan"}
      </h3>
      <dl class="properties">
        {[...moves].map(([destination, vms]) => (
          <div key={destination}>
            <dt>To {nameOf(destination)}</dt>
            <dd>
              {[...Map.groupBy(vms, (vm) => reasons.get(vm.ref))].map(([reason, vms]) => (
                <p key={reason}>
                  {formatNames(vms, LISTED_NAMES_MAX)}{" "}
                  {reason && <span class="detail">({reason})</span>}
                </p>
              ))}
            </dd>
          </div>
        ))}
        {[...Map.groupBy(unplaced, ({ reason }) => reason)].map(([reason, vms]) => (
          <div key={reason} class="problem">
            <dt>No destination</dt>
            <dd>
              {formatNames(
                vms.map(({ vm }) => vm),
                LISTED_NAMES_MAX,
              )}
              : {reason}
            </dd>
          </div>
        ))}
      </dl>
      {isDown && unprotected.length > 0 && (
        <p class="detail">
          {pool.value?.ha_enabled
            ? `Not restarted automatically: ${formatNames(unprotected)}.`
            : "High availability is disabled, so the VMs would have to be started manually."}
        </p>
      )}
    </div>
  );
}

// The Pool view: general properties, high availability, software, settings, masters and notifications.

import { useFaultTolerance } from "./fault-tolerance";
import { useEffect } from "preact/hooks";
import { watchDetails, pastRecords, records } from "../api/live";
import type { FaultTolerance, Master } from "../api/records";
import { isPermitted } from "../api/role";
import { reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { RequirePermission } from "../require-permission";
import { useQuery } from "../use-query";
import { Explanation } from "../history/explanation";
import { Notifications } from "../alerts/notifications";
import { GeneralSettings } from "./general-settings";
import { EditTimeZone, TimeZone } from "./time-zone";
import { removeMasterOnlyMachine } from "../host/removal";
import { rename } from "../rename";
import { HighAvailability } from "./high-availability";
import { EditHttpProxy } from "./http-proxy";
import { Shutdown } from "./shutdown";
import { Software } from "./software";
import { hosts, pool } from "../model/view";
import { DataProtectionSummary } from "../vm/replicas";
import { PropertyList } from "../panel";
import { Badge } from "../severity";
import { Card } from "../card";
import { lookUp } from "../untrusted";
import { Boundary } from "../boundary";

const POLL_INTERVAL_MS = 10_000;
const MASTER_STATE_LABELS: Record<string, string> = { leads: "leader", follows: "standby" };

export function PoolSettings() {
  const masters =
    useQuery(
      () => call("pool.get_masters") as Promise<Record<string, Master>>,
      [],
      POLL_INTERVAL_MS,
    ) ?? {};
  const tolerance = useFaultTolerance();
  useEffect(watchDetails, []);
  return (
    <div class="card-grid">
      <div class="stack">
        <Boundary>
          <General />
        </Boundary>
        <Boundary>
          <HighAvailability tolerance={tolerance} />
        </Boundary>
        <Boundary>
          <DataProtectionSummary />
        </Boundary>
      </div>
      <div class="stack">
        <Boundary>
          <Masters masters={masters} tolerance={tolerance} />
        </Boundary>
        <Boundary>
          <Software masters={masters} />
        </Boundary>
        {isPermitted("pool.set_alert_secrets") && (
          <Boundary>
            <Notifications />
          </Boundary>
        )}
        <Boundary>
          <GeneralSettings />
        </Boundary>
      </div>
    </div>
  );
}

function General() {
  return (
    <Card title="General" icon="info">
      <PropertyList
        properties={{
          Name: pool.value?.name_label || <span class="detail">Not set</span>,
          "Time zone": <TimeZone />,
          "HTTP proxy": pool.value?.http_proxy?.url,
          UUID: pool.value?.uuid,
        }}
      />
      <div class="actions">
        <RequirePermission method="pool.set_name_label">
          <button
            type="button"
            disabled={!!pastRecords.value}
            onClick={() => void rename("pool", pool.value!)}
          >
            Rename…
          </button>
        </RequirePermission>
        <EditTimeZone />
        <EditHttpProxy />
        <Shutdown />
      </div>
    </Card>
  );
}

/** Return the number of alerts about masters. A new alert may mean a new state, so the explanation is fetched again. */
const masterAlertCount = () =>
  [...records.message.value.values()].filter(({ name }) => name.startsWith("MASTER_")).length;

/**
 * The Remove button for a machine that runs only a master. It is disabled while the pool needs the
 * machine. Renders nothing for a machine that did not join with a token, or for a host, which is
 * removed in the host panel.
 */
function RemoveMasterButton({ name }: { name: string }) {
  const [uuid, machine] =
    Object.entries(pool.value?.machines ?? {}).find(([, machine]) => machine.name === name) ?? [];
  if (!uuid || hosts.value.some((host) => host.uuid === uuid)) return null;
  return (
    <RequirePermission method="pool.eject_machine">
      <button
        type="button"
        class="danger"
        aria-label={`Remove ${name}`}
        disabled={!!pastRecords.value || machine!.needed !== ""}
        title={machine!.needed}
        onClick={() => reportFailure(`Remove ${name}`, removeMasterOnlyMachine(uuid, name))}
      >
        Remove…
      </button>
    </RequirePermission>
  );
}

function Masters({
  masters,
  tolerance,
}: {
  masters: Record<string, Master>;
  tolerance?: FaultTolerance;
}) {
  const unreachable = Object.entries(masters)
    .filter(([, { state }]) => state === "unreachable")
    .map(([name]) => name);
  const machines = Object.values(pool.value?.machines ?? {});
  const removed =
    machines.length > 0
      ? unreachable.filter((name) => !machines.some((machine) => machine.name === name))
      : [];
  return (
    <Card title="Masters" icon="host">
      <p class={tolerance?.quorum_level === "warning" ? "attention" : "detail"} role="status">
        {tolerance?.quorum}
      </p>
      {pool.value && (
        <Explanation
          of={pool.value.ref}
          stateKey={`${masterAlertCount()} ${hosts.value.map(({ live }) => live).join()}`}
          topics={["master", ...unreachable.map((name) => `host_unavailable:${name}`)]}
        />
      )}
      <ul class="devices">
        {Object.entries(masters).map(([name, { address, state, error }]) => (
          <li key={name}>
            <span>
              {name} <span class="detail">{address}</span>
            </span>
            {error && !removed.includes(name) ? (
              <span class="attention">{error}</span>
            ) : (
              <Badge
                tone={state === "leader" ? "info" : state === "unreachable" ? "warning" : undefined}
              >
                {removed.includes(name) ? "removed" : (lookUp(MASTER_STATE_LABELS, state) ?? state)}
              </Badge>
            )}
            <RemoveMasterButton name={name} />
          </li>
        ))}
      </ul>
    </Card>
  );
}

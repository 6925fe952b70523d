// The High availability card: its state, the protected VMs, and the number of host failures to tolerate.

import { protectVm } from "../vm/changes";
import { Changes } from "../api/changes";
import { TextWithCode } from "../text-with-code";
import { useSignal } from "@preact/signals";
import { pastRecords } from "../api/live";
import type { FaultTolerance, Pool, Vm } from "../api/records";
import { reportFailure, runTask } from "../api/tasks";
import { call } from "../api/xenapi";
import { RequirePermission } from "../require-permission";
import { useQuery } from "../use-query";
import { showDialog } from "../dialog";
import { tryEach } from "../try-each";
import { Explanation } from "../history/explanation";
import { EditForm, Select, type FormValues, type Option } from "../form";
import { FormDialog } from "../form-dialog";
import { Icon } from "../icon";
import { Menu } from "../menu";
import { NumberField } from "../number-field";
import { formatMoment } from "../time";
import { AffectedVms } from "../vm-list/affected-vms";
import { formatCount, protectableGuests, hosts, pool, parseTime } from "../model/view";
import { Card } from "../card";
import { Badge, Notice } from "../severity";

const PAUSE_DURATION_S = 3_600;
const QUORUM_POLL_INTERVAL_MS = 10_000;
/** The same values as in shared/settings/ha_timeout.py. */
const TIMEOUT_S = { default: 60, min: 10, max: 600 };

export function HighAvailability({ tolerance }: { tolerance?: FaultTolerance }) {
  if (!pool.value) return null;
  const {
    ref,
    ha_enabled: isEnabled,
    ha_host_failures_to_tolerate: tolerated,
    ha_overcommitted,
    ha_paused_until,
  } = pool.value;
  const isPaused = parseTime(ha_paused_until).getTime() > Date.now();
  const vms = protectableGuests.value;
  const unprotected = vms.filter((vm) => vm.ha_restart_priority !== "restart");
  const facts = {
    "Protected VMs": `${formatCount(vms.length - unprotected.length)} of ${formatCount(vms.length)}`,
    ...(isEnabled && {
      "Failures to tolerate": String(tolerated),
      ...(tolerance?.host_failures && { "Tolerated now": tolerance.host_failures }),
      Timeout: `${timeoutOf(pool.value)} s`,
    }),
  };
  const problem = describeProblem(pool.value);
  const badge = (
    <Badge tone={isEnabled && !isPaused ? "good" : "warning"}>
      {!isEnabled ? "disabled" : isPaused ? "paused" : "enabled"}
    </Badge>
  );

  return (
    <Card
      title="High availability"
      icon="protection"
      aside={
        <>
          {badge}
          <RequirePermission method="pool.enable_ha">
            <HaActions pool={pool.value} isPaused={isPaused} unprotected={unprotected} />
          </RequirePermission>
        </>
      }
    >
      <p class="detail">Restarts protected VMs on another host if their host fails.</p>
      <dl class="key-facts">
        {Object.entries(facts).map(([name, value]) => (
          <div key={name}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </div>
        ))}
      </dl>
      {problem && <Notice tone={isEnabled ? "warning" : "info"}>{problem}</Notice>}
      {!problem && isEnabled && tolerance && (
        <Notice tone={tolerance.failover_level} role="status">
          <TextWithCode text={tolerance.failover} />
        </Notice>
      )}
      <Explanation
        of={ref}
        stateKey={[
          isEnabled,
          ha_overcommitted,
          ha_paused_until,
          hosts.value.map(({ live, enabled }) => live && enabled),
        ].join(" ")}
        topics={["high_availability"]}
      />
    </Card>
  );
}

/** The button that enables or configures high availability, and a menu with all other actions. */
function HaActions({
  pool,
  isPaused,
  unprotected,
}: {
  pool: Pool;
  isPaused: boolean;
  unprotected: Vm[];
}) {
  const isEnabled = pool.ha_enabled;
  return (
    <div class="row">
      <FormDialog
        label={isEnabled ? "Configure" : "Enable"}
        title="High availability"
        isPrimary={!isEnabled}
        method="pool.enable_ha"
      >
        {(close) => <HaForm pool={pool} onDone={close} />}
      </FormDialog>
      {!pastRecords.value && (isEnabled || unprotected.length > 0) && (
        <Menu label="More" icon="more">
          {unprotected.length > 0 && (
            <button
              type="button"
              onClick={() => reportFailure("Protect all VMs", protectAll(unprotected))}
            >
              <Icon name="protection" />
              Protect all VMs
            </button>
          )}
          {isEnabled && isPaused && (
            <button
              type="button"
              onClick={() => reportFailure("Resume high availability", call("pool.pause_ha", 0))}
            >
              <Icon name="start" />
              Resume HA
            </button>
          )}
          {isEnabled && !isPaused && (
            <button
              type="button"
              onClick={() => reportFailure("Pause high availability", pauseHa())}
            >
              <Icon name="pause" />
              Pause for 1 hour…
            </button>
          )}
          {isEnabled && (
            <button
              type="button"
              class="danger"
              onClick={() => reportFailure("Disable high availability", disableHa())}
            >
              <Icon name="power" />
              Disable…
            </button>
          )}
        </Menu>
      )}
    </div>
  );
}

/** A warning if `failures` host failures could cost the masters their quorum, so that no VM would be restarted. */
function QuorumWarning({ failures }: { failures: number }) {
  const live = hosts.value.filter((host) => host.live).length;
  const impact = useQuery(
    () => call("pool.ha_compute_quorum_loss", failures, []) as Promise<{ warning: string }>,
    [failures, live],
    QUORUM_POLL_INTERVAL_MS,
  );
  return impact?.warning ? (
    <Notice tone="warning" role="status">
      {impact.warning.replaceAll("`", "")}
    </Notice>
  ) : null;
}

/**
 * The form that enables high availability, or changes its settings. A pool with several hosts is enabled with one
 * tolerated failure by default; without one, it would not detect VMs that cannot be restarted.
 */
function HaForm({ onDone, ...props }: { pool: Pool; onDone: () => void }) {
  const { value: pool } = useSignal(props.pool); // as it was when the form was opened
  const { ref, ha_enabled: isEnabled } = pool;
  const saved = Number(pool.ha_host_failures_to_tolerate);
  const tolerated = useSignal(isEnabled ? saved : saved || Math.min(1, hosts.value.length - 1));

  async function save(values: FormValues) {
    const timeout = Number(values.text("timeout"));
    const changes = new Changes();
    if (!isEnabled) changes.add("pool.enable_ha", [], { timeout: String(timeout) });
    else if (timeout !== timeoutOf(pool)) {
      changes.expect("pool", ref, "ha_configuration:timeout", pool.ha_configuration.timeout);
      changes.add("pool.set_ha_timeout", ref, timeout);
    }
    changes.set("pool", ref, "ha_host_failures_to_tolerate", saved, tolerated.value);
    await changes.apply();
  }

  const counts = hosts.value.map((_, count): Option => [String(count), String(count)]);
  return (
    <EditForm
      kind="ha"
      label="High availability settings"
      saveLabel={isEnabled ? "Save" : "Enable"}
      save={save}
      onDone={onDone}
    >
      {counts.length > 1 && (
        <Select
          label="Host failures to tolerate"
          value={String(tolerated.value)}
          options={counts}
          onPick={(count) => (tolerated.value = Number(count))}
        />
      )}
      {counts.length > 1 && <QuorumWarning failures={Math.max(1, tolerated.value)} />}
      <NumberField
        label="Timeout (seconds)"
        name="timeout"
        value={timeoutOf(pool)}
        min={TIMEOUT_S.min}
        max={TIMEOUT_S.max}
        step="1"
      />
      <p class="detail">VMs fail over after their host has been unreachable for this long.</p>
    </EditForm>
  );
}

/** Return the HA timeout in effect, in seconds. */
const timeoutOf = ({ ha_configuration: { timeout } }: Pool): number =>
  Number(timeout) || TIMEOUT_S.default;

/** Set the restart priority of each VM to "restart", and list the failures in a dialog. */
async function protectAll(vms: Vm[]): Promise<void> {
  await tryEach("Unprotected VMs", vms, protectVm);
}

/**
 * After confirmation, disable high availability. The dialog lists the running VMs that would no
 * longer be restarted.
 */
async function disableHa(): Promise<void> {
  const detail = <ProtectionWarning until="they are started manually" />;
  if (
    await showDialog({
      title: "Disable high availability",
      detail,
      confirmLabel: "Disable",
      isDestructive: true,
    })
  )
    await runTask("pool.disable_ha");
}

/**
 * After confirmation, pause high availability for one hour, for example for network maintenance. VMs on isolated hosts
 * then keep running.
 */
async function pauseHa(): Promise<void> {
  const detail = <ProtectionWarning until="the pause ends or they are started manually" />;
  if (
    await showDialog({
      title: "Pause high availability for 1 hour",
      detail,
      confirmLabel: "Pause",
      isDestructive: true,
    })
  )
    await call("pool.pause_ha", PAUSE_DURATION_S);
}

function ProtectionWarning({ until }: { until: string }) {
  const vms = protectableGuests.value.filter(
    (vm) => vm.ha_restart_priority === "restart" && vm.power_state === "Running",
  );
  return (
    <>
      <p>
        {vms.length
          ? `If their host fails, these VMs stay down until ${until}:`
          : "No running VM is protected."}
      </p>
      <AffectedVms vms={vms} />
    </>
  );
}

/** Return a remark about a pause or a missing second host, or "". */
function describeProblem({ ha_paused_until }: Pool): string {
  const paused = parseTime(ha_paused_until);
  if (paused.getTime() > Date.now())
    return `High availability is paused until ${formatMoment(paused)}. No VM fails over until then.`;
  return hosts.value.length < 2 ? "Failover requires a second host." : "";
}

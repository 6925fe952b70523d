// The Protection card: how many VMs have HA, a replica or a recent backup, which have none, and the failover forecast.

import type { ComponentChildren } from "preact";
import { hasDetails, pastRecords } from "../api/live";
import { isFullyLoaded, type Pool } from "../api/records";
import { Card } from "../card";
import {
  formatCount,
  formatNames,
  guests,
  linkTo,
  parseTime,
  pluralize,
  pool,
  protectableGuests,
} from "../model/view";
import { Meter, SeverityIcon, type Tone } from "../severity";
import { protectionOf, RECENT_BACKUP_HOURS } from "../vm/protection";
import { Assumptions, fetchForecast } from "../host/forecast";
import { formatTimeOrDate } from "../time";
import { useQuery } from "../use-query";
import { lookUp } from "../untrusted";

const LISTED_NAMES_MAX = 4;
const FORECAST_INTERVAL_MS = 60_000;
const KINDS = {
  hasHa: "High availability",
  hasReplica: "Replica",
  hasRecentBackup: `Backup (${RECENT_BACKUP_HOURS} h)`,
} as const;

export function Protection() {
  // Until the backups have been loaded, VMs would be counted as unprotected.
  const isLoaded = hasDetails.value && guests.value.every(isFullyLoaded);
  return (
    <Card
      title="Protection"
      icon="protection"
      class="double"
      aside={<a href={linkTo({ view: "backups" })}>View backups</a>}
    >
      {isLoaded ? <Coverage /> : <p class="detail">Loading…</p>}
    </Card>
  );
}

function Coverage() {
  const vms = protectableGuests.value.map((vm) => ({ vm, ...protectionOf(vm) }));
  const unprotected = vms.filter(
    ({ hasHa, hasReplica, hasRecentBackup }) => !(hasHa || hasReplica || hasRecentBackup),
  );
  const links = unprotected.slice(0, LISTED_NAMES_MAX).flatMap(({ vm }, index) => [
    index > 0 && ", ",
    <a key={vm.ref} href={linkTo({ vm: vm.uuid })}>
      {vm.name_label}
    </a>,
  ]);
  return (
    <div class="protection">
      <ul class="ranking">
        {Object.entries(KINDS).map(([kind, label]) => {
          const count = vms.filter((each) => lookUp(each, kind)).length;
          return (
            <li key={kind}>
              <span>{label}</span>
              <Meter
                fraction={count / (vms.length || 1)}
                tone="good"
                text={`${formatCount(count)} of ${formatCount(vms.length)}`}
              />
            </li>
          );
        })}
      </ul>
      <ul class="facts">
        {pool.value && <FailoverCapacity pool={pool.value} />}
        {pool.value?.ha_enabled && !pastRecords.value && <Forecast pool={pool.value} />}
        {unprotected.length === 0 ? (
          <Fact tone="good">Every VM has HA, a replica or a recent backup.</Fact>
        ) : (
          <Fact tone="warning">
            {pluralize(unprotected.length, "VM")} without protection: {links}
            {unprotected.length > LISTED_NAMES_MAX &&
              ` and ${formatCount(unprotected.length - LISTED_NAMES_MAX)} more`}
          </Fact>
        )}
      </ul>
    </div>
  );
}

const Fact = ({ tone, children }: { tone: Tone; children: ComponentChildren }) => (
  <li>
    <SeverityIcon tone={tone} />
    <span class="grow">{children}</span>
  </li>
);

function FailoverCapacity({
  pool: { ha_enabled, ha_plan_exists_for, ha_overcommitted, ha_paused_until },
}: {
  pool: Pool;
}) {
  const link = <a href={linkTo({ view: "pool" })}>High availability</a>;
  if (!ha_enabled) return <Fact tone="info">{link} is disabled.</Fact>;
  if (parseTime(ha_paused_until).getTime() > Date.now())
    return <Fact tone="warning">{link} is paused.</Fact>;
  const failures = Number(ha_plan_exists_for);
  return (
    <Fact tone={ha_overcommitted || failures === 0 ? "warning" : "good"}>
      The pool has capacity for {pluralize(failures, "host failure")}.
    </Fact>
  );
}

/** The result of the last daily failover forecast. Renders nothing if the leader's version has no forecasts. */
function Forecast({ pool: { ref } }: { pool: Pool }) {
  const forecast = useQuery(fetchForecast, [], FORECAST_INTERVAL_MS);
  const { status, time, assumptions } = lookUp(forecast, ref) ?? {};
  if (!forecast || !status) return null;
  if (status === "failed") return <Fact tone="warning">The last failover forecast failed.</Fact>;
  if (!time) return <Fact tone="info">The failover forecast has no result yet.</Fact>;
  const label = `Failover forecast (${formatTimeOrDate(new Date(time))})`;
  if (status === "at-risk")
    return (
      <Fact tone="warning">
        {label}, at risk:{" "}
        {formatNames(
          guests.value.filter((vm) => lookUp(forecast, vm.ref)?.risk),
          LISTED_NAMES_MAX,
        ) || "see the alerts"}
        .
        <Assumptions text={assumptions} />
      </Fact>
    );
  const longest = guests.value.reduce(
    (seconds, vm) => Math.max(seconds, Number(lookUp(forecast, vm.ref)?.downtime_s ?? 0)),
    0,
  );
  return (
    <Fact tone="good">
      {label}: no VM is at risk.
      {longest > 0 && ` The longest downtime after a host failure is ${longest} s.`}
      <Assumptions text={assumptions} />
    </Fact>
  );
}

// The Protection card: how many VMs have HA, a current replica or backup, which have none, and the failover forecast.

import { TextWithCode } from "../text-with-code";
import type { ComponentChildren } from "preact";
import { pastRecords } from "../api/live";
import { type FaultTolerance, isFullyLoaded, type Pool } from "../api/records";
import { Card } from "../card";
import {
  formatCount,
  formatNames,
  guests,
  linkTo,
  pluralize,
  pool,
  protectableGuests,
} from "../model/view";
import { Meter, SeverityIcon, type Tone } from "../severity";
import { protectionOf, protections } from "../vm/protection";
import { Assumptions, fetchForecast } from "../host/forecast";
import { formatTimeOrDate } from "../time";
import { useQuery } from "../use-query";
import { lookUp } from "../untrusted";

const LISTED_NAMES_MAX = 4;
const FORECAST_INTERVAL_MS = 60_000;
const KINDS = {
  hasHa: "High availability",
  hasReplica: "Replica",
  hasRecentBackup: "Backup",
} as const;

export function Protection({ tolerance }: { tolerance?: FaultTolerance }) {
  // Until their records have been loaded, temporary VMs would be counted as unprotected.
  const isLoaded = !!protections.value && guests.value.every(isFullyLoaded);
  return (
    <Card
      title="Protection"
      icon="protection"
      class="double"
      aside={<a href={linkTo({ view: "backups" })}>View backups</a>}
    >
      {isLoaded ? <Coverage tolerance={tolerance} /> : <p class="detail">Loading…</p>}
    </Card>
  );
}

function Coverage({ tolerance }: { tolerance?: FaultTolerance }) {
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
        {tolerance && (
          <Fact tone={tolerance.failover_level}>
            <TextWithCode text={tolerance.failover} />{" "}
            <a href={linkTo({ view: "pool" })}>HA settings</a>
          </Fact>
        )}
        {pool.value?.ha_enabled && !pastRecords.value && <Forecast pool={pool.value} />}
        {unprotected.length === 0 ? (
          <Fact tone="good">Every VM has HA, or an up-to-date replica or backup.</Fact>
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

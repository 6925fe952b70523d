// The downtimes that the last daily failover forecast predicts for the failure of a host.

import type { Ref } from "../api/records";
import { call } from "../api/xenapi";
import { formatNames, pool, type HostView } from "../model/view";
import { formatMoment } from "../time";
import { useQuery } from "../use-query";
import { lookUp } from "../untrusted";

const REFRESH_INTERVAL_MS = 30_000;
const LISTED_NAMES_MAX = 20;
const CONSEQUENCES = {
  "stays-down": "stays down",
  delayed: "is delayed",
  "misses-objective": "misses its RTO",
} as const;

/** An entry of pool.ha_get_forecast. The pool's entry has the first three keys, and a VM's entry the others. */
export type ForecastEntry = {
  status?: "none" | "ok" | "at-risk" | "failed";
  time?: string;
  /** One assumption per line. */
  assumptions?: string;
  host?: string;
  /** Whole seconds, or "" if the VM is still down when the simulation ends. */
  downtime_s?: string;
  is_delayed?: string;
  is_boot_assumed?: string;
  risk?: "stays-down" | "delayed" | "misses-objective";
  risk_case?: string;
};

/** Return the last daily forecast, keyed by the references of the pool and its VMs. */
export const fetchForecast = () =>
  call("pool.ha_get_forecast") as Promise<Record<Ref, ForecastEntry>>;

/** Describe the outcome for a VM. A time applies only if the VM was on this host at the time of the forecast. */
function describeOutcome(
  { host, downtime_s, is_delayed, is_boot_assumed, risk, risk_case }: ForecastEntry,
  hostName: string,
): string {
  if (host !== hostName) return "Not in the forecast";
  const downtime = downtime_s
    ? `${downtime_s} s${is_boot_assumed === "true" ? " (boot time assumed)" : ""}`
    : is_delayed === "true"
      ? "Delayed beyond the end of the simulation"
      : "Stays down";
  if (!risk || !downtime_s) return downtime;
  return `${downtime}, ${CONSEQUENCES[risk]}${risk_case === hostName ? "" : ` in case ${risk_case}`}`;
}

/** The assumptions of a forecast, which `text` has on separate lines. */
export function Assumptions({ text }: { text: string | undefined }) {
  if (!text) return null;
  return (
    <details class="detail">
      <summary>Assumptions</summary>
      {text.split("\n").map((line) => (
        <p key={line}>{line}</p>
      ))}
    </details>
  );
}

/** The predicted downtime of each restartable VM of a host, with the date of the forecast. */
export function ForecastTimes({ host }: { host: HostView }) {
  const forecast = useQuery(fetchForecast, [host.ref], REFRESH_INTERVAL_MS);
  const summary = pool.value?.ha_enabled ? lookUp(forecast, pool.value.ref) : undefined;
  const vms = host.vms.filter((vm) => vm.ha_restart_priority);
  if (!forecast || !summary || vms.length === 0) return null;
  const isAtRisk = (ref: Ref) => !!lookUp(forecast, ref)?.risk;
  return (
    <section aria-label="Predicted downtime">
      <h3>Predicted downtime</h3>
      {summary.status === "failed" && (
        <p class="problem">The last daily forecast failed. See the alerts for the reason.</p>
      )}
      {summary.time && (
        <dl class="properties">
          {[
            ...Map.groupBy(vms, (vm) =>
              describeOutcome(lookUp(forecast, vm.ref) ?? {}, host.name_label),
            ),
          ].map(([outcome, group]) => (
            <div key={outcome} class={group.some((vm) => isAtRisk(vm.ref)) ? "problem" : ""}>
              <dt>{formatNames(group, LISTED_NAMES_MAX)}</dt>
              <dd>{outcome}</dd>
            </div>
          ))}
        </dl>
      )}
      <p class="detail">
        {summary.time
          ? `Daily forecast of ${formatMoment(new Date(summary.time))}.`
          : "The daily forecast has no result yet."}
      </p>
      <Assumptions text={summary.assumptions} />
    </section>
  );
}

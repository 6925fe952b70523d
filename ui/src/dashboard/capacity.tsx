// The tiles for hosts and quorum, CPU, memory and storage.

import type { ComponentChildren } from "preact";
import { pastRecords, records } from "../api/live";
import { fetchMetrics, type Metrics } from "../api/metrics";
import type { Master } from "../api/records";
import { Icon, type IconName } from "../icon";
import { loadOf } from "../pool/load";
import { formatBytes, hasFailed, hosts, pluralize } from "../pool/view";
import { Bar, formatPercent } from "../severity";
import { useQuery } from "../use-query";

const TREND_MINUTES = 10;
const POLL_INTERVAL_MS = 30_000;
/** The metrics of more hosts than this are too large to poll for a trend, so the tiles show bars instead. */
const TREND_HOSTS_MAX = 16;

/** The smallest range of a sparkline, so that small changes do not look large. */
const TREND_SPAN_MIN = 0.08;

const sum = (values: number[]) => values.reduce((total, value) => total + value, 0);

export function Capacity({ masters }: { masters: Record<string, Master> }) {
  const hasTrends = hosts.value.length <= TREND_HOSTS_MAX && !pastRecords.value;
  const query = { start: `-${60 * TREND_MINUTES - 10}`, host: "true", host_uuid: "all", vms: "false" };
  const metrics = useQuery(async () => (hasTrends ? fetchMetrics(query) : undefined), [hasTrends], POLL_INTERVAL_MS);
  const live = hosts.value.filter((host) => host.live);
  const available = live.filter((host) => !host.is_unresponsive);
  const [used, total] = [sum(live.map((host) => host.memoryUsed)), sum(live.map((host) => host.memoryTotal))];
  const srs = [...records.sr.value.values()].filter((sr) => sr.content_type !== "iso" && sr.physical_size > 0);
  const [stored, size] = [sum(srs.map((sr) => sr.physical_utilisation)), sum(srs.map((sr) => sr.physical_size))];
  const cpu = cpuUsage(loadOf);
  return (
    <div class="tiles">
      <Tile title="Availability" icon="host" figure={available.length} unit={`of ${pluralize(hosts.value.length, "host")}`} detail={describeQuorum(Object.values(masters))}>
        <div class="bar">{hosts.value.map((host) => <span key={host.ref} class={`grow is-${available.includes(host) ? "good" : hasFailed(host) ? "critical" : "warning"}`} />)}</div>
      </Tile>
      <Tile title="CPU" icon="cpu" figure={formatPercent(cpu)} unit="in use" detail={pluralize(sum(live.map((host) => Number(host.cpu_info.cpu_count ?? 0))), "CPU")}>
        <Trend label="CPU usage" values={trendOf(metrics, (sample) => cpuUsage((uuid) => sample(uuid, "cpu_avg")))} current={cpu} />
      </Tile>
      <Tile title="Memory" icon="memory" figure={formatPercent(total ? used / total : undefined)} unit="allocated" detail={`${formatBytes(used)} of ${formatBytes(total)}`}>
        <Trend label="Memory usage" values={trendOf(metrics, memoryUsage)} current={used / (total || 1)} />
      </Tile>
      <Tile title="Storage" icon="storage" figure={formatPercent(size ? stored / size : undefined)} unit="in use" detail={size ? `${formatBytes(size - stored)} free of ${formatBytes(size)}` : ""}>
        <Bar fraction={stored / (size || 1)} />
      </Tile>
    </div>
  );
}

function describeQuorum(masters: Master[]): string {
  if (masters.length < 2) return masters.length ? "1 master, no redundancy" : "";
  return `Quorum: ${masters.filter(({ state }) => state !== "unreachable").length} of ${masters.length} masters`;
}

/** Return the mean CPU usage of the hosts for which `usageOf` has a value, weighted by their numbers of CPUs. */
function cpuUsage(usageOf: (uuid: string) => number | undefined): number | undefined {
  const known = hosts.value.map((host) => [usageOf(host.uuid), Number(host.cpu_info.cpu_count ?? 1)]).filter(([usage]) => usage !== undefined);
  return known.length ? sum(known.map(([usage, cpus]) => usage! * cpus!)) / sum(known.map(([, cpus]) => cpus!)) : undefined;
}

/** Returns one sample of a host's metric, or undefined if it is missing. */
type SampleReader = (uuid: string, metric: string) => number | undefined;

function memoryUsage(sample: SampleReader): number | undefined {
  const [total, free] = ["memory_total_kib", "memory_free_kib"].map((metric) => sum(hosts.value.map(({ uuid }) => sample(uuid, metric) ?? 0)));
  return total ? 1 - free! / total : undefined;
}

/** Return the result of `combine` for each time that has samples, oldest first. */
const trendOf = (metrics: Metrics | undefined, combine: (sample: SampleReader) => number | undefined): number[] =>
  metrics?.times.flatMap((_, index) => combine((uuid, metric) => metrics.series.get(`${uuid} ${metric}`)?.[index] ?? undefined) ?? []) ?? [];

/** A sparkline of fractions from 0 to 1, or a bar for the `current` fraction if there are too few `values`. */
function Trend({ label, values, current }: { label: string; values: number[]; current?: number }) {
  if (values.length < 2) return <Bar fraction={current} />;
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const span = Math.max(TREND_SPAN_MIN, 1.5 * (high - low));
  const top = (low + high + span) / 2;
  const points = values.map((value, index) => `${(index / (values.length - 1)).toFixed(3)},${((top - value) / span).toFixed(3)}`).join(" ");
  const description = `${label} in the last ${TREND_MINUTES} minutes: ${formatPercent(low)} to ${formatPercent(high)}`;
  return (
    <svg class="sparkline" viewBox="0 0 1 1" preserveAspectRatio="none" role="img" aria-label={description}>
      <title>{description}</title>
      <polygon points={`0,1 ${points} 1,1`} />
      <polyline points={points} />
    </svg>
  );
}

function Tile({ title, icon, figure, unit, detail, children }: { title: string; icon: IconName; figure: string | number; unit: string; detail: string; children: ComponentChildren }) {
  return (
    <section class="card tile" aria-label={title}>
      <h2><Icon name={icon} />{title}</h2>
      <p class="figure">{figure} <small>{unit}</small></p>
      <p class="detail">{detail || "\u00a0"}</p>
      {children}
    </section>
  );
}

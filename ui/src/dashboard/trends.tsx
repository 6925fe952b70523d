// The trends of the capacity tiles. CPU and memory come from the hosts' metrics, and storage from the event log.

import { fetchMetrics, type Metrics } from "../api/metrics";
import type { Sr } from "../api/records";
import { fetchEventsOfType, type LogEvent, detailOf } from "../history/log";
import { cpuUsage, sum } from "../model/load";
import { hosts } from "../model/view";
import { Bar, formatPercent, usageSeverity } from "../severity";
import { formatMoment } from "../time";
import { useQuery } from "../use-query";

/** With more hosts than this, the trends use one sample per minute, which keeps the responses small. */
const FINE_HOSTS_MAX = 16;
const FINE = { minutes: 10, stepS: 5, pollMs: 30_000 };
const COARSE = { minutes: 20, stepS: 60, pollMs: 60_000 };

const STORAGE_DAYS = 30;
const STORAGE_EVENTS_MAX = 300;
const STORAGE_POINTS = 60;

/** Returns one sample of a host's metric, or undefined if it is missing. */
type SampleReader = (uuid: string, metric: string) => number | undefined;

function memoryUsage(sample: SampleReader): number | undefined {
  const [total, free] = ["memory_total_kib", "memory_free_kib"].map((metric) =>
    sum(hosts.value.map(({ uuid }) => sample(uuid, metric) ?? 0)),
  );
  return total ? 1 - free! / total : undefined;
}

/** The request in progress, which the CPU and memory tiles share. */
let request: Promise<Metrics> | undefined;

export function HostTrend({ of, current }: { of: "CPU" | "Memory"; current?: number }) {
  const { minutes, stepS, pollMs } = hosts.value.length <= FINE_HOSTS_MAX ? FINE : COARSE;
  const query = {
    start: `-${60 * minutes - 10}`,
    interval: String(stepS),
    host: "true",
    host_uuid: "all",
    vms: "false",
  };
  const metrics = useQuery(
    () => (request ??= fetchMetrics(query).finally(() => (request = undefined))),
    [stepS],
    pollMs,
  );
  const values = metrics?.times.flatMap((_, index) => {
    const sample: SampleReader = (uuid, metric) =>
      metrics.series.get(`${uuid} ${metric}`)?.[index] ?? undefined;
    return (of === "CPU" ? cpuUsage((uuid) => sample(uuid, "cpu_avg")) : memoryUsage(sample)) ?? [];
  });
  return (
    <Sparkline
      label={`${of} usage in the last ${minutes} minutes`}
      values={values ?? []}
      current={current}
    />
  );
}

/**
 * Return the used bytes of `srs` at evenly spaced times from the first of the SrMeasured `events` until now. Before its
 * first measurement, an SR counts with that measurement, or with its current usage if it has none.
 */
function storageHistory(srs: Sr[], events: LogEvent[]): number[] {
  const measurements = events.map((event) => ({
    at: Date.parse(event.time),
    ...detailOf<{ sr: string; physical_utilisation: number }>(event),
  }));
  const bySr = Map.groupBy(measurements, ({ sr }) => sr);
  const start = measurements[0]!.at;
  const usedAt = (time: number) =>
    sum(
      srs.map((sr) => {
        const own = bySr.get(sr.ref) ?? [];
        return Number((own.findLast(({ at }) => at <= time) ?? own[0] ?? sr).physical_utilisation);
      }),
    );
  const past = Array.from({ length: STORAGE_POINTS }, (_, index) =>
    usedAt(start + (index / STORAGE_POINTS) * (Date.now() - start)),
  );
  return [...past, sum(srs.map((sr) => sr.physical_utilisation))];
}

/** The trend of the storage usage. The event log is read only once, because each read is audited. */
export function StorageTrend({ srs, current }: { srs: Sr[]; current?: number }) {
  const events = useQuery(
    () =>
      fetchEventsOfType(
        "SrMeasured",
        new Date(Date.now() - STORAGE_DAYS * 86_400_000),
        STORAGE_EVENTS_MAX,
      ),
    [],
  );
  const size = sum(srs.map((sr) => sr.physical_size));
  if (!events?.[0] || !size) return <Bar fraction={current} />;
  return (
    <Sparkline
      label={`Storage usage since ${formatMoment(new Date(events[0].time))}`}
      values={storageHistory(srs, events).map((used) => used / size)}
      current={current}
    />
  );
}

/** A sparkline on a fixed scale from 0 to 1, or a bar for the `current` fraction if there are too few `values`. */
function Sparkline({
  label,
  values,
  current,
}: {
  label: string;
  values: number[];
  current?: number;
}) {
  if (values.length < 2) return <Bar fraction={current} />;
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const points = values
    .map(
      (value, index) =>
        `${(index / (values.length - 1)).toFixed(3)},${(1 - Math.min(1, value)).toFixed(3)}`,
    )
    .join(" ");
  const description = `${label}: ${formatPercent(low)} to ${formatPercent(high)}`;
  return (
    <svg
      class={`sparkline is-${usageSeverity(current ?? 0)}`}
      viewBox="0 0 1 1"
      preserveAspectRatio="none"
      role="img"
      aria-label={description}
    >
      <title>{description}</title>
      <polygon points={`0,1 ${points} 1,1`} />
      <polyline points={points} />
    </svg>
  );
}

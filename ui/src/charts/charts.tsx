// Performance charts of a VM or host (docs/design/monitoring.md#metrics). The chart library is
// loaded on demand.

import { useSignal } from "@preact/signals";
import { useEffect, useMemo, useRef } from "preact/hooks";
import { fetchMetrics, type Metrics } from "../api/metrics";
import { session } from "../api/xenapi";
import { useQuery } from "../use-query";
import { registerPreload } from "../lazy";
import { formatNames, hosts, type HostView } from "../model/view";
import { themeChanges } from "../theme";
import { formatMoment } from "../time";
import type { Chart, ChartHandle } from "./chart";
import { averageOf, buildCharts, hasSamples, seriesAt } from "./series";

/** Each range shows one of the hosts' archives (ARCHIVE_ROWS), whose points are `stepS` apart. */
const TIME_RANGES = [
  { label: "10 minutes", seconds: 600, stepS: 5, step: "5 seconds" },
  { label: "2 hours", seconds: 7_200, stepS: 60, step: "one minute" },
  { label: "1 day", seconds: 86_400, stepS: 3_600, step: "one hour" },
  { label: "1 week", seconds: 604_800, stepS: 3_600, step: "one hour" },
  { label: "1 month", seconds: 2_678_400, stepS: 86_400, step: "one day" },
  { label: "1 year", seconds: 31_536_000, stepS: 86_400, step: "one day" },
];
type TimeRange = (typeof TIME_RANGES)[number];
const POLL_INTERVAL_MS = 5_000;
/** For the hourly and daily averages. Each request for a VM goes to all hosts. */
const SLOW_POLL_INTERVAL_MS = 60_000;
/** A value is not current if it is missing from this many of the latest samples. */
const RECENT_SAMPLES = 2;
const loadChart = registerPreload(() => import("./chart"));

interface Props {
  kind: "vm" | "host";
  uuid: string;
  /** The reference of the host itself, or of the VM's host. It is a null reference if the VM is not on a host. */
  host: string;
}

export function Charts(props: Props) {
  const { kind, uuid } = props;
  const selected = useSignal(TIME_RANGES[0]!);
  const range = selected.value;
  const host = hosts.value.find(({ ref }) => ref === props.host);
  const query = {
    ...(kind === "vm" ? { vm_uuid: uuid } : { host_uuid: uuid, host: "true" }),
    start: `-${range.seconds}`,
    interval: String(range.stepS),
  } as Record<string, string>;
  const result = useQuery(
    async () => ({ uuid, range, metrics: await fetchMetrics(query).catch(() => undefined) }),
    [uuid, range, host?.ref, host?.live, session.value],
    host && range.stepS <= 60 ? POLL_INTERVAL_MS : SLOW_POLL_INTERVAL_MS,
  );
  // A VM's history is on the hosts where it has run.
  const missing = hosts.value.filter((each) => !isResponding(each));

  return (
    <section aria-label="Performance" aria-busy={result?.range !== range}>
      <div class="section-heading">
        <h3>Performance</h3>
        <div class="segments" role="group" aria-label="Time range">
          {TIME_RANGES.map((each) => (
            <button
              type="button"
              key={each.label}
              aria-pressed={each === range}
              onClick={() => (selected.value = each)}
            >
              {each.label}
            </button>
          ))}
        </div>
      </div>
      <div class={host?.live ? "charts" : "charts is-compact"}>
        {result?.uuid === uuid &&
          (result.metrics ? (
            <ChartList
              kind={kind}
              uuid={uuid}
              host={host}
              range={result.range}
              metrics={result.metrics}
            />
          ) : (
            <p class="detail">The metrics could not be loaded from the pool. Retrying…</p>
          ))}
        {kind === "vm" && missing.length > 0 && (
          <p class="detail">
            No response from {formatNames(missing)}. If the VM has run there, those periods are
            missing.
          </p>
        )}
      </div>
    </section>
  );
}

const isResponding = (host: HostView) => host.live && !host.is_unresponsive;

function ChartList({
  kind,
  uuid,
  host,
  range,
  metrics,
}: Omit<Props, "host"> & { host?: HostView; range: TimeRange; metrics: Metrics }) {
  const { seconds, stepS } = range;
  const isSampled = !!host && isResponding(host);
  // `host` changes with each of its VMs, which must not redraw the charts.
  const { times, charts } = useMemo(() => {
    // While samples arrive, the axis does not depend on the browser's clock.
    const nowS = isSampled ? 0 : Math.floor(Date.now() / 1_000 / stepS) * stepS;
    const startS = Math.max(metrics.times.at(-1) ?? 0, nowS) - seconds;
    const times = Array.from({ length: seconds / stepS + 1 }, (_, row) => startS + row * stepS);
    const charts = buildCharts(seriesAt(metrics, uuid, times), times.length, kind);
    return { times, charts: charts.map((chart) => ({ ...chart, seconds })) };
  }, [metrics, isSampled]);
  if (!charts.some(hasSamples)) return <p class="detail">{whyNoMetrics(host, range)}</p>;
  const isCurrent = isSampled && range === TIME_RANGES[0];
  return (
    <>
      {charts.map((chart) =>
        hasSamples(chart) ? (
          <ChartFrame key={chart.label} chart={chart} times={times} isCurrent={isCurrent} />
        ) : (
          <figure key={`no ${chart.label}`}>
            <figcaption>{chart.label}</figcaption>
            <p class="detail">{whyEmpty(chart, charts, host)}</p>
          </figure>
        ),
      )}
      {!isCurrent && (
        <p class="detail">
          Each point is the average of {range.step}. The numbers are averages of the whole period.
        </p>
      )}
    </>
  );
}

/** Explain why a VM or host has no metrics at all in a time range. */
function whyNoMetrics(host: HostView | undefined, { stepS, step }: TimeRange): string {
  if (!host) return "No metrics in this period. They are recorded only while the VM runs.";
  if (!isResponding(host))
    return `No metrics: they are stored on ${host.name_label}, which does not respond.`;
  if (stepS <= 60)
    return `No metrics yet. If none appear within two minutes, ${host.name_label} cannot read them: check its System tab.`;
  const next = new Date(1_000 * stepS * Math.ceil(Date.now() / 1_000 / stepS));
  return `No metrics yet. Each point is the average of ${step}, and the next one is due on ${formatMoment(next)}.`;
}

/** Explain why one chart is empty, although others have samples. */
function whyEmpty({ label }: Chart, charts: Chart[], host: HostView | undefined): string {
  const has = (name: string) => charts.some((each) => each.label === name && hasSamples(each));
  if (label === "File systems")
    return "No data from qemu-guest-agent, which must run in the guest.";
  // Rates need two samples.
  if (!has("CPU") || label === "Memory") return "No measurements in this period yet.";
  if (label === "Network") return "No network interface was measured in this period.";
  if (!has("Disk I/O")) return "No disk was measured in this period.";
  if (has("Disk IOPS")) return "No disk requests in this period.";
  return host?.software_version.vmpool?.startsWith("0.2.")
    ? `${host.name_label} runs vmpool 0.2, which does not measure this. Update the pool.`
    : "Not measured in this period: vmpool 0.2 did not record this.";
}

/** One chart. Its caption has the latest values if `isCurrent`, and otherwise the averages. */
function ChartFrame({
  chart,
  times,
  isCurrent,
}: {
  chart: Chart;
  times: number[];
  isCurrent: boolean;
}) {
  const frame = useRef<HTMLDivElement>(null);
  const handle = useRef<ChartHandle | null>(null);
  const captions = chart.lines.map((line) => {
    const { label, values, weights, isFromGuest } = line;
    const value = isCurrent
      ? (values.slice(-RECENT_SAMPLES).findLast((each) => each !== null) ?? null)
      : averageOf(line);
    const text =
      value === null
        ? `${label}: ${weights?.includes(0) ? "idle" : "unknown"}`
        : `${chart.format(value)} ${chart.lines.length > 1 || isFromGuest ? label : ""}`.trim();
    return (
      <span key={label} class={chart.lines.length > 1 ? "line" : undefined}>
        {text}
      </span>
    );
  });

  useEffect(() => {
    void loadChart().then(({ drawChart }) => {
      if (frame.current) handle.current = drawChart(frame.current, chart, times);
    });
    return () => handle.current?.destroy();
  }, []);
  useEffect(() => handle.current?.update(chart, times), [chart, times, themeChanges.value]);

  return (
    <figure>
      <figcaption>
        {chart.label} {captions}
      </figcaption>
      <div ref={frame} aria-hidden="true" />
    </figure>
  );
}

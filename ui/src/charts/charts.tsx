// Performance charts of a VM or host. The chart library is loaded on demand.

import { useSignal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import { fetchMetrics, type Metrics } from "../api/metrics";
import { useQuery } from "../use-query";
import { registerPreload } from "../lazy";
import { formatBytes } from "../model/view";
import { themeChanges } from "../theme";
import type { Chart, ChartHandle, Values } from "./chart";

const TIME_RANGES = [
  { label: "10 minutes", seconds: 600 },
  { label: "2 hours", seconds: 7_200 },
  { label: "1 week", seconds: 604_800 },
  { label: "1 year", seconds: 31_536_000 },
];
const POLL_INTERVAL_MS = 5_000;
/** A value from the guest is unknown if it is missing from this many of the latest samples. */
const RECENT_SAMPLES = 2;
const loadChart = registerPreload(() => import("./chart"));

const percent = (value: number) => `${Math.round(100 * value)} %`;
const rate = (value: number) => `${formatBytes(value)}/s`;

export function Charts({ kind, uuid }: { kind: "vm" | "host"; uuid: string }) {
  const range = useSignal(TIME_RANGES[0]!);
  const query: Record<string, string> =
    kind === "vm" ? { vm_uuid: uuid } : { host_uuid: uuid, host: "true" };
  const metrics = useQuery(
    () => fetchMetrics({ ...query, start: `-${range.value.seconds}` }),
    [range.value],
    POLL_INTERVAL_MS,
  );

  return (
    <section aria-label="Performance">
      <div class="section-heading">
        <h3>Performance</h3>
        <div class="segments" role="group" aria-label="Time range">
          {TIME_RANGES.map((each) => (
            <button
              type="button"
              key={each.label}
              aria-pressed={each === range.value}
              onClick={() => (range.value = each)}
            >
              {each.label}
            </button>
          ))}
        </div>
      </div>
      <div class="charts">
        {metrics &&
          buildCharts(metrics, uuid, kind)
            .filter(hasSamples)
            .map((chart) => (
              <ChartFrame
                key={chart.label}
                chart={{ ...chart, seconds: range.value.seconds }}
                times={metrics.times}
              />
            ))}
      </div>
    </section>
  );
}

function buildCharts({ series, times }: Metrics, uuid: string, kind: "vm" | "host"): Chart[] {
  const objectSeries = [...series].flatMap(([name, values]): [string, Values][] =>
    name.startsWith(`${uuid} `) ? [[name.slice(uuid.length + 1), values]] : [],
  );
  const sum = (pattern: RegExp): Values => {
    const matching = objectSeries.flatMap(([name, values]) => (pattern.test(name) ? [values] : []));
    return times.map((_, index) => total(matching.map((values) => values[index] ?? null)));
  };
  const memoryLines = (): Chart["lines"] => {
    if (kind === "vm")
      return [
        { label: "used", values: sum(/^memory_used$/), isFromGuest: true },
        { label: "total", values: sum(/^memory$/) },
      ];
    const [all, free] = [sum(/^memory_total_kib$/), sum(/^memory_free_kib$/)];
    return [
      {
        label: "used",
        values: all.map((value, index) =>
          value === null ? null : 1_024 * (value - (free[index] ?? 0)),
        ),
      },
    ];
  };
  return [
    { label: "CPU", format: percent, max: 1, lines: [{ label: "busy", values: sum(/^cpu_avg$/) }] },
    {
      label: "Memory",
      format: formatBytes,
      max: 1_024 * (sum(/^memory_total_kib$/).findLast((value) => value !== null) ?? 0),
      min: 2 ** 20,
      lines: memoryLines(),
    },
    {
      label: "File systems",
      format: percent,
      max: 1,
      lines: [{ label: "fullest", values: sum(/^fs_usage$/), isFromGuest: true }],
    },
    {
      label: "Disks",
      format: rate,
      min: 1_024,
      lines: [
        { label: "read", values: sum(/^(vbd|disk)_.*_read$/) },
        { label: "write", values: sum(/^(vbd|disk)_.*_write$/) },
      ],
    },
    {
      label: "Network",
      format: rate,
      min: 1_024,
      lines: [
        { label: "in", values: sum(/^(vif|pif)_.*_rx$/) },
        { label: "out", values: sum(/^(vif|pif)_.*_tx$/) },
      ],
    },
  ];
}

/** Return whether a chart has any samples. A VM without disks, for example, gets no disk chart. */
const hasSamples = (chart: Chart) =>
  chart.lines.some((line) => line.values.some((value) => value !== null));

/** Return the sum of the samples that are present, or null if all are missing. */
function total(values: Values): number | null {
  const known = values.filter((value) => value !== null);
  return known.length ? known.reduce((sum, value) => sum + value, 0) : null;
}

function ChartFrame({ chart, times }: { chart: Chart; times: number[] }) {
  const frame = useRef<HTMLDivElement>(null);
  const handle = useRef<ChartHandle | null>(null);
  const latest = chart.lines.flatMap(({ label, values, isFromGuest }) => {
    const last =
      (isFromGuest ? values.slice(-RECENT_SAMPLES) : values).findLast((value) => value !== null) ??
      null;
    if (last === null && !isFromGuest) return [];
    const text =
      last === null
        ? `${label}: unknown`
        : `${chart.format(last)} ${chart.lines.length > 1 || isFromGuest ? label : ""}`.trim();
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
        {chart.label} {latest}
      </figcaption>
      <div ref={frame} aria-hidden="true" />
    </figure>
  );
}

// Derives the lines of the performance charts from the metrics of a VM or host.

import type { Metrics } from "../api/metrics";
import { formatBytes } from "../model/view";
import type { Chart, Values } from "./chart";

/** The samples of one VM or host, by metric name. */
type Series = Map<string, Values>;

const percent = (value: number) => `${Math.round(100 * value)} %`;
const rate = (value: number) => `${formatBytes(value)}/s`;
const significant = (value: number) => (value < 100 ? +value.toPrecision(2) : Math.round(value));

/** Return an object's samples at `times`. A time without a row becomes a gap, which no line crosses. */
export function seriesAt(metrics: Metrics, uuid: string, times: number[]): Series {
  const rows = new Map(metrics.times.map((time, row) => [time, row]));
  return new Map(
    [...metrics.series]
      .filter(([name]) => name.startsWith(`${uuid} `))
      .map(([name, values]) => [
        name.slice(uuid.length + 1),
        times.map((time) => values[rows.get(time) ?? -1] ?? null),
      ]),
  );
}

/** Return all charts, including those without samples. Each of the series has `length` samples. */
export function buildCharts(series: Series, length: number, kind: "vm" | "host"): Chart[] {
  const add = (lines: Values[]): Values =>
    Array.from({ length }, (_, index) => total(lines.map((values) => values[index] ?? null)));
  const matching = (pattern: RegExp) => [...series].filter(([name]) => pattern.test(name));
  const sum = (pattern: RegExp) => add(matching(pattern).map(([, values]) => values));
  const iops = (direction: string) => sum(new RegExp(`^(vbd|disk)_.*_iops_${direction}$`));
  // The average over the requests of all disks, in milliseconds.
  const latency = (label: string) => {
    const durations = matching(new RegExp(`^(vbd|disk)_.*_${label}_latency$`)).map(
      ([name, values]) => {
        const counts = series.get(name.replace(/_(read|write)_latency$/, "_iops_$1"));
        return values.map((value, index) => (value ?? 0) * (counts?.[index] ?? 0));
      },
    );
    const [duration, weights] = [add(durations), iops(label)];
    const values = weights.map((count, index) =>
      count ? (duration[index] ?? 0) / count / 1_000 : null,
    );
    return { label, values, weights };
  };
  const [memory, free] = [sum(/^memory_total_kib$/), sum(/^memory_free_kib$/)];
  const hostMemory = memory.map((value, index) => value && 1_024 * (value - (free[index] ?? 0)));
  const directions = ["read", "write"] as const;
  return [
    { label: "CPU", format: percent, max: 1, lines: [{ label: "busy", values: sum(/^cpu_avg$/) }] },
    {
      label: "Memory",
      format: formatBytes,
      max: 1_024 * (memory.findLast((value) => value !== null) ?? 0),
      min: 2 ** 20,
      lines:
        kind === "host"
          ? [{ label: "used", values: hostMemory }]
          : [
              { label: "used", values: sum(/^memory_used$/), isFromGuest: true },
              { label: "total", values: sum(/^memory$/) },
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
    {
      label: "Disk I/O",
      format: rate,
      min: 1_024,
      lines: directions.map((label) => ({
        label,
        values: sum(new RegExp(`^(vbd|disk)_(?!.*_iops_).*_${label}$`)),
      })),
    },
    {
      label: "Disk IOPS",
      format: (value) => `${significant(value)}/s`,
      min: 2,
      lines: directions.map((label) => ({ label, values: iops(label) })),
    },
    {
      label: "Disk latency",
      format: (value) => `${significant(value)} ms`,
      lines: directions.map(latency),
    },
    ...(kind === "vm"
      ? [
          {
            label: "File systems",
            format: percent,
            max: 1,
            lines: [{ label: "fullest", values: sum(/^fs_usage$/), isFromGuest: true }],
          },
        ]
      : []),
  ];
}

export const hasSamples = (chart: Chart): boolean =>
  chart.lines.some((line) => line.values.some((value) => value !== null));

/** Return the average of a line's samples, or null if it has none. */
export function averageOf({ values, weights }: Chart["lines"][number]): number | null {
  const shares = values.map((value, index) => (value === null ? 0 : (weights?.[index] ?? 1)));
  const count = total(shares);
  return count ? total(values.map((value, index) => (value ?? 0) * shares[index]!))! / count : null;
}

/** Return the sum of the samples that are present, or null if all are missing. */
function total(values: Values): number | null {
  const known = values.filter((value) => value !== null);
  return known.length ? known.reduce((sum, value) => sum + value, 0) : null;
}

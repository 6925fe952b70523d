// The load of a VM or host over time. What draws it is loaded with the first chart.

import { useSignal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import { measurements, type Measurements } from "../api/measurements";
import { useAnswer } from "../answer";
import { withRest } from "../later";
import { formatBytes } from "../pool/view";
import type { Chart, Drawing, Values } from "./chart";

const SPANS = [
  { label: "10 minutes", seconds: 600 },
  { label: "2 hours", seconds: 7_200 },
  { label: "1 week", seconds: 604_800 },
  { label: "1 year", seconds: 31_536_000 },
];
const EVERY_MS = 5_000;
const loadChart = withRest(() => import("./chart"));

const percent = (value: number) => `${Math.round(100 * value)} %`;
const rate = (value: number) => `${formatBytes(value)}/s`;

export function Charts({ kind, uuid }: { kind: "vm" | "host"; uuid: string }) {
  const span = useSignal(SPANS[0]!);
  const wanted: Record<string, string> = kind === "vm" ? { vm_uuid: uuid } : { host_uuid: uuid, host: "true" };
  const found = useAnswer(() => measurements({ ...wanted, start: `-${span.value.seconds}` }), [span.value], EVERY_MS);

  return (
    <section aria-label="Load">
      <div class="spans" role="group" aria-label="Span">
        {SPANS.map((each) => (
          <button key={each.label} aria-pressed={each === span.value} onClick={() => (span.value = each)}>{each.label}</button>
        ))}
      </div>
      <div class="charts">
        {found && chartsOf(found, uuid, kind).filter(isMeasured).map((chart) => (
          <ChartFrame key={chart.label} chart={{ ...chart, seconds: span.value.seconds }} times={found.times} />
        ))}
      </div>
    </section>
  );
}

function chartsOf({ series, times }: Measurements, uuid: string, kind: "vm" | "host"): Chart[] {
  const own = [...series].flatMap(([name, values]): [string, Values][] =>
    name.startsWith(`${uuid} `) ? [[name.slice(uuid.length + 1), values]] : [],
  );
  const sum = (pattern: RegExp): Values => {
    const fitting = own.flatMap(([name, values]) => (pattern.test(name) ? [values] : []));
    return times.map((_, index) => total(fitting.map((values) => values[index] ?? null)));
  };
  const memory = (): Values => {
    if (kind === "vm") return sum(/^memory$/);
    const [all, free] = [sum(/^memory_total_kib$/), sum(/^memory_free_kib$/)];
    return all.map((value, index) => (value === null ? null : 1_024 * (value - (free[index] ?? 0))));
  };
  return [
    { label: "CPU", format: percent, most: 1, lines: [{ label: "busy", values: sum(/^cpu_avg$/) }] },
    { label: "Memory", format: formatBytes, most: 1_024 * (sum(/^memory_total_kib$/).findLast((value) => value !== null) ?? 0), least: 2 ** 20, lines: [{ label: "used", values: memory() }] },
    {
      label: "Disks",
      format: rate,
      least: 1_024,
      lines: [
        { label: "read", values: sum(/^(vbd|disk)_.*_read$/) },
        { label: "written", values: sum(/^(vbd|disk)_.*_write$/) },
      ],
    },
    {
      label: "Network",
      format: rate,
      least: 1_024,
      lines: [
        { label: "in", values: sum(/^(vif|pif)_.*_rx$/) },
        { label: "out", values: sum(/^(vif|pif)_.*_tx$/) },
      ],
    },
  ];
}

/** A VM without disks, for example, has no chart of them. */
const isMeasured = (chart: Chart) => chart.lines.some((line) => line.values.some((value) => value !== null));

function total(values: Values): number | null {
  const known = values.filter((value) => value !== null);
  return known.length ? known.reduce((sum, value) => sum + value, 0) : null;
}

function ChartFrame({ chart, times }: { chart: Chart; times: number[] }) {
  const frame = useRef<HTMLDivElement>(null);
  const drawing = useRef<Drawing | null>(null);
  const latest = chart.lines.flatMap(({ label, values }) => {
    const last = values.findLast((value) => value !== null) ?? null;
    if (last === null) return [];
    return chart.lines.length > 1 ? <span key={label} class="line">{chart.format(last)} {label}</span> : <span key={label}>{chart.format(last)}</span>;
  });

  useEffect(() => {
    let isOpen = true;
    void loadChart().then(({ draw }) => {
      if (isOpen) drawing.current = draw(frame.current!, chart, times);
    });
    return () => {
      isOpen = false;
      drawing.current?.end();
    };
  }, []);
  useEffect(() => drawing.current?.show(chart, times));

  return (
    <figure>
      <figcaption>
        {chart.label} {latest}
      </figcaption>
      <div ref={frame} aria-hidden="true" />
    </figure>
  );
}

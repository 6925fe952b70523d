// Draws one chart with uPlot, in the colours of the web UI.

import uPlot from "uplot";
import { observeSize } from "../styles/observe-size";
import { formatAxis } from "../time";

const HEIGHT_PX = 110;
const AXIS_PX = 60;
const PADDING_PX = 8;
/** An upper bound for the width of a character of a label. */
const CHARACTER_PX = 6.5;
/** Axis steps are powers of two, which gives round labels for both byte counts and fractions. */
const STEPS = Array.from({ length: 50 }, (_, power) => 2 ** (power - 1));
const COLOURS = ["--mark", "--mark-second"];

export type Values = (number | null)[];

export interface Chart {
  label: string;
  format: (value: number) => string;
  /** The fixed top of the y-axis. By default, the axis fits the data. */
  max?: number;
  /** The lowest allowed top of the y-axis, so that small values do not look large. */
  min?: number;
  /** The time range of the x-axis, regardless of how much data is available. */
  seconds?: number;
  /**
   * `isFromGuest` marks values that are missing whenever the guest does not report them. `weights` has the request
   * rate behind each value of a latency.
   */
  lines: { label: string; values: Values; weights?: Values; isFromGuest?: boolean }[];
}

export interface ChartHandle {
  update(chart: Chart, times: number[]): void;
  destroy(): void;
}

/**
 * Draw a chart in `frame`. `times` are the Unix timestamps of the samples, in seconds. The chart
 * follows the width of `frame`. Returns a handle to update its data or destroy it.
 */
export function drawChart(frame: HTMLElement, chart: Chart, times: number[]): ChartHandle {
  // Colours are read on every redraw, because the colour scheme can switch between light and dark.
  const colour = (name: string) => () => {
    frame.style.color = `var(${name})`;
    return getComputedStyle(frame).color;
  };
  let { seconds = 0 } = chart;
  const lines = { stroke: colour("--line"), width: 1 };
  const axis = {
    stroke: colour("--muted"),
    grid: lines,
    ticks: { show: false },
    font: "10.5px Inter, system-ui",
  };
  const plot = new uPlot(
    {
      width: frame.clientWidth,
      height: HEIGHT_PX,
      padding: [10, PADDING_PX, 0, 0],
      legend: { show: false },
      cursor: { sync: { key: "load" }, points: { show: false }, drag: { x: false, y: false } },
      scales: {
        x: { range: (_, __, last) => [last - seconds, last] },
        y: {
          range: (_, __, max) => [0, chart.max || nextPowerOfTwo(Math.max(chart.min ?? 1, max))],
        },
      },
      axes: [
        { ...axis, grid: { show: false }, size: 24, gap: 8, space: 85, values: timeLabels },
        {
          ...axis,
          size: AXIS_PX,
          space: 34,
          incrs: STEPS,
          values: (_, values) => values.map(chart.format),
        },
      ],
      series: [
        {},
        ...chart.lines.map(({ label }, index) => ({
          label,
          stroke: colour(COLOURS[index]!),
          width: 1.5,
          fill: () => `color-mix(in srgb, ${colour(COLOURS[index]!)()} 12%, transparent)`,
          points: { show: false, filter: isolatedPoints, size: 4, fill: colour(COLOURS[index]!) },
        })),
      ],
    },
    dataOf(chart, times),
    frame,
  );
  const stopObserving = observeSize(frame, () =>
    plot.setSize({ width: frame.clientWidth, height: HEIGHT_PX }),
  );
  return {
    update(chart, times) {
      seconds = chart.seconds ?? 0;
      plot.setData(dataOf(chart, times));
    },
    destroy() {
      stopObserving();
      plot.destroy();
    },
  };
}

/** Return the indexes of the samples between two gaps, which a line cannot show. */
function isolatedPoints(plot: uPlot, line: number): number[] {
  const values = plot.data[line] as Values;
  const has = (index: number) => typeof values[index] === "number";
  return [...values.keys()].filter((index) => has(index) && !has(index - 1) && !has(index + 1));
}

/** Return the labels of the time axis. A label that would extend beyond the right edge is omitted. */
function timeLabels(
  plot: uPlot,
  ticks: number[],
  _axis: number,
  _space: number,
  step: number,
): string[] {
  const edge = plot.valToPos(plot.scales.x!.max!, "x") + PADDING_PX;
  return formatAxis(ticks, step).map((label, index) =>
    plot.valToPos(ticks[index]!, "x") + (CHARACTER_PX * label.length) / 2 > edge ? "" : label,
  );
}

/** Round up to a power of two, so that the top grid line has a round label. */
const nextPowerOfTwo = (value: number) => 2 ** Math.ceil(Math.log2(value));

const dataOf = (chart: Chart, times: number[]): uPlot.AlignedData => [
  times,
  ...chart.lines.map((line) => line.values),
];

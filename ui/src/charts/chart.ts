// Draws one chart with uPlot, in the page's colours.

import uPlot from "uplot";
import { formatAxis } from "../time";

const HEIGHT_PX = 110;
const AXIS_PX = 64;
/** Bytes are counted by 1,024, and shares by halves: only so do their scales have round numbers. */
const STEPS = Array.from({ length: 50 }, (_, power) => 2 ** (power - 1));
const COLOURS = ["--accent", "--good"];

export type Values = (number | null)[];

export interface Chart {
  label: string;
  format: (value: number) => string;
  /** The most that there can be; without it, what was measured. */
  most?: number;
  /** What the scale has at least, so that nothing looks like much. */
  least?: number;
  /** How far back it goes, however much of that is known. */
  seconds?: number;
  lines: { label: string; values: Values }[];
}

export interface Drawing {
  show(chart: Chart, times: number[]): void;
  end(): void;
}

export function draw(frame: HTMLElement, chart: Chart, times: number[]): Drawing {
  // Read whenever it is drawn, since day may turn into night.
  const colour = (name: string) => () => {
    frame.style.color = `var(${name})`;
    return getComputedStyle(frame).color;
  };
  let { seconds = 0 } = chart;
  const lines = { stroke: colour("--line"), width: 1 };
  const axis = { stroke: colour("--faint"), grid: lines, ticks: { show: false }, font: "11px system-ui" };
  const plot = new uPlot(
    {
      width: frame.clientWidth,
      height: HEIGHT_PX,
      legend: { show: false },
      cursor: { sync: { key: "load" }, points: { show: false }, drag: { x: false, y: false } },
      scales: {
        x: { range: (_, __, last) => [last - seconds, last] },
        y: { range: (_, __, most) => [0, chart.most || nextPower(Math.max(chart.least ?? 1, most))] },
      },
      axes: [
        { ...axis, size: 22, space: 85, values: (_, values, __, ___, step) => formatAxis(values, step) },
        { ...axis, size: AXIS_PX, space: 34, incrs: STEPS, values: (_, values) => values.map(chart.format) },
      ],
      series: [
        {},
        ...chart.lines.map(({ label }, index) => ({
          label,
          stroke: colour(COLOURS[index]!),
          width: 1.5,
          fill: () => `color-mix(in srgb, ${colour(COLOURS[index]!)()} 12%, transparent)`,
          points: { show: false },
        })),
      ],
    },
    dataOf(chart, times),
    frame,
  );
  const observer = new ResizeObserver(() => plot.setSize({ width: frame.clientWidth, height: HEIGHT_PX }));
  observer.observe(frame);
  return {
    show(chart, times) {
      seconds = chart.seconds ?? 0;
      plot.setData(dataOf(chart, times));
    },
    end() {
      observer.disconnect();
      plot.destroy();
    },
  };
}

/** So that the highest line of the scale has a round number, too. */
const nextPower = (value: number) => 2 ** Math.ceil(Math.log2(value));

const dataOf = (chart: Chart, times: number[]): uPlot.AlignedData => [times, ...chart.lines.map((line) => line.values)];

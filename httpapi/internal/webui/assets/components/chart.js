// Draws a chart with uPlot. Its samples are arrays by name, with the times in time_ms. Its specification has:
//   title, hint  its heading, and what it measures
//   lines        maps the label of each line to a function that selects its values from the samples
//   limit        the label of a line that is a limit, which is drawn dashed
//   format       formats a value
//   max(high)    returns the top of the y axis, given the highest value
//   binary       true for a y axis in bytes
//   log          true for a logarithmic y axis
//   idle         the text to show if it has no values

import {useLayoutEffect, useRef, useState} from "preact/hooks";
import {el} from "../lib/dom.js";
import {clock, isKnown} from "../lib/format.js";
import {markLines} from "./marks.js";

const height = 124;
const darkMode = matchMedia("(prefers-color-scheme: dark)");
const color = name => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

// timeRange is in seconds. It spans at least a minute, so that the first few samples do not fill the chart.
function timeRange(times = []) {
  const last = times.at(-1) ?? Date.now() / 1000;
  return [Math.min(times[0] ?? Infinity, last - 60), last];
}

// timeRangeMs returns the range of a chart's time axis in milliseconds.
export const timeRangeMs = samples => timeRange(samples?.time_ms.map(t => t / 1000)).map(t => t * 1000);

const powersOfTwo = Array.from({length: 63}, (_, i) => 2 ** i);

// timeTicks returns round times in a range, as many as fit on the axis.
function timeTicks(plot, _, low, high) {
  const maxTicks = plot.bbox.width / devicePixelRatio / 72;
  const step = [30, 60, 120, 300, 600, 900, 1800].find(s => (high - low) / s <= maxTicks) ?? 3600;
  const first = Math.ceil(low / step);
  return Array.from({length: Math.floor(high / step) - first + 1}, (_, i) => (first + i) * step);
}

const timeLabels = (_, times) => times.map(t => clock(t * 1000).slice(0, times.some(t => t % 60) ? 8 : 5));

const logRange = (_, low, high) =>
  [10 ** Math.floor(Math.log10(low || 0.1)), 10 ** Math.ceil(Math.log10((high || 10) * 1.01))];

// logTicks returns the powers of ten in a range, or every second one if the range is wide.
function logTicks(_, axis, low, high) {
  const first = Math.round(Math.log10(low)), last = Math.round(Math.log10(high)), step = last - first > 4 ? 2 : 1;
  return Array.from({length: Math.floor((last - first) / step) + 1}, (_, i) => 10 ** (first + i * step));
}

// isolatedPoints returns the indexes of values between two gaps. A line cannot show them, so they are drawn as dots.
const isolatedPoints = (plot, line) =>
  plot.data[line].flatMap((v, i, all) => isKnown(v) && !isKnown(all[i - 1] ?? all[i + 1]) ? [i] : []);

function plotOptions(spec, width, onCursor) {
  const {format, log, binary, max = high => Math.max(high * 1.15, 1)} = spec;
  const keepAll = (_, ticks) => ticks;
  const grid = {stroke: () => color("--line"), width: 1, filter: keepAll};
  const font = "11px " + getComputedStyle(document.body).fontFamily;
  const axis = {stroke: () => color("--dim"), grid, ticks: {show: false}, font};
  const lines = Object.keys(spec.lines).map((label, i) => {
    const isLimit = label === spec.limit, stroke = () => color(isLimit ? "--ink" : "--plot" + i);
    return {
      stroke, width: isLimit ? 1 : 1.5, dash: isLimit ? [5, 4].map(n => n * devicePixelRatio) : undefined,
      fill: log || i > 0 ? undefined : () => stroke() + "1c",
      points: {show: false, size: 4, fill: stroke, filter: isolatedPoints},
    };
  });
  return {
    width, height, padding: [8, 26, 0, 0], series: [{}, ...lines], legend: {show: false},
    cursor: {y: false, drag: {x: false, y: false}},
    hooks: {setCursor: [plot => onCursor(plot.cursor.idx ?? null)]},
    scales: {
      x: {range: plot => timeRange(plot.data[0])},
      y: log ? {distr: 3, range: logRange} : {range: (_, low, high) => [0, max(high)]},
    },
    axes: [
      {...axis, size: 22, grid: {show: false}, splits: timeTicks, values: timeLabels},
      {...axis, size: 64, space: 22, values: (_, ticks) => ticks.map(format),
        ...binary && {incrs: powersOfTwo}, ...log && {splits: logTicks, filter: keepAll}},
    ],
  };
}

export function Chart({spec, samples, marks}) {
  const box = useRef(), plot = useRef();
  const [cursor, setCursor] = useState(null);
  const times = samples?.time_ms ?? [];
  const lines = Object.entries(spec.lines).map(([label, select]) => [label, times.length ? select(samples) : []]);

  useLayoutEffect(() => {
    plot.current = new uPlot(plotOptions(spec, box.current.clientWidth, setCursor), [], box.current);
    const resizes = new ResizeObserver(([{contentRect}]) => {
      const width = Math.round(contentRect.width);
      if (width && width !== plot.current.width) plot.current.setSize({width, height});
    });
    const redraw = () => plot.current.redraw();
    resizes.observe(box.current);
    darkMode.addEventListener("change", redraw);
    return () => {
      resizes.disconnect();
      darkMode.removeEventListener("change", redraw);
      plot.current.destroy();
    };
  }, [spec]);
  useLayoutEffect(() => {
    plot.current.setData([times.map(t => t / 1000), ...lines.map(([, values]) => values)]);
  }, [spec, samples]);

  const shown = cursor ?? times.length - 1;
  const isIdle = !lines.some(([, values]) => values.some(isKnown));
  return el("figure.card.chart",
    el("figcaption", el("h2", spec.title), el("p.note", spec.hint)),
    el("div.plot",
      el("div", {ref: box, role: "img", "aria-label": spec.title + " in the last hour"}),
      markLines(marks, timeRangeMs(samples)),
      isIdle && el("p.plot-idle", el("span", spec.idle ?? "No samples yet"))),
    el("p.legend",
      lines.map(([label, values], i) => el(label === spec.limit ? "span.line-limit" : "span.line" + i,
        label + " ", el("b", spec.format(values[shown])))),
      times[cursor] && el("span.dim", clock(times[cursor]))));
}

// Charts of the last hour. Each replica keeps its own history, so most charts show one replica.

const historyTimeoutMs = 15000; // the charts switch to another replica when theirs has not responded for this long
const historySeconds = 3600;
const chartHeight = 130;

// samples holds the series of /admin/history, the replica that they come from (node), and the time of the last update (at).
let samples = null;

// fetchHistory gets the whole history once, and afterwards only the new samples.
async function fetchHistory() {
  const incremental = samples && performance.now() - samples.at < historyTimeoutMs;
  const response = await optionalRequest("/admin/history" + (incremental ? "?after=" + (samples.time_ms.at(-1) ?? 0) : ""));
  if (!response.body) return;
  if (!incremental) samples = {node: response.node, ...response.body};
  else if (samples.node !== response.node) return; // behind a proxy, any replica may respond
  else {
    const expired = samples.time_ms.filter(t => t < (response.body.time_ms.at(-1) ?? 0) - historySeconds * 1000).length;
    for (const [name, values] of Object.entries(response.body)) samples[name] = series(name).concat(values).slice(expired);
  }
  samples.at = performance.now();
}

// series returns one series of the history. A series that an older replica lacks is all null.
const series = name => samples[name] ?? samples.time_ms.map(() => null);

const compact = v => v >= 1e6 ? +(v / 1e6).toPrecision(3) + "M" : v >= 1e4 ? +(v / 1e3).toPrecision(3) + "k" : String(+v.toPrecision(3));
const latency = ms => ms >= 1000 ? compact(ms / 1000) + " s" : ms >= 1 ? compact(ms) + " ms" : compact(ms * 1000) + " µs";

const linearRange = (_, low, high) => [0, Math.max(high * 1.1 || 0, 1)];
const logRange = (_, low, high) => [10 ** Math.floor(Math.log10(low || .1)), 10 ** Math.ceil(Math.log10((high || 10) * 1.01))];
// timeRange spans at least two minutes, so that the first few samples do not fill the chart.
const timeRange = () => {
  const last = (samples.time_ms.at(-1) ?? Date.now()) / 1000;
  return [Math.min((samples.time_ms[0] ?? Infinity) / 1000, last - 120), last];
};

// A chart's lines map the label of each line to a function that returns its values.
const activityCharts = () => [
  {title: "Lookups/s", format: compact, lines: {lookups: () => series("lookups_per_second")}},
  {title: plane.events.title, format: compact, lines: {[plane.events.label]: () => series("events_per_second")}},
  {title: "p99 latency", format: latency, log: true, lines: {lookup: () => series("lookup_ms"), commit: () => series("commit_ms")}},
];

// chartRows returns the charts by the ID of their section.
const chartRows = () => plane.measuresFleet ? {"top-charts": [...fleetCharts, predictedChart], charts: activityCharts()}
  : {"top-charts": [predictedChart, ...activityCharts()]};

// timeTicks returns round times in a range, as many as fit on the axis.
function timeTicks(plot, _, low, high) {
  const maxTicks = plot.bbox.width / devicePixelRatio / 70;
  const step = [10, 30, 60, 120, 300, 600, 900, 1800].find(s => (high - low) / s <= maxTicks) || historySeconds;
  return Array.from({length: Math.floor(high / step) - Math.ceil(low / step) + 1}, (_, i) => (Math.ceil(low / step) + i) * step);
}
const timeLabels = (_, times) => times.map(t => clock(t * 1000).slice(0, times.some(t => t % 60) ? 8 : 5));

// logTicks returns the powers of ten in a range, or every second one if the range is wide.
function logTicks(_, axis, low, high) {
  const first = Math.round(Math.log10(low)), last = Math.round(Math.log10(high)), step = last - first > 4 ? 2 : 1;
  return Array.from({length: Math.floor((last - first) / step) + 1}, (_, i) => 10 ** (first + i * step));
}
const keepAllTicks = (_, ticks) => ticks;

// isolatedPoints returns the indexes of values between two gaps. A line cannot show them, so they are drawn as dots.
const isolatedPoints = (plot, line) => plot.data[line].flatMap((v, i, all) => v !== null && (all[i - 1] ?? all[i + 1] ?? null) === null ? [i] : []);

const cssColor = name => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
let charts = [];

function createCharts() {
  charts.forEach(c => c.plot.destroy());
  const axis = {stroke: () => cssColor("--dim"), grid: {stroke: cssColor("--line"), width: 1}, ticks: {show: false}, font: "11px system-ui, sans-serif"};
  charts = Object.values(chartRows()).flat().map((spec, i) => {
    const figure = document.querySelectorAll(".charts figure")[i], box = figure.lastChild;
    const lines = Object.keys(spec.lines).map((label, k) => {
      const color = cssColor("--plot" + k);
      return {label, stroke: color, fill: spec.log || k > 0 ? undefined : color + "22", width: 1.5,
        points: {show: false, size: 4, fill: color, filter: isolatedPoints}, value: (_, v) => v === null || v === undefined ? "–" : spec.format(v)};
    });
    const xAxis = {...axis, size: 22, splits: timeTicks, values: timeLabels};
    const yAxis = {...axis, size: 52, space: 22, values: (_, ticks) => ticks.map(v => v === null ? "" : spec.format(v)),
      ...spec.log && {splits: logTicks, filter: keepAllTicks, grid: {...axis.grid, filter: keepAllTicks}}};
    const plot = new uPlot({
      width: box.clientWidth, height: chartHeight, series: [{value: (_, t) => t ? clock(t * 1000) : "–"}, ...lines],
      cursor: {y: false, drag: {x: false, y: false}}, legend: {live: true}, axes: [xAxis, yAxis],
      scales: {x: {range: timeRange}, y: spec.log ? {distr: 3, range: logRange} : {range: spec.range || linearRange}},
    }, [[], ...lines.map(() => [])], box);
    return {spec, plot, box, figure};
  });
  drawCharts();
}

function drawCharts() {
  const times = samples.time_ms.map(t => t / 1000);
  for (const {spec, plot, figure} of charts) {
    plot.setData([times, ...Object.values(spec.lines).map(values => values())]);
    if ((plot.cursor.left ?? -1) < 0) plot.setLegend({idx: times.length - 1}); // without a cursor, show the newest sample
    if (spec.summary) figure.querySelector(".summary").replaceChildren(...spec.summary());
    figure.querySelector(".source").replaceChildren(spec.note?.() ?? "Replica " + replicaName(samples.node));
  }
}

function startCharts() {
  for (const [id, specs] of Object.entries(chartRows())) {
    $(id).hidden = false;
    $(id).append(...specs.map(spec => el("figure.panel",
      el("figcaption", el("h2", spec.title), el("span.summary"), el("span.source.dim")),
      el("div", {role: "img", "aria-label": spec.title + " in the last hour"}))));
  }
  createCharts();
  const resize = c => { if (c.box.clientWidth !== c.plot.width) c.plot.setSize({width: c.box.clientWidth, height: chartHeight}); };
  // The observer also runs once at the start, after uPlot has cleared the legends of the new charts.
  new ResizeObserver(() => { charts.forEach(resize); drawCharts(); }).observe($("top-charts"));
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", createCharts);
}

// The charts of the cluster's activity.

import {el} from "../lib/dom.js";
import {compact, latency, plural, rate} from "../lib/format.js";
import {predictedHitRates, samples, series} from "../lib/history.js";
import {Chart} from "./chart.js";

const line = name => all => all[name] ?? [];

export const servedChart = {
  title: "Served hit rate", hint: "Tokens that the MP servers found", format: rate, max: () => 1,
  lines: {"all tiers": line("served_hit_rate"), "L1": line("served_l1_hit_rate")}, idle: "No lookups by engines",
};

export const requestedChart = {
  title: "Requested tokens", hint: "Per second, by the server's engines", format: compact,
  lines: {requested: line("requested_tokens_per_second")},
};

export const recomputedChart = {
  title: "Recomputed share", hint: "Computed tokens that another server held", format: rate,
  max: high => Math.min(Math.max(high * 1.15, 0.1), 1),
  lines: {recomputed: line("recomputed_share")}, idle: "Nothing computed",
};

export const predictedChart = {
  title: "Predicted hit rate", hint: "Best match of the routers' lookups", format: rate, max: () => 1,
  lines: {"best match": predictedHitRates}, idle: "No lookups by routers",
};

export const lookupsChart = {
  title: "Lookups", hint: "Per second, on all replicas", format: compact,
  lines: {lookups: line("lookups_per_second")},
};

export const eventsChart = {
  title: "Cache events", hint: "Per second, from the whole fleet", format: compact,
  lines: {[plane === "engines" ? "events" : "batches"]: line("events_per_second")},
};

export const latencyChart = {
  title: "Latency", hint: "p99 on the slowest replica", format: latency, log: true,
  lines: {lookup: line("lookup_ms"), commit: line("commit_ms")}, idle: "No requests",
};

// charts shows a grid of charts, and says so if the newest sample lacks some replicas.
export function charts(status, ...specs) {
  const reporting = series("replicas").at(-1);
  return el("section.charts", {"aria-label": "Charts"},
    specs.map(spec => el(Chart, {key: spec.title, spec, samples})),
    reporting > 0 && reporting < status.nodes.length && el("p.note.charts-note",
      `Lookups and latency currently cover ${reporting} of ${plural(status.nodes.length, "replica")}.`));
}

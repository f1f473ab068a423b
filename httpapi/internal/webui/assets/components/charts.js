// The charts of the cluster's activity.

import {el} from "../lib/dom.js";
import {bytes, compact, latency, plural, rate} from "../lib/format.js";
import {marks, peerHitRate, predictedHitRate, samples, series} from "../lib/history.js";
import {replicaName} from "../lib/replicas.js";
import {Chart, timeRangeMs} from "./chart.js";
import {markList} from "./marks.js";

const line = name => all => all[name] ?? [];

export const servedChart = {
  title: "Served hit rate", hint: "Prompt tokens that were not computed", format: rate, max: () => 1,
  lines: {"all caches": line("prompt_hit_rate"), "vLLM alone": line("served_vllm_hit_rate")}, idle: "No requests",
};

export const serverHitChart = {
  title: "Hit rate", hint: "Requested tokens that this server found", format: rate, max: () => 1,
  lines: {"all tiers": line("served_hit_rate"), "L1": line("served_l1_hit_rate")}, idle: "No lookups by engines",
};

export const requestedChart = {
  title: "Requested tokens", hint: "Per second, by the server's engines", format: compact,
  lines: {requested: line("requested_tokens_per_second")},
};

export const recomputedChart = {
  title: "Recomputed share", hint: "Prompt tokens that were cached elsewhere, but computed", format: rate,
  max: high => Math.min(Math.max(high * 1.15, 0.1), 1),
  lines: {recomputed: line("prompt_recomputed_share")}, idle: "Not measured",
};

export const predictedChart = {
  title: "Predicted hit rate", hint: "Best match of the routers' lookups", format: rate, max: () => 1,
  lines: {"best match": predictedHitRate.bySample}, idle: "No lookups by routers",
};

export const lookupsChart = {
  title: "Lookups by routers", hint: "Per second, on all replicas", format: compact,
  lines: {lookups: line("lookups_per_second")},
};

export const peerHitChart = {
  title: "Peer hit rate", hint: "Engines' lookups that found a peer", format: rate, max: () => 1,
  lines: {"found a peer": peerHitRate.bySample}, idle: "No lookups by engines",
};

export const peerLookupsChart = {
  title: "Lookups by engines", hint: "Per second, for reads from peers", format: compact,
  lines: {lookups: line("p2p_lookups_per_second"), hits: line("p2p_hits_per_second")},
};

export const eventsChart = {
  title: "Cache events", hint: "Per second, from the whole fleet", format: compact,
  lines: {[plane === "engines" ? "events" : "batches"]: line("events_per_second")},
};

export const latencyChart = {
  title: "Latency", hint: "p99 on the slowest replica", format: latency, log: true,
  lines: {lookup: line("lookup_ms"), commit: line("commit_ms")}, idle: "No requests",
};

export const limitChart = {
  title: "Usage and limit", hint: "Sum of the pools that have a limit", format: bytes, binary: true,
  lines: {used: line("l2_used_bytes"), limit: line("l2_limit_bytes")}, limit: "limit",
};

export const fullestChart = {
  title: "Fullest pool", hint: "Share of its limit, among pools with a running server", format: rate,
  max: high => Math.max(high, 1) * 1.15, limit: "limit", idle: "No running server",
  lines: {used: line("l2_fullest_ratio"), limit: all => line("l2_fullest_ratio")(all).map(v => v === null ? v : 1)},
};

export const unlimitedChart = {
  title: "Usage without a limit", hint: "Sum of the pools that have no limit", format: bytes, binary: true,
  lines: {used: line("l2_unlimited_bytes")},
};

// chartGrid shows charts of the same samples, with the marks in their time range that pass the filter.
export function chartGrid({status, specs, samples, filter = () => true, note}) {
  const [low, high] = timeRangeMs(samples);
  const shown = marks.filter(mark => mark.time_ms >= low && mark.time_ms <= high && filter(mark))
    .map(mark => mark.kind === "leader" ? {...mark, subject: replicaName(status, mark.subject)} : mark);
  return el("section.chart-group", {"aria-label": "Charts"},
    el("div.charts", specs.map(spec => el(Chart, {key: spec.title, spec, samples, marks: shown}))),
    markList(shown),
    note && el("p.note.charts-note", note));
}

// charts shows charts of the cluster's history, and says so if their lookups lack some replicas.
export function charts(status, ...specs) {
  const reporting = series("replicas").at(-1), replicas = status.nodes.length;
  const note = specs.includes(lookupsChart) && reporting > 0 && reporting < replicas
    && `Lookups and latency currently cover ${reporting} of ${plural(replicas, "replica")}.`;
  return chartGrid({status, specs, samples, note});
}

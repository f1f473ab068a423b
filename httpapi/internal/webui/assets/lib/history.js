// Keeps the cluster's activity in the last hour, for the charts.

import {get} from "./api.js";

const historyMs = 3600_000;
const overlapMs = 15_000; // The newest samples are requested again, in case a replica was slow to contribute.

// samples holds the series of GET /admin/history by name, or null before the first response.
export let samples = null;

// marks lists the drains, server starts and leader changes, oldest first. Every response has all of them.
export let marks = [];

// fetchHistory gets the whole history once, and afterwards only the newest samples.
export async function fetchHistory() {
  const after = Math.max((samples?.time_ms.at(-1) ?? 0) - overlapMs, 0);
  const {marks: newMarks = [], ...update} = await get("/admin/history", {scope: "cluster", after});
  const times = samples?.time_ms ?? [];
  const first = times.filter(t => t < update.time_ms.at(-1) - historyMs).length;
  const end = update.time_ms.length ? times.filter(t => t < update.time_ms[0]).length : times.length;
  // A series is missing from the earlier samples if they came from an older replica.
  const earlier = name => (samples?.[name] ?? times.map(() => null)).slice(first, end);
  samples = Object.fromEntries(Object.entries(update).map(([name, values]) => [name, [...earlier(name), ...values]]));
  marks = newMarks;
}

export const series = name => samples?.[name] ?? [];

// hitRate divides one series by another. bySample returns the rate of each sample, and recent that of the last five
// minutes. A rate is null if there were no lookups.
function hitRate(hits, all) {
  const ratio = (part, whole) => whole ? Math.min(part / whole, 1) : null;
  return {
    bySample: () => series(all).map((whole, i) => ratio(series(hits)[i], whole)),
    recent() {
      const times = series("time_ms"), since = times.at(-1) - 300_000;
      const sum = name => series(name).reduce((sum, value, i) => times[i] > since ? sum + value : sum, 0);
      return ratio(sum(hits), sum(all));
    },
  };
}

export const predictedHitRate = hitRate("found_tokens_per_second", "lookup_tokens_per_second");
export const peerHitRate = hitRate("p2p_hits_per_second", "p2p_lookups_per_second");

// hasPeerLookups reports whether an engine has asked for a peer in the last hour.
export const hasPeerLookups = () => series("p2p_lookups_per_second").some(Boolean);

// total returns the sum of a rate over the last hour. Each sample covers the time since the previous one.
export function total(name) {
  const times = series("time_ms");
  const counts = series(name).map((perSecond, i) => i ? perSecond * (times[i] - times[i - 1]) / 1000 : 0);
  return Math.round(counts.reduce((sum, count) => sum + count, 0));
}

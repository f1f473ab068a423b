// The hit rate charts at the top of the UI. The served hit rate and the recomputed share cover the whole fleet, and
// exist only for MP servers. The predicted hit rate covers the lookups on one replica.

const hitRateSeconds = 300; // the window of the figure above each chart

// rate has one decimal, as in kvctrld status, because a recomputed share is often below 1%.
const rate = ratio => ratio === null || ratio === undefined ? "–" : +(ratio * 100).toFixed(1) + "%";

// headline returns the figure above a chart, or the reason why there is none.
const headline = (ratio, reason) => ratio === null || ratio === undefined ? [el("span.dim", reason)]
  : [el("b", rate(ratio)), el("span.dim", ` last ${duration(hitRateSeconds)}`)];

// predictedHitRates returns the hit rate of each sample's lookups, or null for a sample without lookups.
function predictedHitRates() {
  const found = series("found_tokens_per_second");
  return series("lookup_tokens_per_second").map((tokens, i) => tokens ? Math.min(found[i] / tokens, 1) : null);
}

function predictedHeadline() {
  const since = samples.time_ms.at(-1) - hitRateSeconds * 1000;
  const sum = name => series(name).reduce((total, v, i) => samples.time_ms[i] > since ? total + v : total, 0);
  const tokens = sum("lookup_tokens_per_second");
  return headline(tokens ? Math.min(sum("found_tokens_per_second") / tokens, 1) : null, "no lookups by routers");
}

// fleetHeadline returns one of the fleet's rates. idleText applies if servers are measured but had no traffic.
function fleetHeadline(name, idleText) {
  const report = snapshot.status.hit_rate;
  if (!report) return headline(null, "not measured yet");
  return headline(report[name], report.servers.scraped ? idleText : "unknown");
}

function servedNote() {
  const report = snapshot.status.hit_rate;
  if (report?.stale) return el("span.bad", "This replica has no recent figures from the leader.");
  const {scraped, failed, errors: [first] = []} = report?.servers ?? {};
  if (failed) return el("span.bad", `Cannot scrape ${number(failed)} of ${plural(scraped + failed, "server")}`, first && ` (${first.instance_id}: ${first.error})`);
  const withGpu = report?.with_gpu ?? null;
  return "Found by the MP servers" + (withGpu === null ? "" : `; ${rate(withGpu)} including GPU caches`);
}

const predictedChart = {
  title: "Predicted hit rate", format: rate, range: [0, 1], summary: predictedHeadline, lines: {"best match": predictedHitRates},
  note: () => `Best match of routers' lookups on ${replicaName(samples.node)}`,
};

const fleetCharts = [
  {title: "Served hit rate", format: rate, range: [0, 1], summary: () => fleetHeadline("served", "no lookups by engines"), note: servedNote,
    lines: {"all tiers": () => series("served_hit_rate"), L1: () => series("served_l1_hit_rate")}},
  {title: "Recomputed share", format: rate, range: (_, low, high) => [0, Math.min(Math.max(high * 1.1 || 0, .1), 1)],
    summary: () => fleetHeadline("recomputed_share", "nothing computed"),
    note: () => "Computed tokens that another server already held", lines: {recomputed: () => series("recomputed_share")}},
];

// renderModels lists the hit rates by model, if more than one model has been used recently.
function renderModels(report) {
  const models = Object.entries(report?.models ?? {}).filter(([, m]) => m.served !== null)
    .sort(([, a], [, b]) => b.total_tokens.requested - a.total_tokens.requested);
  $("by-model").hidden = !plane.measuresFleet || models.length < 2;
  updateRows($("models"), models.map(([name, m]) => row(name, {
    Model: el("td.name", name),
    "Served hit rate": meter(m.served, rate(m.served)),
    L1: rate(m.l1),
    "L2 and peers": rate(m.l2),
    "Including GPU caches": rate(m.with_gpu),
    "Recomputed share": rate(m.recomputed_share),
  })));
}

// The first screen: fleet totals, what needs attention, and the charts.

import {
  charts, eventsChart, latencyChart, lookupsChart, peerHitChart, peerLookupsChart, predictedChart, recomputedChart,
  servedChart,
} from "../components/charts.js";
import {icon} from "../components/icons.js";
import {evictionSummary, operationBadge, operationTarget} from "../components/operation.js";
import {problemList} from "../components/problems.js";
import {banner, bar, card, link, relativeTime, tiles, usageTile} from "../components/widgets.js";
import {get} from "../lib/api.js";
import {el, joined} from "../lib/dom.js";
import {compact, isKnown, list, number, plural, rate, unknown, words} from "../lib/format.js";
import {fetchHistory, hasPeerLookups, peerHitRate, total} from "../lib/history.js";
import {kindOf, withProgress} from "../lib/operations.js";
import {countAffected, isUrgent} from "../lib/problems.js";
import {describeOutage, otherPlane, replicaName} from "../lib/replicas.js";

const maxProblems = 4;
const maxNamedEngines = 3;
const maxModels = 4;
const maxOperations = 5;

// servedRate covers whole prompts, unless the MP servers do not count those.
export const servedRate = rates => rates?.with_gpu ?? rates?.served;

// servedTile shows the served hit rate, or why it is unknown.
export function servedTile(report) {
  const shown = {label: "Served hit rate", value: rate(servedRate(report)), target: ["models"]};
  if (!report) return {...shown, detail: "not measured yet"};
  if (report.stale) return {...shown, detail: el("span.text-bad", "no recent figures from the leader")};
  const {scraped, failed, off} = report.servers;
  if (off) return {...shown, detail: "turned off by --scrape-servers=false"};
  if (failed) {
    const text = `cannot scrape ${number(failed)} of ${plural(scraped + failed, "server")}`;
    return {...shown, detail: el("span.text-bad", text)};
  }
  if (isKnown(report.with_gpu)) return {...shown, detail: `${rate(report.lmcache)} from LMCache and peers`};
  if (isKnown(report.served)) return {...shown, detail: "of the tokens that vLLM lacked"};
  return {...shown, detail: scraped ? "no lookups by engines" : "no servers to measure"};
}

// engineServedTile is like servedTile, for in-process engines.
function engineServedTile(report) {
  const shown = {label: "Served hit rate", value: rate(report?.served), target: ["engines"]};
  if (!report?.measured_engines) return {...shown, detail: "no engine reports it"};
  if (!isKnown(report.served)) return {...shown, detail: "no requests"};
  const gain = `${rate(report.lmcache + report.peer)} from LMCache and peers`;
  const unmeasured = report.unknown_engines;
  return {...shown, detail: unmeasured ? `${gain}; unknown for ${plural(unmeasured, "engine")}` : gain};
}

function serversTile(status, states) {
  const affected = countAffected(status.problems, "MP server");
  const parts = joined([
    affected > 0 && el("span.text-bad.nowrap", `${number(affected)} with problems`),
    ...Object.entries(states).filter(([state]) => state !== "active")
      .map(([state, n]) => el("span.nowrap", `${number(n)} ${words(state)}`)),
  ], ", ");
  const fine = status.servers ? "no problems" : "none registered";
  return {label: "MP servers", value: number(status.servers), detail: parts.length ? parts : fine, target: ["servers"]};
}

// clusterTile has no count while the state of a replica is unknown, as it is just after an election.
function clusterTile(status) {
  const {nodes, leader} = status;
  const up = nodes.every(n => isKnown(n.reachable)) ? nodes.filter(n => n.reachable).length : null;
  return {
    label: "Replicas up", target: ["cluster"],
    value: el("span", {class: nodes.some(n => n.reachable === false) && "text-bad"},
      isKnown(up) ? `${up} of ${nodes.length}` : unknown),
    detail: leader.node_id ? `leader ${replicaName(status, leader.node_id)}` : el("span.text-bad", "no leader"),
  };
}

function lookupsTile() {
  const byRouters = total("lookups_per_second"), byEngines = total("p2p_lookups_per_second");
  return {label: "Lookups, last hour", value: compact(byRouters + byEngines),
    detail: `${compact(byRouters)} by routers, ${compact(byEngines)} by engines`};
}

function engineTiles(status, engines) {
  const onPeers = peerHitRate.recent();
  const problems = status.problems.filter(p => p.urgent && (p.kind === "engine" || p.kind === "worker")).length;
  const fine = status.workers ? "no problems"
    : status.engine_ports_closed ? "ports closed (in-process=false)" : "none registered";
  return [
    engineServedTile(status.engine_hit_rate),
    hasPeerLookups() && {label: "Peer hit rate", value: rate(onPeers),
      detail: isKnown(onPeers) ? "last 5 min" : "no lookups by engines"},
    lookupsTile(),
    {label: "In-process engines", value: number(engines), target: ["engines"],
      detail: joined([status.workers > 0 && plural(status.workers, "worker"),
        problems ? el("span.text-bad", plural(problems, "problem")) : fine], ", ")},
    {label: "Cached chunks", value: number(status.keys), detail: "counted per worker", target: ["engines"]},
  ];
}

// withoutPlugin names the engines that lack the plugin, or returns "".
function withoutPlugin(problems) {
  const names = problems.filter(p => p.code === "plugin_missing")
    .flatMap(p => p.subjects.map(s => p.kind === "MP server" ? `an engine on ${s.name}` : s.name));
  const others = names.length - maxNamedEngines;
  const named = others > 0 ? [...names.slice(0, maxNamedEngines), plural(others, "other engine")] : names;
  return names.length ? `${list(named)} ${names.length > 1 ? "lack" : "lacks"} the plugin` : "";
}

// headline sums up the cluster's health, unless the list of problems does.
function headline(problems, outage) {
  if (problems.some(problem => problem.code === "no_quorum")) {
    return el("p.card-foot.text-bad", "No quorum: writes are blocked until a majority of the replicas is running.");
  }
  if (problems.some(isUrgent)) return null;
  if (outage) return el("p.card-foot", `No problem yet: ${outage}, which is normal during a restart.`);
  const unmodified = withoutPlugin(problems);
  if (unmodified) return el("p.card-foot.text-warn", `No problems, but ${unmodified} and can give wrong answers.`);
  return problems.some(problem => problem.code === "hit_rate_dropped")
    ? el("p.card-foot.text-warn", "No problems, but the hit rate has dropped.")
    : el("p.all-well", icon("check"), "All is well");
}

function attention(problems, outage) {
  const urgent = problems.filter(isUrgent).length, hidden = problems.length - maxProblems;
  const notices = problems.length - urgent;
  const counts = joined([urgent > 0 && plural(urgent, "problem"), notices > 0 && plural(notices, "notice")], ", ");
  return el("div.attention", card(urgent ? "Needs attention" : "Health",
    counts.length > 0 && link(counts, "problems"),
    el("div", {role: "status"}, headline(problems, outage)),
    problemList(problems.slice(0, maxProblems)),
    hidden > 0 && el("p.card-foot", link(`View ${number(hidden)} more`, "problems"))));
}

// busiestModels shows the served hit rates of the models with the most lookups.
function busiestModels(report) {
  const models = Object.entries(report?.models ?? {}).filter(([, model]) => isKnown(servedRate(model)))
    .sort(([, a], [, b]) => b.total_tokens.requested - a.total_tokens.requested);
  const linkText = models.length > maxModels ? `View all ${number(models.length)}` : "Details";
  return models.length > 0 && card("Served hit rate by model", link(linkText, "models"),
    el("ul.feed", models.slice(0, maxModels).map(([name, model]) =>
      el("li.model-rate", {key: name}, el("span", name), bar(servedRate(model)),
        el("span", rate(servedRate(model)))))));
}

const recentOperations = (operations, evictions) => card("Recent operations", link("View all", "operations"),
  el("ul.feed", operations.map(op => el("li", {key: op.event_id},
    el("span", el("b", link(kindOf(op), "operations", op.event_id)), " ", operationTarget(op)),
    operationBadge(op),
    el("span.dim", relativeTime(op.created_us / 1e6))))),
  evictions ? el("p.card-foot.dim", evictionSummary(evictions))
    : !operations.length && el("p.card-foot.dim", "No operations in the last day."));

// otherPlaneBanner points to the fleet on the other port, if that is the only one or the navigation cannot link to it.
function otherPlaneBanner(status) {
  const {name, noun, count, port, page} = otherPlane(status);
  const ownCount = plane === "engines" ? status.workers : status.servers;
  return count > 0 && (!ownCount || !page) && banner("info", `This cluster has ${plural(count, noun)}.`,
    page ? el("a", {href: page}, "View them") : port > 0 && `${name} are shown on port ${port}.`);
}

export const overview = {
  title: "Overview", icon: "overview",
  async load() {
    const [{events, evictions}, totals, keyStats] = await Promise.all([
      get("/events", {limit: maxOperations, evictions: "summary"}),
      plane !== "engines" && get("/fleet/totals"),
      plane === "engines" && get("/controller/key-stats"),
      fetchHistory(),
    ]);
    return {events: await withProgress(events), evictions, totals, engines: keyStats.total_instance_count};
  },
  render: ({status, data: {events, evictions, totals, engines}}) => [
    otherPlaneBanner(status),
    totals
      ? tiles(servedTile(status.hit_rate), serversTile(status, totals.servers_by_state),
        usageTile("Memory (L1)", totals.l1, ["servers", null, {sort: "-l1"}]),
        usageTile("Storage (L2)", totals.l2, ["storage"]), clusterTile(status))
      : tiles(...engineTiles(status, engines), clusterTile(status)),
    el("div.overview",
      attention(status.problems, describeOutage(status)),
      charts(status, servedChart, recomputedChart, ...totals ? [predictedChart] : [],
        ...hasPeerLookups() ? [peerHitChart, peerLookupsChart] : [],
        lookupsChart, eventsChart, latencyChart),
      el("div.recent", totals && busiestModels(status.hit_rate),
        recentOperations(events, totals && evictions))),
  ],
};

// The list of in-process engines, and the page of one engine.

import {engineActions} from "../actions/engine.js";
import {actionBar, actionsButton} from "../components/dialog.js";
import {loadPins, pinsCard} from "../components/engine-pins.js";
import {healthBadge, problemCard, problemFilter, problemText, statusColumn} from "../components/problems.js";
import {simpleTable, Table} from "../components/table.js";
import {badge, card, dim, emptyState, facts, link, note, relativeTime} from "../components/widgets.js";
import {get} from "../lib/api.js";
import {el, joined} from "../lib/dom.js";
import {chunksByLocation, describePlugin, tierPhrase} from "../lib/engines.js";
import {duration, hostPort, isKnown, number, rate} from "../lib/format.js";

function cachedChunks(workers) {
  const counts = [...chunksByLocation(workers)].map(([location, n]) => [number(n), " ", dim(tierPhrase(location))]);
  return counts.length ? joined(counts, ", ") : dim("none");
}

function workerCount({workers}) {
  const alive = workers.filter(worker => worker.liveness === "alive").length;
  return alive === workers.length ? number(alive) : `${alive} of ${workers.length}`;
}

// The ranks of an engine have different plugins if only some of its nodes were upgraded.
const pluginText = ({workers}) => [...new Set(workers.map(describePlugin))].sort().join(", ");

function pluginCell(engine) {
  const text = pluginText(engine);
  return engine.workers.some(worker => !worker.plugin || worker.plugin_outdated) ? badge("bad", text) : text;
}

const hostsOf = engine => [...new Set(engine.workers.map(worker => worker.ip))].join(", ");

const columns = [
  {id: "name", label: "Engine", value: e => e.instance_id,
    cell: e => [link(e.instance_id, "engines", e.instance_id), note(hostsOf(e))]},
  statusColumn,
  {id: "workers", label: "Workers", numeric: true, value: e => e.workers.length, cell: workerCount},
  {id: "chunks", label: "Cached chunks", numeric: true, value: e => e.key_count, cell: e => cachedChunks(e.workers)},
  {id: "plugin", label: "Plugin", value: pluginText, cell: pluginCell},
  {id: "served", label: "Hit rate", hint: "Prompt tokens of the last 5 min that were not computed", numeric: true,
    value: e => e.hit_rate?.served, cell: e => rate(e.hit_rate?.served)},
];

const workerColumns = [
  {label: "Worker", value: w => `worker ${w.worker_id}`},
  {label: "Address", value: w => w.unregistered ? "not registered" : hostPort(w.ip, w.port)},
  {label: "Liveness", cell: w => badge(w.liveness === "alive" ? "good" : "bad", w.liveness)},
  {label: "Full sync", value: w => w.sync_state},
  {label: "Registered", minor: true, cell: w => relativeTime(w.registration_time)},
  // Until the first heartbeat, the API reports the time of the registration.
  {label: "Last heartbeat",
    cell: w => w.last_heartbeat_time > w.registration_time ? relativeTime(w.last_heartbeat_time) : dim("none")},
  {label: "Cached chunks", numeric: true, cell: w => cachedChunks([w])},
];

function hitRateCard(figures) {
  const title = "Served hit rate, last 5 min";
  if (!isKnown(figures?.served)) {
    return card(title, null, el("p.card-foot", figures ? "No requests."
      : "Unknown, until the engine sends heartbeats with the plugin of 0.17 or later."));
  }
  const age = figures.eviction_age_seconds;
  return card(title, null, facts(
    ["All caches", rate(figures.served)], ["vLLM", rate(figures.vllm)], ["LMCache", rate(figures.lmcache)],
    ["Peers", rate(figures.peer)], ["Recomputed", rate(figures.recomputed)],
    ["Lost to evictions", rate(figures.evicted)],
    ["Eviction age", isKnown(age) ? `${duration(age)} after the last use` : "no evictions"]));
}

const engine = {
  async load({id}) {
    const found = (await get("/instances")).instances.find(e => e.instance_id === id);
    return found && {...found, pins: await loadPins(found)};
  },
  render({data: found, problemsOf}) {
    if (!found) return el("section.card", emptyState("No such engine", "No engine with this ID is registered."));
    const id = found.instance_id, problems = problemsOf("engine", id);
    const workers = [...found.workers].sort((a, b) => a.worker_id - b.worker_id);
    return [
      actionBar(`Engine ${id}`, engineActions(found),
        [healthBadge(problems), dim(`Plugin: ${pluginText(found)}`)],
        link("Operations", "operations", null, {instance: id})),
      problemCard(problems),
      hitRateCard(found.hit_rate),
      card("Workers", null,
        simpleTable({label: "Workers", columns: workerColumns, rows: workers, keyOf: w => w.worker_id})),
      pinsCard(found.pins),
    ];
  },
};

export const engines = {
  title: document.body.dataset.fleet, icon: "servers", detail: engine,
  load: () => get("/instances"),
  render({data, status, problemsOf}) {
    const rows = data.instances.map(e => ({...e, problems: problemsOf("engine", e.instance_id)}));
    return el(Table, {
      label: "Engines", noun: "engine", columns, rows, defaultSort: "-status", keyOf: e => e.instance_id,
      textOf: e => [e.instance_id, hostsOf(e), pluginText(e), problemText(e)].join(" "),
      filters: [problemFilter(rows)],
      actions: e => actionsButton(`Engine ${e.instance_id}`, () => engineActions(e)),
      empty: emptyState("No in-process engines are registered", status?.engine_ports_closed
        ? "This replica's ports for engines are closed. To open them, set in-process=true and restart the replicas."
        : "Start LMCache with this cluster as its controller."),
    });
  },
};

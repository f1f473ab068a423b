// The path from the caches to the routers: their lookups and connections, the pod map, and the engines' KV events.

import {charts, latencyChart, lookupsChart, predictedChart} from "../components/charts.js";
import {engineColumns, withProblems} from "../components/engine-table.js";
import {problemCard, problemFilter, problemText} from "../components/problems.js";
import {Table} from "../components/table.js";
import {emptyState, tiles} from "../components/widgets.js";
import {get} from "../lib/api.js";
import {el} from "../lib/dom.js";
import {isKnown, number, plural, rate, unknown} from "../lib/format.js";
import {fetchHistory, predictedHitRate} from "../lib/history.js";

// The codes of package routehealth, apart from those that the table shows.
const routingCodes = new Set([
  "pod_map_invalid", "pod_list_failed", "no_engine_pods", "server_without_pods", "event_port_failed",
  "block_size_mismatch", "router_unreachable", "no_router", "engine_file_invalid", "model_name_mismatch",
  "engine_detached",
]);

function totals({kv_events: events, pod_map: pods, vllm_engines: engines} = {}) {
  const predicted = predictedHitRate.recent();
  return tiles(
    {label: "Predicted hit rate", value: rate(predicted),
      detail: isKnown(predicted) ? "last 5 min" : "no lookups by routers"},
    {label: "Router connections", value: number(events?.router_connections),
      detail: events ? "for KV events, on all replicas" : "KV events are not published"},
    {label: "Pods in the pod map", value: number(pods?.pods),
      detail: pods ? "on " + plural(pods.servers, "server") : "no pod map"},
    {label: "vLLM engines connected",
      value: engines ? `${number(engines.connected)} of ${number(engines.total)}` : unknown,
      detail: engines ? plural(engines.blocks, "block") + " indexed" : "no subscriptions"});
}

export const routers = {
  title: "Routers", icon: "routers",
  load: async () => (await Promise.all([get("/fleet/engines"), fetchHistory()]))[0],
  render({data, status, problemsOf}) {
    const rows = withProblems(data.engines, problemsOf);
    return [
      totals(status.routing),
      problemCard(status.problems.filter(problem => routingCodes.has(problem.code))),
      charts(status, predictedChart, lookupsChart, latencyChart),
      el(Table, {
        label: "Engines", noun: "engine", columns: engineColumns, rows, defaultSort: "-status", keyOf: e => e.pod,
        textOf: e => [e.pod, e.model_name, ...e.instance_ids, problemText(e)].join(" "), filters: [problemFilter(rows)],
        empty: emptyState("No engines are mapped", "Routers that subscribe to KV events need a pod map (",
          el("code", "--kv-events-map"), "). To include the engines' GPU caches in lookups, use ",
          el("code", "--vllm-events"), "."),
      }),
    ];
  },
};

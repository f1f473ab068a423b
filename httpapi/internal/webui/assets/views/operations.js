// The list of operations, and the page of one operation.

import {
  evictionSummary, operationBadge, operationResults, operationSummary, operationTarget,
} from "../components/operation.js";
import {pagesToLoad, Table} from "../components/table.js";
import {card, dim, emptyState, facts, link, relativeTime} from "../components/widgets.js";
import {getPages} from "../lib/api.js";
import {el} from "../lib/dom.js";
import {dateTime, duration, latency, words} from "../lib/format.js";
import {errorOf, getOperation, kindOf, statusOf, withProgress} from "../lib/operations.js";
import {route} from "../lib/route.js";
import {now} from "../lib/store.js";

const engineKinds = ["clear", "compress", "decompress", "move", "pin", "unpin"];
const allKinds = [...engineKinds, "delete", "drain", "evict", "prefetch", "purge", "warm"].sort();
const statuses = ["pending", "running", "done", "did_nothing", "partial", "failed", "timed_out", "interrupted"];

const secondsOf = op => Math.max((op.finished_us ? op.finished_us / 1e6 : now()) - op.created_us / 1e6, 0);
const durationOf = op => secondsOf(op) < 10 ? latency(secondsOf(op) * 1000) : duration(secondsOf(op));
const instancesOf = op => [op.source, op.destination, ...op.workers].map(place => place?.instance_id);

const columns = [
  {id: "kind", label: "Operation", value: op => op.kind, cell: op => link(kindOf(op), "operations", op.event_id)},
  {id: "target", label: "Target", value: op => op.source.instance_id, cell: operationTarget},
  {id: "status", label: "Status", value: statusOf, cell: operationBadge},
  {label: "Result", wide: true, cell: operationSummary},
  {id: "started", label: "Started", numeric: true, value: op => op.created_us,
    cell: op => dim(relativeTime(op.created_us / 1e6))},
  {id: "duration", label: "Duration", numeric: true, value: secondsOf, cell: op => dim(durationOf(op))},
];

const instanceFilter = {
  param: "instance", label: "Instance", all: "Any instance", options: [],
  test: (op, id) => instancesOf(op).includes(id),
};

const operation = {
  load: ({id}) => getOperation(id),
  render: ({data: op}) => op ? [
    card("Operation", operationBadge(op), facts(
      ["Kind", kindOf(op)],
      ["Target", operationTarget(op)],
      ["Started", dateTime(op.created_us / 1000)],
      ["Finished", op.finished_us > 0 && dateTime(op.finished_us / 1000)],
      ["Duration", durationOf(op)])),
    card("Result", null, el("div.card-body.result", operationResults(op))),
  ] : el("section.card", emptyState("No such operation", "Finished operations are kept for one day at most.")),
};

export const operations = {
  title: "Operations", icon: "operations", detail: operation, loadParams: ["kind", "status", "load"],
  async load() {
    const {kind} = route.params;
    const status = route.params.status === "did_nothing" ? null : route.params.status; // The API has no such status.
    const list = await getPages("/events", "events",
      {kind, status, evictions: kind ? null : "summary", limit: 500, maxPages: pagesToLoad(route)});
    return {...list, items: await withProgress(list.items)};
  },
  render: ({status, data}) => [
    data.evictions && route.params.status !== "did_nothing" && el("p.card.evictions",
      evictionSummary(data.evictions, {status: route.params.status, instance: route.params.instance})),
    el(Table, {
      label: "Operations", noun: "operation", columns, rows: data.items, partial: data, defaultSort: "-started",
      keyOf: op => op.event_id,
      textOf: op => [op.event_id, kindOf(op), words(statusOf(op)), errorOf(op), ...instancesOf(op)].join(" "),
      filters: [
        {param: "kind", label: "Kind", all: "Any kind",
          options: (status.ports.mp_servers ? allKinds : engineKinds).map(kind => [kind])},
        {param: "status", label: "Status", all: "Any status", options: statuses.map(name => [name, words(name)]),
          test: (op, wanted) => (statusOf(op) === "did_nothing") === (wanted === "did_nothing")},
        ...route.params.instance ? [instanceFilter] : [],
      ],
      empty: emptyState(`No ${data.evictions ? "other " : ""}operations in the last day`,
        "Moves, pins and other operations appear here."),
    }),
  ],
};

// The list of MP servers.

import {serverActions} from "../actions/server.js";
import {actionsButton} from "../components/dialog.js";
import {jobSummary} from "../components/operation.js";
import {problemFilter, problemLines, problemText, statusColumn} from "../components/problems.js";
import {hitRateHint, serverBadges, uniqueData, uniqueDataHint} from "../components/server.js";
import {Table} from "../components/table.js";
import {dim, emptyState, link, note, tierUsage} from "../components/widgets.js";
import {get} from "../lib/api.js";
import {el} from "../lib/dom.js";
import {duration, isKnown, rate, unknown, words} from "../lib/format.js";
import {getProgress} from "../lib/operations.js";
import {isUrgent} from "../lib/problems.js";
import {server} from "./server.js";

const tierColumn = (id, label) => ({
  id, label, descending: true, value: s => s[id].used_bytes, cell: s => tierUsage(s[id]),
});

// modelName omits the organization or directory, for which the column has no room.
const modelName = model => el("div.model-name", {key: model, title: model}, model.replace(/^.*\/(?=[^/])/s, ""));

const columns = [
  {id: "name", label: "Server", value: s => s.instance_id,
    cell: s => [link(s.instance_id, "servers", s.instance_id), note(s.address ?? "not registered"),
      s.lmcache_version && note(`LMCache ${s.lmcache_version}`)]},
  {...statusColumn, value: s => 2 * s.problems.some(isUrgent) + (s.state !== "active"),
    cell: s => [serverBadges(s, s.problems), s.job && jobSummary(s.job), problemLines(s.problems)]},
  {id: "models", label: "Models", value: s => s.models?.join(" "),
    cell: s => s.models?.map(modelName) ?? dim(unknown)},
  {id: "hits", label: "Hit rate", hint: hitRateHint, numeric: true, value: s => s.hit_rate,
    cell: s => isKnown(s.hit_rate) ? rate(s.hit_rate) : dim(unknown)},
  tierColumn("l1", "Memory (L1)"),
  tierColumn("l2", "Storage (L2)"),
  {id: "unique", label: "Unique data", hint: uniqueDataHint, numeric: true, minor: true,
    value: s => s.only_here_bytes, cell: uniqueData},
  {id: "heartbeat", label: "Heartbeat", numeric: true, minor: true, value: s => s.seconds_since_heartbeat,
    cell: s => dim(isKnown(s.seconds_since_heartbeat) ? duration(s.seconds_since_heartbeat) + " ago" : unknown)},
];

const stateFilter = rows => ({
  param: "state", label: "State", all: "Any state", test: (s, state) => s.state === state,
  options: [...new Set(rows.map(s => s.state))].sort().map(state => [state, words(state)]),
});

const modelFilter = rows => ({
  param: "model", label: "Model", all: "Any model", test: (s, model) => s.models?.includes(model),
  options: [...new Set(rows.flatMap(s => s.models ?? []))].sort().map(model => [model]),
});

export const servers = {
  title: document.body.dataset.fleet, icon: "servers", detail: server,
  async load() {
    const {servers: all} = await get("/fleet/servers");
    const busy = all.filter(s => s.state === "draining" || s.state === "warming");
    return {all, jobs: await getProgress(busy.map(s => s.event_id))};
  },
  render({data: {all, jobs}, problemsOf}) {
    const rows = all.map(s => ({...s, problems: problemsOf("MP server", s.instance_id), job: jobs.get(s.event_id)}));
    return el(Table, {
      label: "MP servers", noun: "server", columns, rows, defaultSort: "-status", keyOf: s => s.instance_id,
      textOf: s => [s.instance_id, s.address, s.lmcache_version, ...s.models ?? [], words(s.state), problemText(s)]
        .join(" "),
      filters: [problemFilter(rows), stateFilter(rows), modelFilter(rows)],
      actions: s => actionsButton(`MP server ${s.instance_id}`, () => serverActions(s)),
      empty: emptyState("No MP servers are registered", "Start ", el("code", "lmcache server"), " with ",
        el("code", "--coordinator-url"), " set to this cluster (LMCache operator: ",
        el("code", "spec.coordinator.url"), ")."),
    });
  },
};

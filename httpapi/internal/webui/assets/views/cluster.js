// The replicas and the state that they share.

import {replicaActions} from "../actions/replica.js";
import {actionsButton} from "../components/dialog.js";
import {problemCard} from "../components/problems.js";
import {simpleTable} from "../components/table.js";
import {badge, card, dim, emptyState, facts, note, usage} from "../components/widgets.js";
import {el} from "../lib/dom.js";
import {bytes, duration, isKnown, latency, number, plural, words} from "../lib/format.js";
import {otherReplicas, replicaName} from "../lib/replicas.js";
import {hrefWith} from "../lib/route.js";

function roleOf(node) {
  if (node.role === "leader") return el("b", "leader");
  if (node.joining) return "catching up";
  if (!node.voter) return "non-voter";
  return node.reachable && node.role || "voter";
}

function replicaBadges({reachable, last_contact_ms: lastContactMs, disk_slow: diskSlow, clock_skewed: clockSkewed}) {
  if (reachable === null) return badge("neutral", "unknown");
  const silence = isKnown(lastContactMs) ? " for " + duration(lastContactMs / 1000) : "";
  return [
    reachable ? badge("good", "up") : badge("bad", "unreachable" + silence),
    diskSlow && badge("bad", "slow disk"),
    clockSkewed && badge("bad", "clock skew"),
  ];
}

function replicaTable(status) {
  if (!status.nodes.length) return emptyState("No cluster yet", "This replica has not joined a cluster.");
  const pages = new Map(otherReplicas(status).map(other => [other.id, other.page + hrefWith({})]));
  const nameOf = node => replicaName(status, node.node_id);
  const nameCell = node => [
    pages.has(node.node_id) ? el("a", {href: pages.get(node.node_id)}, nameOf(node)) : nameOf(node),
    node.node_id === status.node_id && dim(" (connected)"),
    note(node.url),
  ];
  return simpleTable({
    label: "Replicas", rows: status.nodes, keyOf: node => node.node_id,
    columns: [
      {label: "Replica", cell: nameCell},
      {label: "Role", cell: roleOf},
      {label: "Status", cell: replicaBadges},
      {label: "Raft address", value: node => node.peer_addr},
      {label: "Version", value: node => node.version ?? dim("unknown")},
      {label: "Lag", hint: "Committed log entries that the replica has not applied one second later", numeric: true,
        cell: node => number(node.reachable ? node.lag : null)},
      {label: "Log write", numeric: true, cell: node => latency(node.log_write_ms)},
    ],
    actions: node => actionsButton(`Replica ${nameOf(node)}`, () => replicaActions(status, node.node_id)),
  });
}

function raftCard(status) {
  const since = status.leader_known_ms ? ` for ${duration(status.leader_known_ms / 1000)}` : "";
  return card("Replicated state", null, facts(
    ["Leader", status.leader.node_id ? replicaName(status, status.leader.node_id) + since : "none"],
    ["Term", number(status.term)],
    ["Commit index", number(status.commit_index)],
    ["Format level", number(status.format_level)],
    plane !== "engines" && ["Chunk size", status.chunk_size ? plural(status.chunk_size, "token") : "not set yet"],
    ["Cluster ID", status.cluster_id]));
}

function localCard(status) {
  const store = plane !== "engines" && status.prefix_store;
  return card(`Storage of ${replicaName(status, status.node_id)}`, null, facts(
    ["Raft log", bytes(status.log_bytes)],
    ["Last snapshot", status.last_snapshot_index ? "at index " + number(status.last_snapshot_index) : "none"],
    store && ["Prefix store", usage(store.used_bytes, store.budget_bytes || null)],
    store && ["Condition", badge(store.condition === "ok" ? "good" : "bad", words(store.condition))],
    store && ["Known token IDs", `${number(store.with_token_ids)} of ${plural(store.cached_chunks, "cached chunk")}`]));
}

export const cluster = {
  title: "Cluster", icon: "cluster",
  render: ({status}) => [
    problemCard(status.problems.filter(problem => !problem.kind)),
    card("Replicas", null, replicaTable(status)),
    el("div.columns", raftCard(status), localCard(status)),
  ],
};

// The actions on a replica. components/dialog.js describes the properties of an action.

import {plural} from "../lib/format.js";
import {replicaName} from "../lib/replicas.js";

export function replicaActions(status, id) {
  const name = replicaName(status, id), remaining = status.nodes.filter(n => n.node_id !== id);
  const transfer = {
    name: "Transfer leadership", confirm: `Make ${name} the leader`,
    describe: () => status.leader.node_id === id ? `${name} is already the leader.`
      : `Transfers leadership to ${name}. Writes pause briefly, and none is lost.`,
    request: () => ({path: "/admin/transfer", body: {node_id: id}}),
    result: ({leader}) => leader.node_id ? `${replicaName(status, leader.node_id)} is the leader.`
      : "Leadership transferred.",
  };
  const remove = {
    name: "Remove from cluster", confirm: `Remove ${name}`, danger: true,
    describe: () => `Removes ${name} from the cluster, which leaves ${plural(remaining.length, "replica")} `
      + `(${plural(remaining.filter(n => n.voter).length, "voter")}). `
      + `Its data directory is not deleted, but ${name} can rejoin only with an empty one.`,
    request: () => ({path: "/admin/leave", body: {node_id: id}}),
    result: () => `Removed ${name} from the cluster.`,
  };
  return status.nodes.find(n => n.node_id === id)?.reachable === false ? [remove] : [transfer, remove];
}

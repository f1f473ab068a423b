// Names the replicas and finds their web UIs.

import {hrefWith, route, setParams} from "./route.js";

// failedOverFrom is the ID of the replica whose UI sent the browser here, if any.
export const failedOverFrom = route.params.from;
if (failedOverFrom) setParams({from: ""}, {replace: true});

// replicaName returns the display name of a replica: its ID, or its address if the ID is a generated UUID.
export function replicaName(status, id) {
  if (!/^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/.test(id)) return id;
  try {
    return new URL(status.nodes.find(n => n.node_id === id).url).host;
  } catch {
    return id;
  }
}

// describeOutage names a missing leader or replica, or returns "". As in kvctrld status, neither is a problem at first.
export function describeOutage(status) {
  if (!status.leader.node_id) return "the cluster has no leader";
  const down = status.nodes.find(n => n.reachable === false);
  if (down) return `replica ${replicaName(status, down.node_id)} is unreachable`;
  const unknown = status.nodes.find(n => n.reachable === null);
  return unknown ? `the state of replica ${replicaName(status, unknown.node_id)} is unknown` : "";
}

const portOf = url => Number(url.port || (url.protocol === "https:" ? 443 : 80));

const hostOf = url => url.hostname === "localhost" ? "127.0.0.1" : url.hostname;

// isOpenAt reports whether the page was opened at a replica's own address, rather than through a proxy or a tunnel.
const isOpenAt = (url, ports) => location.pathname === "/" && location.protocol === url.protocol
  && hostOf(location) === hostOf(url) && [portOf(url), ...Object.values(ports)].includes(portOf(location));

// otherReplicas returns the ID and the UI address of every other replica, the leader first. Behind a proxy it returns
// none, because their addresses would bypass it. A replica's advertised URL may be that of the other plane, so this
// replica's port offset is applied to all of them.
export function otherReplicas(status) {
  const replicas = [];
  try {
    const self = new URL(status.url);
    if (!isOpenAt(self, status.ports)) return [];
    const portOffset = portOf(location) - portOf(self);
    const seen = new Set([location.host, self.host]);
    for (const node of [...status.nodes].sort((a, b) => (b.role === "leader") - (a.role === "leader"))) {
      if (!node.url || node.node_id === status.node_id) continue;
      const url = new URL(node.url);
      url.port = portOf(url) + portOffset;
      if (/^https?:$/.test(url.protocol) && !seen.has(url.host)) {
        replicas.push({id: node.node_id, page: url.origin + "/"});
      }
      seen.add(url.host);
    }
  } catch { /* a replica advertises an invalid URL */ }
  return replicas;
}

// responds reports whether the server of a page answers in time, with any status.
export function responds(page, timeoutMs) {
  const options = new URL(page).origin === location.origin ? {redirect: "manual"} : {mode: "no-cors"};
  return fetch(page + "healthz", {...options, cache: "no-store", signal: AbortSignal.timeout(timeoutMs)})
    .then(() => true, () => false);
}

// failOver opens the current view on the first other replica that is reachable.
export async function failOver(status) {
  for (const {page} of otherReplicas(status)) {
    if (await responds(page, 2000)) return location.replace(page + hrefWith({from: status.node_id}));
  }
}

// otherPlane describes the plane that this port does not serve. Its page is null if the address is unknown, as it is
// behind a proxy.
export function otherPlane({ports, workers, servers}) {
  const [ownPort, other] = plane === "engines"
    ? [ports.engines, {name: "MP servers", noun: "MP server", count: servers, port: ports.mp_servers}]
    : [ports.mp_servers, {name: "In-process engines", noun: "in-process worker", count: workers, port: ports.engines}];
  const isDirect = other.port && portOf(location) === ownPort && location.pathname === "/";
  return {...other, page: isDirect ? `${location.protocol}//${location.hostname}:${other.port}/` : null};
}

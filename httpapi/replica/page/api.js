// The API client: requests carry this tab's API token and have a timeout.

const address = location.host;
// A proxy may serve the UI below a path prefix. API paths are relative, so the prefix must end in a slash.
if (!location.pathname.endsWith("/")) history.replaceState(null, "", location.pathname + "/" + location.hash);
const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));
const token = {
  get: () => sessionStorage.getItem("token"),
  set: t => t ? sessionStorage.setItem("token", t) : sessionStorage.removeItem("token"),
};

// ApiError is an error response. Its message is the response's detail.
class ApiError extends Error {
  constructor({status, headers}, body, path) {
    const detail = body && body.detail;
    const message = Array.isArray(detail) ? detail.map(f => `${(f.loc || []).slice(1).join(" ")}: ${f.msg}`).join("; ") : detail;
    super(message || `HTTP ${status} from ${path}`);
    this.status = status;
    this.body = body;
    this.index = headers.get("X-Kvctrl-Index");
  }
}

// request returns the response body, with the ID, log index and clock of the replica that responded.
// If the connection is lost, an idempotent request is retried once.
async function request(path, {method = "GET", body, timeoutMs = 8000, idempotent = method === "GET"} = {}) {
  const headers = {Accept: "application/json"};
  if (body !== undefined) headers["Content-Type"] = "application/json";
  if (token.get()) headers.Authorization = "Bearer " + token.get();
  const send = async () => {
    const payload = body === undefined || body instanceof Blob ? body : JSON.stringify(body);
    const response = await fetch("." + path, {method, headers, cache: "no-store", signal: AbortSignal.timeout(timeoutMs), body: payload});
    if (!response.ok) throw new ApiError(response, await response.json().catch(() => null), path);
    return {
      body: await response.json(),
      node: response.headers.get("X-Kvctrl-Node"),
      index: response.headers.get("X-Kvctrl-Index"),
      time: Date.parse(response.headers.get("Date")) || Date.now(),
    };
  };
  return send().catch(e => {
    if (!idempotent || !(e instanceof TypeError)) throw e;
    return send();
  });
}

// optionalRequest gets an endpoint that a replica may lack, because of its version or its configuration.
// After a 404, the result has no body.
const optionalRequest = path => request(path).catch(e => {
  if (e.status === 404) return {};
  throw e;
});

// otherReplicas returns the ID and the UI address of every other replica, the leader first.
// A replica's advertised URL may be that of the other plane, so this replica's port offset is applied to all of them.
function otherReplicas(status) {
  const port = u => Number(u.port || (u.protocol === "https:" ? 443 : 80));
  const replicas = [];
  try {
    const self = new URL(status.url);
    const portOffset = self.hostname === location.hostname ? port(new URL(location.href)) - port(self) : 0;
    const seen = new Set([location.host, self.host]);
    for (const n of [...status.nodes].sort((a, b) => (b.role === "leader") - (a.role === "leader"))) {
      if (!n.url || n.node_id === status.node_id) continue;
      const u = new URL(n.url);
      u.port = port(u) + portOffset;
      if (/^https?:$/.test(u.protocol) && !seen.has(u.host)) replicas.push({id: n.node_id, page: u.origin + "/"});
      seen.add(u.host);
    }
  } catch { /* a replica advertises an invalid URL */ }
  return replicas;
}

// failOver opens the UI of the first other replica that is reachable.
async function failOver(status) {
  for (const other of otherReplicas(status)) {
    try {
      await fetch(other.page + "healthz", {mode: "no-cors", cache: "no-store", signal: AbortSignal.timeout(2000)});
    } catch { continue; }
    location.replace(other.page + "#from=" + encodeURIComponent(status.node_id));
    return;
  }
}

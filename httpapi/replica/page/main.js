// The parts of the web UI that both planes share. Each plane's script defines the constant plane:
//   endpoints         the paths to get at each refresh
//   jobIds(bodies)    optional; returns the IDs of the jobs whose progress the fleet table shows
//   columns           the columns of the fleet table
//   emptyText         the text of an empty fleet table
//   listCommand       the kvctrld command that lists the whole fleet
//   events            the title and the line label of the events chart
//   measuresFleet     optional; true if the plane has a served hit rate
//   render(snapshot)  returns the fleet table's rows and summary, the tenant rows and the vLLM engine rows
//   diagnose(ids)     returns the holders of a prompt, and the reasons for a cache miss

const refreshIntervalMs = 3000;
const staleAfterMs = 15000;   // data older than this is marked as stale
const failOverAfterMs = 4000; // the UI switches to another replica after refreshes have failed for this long
const maxProblems = 6;
const maxFleetRows = 50;

let snapshot = null;       // the result of the last successful refresh
let failingSince = null;   // the time of the first failed refresh since then
let pendingRefresh = null; // the promise of the refresh in flight
const failedOverFrom = new URLSearchParams(location.hash.slice(1)).get("from"); // a replica ID, set by failOver

// replicaName returns the display name of a replica: its ID, or its address if the ID is a generated UUID.
function replicaName(id) {
  const n = snapshot && snapshot.status.nodes.find(n => n.node_id === id);
  if (!n || !/^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/.test(id)) return id;
  try { return new URL(n.url).host; } catch { return id; }
}

// findingList lists problems or notices, each with its advice.
function findingList(findings) {
  const items = findings.slice(0, maxProblems).map(f => el("li", f.detail, el("div.dim", f.advice)));
  if (findings.length > maxProblems) items.push(el("li.dim", `${findings.length - maxProblems} more not shown. Run kvctrld status to list all.`));
  return items.length > 0 && el("ul", items);
}

// renderHealth shows the problems and notices of the cluster, the engines and the MP servers.
function renderHealth(problems, summary) {
  const urgent = problems.filter(p => p.urgent).length;
  const title = urgent ? plural(urgent, "problem") : "Healthy";
  document.title = `${urgent ? "⚠ " + title : "✓"} · kvctrl`;
  const notices = problems.filter(p => !p.urgent);
  const box = el("div", el("strong", title), el("span", summary), findingList(problems.filter(p => p.urgent)),
    notices.length > 0 && el("p.notices", plural(notices.length, "notice")), findingList(notices));
  if (!$("health").firstChild?.isEqualNode(box)) $("health").replaceChildren(box);
  $("health").className = "health " + (urgent ? "bad" : "good");
}

function leaderText(status) {
  if (!status.leader.node_id) return `No leader. Term ${status.term}.`;
  const since = status.leader_known_ms ? ` for ${duration(status.leader_known_ms / 1000)}` : "";
  return `Leader: ${replicaName(status.leader.node_id)}${since}. Term ${status.term}, commit index ${number(status.commit_index)}.`;
}

function roleCell(node) {
  if (node.role === "leader") return el("b", "leader");
  if (node.joining) return "catching up";
  if (!node.voter) return "non-voter";
  return node.reachable === false ? "voter" : node.role || "–";
}

function reachabilityCell(node) {
  if (node.reachable === null) return el("td.dim", "unknown");
  if (node.reachable) return mark("good", "up");
  return mark("bad", "unreachable" + (node.last_contact_ms === null ? "" : " for " + duration(node.last_contact_ms / 1000)));
}

function renderCluster(status) {
  $("leader").textContent = leaderText(status);
  const pages = new Map(otherReplicas(status).map(o => [o.id, o.page]));
  updateRows($("nodes"), status.nodes.map(n => {
    const name = replicaName(n.node_id);
    return row(n.node_id, {
      Replica: el("td.name", pages.has(n.node_id) ? el("a", name, {href: pages.get(n.node_id)}) : name,
        n.node_id === status.node_id && el("span.dim", " (connected)"), {title: `ID ${n.node_id}, URL ${n.url}, peer address ${n.peer_addr}`}),
      Role: roleCell(n),
      Lag: el("td.n", number(n.lag)),
      Status: reachabilityCell(n),
      Version: n.version || "–",
      "": el("td.do", actionsButton(`replica ${name}`, () => openReplicaActions(n.node_id))),
    });
  }), "This replica has not joined a cluster yet.");
}

function openReplicaActions(id) {
  const name = replicaName(id);
  const transfer = {
    name: "Transfer leadership", confirm: `Make ${name} the leader`,
    describe: () => snapshot.status.leader.node_id === id ? `${name} is already the leader.`
      : `Transfers leadership to ${name}. Writes pause briefly, and none is lost.`,
    request: () => ({path: "/admin/transfer", body: {node_id: id}}),
    result: body => body.leader.node_id ? `${replicaName(body.leader.node_id)} is the leader.` : "Leadership transferred.",
  };
  const remove = {
    name: "Remove from cluster", confirm: `Remove ${name}`, danger: true,
    describe: () => {
      const remaining = snapshot.status.nodes.filter(n => n.node_id !== id);
      return `Removes ${name} from the cluster, which leaves ${plural(remaining.length, "replica")} (${plural(remaining.filter(n => n.voter).length, "voter")}). `
        + `Its data directory is not deleted, but ${name} can rejoin only with an empty one.`;
    },
    request: () => ({path: "/admin/leave", body: {node_id: id}}),
    result: () => `Removed ${name} from the cluster.`,
  };
  openActions("Replica " + name, [transfer, remove]);
}

const locationText = p => p.instance_id + (p.location ? " " + p.location : "");

function renderOperations(operations) {
  updateRows($("operations"), operations.map(op => {
    const hasProgress = isCopyJob(op) && op.copied_bytes !== undefined; // jobProgress shows the amount and the error
    const showsError = !hasProgress && errorOf(op) && (statusOf(op) !== "done" || op.kind === "evict");
    return row(op.event_id, {
      Started: el("td.dim", duration(snapshot.time / 1000 - op.created_us / 1e6) + " ago", {title: new Date(op.created_us / 1000).toISOString()}),
      Operation: el("td.name", el("b", op.kind), " " + locationText(op.source) + (op.destination ? " → " + locationText(op.destination) : ""), {title: op.event_id}),
      Status: el("td", statusMark(op), op.num_tokens && !hasProgress ? ", " + amount(op.num_tokens, op) : "",
        op.confirmed === "unconfirmed" && el("div.bad", "not confirmed by the destination"), showsError && el("div.dim", errorOf(op))),
      Details: el("td.name", isCopyJob(op) ? jobProgress(op) : workerResults(op)),
    });
  }), "No operations yet.");
}

// renderFleet shows the first rows that match the filter. Rows with a problem come first.
function renderFleet(rows) {
  const filter = $("filter").value.trim().toLowerCase();
  const matches = rows.filter(r => !filter || r.textContent.toLowerCase().includes(filter));
  matches.sort((a, b) => Boolean(b.querySelector(".mark.bad")) - Boolean(a.querySelector(".mark.bad")));
  $("search").hidden = rows.length <= 12 && !filter;
  updateRows($("fleet"), matches.slice(0, maxFleetRows), rows.length ? "Nothing matches the filter." : plane.emptyText);
  $("fleet-more").hidden = matches.length <= maxFleetRows;
  $("fleet-more").textContent = `${number(matches.length - maxFleetRows)} more not shown. Use the filter, or run kvctrld ${plane.listCommand}.`;
}

// otherPlaneLink links to the UI of the other plane. Behind a proxy its address is unknown, so there is no link.
function otherPlaneLink({plane: name, ports}) {
  const [ownPort, otherPort, text] = name === "engines" ? [ports.engines, ports.mp_servers, "View MP servers"] : [ports.mp_servers, ports.engines, "View in-process engines"];
  if (!otherPort || Number(location.port) !== ownPort) return [];
  return [" ", el("a", text, {href: `${location.protocol}//${location.hostname}:${otherPort}/`})];
}

function connectionText(status) {
  const name = replicaName(status.node_id);
  const text = `Connected to ${name === address ? name : `${name} via ${address}`}, updated ${clock(Date.now())}`;
  if (!status.nodes.some(n => n.node_id === failedOverFrom)) return text;
  return `${text}. Switched from ${replicaName(failedOverFrom)}, which stopped responding.`;
}

async function fetchAndRender() {
  const [{body: status, time}, recent, , ...responses] = await Promise.all([
    request("/admin/status"), request("/events?limit=12"), fetchHistory(), ...plane.endpoints.map(optionalRequest)]);
  const bodies = responses.map(r => r.body), operations = recent.body.events;
  // The list of operations lacks the progress of drains and warm-ups, so each of them needs a request of its own.
  const jobIds = new Set([...plane.jobIds?.(bodies) || [], ...operations.filter(isCopyJob).map(op => op.event_id)]);
  const jobResponses = await Promise.all([...jobIds].map(id => optionalRequest("/events/" + encodeURIComponent(id))));
  const jobs = new Map(jobResponses.flatMap(r => r.body ? [[r.body.event_id, r.body]] : []));
  snapshot = {status, at: performance.now(), time, bodies, jobs};

  const fleet = plane.render(snapshot);
  const counts = {"replica": status.nodes.length, "engine worker": status.workers, "MP server": status.servers,
    "vLLM engine": status.routing?.vllm_engines?.total, "router connection": status.routing?.kv_events?.router_connections};
  renderHealth(status.problems, Object.entries(counts).flatMap(([noun, n]) => n ? [plural(n, noun)] : []).join(", "));
  renderModels(status.hit_rate);
  renderCluster(status);
  renderFleet(fleet.rows);
  $("fleet-sum").replaceChildren(fleet.summary, ...otherPlaneLink(status));
  updateRows($("vllm-engines"), fleet.vllmEngines || []);
  $("vllm-engines").parentElement.hidden = !fleet.vllmEngines?.length;
  updateRows($("tenants"), fleet.tenants || []);
  $("tenants").parentElement.hidden = !fleet.tenants?.length;
  renderOperations(operations.map(op => jobs.get(op.event_id) || op));
  $("connection").textContent = connectionText(status);
  $("all").hidden = false;
  if (charts.length) drawCharts();
  else if (samples) startCharts();
}

// showStale marks the displayed data as out of date, and links to the other replicas.
function showStale(reason) {
  document.title = "✗ kvctrl";
  document.body.classList.add("stale");
  const age = snapshot ? ` The data below is from ${clock(Date.now() - (performance.now() - snapshot.at))}.` : "";
  const links = snapshot ? otherReplicas(snapshot.status).flatMap((o, i) => [i > 0 && ", ", el("a", replicaName(o.id), {href: o.page})]) : [];
  $("health").className = "health bad";
  $("health").replaceChildren(el("div", el("strong", "Disconnected"), el("span", reason + age), links.length > 0 && el("p", "Other replicas: ", links)));
  $("all").hidden = false;
}

function showSignIn(error) {
  $("sign-in").hidden = false;
  $("all").hidden = true;
  $("sign-in-error").textContent = error;
  document.title = "kvctrl: sign in";
  if (document.activeElement !== $("token")) $("token").focus();
}

// refresh updates the UI once. A call during a refresh returns the promise of that refresh.
function refresh() {
  pendingRefresh ??= fetchAndRender().then(() => {
    failingSince = null;
    document.body.classList.remove("stale");
    $("sign-in").hidden = true;
    $("sign-out").hidden = !token.get();
  }, async e => {
    if (e.status === 401) {
      const hadToken = Boolean(token.get());
      token.set(null);
      showSignIn(hadToken ? "Invalid API token." : "");
      return;
    }
    failingSince ??= performance.now();
    showStale(e instanceof ApiError ? `${address} returned an error: ${e.message}.` : `${address} is not responding.`);
    if (snapshot && performance.now() - failingSince > failOverAfterMs) await failOver(snapshot.status);
  }).finally(() => { pendingRefresh = null; });
  return pendingRefresh;
}

$("sign-in").addEventListener("submit", e => {
  e.preventDefault();
  const entered = $("token").value.trim();
  if (!/^[\x21-\x7e]+$/.test(entered)) {
    $("sign-in-error").textContent = "An API token consists of printable ASCII characters, without spaces.";
    return;
  }
  token.set(entered);
  $("token").value = "";
  refresh();
});
$("sign-out").addEventListener("click", () => { token.set(null); location.reload(); });
$("filter").addEventListener("input", () => snapshot && renderFleet(plane.render(snapshot).rows));

// parseTokenIds accepts "1, 2, 3", "0..1023", a response of /tokenize, or a log line that contains token IDs.
function parseTokenIds(text) {
  const field = /(?:tokens|token_ids|input_ids)['"]?\s*[:=]\s*(\[[-\d,\s]*\])/.exec(text);
  const ids = [];
  for (const word of (field ? field[1] : text).split(/[\s,[\]]+/).filter(x => x)) {
    if (!/^-?\d+(\.\.-?\d+)?$/.test(word)) throw new Error(`“${word.slice(0, 40)}” is not a token ID.`);
    const [first, last = first] = word.split("..").map(Number);
    for (let id = first; id <= last && ids.length < 1 << 20; id++) ids.push(id);
  }
  if (!ids.length) throw new Error("Enter at least one token ID.");
  return ids;
}

// tokenize sends the text and the selected tokenizer file to the replica, and returns the token IDs.
async function tokenize(text) {
  const file = $("tokenizer").files[0];
  if (!file) throw new Error("Select the model's tokenizer.json. It is in the same directory as the weights.");
  const body = new Blob([`{"add_special_tokens":${!$("bare").checked},"text":${JSON.stringify(text)},"tokenizer":`, file, "}"]);
  const ids = (await request("/tokenize", {method: "POST", body, timeoutMs: 60000, idempotent: true})).body.tokens;
  if (!ids.length) throw new Error("Enter the text of a prompt.");
  return ids;
}

$("prompt").addEventListener("change", () => {
  const asText = $("as-text").checked;
  $("text-help").hidden = !asText;
  $("prompt-help").hidden = asText;
  $("tokens").placeholder = asText ? "<|begin_of_text|>…" : "0..1023";
});

function holdersTable(holders, promptTokens) {
  const rows = holders.map(h => row(h.name, {
    Location: el("td.name", h.name, h.warning && [" ", mark("bad", h.warning)]),
    "Cached tokens": meter(h.tokens / promptTokens, `${number(h.tokens)} of ${number(promptTokens)}`),
    "": el("td.do", actionsButton(`this prompt on ${h.name}`, () => openActions(`Prompt of ${plural(promptTokens, "token")} on ${h.name}`, h.actions))),
  }));
  return el("table", el("thead", el("tr", el("th", "Location", {scope: "col"}), el("th", "Cached tokens", {scope: "col"}), el("td"))), el("tbody", rows));
}

$("prompt").addEventListener("submit", async e => {
  e.preventDefault();
  $("found").replaceChildren(el("p.dim", "Looking up…"));
  try {
    const ids = $("as-text").checked ? await tokenize($("tokens").value) : parseTokenIds($("tokens").value);
    const {reasons, holders} = await plane.diagnose(ids);
    $("found").replaceChildren(
      holders.length ? holdersTable(holders, ids.length) : el("p", el("b", "Cache miss: no prefix of this prompt is cached.")),
      el("p.dim", `Diagnosis at ${clock(Date.now())}:`),
      el("ol", reasons.map(r => el("li", r.detail, el("div.dim", r.advice)))));
  } catch (err) { $("found").replaceChildren(el("p.bad", err.message)); }
});

(async () => {
  $("fleet-head").append(el("tr", plane.columns.map(c => el("th", c, {scope: "col"})), el("td")));
  if (failedOverFrom) history.replaceState(null, "", location.pathname);
  setInterval(() => {
    const isStale = snapshot && !document.hidden && performance.now() - snapshot.at > staleAfterMs;
    if (isStale && !document.body.classList.contains("stale")) showStale(`Requests to ${address} are timing out.`);
  }, 1000);
  document.addEventListener("visibilitychange", () => { if (!document.hidden && $("sign-in").hidden) refresh(); });
  for (;;) {
    const start = performance.now();
    if (!document.hidden && $("sign-in").hidden) await refresh();
    // Back off when refreshes are slow, so that open tabs do not add to the load of a busy replica.
    await sleep(failingSince ? 1000 : Math.min(Math.max(refreshIntervalMs, 2 * (performance.now() - start)), staleAfterMs / 2));
  }
})();

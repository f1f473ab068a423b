// The web UI of the coordinator plane: LMCache's MP servers. main.js documents the constant plane.

const heartbeatWarningSeconds = 20; // by default, the coordinator expires a server soon after this
const maxJobsShown = 20;            // each job's progress costs one request per refresh
const maxTenantsShown = 10;
const maxEnginesShown = 20;

// The short labels of the problems in the attention section of GET /status. The health banner gives the details.
const problemLabels = {
  http_port_unreachable: "HTTP port unreachable", api_key_rejected: "API key rejected", hash_mismatch: "wrong hash algorithm",
  no_events: "no cache events", no_token_ids: "no token IDs", unreachable_address: "loopback address",
  same_id: "duplicate instance ID", limit_reached: "cache events rejected",
};

// LMCache lists each P2P peer as an L2 adapter, although the adapter stores nothing.
const isP2PAdapter = m => m.backend === "p2p" && !m.used_bytes;

// usageMeters shows the used bytes of each backend in a tier, and its capacity if the server has declared one.
const usageMeters = (modules, tier) => modules.filter(m => m.tier === tier && !isP2PAdapter(m)).map((m, _, shown) => {
  const label = shown.length > 1 && el("span.dim", " " + m.backend);
  if (!m.capacity_bytes) return el("div", bytes(m.used_bytes), label, {title: m.backend});
  const text = `${bytes(m.used_bytes)} of ${bytes(m.capacity_bytes)}`.replace(/ (\w+) of (.*) \1$/, " of $2 $1"); // "3 of 8 GiB"
  return el("div", meter(m.used_bytes / m.capacity_bytes, text), label, {title: m.backend});
});

// jobState shows the state and the progress of a server's drain or warm-up.
function jobState(server, job) {
  let state = mark("busy", server.warming ? "warming up" : "draining");
  if (server.drain_failed) state = mark("bad", "drain failed");
  else if (server.new_unique_bytes) state = mark("busy", `no longer drained: ${bytes(server.new_unique_bytes)} of new unique data`);
  else if (server.drained) state = mark("good", "drained, ready to stop");
  return [el("div", state), ...job ? jobProgress(job) : []];
}

// jobActions start or cancel a drain or a warm-up. server is the server's entry in the last snapshot.
function jobActions(id, server) {
  const path = kind => `/instances/${encodeURIComponent(id)}/${kind}`;
  const start = (kind, name, confirm, description) => ({
    name, confirm, describe: () => description,
    fields: [{name: "rate", label: "Rate limit", options: [["0", "none"], ["1000000000", "1 GB/s"], ["100000000", "100 MB/s"]]}],
    request: v => ({path: path(kind), body: {max_bytes_per_second: Number(v.rate)}}),
    result: () => "Started. The job continues if you close this dialog.",
  });
  const stop = (kind, name, description) => ({
    name, confirm: name, describe: () => description, request: () => ({path: path(kind), method: "DELETE"}), result: () => "Stopped.",
  });
  if (server.draining) return [stop("drain", "Stop drain", `Returns ${id} to normal service, so that it can receive copies again.`)];
  return [
    start("drain", "Drain", `Drain ${id}`, `Copies the chunks that only ${id} holds to other servers, hottest first. ${id} keeps serving, `
      + "but receives no copies until it restarts or the drain is stopped."),
    server.warming ? stop("warm", "Stop warm-up", `Stops copying chunks to ${id}.`)
      : start("warm", "Warm up", `Warm up ${id}`, `Copies the fleet's hottest chunks into the free L1 memory of ${id}.`),
  ];
}

// openServerActions opens the action dialog of a server. server is undefined if the server is no longer registered.
function openServerActions(id, server) {
  const forget = storage => ({
    name: storage ? "Forget, including local L2" : "Forget (remove from index)", confirm: `Forget ${id}`, danger: true,
    describe: () => (storage ? `Removes ${id}, its L1 entries and the entries of its local L2 from the index.` : `Removes ${id} and its L1 entries from the index. Its L2 entries stay.`)
      + " No cached data is deleted." + (server ? " If the server is still running, it registers again after its next heartbeat." : ""),
    request: () => ({path: "/admin/forget", body: {instance_id: id, storage}}),
    result: () => `Removed ${id} from the index.`,
  });
  openActions("MP server " + id, server ? [...jobActions(id, server), forget(false), forget(true)] : [forget(true)]);
}

// promptActions returns the actions for a prompt at one holder of /directory/diagnose.
function promptActions(ids, holder) {
  const id = holder.instance_id;
  const chunks = `this prompt's chunks (model ${holder.model_name}${holder.cache_salt ? `, tenant ${holder.cache_salt}` : ""}, ${plural(holder.world_size, "rank")})`;
  const prompt = {model_name: holder.model_name, world_size: holder.world_size, cache_salt: holder.cache_salt, tags: holder.tags, token_ids: ids};
  const servers = snapshot.bodies[0].instances.filter(s => !s.draining).map(s => [s.instance_id]);
  const targets = servers.filter(([other]) => other !== id);

  const pin = {
    name: "Pin", confirm: "Pin",
    fields: [
      {name: "ttl", label: "TTL", options: [["0", "none (until unpinned)"], ["600", "10 minutes after the last use"], ["3600", "1 hour after the last use"]]},
      {name: "to", label: "Also prefetch to", options: [["", "no server"], ...servers]},
    ],
    describe: v => `Protects ${chunks} from quota eviction.` + (v.to && ` Also loads them into L1 on ${v.to}, once.`),
    request: v => ({path: "/cache/pins", body: {...prompt, ...v.ttl === "0" ? {} : {ttl_seconds: Number(v.ttl), renew: true}, ...v.to && {prefetch_to: v.to}}}),
    result: body => `Pinned ${plural(body.affected, "key")}.`,
  };
  const unpin = {
    name: "Unpin", confirm: "Unpin",
    describe: () => `Releases one pin on ${chunks}. Chunks without a pin can be evicted when their tenant exceeds its quota.`,
    request: () => ({path: "/cache/pins", method: "DELETE", body: prompt}),
    result: body => `Unpinned ${plural(body.affected, "key")}.`,
  };
  if (!id) return [pin, unpin]; // the holder is a shared backend

  const move = {
    name: "Move to another server", confirm: "Move",
    fields: [{name: "to", label: "Destination", options: targets}, {name: "keep", label: `Keep the copy on ${id}`, checkbox: true}],
    describe: v => `Loads ${chunks} into L1 on ${v.to}.`
      + (v.keep ? "" : ` Once the copy is confirmed, deletes them from L1 on ${id}. This also affects other prompts with the same prefix.`),
    request: v => ({path: "/cache/moves", body: {...prompt, source_instance_id: id, target_instance_id: v.to, keep_source: v.keep}}),
    result: body => body.requested ? `Started moving ${plural(body.requested, "chunk")}.` : "Nothing to move: the prompt is shorter than one chunk.",
  };
  const prefetch = {
    name: "Prefetch into L1", confirm: `Prefetch on ${id}`,
    describe: () => `Loads ${chunks} from L2 into L1 on ${id}.`,
    request: () => ({path: "/cache/prefetches", body: {...prompt, instance_id: id}}),
    result: body => `Started prefetching ${plural(body.chunks, "chunk")}.`,
  };
  const remove = {
    name: "Delete", confirm: `Delete on ${id}`, danger: true,
    fields: [
      {name: "tier", label: "Tier", options: [["all", "L1 and L2"], ["l1", "L1 (memory)"], ["l2", "L2 (storage)"]]},
      {name: "force", label: "Also delete chunks that are pinned or in use", checkbox: true},
    ],
    describe: v => `Deletes ${chunks} from ${v.tier === "all" ? "L1 and L2" : v.tier.toUpperCase()} on ${id}, ${v.force ? "including" : "except"} chunks that are pinned or in use. `
      + "Prompts that need the deleted chunks are recomputed.",
    request: v => ({path: "/cache/delete", body: {...prompt, instance_id: id, tier: v.tier, force: v.force}}),
    result: body => `Deleted ${plural(body.affected, "key")}.` + (body.skipped ? ` Skipped ${plural(body.skipped, "key")} (pinned or in use).` : ""),
  };
  return [pin, unpin, ...targets.length ? [move] : [], prefetch, remove];
}

// tenantRows lists the tenants that are closest to their quota. It returns no rows if the fleet uses neither salts nor quotas.
function tenantRows(tenants) {
  if (!tenants.some(t => t.cache_salt || t.quota_exists)) return [];
  const gib = 2 ** 30, quotaUsed = t => t.quota_exists ? t.usage_gb / t.quota_limit_gb || 0 : 0;
  const rows = [...tenants].sort((a, b) => quotaUsed(b) - quotaUsed(a) || b.usage_gb - a.usage_gb).slice(0, maxTenantsShown).map(t => row(t.cache_salt, {
    Tenant: el("td.name", t.cache_salt || el("span.dim", "(no cache salt)")),
    "Storage (L2)": el("td", t.quota_exists ? meter(quotaUsed(t), bytes(t.usage_gb * gib)) : bytes(t.usage_gb * gib)),
    Quota: el("td", t.quota_exists ? bytes(t.quota_limit_gb * gib) : el("span.dim", "default"), t.leased_gb > 0 && `, ${bytes(t.leased_gb * gib)} leased`),
  }));
  if (tenants.length <= maxTenantsShown) return rows;
  return [...rows, row("", {"": el("td.dim", `${number(tenants.length - maxTenantsShown)} more not shown. Run kvctrld quota to list all.`, {colspan: 3})})];
}

// vllmEngineRows lists the vLLM engines whose KV events the replica subscribes to. Unreadable engines come first.
function vllmEngineRows(engines) {
  const state = e => e.error ? [mark("bad", "unreadable"), el("div.dim", e.error)] : e.connected ? mark("good", "connected") : mark("busy", "connecting");
  const rows = [...engines].sort((a, b) => Boolean(b.error) - Boolean(a.error)).slice(0, maxEnginesShown).map(e => row(e.pod, {
    "vLLM engine": el("td.name", e.pod),
    Model: el("td.name", e.model_name || "–"),
    "MP server": el("td.name", e.instance_id || "–"),
    "KV events": el("td.name", state(e), {title: e.events}),
  }));
  if (engines.length <= maxEnginesShown) return rows;
  return [...rows, row("", {"": el("td.dim", `${number(engines.length - maxEnginesShown)} more not shown. Run kvctrld instances to list all.`, {colspan: 4})})];
}

// serverStatus returns the status lines of a server. The health banner gives the remedies.
// server is undefined if the server is no longer registered. report is the body of GET /status.
function serverStatus(id, server, report, jobs) {
  const problems = [], notices = [];
  const codes = report.attention.filter(a => a.instance_id === id).map(a => a.code);
  const heartbeatAge = report.registry.seconds_since_heartbeat[id];
  if (!server) notices.push("not registered; its stored chunks are still indexed");
  else if (heartbeatAge > heartbeatWarningSeconds) problems.push(`no heartbeat for ${duration(heartbeatAge)}`);
  if (server?.unverified) notices.push("restored from a backup; waiting for the server to register again");
  problems.push(...codes.flatMap(code => problemLabels[code] || []));
  if (server && !report.ingest.streams[id] && !codes.includes("no_events")) notices.push("no cache events received yet");
  for (const gap of report.healing.incomplete.filter(gap => gap.instance_id === id)) {
    notices.push(`${gap.tier.toUpperCase()} index may be incomplete`);
  }
  return [
    ...problems.map(p => el("div", mark("bad", p))),
    !problems.length && server && !server.unverified && mark("good", notices.length ? "up" : "healthy"),
    ...server?.event_id ? jobState(server, jobs.get(server.event_id)) : [],
    ...notices.map(n => el("div.dim", n)),
  ];
}

// uniqueDataCell shows only_here_bytes, which is null or absent if the server's contents are unknown.
const uniqueDataCell = n => typeof n === "number"
  ? el("td", bytes(n), {title: "Data that was used in the last hour and has no confirmed copy elsewhere"})
  : el("td.dim", "unknown", {title: "The server has sent no cache events, or some of them were lost"});

const plane = {
  endpoints: ["/instances", "/instances/usage", "/status", "/quota?tier=l2", "/instances/worth"],
  jobIds: ([registered]) => registered.instances.flatMap(s => s.event_id || []).slice(0, maxJobsShown),
  columns: ["Server", "Memory (L1)", "Storage (L2)", "Unique data", "Status"],
  emptyText: "No MP servers are registered. To use LMCache, start lmcache server with --coordinator-url set to this cluster (LMCache operator: spec.coordinator.url).",
  measuresFleet: true,
  listCommand: "instances",
  events: {title: "Event batches/s", label: "batches"},

  render({status, jobs, bodies: [registered, usage, report, quotas, worth]}) {
    const uniqueBytes = new Map((worth?.instances || []).map(w => [w.instance_id, w.only_here_bytes]));
    const servers = new Map(registered.instances.map(s => [s.instance_id, s]));
    const rows = usage.instances.map(({instance_id: id, modules}) => {
      const server = servers.get(id);
      return row(id, {
        Server: el("td.name", id, {title: server ? `${server.ip}:${server.http_port}` : ""}),
        "Memory (L1)": el("td", usageMeters(modules, "l1")),
        "Storage (L2)": el("td", usageMeters(modules, "l2")),
        "Unique data": uniqueDataCell(uniqueBytes.get(id)),
        Status: el("td.name", serverStatus(id, server, report, jobs)),
        "": el("td.do", actionsButton(`MP server ${id}`, () => openServerActions(id, server))),
      });
    });
    for (const m of usage.shared_modules) {
      rows.push(row([m.tier, m.backend], {Server: `shared ${m.backend}`, "Memory (L1)": "", "Storage (L2)": el("td", usageMeters([m], m.tier)), "Unique data": "", Status: "", "": ""}));
    }
    const chunkSize = status.chunk_size ? `Chunk size: ${status.chunk_size} tokens.` : "The chunk size is set when the first engine starts.";
    return {
      rows, tenants: tenantRows(quotas?.by_cache_salt || []), vllmEngines: vllmEngineRows(report.vllm_engines || []),
      summary: `${plural(servers.size, "MP server")}. ${chunkSize}`,
    };
  },

  async diagnose(ids) {
    const {body} = await request("/directory/diagnose", {method: "POST", body: {token_ids: ids}, timeoutMs: 60000, idempotent: true});
    const holders = body.holders.map(h => ({
      name: `${h.instance_id || "shared " + h.backend}, model ${h.model_name}` + (h.cache_salt ? `, tenant ${h.cache_salt}` : ""),
      tokens: h.tokens, actions: promptActions(ids, h),
    }));
    return {reasons: body.reasons, holders};
  },
};

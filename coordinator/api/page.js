// The plane of LMCache's MP servers.

const silence = 20; // seconds without a heartbeat; the coordinator removes a server soon after

// used tells the bytes in one tier of a server, and how much it can hold if that is known.
const used = (modules, tier) => modules.filter(m => m.tier === tier).map(m =>
  el("div", m.capacity_bytes ? meter(m.used_bytes / m.capacity_bytes, `${bytes(m.used_bytes)} of ${bytes(m.capacity_bytes)}`.replace(/ (\w+) of (.*) \1$/, " of $2 $1")) : bytes(m.used_bytes), {title: m.backend}));

// mostCopied is for how many servers the page says how far a drain or a warm-up is.
const mostCopied = 20;

// copying tells what is copied for a server.
function copying(server, events) {
  const e = events.get(server.event_id), how = e ? copied(e) : [];
  const state = server.drain_failed ? mark("bad", "could not be drained") : mark("busy", server.warming ? "being warmed" : server.drained ? "drained: it can stop" : "being drained");
  return [el("div", state), ...how];
}

// copyCommands take a server out of the fleet and into it. server is it as it was when it was last seen.
function copyCommands(id, server) {
  const path = "/instances/" + encodeURIComponent(id);
  const fields = [{name: "rate", label: "Copy", options: [["0", "as fast as the servers can"], ["1000000000", "1 GB a second at most"], ["100000000", "100 MB a second at most"]]}];
  const send = verb => v => ({path: `${path}/${verb}`, body: {max_bytes_per_second: Number(v.rate)}}), done = () => "Under way, also when this is closed.";
  return [
    server.draining ? {name: "end its drain", yes: "End it", says: () => `${id} is a server like the others again.`, send: () => ({path: path + "/drain", method: "DELETE"}), done: () => `${id} is not drained any more.`}
      : {name: "drain it", yes: `Drain ${id}`, fields, says: () => `What only ${id} has is copied to others, what was needed most first. It goes on serving. Nothing is copied to it until it restarts or its drain is ended; routers may still send it prompts.`, send: send("drain"), done},
    ...server.draining ? [] : [server.warming ? {name: "end its warm-up", yes: "End it", says: () => `Nothing more is copied to ${id}.`, send: () => ({path: path + "/warm", method: "DELETE"})}
      : {name: "warm it", yes: `Warm ${id}`, fields, says: () => `${id} loads what the fleet uses most, as far as it has room.`, send: send("warm"), done}],
  ];
}

function serverCommands(id, server) {
  const registered = Boolean(server);
  const forget = storage => ({name: storage ? "forget it and its disks" : "forget it", yes: `Forget ${id}`, harm: true,
    says: () => `The replicas forget ${id} and what it held in memory${storage ? " and on its own disks" : "; what is on its disks stays known"}. ${registered ? "If it still runs, it comes back with its next heartbeat." : "It is not registered any more."}`,
    send: () => ({path: "/admin/forget", body: {instance_id: id, storage}}), done: () => `${id} is forgotten.`});
  act("MP server " + id, registered ? [...copyCommands(id, server), forget(false), forget(true)] : [forget(true)]);
}

function promptCommands(ids, h) {
  const whose = `model ${h.model_name}${h.cache_salt ? `, tenant ${h.cache_salt}` : ""}, ${many(h.world_size, "rank")}`, tokens = many(ids.length, "token");
  const body = {model_name: h.model_name, world_size: h.world_size, cache_salt: h.cache_salt, tags: h.tags, token_ids: ids}, at = {...body, instance_id: h.instance_id};
  const all = now.answers[0].instances.filter(i => !i.draining).map(i => [i.instance_id, i.instance_id]), others = all.filter(i => i[0] !== h.instance_id);
  const pins = [
    {name: "pin it", yes: "Pin", fields: [{name: "ttl", label: "Until", options: [["0", "they are unpinned"], ["600", "nobody has used them for 10 minutes"], ["3600", "nobody has used them for an hour"]]},
      {name: "to", label: "Load them into the memory of", options: [["", "no server"], ...all]}],
      says: v => `The chunks of these ${tokens} (${whose}) stay when their tenant is over its quota.` + (v.to && ` ${v.to} loads them into memory, once.`),
      send: v => ({path: "/cache/pins", body: {...body, ...v.ttl === "0" ? {} : {ttl_seconds: Number(v.ttl), renew: true}, ...v.to && {prefetch_to: v.to}}}), done: got => `Pinned ${many(got.affected, "key")}.`},
    {name: "unpin it", yes: "Unpin", says: () => `One pin is taken off the chunks of these ${tokens} (${whose}). Without any, they can go when their tenant is over its quota.`,
      send: () => ({path: "/cache/pins", method: "DELETE", body}), done: got => `Unpinned ${many(got.affected, "key")}.`},
  ];
  if (!h.instance_id) return pins;
  return [
    ...pins,
    ...others.length ? [{name: "move it to another server", yes: "Move it", fields: [{name: "to", label: "To", options: others}, {name: "keep", label: `${h.instance_id} keeps it, too`, tick: true}],
      says: v => `${v.to} loads the chunks of these ${tokens} (${whose}) into memory.` + (v.keep ? "" : ` When it has all of them, ${h.instance_id} deletes them from its memory, also for other prompts that begin with them.`),
      send: v => ({path: "/cache/moves", body: {...body, source_instance_id: h.instance_id, target_instance_id: v.to, keep_source: v.keep}}),
      done: got => got.requested ? `${many(got.requested, "chunk")} on the way.` : "It is shorter than a chunk."}] : [],
    {name: "load it into memory", yes: `Load at ${h.instance_id}`, says: () => `${h.instance_id} loads the chunks of these ${tokens} (${whose}) from L2 into L1.`,
      send: () => ({path: "/cache/prefetches", body: at}), done: got => `${h.instance_id} loads ${many(got.chunks, "chunk")}.`},
    {name: "delete it", yes: `Delete at ${h.instance_id}`, harm: true,
      fields: [{name: "tier", label: "Where", options: [["all", "memory and storage (L1, L2)"], ["l1", "memory (L1)"], ["l2", "storage (L2)"]]}, {name: "force", label: "also if pinned or in use", tick: true}],
      says: v => `${h.instance_id} deletes the chunks of these ${tokens} (${whose}) from ${v.tier === "all" ? "L1 and L2" : v.tier.toUpperCase()}${v.force ? ", pinned ones and those in use included" : "; what is pinned or in use stays"}. Prompts that need them are computed again.`,
      send: v => ({path: "/cache/delete", body: {...at, tier: v.tier, force: v.force}}), done: got => `Deleted ${many(got.affected, "key")}` + (got.skipped ? `; ${many(got.skipped, "key")} stayed, pinned or in use.` : ".")},
  ];
}

// tenants are the fullest ones, if there is more than the one without a salt, or a quota.
function tenants(all) {
  if (!all.some(q => q.cache_salt || q.quota_exists)) return [];
  const share = q => q.quota_exists ? q.usage_gb / q.quota_limit_gb || 0 : 0, gib = 2 ** 30, shown = 10;
  const rows = [...all].sort((a, b) => share(b) - share(a) || b.usage_gb - a.usage_gb).slice(0, shown).map(q => row(q.cache_salt, {
    Tenant: el("td.name", q.cache_salt || el("span.dim", "without a salt")),
    "Storage (L2)": el("td", q.quota_exists ? meter(share(q), bytes(q.usage_gb * gib)) : bytes(q.usage_gb * gib)),
    Quota: el("td", q.quota_exists ? bytes(q.quota_limit_gb * gib) : el("span.dim", "none of its own"), q.leased_gb > 0 && `, ${bytes(q.leased_gb * gib)} leased`),
  }));
  return all.length > shown ? [...rows, row("", {"": el("td.dim", `and ${number(all.length - shown)} more: see kvctrld quota`, {colspan: 3})})] : rows;
}

const plane = {
  reads: ["/instances", "/instances/usage", "/status", "/quota?tier=l2", "/instances/worth"], verb: "instances", nobody: "No MP server is registered: start one with this replica as its coordinator.",
  columns: ["Server", "Memory (L1)", "Storage (L2)", "Only here", "State"],
  events: {title: "Event batches a second", name: "of MP servers"},

  follows: ([registered]) => registered.instances.flatMap(i => i.event_id || []).slice(0, mostCopied),

  show({st, events, answers: [registered, usage, known, quotas, worth]}) {
    const only = new Map((worth?.instances || []).map(w => [w.instance_id, w.only_here_bytes]));
    const here = new Map(registered.instances.map(i => [i.instance_id, i]));
    const rows = usage.instances.map(u => {
      const id = u.instance_id, i = here.get(id), bad = [], notes = []; // the verdict says what to do
      const heard = known.registry.seconds_since_heartbeat[id];
      if (!i) notes.push("not registered any more; what it stored is still known");
      else if (heard > silence) bad.push(`silent for ${ago(heard)}`);
      if (i && !known.ingest.streams[id]) notes.push("has reported nothing yet");
      for (const p of known.healing.incomplete.filter(p => p.instance_id === id)) {
        const lost = p.missing_batches + p.events_dropped;
        (lost || p.tier === "l1" ? bad : notes).push(`${p.tier.toUpperCase()} is not known whole`);
      }
      return row(id, {
        Server: el("td.name", id, {title: i ? `${i.ip}:${i.http_port}` : ""}),
        "Memory (L1)": el("td", used(u.modules, "l1")), "Storage (L2)": el("td", used(u.modules, "l2")),
        "Only here": el("td", only.has(id) && bytes(only.get(id)), {title: "What was used within an hour, and nobody else has"}),
        State: el("td.name", bad.map(b => el("div", mark("bad", b))), !bad.length && i && mark("good", notes.length ? "alive" : "alive, complete"), i?.event_id && copying(i, events), notes.map(n => el("div.dim", n))),
        "": el("td.do", button("Commands for MP server", id, () => serverCommands(id, i))),
      });
    });
    for (const m of usage.shared_modules) rows.push(row([m.tier, m.backend], {Server: `shared ${m.backend}`, "Memory (L1)": "", "Storage (L2)": el("td", used([m], m.tier)), "Only here": "", State: "", "": ""}));
    const total = many(registered.instances.length, "MP server");
    return {rows, tenants: tenants(quotas?.by_cache_salt || []), fleet: `${total}, ` + (st.chunk_size ? `chunks of ${st.chunk_size} tokens.` : "no engine has started yet.")};
  },

  async explain(ids) {
    const d = (await ask("/directory/diagnose", {method: "POST", body: {token_ids: ids}, limit: 60000, question: true})).body;
    return {reasons: d.reasons, holders: d.holders.map(h => ({
      who: `${h.instance_id || "shared " + h.backend}, model ${h.model_name}` + (h.cache_salt ? `, tenant ${h.cache_salt}` : ""), tokens: h.tokens, commands: promptCommands(ids, h),
    }))};
  },
};

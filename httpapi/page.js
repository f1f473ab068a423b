// The web UI of the controller plane: engines that run LMCache in-process. main.js documents the constant plane.

const cpuLocation = "LocalCPUBackend";
const tierNames = {LocalCPUBackend: "CPU", LocalDiskBackend: "disk", RemoteBackend: "remote", P2PBackend: "P2P"};
const tierName = location => tierNames[location] || location;

// engineProblems lists the problems of an engine's workers. The health banner gives the remedies.
function engineProblems(engine) {
  const checks = {
    "unresponsive": w => w.liveness !== "alive",
    "not registered": w => w.unregistered,
    "duplicate instance ID": w => w.rival,
    "events lost": w => w.sync_state === "unrepaired",
    "full sync failing": w => w.sync_failures,
  };
  return Object.entries(checks).flatMap(([problem, isAffected]) => {
    const ids = engine.workers.filter(isAffected).map(w => String(w.worker_id));
    return ids.length ? [(ids.length === engine.workers.length ? "" : `worker ${list(ids)}: `) + problem] : [];
  });
}

const chunkCount = (engine, location) => engine.workers.flatMap(w => w.locations).filter(l => l.location === location).reduce((n, l) => n + l.key_count, 0);
const locationsOf = engine => [...new Set(engine.workers.flatMap(w => w.locations.map(l => l.location)))].sort();
const engines = () => snapshot.bodies[0].instances;
const engineById = id => engines().find(e => e.instance_id === id) || {instance_id: id, key_count: 0, workers: []};

function openEngineActions(id) {
  const check = {
    name: "Check health", confirm: `Check ${id}`,
    describe: () => `Runs a health check on each worker of ${id}. The cache is not changed.`,
    request: () => ({path: "/health", body: {instance_id: id}}),
    result: body => list(Object.entries(body.error_codes).map(([worker, code]) => `worker ${worker}: ${code ? "error " + code : "healthy"}`)),
  };
  const clear = { // LMCache cannot clear any other location
    name: "Clear CPU cache", confirm: `Clear ${id}`, danger: true,
    describe: () => `Deletes ${plural(chunkCount(engineById(id), cpuLocation), "chunk")} from the CPU memory of ${id} (${plural(engineById(id).workers.length, "worker")}), `
      + "except chunks that are pinned or in use. Prompts that need the deleted chunks are recomputed or read from another tier.",
    request: () => ({path: "/clear", body: {instance_id: id, location: cpuLocation}}),
    result: body => `Cleared ${plural(body.num_tokens, "token")}.`,
  };
  const forget = {
    name: "Forget (remove from index)", confirm: `Forget ${id}`, danger: true,
    describe: () => `Removes ${id} and its ${plural(engineById(id).key_count, "chunk")} from the index. Use this for an engine that is permanently gone. `
      + "The engine is not notified. If it is still running, it reappears with its next message.",
    request: () => ({path: "/admin/forget", body: {instance_id: id}}),
    result: () => `Removed ${id} from the index.`,
  };
  openActions("Engine " + id, locationsOf(engineById(id)).includes(cpuLocation) ? [check, clear, forget] : [check, forget]);
}

// promptActions returns the actions for a prompt that the engine named source holds in a location.
function promptActions(ids, source, location) {
  const targets = engines().map(e => e.instance_id).filter(id => id !== source);
  const transfer = keepSource => ({
    name: keepSource ? "Copy to another engine" : "Move to another engine", confirm: keepSource ? "Copy" : "Move",
    fields: [{name: "to", label: "Destination", options: targets.map(id => [id])}],
    describe: v => `Copies this prompt's chunks from ${location} on ${source} to the CPU memory of ${v.to}. ${source} ${keepSource ? "keeps" : "then deletes"} its copy.`,
    request: v => ({path: "/move", body: {old_position: [source, location], new_position: [v.to, cpuLocation], tokens: ids, should_copy: keepSource}}),
    result: body => `${keepSource ? "Copied" : "Moved"} ${plural(body.num_tokens, "token")}.`,
  });
  const inPlace = (name, pastTense, description, options) => ({
    name, confirm: `${name} on ${source}`, describe: () => description,
    request: () => ({path: "/" + name.toLowerCase(), body: {instance_id: source, location, tokens: ids, ...options}}),
    result: body => `${pastTense} ${plural(body.num_tokens, "token")}.`,
  });
  const chunks = `this prompt's chunks in ${location} on ${source}`;
  return [
    inPlace("Pin", "Pinned", `Protects ${chunks} from eviction. Since LMCache 0.5.7, a pin lasts until the engine restarts. `
      + "In earlier versions, it expires after the engine's pin_timeout_sec (default: 5 minutes)."),
    ...targets.length ? [transfer(true), transfer(false)] : [],
    inPlace("Compress", "Compressed", `Compresses ${chunks} with CacheGen. The compression is lossy.`, {method: "cachegen"}),
    inPlace("Decompress", "Decompressed", `Decompresses ${chunks}.`, {method: "cachegen"}),
  ];
}

function engineRow(engine) {
  const {instance_id: id, workers} = engine;
  const problems = engineProblems(engine), alive = workers.filter(w => w.liveness === "alive").length;
  const hasGap = workers.some(w => w.locations.some(l => l.lossy)); // a notice, because the index repairs itself
  const tiers = locationsOf(engine).flatMap((l, k) => [k > 0 && ", ", tierName(l) + " ", el("b", number(chunkCount(engine, l)))]);
  return row(id, {
    Engine: el("td.name", id, {title: list(workers.map(w => `worker ${w.worker_id} at ${w.ip}:${w.port}`))}),
    Workers: alive === workers.length ? number(alive) : `${alive} of ${workers.length}`,
    "Cached chunks": el("td.name", tiers.length ? tiers : "none"),
    Status: el("td.name", problems.length ? problems.map(p => el("div", mark("bad", p))) : mark("good", hasGap ? "up" : "healthy"),
      hasGap && el("div.dim", "index may be incomplete")),
    "": el("td.do", actionsButton(`engine ${id}`, () => openEngineActions(id))),
  });
}

const plane = {
  endpoints: ["/instances"],
  columns: ["Engine", "Workers", "Cached chunks", "Status"],
  emptyText: "No engines are registered. Start LMCache with this cluster as its controller.",
  listCommand: "workers",
  events: {title: "Cache events/s", label: "events"},

  render({status, bodies: [{instances}]}) {
    const workers = instances.flatMap(e => e.workers).length;
    return {
      rows: instances.map(engineRow),
      summary: `${plural(instances.length, "engine")}, ${plural(workers, "worker")}, ${plural(status.keys, "chunk")} (counted per worker).`,
    };
  },

  async diagnose(ids) {
    const {body} = await request("/diagnose", {method: "POST", body: {tokens: ids}, timeoutMs: 60000, idempotent: true});
    const holders = body.profiles.flatMap(p => p.instances.map(i => ({
      name: `${i.instance_id} (${tierName(i.location)})`, tokens: i.tokens, warning: i.suspect ? "unresponsive" : i.lossy ? "events lost" : "",
      actions: promptActions(ids, i.instance_id, i.location),
    })));
    return {reasons: body.reasons, holders: holders.sort((a, b) => b.tokens - a.tokens)};
  },
};

// The actions on an in-process engine, and on a prompt that it holds.

import {
  cacheName, chunksByLocation, cpuLocation, diskLocation, hasPlugin, separatesScopes, tierName,
} from "../lib/engines.js";
import {list, plural, sentence} from "../lib/format.js";
import {compareText} from "../lib/rows.js";

const ttls = [["0", "none (until unpinned)"], ["600", "10 minutes"], ["3600", "1 hour"], ["86400", "1 day"]];
const everywhere = "all"; // the choice of all locations

const healthCodes = {
  0: "healthy",
  "-1001": "responded with an error (see the engine's log)",
  "-1002": "sent an unexpected response",
  "-1003": "sent a response that cannot be decoded",
  "-1004": "did not respond in time",
  "-1005": "could not be reached",
  "-1006": "is busy with an earlier command",
};

// tokenResult returns the properties with which an action reports the tokens that it has affected.
const tokenResult = pastTense => ({
  didNothing: body => body.num_tokens === 0,
  result: body => body.num_tokens ? `${pastTense} ${plural(body.num_tokens, "token")}.`
    : `Nothing was ${pastTense.toLowerCase()}.`,
});

// wrongAnswers returns the warning for a command that deletes chunks on an engine without the plugin.
const wrongAnswers = (command, id, precaution) =>
  `If ${id} is busy, ${command} can make it give wrong answers, because it lacks the plugin kvctrl-lmcache. `
  + `By default, ${precaution} if it sees the engine store chunks, but stop its traffic to be sure. `;

export function engineActions({instance_id: id, key_count: keys, workers}) {
  const chunks = chunksByLocation(workers);
  const check = {
    name: "Check health", confirm: "Check",
    describe: () => `Runs a health check on each worker of ${id}. The cache is not changed.`,
    request: () => ({path: "/health", body: {instance_id: id}}),
    hasFailed: body => Object.values(body.error_codes).some(Boolean),
    result: body => list(Object.entries(body.error_codes)
      .map(([worker, code]) => `worker ${worker}: ${healthCodes[code] ?? "error " + code}`)),
  };
  const clear = {
    name: "Clear CPU cache", confirm: "Clear", danger: true,
    describe: () => (hasPlugin({workers}) ? "" : wrongAnswers("a clear", id, "kvctrl refuses the clear"))
      + `Deletes ${plural(chunks.get(cpuLocation), "chunk")} from the CPU cache of ${id} `
      + `(${plural(workers.length, "worker")}), except chunks that are `
      + (hasPlugin({workers}) ? "pinned or in use. " : "pinned, in use or moved. ")
      + "Prompts that need the deleted chunks are recomputed or read from another tier.",
    request: () => ({path: "/clear", body: {instance_id: id, location: cpuLocation}}),
    ...tokenResult("Cleared"),
  };
  const clearDisk = {
    name: "Clear disk", confirm: "Clear", danger: true,
    describe: () => (chunks.has(diskLocation)
      ? `Deletes ${plural(chunks.get(diskLocation), "chunk")} from the disk of ${id} `
        + `(${plural(workers.length, "worker")}), except chunks that are pinned or in use. `
      : `Empties the disk of ${id}, if it has one. The index lists no chunks there. `)
      + "The files of earlier runs are deleted too. The CPU cache is not changed.",
    request: () => ({path: "/clear", body: {instance_id: id, location: diskLocation}}),
    ...tokenResult("Cleared"),
  };
  const unpinAll = {
    name: "Unpin all", confirm: "Unpin", danger: true,
    describe: () => `Releases all pins of ${id}, in memory and on disk, including those of other users. `
      + "Their chunks stay cached until they are evicted.",
    request: () => ({path: "/unpin", body: {instance_id: id, all: true}}),
    ...tokenResult("Unpinned"),
  };
  const forget = {
    name: "Forget", confirm: "Forget", danger: true,
    describe: () => `Removes ${id} and its ${plural(keys, "chunk")} from the index. Use this for an engine that is `
      + "permanently gone. The engine is not notified. If it is still running, it reappears with its next message.",
    request: () => ({path: "/admin/forget", body: {instance_id: id}}),
    result: () => `Removed ${id} from the index.`,
  };
  return [
    check,
    chunks.has(cpuLocation) && clear,
    hasPlugin({workers}) && clearDisk,
    hasPlugin({workers}) && unpinAll,
    forget,
  ].filter(Boolean);
}

// pinActions takes the ID of an engine, and one of its pins from GET /pins.
export const pinActions = (id, {pin_id: pinId, location, num_tokens: tokens}) => [{
  name: "Unpin", confirm: "Unpin", unavailable: !pinId,
  describe: () => pinId ? `Releases this pin of ${plural(tokens, "token")} in ${cacheName(location)}. `
    + "Its chunks stay cached until they are evicted, and other prompts keep their pins."
    : "This needs version 0.17 of the plugin kvctrl-lmcache. Look up the prompt to release its pin.",
  request: () => ({path: "/unpin", body: {instance_id: id, location, pin_id: pinId}}),
  ...tokenResult("Unpinned"),
}];

// enginePromptActions takes the prompt's token IDs, a holder from POST /diagnose, the engines of GET /instances, and
// the request fields of the prompt's scope.
export function enginePromptActions(tokens, {instance_id: source, location}, engines, scope = {}) {
  const byId = new Map(engines.map(engine => [engine.instance_id, engine]));
  // A move sends the chunks of each rank to the same rank of the destination.
  const ranksOf = id => byId.get(id)?.workers.length;
  const hasScope = Object.keys(scope).length > 0;
  const hashesAlike = id => !hasScope || separatesScopes(byId.get(id)) === separatesScopes(byId.get(source));
  const prompt = {tokens, ...scope};
  const targets = [...byId.keys()].filter(id => id !== source && ranksOf(id) === ranksOf(source) && hashesAlike(id))
    .sort(compareText).map(id => [id]);
  const isUnmodified = id => !hasPlugin(byId.get(id));
  const memoryCost = ids => ids.length
    ? ` Without the plugin kvctrl-lmcache, the chunks take memory on ${list(ids)} until a restart.` : "";
  const transfer = (verb, pastTense, keepsSource) => ({
    name: verb + " to another engine", confirm: verb, danger: !keepsSource && isUnmodified(source),
    fields: [{name: "to", label: "Destination", options: targets}],
    describe: ({to}) =>
      (keepsSource || !isUnmodified(source) ? "" : wrongAnswers("a move", source, "kvctrl only copies"))
      + `Copies this prompt's chunks from ${cacheName(location)} of ${source} to the CPU cache of ${to}. ${source} `
      + (keepsSource ? "keeps its copy." : "then deletes that copy and ends its pin. A shared prefix is deleted too, "
        + "unless another pin covers it.")
      + memoryCost([source, to].filter(isUnmodified)),
    request: ({to}) => ({
      path: "/move",
      body: {old_position: [source, location], new_position: [to, cpuLocation], ...prompt, should_copy: keepsSource},
    }),
    ...tokenResult(pastTense),
    // The response's warnings say why the source has kept chunks.
    result: body => tokenResult(body.remaining_chunks ? "Copied" : pastTense).result(body),
  });
  const noTransfer = {
    name: "Copy or move", confirm: "Move", unavailable: true,
    describe: () => `No other engine can receive this prompt. It needs ${plural(ranksOf(source), "worker")}, like `
      + source + (hasScope ? ", and the same support for tenants, tags and adapters." : "."),
  };
  // A lookup names one location of each engine, but the prompt may be in its other one too.
  const locations = [location, ...[cpuLocation, diskLocation]
    .filter(other => other !== location && chunksByLocation(byId.get(source)?.workers ?? []).has(other))];
  const locationFields = (...extra) => locations.length < 2 ? []
    : [{name: "at", label: "Location", options: [...extra, ...locations.map(at => [at, tierName(at)])]}];
  const chunksIn = (...at) => `this prompt's chunks in ${list(at.map(cacheName))} of ${source}`;
  const command = (verb, at, options) =>
    ({path: "/" + verb.toLowerCase(), body: {instance_id: source, location: at, ...prompt, ...options}});
  // describe receives the phrase for the chunks in the selected location.
  const inPlace = (verb, pastTense, describe, options) => ({
    name: verb, confirm: verb, describe: ({at = location} = {}) => describe(chunksIn(at)),
    request: ({at = location} = {}) => command(verb, at, options),
    ...tokenResult(pastTense),
  });
  const permanentPin = {
    ...inPlace("Pin", "Pinned", chunks => `Pins can fill the cache of ${source}, which then stops caching or `
      + "hangs. Without the current plugin kvctrl-lmcache, a pin lasts until the engine restarts (or 5 minutes, up to "
      + `LMCache 0.5.6). Protects ${chunks} from eviction.`),
    fields: locationFields(),
  };
  const expiringPin = {
    ...inPlace("Pin", "Pinned", chunks => `Protects ${chunks} from eviction until the pin expires or is released. `
      + "A longer pin of this prompt keeps its expiry. Pins take at most half of the cache."),
    fields: [...locationFields(), {name: "ttl", label: "TTL", options: ttls}],
    request: ({at = location, ttl}) => command("Pin", at, {ttl_seconds: Number(ttl)}),
  };
  const unpin = {
    name: "Unpin", confirm: "Unpin", fields: locationFields([everywhere, list(locations.map(tierName))]),
    describe: ({at = location}) => `Releases the pin of ${chunksIn(...at === everywhere ? locations : [at])}.`,
    request: ({at = location} = {}) => at !== everywhere ? command("Unpin", at)
      : locations.map(each => ({...command("Unpin", each), label: sentence(tierName(each))})),
    ...tokenResult("Unpinned"),
  };
  const clear = {
    ...inPlace("Clear", "Cleared", chunks => `Deletes ${chunks}, including a prefix that other prompts share. `
      + "Pinned chunks stay, and so do copies in other locations and in vLLM's own cache."),
    fields: locationFields(), danger: true,
  };
  const cachegen = {method: "cachegen"};
  const lossy = "Compression is lossy, so this prompt can get different answers";
  return [
    ...hasPlugin(byId.get(source)) ? [expiringPin, unpin] : [permanentPin],
    ...targets.length ? [transfer("Copy", "Copied", true), transfer("Move", "Moved", false)] : [noTransfer],
    {
      ...inPlace("Compress", "Compressed", chunks => `${lossy} afterwards. `
        + (isUnmodified(source) ? "Without the plugin kvctrl-lmcache, it destroys the values of an FP8 cache. " : "")
        + `Compresses ${chunks} with CacheGen. Until you decompress them, a request with this prefix `
        + (isUnmodified(source) ? `crashes ${source}.` : "is a cache miss. Its pin ends."), cachegen),
      danger: true,
    },
    inPlace("Decompress", "Decompressed", chunks => `${lossy} than before. Decompresses ${chunks}.`, cachegen),
    ...hasPlugin(byId.get(source)) ? [clear] : [],
  ];
}

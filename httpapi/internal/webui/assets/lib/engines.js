// Interprets the in-process engines of GET /instances.

import {oldestSupported} from "../generated/plugin.js";

export const cpuLocation = "LocalCPUBackend";
export const diskLocation = "LocalDiskBackend";

const tierNames = {LocalCPUBackend: "CPU", LocalDiskBackend: "disk", RemoteBackend: "remote", P2PBackend: "P2P"};
export const tierName = location => Object.hasOwn(tierNames, location) ? tierNames[location] : location;

// cacheName names a location in a sentence, as in "from the CPU cache".
export const cacheName = location =>
  [cpuLocation, diskLocation].includes(location) ? `the ${tierName(location)} cache` : tierName(location);

// withTierNames replaces LMCache's names for the locations in a message from the API.
export const withTierNames = message => message.replace(/"(Local(?:CPU|Disk)Backend)"|\bLocal(?:CPU|Disk)Backend\b/g,
  (name, quoted) => quoted ? `"${tierName(quoted)}"` : cacheName(name));

// tierPhrase follows a number of chunks, as in "53 in memory".
const tierPhrases = {LocalCPUBackend: "in memory", LocalDiskBackend: "on disk"};
export const tierPhrase = location =>
  Object.hasOwn(tierPhrases, location) ? tierPhrases[location] : `in ${location}`;

// chunksByLocation returns the number of chunks that some workers hold in each location.
export function chunksByLocation(workers) {
  const counts = new Map();
  for (const {location, key_count: keys} of workers.flatMap(worker => worker.locations ?? [])) {
    counts.set(location, (counts.get(location) ?? 0) + keys);
  }
  return new Map([...counts].sort());
}

// hasPlugin reports whether an engine runs a version of kvctrl-lmcache on which commands can rely.
export const hasPlugin = engine => Boolean(engine?.workers.every(worker => worker.plugin_protocol >= oldestSupported));

// separatesScopes reports whether an engine's plugin keeps tenants, tags and adapters apart.
export const separatesScopes = engine => Boolean(engine?.workers.every(worker => worker.separates_scopes));

// describePlugin describes a worker's plugin, in the words of kvctrld instances.
export function describePlugin({plugin, plugin_protocol: protocol, plugin_outdated: isOutdated}) {
  if (!plugin) return "no";
  if (!protocol) return "version unknown";
  return isOutdated ? "outdated" : "yes";
}

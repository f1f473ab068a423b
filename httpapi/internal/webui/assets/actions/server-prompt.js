// The actions on a prompt that an MP server or a shared pool holds.

import {plural} from "../lib/format.js";

const ttls = [
  ["0", "none (until unpinned)"], ["600", "10 minutes after the last use"], ["3600", "1 hour after the last use"],
];

// serverPromptActions takes the prompt's token IDs, a holder from POST /directory/diagnose, and the IDs of the servers
// that can receive copies.
export function serverPromptActions(tokenIds, holder, serverIds) {
  const {instance_id: id, model_name, world_size, cache_salt, tags} = holder;
  const prompt = {model_name, world_size, cache_salt, tags, token_ids: tokenIds};
  const tenant = cache_salt && `, tenant ${cache_salt}`;
  const chunks = `this prompt's chunks (model ${model_name}${tenant}, ${plural(world_size, "rank")})`;
  const servers = serverIds.map(server => [server]), targets = servers.filter(([other]) => other !== id);

  const pin = {
    name: "Pin", confirm: "Pin",
    fields: [
      {name: "ttl", label: "TTL", options: ttls},
      {name: "to", label: "Also prefetch to", options: [["", "no server"], ...servers]},
    ],
    describe: ({to}) => `Protects ${chunks} from eviction from L2.`
      + (to && ` Also loads them into L1 on ${to}, once.`),
    request: ({ttl, to}) => ({
      path: "/cache/pins",
      body: {...prompt, ...ttl !== "0" && {ttl_seconds: Number(ttl), renew: true}, ...to && {prefetch_to: to}},
    }),
    result: body => `Pinned ${plural(body.affected, "key")}.`,
  };
  const unpin = {
    name: "Unpin", confirm: "Unpin",
    describe: () => `Releases one pin on ${chunks}. Chunks without a pin can be evicted from L2.`,
    request: () => ({path: "/cache/pins?must_be_pinned=true", method: "DELETE", body: prompt}),
    nothingDone: {not_pinned: "Nothing was unpinned, because this prompt has no pin."},
    // The response counts all keys of the prompt, even if only its beginning was pinned.
    result: () => "Released one pin.",
  };
  if (!id) return [pin, unpin]; // The holder is a shared pool.

  const move = {
    name: "Move to another server", confirm: "Move",
    fields: [
      {name: "to", label: "Destination", options: targets},
      {name: "keep", label: `Keep the copy on ${id}`, type: "checkbox"},
    ],
    describe: ({to, keep}) => `Loads ${chunks} into L1 on ${to}.` + (keep ? ""
      : ` Once the copy is confirmed, deletes them from L1 on ${id}. This also affects prompts with the same prefix.`),
    request: ({to, keep}) => ({
      path: "/cache/moves", body: {...prompt, source_instance_id: id, target_instance_id: to, keep_source: keep},
    }),
    didNothing: body => !body.requested,
    result: body => body.requested ? `Started moving ${plural(body.requested, "chunk")}.`
      : "Nothing to move: the prompt is shorter than one chunk.",
  };
  const prefetch = {
    name: "Prefetch into L1", confirm: "Prefetch",
    describe: () => `Loads ${chunks} from L2 into L1 on ${id}.`,
    request: () => ({path: "/cache/prefetches", body: {...prompt, instance_id: id}}),
    result: body => `Started prefetching ${plural(body.chunks, "chunk")}.`,
  };
  const remove = {
    name: "Delete", confirm: "Delete", danger: true,
    fields: [
      {name: "tier", label: "Tier", options: [["all", "L1 and L2"], ["l1", "L1 (memory)"], ["l2", "L2 (storage)"]]},
      {name: "force", label: "Also delete chunks that are pinned or in use", type: "checkbox"},
    ],
    describe: ({tier, force}) => `Deletes ${chunks} from ${tier === "all" ? "L1 and L2" : tier.toUpperCase()} `
      + `on ${id}, ${force ? "including" : "except"} chunks that are pinned or in use. `
      + "Prompts that need the deleted chunks are recomputed.",
    request: ({tier, force}) => ({
      path: "/cache/delete", body: {...prompt, instance_id: id, tier, force, optional_tags: []}, // only these tags
    }),
    didNothing: body => !body.affected,
    result: body => `Deleted ${plural(body.affected, "key")}.`
      + (body.skipped ? ` Skipped ${plural(body.skipped, "key")} (pinned or in use).` : ""),
  };
  const noMove = {
    name: move.name, confirm: move.confirm, unavailable: true,
    describe: () => "No other server can receive this prompt. It must be registered, and not be draining.",
  };
  return [pin, unpin, targets.length ? move : noMove, prefetch, remove];
}

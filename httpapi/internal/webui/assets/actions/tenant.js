// The actions on a tenant's quota and on its pins.

import {bytes, gib, plural} from "../lib/format.js";

// quotaActions takes a tenant's entry in GET /quota.
export function quotaActions({cache_salt: salt, usage_gb: used, quota_exists: hasQuota, quota_limit_gb: quota}) {
  const path = "/quota/" + encodeURIComponent(salt || "_default");
  const set = {
    name: "Set quota", confirm: "Set quota",
    fields: [{name: "limit", label: "L2 quota in GiB", type: "number", min: 0, step: "any", required: true,
      value: hasQuota ? String(quota) : ""}],
    describe: ({limit}) => `The tenant uses ${bytes(used * gib)} of L2. ` + (limit !== "" && Number(limit) < used
      ? `This quota deletes at least ${bytes((used - limit) * gib)} of its least recently used chunks, unless pinned.`
      : "When it exceeds its quota, its least recently used chunks are deleted."),
    request: ({limit}) => ({path, method: "PUT", body: {limit_gb: Number(limit)}}),
    result: body => `The quota is ${bytes(body.limit_gb * gib)}.`,
  };
  const remove = {
    name: "Remove quota", confirm: "Remove quota",
    describe: () => "Removes the tenant's own quota. The default quota then applies, if there is one.",
    request: () => ({path, method: "DELETE"}),
    result: () => "Removed the quota.",
  };
  return hasQuota ? [set, remove] : [set];
}

// pinActions takes an entry of GET /cache/pin-objects.
export const pinActions = ({pin_id: id, cache_salt, chunks}) => [{
  name: "Release", confirm: "Release", danger: true,
  describe: () => `Releases this pin of ${plural(chunks, "chunk")}. Chunks without another pin can be evicted from L2.`,
  request: () => ({
    path: `/cache/pins/${encodeURIComponent(id)}?${new URLSearchParams({cache_salt})}`, method: "DELETE",
  }),
  nothingDone: {not_pinned: "Nothing was unpinned, because this pin has already expired or been released."},
  result: body => `Unpinned ${plural(body.affected, "key")}.`,
}];

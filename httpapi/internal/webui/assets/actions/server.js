// The actions on an MP server, given its entry in GET /fleet/servers.

const rateLimits = [["0", "none"], ["1000000000", "1 GB/s"], ["100000000", "100 MB/s"]];

export function serverActions({instance_id: id, state}) {
  const path = kind => `/instances/${encodeURIComponent(id)}/${kind}`;
  const start = (kind, name, description, ...fields) => ({
    name, confirm: name, describe: () => description,
    fields: [{name: "rate", label: "Rate limit", options: rateLimits}, ...fields],
    request: ({rate, restart}) => (
      {path: path(kind), body: {max_bytes_per_second: Number(rate), ...restart && {restart}}}),
    result: () => "Started. The job continues if you close this dialog.",
  });
  const stop = (kind, name, description) => ({
    name, confirm: name, describe: () => description,
    request: () => ({path: path(kind), method: "DELETE"}), result: () => "Stopped.",
  });
  const onlyStorageIsLeft = state === "departed";
  const forget = {
    name: "Forget", confirm: "Forget", danger: true,
    fields: onlyStorageIsLeft ? [] : [{name: "storage", label: "Also forget its local L2", type: "checkbox"}],
    describe: ({storage = true}) => (storage
      ? `Removes ${id}, its L1 entries and the entries of its local L2 from the index.`
      : `Removes ${id} and its L1 entries from the index. Its L2 entries stay.`)
      + " No cached data is deleted. If the server is still running, it registers again after its next heartbeat.",
    request: ({storage = true}) => ({path: "/admin/forget", body: {instance_id: id, storage}}),
    result: () => `Removed ${id} from the index.`,
  };
  if (onlyStorageIsLeft || state === "vanished") return [forget];

  const drain = start("drain", "Drain", `Copies the chunks that only ${id} holds to other servers, hottest first. `
    + "The server keeps serving, but receives no copies until it restarts or the drain is stopped.",
    {name: "restart", label: "It will restart with its disk", type: "checkbox"});
  const stopDrain = stop("drain", "Stop drain", `Returns ${id} to service, so that it can receive copies again.`);
  const warm = start("warm", "Warm up", `Copies the fleet's hottest chunks into the free L1 memory of ${id}.`);
  const jobs = {
    warming: [drain, stop("warm", "Stop warm-up", `Stops copying chunks to ${id}.`)],
    draining: [stopDrain],
    drained: [stopDrain],
    no_longer_drained: [drain, stopDrain],
    drain_failed: [drain, stopDrain],
  };
  return [...jobs[state] ?? [drain, warm], forget];
}

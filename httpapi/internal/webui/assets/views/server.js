// The page of one MP server.

import {serverActions} from "../actions/server.js";
import {chartGrid, requestedChart, serverHitChart} from "../components/charts.js";
import {actionBar} from "../components/dialog.js";
import {engineColumns, withProblems} from "../components/engine-table.js";
import {operationBadge, operationResults} from "../components/operation.js";
import {problemCard} from "../components/problems.js";
import {serverBadges, uniqueData} from "../components/server.js";
import {simpleTable} from "../components/table.js";
import {card, emptyState, facts, link, relativeTime, tiles, usage, usageTile} from "../components/widgets.js";
import {getOptional} from "../lib/api.js";
import {el} from "../lib/dom.js";
import {duration, isKnown, number, rate, tagList, unknown} from "../lib/format.js";
import {fetchHistory} from "../lib/history.js";
import {getOperation} from "../lib/operations.js";

const ago = seconds => isKnown(seconds) && duration(seconds) + " ago";

const backendColumns = [
  {label: "Backend", value: m => m.backend},
  {label: "Tier", value: m => m.tier.toUpperCase()},
  {label: "Usage", cell: m => usage(m.used_bytes, m.size_bytes || null)},
];

// LMCache lists each P2P peer as an L2 adapter, although the adapter stores nothing.
const storesData = module => module.backend !== "p2p" || module.used_bytes > 0;

const jobCard = job => card(job.kind === "drain" ? "Drain" : "Warm-up", link("Details", "operations", job.event_id),
  el("div.card-body", operationBadge(job), operationResults(job)));

const registrationCard = ({address, models, details, ...s}) => card("Registration", null, facts(
  ["Models", models?.join(", ")],
  ["LMCache version", s.lmcache_version ?? unknown],
  ["HTTP address", address],
  ["Registered", relativeTime(s.registration_time)],
  ["P2P address", details.p2p_advertised_url || "P2P is off"],
  ["Metadata", tagList(details.metadata)]));

const lastRegistrationCard = ({address, registration_time: registered}) => card("Last registration", null, facts(
  ["HTTP address", address],
  ["Registered", relativeTime(registered)]));

const eventsCard = ({contents, details: {stream}}) => card("Cache events", null, facts(
  ["Index", contents],
  ["Last batch", stream ? ago(stream.seconds_since_last_event) : "none received"],
  stream && ["Sequence number", number(stream.last_seq)],
  stream && ["Missing batches", number(stream.missing_batches)],
  stream && ["Dropped events", number(stream.events_dropped)]));

const hitRateTile = ({hit_rate: hitRate, details: {history}}) => ({
  label: "Hit rate", value: rate(hitRate),
  detail: isKnown(hitRate) ? "of the requested tokens, last 5 min"
    : isKnown(history?.requested_tokens_per_second.at(-1)) ? "no lookups by engines" : "not measured",
});

// storageTile shows the server's own L2. Shared pools belong to no server.
const storageTile = l2 => ({
  ...usageTile("Storage (L2)", l2), ...!l2.used_bytes && !l2.size_bytes && {detail: "nothing stored locally"},
});

const serverCharts = (status, id, samples) => chartGrid({
  status, samples, specs: [serverHitChart, requestedChart],
  filter: mark => mark.kind === "leader" || mark.subject === id,
});

export const server = {
  async load({id}) {
    const [list] = await Promise.all([getOptional("/fleet/servers", {instance_id: id}), fetchHistory()]);
    const found = list?.servers[0];
    return {found, job: found?.event_id && await getOperation(found.event_id)};
  },
  render({data: {found, job}, status, problemsOf}) {
    if (!found) return el("section.card", emptyState("No such MP server", "It is not registered or indexed."));
    const id = found.instance_id, problems = problemsOf("MP server", id);
    const isRegistered = !["vanished", "departed"].includes(found.state);
    const backends = found.details.modules.filter(storesData);
    const engines = withProblems(found.details.engines, problemsOf);
    return [
      actionBar(`MP server ${id}`, serverActions(found), serverBadges(found, problems),
        link("Operations", "operations", null, {instance: id})),
      problemCard(problems),
      tiles(isRegistered && hitRateTile(found),
        usageTile("Memory (L1)", found.l1), storageTile(found.l2),
        {label: "Unique data", value: uniqueData(found), detail: "recently used, with no confirmed copy"},
        {label: "Last heartbeat", value: ago(found.seconds_since_heartbeat) || unknown}),
      job && jobCard(job),
      found.details.history && serverCharts(status, id, found.details.history),
      found.state === "vanished" && lastRegistrationCard(found),
      isRegistered && el("div.columns", registrationCard(found), eventsCard(found)),
      backends.length > 0 && card("Backends", null,
        simpleTable({label: "Backends", columns: backendColumns, rows: backends, keyOf: m => backends.indexOf(m)})),
      engines.length > 0 && card("Engines", null,
        simpleTable({label: "Engines", columns: engineColumns, rows: engines, keyOf: e => e.pod})),
    ];
  },
};

// The columns of a table of the engines in GET /fleet/engines.

import {el, joined} from "../lib/dom.js";
import {unknown} from "../lib/format.js";
import {problemLines, statusColumn} from "./problems.js";
import {badge, dim, link, note} from "./widgets.js";

export const withProblems = (engines, problemsOf) => engines.map(engine =>
  ({...engine, problems: [...problemsOf("vLLM engine", engine.pod), ...problemsOf("pod", engine.pod)]}));

function subscriptionBadge({subscription}) {
  if (!subscription) return badge("neutral", "not subscribed");
  if (subscription.error) return badge("bad", "unreadable");
  return subscription.connected ? badge("good", "connected") : badge("busy", "connecting");
}

export const engineColumns = [
  {id: "name", label: "Engine", value: e => e.pod, cell: e => [e.pod, e.model_name && note(e.model_name)]},
  {...statusColumn, label: "KV events from the engine", cell: e => [subscriptionBadge(e), problemLines(e.problems)]},
  {id: "server", label: "MP server", value: e => e.instance_ids[0],
    cell: e => e.instance_ids.length ? joined(e.instance_ids.map(id => link(id, "servers", id)), ", ") : dim(unknown)},
  {id: "published", label: "Published at", hint: "Where routers subscribe to this engine's cache",
    value: e => e.published_at, cell: e => e.published_at ? el("code", e.published_at) : dim(unknown)},
];

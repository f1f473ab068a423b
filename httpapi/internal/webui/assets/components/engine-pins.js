// The pins of one in-process engine. Only the engine knows them, so each refresh asks it.

import {pinActions} from "../actions/engine.js";
import {ApiError, get} from "../lib/api.js";
import {el} from "../lib/dom.js";
import {hasPlugin, tierName} from "../lib/engines.js";
import {duration, number, plural} from "../lib/format.js";
import {actionsButton} from "./dialog.js";
import {simpleTable} from "./table.js";
import {card, dim, emptyState, exactTime, link} from "./widgets.js";

const limit = 100;
const timeout = "2s"; // A busy engine must not hold up the rest of its page.

// loadPins returns the response of GET /pins, or {unknown} with the reason why there is none.
export async function loadPins(engine) {
  if (!hasPlugin(engine)) return {unknown: "To list them, install or upgrade the plugin kvctrl-lmcache."};
  return get("/pins", {instance_id: engine.instance_id, limit, timeout}).catch(error => {
    if (!(error instanceof ApiError) || error.status === 401) throw error;
    return {unknown: error.message};
  });
}

const tokensOf = p => number(p.num_tokens) + (p.prompt_tokens ? " of " + number(p.prompt_tokens) : "");

const columns = [
  {label: "Operation", cell: p => link(p.event_id, "operations", p.event_id)},
  {label: "Location", value: p => tierName(p.location)},
  {label: "Workers", value: p => p.worker_ids.join(", ")},
  {label: "Tokens", numeric: true, cell: tokensOf},
  {label: "Created", numeric: true, hint: "By the engine's clock", cell: p => exactTime(p.created_at)},
  {label: "Expires", numeric: true,
    cell: p => p.expires_in_seconds === null ? dim("never") : "in " + duration(p.expires_in_seconds)},
];

export function pinsCard({unknown, instance_id: id, total, pins}) {
  if (unknown) return card("Pins", null, emptyState("The pins are unknown", unknown));
  if (!total) {
    return card("Pins", null, emptyState("No pins", link("Look up a prompt", "lookup"), " to pin it."));
  }
  const count = total > pins.length
    ? [`The oldest ${number(pins.length)} of ${plural(total, "pin")}; `,
      el("code", "kvctrld pins"), " lists the others"]
    : plural(total, "pin");
  return card("Pins", dim(count), simpleTable({
    label: "Pins", columns, rows: pins, keyOf: p => `${p.location}/${p.worker_ids}/${p.event_id}`,
    actions: p => actionsButton(`Pin ${p.event_id} on ${id}`, () => pinActions(id, p),
      [["Created", p.created_at && exactTime(p.created_at)], ["Tokens", tokensOf(p)]]),
  }));
}

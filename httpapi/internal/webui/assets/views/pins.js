// The pins and leases.

import {pinActions} from "../actions/tenant.js";
import {actionsButton} from "../components/dialog.js";
import {pagesToLoad, Table} from "../components/table.js";
import {
  badge, dim, emptyState, evictionDisabled, exactTime, link, note, relativeTime, tenantName,
} from "../components/widgets.js";
import {getPages} from "../lib/api.js";
import {el} from "../lib/dom.js";
import {duration, number, tagList} from "../lib/format.js";

const expiry = ({expires_at: time, renew_seconds: ttl}) => time
  ? [relativeTime(time, {future: true}), ttl && note(`renewed for ${duration(ttl)} by each use`)] : dim("never");

const columns = [
  {id: "id", label: "Pin", value: p => p.pin_id},
  {id: "kind", label: "Kind", value: p => p.kind,
    cell: p => [badge("neutral", p.kind), p.pin_count > 1 && dim(` ×${number(p.pin_count)}`)]},
  {id: "model", label: "Model", value: p => p.model_name, cell: p => [p.model_name, note(tagList(p.tags))]},
  {id: "tenant", label: "Tenant", value: p => p.cache_salt, cell: p => tenantName(p.cache_salt)},
  {id: "chunks", label: "Chunks", numeric: true, value: p => p.chunks, cell: p => number(p.chunks)},
  // The API lists the pins oldest first, even those whose time it does not know.
  {id: "created", label: "Created", numeric: true, value: p => p.position, cell: p => exactTime(p.created_at)},
  {id: "expires", label: "Expires", numeric: true, descending: false, value: p => p.expires_at, cell: expiry},
];

export const pins = {
  title: "Pins", icon: "pins", loadParams: ["load"],
  load: route => getPages("/cache/pin-objects", "pins", {limit: 5000, maxPages: pagesToLoad(route)}).catch(error => {
    if (error.status !== 404) throw error;
    return null;
  }),
  render: ({data}) => data ? el(Table, {
    label: "Pins", noun: "pin", columns, partial: data, defaultSort: "created",
    rows: data.items.map((pin, position) => ({...pin, position})),
    keyOf: p => `${p.pin_id}/${p.cache_salt}`,
    textOf: p => [p.pin_id, p.model_name, p.cache_salt, tagList(p.tags)].join(" "),
    filters: [{param: "kind", label: "Kind", all: "Any kind", test: (p, kind) => p.kind === kind,
      options: [...new Set(data.items.map(p => p.kind))].sort().map(kind => [kind])}],
    actions: p => actionsButton(`Pin ${p.pin_id}`, () => pinActions(p),
      [["Created", p.created_at && exactTime(p.created_at)]]),
    empty: emptyState("No pins", "A pin protects a prompt from eviction from L2. ", link("Look up a prompt", "lookup"),
      " to pin it, or run ", el("code", "kvctrld pin"), "."),
  }) : evictionDisabled("Pins"),
};

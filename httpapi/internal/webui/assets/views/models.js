// The hit rates and the cached data of each model.

import {adviceText} from "../components/problems.js";
import {Table} from "../components/table.js";
import {banner, dim, emptyState, meter, tiles} from "../components/widgets.js";
import {getPages} from "../lib/api.js";
import {el} from "../lib/dom.js";
import {bytes, isKnown, number, plural, rate, unknown} from "../lib/format.js";
import {servedRate, servedTile} from "./overview.js";

// tierShare returns the share of the prompt tokens that a tier has served. The API relates it to the requested ones.
const tierShare = (rates, tier) =>
  isKnown(rates?.lmcache) && isKnown(rates[tier]) ? rates.served && rates[tier] * rates.lmcache / rates.served : null;

const rateColumn = (id, label, value = m => m[id]) => ({id, label, numeric: true, value, cell: m => rate(value(m))});

const columns = [
  {id: "name", label: "Model", wide: true, value: m => m.name},
  {id: "served", label: "Served hit rate", descending: true, value: servedRate,
    cell: m => isKnown(servedRate(m)) ? meter(servedRate(m), rate(servedRate(m))) : dim(unknown)},
  rateColumn("vllm", "vLLM"),
  rateColumn("l1", "L1", m => tierShare(m, "l1")),
  rateColumn("l2", "L2 and peers", m => tierShare(m, "l2")),
  rateColumn("recomputed", "Recomputed"),
  {id: "cached", label: "Cached", hint: "All copies in all tiers", numeric: true, value: m => m.bytes,
    cell: m => bytes(m.bytes)},
  {id: "tenants", label: "Tenants", numeric: true, value: m => m.salts.size, cell: m => number(m.salts.size)},
];

// modelRows joins the hit rates with the stored data, which is listed for each tenant, world size and set of tags.
function modelRows(stored, report) {
  const models = new Map();
  const modelOf = name => {
    if (!models.has(name)) models.set(name, {name, bytes: 0, salts: new Set()});
    return models.get(name);
  };
  for (const [name, rates] of Object.entries(report?.models ?? {})) Object.assign(modelOf(name), rates);
  for (const entry of stored) {
    modelOf(entry.model_name).bytes += entry.bytes;
    modelOf(entry.model_name).salts.add(entry.cache_salt);
  }
  return [...models.values()];
}

// scrapeErrors explains why some servers are not measured. The replica reports the first few.
function scrapeErrors({failed, errors = []}) {
  const serversWith = error => errors.filter(e => e.error === error).map(e => e.instance_id).join(", ");
  return failed > 0 && banner("warn", `Cannot scrape ${plural(failed, "server")}.`,
    failed > errors.length && "For example:",
    [...new Set(errors.map(e => e.error))].map(error => el("div", serversWith(error), ": ", adviceText(error))));
}

export const models = {
  title: "Models", icon: "models",
  load: () => getPages("/directory/models", "models", {limit: 10000, maxPages: Infinity}),
  render: ({data, status: {hit_rate: report}}) => [
    report && scrapeErrors(report.servers),
    tiles({...servedTile(report), target: null},
      {label: "From L1", value: rate(tierShare(report, "l1")), detail: "of the prompt tokens"},
      {label: "From L2 and peers", value: rate(tierShare(report, "l2")), detail: "of the prompt tokens"},
      {label: "Recomputed share", value: rate(report?.recomputed), detail: "of the prompt tokens"}),
    el(Table, {
      label: "Models", noun: "model", columns, rows: modelRows(data.items, report), defaultSort: "-cached",
      keyOf: m => m.name, textOf: m => m.name,
      empty: emptyState("No models", "A model appears when an MP server stores its first chunk."),
    }),
  ],
};

// The tenants, which are identified by their cache salt, with their usage and quotas.

import {quotaActions} from "../actions/tenant.js";
import {actionsButton} from "../components/dialog.js";
import {problemFilter, problemText, statusColumn} from "../components/problems.js";
import {Table} from "../components/table.js";
import {dim, emptyState, evictionDisabled, tenantName, usage} from "../components/widgets.js";
import {getOptional} from "../lib/api.js";
import {el} from "../lib/dom.js";
import {bytes, gib, isKnown} from "../lib/format.js";

const columns = [
  {id: "name", label: "Tenant", value: t => t.cache_salt, cell: t => tenantName(t.cache_salt)},
  statusColumn,
  {id: "l1", label: "Memory (L1)", descending: true, value: t => t.l1, cell: t => usage(t.l1)},
  {id: "l2", label: "Storage (L2)", descending: true, value: t => t.usage_gb,
    cell: t => usage(t.usage_gb * gib, t.quota, t.problems)},
  {id: "quota", label: "Quota", numeric: true, value: t => t.quota,
    cell: t => isKnown(t.quota) ? [bytes(t.quota), !t.quota_exists && dim(" (default)")] : dim("none")},
  {id: "leased", label: "Leased", hint: "L2 usage that leases protect", numeric: true, value: t => t.leased_gb ?? 0,
    cell: t => usage((t.leased_gb ?? 0) * gib)},
];

// tenantRows joins the usage of both tiers. A tenant may have chunks in only one of them.
function tenantRows([l1, l2, {default_limit_gb: defaultLimit}], problemsOf) {
  const inL1 = new Map(l1.by_cache_salt.map(t => [t.cache_salt, t.usage_gb * gib]));
  const inL2 = new Map(l2.by_cache_salt.map(t => [t.cache_salt, t]));
  return [...new Set([...inL1.keys(), ...inL2.keys()])].map(salt => {
    const tenant = inL2.get(salt) ?? {cache_salt: salt, usage_gb: 0};
    const limit = tenant.quota_exists ? tenant.quota_limit_gb : defaultLimit;
    return {...tenant, l1: inL1.get(salt) ?? 0, quota: isKnown(limit) ? limit * gib : null,
      problems: problemsOf("tenant", salt || "_default")};
  });
}

export const tenants = {
  title: "Tenants", icon: "tenants",
  load: () => Promise.all([
    getOptional("/quota", {tier: "l1"}), getOptional("/quota", {tier: "l2"}), getOptional("/quota/config")]),
  render({data, problemsOf}) {
    if (data.includes(null)) return evictionDisabled("Quotas");
    const rows = tenantRows(data, problemsOf);
    return el(Table, {
      label: "Tenants", noun: "tenant", columns, rows, defaultSort: "-status", keyOf: t => t.cache_salt,
      textOf: t => `${t.cache_salt} ${problemText(t)}`, filters: [problemFilter(rows)],
      actions: t => actionsButton(t.cache_salt ? `Tenant ${t.cache_salt}` : "Tenant without a cache salt",
        () => quotaActions(t)),
      empty: emptyState("No tenants", "A tenant appears when it has a quota or cached chunks."),
    });
  },
};

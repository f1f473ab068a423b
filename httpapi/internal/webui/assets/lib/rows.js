// Filters and sorts the rows of a table.

import {isKnown} from "./format.js";

// Numbers in names are compared by value, so that gpu-2 comes before gpu-19.
export const compareText = new Intl.Collator("en", {numeric: true}).compare;

// filterRows returns the rows that pass each filter, and whose text contains every word of the parameter q.
export function filterRows(rows, params, filters, textOf) {
  const words = (params.q ?? "").toLowerCase().split(/\s+/).filter(Boolean);
  const active = filters.filter(filter => filter.test && params[filter.param]);
  return rows.filter(row => {
    const text = words.length ? textOf(row).toLowerCase() : "";
    return words.every(word => text.includes(word)) && active.every(f => f.test(row, params[f.param]));
  });
}

// sortRows orders rows by a value, and rows with equal values by key. Unknown values come last in both directions.
export function sortRows(rows, valueOf, descending, keyOf) {
  const compare = (a, b) => {
    if (!isKnown(a) || !isKnown(b)) return isKnown(b) - isKnown(a);
    return (descending ? -1 : 1) * (typeof a === "string" ? compareText(a, b) : a - b);
  };
  return rows.map(row => ({row, value: valueOf(row), key: keyOf(row)}))
    .sort((a, b) => compare(a.value, b.value) || compareText(a.key, b.key))
    .map(entry => entry.row);
}

// keepOrder puts rows in the order of an earlier list of keys. New rows come last.
export function keepOrder(rows, keys, keyOf) {
  const positions = new Map(keys.map((key, i) => [key, i]));
  const positionOf = row => positions.get(keyOf(row)) ?? keys.length;
  return [...rows].sort((a, b) => positionOf(a) - positionOf(b));
}

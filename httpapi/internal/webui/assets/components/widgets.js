// Small building blocks of the views.

import {el} from "../lib/dom.js";
import {bytes, bytesOf, dateTime, dayAndClock, duration, isKnown, unknown} from "../lib/format.js";
import {href} from "../lib/route.js";
import {now} from "../lib/store.js";

export const dim = (...children) => el("span.dim", ...children);
export const note = (...children) => el("div.note", ...children);
export const link = (text, ...target) => el("a", {href: href(...target)}, text);

// badge shows a state. Its tone is good, busy, warn, bad or neutral.
export const badge = (tone, text) => el("span.badge." + tone, text);

export const bar = (ratio, tone) => el("span.bar", {"aria-hidden": "true", class: tone},
  el("i", {style: {width: Math.min(100, 100 * ratio) + "%"}}));

// meter shows text above a bar that is filled to the given ratio.
export const meter = (ratio, text, tone) => el("span.meter", text, bar(ratio, tone));

const excessCodes = ["pool_over_limit", "pool_over_capacity", "tenant_over_quota"];

// usage shows used bytes, as a meter if there is a limit. A busy cache is full, and exceeds its limit between
// evictions, so the meter stands out only if one of the given problems is about the excess.
export function usage(used, limit, problems = []) {
  if (!isKnown(limit)) return used ? bytes(used) : dim(bytes(used));
  const isExcessive = problems.some(p => excessCodes.includes(p.code));
  return meter(used ? used / limit : 0, bytesOf(used, limit), isExcessive && "warn");
}

// relativeTime shows a Unix time in seconds as "5 min ago" or "in 5 min".
export function relativeTime(seconds, {future = false} = {}) {
  if (!seconds) return dim(unknown);
  const text = future ? "in " + duration(seconds - now()) : duration(now() - seconds) + " ago";
  return el("span.nowrap", {title: dateTime(seconds * 1000)}, text);
}

// exactTime shows a Unix time to the second, for rows that nothing else tells apart.
export const exactTime = seconds =>
  seconds ? el("span.nowrap", {title: dateTime(seconds * 1000)}, dayAndClock(seconds * 1000)) : dim(unknown);

export const tenantName = salt => salt || dim("(no cache salt)");

// card is a titled section. aside is shown opposite the title.
export const card = (title, aside, ...children) =>
  el("section.card", el("div.card-head", el("h2", title), aside), ...children);

// tile shows one figure. With a target, which is a list of arguments for href, the whole tile is a link.
export const tile = ({label, value, detail, ratio, target}) =>
  el(target ? "a.tile" : "div.tile", {href: target && href(...target)},
    el("span.tile-label", label),
    el("span.tile-value", value),
    isKnown(ratio) && bar(ratio),
    el("span.tile-detail", detail));

export const tiles = (...all) => el("div.tiles", all.filter(Boolean).map(tile));

// tierUsage shows how full the backends of a tier are, and what is stored in those without a limit or a capacity.
export const tierUsage = ({used_bytes: used, size_bytes: size, unbounded_bytes: unbounded}) => !size ? usage(used)
  : [usage(used - unbounded, size), unbounded > 0 && note(`and ${bytes(unbounded)} without a limit`)];

// usageTile shows the usage of a tier.
export function usageTile(label, {used_bytes: used, size_bytes: size, unbounded_bytes: unbounded}, target) {
  const shown = {label, target, value: bytes(used)};
  if (!size) return {...shown, detail: used ? "no limit or declared capacity" : "nothing stored"};
  const detail = unbounded ? `${bytesOf(used - unbounded, size)}; the rest has no limit` : "of " + bytes(size);
  return {...shown, ratio: (used - unbounded) / size, detail};
}

// facts lists [name, value] pairs, and omits those without a value.
export const facts = (...pairs) => el("dl.facts",
  pairs.filter(pair => pair?.[1]).map(([name, value]) => el("div", {key: name}, el("dt", name), el("dd", value))));

// emptyState explains why there is nothing to show, and what to do about it.
export const emptyState = (title, ...explanation) => el("div.empty", el("strong", title), el("p", ...explanation));

export const evictionDisabled = feature =>
  el("section.card", emptyState(`${feature} are disabled`, "This replica runs without the eviction controller."));

export const banner = (tone, title, ...children) =>
  el("div.banner." + tone, {role: tone === "bad" ? "alert" : null}, el("strong", title), " ", ...children);

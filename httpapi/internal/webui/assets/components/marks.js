// Shows drains, server starts and leader changes on the charts, and lists them as text.

import {el} from "../lib/dom.js";
import {clock, number, plural} from "../lib/format.js";

const kinds = {
  drain: {noun: "drain", describe: subject => `Drain of ${subject} began`},
  start: {noun: "server start", describe: subject => `${subject} started`},
  leader: {noun: "leader change", describe: subject => `${subject} became the leader`},
};

const maxGroups = 30; // of one kind on a chart, so that their symbols do not overlap
const maxTooltipLines = 5;

const describe = mark => `${clock(mark.time_ms)} ${kinds[mark.kind].describe(mark.subject)}`;

// byKind returns [kind, marks] for each kind that occurs. It omits kinds that only a newer replica knows.
const byKind = marks => Object.keys(kinds).map(kind => [kind, marks.filter(mark => mark.kind === kind)])
  .filter(([, ofKind]) => ofKind.length > 0);

// group joins the marks that follow another within the given time.
function group(marks, ms) {
  const groups = [];
  for (const mark of marks) {
    if (mark.time_ms - groups.at(-1)?.[0].time_ms < ms) groups.at(-1).push(mark);
    else groups.push([mark]);
  }
  return groups;
}

function tooltip(marks) {
  const more = marks.length - maxTooltipLines;
  return [...marks.slice(0, maxTooltipLines).map(describe), ...more > 0 ? [`and ${number(more)} more`] : []].join("\n");
}

// markLines draws marks over a chart whose time axis spans from low to high, in milliseconds.
export const markLines = (marks, [low, high]) => el("div.mark-lines", {"aria-hidden": "true"},
  byKind(marks).map(([kind, ofKind]) => group(ofKind, (high - low) / maxGroups).map(close =>
    el("span", {style: {left: 100 * (close[0].time_ms - low) / (high - low) + "%"}},
      el("i.mark." + kind, {title: tooltip(close)})))));

// markList explains the symbols, and opens to list the marks, newest first.
export function markList(marks) {
  const present = byKind(marks), symbol = kind => el("i.mark." + kind);
  return present.length > 0 && el("details.mark-list.note",
    el("summary", present.map(([kind, {length}]) =>
      [el("span.nowrap", symbol(kind), plural(length, kinds[kind].noun)), " "])),
    el("ul", marks.filter(mark => kinds[mark.kind]).reverse().map(mark =>
      el("li", symbol(mark.kind), describe(mark)))));
}

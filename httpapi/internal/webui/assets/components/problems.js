// Shows problems and notices, in the words of the replica.

import {el} from "../lib/dom.js";
import {number, plural, words} from "../lib/format.js";
import {isUrgent, severity} from "../lib/problems.js";
import {route} from "../lib/route.js";
import {badge, card, link} from "./widgets.js";

// The views that list each kind of subject on this plane. Those with hasDetail have a page for each subject.
const subjectViews = plane === "engines"
  ? {"engine": {name: "engines", hasDetail: true}, "worker": {name: "engines"}}
  : {
    "MP server": {name: "servers", hasDetail: true}, "tenant": {name: "tenants"}, "vLLM engine": {name: "routers"},
    "shared pool": {name: "storage"},
  };

// subjectLink links to everything that has a problem, or returns null if no view lists it.
export function subjectLink({kind, subjects, code}) {
  const view = subjectViews[kind];
  if (!view) return null;
  if (view.hasDetail && subjects.length === 1) return link("View " + kind, view.name, subjects[0].name);
  return link("View " + plural(subjects.length, kind), view.name, null, {problem: code});
}

// adviceText keeps each flag on one line, because a break after a hyphen would garble it.
export const adviceText = advice =>
  advice.split(/((?<!\S)--[a-z0-9-]{1,40})/).map((part, i) => i % 2 ? el("span.nowrap", part) : part);

// problemList lists problems with their advice.
export const problemList = problems => el("ul.problems", problems.map(p =>
  el("li", {class: p.urgent ? "urgent" : "notice"},
    el("span.visually-hidden", p.urgent ? "Problem: " : "Notice: "),
    el("p.problem-detail", p.detail),
    el("p.problem-advice", adviceText(p.advice)),
    subjectLink(p))));

// problemCard lists the problems of one view or subject, if there are any.
export const problemCard = problems => problems.length > 0
  && card(problems.some(isUrgent) ? "Needs attention" : "Notices", null, problemList(problems));

const problemLine = p => el("div.problem-line", {class: p.urgent && "urgent", title: p.advice}, p.detail);

// problemLines shows the problems of one table row. Notices often apply to the whole fleet, so they are folded unless
// the table is filtered by one of them.
export function problemLines(problems) {
  const notices = problems.filter(p => !p.urgent);
  return [
    problems.filter(isUrgent).map(problemLine),
    notices.length > 0 && el("details.notices", {open: notices.some(p => p.code === route.params.problem)},
      el("summary", plural(notices.length, "notice")), notices.map(problemLine)),
  ];
}

// healthBadge summarizes the problems of one subject.
export function healthBadge(problems) {
  const urgent = problems.filter(isUrgent).length;
  if (urgent) return badge("bad", plural(urgent, "problem"));
  return problems.length ? badge("neutral", "no problems") : badge("good", "healthy");
}

// statusColumn is the table column for rows that have the property problems.
export const statusColumn = {
  id: "status", label: "Status", wide: true, descending: true, value: row => severity(row.problems),
  cell: row => [healthBadge(row.problems), problemLines(row.problems)],
};

// problemFilter selects the rows that have any problem, or one with a certain code.
export function problemFilter(rows) {
  const counts = new Map();
  for (const row of rows) {
    for (const code of new Set(row.problems.map(p => p.code))) counts.set(code, (counts.get(code) ?? 0) + 1);
  }
  const urgent = rows.filter(row => row.problems.some(isUrgent)).length;
  return {
    param: "problem", label: "Health", all: "Any health",
    options: [["any", `with problems (${number(urgent)})`],
      ...[...counts.keys()].sort().map(code => [code, `${words(code)} (${number(counts.get(code))})`])],
    test: (row, value) => row.problems.some(p => value === "any" ? p.urgent : p.code === value),
  };
}

// problemText returns the text by which the filter box finds a row's problems.
export const problemText = row => row.problems.map(p => p.detail).join(" ");

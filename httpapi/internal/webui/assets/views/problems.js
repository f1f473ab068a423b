// All problems and notices, as in kvctrld status.

import {adviceText, subjectLink} from "../components/problems.js";
import {Table} from "../components/table.js";
import {badge, emptyState, note} from "../components/widgets.js";
import {el} from "../lib/dom.js";
import {number} from "../lib/format.js";
import {describeOutage} from "../lib/replicas.js";

const severityOf = problem => problem.urgent ? "problem" : "notice";

// affected links to the subjects of a problem, or lists them if this port has no view for them.
const affected = problem => problem.subjects && (subjectLink(problem) ?? el("details",
  el("summary", number(problem.subjects.length)), problem.subjects.map(subject => el("div", subject.name))));

const columns = [
  {id: "detail", label: "Finding and advice", wide: true, value: p => p.detail,
    cell: p => [el("div", p.detail), note(adviceText(p.advice))]},
  {id: "severity", label: "Severity", descending: true, value: p => Number(p.urgent),
    cell: p => badge(p.urgent ? "bad" : "neutral", severityOf(p))},
  {id: "code", label: "Code", value: p => p.code, cell: p => el("code", p.code)},
  {id: "affected", label: "Affected", descending: true, value: p => p.subjects?.length,
    cell: p => el("span.nowrap", affected(p) ?? "cluster")},
];

export const problems = {
  title: "Problems", icon: "problems",
  render: ({status}) => el(Table, {
    label: "Problems and notices", noun: "finding", columns, defaultSort: "-severity",
    rows: status.problems.map((problem, i) => ({...problem, key: String(i)})), keyOf: p => p.key,
    textOf: p => [p.code, p.detail, p.advice, ...(p.subjects ?? []).map(subject => subject.name)].join(" "),
    filters: [{param: "severity", label: "Severity", all: "Any severity", options: [["problem"], ["notice"]],
      test: (p, value) => severityOf(p) === value}],
    empty: describeOutage(status)
      ? emptyState("No problem yet", `For now, ${describeOutage(status)}, which is normal during a restart.`)
      : emptyState("All is well", "The cluster and the fleet have no problems or notices."),
  }),
};

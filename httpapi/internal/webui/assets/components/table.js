// Tables. A column has these properties:
//   id, label   its name in the URL, and its heading
//   value(row)  the value by which it sorts; without it, the column cannot be sorted
//   cell(row)   its content; the default is the value
//   hint        explains the heading
//   numeric     aligns it to the right
//   descending  sorts the largest value first at the first click; implied by numeric
//   wide        gives it the spare width, and a line of its own on a phone
//   minor       hides it if the table would otherwise be too wide

import {useRef} from "preact/hooks";
import {el} from "../lib/dom.js";
import {number, plural} from "../lib/format.js";
import {href, hrefWith, route, setParams} from "../lib/route.js";
import {filterRows, keepOrder, sortRows} from "../lib/rows.js";
import {emptyState} from "./widgets.js";

const pageSize = 100;

const classOf = column =>
  [column.numeric && "number", column.wide && "wide", column.minor && "minor"].filter(Boolean).join(" ");

const plainHeading = column => el("th", {scope: "col", class: classOf(column), title: column.hint}, column.label);

// simpleTable shows all rows in the given order. actions(row) returns the button at the end of a row.
export const simpleTable = ({label, columns, rows, keyOf, actions, heading = plainHeading, bodyRef}) =>
  el("table", {"aria-label": label},
    el("thead", el("tr", columns.map(heading),
      actions && el("th.actions", {scope: "col"}, el("span.visually-hidden", "Actions")))),
    el("tbody", {ref: bodyRef}, rows.map(row => el("tr", {key: keyOf(row)},
      columns.map(c => el("td", {class: classOf(c), "data-label": c.label}, (c.cell ?? c.value)(row))),
      actions && el("td.actions", actions(row))))));

// parseSort reads a sort parameter: a column's ID, with a minus sign for descending order.
function parseSort(text, columns) {
  const column = columns.find(c => c.value && c.id === text?.replace(/^-/, ""));
  return column && {text, column, descending: text.startsWith("-")};
}

function sortableHeading(column, sort) {
  if (!column.value) return plainHeading(column);
  const isSorted = column === sort.column;
  const descendingNext = isSorted ? !sort.descending : column.descending ?? column.numeric;
  const onClick = () => setParams({sort: (descendingNext ? "-" : "") + column.id, page: ""});
  const order = isSorted ? (sort.descending ? "descending" : "ascending") : null;
  return el("th", {scope: "col", class: classOf(column), title: column.hint, "aria-sort": order},
    el("button", {type: "button", onClick}, column.label));
}

function select({param, label, options, value = route.params[param] ?? "", className}) {
  // A link may name a value that no row has any more.
  const all = options.some(([option]) => option === value) ? options : [...options, [value]];
  const onChange = event => setParams({[param]: event.target.value, page: ""});
  return el("select", {key: param, "aria-label": label, class: className, value, onChange},
    all.map(([option, text = option]) => el("option", {key: option, value: option}, text)));
}

function toolbar({noun, columns, filters, sort, count}) {
  const onInput = event => setParams({q: event.target.value, page: ""}, {replace: true});
  const sortOptions = columns.filter(c => c.value)
    .flatMap(c => [[c.id, `Sort: ${c.label} ↑`], ["-" + c.id, `Sort: ${c.label} ↓`]]);
  return el("div.toolbar",
    el("input", {type: "search", placeholder: `Filter ${noun}s`, "aria-label": `Filter ${noun}s`, spellcheck: false,
      value: route.params.q ?? "", onInput}),
    filters.map(filter => select({...filter, options: [["", filter.all], ...filter.options]})),
    select({param: "sort", label: "Sort by", options: sortOptions, value: sort.text, className: "phone-only"}),
    el("span.count", count));
}

function pager(page, pages, total) {
  const step = (text, to) => el("button", {
    type: "button", disabled: to < 1 || to > pages || to === page,
    onClick: event => {
      event.target.closest(".card").scrollIntoView();
      setParams({page: to > 1 && to});
    },
  }, text);
  const first = (page - 1) * pageSize + 1, last = Math.min(page * pageSize, total);
  return el("nav.pager", {"aria-label": "Pages"},
    el("span", `${number(first)}–${number(last)} of ${number(total)}`),
    step("First", 1), step("Previous", page - 1), step("Next", page + 1), step("Last", pages));
}

// pagesToLoad returns the number of pages of a long list that the user has asked for. See the property "partial".
export const pagesToLoad = ({params}) => Math.max(parseInt(params.load) || 1, 1);

const partialNotice = ({total}, loaded, noun) => el("p.partial",
  total ? `Loaded ${number(loaded)} of ${plural(total, noun)}. ` : `Loaded the newest ${plural(loaded, noun)}. `,
  "Sorting and the text filter cover only these. ",
  el("a", {href: hrefWith({load: pagesToLoad(route) + 1})}, "Load more"));

// isInUse reports whether an element has the keyboard focus or selected text.
function isInUse(element) {
  const selection = getSelection();
  return element?.contains(document.activeElement) || !selection.isCollapsed && element?.contains(selection.anchorNode);
}

// Table is a table with filters, sorting and pages, whose state is in the URL. Beyond those of simpleTable, it has
// these properties:
//   noun         what a row is, in the singular
//   textOf(row)  the text that the filter box searches
//   filters      menus: {param, label, all, options, test(row, value)}; without test, the view's load applies it
//   defaultSort  the sort parameter to use if the URL has none
//   empty        what to show if there are no rows at all
//   partial      the result of getPages, if the rows come from it
export function Table({noun, columns, rows, keyOf, textOf, filters = [], defaultSort, empty, partial, ...rest}) {
  const bodyRef = useRef(), shown = useRef({});
  const {params} = route;
  const isFiltered = params.q || filters.some(filter => params[filter.param]);
  if (!rows.length && !isFiltered) return el("section.card", empty);

  const sort = parseSort(params.sort, columns) ?? parseSort(defaultSort, columns);
  let matches = sortRows(filterRows(rows, params, filters, textOf), sort.column.value, sort.descending, keyOf);
  // A refresh must not move the row that the user is working with.
  if (shown.current.params === params && isInUse(bodyRef.current)) {
    matches = keepOrder(matches, shown.current.keys, keyOf);
  }
  shown.current = {params, keys: matches.map(keyOf)};

  const pages = Math.ceil(matches.length / pageSize);
  const page = Math.max(Math.min(parseInt(params.page) || 1, pages), 1);
  const count = (matches.length < rows.length ? number(matches.length) + " of " : "") + plural(rows.length, noun);
  return el("section.card",
    toolbar({noun, columns, filters, sort, count}),
    partial?.more && partialNotice(partial, rows.length, noun),
    matches.length
      ? simpleTable({...rest, columns, keyOf, bodyRef, heading: column => sortableHeading(column, sort),
        rows: matches.slice((page - 1) * pageSize, page * pageSize)})
      : emptyState(`No ${noun} matches`, el("a", {href: href(route.name)}, "Clear the filters")),
    pages > 1 && pager(page, pages, matches.length));
}

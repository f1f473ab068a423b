// DOM and formatting helpers. Strings always become text nodes, so a name cannot inject markup.

const $ = id => document.getElementById(id);

// el creates an element from a tag with classes, children and attributes: el("td.n", "text", {title: "…"}, child).
function el(selector, ...parts) {
  const [tag, ...classes] = selector.split(".");
  const e = document.createElement(tag);
  if (classes.length) e.className = classes.join(" ");
  for (const p of parts.flat()) {
    if (p === null || p === undefined || p === false) continue;
    if (p instanceof Node || typeof p !== "object") e.append(p);
    else for (const [name, value] of Object.entries(p)) {
      if (typeof value === "function") e.addEventListener(name, value);
      else e.setAttribute(name, value);
    }
  }
  return e;
}

// row creates a table row from cells keyed by column name. Narrow screens show the name beside each cell.
function row(key, cells) {
  const tr = el("tr");
  tr.dataset.key = JSON.stringify(key);
  for (const [name, cell] of Object.entries(cells)) {
    const td = cell instanceof HTMLTableCellElement ? cell : el("td", cell);
    if (name) td.dataset.name = name;
    tr.append(td);
  }
  return tr;
}

// updateRows replaces only the cells that have changed, so that a refresh does not disturb focus or a click.
function updateRows(body, rows, emptyText) {
  if (!rows.length && emptyText) rows = [row("", {"": el("td.dim", emptyText, {colspan: 9})})];
  rows.forEach((tr, i) => {
    const old = body.rows[i];
    if (!old) body.append(tr);
    else if (old.dataset.key !== tr.dataset.key || old.cells.length !== tr.cells.length) old.replaceWith(tr);
    else [...tr.cells].forEach((td, k) => { if (!old.cells[k].isEqualNode(td)) old.cells[k].replaceWith(td); });
  });
  while (body.rows.length > rows.length) body.deleteRow(-1);
}

const number = n => n === null || n === undefined ? "–" : n.toLocaleString("en");
const plural = (n, noun) => `${number(n)} ${n === 1 ? noun : noun + "s"}`;
// percent rounds down, so that "100%" always means all.
const percent = ratio => Math.floor(ratio * 100 + 1e-9) + "%";
const list = words => words.length < 2 ? words.join("") : words.slice(0, -1).join(", ") + " and " + words.at(-1);
const clock = ms => new Date(ms).toLocaleTimeString("en-GB");
const bytes = n => {
  for (const unit of ["B", "KiB", "MiB", "GiB"]) {
    if (n < 1024) return `${n < 10 && unit !== "B" ? n.toFixed(1) : Math.round(n)} ${unit}`;
    n /= 1024;
  }
  return n.toFixed(1) + " TiB";
};
function duration(seconds) {
  const s = Math.max(0, Math.round(seconds));
  if (s < 120) return s + " s";
  if (s < 7200) return Math.round(s / 60) + " min";
  return s < 172800 ? Math.round(s / 3600) + " h" : Math.round(s / 86400) + " days";
}
const mark = (kind, text) => el("span.mark." + kind, text);

// meter shows text above a bar that is filled to the given ratio.
const meter = (ratio, text) => {
  const bar = el("span.bar", {"aria-hidden": "true"}, el("i"));
  bar.firstChild.style.width = Math.min(100, 100 * ratio) + "%";
  return el("span.meter", text, bar);
};

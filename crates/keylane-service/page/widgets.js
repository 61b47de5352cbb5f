// Text, tables and charts for the status page.
//
// Keys, tenants and errors are untrusted. They reach the document's text only through `setText`.

export const PAGE_ROWS = 10;
export const HISTORY_MS = 10 * 60 * 1000;
const GROUP_HISTORY_MS = 15 * 60 * 1000;
export const NONE = "–";
/** The number of characters at the end of a long key that are always visible. */
const TAIL = 15;

export const $ = (selector) => document.querySelector(selector);
export const byName = new Intl.Collator("en", { numeric: true });

// Text

const CONTROLS = /[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu;

const escaped = (value) =>
  String(value ?? "").replace(CONTROLS, (c) => `\\u{${c.codePointAt(0).toString(16)}}`);

/** Escapes control characters. Leaves an unchanged node alone, so that a selection survives. */
export function setText(node, value) {
  const text = escaped(value);
  if (node.textContent !== text) node.textContent = text;
}

/** Lets a long key be cut in its middle, because keys such as URLs often differ only at the end. */
function setKey(cell, value) {
  const text = escaped(value);
  if (cell.textContent === text) return;
  const characters = Array.from(text);
  if (characters.length <= TAIL) return setText(cell, text);
  const start = element("span", "start", characters.slice(0, -TAIL).join(""));
  cell.replaceChildren(start, element("span", "tail", characters.slice(-TAIL).join("")));
}

function setNoted(cell, text, note) {
  setText(cell, text);
  if (note) cell.append(element("small", "", note));
}

export function element(tag, className = "", text = "") {
  const node = document.createElement(tag);
  if (className) node.className = className;
  setText(node, text);
  return node;
}

const whole = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });
export const count = (n) => (n == null ? NONE : whole.format(n));
export const compact = (n) => (n >= 1e5 ? short.format(n) : n > 0 && n < 10 ? `${Number(n.toFixed(1))}` : count(n));
export const perSecond = (n) => (n == null ? NONE : `${compact(n)}/s`);
export const words = (name) => name.charAt(0).toUpperCase() + name.slice(1).replaceAll("_", " ");
export const utc = (ms) => (ms < 8.64e15 ? `${new Date(ms).toISOString().slice(0, -5).replace("T", " ")} UTC` : ms);

export function duration(seconds) {
  if (seconds == null) return NONE;
  if (seconds === 0) return "0";
  const units = [[172800, 86400, "d"], [7200, 3600, "h"], [120, 60, "min"], [1, 1, "s"], [1e-3, 1e-3, "ms"]];
  const [, size, unit] = units.find(([from]) => seconds >= from) ?? [0, 1e-6, "µs"];
  const value = seconds / size;
  return `${value < 10 ? Number(value.toFixed(1)) : Math.round(value)} ${unit}`;
}

// Tables

export const number = (label, value, format = count) =>
  ({ label, kind: "number", text: (item) => format(value(item)) });
export const button = (text, act) => ({ label: "", kind: "action", text, act });

/**
 * A table with a pager. A column has a `label`, a `kind` (its class), and `text` or `draw`; `tone`
 * adds a colour, `note` a second line, `shown` can hide it, and `act` makes it a button.
 */
export class Table {
  #section; #columns; #identify; #headers;
  #rows = new Map();
  #items = new WeakMap();
  #table = element("table");
  #empty = element("p", "empty");
  #pager = element("div", "pager");
  page = 0;

  constructor(section, identify, columns, onPage) {
    [this.#section, this.#identify, this.#columns] = [section, identify, columns];
    this.#headers = columns.map((column) => element("th", column.kind, column.label));
    this.#table.classList.toggle("stacked", columns.length > 3);
    this.#table.setAttribute("aria-labelledby", section.getAttribute("aria-labelledby"));
    this.#table.createTHead().insertRow().append(...this.#headers);
    this.#table.createTBody();
    this.#pager.append(element("span"));
    for (const [label, step] of [["Previous", -1], ["Next", 1]]) {
      const button = this.#pager.appendChild(element("button", "quiet", label));
      button.onclick = () => {
        // Not `disabled`, which would take the keyboard focus away on the last page.
        if (button.ariaDisabled === "true") return;
        this.page += step;
        onPage();
      };
    }
    section.tabIndex = -1;
    section.append(this.#table, this.#empty, this.#pager);
  }

  /** Shows the current page of a complete list. */
  showAll(items, emptyText) {
    this.page = Math.max(0, Math.min(this.page, Math.ceil(items.length / PAGE_ROWS) - 1));
    const first = this.page * PAGE_ROWS;
    const page = items.slice(first, first + PAGE_ROWS);
    const range = `${count(first + 1)}–${count(first + page.length)} of ${count(items.length)}`;
    this.show(page, emptyText, range, first + PAGE_ROWS < items.length);
  }

  show(items, emptyText, range, hasNext) {
    const hadFocus = this.#table.contains(document.activeElement);
    const rows = new Map(items.map((item, n) => {
      const id = this.#identify(item, n);
      return [id, this.#fill(this.#rows.get(id) ?? this.#newRow(), item)];
    }));
    for (const [id, row] of this.#rows) if (!rows.has(id)) row.remove();
    this.#rows = rows;
    this.#arrange([...rows.values()]);
    if (hadFocus && !this.#table.contains(document.activeElement)) this.#section.focus({ preventScroll: true });
    this.#columns.forEach((column, n) => (this.#headers[n].hidden = column.shown?.() === false));
    this.#table.hidden = items.length === 0;
    this.#empty.hidden = items.length > 0;
    setText(this.#empty, emptyText);
    this.#pager.hidden = this.page === 0 && !hasNext;
    const [label, previous, next] = this.#pager.children;
    setText(label, range);
    previous.ariaDisabled = this.page === 0;
    next.ariaDisabled = !hasNext;
  }

  /** Moving a row would drop its focus, so the others move around the focused one. */
  #arrange(rows) {
    const body = this.#table.tBodies[0];
    if (rows.every((row, n) => body.rows[n] === row)) return;
    const at = rows.findIndex((row) => row.contains(document.activeElement));
    if (at < 0) return body.append(...rows);
    rows[at].before(...rows.slice(0, at));
    rows[at].after(...rows.slice(at + 1));
  }

  #newRow() {
    const row = element("tr");
    for (const column of this.#columns) {
      const cell = row.insertCell();
      cell.dataset.label = column.label;
      if (column.act) cell.appendChild(element("button")).onclick = () => column.act(this.#items.get(row));
    }
    return row;
  }

  #fill(row, item) {
    this.#items.set(row, item);
    this.#columns.forEach((column, n) => {
      const cell = row.cells[n];
      cell.className = `${column.kind ?? ""} ${column.tone?.(item) ?? ""}`;
      cell.hidden = column.shown?.() === false;
      if (column.draw) return column.draw(cell, item);
      const text = column.text(item);
      if (column.act) {
        setText(cell.firstChild, text);
        cell.firstChild.ariaLabel = `${cell.textContent}: ${row.cells[0].textContent}`;
        return;
      }
      if (column.kind === "key") setKey(cell, text);
      else setNoted(cell, text, column.note?.(item));
      if (/key|name|wide/.test(cell.className)) cell.title = escaped(text);
    });
    return row;
  }
}

// Charts

function shape(tag, attributes, text = "") {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  setText(node, text);
  return node;
}

/** Rounds up to a round number whose half is also round, for an axis with a middle tick. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 3, 4, 6, 8].find((step) => step * power >= value) ?? 10);
}

/** Draws each series, `[field, label, tone]`, of the samples. A missing value leaves a gap. */
export function drawChart(section, samples, series, format, floor) {
  const chart = section.querySelector("svg");
  const [left, right, top, bottom] = [58, chart.clientWidth - 16, 8, chart.clientHeight - 26];
  const last = samples.at(-1) ?? { time: 0 };
  const age = last.time - (samples[0]?.time ?? 0);
  const span = [60e3, 120e3, 240e3, HISTORY_MS].find((span) => span >= age) ?? GROUP_HISTORY_MS;
  const most = ceiling(Math.max(floor, ...samples.flatMap((it) => series.map(([field]) => it[field] ?? 0))));
  const x = (time) => right - ((last.time - time) / span) * (right - left);
  const y = (value) => bottom - (value / most) * (bottom - top);
  const parts = [0, 0.5, 1].flatMap((share, n) => [
    shape("line", { x1: left, x2: right, y1: y(share * most), y2: y(share * most) }),
    shape("text", { x: left - 8, y: y(share * most) + 4, "text-anchor": "end" }, format(share * most)),
    shape("text", { x: x(last.time - share * span), y: bottom + 17, "text-anchor": ["end", "middle", "start"][n] },
      share ? `${duration((share * span) / 1000)} ago` : "now"),
  ]);
  // A series that is always zero, such as failures, would only colour the axis.
  const drawn = series.filter(([field], n) => n === 0 || samples.some((it) => it[field] > 0));
  for (const [field, , tone] of drawn.reverse()) {
    const steps = samples.map((it, n) => {
      if (it[field] == null) return "";
      const point = `${x(it.time).toFixed(1)} ${y(it[field]).toFixed(1)}`;
      return samples[n - 1]?.[field] == null ? `M${point}h0` : `L${point}`;
    });
    parts.push(shape("path", { class: tone, d: steps.join("") }));
  }
  chart.replaceChildren(...parts);
  chart.ariaLabel = series.map(([field, label]) => `${label}: ${format(last[field])}`).join(", ");
  section.querySelector(".legend").replaceChildren(...series.map(([, label, tone]) => element("li", tone, label)));
}

// DOM builders. Content is always set as text, never as HTML, because database values are
// untrusted.

import { isNumber } from "./json.js";

// Rendering a value of several megabytes would freeze the page.
const CELL_CHARACTERS_MAX = 1000;

export const find = (id) => document.getElementById(id);

export function element(name, content, classes) {
  const created = document.createElement(name);
  if (classes) created.className = classes;
  for (const part of [content].flat()) {
    if (part !== undefined && part !== null) created.append(part);
  }
  return created;
}

export function fill(parent, ...children) {
  parent.replaceChildren(...children);
}

// Like `fill`, but keeps unchanged nodes, which preserves the focus and the text selection.
export function update(parent, ...children) {
  const old = [...parent.childNodes];
  if (old.length !== children.length) {
    fill(parent, ...children);
    return;
  }
  old.forEach((node, at) => {
    const child = children[at];
    if (node.isEqualNode(child)) return;
    const isFrameEqual = node.cloneNode(false).isEqualNode(child.cloneNode(false));
    if (node.firstElementChild && isFrameEqual) update(node, ...child.childNodes);
    else node.replaceWith(child);
  });
}

// An entry of a definition list.
export function definition(name, value, more) {
  const shown = element("dd", [value, more ? element("small", more) : null]);
  return element("div", [element("dt", name), shown]);
}

export function failure(error) {
  return element("p", error.message || String(error), "error");
}

export function button(text, act) {
  const created = element("button", text);
  created.addEventListener("click", act);
  return created;
}

// Shows `pending` in `target` while `act` runs, and then the message or error from `act`.
export async function report(target, pending, act) {
  const show = (text, classes) => Object.assign(target, { textContent: text, className: classes });
  show(pending, "soft");
  try {
    show(await act(), "good");
  } catch (error) {
    show(error.message, "error");
  }
}

// A button for event delegation: a listener on an ancestor reads its name and value.
export function action(name, text, label, value) {
  const created = element("button", text);
  created.setAttribute("aria-label", label);
  return Object.assign(created, { name, value });
}

// A scrollable table. Each header is a string or a list of elements.
export function table(headers, rows) {
  const head = element("thead", element("tr", headers.map((part) => element("th", part))));
  return element("div", element("table", [head, element("tbody", rows)]), "scroll");
}

// A table row. Each cell carries its header, which narrow screens show as a label.
export function row(headers, cells) {
  return element("tr", cells.map((content, at) => {
    const cell = element("td", content);
    cell.dataset.head = headers[at];
    return cell;
  }));
}

// A table of query results. Clicking a cell expands its value.
export function values({ columns, types }, rows) {
  const header = (name, at) => [name, types?.[at] ? element("small", types[at]) : null];
  const created = table(columns.map(header), rows.map((row) => element("tr", row.map(cell))));
  created.querySelectorAll("th").forEach((head, at) => {
    const first = rows.find((row) => row[at] !== null);
    head.classList.toggle("number", Boolean(first) && isNumber(first[at]));
  });
  created.addEventListener("click", ({ target }) => {
    // Ignore the click that ends a text selection.
    if (target.nodeName !== "TD" || !getSelection().isCollapsed) return;
    const value = rows[target.parentElement.sectionRowIndex][target.cellIndex];
    target.textContent = target.classList.toggle("open") ? format(value) : truncate(value);
  });
  return created;
}

function cell(value) {
  const classes = value === null ? "null" : isNumber(value) ? "number" : "";
  return element("td", truncate(value), classes);
}

function format(value) {
  return value === null ? "NULL" : String(value);
}

function truncate(value) {
  const text = format(value);
  return text.length > CELL_CHARACTERS_MAX ? `${text.slice(0, CELL_CHARACTERS_MAX)} ...` : text;
}

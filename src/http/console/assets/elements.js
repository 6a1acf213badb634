// Parts of the page. Texts are set as text, never as HTML: what the database holds is not ours.

import { isNumber } from "./json.js";

// One value of megabytes would hold up the whole page.
const CELL_CHARACTERS_MAX = 1000;

export const find = (id) => document.getElementById(id);

export function element(name, content, classes) {
  const made = document.createElement(name);
  if (classes) made.className = classes;
  for (const part of [content].flat()) {
    if (part !== undefined && part !== null) made.append(part);
  }
  return made;
}

export function fill(parent, ...children) {
  parent.replaceChildren(...children);
}

// Like `fill`, but what is the same stays, and with it the focus and what is selected.
export function renew(parent, ...children) {
  const old = [...parent.childNodes];
  if (old.length !== children.length) {
    fill(parent, ...children);
    return;
  }
  old.forEach((node, at) => {
    const child = children[at];
    if (node.isEqualNode(child)) return;
    const isFrameEqual = node.cloneNode(false).isEqualNode(child.cloneNode(false));
    if (node.firstElementChild && isFrameEqual) renew(node, ...child.childNodes);
    else node.replaceWith(child);
  });
}

// An entry of a definition list.
export function fact(name, value, more) {
  const shown = element("dd", [value, more ? element("small", more) : null]);
  return element("div", [element("dt", name), shown]);
}

export function failure(error) {
  return element("p", error.message || String(error), "error");
}

export function button(text, act) {
  const made = element("button", text);
  made.addEventListener("click", act);
  return made;
}

// Says in a place what is done meanwhile, and then what came of it.
export async function report(place, during, act) {
  const say = (text, classes) => Object.assign(place, { textContent: text, className: classes });
  say(during, "soft");
  try {
    say(await act(), "good");
  } catch (error) {
    say(error.message, "error");
  }
}

// A button for the listener of what it is in, which reads name and value.
export function action(name, text, label, value) {
  const made = element("button", text);
  made.setAttribute("aria-label", label);
  return Object.assign(made, { name, value });
}

// A table within its own scroll bars. A head is a text, or elements.
export function table(heads, rows) {
  const head = element("thead", element("tr", heads.map((part) => element("th", part))));
  return element("div", element("table", [head, element("tbody", rows)]), "scroll");
}

// A row of such a table; where there is no room for columns, each cell names its head.
export function row(heads, cells) {
  return element("tr", cells.map((content, at) => {
    const cell = element("td", content);
    cell.dataset.head = heads[at];
    return cell;
  }));
}

// A table of values as the database answers them. A click on a value shows all of it.
export function values({ columns, types }, rows) {
  const heads = columns.map((name, at) => [name, types?.[at] ? element("small", types[at]) : null]);
  const made = table(heads, rows.map((row) => element("tr", row.map(cell))));
  made.querySelectorAll("th").forEach((head, at) => {
    const first = rows.find((row) => row[at] !== null);
    head.classList.toggle("number", Boolean(first) && isNumber(first[at]));
  });
  made.addEventListener("click", ({ target }) => {
    // Whoever selects text wants to copy it.
    if (target.nodeName !== "TD" || !getSelection().isCollapsed) return;
    const value = rows[target.parentElement.sectionRowIndex][target.cellIndex];
    target.textContent = target.classList.toggle("open") ? written(value) : cut(value);
  });
  return made;
}

function cell(value) {
  const classes = value === null ? "null" : isNumber(value) ? "number" : "";
  return element("td", cut(value), classes);
}

function written(value) {
  return value === null ? "NULL" : String(value);
}

function cut(value) {
  const text = written(value);
  return text.length > CELL_CHARACTERS_MAX ? `${text.slice(0, CELL_CHARACTERS_MAX)} ...` : text;
}

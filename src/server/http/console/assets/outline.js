// The list of tables and views, which the Query and Tables pages show and completion uses.

import { read } from "./api.js";
import * as catalog from "./catalog.js";
import { button, element, failure, fill, find, visible } from "./elements.js";
import { identifier } from "./statements.js";
import { count } from "./units.js";

// Laying out thousands of entries would freeze the page. The filter finds the others.
const ENTRIES_MAX = 300;

// The name and the type of each table and view, and whether it is WITHOUT ROWID.
export let objects = [];
// Columns are fetched when they are first needed, so that one broken view hides nothing else.
const columns = new Map();
const expanded = new Set();
// The consistency level at which the list was read.
let listedAt = "linearizable";

export async function load(level) {
  objects = await read(catalog.OBJECTS, { level });
  listedAt = level;
  columns.clear();
}

export function columnsOf(name) {
  if (!columns.has(name)) {
    columns.set(name, read(catalog.about(catalog.COLUMNS, name), { level: listedAt }));
    columns.get(name).catch(() => columns.delete(name));
  }
  return columns.get(name);
}

// Fills the element `id` with an entry for each object that matches the field `id-filter`.
export function list(id, entry) {
  const filter = find(`${id}-filter`).value.trim().toLowerCase();
  const matches = objects.filter(([name]) => name.toLowerCase().includes(filter));
  const entries = matches.slice(0, ENTRIES_MAX).map(([name, type]) => {
    return entry(name, [visible(name) || '""', type === "table" ? null : element("small", type)]);
  });
  const rest = matches.length - entries.length;
  if (rest) entries.push(element("p", `${count(rest, "more table")}; use the filter.`, "soft"));
  if (!matches.length) entries.push(element("p", "No tables.", "soft"));
  fill(find(id), ...entries);
}

export function link(name, content) {
  return Object.assign(element("a", content), { href: `#tables/${encodeURIComponent(name)}` });
}

// An entry that expands to the columns of an object. Clicking a name passes it to `insert`.
export function branch(name, label, insert) {
  const leaf = ([column, type, , , keyPosition]) => {
    const detail = element("small", `${keyPosition ? "key " : ""}${type.toLowerCase()}`);
    return button([element("span", visible(column)), detail], () => insert(identifier(column)));
  };
  const body = element("div");
  const node = element("details", [element("summary", label), body]);
  node.addEventListener("toggle", async () => {
    expanded[node.open ? "add" : "delete"](name);
    if (!node.open) return;
    const leaves = await columnsOf(name).then((all) => all.map(leaf), (error) => [failure(error)]);
    fill(body, ...leaves, link(name, "Browse rows"));
  });
  node.open = expanded.has(name);
  return node;
}

// The Schema page: lists tables and views, and shows the details of the selected one.

import { read, run } from "./api.js";
import * as catalog from "./catalog.js";
import { button, element, failure, fill, find, row, table, values } from "./elements.js";
import { count } from "./units.js";

const ROWS_SHOWN = 100;
// Counting scans the whole table, and even the first row of a view can require full scans.
const QUERY_TIMEOUT = "1s";

let opened = "";

// `fragment` is the URL-encoded name of the object to open.
export async function show(fragment = "") {
  const name = decodeURIComponent(fragment);
  opened = name;
  const [{ values: objects = [] }] = await read([catalog.OBJECTS]);
  fill(find("objects"), ...objects.map(entry));
  if (!objects.length) hint("The database has no tables yet.");
  else if (!name) hint("Choose a table or a view.");
  else if (!objects.some(([object]) => object === name)) hint(`There is no table "${name}".`);
  else await open(name);
}

function hint(text) {
  fill(find("object"), element("p", text, "soft"));
}

function entry([name, type]) {
  const link = element("a", [name, type === "table" ? null : element("small", type)]);
  link.href = `#schema/${encodeURIComponent(name)}`;
  if (name === opened) link.setAttribute("aria-current", "page");
  return link;
}

async function open(name) {
  const about = [catalog.COLUMNS, catalog.INDEXES, catalog.FOREIGN_KEYS, catalog.DEFINITION]
    .map((sql) => [sql, name]);
  const first = [`SELECT * FROM ${quoted(name)} LIMIT ${ROWS_SHOWN}`];
  const results = await run("db/query", [...about, first],
    { level: "none", db_timeout: QUERY_TIMEOUT });
  // The user has selected another object in the meantime.
  if (opened !== name) return;
  const [columns, indexes, keys, definition, rows] = results;
  const size = element("p", "Counting rows ...", "soft");
  fill(
    find("object"),
    element("h2", name),
    size,
    ...section("", ["Column", "Type", "Null", "Default", "Key", "Generated"], columns, column),
    ...section("Indexes", ["Index", "Columns", "Unique", "Where"], indexes, index),
    ...section("Foreign keys", ["Columns", "References", "On delete", "On update"], keys, key),
    element("h3", "Definition"),
    element("pre", (definition.values || []).map(([sql]) => `${sql};\n`)),
    element("h3", `First ${ROWS_SHOWN} rows`),
    rows.error ? failure(new Error(rows.error)) : values(rows, rows.values || []),
  );
  await countRows(name, size, QUERY_TIMEOUT);
}

// Renders the result of a schema query as a table. Returns no elements if the result is empty.
function section(title, headers, result, cells) {
  if (result.error) return [failure(new Error(result.error))];
  if (!result.values) return [];
  const view = table(headers, result.values.map((value) => row(headers, cells(value))));
  return title ? [element("h3", title), view] : [view];
}

function column([name, type, isRequired, value, keyPosition, hidden]) {
  const generated = { 1: "hidden", 2: "virtual", 3: "stored" }[hidden] || "";
  const primary = keyPosition ? `primary${keyPosition > 1 ? `, ${keyPosition}` : ""}` : "";
  return [name, type || "any", isRequired ? "not null" : "", value ?? "", primary, generated];
}

function index([name, columns, isUnique, isPartial, sql]) {
  const where = isPartial ? sql.slice(sql.search(/\bWHERE\b/i) + 5).trim() : "";
  return [name, columns, isUnique ? "unique" : "", where];
}

function key([columns, parent, parentColumns, onDelete, onUpdate]) {
  return [columns, `${parent} (${parentColumns || "primary key"})`, onDelete, onUpdate];
}

// Shows the row count in `target`. If the count exceeds `timeout`, offers to count without one.
async function countRows(name, target, timeout) {
  const parameters = { level: "none", timeout: "1h" };
  if (timeout) parameters.db_timeout = timeout;
  const [result] = await run("db/query", [`SELECT count(*) FROM ${quoted(name)}`], parameters);
  if (!result.error) {
    fill(target, count(result.values[0][0], "row"));
  } else if (timeout) {
    const all = button("Count all rows", async () => {
      fill(target, "Counting rows; this may take minutes ...");
      await countRows(name, target).catch((error) => fill(target, error.message));
    });
    fill(target, "Too many rows to count in one second. ", all);
  } else {
    fill(target, result.error);
  }
}

function quoted(name) {
  return `"${name.replaceAll('"', '""')}"`;
}

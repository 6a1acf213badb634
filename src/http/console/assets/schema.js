// The page "Schema": the tables and views, and what one of them consists of.

import { read, run } from "./api.js";
import * as catalog from "./catalog.js";
import { button, element, failure, fill, find, row, table, values } from "./elements.js";
import { count } from "./units.js";

const ROWS_SHOWN = 100;
// Counting reads all of a table, and the first row of a view may need all of several.
const TIME_MAX = "1s";

let opened = "";

// The place is the name of the object to open, as the address has it.
export async function show(place = "") {
  const name = decodeURIComponent(place);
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
    { level: "none", db_timeout: TIME_MAX });
  // Somebody has chosen another one meanwhile.
  if (opened !== name) return;
  const [columns, indexes, keys, definition, rows] = results;
  const size = element("p", "Counting the rows ...", "soft");
  fill(
    find("object"),
    element("h2", name),
    size,
    ...listed("", ["Column", "Type", "Null", "Default", "Key", "Generated"], columns, column),
    ...listed("Indexes", ["Index", "Columns", "Unique", "Only where"], indexes, index),
    ...listed("Foreign keys", ["Columns", "Refer to", "On delete", "On update"], keys, key),
    element("h3", "Definition"),
    element("pre", (definition.values || []).map(([sql]) => `${sql};\n`)),
    element("h3", `The first ${ROWS_SHOWN} rows`),
    rows.error ? failure(new Error(rows.error)) : values(rows, rows.values || []),
  );
  await measure(name, size, TIME_MAX);
}

// A table of what a query answered about an object; nothing if that is nothing.
function listed(title, heads, result, cells) {
  if (result.error) return [failure(new Error(result.error))];
  if (!result.values) return [];
  const made = table(heads, result.values.map((value) => row(heads, cells(value))));
  return title ? [element("h3", title), made] : [made];
}

function column([name, type, isRequired, value, place, hidden]) {
  const generated = { 1: "hidden", 2: "when read", 3: "when written" }[hidden] || "";
  const primary = place ? `primary${place > 1 ? `, ${place}` : ""}` : "";
  return [name, type || "any", isRequired ? "not null" : "", value ?? "", primary, generated];
}

function index([name, columns, isUnique, isPartial, sql]) {
  const where = isPartial ? sql.slice(sql.search(/\bWHERE\b/i) + 5).trim() : "";
  return [name, columns, isUnique ? "unique" : "", where];
}

function key([columns, parent, parentColumns, onDelete, onUpdate]) {
  return [columns, `${parent} (${parentColumns || "primary key"})`, onDelete, onUpdate];
}

// Writes the number of rows into the place; with a limit it may only say that they are many.
async function measure(name, place, limit) {
  const parameters = { level: "none", timeout: "1h" };
  if (limit) parameters.db_timeout = limit;
  const [result] = await run("db/query", [`SELECT count(*) FROM ${quoted(name)}`], parameters);
  if (!result.error) {
    fill(place, count(result.values[0][0], "row"));
  } else if (limit) {
    const all = button("Count them all", async () => {
      fill(place, "Counting, which may take minutes ...");
      await measure(name, place).catch((error) => fill(place, error.message));
    });
    fill(place, "More rows than could be counted in a second. ", all);
  } else {
    fill(place, result.error);
  }
}

function quoted(name) {
  return `"${name.replaceAll('"', '""')}"`;
}

// The Statistics page: what each normalized statement has cost on all nodes together.

import { DATABASE, get, send } from "./api.js";
import { confirmAction } from "./confirm.js";
import { highlight } from "./editor.js";
import { element, find, report, row, table, update } from "./elements.js";
import { count, duration, nodeName } from "./units.js";

const LIMIT = 100;
// For each value of `sort`, the header and the key of its column.
const COLUMNS = {
  total: ["Total time", "total_ms"],
  calls: ["Calls", "calls"],
  mean: ["Mean", "mean_ms"],
  p99: ["p99", "p99_ms"],
  rows: ["Rows", "rows"],
  errors: ["Errors", "errors"],
  scans: ["Scan steps", "scan_steps"],
  lock: ["Write lock", "lock_ms"],
};
const HEADERS = ["Statement", ...Object.values(COLUMNS).map(([header]) => header)];
// How the queries of catalog.js, browse.js and statements.js begin once they are normalized.
const OWN_PREFIXES = [
  "SELECT name, replace(type, ",
  'SELECT name, type, "notnull", dflt_value, pk, hidden FROM pragma_table_xinfo(',
  "SELECT i.name, (SELECT group_concat(coalesce(c.name, ",
  'SELECT group_concat("from", ',
  "SELECT sql FROM sqlite_schema WHERE tbl_name = ? AND sql IS NOT NULL ",
  "SELECT CASE typeof(",
  "SELECT count(*) AS console_rows ",
  "PRAGMA request_foreign_keys",
];
const OWN_TOTAL_MS_MAX = 1000;

const [sort, all, message] = ["sort", "all", "message"].map((it) => find(`statistics-${it}`));
const path = () => `statistics?all=${all.checked}&sort=${sort.value}&limit=${LIMIT}`;

export function prepare() {
  sort.append(...Object.entries(COLUMNS).map(([name, [header]]) => new Option(header, name)));
  all.parentElement.hidden = !["", "default"].includes(DATABASE);
  for (const input of [sort, all]) {
    input.addEventListener("change", () => report(message, "Loading ...", show));
  }
  find("statistics-reset").addEventListener("click", reset);
}

export async function show() {
  const requested = path();
  const { statements, missing_nodes: missing } = await get(requested);
  if (requested !== path()) return;
  const own = statements.filter(isOwn);
  const others = statements.filter((statement) => !isOwn(statement));
  const cost = duration(own.reduce((sum, { total_ms: ms }) => sum + Number(ms), 0));
  const summary = `${count(own.length, "query", "queries")} like the console's own, ${cost} in all`;
  find("statistics-own").hidden = !own.length;
  update(find("statistics-own"), element("summary", summary, "soft"), list(own));
  const view = others.length ? list(others)
    : element("p", "No client has run a statement since the last reset or restart.", "soft");
  const warnings = missing.map((name) => element("p",
    `${nodeName(name, "Node")} did not respond, so its statistics are not included.`, "warning"));
  const more = statements.length === LIMIT ? `Only the top ${LIMIT} statements are shown.` : "";
  update(find("statistics-list"), element("div", warnings), view, element("p", more, "soft"));
}

// Any client can imitate the console. The nodes therefore count every statement, and this page only
// folds away those that cost little.
function isOwn({ sql, total_ms: total, lock_ms: lock }) {
  const isCheap = Math.max(Number(total), Number(lock)) < OWN_TOTAL_MS_MAX;
  return isCheap && OWN_PREFIXES.some((prefix) => sql.startsWith(prefix));
}

function list(statements) {
  const view = table(HEADERS, statements.map((statement) => row(HEADERS, cells(statement))));
  view.classList.add("records");
  const sorted = view.querySelectorAll("th")[sort.selectedIndex + 1];
  sorted.setAttribute("aria-sort", "descending");
  return view;
}

function cells(statement) {
  const database = all.checked ? [element("span", statement.database, "tag"), " "] : [];
  const numbers = Object.values(COLUMNS).map(([, key]) => {
    const value = Number(statement[key]);
    const text = key.endsWith("_ms") ? duration(value) : value.toLocaleString("en");
    return element("span", text, !value ? "soft" : key === "errors" ? "warning" : "");
  });
  const locks = Object.entries(statement.fallbacks ?? {});
  const remarks = [["conflicts", statement.conflicts]]
    .concat(locks.map(([reason, times]) => [`locked for ${reason}`, times]))
    .filter(([, times]) => Number(times) > 0)
    .flatMap(([what, times]) => [" ", element("span", `${what}: ${times}`, "tag")]);
  const text = element("code", highlight(statement.sql));
  return [element("span", [...database, text, ...remarks]), ...numbers];
}

async function reset() {
  const scope = all.checked ? "all databases" : "this database";
  const text = `All nodes discard the statement statistics of ${scope}. No data is changed.`;
  if (!await confirmAction("Reset the statistics?", text, "Reset")) return;
  await report(message, "Resetting ...", async () => {
    const reply = JSON.parse(await send("DELETE", `statistics?all=${all.checked}`));
    await show();
    const missing = reply.missing_nodes.map((name) => nodeName(name)).join(" and ");
    if (missing) throw new Error(`The statistics were reset, except on ${missing}.`);
    return "The statistics were reset.";
  });
}

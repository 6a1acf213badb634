// The Query page: the schema, the SQL editor, the results and the query history.

import { may } from "./access.js";
import { DATABASE, run } from "./api.js";
import { confirmAction } from "./confirm.js";
import * as editor from "./editor.js";
import { element, failure, fill, find } from "./elements.js";
import * as outline from "./outline.js";
import { renderResult } from "./result.js";
import { isDestructive, oneLine, split, verb, withForeignKeys } from "./statements.js";
import { count, duration } from "./units.js";

const HISTORY = "wallaby.history";
const HISTORY_MAX = 50;
// A script can have thousands of statements. Above this limit, only errors and rows are shown.
const RESULTS_SHOWN_MAX = 100;
const READ_KEYWORDS = ["EXPLAIN", "SELECT", "VALUES"];
const SCHEMA_KEYWORDS = ["ALTER", "CREATE", "DROP"];
const CONFIRMED_SHOWN_MAX = 8;

let running = null;

export function prepare() {
  find("run").addEventListener("click", () => submit());
  find("stop").addEventListener("click", () => running?.abort());
  find("explain").addEventListener("click", () => submit(explained));
  find("outline-filter").addEventListener("input", showOutline);
  editor.prepare(submit);
  document.addEventListener("selectionchange", () => {
    const label = editor.selection() ? "Run selection" : "Run";
    if (find("run").textContent !== label) fill(find("run"), label);
  });
  find("query-history").addEventListener("change", (event) => {
    if (event.target.value) editor.replace(event.target.value);
    event.target.value = "";
    find("sql").focus();
  });
  showHistory();
}

export async function show(level = "none") {
  await outline.load(level);
  showOutline();
}

function showOutline() {
  outline.list("outline", (name, label) => outline.branch(name, label, editor.insert));
}

function explained(statement) {
  return verb(statement) === "EXPLAIN" ? statement : `EXPLAIN QUERY PLAN ${statement}`;
}

function confirmDestructive(statements) {
  const lines = statements.slice(0, CONFIRMED_SHOWN_MAX).map(oneLine);
  if (statements.length > lines.length) lines.push(`and ${statements.length - lines.length} more`);
  const text = `${lines.join("\n")}\n\nThis drops an object or changes every row of a table in ` +
    `the database "${DATABASE || "default"}". It cannot be undone.`;
  return confirmAction(`Run ${count(statements.length, "destructive statement")}?`, text, "Run");
}

async function submit(rewrite = (statement) => statement) {
  const text = editor.selection() || find("sql").value;
  const statements = split(text).map(rewrite);
  if (running || !statements.length) return;
  const destructive = may("execute") ? statements.filter(isDestructive) : [];
  if (destructive.length && !await confirmDestructive(destructive)) return;
  running = new AbortController();
  const tick = showElapsed();
  saveToHistory(text.trim());
  try {
    const started = performance.now();
    const results = await execute(statements, running.signal);
    const parts = renderResults(results, statements);
    fill(find("results"), summary(results, statements, performance.now() - started), ...parts);
    // This node may not have applied the change yet. A failure only leaves the old list in place.
    if (statements.some((it) => SCHEMA_KEYWORDS.includes(verb(it)))) show("weak").catch(() => {});
  } catch (error) {
    const cancelled = "Cancelled. The outcome of any write is unknown: check whether it " +
      "committed before retrying.";
    fill(find("results"), failure(error.name === "AbortError" ? new Error(cancelled) : error));
  } finally {
    clearInterval(tick);
    running = null;
    find("run").disabled = false;
    find("stop").hidden = true;
  }
}

// Shows the elapsed time of the running request. Returns the interval's id.
function showElapsed() {
  find("run").disabled = true;
  find("stop").hidden = false;
  const started = Date.now();
  const show = () => {
    const seconds = Math.floor((Date.now() - started) / 1000);
    fill(find("results"), element("p", `Running for ${count(seconds, "second")} ...`, "soft"));
  };
  show();
  return setInterval(show, 1000);
}

function execute(statements, signal) {
  const parameters = { level: find("level").value, timeout: find("timeout").value };
  // Otherwise a BLOB would look like text, and dates and Booleans would not appear as stored.
  Object.assign(parameters, { blob_array: "", raw_values: "" });
  if (find("transaction").checked) parameters.transaction = "";
  if (!find("double-quotes").checked) parameters.strict_quotes = "";
  // `db/request` would reject a user who has only the query permission.
  const onlyReads = statements.every((text) => READ_KEYWORDS.includes(verb(text)));
  const endpoint = onlyReads || !may("execute") ? "db/query" : "db/request";
  return run(endpoint, onlyReads ? statements : withForeignKeys(statements), parameters, signal);
}

function summary(results, statements, ms) {
  const failed = results.filter((result) => result.error).length;
  const parts = [`${count(statements.length, "statement")} in ${duration(ms)}`];
  if (failed) parts.push(`${failed} failed`);
  if (failed && find("transaction").checked) parts.push("transaction rolled back");
  if (results.length > RESULTS_SHOWN_MAX) parts.push("showing only errors and results with rows");
  return element("p", parts.join(", ") + ".", failed ? "bad" : "soft");
}

function renderResults(results, statements) {
  const isShort = results.length <= RESULTS_SHOWN_MAX;
  const numbered = results.map((result, at) => [result, statements[at], at + 1]);
  const kept = numbered.filter(([result]) => isShort || result.error || result.columns);
  return kept.slice(0, RESULTS_SHOWN_MAX).map((one) => renderResult(...one));
}

function loadHistory() {
  try {
    const kept = JSON.parse(localStorage.getItem(HISTORY) || "[]");
    return Array.isArray(kept) ? kept.filter((text) => typeof text === "string") : [];
  } catch {
    // Storage is unavailable or holds invalid data.
    return [];
  }
}

function saveToHistory(text) {
  const kept = [text, ...loadHistory().filter((other) => other !== text)].slice(0, HISTORY_MAX);
  try {
    localStorage.setItem(HISTORY, JSON.stringify(kept));
  } catch {
    // Storage may be unavailable, as in a private window.
  }
  showHistory();
}

function showHistory() {
  const options = loadHistory().map((text) => {
    const option = element("option", text.replace(/\s+/g, " ").slice(0, 80));
    option.value = text;
    return option;
  });
  const none = element("option", `History (${options.length})`);
  none.value = "";
  fill(find("query-history"), none, ...options);
}

// The Query page: the schema, the SQL editor, the results and the query history.

import { may } from "./access.js";
import { DATABASE, runScript } from "./api.js";
import { confirmAction } from "./confirm.js";
import * as editor from "./editor.js";
import { element, failure, fill, find } from "./elements.js";
import * as outline from "./outline.js";
import { renderResult } from "./result.js";
import { isBoundary, isDestructive, oneLine, split, verb } from "./statements.js";
import { count, duration } from "./units.js";

const HISTORY = "wallaby.history";
const HISTORY_MAX = 50;
// A script can have thousands of statements. Above this limit, only errors and rows are shown.
const RESULTS_SHOWN_MAX = 100;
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

export async function show(level = find("level").value) {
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
    const sent = find("transaction").checked ? inTransaction(statements) : statements;
    const outcome = await execute(sent, running.signal);
    const parts = renderResults(outcome.results, sent, sent !== statements);
    const ms = performance.now() - started;
    fill(find("results"), summary(outcome, statements, sent !== statements, ms), ...parts);
    // This node may not have applied the change yet. A failure only leaves the old list in place.
    const changesSchema = statements.some((it) => SCHEMA_KEYWORDS.includes(verb(it)));
    if (changesSchema) show("linearizable").catch(() => {});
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

function inTransaction(statements) {
  if (!statements.some(isBoundary)) return ["BEGIN", ...statements, "COMMIT"];
  throw new Error('Nothing was run: with "Single transaction", the statements cannot begin or ' +
    "end a transaction. Remove BEGIN, COMMIT and ROLLBACK, or clear that box.");
}

function execute(statements, signal) {
  const [level, timeout] = [find("level").value, find("timeout").value];
  const isStrict = !find("double-quotes").checked;
  return runScript(statements, { level, timeout, strict_quotes: isStrict }, signal);
}

// If the statements are `isWrapped`, the results include those of the added BEGIN and COMMIT.
function summary({ results, wasOpen }, statements, isWrapped, ms) {
  const { error, isUnknown } = results.at(-1);
  const ran = Math.min(results.length - Number(isWrapped), statements.length);
  const parts = [`${count(ran, "statement")} in ${duration(ms)}`];
  if (error) parts.push("1 failed");
  if (ran < statements.length) parts.push(`${statements.length - ran} not run`);
  if (!isUnknown && (wasOpen || (error && isWrapped))) {
    parts.push(`transaction rolled back${error ? "" : " because COMMIT is missing"}`);
  }
  if (results.length > RESULTS_SHOWN_MAX) parts.push("showing only errors and results with rows");
  return element("p", parts.join(", ") + ".", error || wasOpen ? "bad" : "soft");
}

function renderResults(results, sent, isWrapped) {
  const isShort = results.length <= RESULTS_SHOWN_MAX;
  const numbered = results.map((result, at) => [result, sent[at], at + Number(!isWrapped)]);
  const isShown = ([result, statement]) => !result.error &&
    (result.columns || (isShort && !(isWrapped && isBoundary(statement))));
  const failed = numbered.filter(([result]) => result.error);
  const kept = [...numbered.filter(isShown).slice(0, RESULTS_SHOWN_MAX), ...failed];
  return kept.map((one) => renderResult(...one));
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

// The page "Query": an editor, the results, and what was run before.

import { run } from "./api.js";
import { element, failure, fill, find } from "./elements.js";
import { shown } from "./result.js";
import { firstWord, split } from "./statements.js";
import { count, duration } from "./units.js";

const HISTORY = "wallaby.history";
const HISTORY_MAX = 50;
// Whoever runs a dump of thousands wants to know what failed.
const RESULTS_SHOWN_MAX = 100;
const READING = ["EXPLAIN", "SELECT", "VALUES"];

let running = null;

export function prepare() {
  find("run").addEventListener("click", submit);
  find("stop").addEventListener("click", () => running?.abort());
  find("sql").addEventListener("keydown", (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) {
      event.preventDefault();
      submit();
    }
  });
  find("earlier").addEventListener("change", (event) => {
    if (event.target.value) find("sql").value = event.target.value;
    event.target.value = "";
    find("sql").focus();
  });
  remembered();
}

async function submit() {
  const text = find("sql").value;
  const statements = split(text);
  if (running || !statements.length) return;
  running = new AbortController();
  const tick = watch();
  remember(text.trim());
  try {
    const begun = performance.now();
    const results = await ask(statements, running.signal);
    const parts = listed(results, statements);
    fill(find("results"), summary(results, statements, performance.now() - begun), ...parts);
  } catch (error) {
    const stopped = "Stopped. A statement that reads has ended; one that writes may be done or " +
      "not, so look whether it is.";
    fill(find("results"), failure(error.name === "AbortError" ? new Error(stopped) : error));
  } finally {
    clearInterval(tick);
    running = null;
    find("run").disabled = false;
    find("stop").hidden = true;
  }
}

// Shows that something runs, and for how long.
function watch() {
  find("run").disabled = true;
  find("stop").hidden = false;
  const begun = Date.now();
  const show = () => {
    const seconds = Math.floor((Date.now() - begun) / 1000);
    fill(find("results"), element("p", `Running, ${count(seconds, "second")} so far.`, "soft"));
  };
  show();
  return setInterval(show, 1000);
}

function ask(statements, signal) {
  const parameters = { level: find("level").value, timeout: find("timeout").value };
  if (find("transaction").checked) parameters.transaction = "";
  // Whoever may only read is not let in by the other.
  const onlyReads = statements.every((text) => READING.includes(firstWord(text)));
  return run(onlyReads ? "db/query" : "db/request", statements, parameters, signal);
}

function summary(results, statements, ms) {
  const failed = results.filter((result) => result.error).length;
  const parts = [`${count(statements.length, "statement")} in ${duration(ms)}`];
  if (failed) parts.push(`${failed} failed`);
  if (failed && find("transaction").checked) parts.push("nothing of the transaction was kept");
  if (results.length > RESULTS_SHOWN_MAX) parts.push("showing what failed or has rows");
  return element("p", parts.join(", ") + ".", failed ? "bad" : "soft");
}

function listed(results, statements) {
  const isShort = results.length <= RESULTS_SHOWN_MAX;
  const numbered = results.map((result, at) => [result, statements[at], at + 1]);
  const kept = numbered.filter(([result]) => isShort || result.error || result.columns);
  return kept.slice(0, RESULTS_SHOWN_MAX).map((one) => shown(...one));
}

function read() {
  try {
    const kept = JSON.parse(localStorage.getItem(HISTORY) || "[]");
    return Array.isArray(kept) ? kept.filter((text) => typeof text === "string") : [];
  } catch {
    // No storage, or somebody else's: no history then.
    return [];
  }
}

function remember(text) {
  const kept = [text, ...read().filter((other) => other !== text)].slice(0, HISTORY_MAX);
  try {
    localStorage.setItem(HISTORY, JSON.stringify(kept));
  } catch {
    // A private window keeps nothing.
  }
  remembered();
}

function remembered() {
  const options = read().map((text) => {
    const option = element("option", text.replace(/\s+/g, " ").slice(0, 80));
    option.value = text;
    return option;
  });
  const none = element("option", `${options.length} kept`);
  none.value = "";
  fill(find("earlier"), none, ...options);
}

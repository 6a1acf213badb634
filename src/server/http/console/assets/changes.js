// The Changes page: follows the change feed, and lists the latest events, newest first.

import { post, send, stream } from "./api.js";
import { element, fill, find, report, row, table, visible } from "./elements.js";
import { count, timestamp } from "./units.js";

const HEADERS = ["Time", "Index", "Change", "Table", "Before", "After"];
const ROWS_MAX = 200;
const VALUE_CHARACTERS_MAX = 120;
// A busy feed delivers events faster than the browser can lay them out.
const RENDER_MS = 100;
// A string, with a colon if it is a key, or a number. Escaped quotes must be replaced first.
const TOKEN = /"([^"]*)"(:?)|-?\d[\d.e+-]*/gi;
// The label and the style of each kind of event.
const OPERATIONS = {
  c: ["insert", "good"],
  u: ["update", "warning"],
  d: ["delete", "bad"],
  ddl: ["schema", ""],
  reset: ["reset", "bad"],
};

// The position where the list starts, and the position after its newest event.
let origin = "now";
let position = "now";
// Aborts the open feed. Null if there is none.
let connection = null;
let isPaused = false;
let unrendered = [];
let timer = 0;

export function prepare() {
  const view = table(HEADERS, []);
  view.classList.add("records");
  fill(find("changes-list"), view);
  find("changes-enable").addEventListener("click", () => {
    act("Enabling ...", () => post("db/changes/enable"));
  });
  find("changes-pause").addEventListener("click", ({ target }) => {
    isPaused = !isPaused;
    target.textContent = isPaused ? "Resume" : "Pause";
    act("", disconnect);
  });
  find("changes-clear").addEventListener("click", () => act("", () => restart("now")));
  find("changes-tables").addEventListener("change", () => act("", () => restart(origin)));
}

// Opens the feed if it is closed. After a pause or a failure, it resumes without a gap.
export async function show() {
  if (connection || isPaused) return send("OPTIONS", "status");
  const own = new AbortController();
  connection = own;
  const tables = find("changes-tables").value;
  const query = new URLSearchParams({ from: position, tables, follow: "" });
  // A selected table may have been dropped since the feed was first opened.
  if (position !== "now") query.set("allow_missing", "");
  try {
    const batches = await stream(`db/changes?${query}`, own.signal);
    showEnabled(true);
    // The next refresh reports why a connection was lost, if the cause persists.
    receive(batches, own).catch(() => {}).then(() => close(own));
  } catch (error) {
    close(own);
    if (error.name !== "AbortError" && !recover(error.status)) throw error;
  }
}

export function disconnect() {
  close(connection);
}

function close(own) {
  own?.abort();
  if (connection === own) connection = null;
  render();
}

function act(pending, action) {
  return report(find("changes-message"), pending, async () => {
    await action();
    await show();
    return "";
  });
}

function restart(from) {
  [origin, position, unrendered] = [from, from, []];
  fill(find("changes-list").querySelector("tbody"));
  disconnect();
}

function showEnabled(isEnabled) {
  find("changes-on").hidden = !isEnabled;
  find("changes-off").hidden = isEnabled;
}

// Handles the failures that resuming cannot overcome. Returns whether this is one.
function recover(status) {
  if (status !== 409 && status !== 410) return false;
  if (status === 409) showEnabled(false);
  // Nothing can be missing from a feed that has not started.
  if (position === "now") return true;
  [origin, position] = ["now", "now"];
  unrendered.push({ op: "gap" });
  render();
  return true;
}

// JSON.parse would turn 5.0 into 5, round large integers, and move keys such as "1" to the front.
// In rows, a number therefore becomes {number: text}, and such a key gets a leading space.
function parse(line) {
  const text = line.replace(/\\./g, (escape) => (escape === '\\"' ? "\\u0022" : escape));
  const { before, after } = JSON.parse(text.replace(TOKEN, (token, content, colon) => {
    if (content === undefined) return `{"number":"${token}"}`;
    return colon && /^[\d ]/.test(content) ? `" ${content}":` : token;
  }));
  return { ...JSON.parse(line), before, after };
}

async function receive(batches, own) {
  for await (const lines of batches) {
    // Browsers allow few connections to a host, so a tab in the background releases its own.
    if (connection !== own || document.hidden) return;
    if (origin === "now" && lines.length) origin = JSON.parse(lines[0]).source.position;
    for (const message of lines.slice(-2 * ROWS_MAX).map(parse)) {
      position = message.source.position;
      if (message.op === "error") recover(message.status);
      else if (Object.hasOwn(OPERATIONS, message.op)) unrendered.push(message);
    }
    unrendered = unrendered.slice(-ROWS_MAX);
    timer ||= setTimeout(render, RENDER_MS);
  }
}

function render() {
  clearTimeout(timer);
  timer = 0;
  const body = find("changes-list").querySelector("tbody");
  body.prepend(...unrendered.splice(0).reverse().map((event) => row(HEADERS, cells(event))));
  while (body.rows.length > ROWS_MAX) body.lastChild.remove();
  const shown = body.rows.length;
  const state = isPaused ? "Paused" : connection ? "Live" : "Reconnecting";
  const gaps = body.querySelectorAll(".gap").length;
  const number = count(shown - gaps, "change");
  const extent = shown === ROWS_MAX ? `the latest ${number}` : shown ? number : "no changes yet";
  find("changes-summary").textContent = `${state}: ${extent}${gaps ? "; some may be missing" : ""}`;
  find("changes-list").hidden = !shown;
}

function cells({ op, source, before, after, tables, ddl, reason }) {
  if (op === "gap") {
    const text = "The feed restarted here. Earlier changes may be missing.";
    return ["", "", element("span", "gap", "gap bad"), "", "", text];
  }
  const names = visible(source.table ?? (tables.join(", ") || "all"));
  const first = [timestamp(source.ts_ms), source.index, element("span", ...OPERATIONS[op]), names];
  if (op === "ddl") return [...first, "", element("code", visible(truncate(ddl)))];
  if (op === "reset") return [...first, "", `Changed without row events (${reason}).`];
  return [...first, columns(before, after), columns(after, before)];
}

// Renders a row, and highlights the values that differ from those of `other`.
function columns(image, other) {
  if (!image) return "";
  return element("div", Object.entries(image).map(([name, value]) => {
    const isChanged = other && JSON.stringify(value) !== JSON.stringify(other[name]);
    const shown = element(isChanged ? "mark" : "span", visible(truncate(format(value))));
    const label = visible(name.replace(/^ /, ""));
    return element("code", [element("span", `${label}=`, "soft"), shown]);
  }));
}

// Formats a value as an SQL literal. Only the start of a long BLOB is decoded.
function format(value) {
  if (value === null) return "NULL";
  if (typeof value === "string") return `'${truncate(value).replaceAll("'", "''")}'`;
  if (value.number) return value.number;
  const bytes = [...atob((value.base64 ?? value.text_base64).slice(0, VALUE_CHARACTERS_MAX))];
  const digits = bytes.map((byte) => byte.charCodeAt(0).toString(16).padStart(2, "0")).join("");
  return "base64" in value ? `x'${digits}'` : `CAST(x'${digits}' AS TEXT)`;
}

function truncate(text) {
  return text.length > VALUE_CHARACTERS_MAX ? `${text.slice(0, VALUE_CHARACTERS_MAX)} ...` : text;
}

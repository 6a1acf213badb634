// The dialog that edits, adds or deletes one row. For a single value, it covers that cell.
//
// A statement names the row by a unique key, so it cannot change a second one. It also lists the
// values that the dialog has shown, so it changes nothing if another client was faster.

import { DATABASE, read, run } from "./api.js";
import { confirmAction } from "./confirm.js";
import { highlight } from "./editor.js";
import { element, failure, fill, find, visible } from "./elements.js";
import { identifier } from "./statements.js";
import { size } from "./units.js";
import * as values from "./values.js";

// The old and the new values of a row must fit in one request.
const VALUE_BYTES_MAX = 256 * 1024;
const LINE_CHARACTERS_MAX = 1000;
// This exceeds the node's own timeout, whose error says more.
const TIMEOUT_MS = 40_000;
// A commit that violates a deferred foreign key fails with the status 200.
const NOT_APPLIED = [200, 400, 401, 403, 404, 413, 429, 503];
const IGNORED = "A trigger has ignored the statement.";
const CHANGED = "This row has changed since the table was loaded. Check that it is the right one.";
const UNKNOWN = "The outcome is unknown. For ten minutes, it is safe to try the same change " +
  "again in this dialog. Otherwise, check the table first.";

const [dialog, controls, message] = ["row", "row-controls", "row-message"].map(find);
// The `table`, its `fields`, the callback `done`, and for an existing row its `key`, `row` and
// `where`, and the `cell` if only one is edited. It has a `requestId` while the outcome of a write
// is unknown, and `isStale` once a conflict has shown that the grid is out of date.
let state = null;

export function prepare() {
  controls.addEventListener("input", preview);
  find("row-cancel").addEventListener("click", () => dialog.close());
  find("row-save").addEventListener("click", () => {
    submit(statement(), state.where ? "Updated" : "Added");
  });
  find("row-delete").addEventListener("click", async () => {
    const sql = `DELETE FROM ${identifier(state.table.name)}${state.where}`;
    const shown = element("div", [element("pre", abridged(sql)),
      "Triggers and foreign keys with ON DELETE can change other rows too."]);
    if (await confirmAction("Delete this row?", shown, "Delete")) submit(sql, "Deleted");
  });
  dialog.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    const isOneLine = event.target.matches("textarea") && !event.target.value.includes("\n");
    if (!isOneLine && !event.ctrlKey && !event.metaKey) return;
    event.preventDefault();
    // A key that is held down must not answer a conflict.
    if (!event.repeat && !closeUnchangedCell()) find("row-save").click();
  });
  dialog.addEventListener("mousedown", ({ target, detail: clicks }) => {
    if (target === dialog && clicks === 1) closeUnchangedCell();
  });
  dialog.addEventListener("close", () => !dialog.open && state.isStale && state.done(""));
  new ResizeObserver(place).observe(dialog);
  addEventListener("resize", place);
  dialog.addEventListener("cancel", (event) => controls.disabled && event.preventDefault());
}

function closeUnchangedCell() {
  const isDone = state.cell && !controls.disabled && !dialog.querySelector(".changed");
  if (isDone) dialog.close();
  return isDone;
}

// Moves the editor of a cell over that cell, but keeps it inside the window.
function place() {
  if (!state?.cell) dialog.style.inset = "";
  if (!state?.cell?.isConnected) return;
  const { top, left } = state.cell.getBoundingClientRect();
  const { clientWidth, clientHeight } = document.documentElement;
  const inside = (wanted, max) => `${Math.max(0, Math.min(wanted - 6, max - 8))}px`;
  dialog.style.top = inside(top, clientHeight - dialog.offsetHeight);
  dialog.style.left = inside(left, clientWidth - dialog.offsetWidth);
}

// The columns that identify a row, or none if the object gets no editor. A virtual table gets none,
// because a write can corrupt a full-text index whose content is in another table.
export function keyOf({ type, isWithoutRowid, columns }) {
  if (type !== "table") return [];
  const primary = columns.filter(([, , , , position]) => position);
  const isInteger = primary.length === 1 && /^integer$/i.test(primary[0][1]);
  const isFree = (alias) => columns.every(([name]) => name.toLowerCase() !== alias);
  const rowid = ["rowid", "_rowid_", "oid"].find(isFree);
  // Any other primary key can be NULL in several rows.
  return isWithoutRowid || isInteger || !rowid ? primary.map(([name]) => name) : [rowid];
}

// `key` has the values of the columns of `keyOf`, and is null for a new row. With a `cell` of
// the grid, only its value is edited, provided that the row with a WHERE clause `isAsShown` there.
export async function open(table, key, { cell, isAsShown }, done) {
  if (controls.disabled) return dialog.showModal();
  const own = { table, key, cell, done, fields: [] };
  state = own;
  dialog.classList.toggle("cell", Boolean(cell));
  fill(find("row-title"), `${key ? "Edit a row of" : "Add a row to"} ${visible(table.name)}`,
    element("small", `database ${DATABASE || "default"}`));
  render(element("p", "Loading ...", "soft"));
  dialog.showModal();
  place();
  try {
    const found = key ? await fetchRow(table, key) : {};
    // A rowid can be reused, and the editor of one cell would not show that the row is another.
    const hasRowid = cell && !table.columns.some(([name]) => name === keyOf(table)[0]);
    const hasChanged = hasRowid && !await isAsShown(found.where);
    if (state !== own) return;
    if (hasChanged) {
      Object.assign(own, { cell: null, isStale: true });
      dialog.classList.remove("cell");
      place();
    }
    adopt(found);
    render(hasChanged ? CHANGED : "");
    // A user who starts typing at once must not change the primary key by accident.
    const inputs = [...dialog.querySelectorAll("textarea")];
    const others = key ? inputs.filter((_, at) => !table.columns[at][4]) : [];
    [inputs[cell?.cellIndex], ...others, ...inputs].find((it) => it && !it.disabled)?.focus();
    inputs[cell?.cellIndex]?.select();
  } catch (error) {
    if (state === own) render(failure(error));
  }
}

// Makes the fields for a version of the row. They keep what the user has entered.
function adopt({ row, where }) {
  const { table, cell, fields: old } = state;
  const fields = table.columns.map((it, at) => field(it, row?.[at], old[at]?.entered()));
  if (cell) fields.forEach(({ node }, at) => node.toggleAttribute("hidden", at !== cell.cellIndex));
  Object.assign(state, { row, where, fields });
}

// After a statement has matched no row, adopts the current version and returns what has changed.
async function reconcile() {
  const { table, key, row: old } = state;
  const found = await fetchRow(table, key);
  const sql = ([type, value]) => (type === "long" ? size(value) : values.literal([type, value]));
  // A long value is shown from shortly before its first difference.
  const text = (value, other) => {
    const [own, theirs] = [sql(value), sql(other)];
    let same = 0;
    while (same < own.length && own[same] === theirs[same]) same += 1;
    const start = same > 80 ? same - 40 : 0;
    const [before, after] = [start ? "... " : "", own.length > start + 120 ? " ..." : ""];
    return element("code", visible(before + own.slice(start, start + 120) + after));
  };
  const changes = table.columns.flatMap(([name], at) => (`${old[at]}` === `${found.row[at]}` ? []
    : element("li", [element("strong", visible(name)), " was ", text(old[at], found.row[at]),
      " and is now ", text(found.row[at], old[at])])));
  if (!changes.length) return [IGNORED];
  adopt(found);
  render();
  return ["Another client has changed it:", element("ul", changes),
    "Your input is kept. Try again to apply it to the row as it is now."];
}

// Reads the row again, because the page has only the start of each value, and may be old.
async function fetchRow(table, key) {
  if (key.some(([type]) => type === "long" || type === "null")) {
    throw new Error("The key of this row is NULL or too long. Use the Query page.");
  }
  const clause = (tests) => `\nWHERE ${[...new Set(tests)].join("\n  AND ")}`;
  const byKey = keyOf(table).map((name, at) => values.equals(name, key[at]));
  // The key can have a stricter collation than its column.
  const strict = keyOf(table).map((name, at) => values.identical(name, key[at]));
  const list = table.columns.map(([name]) => values.expression(name, VALUE_BYTES_MAX));
  const sql = `SELECT ${list} FROM ${identifier(table.name)}${clause([...byKey, ...strict])}`;
  const found = await read(`${sql} LIMIT 2`);
  if (found.length !== 1) throw new Error("The row has been deleted, or its key has changed.");
  const row = found[0].map(values.parse);
  const unchanged = table.columns.flatMap(([name, declared, , , , isGenerated], at) =>
    (isGenerated ? [] : values.identical(name, row[at], declared)));
  return { row, where: clause([...byKey, ...unchanged]) };
}

// Returns the column's `name` as SQL, its `node`, and `read`. That returns the new value as SQL, an
// empty string if the statement omits the column, or null if the value is invalid. `entered`
// returns the type and text if the user has changed them, which a new field takes as `typed`.
function field(column, old = ["default", ""], typed = null) {
  const [name, declared, isRequired, fallback, isKey, isGenerated] = column;
  const [type, input, problem] = [element("select"), element("textarea"), element("p", "", "bad")];
  const keep = isGenerated ? "Generated" : { default: "Default", long: "Unchanged" }[old[0]];
  if (keep) type.add(new Option(keep, "keep"));
  for (const [key, [label]] of Object.entries(values.TYPES)) type.add(new Option(label, key));
  const disabled = Boolean(isGenerated);
  Object.assign(type, { value: keep ? "keep" : old[0], disabled, ariaLabel: `Type of ${name}` });
  Object.assign(input, { value: keep ? "" : old[1], disabled, ariaLabel: name });
  if (typed) [type.value, input.value] = typed;
  const kept = old[0] === "long" ? `${size(old[1])}; only its length is checked for changes`
    : old[1] || fallback || "";
  // In a field without a value, the type follows what the user enters, until the user chooses one.
  const isBlank = () => type.value === "keep" || type.value === "null";
  let blank = isBlank() && type.value;
  input.addEventListener("input", () => {
    if (!blank) return;
    type.value = input.value ? values.typeFor(declared) ?? values.typeOf(input.value) : blank;
  });
  // The arrow keys pass NULL on their way to another type, which must not discard the text.
  let draft = "";
  type.addEventListener("input", () => {
    blank = isBlank() && type.value;
    const text = input.value || draft;
    [input.value, draft] = blank ? ["", text] : [text, ""];
  });
  const about = [declared.toLowerCase(), isKey ? "key" : isRequired && "not null"].filter(Boolean);
  const label = element("span", [visible(name), element("small", about.join(", "))]);
  const node = element("div", [label, input, type, problem]);
  const readValue = () => {
    const isKept = type.value === "keep" || (type.value === old[0] && input.value === old[1]);
    input.placeholder = { keep: kept, null: "NULL" }[type.value] ?? "";
    input.rows = input.value.split("\n", 6).length;
    node.classList.toggle("changed", !isKept);
    fill(problem);
    try {
      return isKept ? "" : values.literal([type.value, input.value]);
    } catch (error) {
      fill(problem, error.message);
      return null;
    }
  };
  const entered = () => (readValue() === "" ? null : [type.value, input.value]);
  return { name: identifier(name), node, read: readValue, entered };
}

// The statement that saves the fields. It is empty if one is invalid, or there is nothing to save.
function statement() {
  const { table, fields, where } = state;
  const changes = fields.map((it) => [it.name, it.read()]).filter(([, sql]) => sql !== "");
  if (!fields.length || changes.some(([, sql]) => sql === null)) return "";
  // ON CONFLICT REPLACE would delete another row. Other tables must not get OR ABORT, because it
  // also overrides the conflict clauses in their triggers.
  const abort = /\bconflict\b[^]*\b(?:replace|ignore)\b/i.test(table.sql) ? " OR ABORT" : "";
  const name = identifier(table.name);
  const set = changes.map((change) => change.join(" = ")).join(",\n  ");
  if (where) return set && `UPDATE${abort} ${name}\nSET ${set}${where}`;
  if (!set) return `INSERT${abort} INTO ${name} DEFAULT VALUES`;
  const [names, literals] = [0, 1].map((at) => changes.map((change) => change[at]));
  return `INSERT${abort} INTO ${name} (${names.join(", ")})\nVALUES (${literals.join(",\n  ")})`;
}

function abridged(sql) {
  const cut = (line) => `${line.slice(0, 60)} [...] ${line.slice(-30)}`;
  const lines = sql.split("\n").map((it) => (it.length > LINE_CHARACTERS_MAX ? cut(it) : it));
  return highlight(lines.join("\n"));
}

function render(notice = "") {
  fill(find("row-fields"), ...state.fields.map(({ node }) => node));
  fill(message, notice);
  find("row-delete").hidden = !state.where || Boolean(state.cell);
  find("row-sql").hidden = !state.fields.length || Boolean(state.cell);
  preview();
}

function preview() {
  const sql = statement();
  fill(find("row-sql"), ...abridged(sql || "-- The SQL appears here after a valid change."));
  find("row-save").disabled = !sql;
}

async function submit(sql, verb) {
  const [focused, isRetry] = [document.activeElement, Boolean(state.requestId)];
  state.requestId ??= crypto.getRandomValues(new Uint32Array(4)).join("-");
  controls.disabled = true;
  fill(message, element("p", "Saving ...", "soft"));
  try {
    // Without a transaction, a trigger's RAISE(FAIL) would report an error and keep the change.
    // In one text, the statement does not run if the pragma fails.
    const [result] = await run("db/execute", [`PRAGMA request_foreign_keys=ON; ${sql}`],
      { transaction: "", strict_quotes: "" }, AbortSignal.timeout(TIMEOUT_MS),
      { "Idempotency-Key": state.requestId });
    state.requestId = null;
    if (result.error) throw new Error(result.error);
    state.isStale = result.rows_affected !== 1;
    if (!state.isStale) {
      dialog.close();
      state.done(`${verb} 1 row.`);
    } else {
      const cause = state.where ? await reconcile().catch((error) => [error.message]) : [IGNORED];
      const title = element("strong", `No row was ${verb.toLowerCase()}. `);
      fill(message, element("div", [title, ...cause], "conflict"));
      if (!dialog.open) dialog.showModal();
    }
  } catch (error) {
    // A rejection says nothing about an earlier attempt.
    if (!isRetry && NOT_APPLIED.includes(error.status)) state.requestId = null;
    fill(message, failure(error), state.requestId ? element("p", UNKNOWN, "warning") : "");
    // A second Escape closes a dialog even while it is busy.
    if (!dialog.open) dialog.showModal();
  }
  controls.disabled = false;
  // A conflict has replaced the fields.
  const target = focused.isConnected ? focused : dialog.querySelector(".changed textarea");
  if (dialog.open) target?.focus();
}

// The dialog that edits, adds or deletes one row.
//
// A statement names the row by a unique key, so it cannot change a second one. It also lists the
// values that the dialog has shown, so it changes nothing if another client was faster.

import { DATABASE, read, run } from "./api.js";
import { confirmAction } from "./confirm.js";
import { highlight } from "./editor.js";
import { element, failure, fill, find, visible } from "./elements.js";
import { identifier, withForeignKeys } from "./statements.js";
import { size } from "./units.js";
import * as values from "./values.js";

// The old and the new values of a row must fit in one request.
const VALUE_BYTES_MAX = 256 * 1024;
const LINE_CHARACTERS_MAX = 1000;
// This exceeds the node's own timeout, whose error says more.
const TIMEOUT_MS = 40_000;
// A commit that violates a deferred foreign key fails with the status 200.
const NOT_APPLIED = [200, 400, 401, 403, 404, 413, 429, 503];
const UNKNOWN = "The outcome is unknown. For ten minutes, it is safe to try the same change " +
  "again in this dialog. Otherwise, check the table first.";

const [dialog, controls, message] = ["row", "row-controls", "row-message"].map(find);
// The `table`, its `fields`, the callback `done`, and for an existing row its `where`. It has a
// `requestId` while the outcome of a write is unknown.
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
    find("row-save").click();
  });
  dialog.addEventListener("cancel", (event) => controls.disabled && event.preventDefault());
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

// `key` has the values of the columns of `keyOf`, and is null for a new row. The field at the
// index `column`, if any, gets the focus.
export async function open(table, key, column, done) {
  if (controls.disabled) return dialog.showModal();
  const own = { table, done, fields: [] };
  state = own;
  fill(find("row-title"), `${key ? "Edit a row of" : "Add a row to"} ${visible(table.name)}`,
    element("small", `database ${DATABASE || "default"}`));
  render(element("p", "Loading ...", "soft"));
  dialog.showModal();
  try {
    const { row, where } = key ? await fetchRow(table, key) : {};
    if (state !== own) return;
    Object.assign(own, { where, fields: table.columns.map((it, at) => field(it, row?.[at])) });
    render();
    // A user who starts typing at once must not change the primary key by accident.
    const inputs = [...dialog.querySelectorAll("textarea")];
    const others = key ? inputs.filter((_, at) => !table.columns[at][4]) : [];
    [inputs[column], ...others, ...inputs].find((it) => it && !it.disabled)?.focus();
  } catch (error) {
    if (state === own) render(failure(error));
  }
}

// Reads from the leader, because the page has only the start of each value, and may be old.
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
  const found = await read([`${sql} LIMIT 2`], { level: "weak", strict_quotes: "" });
  if (found.length !== 1) throw new Error("The rows have changed. Click Apply to load them again.");
  const row = found[0].map(values.parse);
  const unchanged = table.columns.flatMap(([name, declared, , , , isGenerated], at) =>
    (isGenerated ? [] : values.identical(name, row[at], declared)));
  return { row, where: clause([...byKey, ...unchanged]) };
}

// Returns the column's `name` as SQL, its `node`, and `read`. That returns the new value as SQL, an
// empty string if the statement omits the column, or null if the value is invalid.
function field([name, declared, isRequired, fallback, isKey, isGenerated], old = ["default", ""]) {
  const [type, input, problem] = [element("select"), element("textarea"), element("p", "", "bad")];
  const keep = isGenerated ? "Generated" : { default: "Default", long: "Unchanged" }[old[0]];
  if (keep) type.add(new Option(keep, "keep"));
  for (const [key, [label]] of Object.entries(values.TYPES)) type.add(new Option(label, key));
  const disabled = Boolean(isGenerated);
  Object.assign(type, { value: keep ? "keep" : old[0], disabled, ariaLabel: `Type of ${name}` });
  Object.assign(input, { value: keep ? "" : old[1], disabled, ariaLabel: name });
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
  return { name: identifier(name), node, read: readValue };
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
  find("row-delete").hidden = !state.where;
  find("row-sql").hidden = !state.fields.length;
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
    const [result] = await run("db/execute", withForeignKeys([sql]),
      { transaction: "", strict_quotes: "" }, AbortSignal.timeout(TIMEOUT_MS),
      { "Idempotency-Key": state.requestId });
    state.requestId = null;
    if (result.error) throw new Error(result.error);
    if (result.rows_affected !== 1) {
      const cause = !state.where ? "A trigger has ignored it." : "The row has changed since you " +
        "opened it, or a trigger has ignored the statement. Open the row again to see its values.";
      throw new Error(`No row was ${verb.toLowerCase()}. ${cause}`);
    }
    dialog.close();
    state.done(`${verb} 1 row.`);
  } catch (error) {
    // A rejection says nothing about an earlier attempt.
    if (!isRetry && NOT_APPLIED.includes(error.status)) state.requestId = null;
    fill(message, failure(error), state.requestId ? element("p", UNKNOWN, "warning") : "");
    // A second Escape closes a dialog even while it is busy.
    if (!dialog.open) dialog.showModal();
  }
  controls.disabled = false;
  if (dialog.open) focused.focus();
}

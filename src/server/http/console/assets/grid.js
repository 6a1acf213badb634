// A table of database values, its paging controls, and the dialog that shows one value.
//
// A value is null, an integer, a string, a BLOB as an array of bytes, or {real}, a number as SQLite
// writes it. The Tables page also has {start, bytes}, the start of a long text or BLOB.

import { button, element, failure, fill, find, table, visible } from "./elements.js";
import { download } from "./export.js";
import { isNumber } from "./json.js";
import { count, size } from "./units.js";

// Rendering a value of several megabytes would freeze the page.
const CELL_CHARACTERS_MAX = 200;
const DIALOG_CHARACTERS_MAX = 100_000;
const CELL_BYTES_MAX = 16;
const DIALOG_BYTES_MAX = 4096;
const MOVES = { ArrowUp: [-1, 0], ArrowDown: [1, 0], ArrowLeft: [0, -1], ArrowRight: [0, 1] };

const isNumeric = (value) => isNumber(value) || Boolean(value?.real);
const isShort = (value) => value === null || isNumeric(value) ||
  (typeof value === "string" && value.length <= CELL_CHARACTERS_MAX);
const hex = (bytes) => bytes.map((byte) => byte.toString(16).padStart(2, "0"));

// `fetchValue(row, column)` returns the whole of a value of which `rows` has only the start.
// With `edit(row, cell)`, a short value is edited in its cell, and with F2 any other. Each row then
// ends with a cell that edits the whole row.
export function grid({ columns, types, generated }, rows, fetchValue, edit) {
  const header = (name, at) => [visible(name), types?.[at] ? element("small", types[at]) : null];
  const view = table(columns.map(header), rows.map((row) => element("tr", row.map(cell))));
  view.classList.add("values");
  view.querySelectorAll("th").forEach((head, at) => {
    head.classList.toggle("number", isNumeric(rows.find((row) => row[at] !== null)?.[at]));
  });
  const body = view.querySelector("tbody");
  if (edit) {
    view.querySelector("tr").append(element("th", null, "edit"));
    for (const row of body.rows) row.append(element("td", "Edit", "edit"));
  }
  const open = (target, isForced) => {
    const [row, column] = [target.parentElement.sectionRowIndex, target.cellIndex];
    const value = rows[row][column];
    if (column === columns.length) edit(row);
    else if (edit && !generated[column] && (isForced || isShort(value))) edit(row, target);
    else inspect(columns[column], value?.bytes ? fetchValue(row, column) : value);
  };
  // One cell at a time is a tab stop, and the arrow keys reach the others.
  let stop = body.querySelector("td");
  stop?.setAttribute("tabindex", "0");
  const focus = (target) => {
    stop.removeAttribute("tabindex");
    stop = Object.assign(target, { tabIndex: 0 });
    stop.focus();
  };
  body.addEventListener("click", ({ target }) => {
    // Ignore the click that ends a text selection.
    if (!target.closest("td") || target.closest("a") || !getSelection().isCollapsed) return;
    focus(target.closest("td"));
    open(stop);
  });
  body.addEventListener("keydown", (event) => {
    if (event.key === "F2" && edit) open(stop, true);
    if (event.altKey || (event.key !== "Enter" && !MOVES[event.key])) return;
    event.preventDefault();
    const [down, right] = MOVES[event.key] ?? [0, 0];
    const row = body.rows[stop.parentElement.sectionRowIndex + down];
    focus(row?.cells[stop.cellIndex + right] ?? stop);
    if (event.key !== "Enter") return;
    if (stop.querySelector("a")) stop.querySelector("a").click();
    else open(stop);
  });
  return Object.assign(view, { focusCell: focus });
}

function cell(value) {
  if (value === null) return element("td", "NULL", "null");
  if (isNumeric(value)) return element("td", String(value.real ?? value), "number");
  const content = value.start ?? value;
  const tag = (type) => element("span", `${type} ${size(value.bytes ?? value.length)}`, "tag");
  if (Array.isArray(content)) {
    const more = content.length > CELL_BYTES_MAX ? "..." : "";
    const digits = hex(content.slice(0, CELL_BYTES_MAX)).join("");
    return element("td", [tag("BLOB"), " ", element("code", digits + more, "soft")]);
  }
  const more = content.length > CELL_CHARACTERS_MAX ? " ..." : "";
  const text = visible(content.slice(0, CELL_CHARACTERS_MAX)) + more;
  return element("td", value.bytes ? [tag("TEXT"), " ", text] : text);
}

async function inspect(column, pending) {
  // Each value gets its own element, so that a late one never appears under another name.
  const target = element("div", element("p", "Loading ...", "soft"));
  fill(find("value-title"), visible(column));
  fill(find("value-content"), target);
  find("value").showModal();
  try {
    fill(target, ...details(await pending));
  } catch (error) {
    fill(target, failure(error));
  }
}

function details(value) {
  if (value === null || isNumeric(value)) return [element("pre", cell(value).textContent)];
  const content = value.start ?? value;
  const isBlob = Array.isArray(content);
  const file = new Blob([isBlob ? new Uint8Array(content) : content]);
  const shown = content.slice(0, isBlob ? DIALOG_BYTES_MAX : DIALOG_CHARACTERS_MAX);
  const about = `${isBlob ? "BLOB" : "Text"} of ${count(value.bytes ?? file.size, "byte")}.` +
    (shown.length < content.length ? " Only the start is shown." : "");
  const save = value.bytes ? "It is too large to download here."
    : button("Download", () => download(isBlob ? "value.bin" : "value.txt", [file]));
  return [element("div", [element("span", about, "soft"), element("span", save, "right")], "bar"),
    element("pre", isBlob ? hex(shown).join(" ") : shown)];
}

// Paging controls, which call `open` with the offset of a page. Their `show` takes the offset and
// length of the current page, whether another follows, and the number of all rows if it is known.
export function pager(pageRows, open) {
  let offsets = [];
  const buttons = ["First", "Previous", "Next", "Last"]
    .map((name, at) => Object.assign(button(name, () => open(offsets[at])), { name }));
  const range = Object.assign(element("span"), { role: "status" });
  const node = element("span", [...buttons.slice(0, 2), range, ...buttons.slice(2)], "pager");
  const show = (offset, length, hasMore, total) => {
    const last = Math.floor((total - 1) / pageRows) * pageRows;
    offsets = [0, offset - pageRows, offset + pageRows, last];
    [offset, offset, hasMore, hasMore && last > offset].forEach((isEnabled, at) => {
      buttons[at].disabled = !isEnabled;
    });
    const ends = [offset + 1, offset + length].map((at) => at.toLocaleString("en"));
    fill(range, length ? ends.join(" to ") : "");
    node.hidden = !offset && !hasMore;
  };
  show(0, 0, false);
  return { node, show };
}

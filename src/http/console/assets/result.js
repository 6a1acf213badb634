// Renders the result of one statement, with pagination and export.

import { button, element, failure, fill, values } from "./elements.js";
import { csv, json } from "./export.js";
import { firstWord } from "./statements.js";
import { count, duration } from "./units.js";

const PAGE_ROWS = 200;
const STATEMENT_CHARACTERS_MAX = 200;
const WRITE_KEYWORDS = ["DELETE", "INSERT", "REPLACE", "UPDATE", "WITH"];

// `number` is the statement's position in the script, starting at 1.
export function renderResult(result, statement, number) {
  const node = element("section", null, "result");
  const time = result.time === undefined ? "" : ` in ${duration(result.time * 1000)}`;
  const line = statement.replace(/\s+/g, " ").slice(0, STATEMENT_CHARACTERS_MAX);
  node.append(element("h3", [`${number}. `, element("code", line)]));
  if (result.error) node.append(failure(new Error(result.error)));
  else if (result.columns) node.append(...rows(result, number, time));
  else node.append(element("p", changes(result, statement) + time, "soft"));
  return node;
}

function changes(result, statement) {
  // For other statements, SQLite reports the count of the previous write.
  if (!WRITE_KEYWORDS.includes(firstWord(statement))) return "Done";
  const last = result.last_insert_id ? ` (last insert rowid ${result.last_insert_id})` : "";
  return `${count(result.rows_affected, "row")} changed${last}`;
}

function rows(result, number, time) {
  const all = result.values || [];
  const bar = element("div", element("span", count(all.length, "row") + time), "bar soft");
  if (!all.length) return [bar];
  const container = element("div");
  if (all.length > PAGE_ROWS) bar.append(pager(result, container));
  else fill(container, values(result, all));
  const save = (kind, type, write) => {
    const node = button(kind, () => download(`result-${number}.${type}`, write(result)));
    node.setAttribute("aria-label", `Save result ${number} as ${kind}`);
    return node;
  };
  const files = [save("CSV", "csv", csv), save("JSON", "json", json)];
  bar.append(element("span", ["Save as ", ...files], "right"));
  return [bar, container];
}

// Renders the first page of rows into `container`, and returns the pagination controls.
function pager(result, container) {
  const all = result.values;
  const last = Math.floor((all.length - 1) / PAGE_ROWS);
  const where = element("span");
  where.setAttribute("role", "status");
  let page = 0;
  const steps = [["First", () => 0], ["Previous", () => page - 1], ["Next", () => page + 1],
    ["Last", () => last]];
  const buttons = steps.map(([name, to]) => button(name, () => open(to())));
  const open = (to) => {
    page = to;
    const begin = page * PAGE_ROWS;
    const part = all.slice(begin, begin + PAGE_ROWS);
    const [from, until] = [begin + 1, begin + part.length].map((at) => at.toLocaleString("en"));
    where.textContent = `${from} to ${until}`;
    buttons.forEach((node, at) => { node.disabled = page === (at < 2 ? 0 : last); });
    fill(container, values(result, part));
  };
  open(0);
  return element("span", [...buttons.slice(0, 2), where, ...buttons.slice(2)], "pager");
}

function download(name, chunks) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob(chunks, { type: "application/octet-stream" }));
  link.download = name;
  link.click();
  // The download has started by then.
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

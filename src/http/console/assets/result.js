// What one statement answered: its rows, a page of them at a time, and all of them as a file.

import { button, element, failure, fill, values } from "./elements.js";
import { csv, json } from "./export.js";
import { firstWord } from "./statements.js";
import { count, duration } from "./units.js";

const PAGE_ROWS = 200;
const STATEMENT_CHARACTERS_MAX = 200;
const CHANGING = ["DELETE", "INSERT", "REPLACE", "UPDATE", "WITH"];

// The number is that of the statement in what was run.
export function shown(result, statement, number) {
  const made = element("section", null, "result");
  const time = result.time === undefined ? "" : ` in ${duration(result.time * 1000)}`;
  const line = statement.replace(/\s+/g, " ").slice(0, STATEMENT_CHARACTERS_MAX);
  made.append(element("h3", [`${number}. `, element("code", line)]));
  if (result.error) made.append(failure(new Error(result.error)));
  else if (result.columns) made.append(...rows(result, number, time));
  else made.append(element("p", changes(result, statement) + time, "soft"));
  return made;
}

function changes(result, statement) {
  // Others answer the number of the one before.
  if (!CHANGING.includes(firstWord(statement))) return "Done";
  const last = result.last_insert_id ? `, the last with row id ${result.last_insert_id}` : "";
  return `${count(result.rows_affected, "row")} changed${last}`;
}

function rows(result, number, time) {
  const all = result.values || [];
  const bar = element("div", element("span", count(all.length, "row") + time), "bar soft");
  if (!all.length) return [bar];
  const place = element("div");
  if (all.length > PAGE_ROWS) bar.append(pager(result, place));
  else fill(place, values(result, all));
  const save = (kind, type, write) => {
    const made = button(kind, () => download(`result-${number}.${type}`, write(result)));
    made.setAttribute("aria-label", `Save result ${number} as ${kind}`);
    return made;
  };
  const files = [save("CSV", "csv", csv), save("JSON", "json", json)];
  bar.append(element("span", ["Save as ", ...files], "right"));
  return [bar, place];
}

// Shows a page of the rows in the place, and answers what leads to the others.
function pager(result, place) {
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
    buttons.forEach((made, at) => { made.disabled = page === (at < 2 ? 0 : last); });
    fill(place, values(result, part));
  };
  open(0);
  return element("span", [...buttons.slice(0, 2), where, ...buttons.slice(2)], "pager");
}

function download(name, pieces) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob(pieces, { type: "application/octet-stream" }));
  link.download = name;
  link.click();
  // The browser has begun to read it by then.
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

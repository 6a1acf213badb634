// The page "Running": the statements that run now on any node, and a button to end each.

import { get, send } from "./api.js";
import { action, element, find, renew, report, row, table } from "./elements.js";
import { count, duration } from "./units.js";

const HEADS = ["For", "Statement", "State", "Node", "Client", "User", ""];

export function prepare() {
  find("statements").addEventListener("click", (event) => {
    if (event.target.name === "end") end(event.target.value);
  });
}

export async function show() {
  let statements;
  try {
    ({ statements } = await get("statements"));
  } catch (error) {
    if (error.status !== 404) throw error;
    const text = "This node is of a version that does not tell what runs.";
    renew(find("statements"), element("p", text, "soft"));
    return;
  }
  statements.sort((one, other) => other.age_ms - one.age_ms);
  const summary = statements.length
    ? `${count(statements.length, "statement")} on all nodes, the oldest first.`
    : "No statement runs at the moment.";
  const made = table(HEADS, statements.map((statement) => row(HEADS, cells(statement))));
  made.classList.add("records");
  made.hidden = !statements.length;
  renew(find("statements"), element("p", summary, "soft"), made);
}

function cells(statement) {
  const { id, age_ms: age, sql, state, node, client, user } = statement;
  return [duration(age), element("code", sql), state, node, client, user || "",
    action("end", "End", `End ${id}`, id)];
}

function end(id) {
  return report(find("statements-message"), `Ending ${id} ...`, async () => {
    let text = `${id} is ended.`;
    try {
      await send("DELETE", `statements/${encodeURIComponent(id)}`);
    } catch (error) {
      if (error.status !== 404) throw error;
      text = `${id} had ended by itself.`;
    }
    await show();
    return text;
  });
}

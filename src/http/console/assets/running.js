// The Running page: lists the statements that are running on any node, and cancels them.

import { get, send } from "./api.js";
import { action, element, find, update, report, row, table } from "./elements.js";
import { count, duration } from "./units.js";

const HEADERS = ["Duration", "Statement", "State", "Node", "Client", "User", ""];

export function prepare() {
  find("statements").addEventListener("click", (event) => {
    if (event.target.name === "cancel") cancel(event.target.value);
  });
}

export async function show() {
  let statements;
  try {
    ({ statements } = await get("statements"));
  } catch (error) {
    if (error.status !== 404) throw error;
    const text = "This node's version cannot list running statements.";
    update(find("statements"), element("p", text, "soft"));
    return;
  }
  statements.sort((one, other) => other.age_ms - one.age_ms);
  const summary = statements.length
    ? `${count(statements.length, "statement")} across all nodes, oldest first.`
    : "No statements are running.";
  const view = table(HEADERS, statements.map((statement) => row(HEADERS, cells(statement))));
  view.classList.add("records");
  view.hidden = !statements.length;
  update(find("statements"), element("p", summary, "soft"), view);
}

function cells(statement) {
  const { id, age_ms: age, sql, state, node, client, user } = statement;
  return [duration(age), element("code", sql), state, node, client, user || "",
    action("cancel", "Cancel", `Cancel ${id}`, id)];
}

function cancel(id) {
  return report(find("statements-message"), `Cancelling ${id} ...`, async () => {
    let text = `${id} was cancelled.`;
    try {
      await send("DELETE", `statements/${encodeURIComponent(id)}`);
    } catch (error) {
      if (error.status !== 404) throw error;
      text = `${id} had already finished.`;
    }
    await show();
    return text;
  });
}

// The Running page: lists the statements and open transactions of all nodes, and cancels them.

import { get, send } from "./api.js";
import { action, element, find, update, report, row, table } from "./elements.js";
import { count, duration } from "./units.js";

const HEADERS = ["Duration", "Statement", "State", "Node", "Client", "User", ""];
const TRANSACTION = "transaction: ";

export function prepare() {
  find("statements").addEventListener("click", (event) => {
    if (event.target.name === "cancel") cancel(event.target.value, "was cancelled");
    if (event.target.name === "rollback") cancel(event.target.value, "was rolled back");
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
  const transactions = statements.filter(isTransaction).length;
  const counts = [[statements.length - transactions, "statement"], [transactions, "transaction"]]
    .filter(([number]) => number)
    .map(([number, noun]) => count(number, noun));
  const summary = statements.length
    ? `${counts.join(" and ")} across all nodes, oldest first.`
    : "No statements are running.";
  const view = table(HEADERS, statements.map((statement) => row(HEADERS, cells(statement))));
  view.classList.add("records");
  view.hidden = !statements.length;
  update(find("statements"), element("p", summary, "soft"), view);
}

function isTransaction({ state }) {
  return state.startsWith(TRANSACTION);
}

function cells(statement) {
  const { id, age_ms: age, sql, state, node, client, user } = statement;
  const button = isTransaction(statement)
    ? action("rollback", "Roll back", `Roll back ${id}`, id)
    : action("cancel", "Cancel", `Cancel ${id}`, id);
  // The holder of the write lock is what all other writes wait for.
  const style = state.includes("holding the write lock") ? "warning" : "";
  return [duration(age), element("code", sql), element("span", state, style), node, client,
    user || "", button];
}

function cancel(id, outcome) {
  return report(find("statements-message"), `Cancelling ${id} ...`, async () => {
    let text = `${id} ${outcome}.`;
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

// The recent events of the cluster and its databases.

import { get } from "./api.js";
import { element, find, update } from "./elements.js";
import { timestamp, withNodeNames } from "./units.js";

let events = [];

export function prepare() {
  find("events-filter").addEventListener("input", render);
}

// Also returns the events.
export async function show() {
  ({ events } = await get("wallaby/events"));
  render();
  return events;
}

function render() {
  const filter = find("events-filter").value.trim().toLowerCase();
  const matches = events.filter(({ kind, database, text }) =>
    [kind, database, text].join(" ").toLowerCase().includes(filter));
  const items = matches.map(({ at, kind, database, text }) => element("li", [
    element("span", timestamp(at), "soft"),
    element("strong", kind),
    element("span", database ?? "cluster", database ? "" : "soft"),
    kind === "schema" ? element("code", text) : element("span", withNodeNames(text)),
  ]));
  if (!items.length) items.push(element("li", filter ? "No event matches." : "No events.", "soft"));
  update(find("events"), ...items);
  find("events").parentElement.hidden = false;
}

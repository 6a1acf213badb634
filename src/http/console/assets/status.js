// The page "Status": the cluster, the last quarter of an hour, and what this node says of itself.

import { get, send } from "./api.js";
import { element, fact, find, renew } from "./elements.js";
import * as health from "./health.js";
import * as history from "./history.js";
import * as members from "./members.js";
import { count, size } from "./units.js";

export function prepare() {
  members.prepare(show);
  find("raw").parentElement.addEventListener("toggle", async () => {
    find("raw").textContent = await send("GET", "status?pretty").catch((error) => error.message);
  });
}

export async function show() {
  // One after the other: whoever is not let in is asked for a password once.
  await members.show();
  await Promise.all([own(), history.show()]);
}

async function own() {
  const status = await get("status");
  const { store, wallaby } = status;
  const { raft, sqlite3 } = store;
  health.show(status.health);
  const ready = element("span", store.ready ? "yes" : "no", store.ready ? "good" : "bad");
  const up = status.node.uptime.replace(/\.\d+s$/, "s");
  renew(
    find("own"),
    fact("Ready", ready),
    fact("Role", wallaby.role, `term ${raft.term}`),
    fact("Leader", store.leader.node_id || "none"),
    fact("Up for", up),
    fact("Database", size(sqlite3.db_size), count(wallaby.page_count, "page")),
    fact("WAL", size(sqlite3.wal_size), `checkpoint at entry ${wallaby.checkpoint.index}`),
    fact("Log", size(wallaby.log_bytes), `up to entry ${raft.last_log_index}`),
    fact("Applied", `entry ${raft.applied_index}`, `committed up to ${raft.commit_index}`),
    fact("Version", status.build.version, `SQLite ${sqlite3.version || ""}`),
  );
  find("self").hidden = false;
  for (const place of document.querySelectorAll(".node")) place.textContent = store.node_id;
}

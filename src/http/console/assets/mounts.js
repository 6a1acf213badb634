// The mounts that are connected to the leader: their state, their lag and the lease.

import { element, find, row, table, update } from "./elements.js";
import { count, duration } from "./units.js";

const HEADERS = ["Mount", "Address", "State", "Lag", "Write lock", "Lease"];

// `mounts` is null while this node has no report from a leader.
export function show(mounts) {
  const parts = [];
  if (mounts?.connected.length > 0) {
    const view = table(HEADERS, mounts.connected.map((mount) => row(HEADERS, cells(mount))));
    view.classList.add("records");
    parts.push(view);
  }
  if (mounts?.lease.held && mounts.lease.holder === null) {
    parts.push(element("p", "The mount that holds the lease is not connected.", "warning"));
  }
  find("mounts").parentElement.hidden = parts.length === 0;
  update(find("mounts"), ...parts);
}

function cells(mount) {
  const lag = mount.lag_entries ? count(mount.lag_entries, "entry", "entries") : "none";
  const lease = mount.lease === "holder" ? element("strong", "holder") : mount.lease;
  return [mount.name, mount.address, state(mount), lag, mount.write_lock ? "held" : null, lease];
}

function state({ state: name, state_seconds: seconds }) {
  if (name === "current") return element("span", name, "good");
  const age = seconds ? ` for ${duration(seconds * 1000)}` : "";
  return element("span", name.replace("_", " ") + age, "warning");
}

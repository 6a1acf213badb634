// The mounts that are connected to the leaders: their state, their lag and the lease.

import { element, find, row, table, update } from "./elements.js";
import { count, duration } from "./units.js";

const HEADERS = ["Mount", "Database", "Address", "State", "Lag", "Write lock", "Lease"];

// `databases` has the mounts of each database by name, or null without a report from its leader.
export function show(databases) {
  const reports = Object.entries(databases).filter(([, mounts]) => mounts);
  const rows = reports.flatMap(([name, { connected }]) =>
    connected.map((mount) => row(HEADERS, cells(mount, name))));
  const parts = rows.length ? [table(HEADERS, rows)] : [];
  parts[0]?.classList.add("records");
  for (const [name, { lease }] of reports) {
    const text = `The mount that holds the lease of the database ${name} is not connected.`;
    if (lease.held && lease.holder === null) parts.push(element("p", text, "warning"));
  }
  find("mounts").parentElement.hidden = parts.length === 0;
  update(find("mounts"), ...parts);
}

function cells(mount, database) {
  const lag = mount.lag_entries ? count(mount.lag_entries, "entry", "entries") : "none";
  const lease = mount.lease === "holder" ? element("strong", "holder") : mount.lease;
  const lock = mount.write_lock ? "held" : null;
  return [mount.name, database, mount.address, state(mount), lag, lock, lease];
}

function state({ state: name, state_seconds: seconds }) {
  if (name === "current") return element("span", name, "good");
  const age = seconds ? ` for ${duration(seconds * 1000)}` : "";
  return element("span", name.replace("_", " ") + age, "warning");
}

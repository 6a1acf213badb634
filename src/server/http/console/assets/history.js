// Charts of each node's metrics over the last 15 minutes.

import { get } from "./api.js";
import { chart } from "./chart.js";
import { element, fill, find, update } from "./elements.js";
import { duration, nodeName, size, timestamp } from "./units.js";

const SPAN_S = 15 * 60;
const COLORS = 7;
const NUMBER = {
  format: (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 }),
};
const BYTES = { format: size, base: 1024 };
const MILLISECONDS = { format: duration };

let latest = { nodes: [] };
let charts = [];
let hovered = null;

export function prepare() {
  find("percentile").addEventListener("change", draw);
}

// `loading` resolves to the recent events, of which the charts mark the elections.
export async function show(loading) {
  const [history, events] = await Promise.all([get("wallaby/history"), loading]);
  const { every_s: every, others, id: own } = history;
  const reports = [history, ...others];
  reports.sort((a, b) => a.id.localeCompare(b.id, "en", { numeric: true }));
  // Another node's wrong clock must not move the axis.
  const limit = (history.points.at(-1)?.at ?? Infinity) + every;
  const end = Math.min(limit, Math.max(...reports.map(({ points }) => points?.at(-1)?.at ?? 0)));
  const isShown = (time) => time >= end - SPAN_S && time <= end;
  const nodes = reports.map(({ id, points }, at) => {
    // A node that stops loses its samples, but this page may still have them.
    const known = latest.nodes.find((node) => node.id === id)?.points ?? [];
    const earlier = known.filter((point) => point.at < (points?.[0]?.at ?? Infinity));
    const all = [...earlier, ...points ?? []].filter((point) => isShown(point.at));
    return { id, name: nodeName(id), key: `key-${at % COLORS}`, isSilent: !points, points: all };
  });
  // The axis of a new cluster grows with its samples, by whole minutes.
  const first = Math.min(end - 1, ...nodes.map(({ points }) => points[0]?.at ?? end));
  const span = Math.ceil((end - first) / 60) * 60;
  const elections = events.filter(({ kind }) => kind === "election");
  const marks = elections.map(({ at }) => Date.parse(at) / 1000)
    .filter((time) => time >= end - span && time <= end);
  latest = { nodes, own, axis: { end, span, every, marks, hover } };
  draw();
}

function draw() {
  const { nodes, own, axis } = latest;
  find("history").hidden = false;
  fill(find("history-span"), axis.span > 60 ? `${axis.span / 60} minutes` : "minute");
  update(find("legend"), ...nodes.map(({ name, key, isSilent }) =>
    element("span", isSilent ? `${name} (not responding)` : name, key)),
  element("span", "commits and lag of the default database", "key-all"),
  element("span", "election", "key-election"));
  if (!axis.end) {
    fill(find("charts"), element("p", `The first sample takes ${axis.every} seconds.`, "soft"));
    return;
  }
  const line = ({ name, key, points }, field, per = 1) => {
    const value = (point) => ((point[field] ?? null) === null ? null : point[field] / per);
    return { name, key, points: points.map((point) => [point.at, value(point)]) };
  };
  const each = (...field) => nodes.map((node) => line(node, ...field));
  const whole = (name, ...field) =>
    line({ ...nodes.find(({ id }) => id === own), name, key: "key-all" }, ...field);
  const percentile = find("percentile").value;
  charts = [
    ["Reads per second", each("read_requests", axis.every), NUMBER],
    ["Writes per second",
      [...each("write_requests", axis.every), whole("commits", "writes", axis.every)], NUMBER],
    ["Errors per second", each("errors", axis.every), NUMBER],
    [`Read latency, ${percentile}`, each(`read_ms_${percentile}`), MILLISECONDS],
    [`Write latency, ${percentile}`, each(`write_ms_${percentile}`), MILLISECONDS],
    ["Replication lag, in entries", [whole("the slowest reachable node", "lag_entries")], NUMBER],
    ["Memory", each("memory_bytes"), BYTES],
    ["Disk, default database", each("data_bytes"), BYTES],
    ["Disk, free", each("free_bytes"), BYTES],
  ].map((parts) => chart(...parts, axis));
  fill(find("charts"), ...charts.map(({ figure }) => figure));
  hover(hovered);
}

function hover(time) {
  hovered = time;
  for (const { showAt } of charts) showAt(time);
  find("history-time").textContent = `values at ${timestamp((time ?? latest.axis.end) * 1000)}`;
}

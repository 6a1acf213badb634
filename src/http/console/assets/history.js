// Charts of this node's metrics over the last 15 minutes.

import { get } from "./api.js";
import { chart } from "./chart.js";
import { fill, find } from "./elements.js";
import { duration } from "./units.js";

let drawnAt = 0;

export async function show() {
  const { every_s: every, points } = await get("wallaby/history");
  find("history").hidden = !points.length;
  const latest = points.at(-1)?.at;
  // Redrawing resets the hover position, so redraw only when there is a new point.
  if (!points.length || latest === drawnAt) return;
  drawnAt = latest;
  const times = points.map((point) => point.at);
  const line = (name, value) => ({ name, values: points.map(value) });
  const whole = (value) => Math.round(value).toLocaleString("en");
  fill(
    find("charts"),
    chart("Writes per second", times, [line("", (point) => point.writes / every)],
      (value) => (value < 10 ? String(Number(value.toFixed(1))) : whole(value))),
    chart("Write latency", times, [
      line("median", (point) => point.write_ms_p50),
      line("p99", (point) => point.write_ms_p99),
    ], duration),
    chart("Replication lag (entries)", times, [line("", (point) => point.lag_entries)], whole),
  );
}

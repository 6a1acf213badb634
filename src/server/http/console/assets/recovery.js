// The Recovery page: the archived timelines on a time axis, and a restore as a copy or in place.
// Times are in UTC, as `wallaby restore --at` takes them.

import { DATABASE, post, send } from "./api.js";
import { confirmAction } from "./confirm.js";
import * as databases from "./databases.js";
import { element, fill, find, link } from "./elements.js";

const API = "v1/organizations/default/databases";
const SOURCE = DATABASE || "default";
const ORIGINS = {
  restore: "after a restore",
  recovery: "after a quorum recovery",
  divergence: "after a divergence",
  gap: "after a gap",
};

// The ends of the axis in milliseconds, and the ranges of the default timeline and its ancestors.
let [start, end, ranges] = [0, 0, []];
// How far the node's clock is ahead of the browser's.
let skew = 0;
let isRestoring = false;
let loads = 0;

export function prepare() {
  find("recovery-reload").addEventListener("click", show);
  find("recovery-time").addEventListener("input", judge);
  find("recovery-slider").addEventListener("input", ({ target }) => choose(target.valueAsNumber));
  find("recovery-form").addEventListener("submit", restore);
  find("recovery-replace").addEventListener("click", () => {
    const time = find("recovery-time").valueAsNumber;
    replace({ timestamp: new Date(time).toISOString() }, `as of ${utc(time)} UTC`);
  });
}

// Listing the archive takes many requests to the store, so the page does not poll.
export async function show() {
  const state = (text, classes) => fill(find("recovery-state"), element("span", text, classes));
  find("recovery-window").hidden = true;
  state("Reading the archive ...", "soft");
  const load = ++loads;
  let response;
  try {
    response = JSON.parse(await send("GET", `${API}/${SOURCE}/timelines?timeout=2m`));
  } catch (error) {
    if (load === loads) state(`Cannot read the archive of ${SOURCE}. ${error.message}`, "error");
    return;
  }
  if (load !== loads) return;
  const { timelines, now } = response;
  if (!timelines) {
    state(["This node has no archive, so no earlier state can be restored. Start every node with ",
      element("code", "--archive URL"), "; see the ", link("guide", "manual/archive"), "."]);
  } else if (!timelines.some((it) => it.restorable.length || it.defects.length)) {
    state([`The archive has no state of ${SOURCE}. If that lasts, see the health checks in the `,
      link("overview", "#overview"), "."], "warning");
  } else {
    draw(timelines, Date.parse(now));
    state(summary(timelines), ranges.length ? "" : "error");
  }
}

function summary(timelines) {
  if (!timelines.some((it) => it.default)) {
    return "The timelines conflict. Choose one with `wallaby archive select` before restoring.";
  }
  if (!ranges.length) return "The current timeline has no usable snapshot.";
  const gaps = ranges.some(({ kind }) => kind === "gap") ? ", except in the gaps" : "";
  return ["The database ", element("strong", SOURCE), " can be restored to any time since " +
    `${utc(Math.ceil(ranges[0].from / 1000) * 1000)} UTC${gaps}.`];
}

function spansOf({ timeline, restorable }, kind) {
  return restorable.map(({ first, last }) =>
    ({ timeline, kind, from: Date.parse(first.time), to: Date.parse(last.time) }));
}

// Adds what lies after each span: a gap, or a time without archived commits.
function rangesOf(lineage) {
  const spans = lineage.flatMap((timeline) => spansOf(timeline, "commits"));
  return spans.flatMap((span, at) => {
    const next = spans[at + 1];
    const { restorable, defects } = lineage.find((it) => it.timeline === span.timeline);
    const isGap = next?.timeline === span.timeline
      || lineage.find((it) => it.parent === span.timeline)?.follows_gap
      || defects.some(({ index }) => index > restorable.at(-1).last.index);
    return [span, { ...span, kind: isGap ? "gap" : "quiet", from: span.to, to: next?.from ?? end }];
  });
}

function draw(timelines, now) {
  const lineage = [];
  for (const timeline of [...timelines].reverse()) {
    if (timeline.default || timeline.timeline === lineage[0]?.parent) lineage.unshift(timeline);
  }
  const times = timelines.flatMap((it) => spansOf(it)).flatMap(({ from, to }) => [from, to]);
  [start, end, skew] = [Math.min(now - 1, ...times), Math.max(now, ...times), now - Date.now()];
  ranges = rangesOf(lineage);
  fill(find("timelines"), ...timelines.map((it) => lane(it, lineage.includes(it))));
  fill(find("recovery-ticks"), ...[0, 1, 2, 3, 4].map((quarter) =>
    element("span", utc(start + ((end - start) * quarter) / 4).replace(" ", "\n"))));
  fill(find("recovery-defects"), ...timelines.flatMap(({ timeline, defects }) =>
    defects.map(({ description, acknowledged }) =>
      element("p", `Timeline ${timeline}: ${description}.`, acknowledged ? "soft" : "error"))));
  Object.assign(find("recovery-slider"), { min: start, max: end });
  find("recovery-name").value ||= `${SOURCE.slice(0, 55)}-restored`;
  find("recovery-form").hidden = !ranges.length;
  find("recovery-window").hidden = false;
  if (find("recovery-time").value) judge();
  else choose(now);
}

function lane(timeline, isInLineage) {
  const { timeline: id, parent, reason } = timeline;
  const own = isInLineage ? ranges.filter((it) => it.timeline === id) : spansOf(timeline, "other");
  const bars = own.map(({ kind, from, to }) => {
    const bar = element("div", null, `span-${kind}`);
    Object.assign(bar.style, { left: percent(from - start), width: percent(to - from) });
    return bar;
  });
  const notes = [
    timeline.default && "current",
    parent && `continues timeline ${parent} ${ORIGINS[reason] ?? ""}`,
    !isInLineage && `only for wallaby restore --timeline ${id}`,
  ].filter(Boolean).join(", ");
  return element("div", [`Timeline ${id}`, element("small", notes), element("div", bars, "lane")]);
}

function choose(time) {
  find("recovery-time").valueAsNumber = time - (time % 1000);
  judge();
}

// Moves the cursor to the chosen time, and says whether that can be restored.
function judge() {
  const time = find("recovery-time").valueAsNumber;
  find("recovery-slider").value = time;
  find("recovery-cursor").style.left = percent(time - start);
  const [text, isPossible] = verdict(time);
  fill(find("recovery-verdict"), element("span", text, isPossible ? "soft" : "error"));
  find("recovery-submit").disabled = isRestoring || !isPossible;
  find("recovery-replace").disabled = isRestoring || !isPossible;
}

function verdict(time) {
  if (Number.isNaN(time)) return ["Enter a date and a time."];
  // Most likely a local time. The newest state would include the mistake that is being undone.
  if (time > Date.now() + skew) return ["That time is in the future. Enter it in UTC."];
  const range = ranges.findLast(({ from }) => from <= time);
  if (!range) return ["That time is before the recovery window."];
  if (range.kind === "gap") {
    return [`That time is in a gap, from ${utc(range.from)} to ${utc(range.to)} UTC. ` +
      "Choose a time before or after it."];
  }
  const local = utc(time - new Date(time).getTimezoneOffset() * 60_000);
  const last = range.kind === "quiet" && time <= end
    ? ` The last archived commit before it was at ${utc(range.from)} UTC.` : "";
  return [`That is ${local} in your time zone.${last}`, true];
}

async function restore(event) {
  event.preventDefault();
  const [name, time] = [find("recovery-name").value.trim(), find("recovery-time").valueAsNumber];
  const seed = { type: "database", name: SOURCE, timestamp: new Date(time).toISOString() };
  say(`Restoring into ${name} ...`, "soft");
  isRestoring = true;
  judge();
  try {
    await post(API, JSON.stringify({ name, seed }));
    say([`Restored ${SOURCE} as of ${utc(time)} UTC into ${name}. `,
      link(`Query ${name}`, `?database=${name}#query`)], "good");
    // Adds the copy to the picker.
    databases.show().catch(() => {});
  } catch (error) {
    const mayContinue = !error.status || error.status >= 500;
    say(error.status === 409 ? `A database named ${name} already exists. Choose another name.`
      : [error.message, mayContinue ? "\nThe restore may continue; see the Databases page." : ""],
    "error");
  }
  isRestoring = false;
  judge();
}

// Restores in place. `point` is the request, which `when` describes.
async function replace(point, when) {
  const text = `Its data will be replaced with the state ${when}. Its name and its tokens stay, ` +
    "and the restore can be undone.";
  if (!await confirmAction(`Restore ${SOURCE} in place?`, text, "Restore")) return;
  say(`Restoring ${SOURCE} ...`, "soft");
  isRestoring = true;
  judge();
  try {
    const { undo } = JSON.parse(await post(`${API}/${SOURCE}/restore`, JSON.stringify(point)));
    const button = element("button", "Undo");
    Object.assign(button, { type: "button", onclick: () => replace(undo, "before that restore") });
    const command = `wallaby database restore ${SOURCE} --position ${undo.position}`;
    say([`${SOURCE} now has the state ${when}. `, button, " To undo this later, run ",
      element("code", command)], "good");
    show();
  } catch (error) {
    say(error.message, "error");
  }
  isRestoring = false;
  judge();
}

function say(text, classes) {
  fill(find("recovery-message"), element("span", text, classes));
}

function percent(ms) {
  return `${Math.min(Math.max(ms / (end - start), 0), 1) * 100}%`;
}

function utc(time) {
  return new Date(time).toISOString().slice(0, 19).replace("T", " ");
}

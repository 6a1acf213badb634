// The promises and the problems of the whole cluster, and the state of the archive.

import { get } from "./api.js";
import { element, definition, find, update } from "./elements.js";
import { count, duration, nodeName, withNodeNames } from "./units.js";

const PROMISES = ["Available", "Redundant", "Recoverable"];

function verdict(title, promises) {
  const value = promises?.[title.toLowerCase()] ?? "unknown";
  return element("strong", `${title}: ${value}`, { yes: "good", no: "bad" }[value] ?? "soft");
}

// Updates the promises in the heading. Without a response they are unknown, never a stale "yes".
export async function showPromises() {
  const { health } = await get("status").catch(() => ({}));
  update(find("promises"), ...PROMISES.map((title) => verdict(title, health?.promises)));
}

export function show({ status, promises, reasons, notes, problems, pending, archive }) {
  const parts = problems.map(problem);
  if (status === "ok") parts.push(element("p", "All health checks pass.", "good"));
  if (problems.length > 0) {
    parts.unshift(element("p", `The cluster has ${count(problems.length, "problem")}.`, status));
  }
  if (pending.length > 0) {
    const names = pending.map(({ check, node }) => `${check} on ${nodeName(node)}`);
    parts.push(element("p", `Not known yet: ${names.join(", ")}.`, "soft"));
  }
  const verdicts = PROMISES.map((title) => element("p", [
    verdict(title, promises),
    element("span", withNodeNames(` (${reasons[title.toLowerCase()]})`), "soft"),
  ]));
  parts.push(...notes.map((note) => element("p", withNodeNames(note), "soft")));
  update(find("health"), ...verdicts, ...parts);
  find("archive").parentElement.hidden = !archive;
  if (archive) update(find("archive"), ...archiveDetails(archive));
}

function problem({ severity, check, node, databases, cause, remedy }) {
  const more = databases.length > 100 ? ` and ${databases.length - 100} more` : "";
  const names = `Databases: ${databases.slice(0, 100).join(", ")}${more}`;
  return element("div", [
    element("strong", `${severity}: ${check} on ${nodeName(node)}`),
    element("p", withNodeNames(cause)),
    ...(databases.length > 0 ? [element("p", names)] : []),
    element("p", withNodeNames(`Remedy: ${remedy}`), "soft"),
  ], `problem ${severity}`);
}

function archiveDetails({ url, timeline, recovery_window: span, oldest_unarchived_seconds: age }) {
  // In UTC, as `wallaby restore --at` takes it. Not rounded, so that both ends are valid targets.
  const time = (at) => at.replace("T", " ").replace("Z", "");
  return [
    definition("URL", url, timeline === null ? "" : `timeline ${timeline}`),
    definition("Recovery window", span ? `${time(span.from)} to ${time(span.to)} UTC` : "unknown",
      "default database"),
    definition("Oldest unarchived commit", age === null ? "none" : `${duration(age * 1000)} old`),
  ];
}

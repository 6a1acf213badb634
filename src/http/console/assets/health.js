// The failing health checks of the whole cluster, and the state of the archive.

import { element, definition, find, update } from "./elements.js";
import { count, duration } from "./units.js";

export function show({ status, problems, pending = [], archive }) {
  const parts = problems.map(problem);
  if (status === "ok") parts.push(element("p", "All health checks pass.", "good"));
  if (problems.length > 0) {
    parts.unshift(element("p", `The cluster has ${count(problems.length, "problem")}.`, status));
  }
  if (pending.length > 0) {
    const names = pending.map(({ check, node }) => `${check} on node ${node}`);
    parts.push(element("p", `Checks that have not run yet: ${names.join(", ")}.`, "soft"));
  }
  update(find("health"), ...parts);
  find("archive").parentElement.hidden = !archive;
  if (archive) update(find("archive"), ...archiveDetails(archive));
}

function problem({ severity, check, node, cause, remedy }) {
  return element("div", [
    element("strong", `${severity}: ${check} on node ${node}`),
    element("p", cause),
    element("p", `Remedy: ${remedy}`, "soft"),
  ], `problem ${severity}`);
}

function archiveDetails({ url, timeline, recovery_window: span, oldest_unarchived_seconds: age }) {
  // In UTC, as `wallaby restore --at` takes it. Not rounded, so that both ends are valid targets.
  const time = (at) => at.replace("T", " ").replace("Z", "");
  return [
    definition("URL", url, timeline === null ? "" : `timeline ${timeline}`),
    definition("Recovery window", span ? `${time(span.from)} to ${time(span.to)} UTC` : "unknown"),
    definition("Oldest unarchived commit", age === null ? "none" : `${duration(age * 1000)} old`),
  ];
}

// The failing health checks of the whole cluster, and the state of the archive.

import { element, definition, find, update } from "./elements.js";
import { count, duration } from "./units.js";

export function show({ status, problems, archive }) {
  const summary = status === "ok"
    ? element("p", "All health checks pass.", "good")
    : element("p", `The cluster has ${count(problems.length, "problem")}.`, status);
  update(find("health"), summary, ...problems.map(problem));
  find("archive").parentElement.hidden = !archive;
  if (archive) update(find("archive"), ...archiveDetails(archive));
}

function problem({ severity, check, node, cause, remedy }) {
  return element("div", [
    element("strong", `${severity}: ${check} on ${node}`),
    element("p", cause),
    element("p", `Remedy: ${remedy}`, "soft"),
  ], `problem ${severity}`);
}

function archiveDetails({ url, timeline, recovery_window: span, oldest_unarchived_seconds: age }) {
  // In UTC, as `wallaby restore --at` takes it.
  const time = (at) => at.slice(0, 19).replace("T", " ");
  return [
    definition("URL", url, timeline === null ? "" : `timeline ${timeline}`),
    definition("Recovery window", span ? `${time(span.from)} to ${time(span.to)} UTC` : "unknown"),
    definition("Oldest unarchived commit", age === null ? "none" : `${duration(age * 1000)} old`),
  ];
}

// The promises and the problems of the whole cluster, and the state of the archive.

import { element, definition, find, update } from "./elements.js";
import { count, duration } from "./units.js";

export function show({ status, promises, reasons, notes, problems, pending, archive }) {
  const parts = problems.map(problem);
  if (status === "ok") parts.push(element("p", "All health checks pass.", "good"));
  if (problems.length > 0) {
    parts.unshift(element("p", `The cluster has ${count(problems.length, "problem")}.`, status));
  }
  if (pending.length > 0) {
    const names = pending.map(({ check, node }) => `${check} on node ${node}`);
    parts.push(element("p", `Not known yet: ${names.join(", ")}.`, "soft"));
  }
  const verdicts = ["Available", "Redundant", "Recoverable"].map((title) => {
    const name = title.toLowerCase();
    const style = { yes: "good", no: "bad" }[promises[name]] ?? "soft";
    return element("p", [
      element("strong", `${title}: ${promises[name]}`, style),
      element("span", ` (${reasons[name]})`, "soft"),
    ]);
  });
  update(find("health"), ...verdicts, ...parts, ...notes.map((note) => element("p", note, "soft")));
  find("archive").parentElement.hidden = !archive;
  if (archive) update(find("archive"), ...archiveDetails(archive));
}

function problem({ severity, check, node, databases, cause, remedy }) {
  const more = databases.length > 100 ? ` and ${databases.length - 100} more` : "";
  const names = `Databases: ${databases.slice(0, 100).join(", ")}${more}`;
  return element("div", [
    element("strong", `${severity}: ${check} on node ${node}`),
    element("p", cause),
    ...(databases.length > 0 ? [element("p", names)] : []),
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

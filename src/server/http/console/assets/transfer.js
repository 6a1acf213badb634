// The pages "Backup" and "Load a file".

import { DATABASE, address, post } from "./api.js";
import { find, report } from "./elements.js";
import { parse } from "./json.js";
import { confirmAction } from "./confirm.js";
import { size } from "./units.js";

export function prepare() {
  find("backup-form").addEventListener("submit", backup);
  find("restore-form").addEventListener("submit", restore);
  const drop = find("drop");
  for (const [event, over] of [["dragover", true], ["dragleave", false], ["drop", false]]) {
    drop.addEventListener(event, (dragEvent) => {
      dragEvent.preventDefault();
      drop.classList.toggle("over", over);
      if (event === "drop" && dragEvent.dataTransfer.files.length) {
        drop.querySelector("input").files = dragEvent.dataTransfer.files;
      }
    });
  }
}

// Uses the browser's download manager, so that a large backup is never held in the page's memory.
function backup(event) {
  event.preventDefault();
  const form = new FormData(event.target);
  const parameters = new URLSearchParams();
  for (const [name, value] of form) if (value) parameters.set(name, value === "on" ? "" : value);
  const link = document.createElement("a");
  link.href = address("db/backup?" + parameters);
  const extension = form.get("fmt") === "sql" ? "sql" : "sqlite";
  link.download = `${DATABASE || "backup"}.${extension}${form.get("compress") ? ".gz" : ""}`;
  link.click();
  find("backup-message").textContent = `Downloading ${link.download}.`;
}

async function restore(event) {
  event.preventDefault();
  const form = new FormData(event.target);
  const file = form.get("file");
  const boots = form.get("mode") === "boot";
  const text = `All current data will be replaced by ${file.name} (${size(file.size)}).`;
  const title = `Replace the whole database${DATABASE && ` ${DATABASE}`}?`;
  if (!await confirmAction(title, text, "Replace")) return;
  const button = event.target.querySelector("button");
  button.disabled = true;
  await report(find("restore-message"), "Loading, please wait ...", async () => {
    const options = { type: "application/octet-stream" };
    const body = await post(boots ? "boot" : "db/load?replace", file, options);
    const response = body.trim() ? parse(body) : {};
    const error = response.error || response.results?.find((result) => result.error)?.error;
    if (error) throw new Error(error);
    return `Loaded ${file.name}.`;
  });
  button.disabled = false;
}

// The pages "Backup" and "Restore".

import { address, post } from "./api.js";
import { find, report } from "./elements.js";
import { parse } from "./json.js";
import { ask } from "./question.js";
import { size } from "./units.js";

export function prepare() {
  find("backup-form").addEventListener("submit", backup);
  find("restore-form").addEventListener("submit", restore);
  const drop = find("drop");
  for (const [event, over] of [["dragover", true], ["dragleave", false], ["drop", false]]) {
    drop.addEventListener(event, (happened) => {
      happened.preventDefault();
      drop.classList.toggle("over", over);
      if (event === "drop" && happened.dataTransfer.files.length) {
        drop.querySelector("input").files = happened.dataTransfer.files;
      }
    });
  }
}

// The browser itself downloads, so that a large file never has to fit into this page's memory.
function backup(event) {
  event.preventDefault();
  const form = new FormData(event.target);
  const given = new URLSearchParams();
  for (const [name, value] of form) if (value) given.set(name, value === "on" ? "" : value);
  const link = document.createElement("a");
  link.href = address("db/backup?" + given);
  const ending = form.get("fmt") === "sql" ? "sql" : "sqlite";
  link.download = `backup.${ending}${form.get("compress") ? ".gz" : ""}`;
  link.click();
  find("backup-message").textContent = "The browser is downloading " + link.download + ".";
}

async function restore(event) {
  event.preventDefault();
  const form = new FormData(event.target);
  const file = form.get("file");
  const boots = form.get("way") === "boot";
  const text = `All that the database holds now is replaced by ${file.name} (${size(file.size)}).`;
  if (!await ask("Replace the whole database?", text, "Replace")) return;
  const button = event.target.querySelector("button");
  button.disabled = true;
  await report(find("restore-message"), "Restoring, please wait ...", async () => {
    const options = { type: "application/octet-stream" };
    const body = await post(boots ? "boot" : "db/load?replace", file, options);
    const answer = body.trim() ? parse(body) : {};
    const error = answer.error || answer.results?.find((result) => result.error)?.error;
    if (error) throw new Error(error);
    return "Restored.";
  });
  button.disabled = false;
}

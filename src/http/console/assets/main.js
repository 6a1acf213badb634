// Entry point: routing, periodic refresh and the error banner.

import { DATABASE, send } from "./api.js";
import * as changes from "./changes.js";
import * as databases from "./databases.js";
import { find } from "./elements.js";
import * as query from "./query.js";
import * as running from "./running.js";
import * as schema from "./schema.js";
import * as status from "./status.js";
import * as transfer from "./transfer.js";

const REFRESH_MS = 5000;

// Checks that the node is reachable and accepts this host name, which needs no permission. Without
// it, a page that sends no other request would not reveal an outage.
const ping = () => send("OPTIONS", "status");

// For each page, the function to call when it is opened and the function to call on each refresh.
const PAGES = {
  status: [status.show, status.show],
  databases: [databases.show, databases.refresh],
  query: [ping, ping],
  schema: [schema.show, ping],
  running: [running.show, running.show],
  changes: [changes.show, changes.show],
  backup: [ping, ping],
  restore: [ping, ping],
};

let current = "";
let timer = 0;
let attempts = 0;

function open() {
  const [name, ...rest] = location.hash.slice(1).split("/");
  current = Object.hasOwn(PAGES, name) ? name : "status";
  for (const section of document.querySelectorAll("[data-page]")) {
    section.hidden = section.dataset.page !== current;
  }
  for (const link of find("pages").children) {
    const isCurrent = link.getAttribute("href") === `#${current}`;
    if (isCurrent) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  find("database").parentElement.hidden = ["status", "databases"].includes(current);
  changes.disconnect();
  attempt(PAGES[current][0], rest.join("/"));
}

async function attempt(act, argument) {
  clearTimeout(timer);
  attempts += 1;
  const number = attempts;
  let error = null;
  try {
    await act(argument);
  } catch (caught) {
    error = caught;
  }
  // The user has navigated to another page in the meantime.
  if (number !== attempts) return;
  find("error-banner").textContent = error?.message;
  find("error-banner").hidden = !error;
  // After a 401, each refresh would make the browser prompt for a password.
  if (error?.status !== 401) timer = setTimeout(refresh, REFRESH_MS);
}

function refresh() {
  if (document.hidden) timer = setTimeout(refresh, REFRESH_MS);
  else attempt(PAGES[current][1]);
}

for (const part of [changes, databases, query, running, status, transfer]) part.prepare();
find("host").textContent = location.host;
find("database").value = DATABASE;
find("database").addEventListener("change", ({ target }) => {
  if (target.value === DATABASE) return;
  // Until the new page has loaded, a click would still act on the old database.
  document.querySelector("main").inert = true;
  location.search = new URLSearchParams({ database: target.value });
});
// The Back button can revive the page in that state.
addEventListener("pageshow", ({ persisted }) => persisted && location.reload());
addEventListener("hashchange", open);
open();
find("no-script").remove();

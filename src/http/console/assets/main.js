// The pages, which of them is shown, and what is said when the node does not serve them.

import { send } from "./api.js";
import { find } from "./elements.js";
import * as query from "./query.js";
import * as running from "./running.js";
import * as schema from "./schema.js";
import * as status from "./status.js";
import * as transfer from "./transfer.js";

const REFRESH_MS = 5000;

// Whether the node is there and knows the name that it was called by. Everybody may ask that, and a
// page that asks nothing else would look as if all were well.
const knock = () => send("OPTIONS", "status");

// What each page does when it is opened, and every few seconds from then on.
const PAGES = {
  status: [status.show, status.show],
  query: [knock, knock],
  schema: [schema.show, knock],
  running: [running.show, running.show],
  backup: [knock, knock],
  restore: [knock, knock],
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
  // Somebody has opened another page meanwhile.
  if (number !== attempts) return;
  find("trouble").textContent = error?.message;
  find("trouble").hidden = !error;
  // The browser would ask for a password each time.
  if (error?.status !== 401) timer = setTimeout(refresh, REFRESH_MS);
}

function refresh() {
  if (document.hidden) timer = setTimeout(refresh, REFRESH_MS);
  else attempt(PAGES[current][1]);
}

for (const part of [query, running, status, transfer]) part.prepare();
find("host").textContent = location.host;
addEventListener("hashchange", open);
open();
find("unscripted").remove();

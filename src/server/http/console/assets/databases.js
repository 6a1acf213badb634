// The Databases page: lists, creates, inspects and deletes named databases, and issues tokens.
// Also the database picker and the connection snippets of the other pages.

import { DATABASE, address, get, post, send } from "./api.js";
import { confirmAction } from "./confirm.js";
import {
  action, button, definition, element, fill, find, report, row, table, update,
} from "./elements.js";
import { count, size, timestamp } from "./units.js";

const API = "v1/organizations/default/databases";
const HEADERS = ["Name", "State", "Nodes", "Size", "Size limit", "Created", ""];
// Laying out thousands of rows would freeze the page. The filter finds the others.
const ROWS_MAX = 100;
const SELECTED = DATABASE || "default";

let databases = [];
let inspected = "";

export function prepare() {
  find("databases-filter").addEventListener("input", render);
  find("databases-deleted").addEventListener("change", () => act("Loading", async () => ""));
  find("databases-form").addEventListener("submit", create);
  find("databases-list").addEventListener("click", ({ target }) => {
    ({ inspect, fork, remove, undelete })[target.name]?.(target.value);
  });
  find("token-form").addEventListener("submit", issueToken);
  find("token-revoke").addEventListener("click", revokeTokens);
}

// `user` is null if the permissions are unknown.
export function preparePicker(user) {
  offer(user?.databases.length ? user.databases : ["default"]);
  // Without the list, the user can still enter a name.
  if (user?.permissions.databases) {
    offerLastKnown();
    show().catch(() => {});
  }
  find("database").addEventListener("change", ({ target }) => {
    const database = target.value || prompt("Name of the database");
    if (!database || database === SELECTED) {
      target.value = SELECTED;
      return;
    }
    // Until the new page has loaded, a click would still act on the old database.
    document.querySelector("main").inert = true;
    location.search = new URLSearchParams({ database });
  });
  // The Back button can revive the page in that state.
  addEventListener("pageshow", ({ persisted }) => persisted && location.reload());
  find("connect-open").addEventListener("click", () => showSnippets(user?.name));
}

// Listing needs a quorum, so the tab keeps the last list across page loads. `names` replaces it.
function offerLastKnown(names) {
  const key = `databases of ${address("")}`;
  try {
    names ??= JSON.parse(sessionStorage.getItem(key));
    sessionStorage.setItem(key, JSON.stringify(names));
  } catch {
    // Storage may be unavailable, as in a private window.
  }
  if (names) offer(names);
}

function offer(names) {
  const options = [...new Set([...names.slice(0, ROWS_MAX), SELECTED])].map((it) => new Option(it));
  fill(find("database"), ...options, new Option("Other ...", ""));
  find("database").value = SELECTED;
}

function showSnippets(name) {
  const url = address(DATABASE && `d/${DATABASE}/`);
  const token = name ? `, authToken: ${JSON.stringify(`${name}:PASSWORD`)}` : "";
  const user = name ? ` --user '${name.replaceAll("'", "'\\''")}'` : "";
  const snippets = {
    "Connection string": url,
    JavaScript: 'import { createClient } from "@libsql/client"\n' +
      `const db = createClient({ url: "${url}"${token} })`,
    Shell: `wallaby shell --host '${url}'${user}`,
    HTTP: `curl${user} '${url}db/query?q=SELECT+1'`,
  };
  fill(find("snippets"), ...Object.entries(snippets).flatMap(([title, text]) => {
    const code = element("pre", text);
    // `navigator.clipboard` does not exist over plain HTTP.
    const copy = button("Copy", () => {
      getSelection().selectAllChildren(code);
      fill(copy, document.execCommand("copy") ? "Copied" : "Press Ctrl+C");
    });
    return [element("h3", [title, copy]), code];
  }));
  find("connect").showModal();
}

export async function show() {
  const deleted = find("databases-deleted").checked;
  const response = await get(`${API}?deleted=${deleted}`);
  if (deleted === find("databases-deleted").checked) ({ databases } = response);
  if (!deleted) offerLastKnown(["default", ...response.databases.map(({ Name }) => Name)]);
  render();
}

// A long list takes megabytes, so it is fetched only when the page opens and after a change.
export function refresh() {
  return databases.length > ROWS_MAX ? send("OPTIONS", "status") : show();
}

function render() {
  const filter = find("databases-filter").value.trim().toLowerCase();
  const matches = databases.filter(({ Name }) => Name.includes(filter));
  matches.sort((a, b) => (b.Name === filter) - (a.Name === filter));
  const view = table(HEADERS, matches.slice(0, ROWS_MAX).map((it) => row(HEADERS, cells(it))));
  view.classList.add("records");
  update(find("databases-list"), view);
  const part = matches.length > ROWS_MAX ? `The first ${ROWS_MAX} of ` : "";
  find("databases-summary").textContent = part + count(matches.length, "database");
}

function cells({ Name: name, state, nodes, size_limit: limit, created_at: created, ...rest }) {
  const control = (key, text) => action(key, text, `${text} ${name}`, name);
  const title = "This node has no replica to measure. Inspect wakes the database to measure it.";
  const used = rest.storage_bytes ? size(rest.storage_bytes)
    : Object.assign(element("span", "unknown", "soft"), { title });
  const facts = [state.replace("_", " "), nodes.join(", "), used, limit ? size(limit) : "none",
    timestamp(created)];
  if (state === "deleted") return [name, ...facts, control("undelete", "Undelete")];
  const link = Object.assign(element("a", name), { href: `?database=${name}#query` });
  return [link, ...facts,
    [control("inspect", "Inspect"), control("fork", "Fork"), control("remove", "Delete")]];
}

// Runs a change, and then shows its message and the new list.
function act(pending, change) {
  return report(find("databases-message"), `${pending} ...`, async () => {
    const message = await change();
    await show();
    return message;
  });
}

function create(event) {
  event.preventDefault();
  const { name, source, limit } = Object.fromEntries(new FormData(event.target));
  const seed = source ? { type: "database", name: source } : null;
  act(`Creating ${name}`, async () => {
    await post(API, JSON.stringify({ name, seed, size_limit: limit || null }));
    event.target.reset();
    return `Created ${name}.`;
  });
}

function fork(source) {
  const { elements } = find("databases-form");
  elements.source.value = source;
  elements.name.focus();
}

async function remove(name) {
  const text = "Its clients will fail, and its tokens will be revoked. It can be undeleted until " +
    "the retention period ends.";
  if (!await confirmAction(`Delete the database ${name}?`, text, "Delete")) return;
  act(`Deleting ${name}`, async () => {
    await send("DELETE", `${API}/${name}`);
    return `Deleted ${name}.`;
  });
}

function undelete(name) {
  act(`Undeleting ${name}`, async () => {
    await post(`${API}/${name}/undelete`);
    return `Brought back the last deleted ${name}. Its old tokens stay revoked.`;
  });
}

function inspect(name) {
  inspected = name;
  const { DbId: id, url, parent } = databases.find(({ Name }) => Name === name);
  const used = element("span");
  fill(find("inspect-title"), name);
  fill(find("inspect-facts"), definition("URL", url), definition("ID", id),
    definition("Size", used), parent ? definition("Fork of", parent.name) : "");
  fill(find("token-message"));
  find("inspect").showModal();
  report(used, "...", async () => {
    return size((await get(`${API}/${name}/usage`)).database.usage.storage_bytes);
  });
}

// Each response gets its own element, so that a late token never appears under another name.
function reportToken(pending, request) {
  const target = element("code");
  fill(find("token-message"), target);
  report(target, pending, request);
}

function issueToken(event) {
  event.preventDefault();
  const path = `${API}/${inspected}/auth/tokens?${new URLSearchParams(new FormData(event.target))}`;
  reportToken("Creating ...", async () => JSON.parse(await post(path)).jwt);
}

async function revokeTokens() {
  const text = "Every client that uses one will need a new token.";
  if (!await confirmAction(`Revoke all tokens of ${inspected}?`, text, "Revoke")) return;
  reportToken("Revoking ...", () => post(`${API}/${inspected}/auth/rotate`).then(() => "Revoked."));
}

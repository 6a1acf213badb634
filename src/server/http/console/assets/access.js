// What the user may do. An element with `data-needs="a b"` is hidden unless the user has all of
// those permissions. This is only a convenience: the node checks every request.

import { DATABASE, get } from "./api.js";
import { fill, find } from "./elements.js";

// A style sheet also covers the elements that are created later.
const sheet = new CSSStyleSheet();
let denied = [];

// Whether the user has all permissions of a list that is separated by spaces.
export function may(needs = "") {
  return !needs.split(" ").some((name) => denied.includes(name));
}

export function prepare() {
  document.adoptedStyleSheets = [sheet];
  find("log-in").addEventListener("click", () => {
    // It fails if the user dismisses the browser's prompt.
    get("console/user?login", null).then(() => location.reload(), () => {});
  });
}

// Fetches the permissions. Returns the user, with the database that they apply to, which the host
// name or the users file may have chosen.
export async function load() {
  const user = await get(`console/user?database=${DATABASE}`);
  // Every user who has logged in may list their own requests.
  const own = Boolean(user.name) || user.permissions.statements;
  const permissions = { ...user.permissions, "own-statements": own };
  denied = Object.keys(permissions).filter((name) => !permissions[name]);
  const rule = (name) => `[data-needs~="${name}"] { display: none !important; }`;
  sheet.replaceSync(denied.map(rule).join("\n"));
  fill(find("user"), user.name ? `User ${user.name}` : "");
  find("log-in").hidden = !user.can_log_in;
  find("read-only").hidden = !may("query") || may("execute");
  return user;
}

// The nodes of the cluster: who leads, how far each is, and whether their databases are equal.

import { get, post, send } from "./api.js";
import { action, element, find, renew, report, row, table } from "./elements.js";
import { ask } from "./question.js";
import { count, moment, size } from "./units.js";

const HEADS = ["Node", "Role", "State", "Lag", "Database", "HTTP", "Raft", "Version", ""];

let members = [];
let refresh;
// When each was last seen to be equal: while writes go on, two nodes are rarely at one entry.
const equalAt = new Map();

// `changed` shows all that a new leader or the loss of a member changes.
export function prepare(changed) {
  refresh = changed;
  find("nodes").addEventListener("click", (event) => {
    const { name, value } = event.target;
    if (name === "lead") handOver(value);
    if (name === "remove") remove(value);
  });
}

export async function show() {
  ({ nodes: members } = await get("nodes?ver=2&nonvoters&timeout=3s"));
  const leader = members.find((member) => member.leader);
  const rows = members.map((member) => row(HEADS, cells(member, leader)));
  const made = table(HEADS, rows);
  made.classList.add("records");
  renew(find("nodes"), made);
}

function majorityOf(voters) {
  return Math.floor(voters / 2) + 1;
}

function cells(member, leader) {
  const progress = member.wallaby;
  const role = { leader: element("strong", "leader"), replica: "read replica" }[progress.role]
    || progress.role;
  return [member.id, role, state(member, progress), lag(progress), equality(member, leader),
    link(member), member.addr, member.version, actions(member, leader)];
}

function state(member, progress) {
  if (!member.reachable) {
    const since = progress.silent_since ? ` since ${moment(progress.silent_since)}` : "";
    const made = element("span", "silent" + since, "bad");
    made.title = member.error || "";
    return made;
  }
  if (progress.catch_up) return `receives the database, ${progress.catch_up.percent} %`;
  return element("span", progress.last_contact ? "answers" : "this node", "good");
}

function lag(progress) {
  if (progress.lag_entries === undefined) return "not known";
  if (!progress.lag_entries) return "none";
  const bytes = progress.lag_bytes ? `, ${size(progress.lag_bytes)}` : "";
  return count(progress.lag_entries, "entry", "entries") + bytes;
}

// Hashes can be compared only after the same entry.
function equality({ id, reachable, wallaby }, leader) {
  if (leader && wallaby.data_index === leader.wallaby.data_index) {
    if (wallaby.database_hash !== leader.wallaby.database_hash) {
      equalAt.delete(id);
      return element("span", "differs", "bad");
    }
    equalAt.set(id, Date.now());
    return reachable ? element("span", "equal", "good") : "equal when last heard";
  }
  const at = equalAt.get(id);
  return at ? `equal at ${moment(at)}` : "not compared yet";
}

// The address is what a member says of itself, and may be that of anything.
function link({ api_addr: url }) {
  if (!url || !URL.canParse(url) || !new URL(url).protocol.startsWith("http")) return url;
  const made = element("a", new URL(url).host);
  made.href = `${url}/console/`;
  return made;
}

function actions(member, leader) {
  const made = [];
  if (leader && member !== leader && member.voter && member.reachable) {
    made.push(action("lead", "Make leader", `Make ${member.id} the leader`, member.id));
  }
  if (members.length > 1) made.push(action("remove", "Remove", `Remove ${member.id}`, member.id));
  return made;
}

async function handOver(id) {
  const text = `${id} becomes the leader as soon as it has everything. Writes wait for that ` +
    "moment, and none is lost.";
  if (!await ask(`Make ${id} the leader?`, text, "Make leader")) return;
  await report(find("nodes-message"), `Handing over to ${id} ...`, async () => {
    await post("leader?wait", JSON.stringify({ id }));
    await refresh();
    return `${id} leads now.`;
  });
}

async function remove(id) {
  const voters = members.filter((member) => member.voter && member.id !== id).length;
  const text = `${id} gets no more changes and serves nobody. To take it in again, start it with ` +
    `-join. Writes then need ${majorityOf(voters)} of ${count(voters, "voter")}.`;
  if (!await ask(`Remove ${id} from the cluster?`, text, "Remove")) return;
  await report(find("nodes-message"), `Removing ${id} ...`, async () => {
    const headers = { "Content-Type": "application/json" };
    await send("DELETE", "remove", { headers, body: JSON.stringify({ id }) });
    await refresh();
    return `${id} is removed.`;
  });
}

// Calls of this node. All paths are relative to the page, so it works behind a proxy as well.

import { parse } from "./json.js";

const BASE = "../";
// A string of a browser holds 512 MiB, and what is made of it takes several times its size.
const ANSWER_BYTES_MAX = 256 * 1024 * 1024;
// A node that is suspended, or whose disk hangs, takes calls and does not answer.
const PATIENCE_MS = 10_000;

// A call that was not served. The status is 0 if there was no answer at all.
export class Refusal extends Error {
  constructor(status, message) {
    super(status ? `${status}: ${message}` : message);
    this.status = status;
  }
}

export async function get(path) {
  return parse(await send("GET", path, { signal: AbortSignal.timeout(PATIENCE_MS) }));
}

export function post(path, body, options = {}) {
  const headers = { "Content-Type": options.type || "application/json" };
  return send("POST", path, { headers, body, signal: options.signal });
}

// Answers the text of the answer.
export async function send(method, path, options) {
  let response;
  let body;
  try {
    response = await fetch(address(path), { method, ...options });
    body = await text(response);
  } catch (error) {
    if (error instanceof Refusal || error.name === "AbortError") throw error;
    throw new Refusal(0, "This node does not answer. It may have been stopped, or cannot be " +
      "reached from here.");
  }
  if (!response.ok) throw new Refusal(response.status, reason(response, body));
  return body;
}

async function text(response) {
  if (!response.body) return "";
  const reader = response.body.getReader();
  const decoder = new TextDecoder();
  let [bytes, content] = [0, ""];
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return content + decoder.decode();
    bytes += value.length;
    if (bytes > ANSWER_BYTES_MAX) {
      reader.cancel();
      throw new Refusal(0, "The answer is longer than 256 MiB, which is too much for a page. " +
        "Ask for less with LIMIT or fewer columns, or take a backup.");
    }
    content += decoder.decode(value, { stream: true });
  }
}

function reason(response, body) {
  let message = body.trim();
  if (response.headers.get("Content-Type")?.includes("html")) message = "";
  try {
    message = JSON.parse(body).error || message;
  } catch {
    // Not every refusal is JSON.
  }
  return message || {
    401: "This needs a user who may do it. The file that the node was given with -auth says who " +
      "may. Reload the page to log in as somebody else.",
    404: "This node does not offer this.",
    502: "The proxy in front of this node does not reach it.",
    504: "The proxy in front of this node got no answer from it in time.",
  }[response.status] || response.statusText || "The node gives no reason.";
}

// Without the user and password that the page may have been opened with: the browser knows them,
// and refuses to call addresses that have them.
export function address(path) {
  return Object.assign(new URL(BASE + path, document.baseURI), { username: "", password: "" }).href;
}

// Runs statements at `db/query` or `db/request`; answers one result for each that was run.
export async function run(endpoint, statements, parameters, signal) {
  const query = new URLSearchParams({ ...parameters, timings: "" });
  const answer = parse(await post(`${endpoint}?${query}`, JSON.stringify(statements), { signal }));
  if (answer.error) throw new Error(answer.error);
  return answer.results;
}

// The results of queries on the database of this node itself.
export async function read(...queries) {
  const results = await run("db/query", queries, { level: "none" });
  const failed = results.find((result) => result.error);
  if (failed) throw new Error(failed.error);
  return results;
}

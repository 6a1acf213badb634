// Exports a result as CSV or JSON. Returns chunks, because one string could exceed the size limit.

import { literal } from "./json.js";

// RFC 4180. An empty field is NULL, and "" is the empty string.
export function csv({ columns, values }) {
  const line = (cells) => cells.map(field).join(",") + "\r\n";
  return [line(columns), ...(values || []).map(line)];
}

function field(value) {
  if (value === null) return "";
  const text = String(value.real ?? exported(value));
  return text === "" || /[",\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}

// An array with one object for each row.
export function json({ columns, values }) {
  const names = distinct(columns).map((name) => JSON.stringify(name));
  const member = (value, at) => `${names[at]}:${value?.real ?? literal(exported(value))}`;
  const row = (cells, at) => `${at ? ",\n" : "\n"}{${cells.map(member).join(",")}}`;
  return ["[", ...(values || []).map(row), "\n]\n"];
}

// A BLOB becomes base64, as in the HTTP API.
function exported(value) {
  if (!Array.isArray(value)) return value;
  return btoa(value.map((byte) => String.fromCharCode(byte)).join(""));
}

export function download(name, chunks) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob(chunks, { type: "application/octet-stream" }));
  link.download = name;
  link.click();
  // The download has started by then.
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

// Makes column names unique. A join can repeat a name, and an object would lose one of the values.
function distinct(columns) {
  const taken = new Set();
  return columns.map((column) => {
    let name = column;
    for (let count = 2; taken.has(name); count += 1) name = `${column}_${count}`;
    taken.add(name);
    return name;
  });
}

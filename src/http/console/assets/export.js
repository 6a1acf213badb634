// A result as text for other programs, in pieces: as one string it may be too long.

import { literal } from "./json.js";

// As RFC 4180 has it. An empty field is NULL, and "" an empty text.
export function csv({ columns, values }) {
  const line = (cells) => cells.map(field).join(",") + "\r\n";
  return [line(columns), ...(values || []).map(line)];
}

function field(value) {
  if (value === null) return "";
  const text = String(value);
  return text === "" || /[",\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}

// An array with one object for each row.
export function json({ columns, values }) {
  const names = distinct(columns).map((name) => JSON.stringify(name));
  const member = (value, at) => `${names[at]}:${literal(value)}`;
  const row = (cells, at) => `${at ? ",\n" : "\n"}{${cells.map(member).join(",")}}`;
  return ["[", ...(values || []).map(row), "\n]\n"];
}

// Two columns of a join may have one name, and an object would lose one of them.
function distinct(columns) {
  const taken = new Set();
  return columns.map((column) => {
    let name = column;
    for (let count = 2; taken.has(name); count += 1) name = `${column}_${count}`;
    taken.add(name);
    return name;
  });
}

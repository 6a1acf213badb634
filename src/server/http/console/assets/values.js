// Exact values, for editing a row and for finding one. A value is a type and the text that a user
// edits. It never becomes a JavaScript number, so no digit is lost.

import { visible } from "./elements.js";
import { identifier } from "./statements.js";

const INTEGER = /^[-+]?\d+$/;
const REAL = /^[-+]?(?:\d+\.?\d*|\.\d+)(?:e[-+]?\d+)?$/i;
const UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
// A text field would hide these characters, or turn them into line feeds.
const isOdd = (text) => text.split(/[\n\t]/).some((part) => visible(part) !== part);
const quoted = (text) => `'${text.replaceAll("'", "''")}'`;
const escaped = (text) => text.replaceAll("\\", "\\\\").replace(/[^ -~]/gu, (it) =>
  (isOdd(it) ? `\\u${it.charCodeAt(0).toString(16).padStart(4, "0")}` : it));

// For each type, its label and the function that turns its text into SQL.
export const TYPES = {
  text: ["Text", (text) => (isOdd(text) ? `unistr(${quoted(escaped(text))})` : quoted(text))],
  integer: ["Integer", (text) => {
    const fits = INTEGER.test(text.trim()) && BigInt.asIntN(64, BigInt(text)) === BigInt(text);
    return fits ? String(BigInt(text)) : reject("Enter a whole number that fits in 64 bits.");
  }],
  real: ["Real", (text) => {
    if (!REAL.test(text.trim())) reject("Enter a number, such as 1.5 or 2e-3.");
    return text.trim().replace(INTEGER, "$&.0");
  }],
  blob: ["BLOB in hex", (text) => {
    const digits = text.replace(/\s/g, "");
    if (digits.length % 2 || /[^\da-f]/i.test(digits)) reject("Enter pairs of hexadecimal digits.");
    return `x'${digits}'`;
  }],
  null: ["NULL", () => "NULL"],
  escaped: ["Escaped text", (text) => {
    const plain = text.replace(/\\(u[\da-fA-F]{4}|[\\nrt])?/g, (all, code) =>
      (code ? JSON.parse(`"${all}"`) : reject("The escapes are \\\\, \\n, \\r, \\t and \\u0000.")));
    return literal(["text", plain]);
  }],
  bytes: ["Text in hex", (text) => `CAST(${literal(["blob", text])} AS TEXT)`],
};

function reject(message) {
  throw new Error(message);
}

// Throws if the text is invalid for the type. The result is safe even for a value from a URL.
export function literal([type, text]) {
  if (/\p{Surrogate}/u.test(text)) reject("The text has half of a surrogate pair.");
  return TYPES[type][1](String(text));
}

// An expression whose result `parse` reads. Above `limit` bytes, a value has the type "long", and
// its text is its length.
export function expression(column, limit) {
  const name = identifier(column);
  return `CASE typeof(${name}) IN ('text', 'blob') WHEN 0 THEN typeof(${name}) || ' ' || ` +
    `quote(${name}) ELSE iif(octet_length(${name}) > ${limit}, 'long ' || octet_length(${name}), ` +
    `typeof(${name}) || ' ' || hex(${name})) END`;
}

export function parse(result) {
  const [type, content] = result.split(" ");
  if (type !== "text") return [type, type === "null" ? "" : content];
  try {
    const text = UTF8.decode(Uint8Array.from(content.match(/../g) ?? [], (it) => parseInt(it, 16)));
    return isOdd(text) ? ["escaped", escaped(text)] : ["text", text];
  } catch {
    return ["bytes", content];
  }
}

// The type that suits a column, by SQLite's rules of affinity. It is null if any type does.
export function typeFor(declared) {
  if (/int/i.test(declared)) return "integer";
  if (/char|clob|text/i.test(declared)) return "text";
  if (/blob/i.test(declared)) return "blob";
  return /real|floa|doub/i.test(declared) ? "real" : null;
}

export function typeOf(text) {
  if (!REAL.test(text) || /^(?:\+|-?0\d)/.test(text)) return "text";
  return INTEGER.test(text) ? "integer" : "real";
}

// A condition that follows the column's collation, and can therefore use its index.
export const equals = (column, value) => `${identifier(column)} = ${literal(value)}`;

// A condition that also tells 'a' from 'A' in any collation, and 1 from 1.0.
export function identical(column, value, declared = "integer") {
  const [name, [type, text]] = [identifier(column), value];
  if (type === "null") return `${name} IS NULL`;
  if (type === "long") return `octet_length(${name}) = ${text}`;
  if (type === "integer" || type === "real") {
    return typeFor(declared) === type ? equals(column, value) : `quote(${name}) = '${text}'`;
  }
  return equals(column, value) + (type === "blob" ? "" : " COLLATE BINARY");
}

// Suggests tables, columns, keywords and functions for the word at the caret.

import { columnsOf, objects } from "./outline.js";
import { KEYWORDS, identifier, isSkipped, kindOf, tokenize, unquoted } from "./statements.js";

const ITEMS_MAX = 50;
// Fetching the columns of a table takes a request.
const TABLES_MAX = 16;
const BEFORE_TABLE = ["from", "into", "join", "table", "update", "view"];
const FUNCTIONS = `abs avg coalesce concat count date datetime format group_concat hex ifnull iif
  instr json_each json_extract json_group_array json_object julianday length lower max min nullif
  random rank round row_number strftime substr sum total trim typeof unixepoch upper`.split(/\s+/);

// Returns the suggestions and the range of text that they replace. Unless the user has requested
// them, they appear only after a letter or a dot.
export async function suggest(text, caret, isRequested) {
  const tokens = statementAt(text, caret);
  const last = tokens.findLast(({ index }) => index < caret);
  const kind = last && kindOf(last[0]);
  if (["comment", "string", "number"].includes(kind)) return { items: [] };
  const from = kind ? last.index : caret;
  const prefix = unquoted(text.slice(from, caret)).toLowerCase();
  const before = names(tokens.filter(({ index }) => index < from));
  if (!prefix && before.at(-1) !== "." && !isRequested) return { items: [] };
  const items = (await candidates(before, names(tokens)))
    .filter(({ name }) => name.toLowerCase().startsWith(prefix));
  // A complete word needs no list, which would take over Tab and the arrow keys.
  if (!isRequested && items.some(({ name }) => name.toLowerCase() === prefix)) return { items: [] };
  return { from, to: caret, items: items.slice(0, ITEMS_MAX) };
}

function statementAt(text, caret) {
  const tokens = tokenize(text);
  const begin = tokens.findLastIndex((token) => token[0] === ";" && token.index < caret);
  const end = tokens.findIndex((token) => token[0] === ";" && token.index >= caret);
  return tokens.slice(begin + 1, end < 0 ? tokens.length : end);
}

// Omits AS, so that an alias always follows its table.
function names(tokens) {
  return tokens.filter(([token]) => !isSkipped(token))
    .map(([token]) => unquoted(token).toLowerCase()).filter((word) => word !== "as");
}

async function candidates(before, words) {
  const named = (name, detail) => ({ name, detail, text: identifier(name) });
  const tables = objects.map(([name, type]) => named(name, type));
  if (BEFORE_TABLE.includes(before.at(-1))) return tables;
  const qualifier = before.at(-1) === "." ? before.at(-2) : null;
  const used = new Set(words.filter((word, at) => {
    return qualifier === null || word === qualifier || words[at + 1] === qualifier;
  }));
  const sources = tables.filter(({ name }) => used.has(name.toLowerCase())).slice(0, TABLES_MAX);
  const columns = await Promise.all(sources.map(async ({ name: table }) => {
    return (await columnsOf(table).catch(() => [])).map(([name]) => named(name, table));
  }));
  if (qualifier !== null) return columns.flat();
  return [
    ...columns.flat(),
    ...[...KEYWORDS].map((name) => ({ name, detail: "", text: name })),
    ...FUNCTIONS.map((name) => ({ name, detail: "function", text: `${name}(` })),
    ...tables,
  ];
}

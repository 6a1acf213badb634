// Reads SQL text: its tokens, its statements as the sqlite3 shell splits them, and what they do.

const TOKEN = new RegExp([
  /--[^\n]*|\/\*[^]*?(?:\*\/|$)|\s+/, // skipped
  /'[^']*'?|(?:"[^"]*")+|"[^"]*|`[^`]*`?|\[[^\]]*\]?/, // quoted
  /[\w$\u0080-\uffff]+|[^]/, // words, and each other character
].map((part) => part.source).join("|"), "g");
const SKIPPED = /^(?:--|\/\*|\s)/;
const TRIGGER = /^(?:EXPLAIN (?:QUERY PLAN )?)?CREATE (?:TEMP |TEMPORARY )?TRIGGER\b/;
const LINE_CHARACTERS_MAX = 200;
const VERBS = ["DELETE", "INSERT", "REPLACE", "SELECT", "UPDATE", "VALUES"];

// Completion suggests them in this order, so the common ones come first.
export const KEYWORDS = new Set(`SELECT FROM WHERE ORDER GROUP BY LIMIT JOIN LEFT INSERT INTO VALUES
  UPDATE SET DELETE CREATE TABLE INDEX AND NULL PRIMARY DESC ABORT ACTION ADD AFTER ALL ALTER ALWAYS
  ANALYZE AS ASC ATTACH AUTOINCREMENT BEFORE BEGIN BETWEEN CASCADE CASE CAST CHECK COLLATE COLUMN
  COMMIT CONFLICT CONSTRAINT CROSS CURRENT CURRENT_DATE CURRENT_TIME CURRENT_TIMESTAMP DATABASE
  DEFAULT DEFERRABLE DEFERRED DETACH DISTINCT DO DROP EACH ELSE END ESCAPE EXCEPT EXCLUDE EXCLUSIVE
  EXISTS EXPLAIN FAIL FALSE FILTER FIRST FOLLOWING FOR FOREIGN FULL GENERATED GLOB GROUPS HAVING IF
  IGNORE IMMEDIATE IN INDEXED INITIALLY INNER INSTEAD INTERSECT IS ISNULL KEY LAST LIKE MATCH
  MATERIALIZED NATURAL NO NOT NOTHING NOTNULL NULLS OF OFFSET ON OR OTHERS OUTER OVER PARTITION PLAN
  PRAGMA PRECEDING QUERY RAISE RANGE RECURSIVE REFERENCES REGEXP REINDEX RELEASE RENAME REPLACE
  RESTRICT RETURNING RIGHT ROLLBACK ROW ROWS SAVEPOINT TEMP TEMPORARY THEN TIES TO TRANSACTION
  TRIGGER TRUE UNBOUNDED UNION UNIQUE USING VACUUM VIEW VIRTUAL WHEN WINDOW WITH
  WITHOUT`.split(/\s+/));

// Returns a match for each token, including spaces and comments.
export const tokenize = (text) => [...text.matchAll(TOKEN)];
export const isSkipped = (token) => SKIPPED.test(token);

// Returns the statements without their terminating semicolons.
export function split(text) {
  const statements = [];
  let begin = 0;
  let tokens = [];
  for (const { 0: token, index } of text.matchAll(TOKEN)) {
    if (token === ";" && isComplete(tokens)) {
      if (tokens.length) statements.push(text.slice(begin, index).trim());
      begin = index + 1;
      tokens = [];
    } else if (!SKIPPED.test(token)) {
      tokens.push(token.toUpperCase());
    }
  }
  if (tokens.length) statements.push(text.slice(begin).trim());
  return statements;
}

// A trigger body contains semicolons and ends with "; END". The END of a CASE never follows one.
function isComplete(tokens) {
  const isTrigger = TRIGGER.test(tokens.slice(0, 6).join(" "));
  return !isTrigger || tokens.slice(-2).join(" ") === "; END";
}

// Spaces and punctuation have no kind.
export function kindOf(token) {
  if (isSkipped(token)) return token.trim() && "comment";
  if (token.startsWith("'")) return "string";
  if (/^\d/.test(token)) return "number";
  if (KEYWORDS.has(token.toUpperCase())) return "keyword";
  return /^["`[\w\u0080-\uffff]/.test(token) ? "name" : "";
}

// The start of a statement without its comments, which could push the rest out of view.
export function oneLine(statement) {
  let line = "";
  for (const [token] of statement.matchAll(TOKEN)) {
    line = (line + (isSkipped(token) ? " " : token)).replace(/\s+/g, " ").trimStart();
    if (line.length > LINE_CHARACTERS_MAX) return `${line.slice(0, LINE_CHARACTERS_MAX)} ...`;
  }
  return line;
}

// The tokens outside all parentheses, in upper case.
export function outerWords(statement) {
  const words = [];
  let depth = 0;
  for (const [token] of statement.matchAll(TOKEN)) {
    if (token === ")") depth -= 1;
    if (!depth && !isSkipped(token)) words.push(token.toUpperCase());
    if (token === "(") depth += 1;
  }
  return words;
}

// The first keyword of a statement, not counting a WITH clause.
export function verb(statement) {
  const words = outerWords(statement);
  if (words[0] !== "WITH") return words[0];
  return words.find((word, at) => words[at - 1] === ")" && VERBS.includes(word));
}

// Whether a statement drops something, or deletes or overwrites all rows of a table.
export function isDestructive(statement) {
  const first = verb(statement);
  if (first === "ALTER" || first === "DROP") return outerWords(statement).includes("DROP");
  return (first === "DELETE" || first === "UPDATE") && !outerWords(statement).includes("WHERE");
}

// Whether a statement begins or ends a transaction, as opposed to a savepoint.
export function isBoundary(statement) {
  const first = verb(statement);
  if (first === "ROLLBACK") return !outerWords(statement).includes("TO");
  return ["BEGIN", "COMMIT", "END"].includes(first);
}

// A name as SQL, with quotes only if it needs them.
export function identifier(name) {
  const isPlain = /^[a-z_]\w*$/i.test(name) && !KEYWORDS.has(name.toUpperCase());
  return isPlain ? name : `"${name.replaceAll('"', '""')}"`;
}

export function unquoted(token) {
  return token.replace(/^["`[]|["`\]]$/g, "").replaceAll('""', '"');
}

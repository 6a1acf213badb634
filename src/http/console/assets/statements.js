// Splits SQL text into statements, by the same rules as the sqlite3 shell.

// An escaped (doubled) quote is read as two adjacent quoted tokens, which does not affect
// splitting.
const TOKEN = new RegExp([
  /--[^\n]*|\/\*[^]*?(?:\*\/|$)|\s+/, // skipped
  /'[^']*'?|"[^"]*"?|`[^`]*`?|\[[^\]]*\]?/, // quoted
  /[\w$\u0080-\uffff]+|[^]/, // words, and each other character
].map((part) => part.source).join("|"), "g");
const SKIPPED = /^(?:--|\/\*|\s)/;
const TRIGGER = /^(?:EXPLAIN (?:QUERY PLAN )?)?CREATE (?:TEMP |TEMPORARY )?TRIGGER\b/;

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

// The first keyword after any leading comments, in upper case.
export function firstWord(statement) {
  const [word] = statement.replace(/^(?:--[^\n]*\n|\/\*[^]*?\*\/|\s)+/, "").match(/^\w*/);
  return word.toUpperCase();
}

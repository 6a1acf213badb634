// Where one SQL statement ends and the next begins, by the rules of SQLite's own shell.

// A doubled quote inside of quotes reads as two quoted texts side by side, which changes nothing.
const TOKEN = new RegExp([
  /--[^\n]*|\/\*[^]*?(?:\*\/|$)|\s+/, // skipped
  /'[^']*'?|"[^"]*"?|`[^`]*`?|\[[^\]]*\]?/, // quoted
  /[\w$\u0080-\uffff]+|[^]/, // words, and each other character
].map((part) => part.source).join("|"), "g");
const SKIPPED = /^(?:--|\/\*|\s)/;
const TRIGGER = /^(?:EXPLAIN )?CREATE (?:TEMP |TEMPORARY )?TRIGGER\b/;

// The statements of a text, without the semicolons between them.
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

// The body of a trigger has semicolons of its own. The END of a CASE never follows one.
function isComplete(tokens) {
  const isTrigger = TRIGGER.test(tokens.slice(0, 4).join(" "));
  return !isTrigger || tokens.slice(-2).join(" ") === "; END";
}

// In capital letters, behind comments; it tells what a statement does.
export function firstWord(statement) {
  const [word] = statement.replace(/^(?:--[^\n]*\n|\/\*[^]*?\*\/|\s)+/, "").match(/^\w*/);
  return word.toUpperCase();
}

//! The rule for double quotes on rqlite's API and in loads.
//!
//! SQLite takes an unknown name in double quotes for a string, so a mistyped column matches every
//! row or none. Its switch for that also covers views and triggers, which the client cannot change.
//! The connection therefore accepts such strings, and a statement that reads rows is also compiled
//! with backticks in place of its own double quotes. A name in backticks is never a string.

use crate::failure::Failure;
use crate::text::tokens::{self, Keyword, Token, Tokens};

/// Where an unknown name in double quotes is a string.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Quotes {
    /// Nowhere.
    Strict,
    /// In `INSERT ... VALUES`, and in definitions unless it begins a condition.
    #[default]
    Checked,
    /// In `INSERT ... VALUES` and in definitions, of which dumps consist. Only loads use it.
    Dumped,
    /// Everywhere, as in rqlite.
    Lenient,
}

/// SQLite has no code for this error. Its advice would turn a mistyped column into a string.
const SQLITE_HINT: &str = "should this be a string literal in single-quotes?";
const HINT: &str = "is the column's name mistyped? A string needs single quotes. If the SQL cannot \
    be changed, allow double-quoted strings in the shell (.dbconfig dqs on), in the console, on \
    rqlite's API (--double-quoted-strings), or for libSQL's clients \
    (--libsql-double-quoted-strings)";

/// Returns the statement with backticks in place of the double quotes that must enclose names, or
/// `None` if it has no such quotes.
pub(crate) fn with_backticks(sql: &str) -> Option<String> {
    if !sql.contains('"') {
        return None;
    }
    let mut tokens = Tokens::new(sql);
    match tokens::keyword(sql) {
        Keyword::Define => {
            let kind = find(&mut tokens, &["TABLE", "VIEW", "TRIGGER"])?;
            kind.is_word("TABLE").then_some(())?;
            find(&mut tokens, &["SELECT"])?
        }
        Keyword::Change | Keyword::With | Keyword::Other => {
            find(&mut tokens, &["SELECT", "UPDATE", "DELETE", "RETURNING"])?
        }
        _ => return None,
    };
    let mut rewritten = String::new();
    let mut copied = 0;
    loop {
        let start = tokens.next_offset();
        if tokens.rest_of_text().starts_with('"') {
            rewritten.extend([&sql[copied..start], &in_backticks(&tokens.name()?)]);
            copied = tokens.offset();
        } else if tokens.next().is_none() {
            return (copied > 0).then(|| rewritten + &sql[copied..]);
        }
    }
}

/// Returns statements that compile only if each name in double quotes that begins a condition of
/// the definition `sql` is a column.
///
/// SQLite resolves the names of a view or a trigger only when it is used, so those are taken apart.
pub(crate) fn conditions_of(sql: &str) -> Vec<String> {
    let mut tokens = Tokens::new(sql);
    let kind = find(&mut tokens, &["ALTER", "TABLE", "INDEX", "VIEW", "TRIGGER"]);
    let is = |word| kind.is_some_and(|kind| kind.is_word(word));
    let added = is("ALTER").then(|| added_check(tokens.clone())).flatten();
    let parts = if let Some(query) = &added {
        vec![query.as_str()]
    } else if is("VIEW") {
        let query = find(&mut tokens, &["AS"]).map(|_| tokens.rest_of_text());
        Vec::from_iter(query)
    } else if is("TRIGGER") {
        let body = trigger_body(tokens);
        let mut parts = Vec::from_iter(tokens::split_at_semicolons(body.unwrap_or_default()));
        let mut head = Tokens::new(&sql[..sql.len() - body.unwrap_or_default().len()]);
        parts.extend(find(&mut head, &["WHEN"]).map(|_| head.rest_of_text()));
        parts
    } else {
        vec![sql]
    };
    let parts = parts.into_iter();
    Vec::from_iter(parts.filter_map(|part| condition_with_backticks(part, is("TRIGGER"))))
}

/// The text after the keyword BEGIN, which can also be the name of a column.
fn trigger_body(mut tokens: Tokens<'_>) -> Option<&str> {
    const VERBS: [&str; 7] = [
        "DELETE", "INSERT", "REPLACE", "SELECT", "UPDATE", "VALUES", "WITH",
    ];
    loop {
        find(&mut tokens, &["BEGIN"])?;
        if is_any(tokens.clone().next()?, &VERBS) {
            return Some(tokens.rest_of_text());
        }
    }
}

/// A query with the CHECK constraint of `TABLE name ADD COLUMN ...`, in which SQLite would resolve
/// names only while it loads the schema.
fn added_check(mut tokens: Tokens<'_>) -> Option<String> {
    tokens.skip_word("TABLE");
    let (_, table) = tokens.qualified_name()?;
    tokens.skip_word("ADD").then_some(())?;
    tokens.skip_word("COLUMN");
    let column = tokens.clone().name()?;
    find(&mut tokens, &["CHECK"])?;
    let check = tokens.rest_of_text();
    tokens.skip_symbol(b'(');
    tokens.skip_group();
    let check = &check[..check.len() - tokens.rest().len()];
    let (table, column) = (in_backticks(&table), in_backticks(&column));
    Some(format!(
        "SELECT 1 FROM {table}, (SELECT NULL AS {column}) WHERE {check}"
    ))
}

/// The spaces separate the name from another one in backticks that touches it.
fn in_backticks(name: &str) -> String {
    format!(" `{}` ", name.replace('`', "``"))
}

/// Rewrites one part for [`conditions_of`]. In a trigger, NULL replaces what exists only there.
fn condition_with_backticks(sql: &str, is_trigger: bool) -> Option<String> {
    // After these, a string can be the value of a CASE, the end of a range, or an argument.
    const MAY_BEGIN: [&str; 4] = ["AND", "NOT", "ON", "WHEN"];
    const BEGINS: [&str; 4] = ["CHECK", "HAVING", "OR", "WHERE"];
    const COMPARES: [&str; 11] = [
        "BETWEEN", "COLLATE", "GLOB", "IN", "IS", "ISNULL", "LIKE", "MATCH", "NOT", "NOTNULL",
        "REGEXP",
    ];
    let mut tokens = Tokens::new(sql);
    let (mut rewritten, mut has_name, mut begins) = (String::new(), false, false);
    let mut previous = Token::Symbol(b'(');
    // A subquery of a trigger can name its result after `new.NAME`.
    let mut selected = Vec::new();
    while let Some(token) = tokens.clone().next() {
        let (copied, start) = (tokens.offset(), tokens.next_offset());
        rewritten.push_str(&sql[copied..start]);
        let name = tokens.name().unwrap_or_default().to_ascii_lowercase();
        let is_compared = tokens.clone().next().is_some_and(|next| {
            matches!(next, Token::Symbol(b'=' | b'<' | b'>' | b'!')) || is_any(next, &COMPARES)
        });
        let may_begin = previous == Token::Symbol(b'(') || is_any(previous, &MAY_BEGIN);
        if is_trigger && ["new", "old"].contains(&name.as_str()) && tokens.skip_symbol(b'.') {
            let column = tokens.name().unwrap_or_default().to_ascii_lowercase();
            if previous == Token::Symbol(b',') || previous.is_word("SELECT") {
                selected.push(column);
            }
            rewritten.push_str(" NULL ");
        } else if (begins || (may_begin && is_compared))
            && sql[start..].starts_with('"')
            && !selected.contains(&name)
        {
            rewritten.push_str(&in_backticks(&name));
            has_name = true;
        } else if is_trigger && token.is_word("RAISE") && tokens.skip_symbol(b'(') {
            tokens.skip_group();
            rewritten.push_str(" NULL ");
        } else if is_trigger && token.is_word("BEGIN") && tokens.rest_of_text().is_empty() {
            rewritten.insert_str(0, "SELECT ");
        } else {
            rewritten.push_str(&sql[start..tokens.offset()]);
        }
        begins = is_any(token, &BEGINS) || (begins && token == Token::Symbol(b'('));
        previous = token;
    }
    has_name.then_some(rewritten)
}

/// The error for a definition whose [condition](conditions_of) does not compile, if a name in
/// backticks is the cause. A view or a trigger may use a table that does not exist yet.
pub(crate) fn mistyped_in(condition: &str, failure: Failure) -> Option<Failure> {
    let name = failure.message.strip_prefix("no such column: ")?;
    condition
        .contains(&in_backticks(name))
        .then(|| mistyped(failure))
}

fn find<'s>(tokens: &mut Tokens<'s>, words: &[&str]) -> Option<Token<'s>> {
    tokens.find(|token| is_any(*token, words))
}

fn is_any(token: Token<'_>, words: &[&str]) -> bool {
    words.iter().any(|word| token.is_word(word))
}

/// The error for a statement that compiles, but not [`with_backticks`].
pub(crate) fn mistyped(failure: Failure) -> Failure {
    match failure.message.strip_prefix("no such column: ") {
        Some(name) => Failure::new(failure.code, format!("no such column: \"{name}\" - {HINT}")),
        None => failure,
    }
}

/// The same error for a connection that is [`Quotes::Strict`], if `message` is SQLite's for that.
pub(crate) fn explain(message: &str) -> Option<String> {
    let cause = message.strip_suffix(SQLITE_HINT)?;
    Some(format!("{cause}{HINT}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clauses_that_read_rows_are_rewritten() {
        for (sql, expected) in [
            (
                r#"SELECT "a""b`", '"c"' -- "d""#,
                Some(r#"SELECT  `a"b``` , '"c"' -- "d""#),
            ),
            (r#"INSERT INTO "t" VALUES("a")"#, None),
            (
                r#"INSERT INTO t VALUES("a") RETURNING "b""#,
                Some(r#"INSERT INTO t VALUES("a") RETURNING  `b` "#),
            ),
            (
                r#"CREATE TABLE "t" AS SELECT "a""#,
                Some(r#"CREATE TABLE "t" AS SELECT  `a` "#),
            ),
            (
                r#"CREATE TABLE t(a REFERENCES p ON DELETE CASCADE, b DEFAULT "c")"#,
                None,
            ),
            (r#"CREATE VIEW v AS SELECT "a""#, None),
        ] {
            assert_eq!(with_backticks(sql).as_deref(), expected);
        }
    }
}

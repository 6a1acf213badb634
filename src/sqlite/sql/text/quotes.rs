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
    /// In `INSERT ... VALUES` and in definitions, of which dumps consist.
    #[default]
    Checked,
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
            // The spaces separate it from a name in backticks that touches it.
            let name = tokens.name()?.replace('`', "``");
            rewritten.extend([&sql[copied..start], " `", &name, "` "]);
            copied = tokens.offset();
        } else if tokens.next().is_none() {
            return (copied > 0).then(|| rewritten + &sql[copied..]);
        }
    }
}

fn find<'s>(tokens: &mut Tokens<'s>, words: &[&str]) -> Option<Token<'s>> {
    tokens.find(|token| words.iter().any(|word| token.is_word(word)))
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

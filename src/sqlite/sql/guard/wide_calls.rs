//! Finds *wide* calls: those with very many arguments, of a function that can make a pass over a
//! long value for each. A statement with such a call gets a lower limit on values.

use std::sync::atomic::Ordering;

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::functions::can_be_wide;
use crate::guard::authorizer::Guard;
use crate::schema::strings;
use crate::text::tokens::{Keyword, Token, Tokens};

/// A call with more arguments can be wide.
pub(crate) const ARGUMENTS_MAX: i32 = 127;

/// Whether the statement `sql`, which has just been compiled, may make a wide call.
/// Fails for a definition that [`check_definition`] rejects.
pub(crate) fn are_possible(
    connection: &Connection,
    guard: &Guard,
    sql: &str,
    keyword: Keyword,
) -> Result<bool, Failure> {
    if !guard.calls_functions() && keyword != Keyword::Define {
        return Ok(false);
    }
    if keyword == Keyword::Define {
        check_definition(sql)?;
    }
    if has_wide_call(sql) {
        return Ok(true);
    }
    if !guard.may_hide_wide_call() {
        return Ok(false);
    }
    let definitions = |schema| {
        let query =
            format!("SELECT sql FROM {schema}.sqlite_schema WHERE type IN ('trigger', 'view')");
        strings(connection, &query, &[])
    };
    let mut all = definitions("main")?;
    if guard.has_used_temp.load(Ordering::Relaxed) {
        all.extend(definitions("temp")?);
    }
    Ok(all.iter().any(|sql| has_wide_call(sql)))
}

/// Checks all definitions of a file that is loaded.
pub(crate) fn check_schema(connection: &Connection) -> Result<(), Failure> {
    let all = strings(
        connection,
        "SELECT sql FROM sqlite_schema WHERE sql NOT NULL",
        &[],
    )?;
    all.iter().try_for_each(|sql| check_definition(sql))
}

/// Rejects a wide call in a table or an index, whose use SQLite does not report.
fn check_definition(sql: &str) -> Result<(), Failure> {
    let head = || Tokens::new(sql).take_while(|token| *token != Token::Symbol(b'('));
    let kind = head().find(|token| {
        ["INDEX", "TABLE", "TRIGGER", "VIEW"]
            .iter()
            .any(|kind| token.is_word(kind))
    });
    let is_reported = kind.is_some_and(|kind| kind.is_word("TRIGGER") || kind.is_word("VIEW"));
    // CREATE TABLE AS stores no expression.
    if is_reported || head().any(|token| token.is_word("SELECT")) || !has_wide_call(sql) {
        return Ok(());
    }
    let message = format!(
        "in a table or an index, functions such as json_set and max take at most {ARGUMENTS_MAX} \
         arguments; nest several calls"
    );
    Err(Failure::new(ffi::SQLITE_ERROR, message))
}

fn has_wide_call(sql: &str) -> bool {
    // The arguments so far within each open parenthesis, if that belongs to such a function.
    let mut open: Vec<Option<i32>> = Vec::new();
    let mut name = "";
    for token in Tokens::new(sql) {
        match (token, open.last_mut()) {
            (Token::Symbol(b','), Some(Some(ARGUMENTS_MAX))) => return true,
            (Token::Symbol(b','), Some(Some(count))) => *count += 1,
            (Token::Symbol(b'('), _) => open.push(can_be_wide(name.as_bytes()).then_some(1)),
            (Token::Symbol(b')'), _) => open.truncate(open.len().saturating_sub(1)),
            _ => {}
        }
        name = match token {
            Token::Word(text) | Token::Quoted(text) => text,
            Token::Symbol(_) => "",
        };
    }
    false
}

//! Finds *wide* calls: those with very many arguments, of a function that can make a pass over a
//! long value for each. A statement with such a call gets a lower limit on values.

use std::sync::atomic::Ordering;

use rusqlite::{Connection, ffi};

use super::authorizer::Guard;
use super::failure::Failure;
use super::functions::can_be_wide;
use super::limits::ARGUMENTS_MAX;
use super::schema::strings;
use super::tokens::{Keyword, Token, Tokens};

/// Whether the statement `sql`, which has just been compiled, may make a wide call.
///
/// # Errors
///
/// The call would become part of a table or an index, whose use SQLite does not report.
pub(crate) fn are_possible(
    connection: &Connection,
    guard: &Guard,
    sql: &[u8],
    keyword: Keyword,
) -> Result<bool, Failure> {
    if !guard.calls_functions() && keyword != Keyword::Define {
        return Ok(false);
    }
    let sql = String::from_utf8_lossy(sql);
    if has_wide_call(&sql) {
        let runs_later = |token: Token<'_>| token.is_word("SELECT") || token.is_word("TRIGGER");
        if keyword == Keyword::Define && !Tokens::new(&sql).any(runs_later) {
            let message = format!(
                "in a table or an index, this function takes at most {ARGUMENTS_MAX} arguments; nest \
                 several calls"
            );
            return Err(Failure::new(ffi::SQLITE_ERROR, message));
        }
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

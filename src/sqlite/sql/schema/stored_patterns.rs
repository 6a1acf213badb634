//! Keeps one client's `case_sensitive_like` out of the indexes that all clients use.

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::schema::{each_row, text_of};
use crate::text::tokens::Tokens;

/// Fails if an index or a generated column may store results of LIKE. Under that pragma, `write`
/// would store other results than the next client expects.
pub(crate) fn check_absent(connection: &Connection, write: &str) -> Result<(), Failure> {
    if Tokens::new(write)
        .next()
        .is_some_and(|verb| verb.is_word("DROP"))
    {
        return Ok(());
    }
    // A virtual column is stored only in an index.
    let candidates = "SELECT type, name, sql FROM main.sqlite_schema \
        WHERE type IN ('index', 'table') AND instr(lower(sql), 'like') \
        AND (instr(lower(sql), 'stored') \
            OR tbl_name IN (SELECT tbl_name FROM main.sqlite_schema WHERE type = 'index'))";
    each_row(connection, candidates, |row| {
        let (kind, name, sql) = (text_of(row, 0), text_of(row, 1), text_of(row, 2));
        let mut tokens = Tokens::new(&sql);
        let is_computed = kind == "index" || tokens.any(|token| token.is_word("AS"));
        if !(is_computed && tokens.any(|token| token.is_word("LIKE"))) {
            return Ok(());
        }
        let message = format!(
            "cannot write under PRAGMA case_sensitive_like, because the {kind} {name:?} stores \
             results of LIKE; turn the pragma off, and use GLOB to match case"
        );
        Err(Failure::new(ffi::SQLITE_ERROR, message))
    })
}

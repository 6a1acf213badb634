//! Keeps one client's `case_sensitive_like` out of the indexes that all clients use.

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::schema::{each_row, text_of};
use crate::text::tokens::Tokens;

/// Fails if an index or a generated column uses LIKE. A write under that pragma would store other
/// results than the next client expects.
pub(crate) fn check_absent(connection: &Connection) -> Result<(), Failure> {
    let candidates = "SELECT type, name, sql FROM main.sqlite_schema \
        WHERE type IN ('index', 'table') AND instr(lower(sql), 'like')";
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

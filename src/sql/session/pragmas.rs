//! Emulates the pragmas that applications send when they connect, and that cannot take effect on a
//! shared connection. Where SQLite returns a row, so must the session: drivers read it.

use rusqlite::ffi;

use crate::failure::Failure;
use crate::pragmas::is_on;
use crate::tokens::{self, Token, Tokens};

/// Settings whose assignment returns the value that is in effect afterwards.
const REPORTED: [&str; 8] = [
    "analysis_limit",
    "journal_mode",
    "journal_size_limit",
    "locking_mode",
    "mmap_size",
    "secure_delete",
    "threads",
    "wal_autocheckpoint",
];

/// Returns the query that takes the place of the pragma `sql`, if any. Without `may_read`, no query
/// does, and the authorizer ignores the pragma.
///
/// # Errors
///
/// The client would rely on a protection that it does not get.
pub(super) fn replacement(sql: &str, may_read: bool) -> Result<Option<String>, Failure> {
    let mut tokens = Tokens::new(sql);
    tokens.find(|token| token.is_word("PRAGMA"));
    let Some((name, next, mut rest)) = tokens::pragma(tokens) else {
        return Ok(None);
    };
    let is_assigned = matches!(next, Some(Token::Symbol(b'=' | b'(')));
    let value = match rest.find(|token| *token != Token::Symbol(b'+')) {
        Some(Token::Word(value) | Token::Quoted(value)) => Some(value),
        // As in SQLite, a negative number is false, and no timeout.
        Some(Token::Symbol(b'-')) => Some("0"),
        _ => None,
    };
    let query = match (name.as_str(), value.filter(|_| is_assigned)) {
        // Commits are durable in the Raft log, and each node checkpoints by itself.
        ("wal_checkpoint", _) => "SELECT 0 AS busy, 0 AS log, 0 AS checkpointed".to_owned(),
        ("busy_timeout", Some(value)) => {
            format!(
                "SELECT {} AS timeout",
                value.parse().unwrap_or(0).max(0_i32)
            )
        }
        // A reader would report its own setting.
        ("query_only", None) => "SELECT 0 AS query_only".to_owned(),
        ("query_only", Some(value)) if is_on(value) => {
            let message = "PRAGMA query_only is not supported; use BEGIN TRANSACTION READONLY, or \
                a user without the `execute` permission";
            return Err(Failure::new(ffi::SQLITE_ERROR, message));
        }
        (name, Some(_)) if REPORTED.contains(&name) => format!("PRAGMA {name}"),
        _ => return Ok(None),
    };
    Ok(may_read.then_some(query))
}

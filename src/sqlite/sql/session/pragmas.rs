//! Emulates the pragmas that applications send when they connect, and that cannot take effect on a
//! shared connection. Where SQLite returns a row, so must the session: drivers read it.

use crate::guard::pragmas::{is_on, parse};

/// Settings whose assignment returns the value that is in effect afterwards.
const REPORTED: [&str; 7] = [
    "analysis_limit",
    "journal_mode",
    "journal_size_limit",
    "locking_mode",
    "mmap_size",
    "threads",
    "wal_autocheckpoint",
];

/// The value that the pragma `sql` assigns to `query_only`, if any.
pub(super) fn query_only(sql: &str) -> Option<bool> {
    let (name, value) = parse(sql)?;
    value.filter(|_| name == "query_only").map(is_on)
}

/// Returns the query that takes the place of the pragma `sql`, if any.
pub(super) fn replacement(sql: &str, is_query_only: bool, may_write: bool) -> Option<String> {
    let (name, value) = parse(sql)?;
    Some(match (name.as_str(), value) {
        // Commits are durable in the Raft log, and each node checkpoints by itself.
        ("wal_checkpoint", _) => "SELECT 0 AS busy, 0 AS log, 0 AS checkpointed".to_owned(),
        ("busy_timeout", Some(value)) => {
            format!(
                "SELECT {} AS timeout",
                value.parse().unwrap_or(0).max(0_i32)
            )
        }
        // A reader would report its own setting.
        ("query_only", None) => format!("SELECT {is_query_only} AS query_only"),
        ("secure_delete", Some(_)) if !may_write => "PRAGMA secure_delete".to_owned(),
        (name, Some(_)) if REPORTED.contains(&name) => format!("PRAGMA {name}"),
        _ => return None,
    })
}

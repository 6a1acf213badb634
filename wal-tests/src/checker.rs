//! Checks the rows in the database against the outcomes that writers received. The submodules check
//! histories that include reads.
//!
//! Verified:
//!
//! * Every acknowledged row is present exactly once, with its payload.
//! * No rejected row is present.
//! * A row with an unknown outcome is present at most once.
//! * The rows of one request are all present or all absent.
//! * Every row was written by a writer.
//!
//! Not verified: the order and real-time precedence of writes, reads (staleness, monotonicity,
//! read-your-writes), updates and deletes, isolation between requests, and latency. A server that
//! reported every outcome as unknown would pass, so tests also require a minimum number of
//! acknowledged rows.

pub mod append;
pub mod liveness;
pub mod order;
pub mod register;
#[cfg(test)]
mod self_test;
pub mod set;
pub mod transactions;
pub mod witness;

use std::collections::{BTreeMap, HashMap};

use rusqlite::Connection;

use crate::workload::{CommitStatus, History};

/// A mismatch between a reported outcome and the database. Each variant holds the row's key.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Violation {
    /// The row is present more than once.
    Duplicate(String),
    /// The row is present but was never written.
    Phantom(String),
    /// An acknowledged row is missing.
    Lost(String),
    /// A rejected row is present.
    Rejected(String),
    /// Only some rows of a request are present. This row differs from the request's first row.
    Torn(String),
    /// The row's payload differs from the payload that was written.
    WrongPayload(String),
}

/// Asserts that the `item` table is consistent with `history`.
///
/// # Panics
///
/// If there is a violation or the table cannot be read.
#[track_caller]
pub fn assert_kept(history: &History, database: &Connection) {
    let rows = items(database).expect("failed to read the workload table");
    assert_eq!(check(history, &rows), []);
}

/// Reads the key and payload of every row in `item`.
///
/// # Errors
///
/// Returns the SQLite error if the query fails.
pub fn items(database: &Connection) -> rusqlite::Result<Vec<(String, String)>> {
    let mut select = database.prepare("SELECT key, payload FROM item")?;
    let rows = select.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    rows.collect()
}

/// Returns all violations, sorted. `rows` holds the key and payload of each row.
#[must_use]
pub fn check(history: &History, rows: &[(String, String)]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut found: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (key, payload) in rows {
        found.entry(key).or_default().push(payload);
    }
    let mut present_by_request: HashMap<&str, bool> = HashMap::new();
    for attempt in &history.attempts {
        let key = || attempt.key.clone();
        let copies = found.remove(attempt.key.as_str()).unwrap_or_default();
        let present = !copies.is_empty();
        let whole = *present_by_request
            .entry(&attempt.request)
            .or_insert(present);
        match attempt.commit_status {
            CommitStatus::Acknowledged if !present => violations.push(Violation::Lost(key())),
            CommitStatus::Rejected if present => violations.push(Violation::Rejected(key())),
            CommitStatus::Unknown if whole != present => violations.push(Violation::Torn(key())),
            CommitStatus::Acknowledged | CommitStatus::Rejected | CommitStatus::Unknown => {}
        }
        if copies.len() > 1 {
            violations.push(Violation::Duplicate(key()));
        }
        if copies.iter().any(|&payload| payload != attempt.payload) {
            violations.push(Violation::WrongPayload(key()));
        }
    }
    violations.extend(
        found
            .into_keys()
            .map(|key| Violation::Phantom(key.to_owned())),
    );
    violations.sort();
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Attempt;

    /// Builds a history in which keys with the same first letter belong to one request.
    fn history(attempts: &[(&str, CommitStatus)]) -> History {
        let attempt = |&(key, commit_status): &(&str, CommitStatus)| Attempt {
            key: key.to_owned(),
            payload: format!("payload of {key}"),
            request: key[..1].to_owned(),
            commit_status,
        };
        History {
            attempts: attempts.iter().map(attempt).collect(),
        }
    }

    fn rows(keys: &[&str]) -> Vec<(String, String)> {
        keys.iter()
            .map(|key| ((*key).to_owned(), format!("payload of {key}")))
            .collect()
    }

    const WRITTEN: [(&str, CommitStatus); 4] = [
        ("a1", CommitStatus::Acknowledged),
        ("r1", CommitStatus::Rejected),
        ("u1", CommitStatus::Unknown),
        ("u2", CommitStatus::Unknown),
    ];

    #[test]
    fn consistent_rows_pass() {
        let history = history(&WRITTEN);
        assert_eq!(check(&history, &rows(&["a1"])), []);
        assert_eq!(check(&history, &rows(&["u2", "a1", "u1"])), []);
    }

    #[test]
    fn detects_each_violation() {
        let history = history(&WRITTEN);
        let violations = |keys: &[&str]| check(&history, &rows(keys));
        assert_eq!(violations(&[]), [Violation::Lost("a1".into())]);
        assert_eq!(
            violations(&["a1", "r1"]),
            [Violation::Rejected("r1".into())]
        );
        assert_eq!(violations(&["a1", "u1"]), [Violation::Torn("u2".into())]);
        assert_eq!(
            violations(&["a1", "a1"]),
            [Violation::Duplicate("a1".into())]
        );
        assert_eq!(violations(&["a1", "x9"]), [Violation::Phantom("x9".into())]);
        let wrong = [("a1".to_owned(), "other".to_owned())];
        assert_eq!(
            check(&history, &wrong),
            [Violation::WrongPayload("a1".into())]
        );
    }
}

//! The read-modify-write workload of the mounts, and its checker.
//!
//! A transaction reads the counter and the ID of its last writer, writes back the next value, and
//! adds a row with that value and its own ID to the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard};

use rusqlite::Connection;

use crate::cluster::ProcessCluster;
use crate::workload::CommitStatus;

/// What the writers on the mounts did, and what the checker has found.
#[derive(Clone, Debug, Default)]
pub struct MountVerdict {
    /// The number of transactions that reached COMMIT, by program and outcome.
    pub commits: BTreeMap<(&'static str, CommitStatus), u64>,
    /// The SQLite version of each program.
    pub versions: BTreeMap<&'static str, String>,
    /// The violated guarantees.
    pub violations: Vec<String>,
}

/// One transaction, as its writer saw it.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) id: i64,
    pub(super) program: &'static str,
    /// The counter and the ID of its last writer.
    pub(super) read: Option<(usize, i64)>,
    /// `None` unless COMMIT was sent.
    pub(super) status: Option<CommitStatus>,
}

/// The records of all writers.
#[derive(Default)]
pub(super) struct Ledger {
    last_id: AtomicI64,
    attempts: Mutex<Vec<Attempt>>,
    verdict: Mutex<MountVerdict>,
}

impl MountVerdict {
    /// The number of commits on mounts with this outcome.
    #[must_use]
    pub fn count(&self, status: CommitStatus) -> u64 {
        let programs = self.versions.keys();
        let counts = programs.filter_map(|program| self.commits.get(&(*program, status)));
        counts.sum()
    }
}

impl fmt::Display for MountVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "commits to the ledger, with SQLite {:?}", self.versions)?;
        for ((program, status), count) in &self.commits {
            writeln!(f, "  {program:26}{count:13} {status:?}")?;
        }
        Ok(())
    }
}

impl Ledger {
    pub(super) fn create(cluster: &ProcessCluster) -> Self {
        let tables = serde_json::json!([
            "CREATE TABLE mount_counter AS SELECT 0 AS n, 0 AS id",
            "CREATE TABLE mount_ledger AS SELECT 0 AS n, 0 AS id",
            "CREATE TABLE mount_padding AS SELECT x'' AS bytes",
        ]);
        let created = cluster.client().execute(cluster.address(0), &tables);
        let _ = created.expect_success();
        Self::default()
    }

    pub(super) fn begin(&self, program: &'static str) -> Attempt {
        Attempt {
            id: self.last_id.fetch_add(1, Ordering::Relaxed) + 1,
            program,
            read: None,
            status: None,
        }
    }

    pub(super) fn record(&self, attempt: Attempt) {
        let mut attempts = self.attempts.lock().expect("a writer panicked");
        attempts.push(attempt);
    }

    pub(super) fn verdict(&self) -> MutexGuard<'_, MountVerdict> {
        self.verdict.lock().expect("a writer panicked")
    }

    pub(super) fn check(&self, database: &Connection) -> rusqlite::Result<MountVerdict> {
        let read = |table: &str| -> rusqlite::Result<Vec<(i64, i64)>> {
            let mut query = database.prepare(&format!("SELECT n, id FROM {table} ORDER BY n"))?;
            query.query_map([], |row| row.try_into())?.collect()
        };
        let (rows, counter) = (read("mount_ledger")?, read("mount_counter")?);
        let ids: BTreeSet<i64> = rows.iter().map(|row| row.1).collect();
        let mut verdict = self.verdict().clone();
        let violations = &mut verdict.violations;
        if rows.last() != counter.first() || (0..).zip(&rows).any(|(n, row)| row.0 != n) {
            violations.push("an update of the counter was lost".to_owned());
        }
        if ids.len() != rows.len() {
            violations.push("a transaction was applied twice".to_owned());
        }
        for attempt in self.attempts.lock().expect("a writer panicked").iter() {
            if let Some(status) = attempt.status {
                let key = (attempt.program, status);
                *verdict.commits.entry(key).or_default() += 1;
            }
            let is_dirty = |(n, id): (usize, i64)| rows.get(n).is_none_or(|row| row.1 != id);
            let problem = match (attempt.status, ids.contains(&attempt.id)) {
                (Some(CommitStatus::Acknowledged), false) => "was lost",
                (Some(CommitStatus::Rejected) | None, true) => "was applied",
                _ if attempt.read.is_some_and(is_dirty) => "read a state that was not committed",
                _ => continue,
            };
            violations.push(format!("{attempt:?} {problem}"));
        }
        Ok(verdict)
    }
}

//! The change counters, which belong to a request of rqlite's API, or to a session.
//!
//! The connection's own counters are those of whichever client came before. SQLite offers no way to
//! set `changes()`, so the counters are tracked here, and replace the SQL functions.

use std::sync::atomic::Ordering;

use rusqlite::Connection;

use super::Executor;
use crate::failure::Failure;
use crate::raw;
use crate::results::reply::StatementResult;
use crate::text::tokens::{Keyword, Tokens};

/// Stands for the last rowid while no row is inserted. SQLite has no other way to tell an insert
/// from none, and no application would choose this number.
pub(crate) const NO_ROWID: i64 = i64::MIN + 0x0057_414c_4c41_4259;

/// The change counters as reported to a client.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct ChangeCounters {
    /// The rowid of the last row inserted.
    pub(crate) last_insert_id: i64,
    /// The number of rows that the last INSERT, UPDATE or DELETE changed.
    pub(crate) rows_affected: i64,
}

/// Tracks the change counters of one connection.
#[derive(Debug)]
pub(crate) struct CounterTracker {
    current: ChangeCounters,
    /// `total_changes()` of a request of rqlite's API.
    total_changes: i64,
}

impl CounterTracker {
    /// Starts without any change, regardless of the connection's history.
    pub(crate) fn new() -> Self {
        Self {
            current: ChangeCounters {
                last_insert_id: NO_ROWID,
                rows_affected: 0,
            },
            total_changes: 0,
        }
    }

    /// Returns the values to report.
    pub(crate) fn current(&self) -> ChangeCounters {
        self.current
    }

    /// Sets the connection's `last_insert_rowid()` to the tracked value. Call this before each
    /// client statement, because FTS5 changes the value when it flushes pending terms at a server
    /// savepoint.
    pub(crate) fn publish(&self, connection: &Connection) {
        raw::set_last_insert_id(connection, self.current.last_insert_id);
    }

    /// Reads the counters from the connection after a client's INSERT, UPDATE or DELETE. Do not
    /// call this after other statements, which must appear to leave the counters unchanged.
    pub(crate) fn record(&mut self, connection: &Connection) {
        self.current = ChangeCounters {
            last_insert_id: connection.last_insert_rowid(),
            rows_affected: Changes::of(connection).last,
        };
    }

    /// Makes `last_insert_rowid()` an error until the next insert.
    pub(crate) const fn forget_rowid(&mut self) {
        self.current.last_insert_id = NO_ROWID;
    }

    /// Restores earlier values after a rollback.
    pub(crate) fn restore(&mut self, counters: ChangeCounters) {
        self.current = counters;
    }
}

impl ChangeCounters {
    /// Adds the result of the next statement of a text, which has one result for all of them.
    pub(crate) fn add(&mut self, keyword: Keyword, result: &StatementResult) {
        if let StatementResult::Written {
            last_insert_id,
            rows_affected,
        } = *result
            && keyword.may_change_rows()
        {
            self.rows_affected = rows_affected;
            if last_insert_id != 0 {
                self.last_insert_id = last_insert_id;
            }
        }
    }
}

impl From<ChangeCounters> for StatementResult {
    fn from(counters: ChangeCounters) -> Self {
        Self::Written {
            last_insert_id: counters.last_insert_id,
            rows_affected: counters.rows_affected,
        }
    }
}

impl Executor {
    /// Calls `work`, which runs a statement on rqlite's API. That statement sees
    /// the counters of its request, and its result has only its own.
    pub(crate) fn with_request_counters(
        &mut self,
        connection: &Connection,
        (keyword, is_insert): (Keyword, bool),
        work: impl FnOnce(&mut Self) -> Result<StatementResult, Failure>,
    ) -> Result<StatementResult, Failure> {
        let mut request = self.counters.current;
        let counts = Changes {
            last: request.rows_affected,
            total: self.counters.total_changes,
        };
        let guard = &self.guard;
        guard.set_session_changes(Some(SessionChanges::new(counts, connection)));
        let earlier_rowid = request.last_insert_id;
        guard.earlier_rowid.store(earlier_rowid, Ordering::Relaxed);
        self.counters.current.last_insert_id = NO_ROWID;
        let result = work(self);
        let mut own = ChangeCounters::default();
        let is_change = keyword.may_change_rows() && !self.was_read;
        if is_change && result.is_ok() {
            let counted = self.counters.current;
            own.rows_affected = counted.rows_affected;
            // An UPDATE or DELETE of a full-text table inserts into its shadow tables.
            if counted.last_insert_id != NO_ROWID && is_insert {
                own.last_insert_id = counted.last_insert_id;
                request.last_insert_id = counted.last_insert_id;
            }
            self.counters.total_changes += self.guard.session_rows_changed(connection);
        }
        if is_change {
            request.rows_affected = own.rows_affected;
        }
        self.counters.current = request;
        self.guard.set_session_changes(None);
        result.map(|result| match result {
            StatementResult::Written { .. } => own.into(),
            rows => rows,
        })
    }
}

/// The values of the SQL functions `changes()` and `total_changes()`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Changes {
    pub(crate) last: i64,
    pub(crate) total: i64,
}

impl Changes {
    /// The connection's own counts.
    pub(crate) fn of(connection: &Connection) -> Self {
        Self {
            last: i64::try_from(connection.changes()).unwrap_or(i64::MAX),
            total: total_changes(connection),
        }
    }
}

/// Translates the change counts of a shared connection into those of the session that uses it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionChanges {
    /// The session's counts before the running statement.
    session: Changes,
    /// The connection's total before the running statement.
    connection_total: i64,
}

impl SessionChanges {
    /// Call this before each statement of a session.
    pub(crate) fn new(session: Changes, connection: &Connection) -> Self {
        Self {
            session,
            connection_total: total_changes(connection),
        }
    }

    /// Returns the session's counts, given the connection's. Once a trigger has changed rows, the
    /// connection's last count belongs to the session too.
    pub(crate) fn translate(self, connection: Changes) -> Changes {
        match connection.total - self.connection_total {
            0 => self.session,
            changed => Changes {
                last: connection.last,
                total: self.session.total.saturating_add(changed),
            },
        }
    }

    /// The number of rows that were changed since [`Self::new`].
    pub(crate) fn rows_changed(self, connection: &Connection) -> i64 {
        total_changes(connection) - self.connection_total
    }
}

/// Whether the text has an INSERT or a REPLACE.
pub(crate) fn is_insert(sql: &str) -> bool {
    Tokens::new(sql).any(|token| token.is_word("INTO"))
}

fn total_changes(connection: &Connection) -> i64 {
    i64::try_from(connection.total_changes()).unwrap_or(i64::MAX)
}

//! The change counters `last_insert_id` and `rows_affected`, which persist across requests as in
//! rqlite.
//!
//! SQLite offers no way to set `changes()`, so the counters are tracked here in order to restore
//! them after a rollback.

use rusqlite::Connection;

use crate::raw;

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
}

impl CounterTracker {
    /// Starts both counters at zero, regardless of the connection's history.
    pub(crate) fn new() -> Self {
        Self {
            current: ChangeCounters::default(),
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

    /// Restores earlier values after a rollback.
    pub(crate) fn restore(&mut self, counters: ChangeCounters) {
        self.current = counters;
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

fn total_changes(connection: &Connection) -> i64 {
    i64::try_from(connection.total_changes()).unwrap_or(i64::MAX)
}

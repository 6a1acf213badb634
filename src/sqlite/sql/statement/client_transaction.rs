//! Explicit transactions that a client opens with BEGIN or SAVEPOINT.
//!
//! Each level is emulated with a server savepoint, because the whole batch is a single SQLite
//! transaction. An explicit transaction can span several texts. It can outlive its request only if
//! its session has the connection to itself; otherwise the next request would become part of it.

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::guard::authorizer::SavepointAction;
use crate::guard::denial::Denial;
use crate::results::reply::{Outcome, StatementResult};
use crate::schema::dropped_tables::DeferredKeys;
use crate::statement::control::Control;
use crate::statement::counters::{ChangeCounters, CounterTracker};

/// The error for each statement of a transaction that its request left open.
const LEFT_OPEN: &str = "rolled back, because the request left its transaction open: explicit \
     transactions cannot span requests; send BEGIN and COMMIT within one request, or use the \
     `transaction` parameter; for interactive transactions, use a libSQL client \
     (wallaby help transactions)";

/// Limits the memory for the savepoint names of one transaction.
const LEVELS_BYTES_MAX: usize = 16 << 20;

/// The levels of a transaction that has not written, with which another connection can take it
/// over. Each has a savepoint name, or `None` for BEGIN.
#[derive(Clone, Debug)]
pub struct Savepoints(Vec<Option<String>>);

/// One BEGIN or SAVEPOINT.
#[derive(Debug)]
struct Level {
    /// The savepoint name, or `None` for BEGIN.
    name: Option<String>,
    /// The change counters to restore if the level is rolled back.
    before: ChangeCounters,
    /// Whether a server savepoint was opened for the level.
    has_savepoint: bool,
    /// The memory use of this level and the outer ones.
    total_bytes: usize,
}

/// The open levels of a client's explicit transaction, outermost first.
#[derive(Debug, Default)]
pub(crate) struct ClientTransaction {
    levels: Vec<Level>,
    /// The number of trailing outcomes of the request that belong to the transaction.
    outcomes: usize,
    /// Whether SQLite's transaction contains nothing else, and its owner ends it together with this
    /// one. BEGIN then needs no savepoint, whose journal would copy every changed page.
    pub(crate) is_exclusive: bool,
    /// Set once the transaction has dropped or renamed a table.
    pub(crate) deferred_keys: Option<DeferredKeys>,
}

impl ClientTransaction {
    /// Returns whether a transaction is open.
    pub(crate) fn is_open(&self) -> bool {
        !self.levels.is_empty()
    }

    /// Records the end of a text. `was_closed` is set if no transaction was open at some point
    /// during the text, in which case earlier outcomes do not belong to the open transaction.
    pub(crate) fn end_text(&mut self, was_closed: bool) {
        if was_closed {
            self.outcomes = 0;
        }
        self.outcomes = if self.is_open() { self.outcomes + 1 } else { 0 };
    }

    /// Emulates BEGIN.
    pub(crate) fn begin(
        &mut self,
        control: &mut Control,
        counters: &CounterTracker,
    ) -> Result<(), Failure> {
        if self.is_open() {
            return Err(Failure::new(
                ffi::SQLITE_ERROR,
                "cannot start a transaction within a transaction",
            ));
        }
        self.open(control, None, counters)
    }

    /// Emulates COMMIT or END. The caller has already checked deferred foreign keys.
    pub(crate) fn commit(&mut self, control: &mut Control) -> Result<(), Failure> {
        self.require_open()?;
        self.release(control, 0)
    }

    /// Emulates ROLLBACK.
    pub(crate) fn rollback(
        &mut self,
        connection: &Connection,
        control: &mut Control,
        counters: &mut CounterTracker,
    ) -> Result<(), Failure> {
        self.require_open()?;
        self.undo(connection, control, counters, 0)
    }

    /// Returns the level that RELEASE or ROLLBACK TO refers to, or `None` for SAVEPOINT.
    pub(crate) fn find(&self, action: &SavepointAction) -> Result<Option<usize>, Failure> {
        let name = match action {
            SavepointAction::Open(_) => return Ok(None),
            SavepointAction::Release(name) | SavepointAction::RollBackTo(name) => name,
        };
        let is_it = |level: &Level| {
            let level = level.name.as_ref();
            level.is_some_and(|level| level.eq_ignore_ascii_case(name))
        };
        let level = self.levels.iter().rposition(is_it);
        level
            .map(Some)
            .ok_or_else(|| Failure::new(ffi::SQLITE_ERROR, format!("no such savepoint: {name}")))
    }

    /// Emulates SAVEPOINT.
    pub(crate) fn open(
        &mut self,
        control: &mut Control,
        name: Option<String>,
        counters: &CounterTracker,
    ) -> Result<(), Failure> {
        let outer_bytes = self.levels.last().map_or(0, |level| level.total_bytes);
        let total_bytes = outer_bytes + size_of::<Level>() + name.as_ref().map_or(0, String::len);
        if total_bytes > LEVELS_BYTES_MAX {
            let message = "too many savepoints are open; RELEASE those that are no longer needed";
            return Err(Failure::new(ffi::SQLITE_TOOBIG, message));
        }
        let has_savepoint = name.is_some() || !self.is_exclusive;
        if has_savepoint {
            control.open_savepoint()?;
        }
        self.levels.push(Level {
            name,
            before: counters.current(),
            has_savepoint,
            total_bytes,
        });
        Ok(())
    }

    /// Returns the open levels.
    pub(crate) fn savepoints(&self) -> Savepoints {
        Savepoints(self.levels.iter().map(|level| level.name.clone()).collect())
    }

    /// Opens the levels that the transaction had on another connection.
    pub(crate) fn reopen(
        &mut self,
        control: &mut Control,
        savepoints: Savepoints,
        counters: &CounterTracker,
    ) -> Result<(), Failure> {
        self.deferred_keys = None;
        let mut names = savepoints.0.into_iter();
        names.try_for_each(|name| self.open(control, name, counters))
    }

    /// Emulates RELEASE: ends `level` and its inner levels, and keeps their changes.
    pub(crate) fn release(&mut self, control: &mut Control, level: usize) -> Result<(), Failure> {
        while let Some(inner) = self.levels.get(level..).and_then(<[Level]>::last) {
            if inner.has_savepoint {
                control.release_savepoint()?;
            }
            self.levels.pop();
        }
        Ok(())
    }

    /// Emulates ROLLBACK TO: undoes the changes of `level` and its inner levels. `level` stays
    /// open.
    pub(crate) fn rollback_to(
        &mut self,
        connection: &Connection,
        control: &mut Control,
        counters: &mut CounterTracker,
        level: usize,
    ) -> Result<(), Failure> {
        self.undo(connection, control, counters, level + 1)?;
        control.rollback_to_savepoint(connection)?;
        if let Some(level) = self.levels.last() {
            counters.restore(level.before);
        }
        Ok(())
    }

    /// Rolls back the levels that a request left open, and marks their outcomes as failed.
    pub(crate) fn abandon_request(
        &mut self,
        connection: &Connection,
        control: &mut Control,
        counters: &mut CounterTracker,
        outcomes: &mut [Outcome],
    ) -> Result<(), Failure> {
        let from = outcomes.len().saturating_sub(self.outcomes);
        self.outcomes = 0;
        if !self.is_open() {
            return Ok(());
        }
        for outcome in &mut outcomes[from..] {
            if !matches!(outcome.result, StatementResult::Failed(_)) {
                outcome.result = StatementResult::Failed(LEFT_OPEN.to_owned().into());
            }
        }
        self.abandon(connection, control, counters)
    }

    /// Clears the state after SQLite has rolled back the whole transaction.
    pub(crate) fn forget(&mut self) {
        *self = Self::default();
    }

    /// Rolls back all levels, unless SQLite has.
    pub(crate) fn abandon(
        &mut self,
        connection: &Connection,
        control: &mut Control,
        counters: &mut CounterTracker,
    ) -> Result<(), Failure> {
        if !connection.is_autocommit() {
            return self.undo(connection, control, counters, 0);
        }
        // SQLite has rolled back already: there is no savepoint left to undo.
        if let Some(level) = self.levels.first() {
            counters.restore(level.before);
        }
        self.levels.clear();
        Ok(())
    }

    fn undo(
        &mut self,
        connection: &Connection,
        control: &mut Control,
        counters: &mut CounterTracker,
        down_to: usize,
    ) -> Result<(), Failure> {
        while let Some(level) = self.levels.get(down_to..).and_then(<[Level]>::last) {
            if level.has_savepoint {
                control.undo_savepoint(connection)?;
            }
            counters.restore(level.before);
            self.levels.pop();
        }
        Ok(())
    }

    fn require_open(&self) -> Result<(), Failure> {
        if self.is_open() {
            Ok(())
        } else {
            let message = Denial::SpanningTransaction.to_string();
            Err(Failure::new(ffi::SQLITE_ERROR, message))
        }
    }
}

//! What a connection returns after it has run steps: their results and the session's new state.
//!
//! These types are encoded with bincode; see [`super::step`].

use serde::{Deserialize, Serialize};

use super::step::{StepOutcome, StepResult};
use crate::guard::pragmas::Flags;
use crate::results::packed_rows::PackedRows;

/// The settings and counters that SQLite would keep in the session's connection.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SessionState {
    pub(crate) foreign_keys: bool,
    /// The pragmas that differ from their defaults.
    pub(crate) flags: Flags,
    pub(crate) last_insert_id: i64,
    pub(crate) changes: i64,
    pub(crate) total_changes: i64,
}

impl Default for SessionState {
    /// Foreign keys start on, as in libSQL's server.
    fn default() -> Self {
        Self {
            foreign_keys: true,
            flags: Flags::default(),
            last_insert_id: 0,
            changes: 0,
            total_changes: 0,
        }
    }
}

impl SessionState {
    /// The state of a new session that starts with foreign keys on or off.
    #[must_use]
    pub fn new(foreign_keys: bool) -> Self {
        Self {
            foreign_keys,
            ..Self::default()
        }
    }

    /// Notes a request that began in the state `before`. Returns whether the session has turned
    /// foreign keys off, and has run only pragmas since.
    pub fn track_unused_pragma(&mut self, before: Self, has_only_pragmas: bool) -> bool {
        let is_new = before.foreign_keys || before.flags.contains(Flags::UNUSED_PRAGMA);
        let is_unused = is_new && has_only_pragmas && !self.foreign_keys;
        self.flags.set(Flags::UNUSED_PRAGMA, is_unused);
        is_unused
    }

    /// Chooses whether an unknown name in double quotes is a string.
    pub fn accept_double_quoted_strings(&mut self, is_accepted: bool) {
        self.flags.set(Flags::STRICT_QUOTES, !is_accepted);
    }

    /// Whether `PRAGMA query_only` is on.
    #[must_use]
    pub fn is_query_only(&self) -> bool {
        self.flags.contains(Flags::QUERY_ONLY)
    }

    /// Sets `changes()` and `total_changes()` to zero, as on a new connection.
    pub const fn reset_change_counts(&mut self) {
        self.changes = 0;
        self.total_changes = 0;
    }

    /// Resets the settings that end with a transaction.
    pub fn end_transaction(&mut self) {
        self.flags.set(Flags::DEFER_FOREIGN_KEYS, false);
    }
}

/// The results of a prefix of a segment.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Progress {
    /// One result for each step that ran or was skipped.
    pub results: Vec<StepResult>,
    /// The session's state after those steps.
    pub state: SessionState,
    /// The size of their rows.
    pub result_bytes: usize,
    /// Why the connection stopped.
    pub stop: Stop,
}

impl Progress {
    /// Returns the rows of each step that was executed.
    pub(crate) fn rows_mut(&mut self) -> impl Iterator<Item = &mut PackedRows> {
        let outcomes = self.results.iter_mut().map(|result| &mut result.outcome);
        outcomes.filter_map(|outcome| match outcome {
            StepOutcome::Executed(execution) => Some(&mut execution.rows),
            _ => None,
        })
    }
}

/// Why a connection stopped running the steps of a segment.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Stop {
    /// No steps remain, or the next one must be planned anew.
    Finished,
    /// The next step was cancelled or preempted.
    Interrupted,
    /// The last step is suspended.
    Suspended,
    /// A reader found that the next step, or the transaction that it begins, writes.
    NeedsWriter,
    /// The next step begins a transaction that turned out to stay open.
    NeedsTransaction,
    /// The last step asks to commit the transaction that holds the connection.
    Commit,
    /// The last step ended the transaction that holds the connection without committing it.
    Rollback,
    /// The step of the history with this number now has another result. No new step has run.
    /// If a retry would fail too, that failure is the only result.
    Conflict(usize),
    /// A trial found that the next step must run under the write lock.
    NeedsLock(Fallback),
    /// This request has ended a replayed transaction, even if its last result says otherwise.
    Decided(CommitTag),
}

/// Tells whose results the reply cache has for a transaction.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct CommitTag {
    /// A hash of the history and the steps.
    pub content: u64,
    /// Differs each time that a client sends the request.
    pub nonce: u64,
}

/// Why a concurrent transaction takes the write lock.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Fallback {
    /// SQLite has chosen the only ID of a row, which it would give to other transactions too.
    AutomaticId,
    /// The statement has recently caused many conflicts.
    Conflicts,
    /// The statement changes the schema or a setting.
    Definition,
    /// The result is too large to be compared.
    LargeResult,
    /// The history would outgrow the baton, and its replays would take too long.
    LongTransaction,
    /// The statement takes too long to run it again and again.
    Slow,
}

impl Fallback {
    /// The name in the statement statistics.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::AutomaticId => "automatic_id",
            Self::Conflicts => "conflicts",
            Self::Definition => "schema_or_pragma",
            Self::LargeResult => "large_result",
            Self::LongTransaction => "long_transaction",
            Self::Slow => "slow",
        }
    }
}

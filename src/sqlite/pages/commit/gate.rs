//! The commit gate, through which the layer above decides each commit.

use std::time::Instant;

use wallaby_wal::{PageCount, PageSize};

use crate::capture::Captured;
use crate::error::{Error, SpaceError};
use crate::read::snapshot::DatabaseSnapshot;

/// A hook inside xSync that proposes each commit to the quorum, and reports the decision.
///
/// An *exclusive* commit starts when no other is undecided, and waits for its decision. Any other
/// commit is *pending* when COMMIT returns: later transactions see it, but readers do not.
///
/// The gate runs in the middle of a statement, on the writer thread or on that of the
/// [`Publisher`](crate::Publisher). It must not use the [`Database`](crate::Database) that called
/// it, and a panic in a commit latches the database.
pub trait Gate: Send {
    /// Checks that there is disk space for a transaction that changes this many pages, and leaves
    /// the database with `page_count` pages. Called before [`Self::commit`].
    ///
    /// # Errors
    ///
    /// Fails if space is insufficient. The transaction then rolls back with `SQLITE_FULL`.
    fn check_space(
        &mut self,
        _pages: usize,
        _page_count: PageCount,
        _page_size: PageSize,
    ) -> Result<(), SpaceError> {
        Ok(())
    }

    /// The size in bytes beyond which no transaction may grow the database.
    fn size_limit(&self) -> u64 {
        u64::MAX
    }

    /// Whether the next commit, which changes this many pages, may be pending.
    fn may_pend(&mut self, _pages: usize, _page_size: PageSize) -> bool {
        false
    }

    /// Proposes a transaction. Blocks until it is decided, unless [`Captured::may_pend`].
    fn commit(&mut self, transaction: &Captured<'_>) -> CommitDecision;

    /// Returns the next decision on the pending commits, or `None` if there is none and `wait` is
    /// over. The quorum may need a `snapshot` of the published database in order to decide.
    fn next_decision(
        &mut self,
        _wait: Wait,
        _snapshot: &dyn Fn() -> Result<DatabaseSnapshot, Error>,
    ) -> Option<PendingDecision> {
        None
    }

    /// Reports that readers can see the commit that was released last.
    fn published(&mut self) {}

    /// Reports that the database is latched, and may lack a committed transaction. Called at most
    /// once, before the failing call returns.
    fn fail(&mut self, _cause: &str) {}
}

/// The gate's decision on a captured transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CommitDecision {
    /// The quorum has committed the transaction. Publish it.
    Release,
    /// Roll the transaction back. If it does commit later, it is applied by injection.
    Discard,
    /// The transaction is proposed, and [`Gate::next_decision`] will decide it.
    Pending,
}

/// The gate's decision on the pending commits.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PendingDecision {
    /// The quorum has committed the oldest one. Publish it.
    Release,
    /// Drop the newest ones. Those that do commit later are applied by injection.
    Discard {
        /// The number of commits that stay pending.
        kept: usize,
    },
}

/// How long to wait for decisions on the pending commits.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    /// The wait is over when at most this many commits are pending.
    pub pending_max: usize,
    /// The wait is also over at this time.
    pub deadline: Option<Instant>,
}

impl Wait {
    /// Only the decisions that have already been made.
    pub const NEVER: Self = Self::until_at_most(usize::MAX);
    /// Until no commit is pending.
    pub const FOR_ALL: Self = Self::until_at_most(0);
    /// Until fewer than the maximum number of commits are pending, so that another can be added.
    pub const FOR_CAPACITY: Self = Self::until_at_most(PENDING_COMMITS_MAX - 1);

    /// Until no commit is pending, or until `deadline`.
    #[must_use]
    pub const fn for_all_until(deadline: Instant) -> Self {
        Self {
            pending_max: 0,
            deadline: Some(deadline),
        }
    }

    pub(crate) const fn until_at_most(pending_max: usize) -> Self {
        Self {
            pending_max,
            deadline: None,
        }
    }
}

/// COMMIT blocks while this many commits are pending. Across availability zones the write rate
/// levels off at about half as many, so the limit leaves a margin.
const PENDING_COMMITS_MAX: usize = 16;

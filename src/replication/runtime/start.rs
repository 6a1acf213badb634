//! How a node starts: one decision, and the facts that it follows from.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `decision` | the facts, and the function that decides; no I/O |
//! | `reason` | what the log, the status and clients are told |
//!
//! Whoever learns a fact reports it to [`Start`], also long after the start. Whoever would found a
//! cluster, serve a client or commit asks for the decision first.

mod decision;
mod reason;

pub use decision::{
    Archive, Decision, Directory, Facts, Flags, NewerCommits, Order, Peers, SourceArchive,
    Successor, decide,
};
pub use reason::Reason;

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use tokio::sync::watch;

use crate::health::checks::Problem;
use crate::requests::RequestError;
use wallaby_wal::CommitTime;

/// Owns the facts about one database on this node. It outlives the sleep of a named database.
pub struct Start {
    /// When the process started.
    pub(crate) began: Instant,
    facts: watch::Sender<Facts>,
    /// These repeat the decision for the path of every request.
    is_resumed: AtomicBool,
    is_refused: AtomicBool,
}

impl Default for Start {
    fn default() -> Self {
        Self::at(Instant::now())
    }
}

impl Start {
    pub(crate) fn at(began: Instant) -> Self {
        Self {
            began,
            facts: watch::Sender::default(),
            is_resumed: AtomicBool::new(false),
            is_refused: AtomicBool::new(false),
        }
    }

    /// The time since the start, by the clock as it is set now. A time far beyond it is from before
    /// the start too, on a machine whose clock has gone back with its volume.
    pub fn lifetime(&self) -> RangeInclusive<CommitTime> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let time = |time: Duration| CommitTime(time.as_micros().try_into().unwrap_or(u64::MAX));
        time(now.saturating_sub(self.began.elapsed()))..=time(now + CLOCK_SKEW_MAX)
    }

    /// Records facts, and returns the decision that follows. Logs a new reason not to serve.
    pub fn observe(&self, change: impl FnOnce(&mut Facts)) -> Decision {
        let mut decision = Decision::Resume;
        self.facts.send_modify(|facts| {
            let before = decide(facts);
            change(facts);
            decision = decide(facts);
            let is_refused = matches!(decision, Decision::Refuse(_));
            self.is_refused.store(is_refused, Ordering::Release);
            (self.is_resumed).store(decision == Decision::Resume, Ordering::Release);
            let reason = decision.reason();
            if let Some(reason) = reason.filter(|it| **it != Reason::Reading && decision != before)
            {
                tracing::warn!("{reason}");
            }
        });
        decision
    }

    /// The decision for the facts that are known now.
    pub fn decision(&self) -> Decision {
        decide(&self.facts.borrow())
    }

    /// A copy of those facts.
    pub fn facts(&self) -> Facts {
        self.facts.borrow().clone()
    }

    /// Whether the node must not serve, because a recovery has replaced its cluster.
    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Acquire)
    }

    /// Whether writes are held, because the archive has commits that the database lacks.
    pub fn is_behind(&self) -> bool {
        matches!(self.decision(), Decision::Wait(Reason::Behind(_)))
    }

    /// The problem of a database that has data, and yet does not serve.
    pub fn problem(&self) -> Option<Problem> {
        self.decision().reason()?.problem()
    }

    /// Fails unless the leader may commit, whose last commit was at `last_commit`.
    ///
    /// # Errors
    ///
    /// `NotReady`, with the reason.
    pub async fn admit_write(&self, last_commit: CommitTime) -> Result<(), RequestError> {
        if self.is_resumed.load(Ordering::Acquire) {
            return Ok(());
        }
        // Boxed, to keep the future of every write small.
        let decision = Box::pin(self.settle(last_commit)).await;
        decision
            .reason()
            .map_or(Ok(()), |reason| Err(reason.rejection()))
    }

    /// Waits for the leader's comparison with the archive. Only the first wait can time out, so an
    /// outage of the store delays the writes of a database once.
    pub async fn settle(&self, last_commit: CommitTime) -> Decision {
        self.observe_commit(last_commit);
        let mut facts = self.facts.subscribe();
        let read = facts.wait_for(|facts| decide(facts) != Decision::Wait(Reason::Reading));
        if tokio::time::timeout(STORE_WAIT, read).await.is_ok() {
            return self.decision();
        }
        tracing::warn!("the archive does not respond; writing without a comparison with it");
        self.observe(|facts| {
            if facts.archive == Archive::Unread {
                facts.archive = Archive::Unreadable("it does not respond".to_owned());
            }
        })
    }

    /// Records the time of the last commit. Returns whether that was after the start.
    pub fn observe_commit(&self, last_commit: CommitTime) -> bool {
        let has_committed = self.lifetime().contains(&last_commit);
        if has_committed {
            self.observe(|facts| facts.directory = Directory::Written);
        }
        has_committed
    }
}

const STORE_WAIT: Duration = Duration::from_secs(2);
/// Clocks that NTP synchronizes differ by much less.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(1);

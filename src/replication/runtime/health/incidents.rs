//! Remembers the failures that a database has survived, so that an operator still learns of them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::health::checks::Problem;

/// The last reopening of a database, the last corruption that was discarded from its log, and
/// whether its deleted file has yet to be saved.
#[derive(Default)]
pub struct Incidents {
    reopening: Mutex<Option<(Instant, String)>>,
    log_discard: Mutex<Option<(Instant, String)>>,
    is_rescue_pending: AtomicBool,
}

impl Incidents {
    /// Starts the warning about a reopening after a failure.
    pub fn record_reopening(&self, cause: String) {
        *self.reopening.lock() = Some((Instant::now(), cause));
    }

    /// Starts the warning about corruption that was discarded from the log.
    pub fn record_log_discard(&self, finding: String) {
        *self.log_discard.lock() = Some((Instant::now(), finding));
    }

    /// Records whether a failed replica keeps its deleted file open until a copy of it fits.
    pub fn set_rescue_pending(&self, is_pending: bool) {
        self.is_rescue_pending.store(is_pending, Ordering::Release);
    }

    /// The problem of a replica whose data exists only in a deleted file.
    pub fn pending_rescue(&self) -> Option<Problem> {
        self.is_rescue_pending.load(Ordering::Acquire).then(|| {
            Problem::critical(
                "The only database file was deleted, and there is no space to save it.",
                "Keep the node running, or the data is lost. Free enough space for the database \
                 and its WAL, and see `wallaby help files`.",
            )
        })
    }

    /// The warning about a corrupt part of the log that was recently discarded.
    pub fn log_discard(&self) -> Option<Problem> {
        let (at, finding) = self.log_discard.lock().clone()?;
        (at.elapsed() < SHOWN_FOR).then(|| {
            Problem::warning(
                format!("A corrupt part of the Raft log was discarded: {finding}."),
                "The database is intact. Check the disk. This warning ends after 25 seconds.",
            )
        })
    }

    /// The warning about a recent reopening.
    pub fn reopening(&self) -> Option<Problem> {
        let (at, cause) = self.reopening.lock().clone()?;
        (at.elapsed() < SHOWN_FOR).then(|| {
            Problem::warning(
                format!("The database was reopened after a failure: {cause}."),
                "Check the node's log and its disk. This warning ends after 25 seconds.",
            )
        })
    }
}

/// With the longest pause before a reopening, a node is healthy within a minute of a fault's end.
const SHOWN_FOR: Duration = Duration::from_secs(25);

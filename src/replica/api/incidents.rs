//! Remembers the failures that the process has survived, so that an operator still learns of them.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::checks::Problem;

/// The last reopening and the first panic.
#[derive(Default)]
pub(crate) struct Incidents {
    reopening: Mutex<Option<(Instant, String)>>,
    panic: Mutex<Option<String>>,
}

impl Incidents {
    pub(crate) fn record_reopening(&self, cause: String) {
        *self.reopening.lock() = Some((Instant::now(), cause));
    }

    pub(crate) fn record_panic(&self, cause: String) {
        self.panic.lock().get_or_insert(cause);
    }

    /// The warning about a recent reopening.
    pub(crate) fn reopening(&self) -> Option<Problem> {
        let (at, cause) = self.reopening.lock().clone()?;
        (at.elapsed() < REOPENING_SHOWN).then(|| {
            Problem::warning(
                format!("The database was reopened after a failure: {cause}."),
                "Check the node's log and its disk. This warning ends after 10 minutes.",
            )
        })
    }

    /// The warning about a panic. It lasts, because reopening restarts only the replica's threads.
    pub(crate) fn panic(&self) -> Option<Problem> {
        let cause = self.panic.lock().clone()?;
        Some(Problem::warning(
            format!("A background job may have stopped, because {cause}."),
            "Restart the node, and report this bug with the backtrace in the node's log.",
        ))
    }
}

const REOPENING_SHOWN: Duration = Duration::from_secs(600);

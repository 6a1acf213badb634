//! Remembers the failures that a database has survived, so that an operator still learns of them.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::checks::Problem;

/// The last reopening of a database.
#[derive(Default)]
pub(crate) struct Incidents {
    reopening: Mutex<Option<(Instant, String)>>,
}

impl Incidents {
    pub(crate) fn record_reopening(&self, cause: String) {
        *self.reopening.lock() = Some((Instant::now(), cause));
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
}

const REOPENING_SHOWN: Duration = Duration::from_secs(600);

//! The schedule of a periodic check of an object store, which bills every request.

use std::time::{Duration, Instant};

use wallaby_replica::Database;

/// Runs a check at a short interval while the database changes. Otherwise the interval doubles with
/// each check, up to a limit. The next commit restores the short interval at once.
pub(crate) struct IdleBackoff {
    busy_interval: Duration,
    idle_interval_max: Duration,
    interval: Duration,
    /// When the last check ended, and the index of the last commit before it.
    last: Option<(Instant, Option<u64>)>,
    /// The index of the last commit when `is_due` was last called.
    commit: Option<u64>,
}

impl IdleBackoff {
    /// A schedule whose first check is due now.
    pub(crate) const fn new(busy_interval: Duration, idle_interval_max: Duration) -> Self {
        Self {
            busy_interval,
            idle_interval_max,
            interval: busy_interval,
            last: None,
            commit: None,
        }
    }

    /// Whether the check must run now. It stays due until [`Self::finish`] is called.
    pub(crate) fn is_due(&mut self, database: &Database) -> bool {
        let applied = database.archiving().applied_state().ok();
        self.commit = applied
            .and_then(|applied| applied.data)
            .map(|commit| commit.index);
        self.last.is_none_or(|(at, commit)| {
            let is_idle = commit == self.commit;
            at.elapsed()
                >= if is_idle {
                    self.interval
                } else {
                    self.busy_interval
                }
        })
    }

    /// Records a check. One that found a problem keeps the short interval, so that an operator sees
    /// the effect of a remedy.
    pub(crate) fn finish(&mut self, is_healthy: bool) {
        let previous = self.last.replace((Instant::now(), self.commit));
        self.interval = if is_healthy && previous.is_some_and(|(_, commit)| commit == self.commit) {
            (self.interval * 2).min(self.idle_interval_max)
        } else {
            self.busy_interval
        };
    }

    /// Makes the check due now.
    pub(crate) const fn reset(&mut self) {
        self.last = None;
    }
}

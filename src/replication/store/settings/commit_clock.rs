//! Commit timestamps.
//!
//! A commit carries the leader's wall-clock time. Small differences between the clocks of
//! successive leaders are absorbed, so timestamps normally never decrease. If the previous commit
//! lies far in the future, the current clock wins: otherwise one wrong timestamp would freeze all
//! later ones. The last timestamp is persisted with the [settings](crate::settings).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use wallaby_wal::CommitTime;

/// The timestamp of the last applied commit.
#[derive(Debug, Default)]
pub struct CommitClock {
    last_us: AtomicU64,
}

impl CommitClock {
    /// Records the timestamp of the next commit in log order.
    pub fn observe(&self, time: CommitTime) {
        let update = |last_us| Some(successor(last_us, time.0));
        // The closure always returns a value, so the update cannot fail.
        let _ = self
            .last_us
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, update);
    }

    /// The timestamp of the last commit.
    pub fn last(&self) -> CommitTime {
        CommitTime(self.last_us.load(Ordering::Acquire))
    }

    /// The timestamp for a commit that is about to be proposed.
    pub fn now(&self) -> CommitTime {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let now_us = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
        CommitTime(successor(self.last().0, now_us))
    }

    /// Whether the last commit is further ahead of this node's clock than normal skew explains.
    pub fn is_skewed(&self) -> bool {
        self.last() > self.now()
    }
}

fn successor(last_us: u64, time_us: u64) -> u64 {
    if last_us.saturating_sub(time_us) > SKEW_MAX_US {
        time_us
    } else {
        time_us.max(last_us)
    }
}

/// Clocks that NTP synchronizes differ by much less.
const SKEW_MAX_US: u64 = 10_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_skew_is_absorbed() {
        let clock = CommitClock::default();
        let ahead = CommitTime(SKEW_MAX_US + 5);
        clock.observe(ahead);
        clock.observe(CommitTime(5));
        assert_eq!(clock.last(), ahead);
    }

    #[test]
    fn timestamps_recover_after_a_commit_in_the_future() {
        let clock = CommitClock::default();
        let ahead = CommitTime(clock.now().0 + 3_600_000_000);
        clock.observe(ahead);
        assert!(clock.is_skewed());
        clock.observe(clock.now());
        assert!(clock.last() < ahead && !clock.is_skewed());
    }
}

//! Judges from the durations of small syncs whether a disk is slow.

use std::time::{Duration, Instant};

/// The recent latency of a disk's syncs.
///
/// Slow syncs add to a score, and fast ones subtract from it. The disk counts as slow from when the
/// score is full until it is empty, so that a single sync never changes the verdict.
#[derive(Clone, Copy, Debug, Default)]
pub struct SyncLatency {
    latest: Duration,
    measured_at: Option<Instant>,
    score: Duration,
    is_slow: bool,
}

impl SyncLatency {
    /// A sync that takes this long is slow. A rotating disk needs about a tenth of it.
    pub const SLOW: Duration = Duration::from_millis(200);

    pub(crate) fn record(&mut self, started: Instant, took: Duration) {
        // Concurrent syncs wait for the same cause, which must count only once.
        if self.measured_at > Some(started) {
            return;
        }
        self.latest = took;
        self.measured_at = Some(started + took);
        self.score = if took >= Self::SLOW {
            SCORE_MAX.min(self.score + took.min(STEP_MAX))
        } else {
            self.score.saturating_sub(STEP_MAX)
        };
        self.is_slow = self.score == SCORE_MAX || (self.is_slow && self.is_suspect());
    }

    /// The duration of the latest sync, or zero before the first.
    #[must_use]
    pub fn latest(self) -> Duration {
        self.latest
    }

    /// The time since the latest sync ended, or zero before the first.
    #[must_use]
    pub fn age(self) -> Duration {
        self.measured_at.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Whether a recent sync was slow.
    #[must_use]
    pub fn is_suspect(self) -> bool {
        !self.score.is_zero()
    }

    /// Whether most syncs have been slow for several seconds.
    #[must_use]
    pub fn is_slow(self) -> bool {
        self.is_slow
    }
}

const SCORE_MAX: Duration = Duration::from_secs(3);
const STEP_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_needs_several_successive_syncs() {
        let mut latency = SyncLatency::default();
        let mut now = Instant::now();
        let verdicts = [9000, 1, 1000, 1000, 1000, 1, 1, 1].map(|took_ms| {
            let took = Duration::from_millis(took_ms);
            for _database in 0..10 {
                latency.record(now, took);
            }
            now += took;
            u8::from(latency.is_slow())
        });
        assert_eq!(verdicts, [0, 0, 0, 0, 1, 1, 1, 0]);
    }
}

//! An adaptive group-commit delay: decides whether the next batch waits for more writes.
//!
//! Clients that write again as soon as they get a response tend to split into cohorts that take
//! turns. On a fast network, the others queue while one cohort's batch is in flight, so every write
//! waits for several round trips and the cluster commits several batches instead of one. Delaying a
//! batch until the previous cohort has returned merges the cohorts.
//!
//! The leader cannot know which clients will return, so it tries a delay and measures the result. A
//! delay was worthwhile in either of these cases:
//!
//! - Some writes arrived during the delay and few arrived while the batch was in flight, so the
//!   batch included nearly all clients.
//! - The time saved clearly exceeds the time lost. Each queued write loses the length of the delay,
//!   and each write that arrives during it saves one batch latency. Independent clients break even,
//!   hence the margin.
//!
//! After a delay that was not worthwhile, attempts back off exponentially.
//!
//! A batch that is late although others are fast has waited for the CPU, not for the network or the
//! disk. More batches would only add to that, so the next one then neither overlaps it nor goes
//! without a delay.

use std::time::Duration;

/// Statistics of recent batches, from which the next delay is chosen.
#[derive(Debug, Default)]
pub(crate) struct GroupCommitDelay {
    /// Writes completed or queued when the last batch ended: the size of the next batch if every
    /// client writes again.
    expected: usize,
    /// Duration of the last batch, from its start to its results.
    latency: Duration,
    /// Number of writes that the current delay waits for; 0 if there is no delay.
    target: usize,
    /// The outcome of delaying the batch in flight, if it was delayed.
    delayed: Option<DelayOutcome>,
    /// Number of delays to skip before the next attempt.
    skip: u32,
    /// The initial value of `skip` in the last backoff.
    last_skip: u32,
    /// The lowest latency in the current window of batches, and in the one before.
    fastest: [Option<Duration>; 2],
    /// The number of batches in the current window.
    measured: u32,
}

impl GroupCommitDelay {
    /// Records that a batch of `completed` writes ended after `latency`, with `waiting` writes
    /// queued behind it.
    pub(crate) fn record_batch(&mut self, completed: usize, waiting: usize, latency: Duration) {
        self.expected = completed + waiting;
        self.latency = latency;
        if let Some(delayed) = self.delayed.take() {
            let is_worthwhile = match delayed {
                DelayOutcome::Gain => true,
                DelayOutcome::Loss => waiting * LATE_ONE_IN <= completed,
                DelayOutcome::NoArrivals => false,
            };
            // A single result may be chance, so the backoff changes gradually in both directions.
            self.last_skip = if is_worthwhile {
                self.last_skip / 2
            } else {
                (self.last_skip * 2).clamp(1, SKIP_MAX)
            };
            self.skip = self.last_skip;
        }
    }

    /// Records the latency of a batch that has waited for the quorum with a commit of its own.
    pub(crate) fn record_commit(&mut self, latency: Duration) {
        self.measured = (self.measured + 1) % WINDOW_BATCHES;
        if self.measured == 0 {
            self.fastest = [None, self.fastest[0]];
        }
        self.fastest[0] = Some(self.fastest[0].map_or(latency, |it| it.min(latency)));
    }

    /// How long the next batch fills while a commit is pending.
    pub(crate) fn overlap_after(&self) -> Duration {
        if self.has_fast_quorum() {
            LATE_INTERVAL
        } else {
            BATCH_INTERVAL
        }
    }

    fn has_fast_quorum(&self) -> bool {
        self.fastest.iter().flatten().any(|it| *it < BATCH_INTERVAL)
    }

    /// Returns the maximum delay for the next batch, given `waiting` queued writes, or `None` for
    /// no delay. Call once per batch, and call [`Self::record_delay`] after a delay.
    pub(crate) fn begin(&mut self, waiting: usize) -> Option<Duration> {
        if waiting >= self.expected {
            return None;
        }
        let is_cpu_busy = self.has_fast_quorum() && self.latency > BATCH_INTERVAL;
        if self.skip > 0 && !is_cpu_busy {
            self.skip -= 1;
            return None;
        }
        self.target = self.expected;
        Some((self.latency * DELAY_LATENCIES_MAX).min(DELAY_MAX))
    }

    /// Whether a delay is active and `waiting` writes are fewer than its target.
    pub(crate) fn is_incomplete(&self, waiting: usize) -> bool {
        waiting < self.target
    }

    /// Whether a delay is active and `waiting` writes reach its target.
    pub(crate) fn is_complete(&self, waiting: usize) -> bool {
        self.target > 0 && waiting >= self.target
    }

    /// Ends a delay of length `delayed`. `waiting` writes were queued before it, and `arrived`
    /// writes joined during it.
    pub(crate) fn record_delay(&mut self, waiting: usize, arrived: usize, delayed: Duration) {
        self.target = 0;
        let total = |each: Duration, count: usize| each.as_nanos() * count as u128;
        let saved = total(self.latency, arrived);
        let cost = total(delayed, waiting);
        self.delayed = Some(match arrived {
            0 => DelayOutcome::NoArrivals,
            _ if saved * 2 >= cost * 3 => DelayOutcome::Gain,
            _ => DelayOutcome::Loss,
        });
    }
}

/// The outcome of a delay, as far as it is known before the batch runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum DelayOutcome {
    /// The new writes saved clearly more time than the queued writes lost.
    Gain,
    /// Some writes arrived. The delay was still worthwhile if the batch includes nearly all
    /// clients.
    Loss,
    /// No write arrived.
    NoArrivals,
}

/// The least time between a pending commit and the next batch.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);
/// The same, if commits can be faster than that.
const LATE_INTERVAL: Duration = Duration::from_millis(50);
const WINDOW_BATCHES: u32 = 64;
/// Maximum delay as a multiple of the last batch latency. Clients connected to another node need
/// more than one latency to return.
const DELAY_LATENCIES_MAX: u32 = 2;
/// A batch included nearly all clients if at most one write arrives in flight per this many writes
/// in the batch. For independent clients the ratio is at least one in three: the batch collected
/// its writes over at most three latencies, and the late writes arrived in one.
const LATE_ONE_IN: usize = 4;
/// A batch may take seconds, but the next one waits only as long as nearby clients need to return.
const DELAY_MAX: Duration = Duration::from_millis(5);
/// Maximum number of delays skipped between two attempts.
const SKIP_MAX: u32 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    const LATENCY: Duration = Duration::from_millis(1);
    const SOON: Duration = Duration::from_micros(200);

    /// The state after a batch of `completed` writes, with `waiting` writes queued.
    fn after(completed: usize, waiting: usize) -> GroupCommitDelay {
        let mut delay = GroupCommitDelay::default();
        delay.record_batch(completed, waiting, LATENCY);
        delay
    }

    #[test]
    fn single_client_is_never_delayed() {
        let mut delay = GroupCommitDelay::default();
        assert_eq!(delay.begin(1), None, "the first batch is never delayed");
        delay.record_batch(1, 0, LATENCY);
        assert_eq!(delay.begin(1), None);
    }

    #[test]
    fn batch_waits_for_all_expected_writes() {
        let mut delay = after(32, 32);
        assert!(
            !delay.is_incomplete(32) && !delay.is_complete(64),
            "no delay has started"
        );
        assert_eq!(delay.begin(32), Some(2 * LATENCY));
        assert!(delay.is_incomplete(63) && !delay.is_complete(63));
        assert!(!delay.is_incomplete(64) && delay.is_complete(64));
        delay.record_delay(32, 32, SOON);
        assert!(
            !delay.is_incomplete(0) && !delay.is_complete(64),
            "the delay has ended"
        );
        delay.record_batch(64, 0, LATENCY);
        assert_eq!(
            delay.begin(1),
            Some(2 * LATENCY),
            "the last delay was worthwhile"
        );
        assert_eq!(delay.begin(64), None, "the batch is already complete");
    }

    /// Counts the batches that run without a delay before the next delayed one.
    fn skip(delay: &mut GroupCommitDelay) -> usize {
        (0..).take_while(|_| delay.begin(5).is_none()).count()
    }

    #[test]
    fn unprofitable_delays_back_off_exponentially() {
        let mut delay = after(5, 5);
        let mut skips = Vec::new();
        for _ in 0..9 {
            skips.push(skip(&mut delay));
            delay.record_delay(5, 5, LATENCY);
            delay.record_batch(10, 5, LATENCY);
        }
        assert_eq!(skips, [0, 1, 2, 4, 8, 16, 32, 64, 64]);
        let mut skips = Vec::new();
        for _ in 0..9 {
            skips.push(skip(&mut delay));
            delay.record_delay(5, 5, SOON);
            delay.record_batch(10, 5, LATENCY);
        }
        assert_eq!(
            skips,
            [64, 32, 16, 8, 4, 2, 1, 0, 0],
            "successful delays end the backoff"
        );
    }

    #[test]
    fn delay_without_arrivals_is_not_repeated() {
        let mut delay = after(1, 1);
        assert!(delay.begin(1).is_some());
        delay.record_delay(1, 0, 2 * LATENCY);
        delay.record_batch(1, 0, LATENCY);
        delay.record_batch(1, 1, LATENCY);
        assert_eq!(delay.begin(1), None);
    }

    #[test]
    fn long_delay_is_kept_if_batch_is_complete() {
        let mut delay = after(5, 5);
        for _ in 0..3 {
            assert_eq!(skip(&mut delay), 0);
            delay.record_delay(5, 5, 2 * LATENCY);
            delay.record_batch(10, 2, LATENCY);
        }
    }

    #[test]
    fn batches_overlap_only_while_every_commit_is_slow() {
        let mut delay = after(1, 0);
        assert_eq!(
            delay.overlap_after(),
            BATCH_INTERVAL,
            "nothing has committed"
        );
        delay.record_commit(LATENCY);
        (0..WINDOW_BATCHES).for_each(|_| delay.record_commit(30 * LATENCY));
        assert_eq!(delay.overlap_after(), LATE_INTERVAL);
        (0..WINDOW_BATCHES).for_each(|_| delay.record_commit(30 * LATENCY));
        assert_eq!(delay.overlap_after(), BATCH_INTERVAL);
    }

    #[test]
    fn delay_is_capped_after_slow_batch() {
        let mut delay = GroupCommitDelay::default();
        delay.record_batch(2, 0, Duration::from_secs(20));
        assert_eq!(delay.begin(1), Some(DELAY_MAX));
    }
}

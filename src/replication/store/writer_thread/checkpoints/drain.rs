//! Decides when new long queries and read transactions wait, so that overlapping ones cannot make
//! the WAL grow for ever.
//!
//! If a reader outlasts a drain, the next drain waits until the WAL has doubled, and may last twice
//! as long. It also waits until the transactions and cursors that outlasted the first have ended.
//! If an idle client or another process holds the WAL, a drain gives up early.

use std::time::{Duration, Instant};

use wallaby_sql::WalBlockers;

/// The drains since the WAL could last restart.
#[derive(Default)]
pub(super) struct Drain {
    /// The end of the running drain.
    until: Option<Instant>,
    /// Since when that drain has had no reader to wait for.
    drained_at: Option<Instant>,
    failures: u32,
    /// The time and the size of the WAL before which no other drain starts.
    retry: Option<(Instant, u64)>,
    /// When the last drain gave up.
    failed_at: Option<Instant>,
}

impl Drain {
    pub(super) const fn until(&self) -> Option<Instant> {
        self.until
    }

    pub(super) const fn is_running(&self) -> bool {
        self.until.is_some()
    }

    /// Whether only short queries remain.
    pub(super) const fn is_drained(&self) -> bool {
        self.drained_at.is_some()
    }

    /// Starts or continues a drain, because readers keep a long WAL of `wal_bytes` from restarting.
    /// The checkpoint last advanced at `progressed_at`.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        blockers: WalBlockers,
        wal_bytes: u64,
        progressed_at: Option<Instant>,
    ) {
        let is_early = |(at, bytes)| now < at || wal_bytes < bytes;
        let is_hopeless = |since| self.failed_at.is_some_and(|at| since <= at);
        if self.retry.is_some_and(is_early) || blockers.held_since.is_some_and(is_hopeless) {
            return;
        }
        let duration = FIRST_DURATION * 2_u32.pow(self.failures.min(DOUBLINGS_MAX));
        let until = *self.until.get_or_insert(now + duration);
        (self.retry, self.failed_at) = (None, None);
        let is_drained = !blockers.has_long_query && blockers.held_since.is_none();
        self.drained_at = is_drained.then(|| self.drained_at.unwrap_or(now));
        let stalled_at = self.drained_at.and(self.drained_at.max(progressed_at));
        let is_abandoned = |since| now >= since + duration / IDLE_DIVISOR;
        if now >= until
            || stalled_at.is_some_and(|at| now >= at + STALL_MAX)
            || blockers.idle_since.is_some_and(is_abandoned)
        {
            // Queries get at least as much time without a drain.
            let spent = duration.saturating_sub(until.saturating_duration_since(now));
            let is_outlasted = self.drained_at.is_none();
            let growth_bytes = if is_outlasted {
                wal_bytes
            } else {
                wal_bytes.min(RETRY_BYTES_MAX)
            };
            *self = Self {
                failures: self.failures + u32::from(is_outlasted),
                retry: Some((now + spent, wal_bytes + growth_bytes)),
                failed_at: Some(now),
                ..Self::default()
            };
        }
    }
}

/// A query with the default timeout waits no longer anyway.
const FIRST_DURATION: Duration = Duration::from_secs(10);
/// A drain gives up on a client that has been idle for this fraction of its duration.
const IDLE_DIVISOR: u32 = 4;
const RETRY_BYTES_MAX: u64 = 64 << 20;
const DOUBLINGS_MAX: u32 = 8;
/// A checkpoint that stays blocked for this long without a long reader has another cause.
const STALL_MAX: Duration = Duration::from_millis(700);

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a WAL that grows by 1 MiB per second, beside a transaction that lasts for
    /// `lifetime` seconds, pauses for `pause` seconds after each request, and is then replaced
    /// unless a drain is running. Returns the seconds of draining, and whether that succeeded.
    fn simulate(lifetime: u64, pause: u64) -> (u64, bool) {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let (mut drain, mut waited) = (Drain::default(), 0);
        for now in 64..1024 {
            let age = now % lifetime;
            if age == 0 && drain.is_running() {
                return (waited, true);
            }
            let blockers = WalBlockers {
                has_long_query: false,
                held_since: Some(at(now - age)),
                idle_since: Some(at(now - age % pause)),
            };
            drain.advance(at(now), blockers, now << 20, None);
            waited += u64::from(drain.is_running());
        }
        (waited, false)
    }

    #[test]
    fn long_transaction_delays_others_at_most_once() {
        assert_eq!(simulate(u64::MAX, u64::MAX), (0, false));
        assert_eq!(simulate(u64::MAX, 64), (3, false));
        assert_eq!(simulate(u64::MAX, 1), (10, false));
    }

    #[test]
    fn drain_outlasts_transactions_that_pause() {
        for lifetime in 1..10 {
            assert!(simulate(lifetime, 1).1, "{lifetime}");
            assert!(simulate(lifetime, lifetime).1, "{lifetime}");
        }
    }
}

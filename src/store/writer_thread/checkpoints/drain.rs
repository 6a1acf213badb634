//! Decides when new long queries wait, so that overlapping ones cannot make the WAL grow for ever.
//!
//! If one query outlasts a drain, the next drain waits until the WAL has doubled, and may last
//! twice as long. If a transaction or another process holds the WAL, a drain gives up early.

use std::time::{Duration, Instant};

use sql::Readers;

/// The drains since the WAL could last restart.
#[derive(Default)]
pub(super) struct Drain {
    /// The end of the running drain.
    until: Option<Instant>,
    /// Since when that drain has had no long query to wait for.
    drained_at: Option<Instant>,
    failures: u32,
    /// The time and the size of the WAL before which no other drain starts.
    retry: Option<(Instant, u64)>,
}

impl Drain {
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
        readers: &Readers,
        wal_bytes: u64,
        progressed_at: Option<Instant>,
    ) {
        let now = Instant::now();
        let duration = FIRST_DURATION * 2_u32.pow(self.failures.min(DOUBLINGS_MAX));
        let Some(until) = self.until else {
            if self
                .retry
                .is_none_or(|(at, bytes)| now >= at && wal_bytes >= bytes)
            {
                self.until = Some(now + duration);
                readers.drain(self.until);
            }
            return;
        };
        self.drained_at = readers.is_drained().then(|| self.drained_at.unwrap_or(now));
        let stalled_at = self.drained_at.and(self.drained_at.max(progressed_at));
        if now >= until || stalled_at.is_some_and(|at| now >= at + STALL_MAX) {
            // Queries get at least as much time without a drain.
            let spent = duration.saturating_sub(until.saturating_duration_since(now));
            readers.drain(None);
            let is_outlasted = self.drained_at.is_none();
            let growth_bytes = if is_outlasted {
                wal_bytes
            } else {
                wal_bytes.min(RETRY_BYTES_MAX)
            };
            *self = Self {
                failures: self.failures + u32::from(is_outlasted),
                retry: Some((now + spent, wal_bytes + growth_bytes)),
                ..Self::default()
            };
        }
    }

    /// Ends any drain, because the WAL can restart.
    pub(super) fn finish(&mut self, readers: &Readers) {
        if std::mem::take(self).is_running() {
            readers.drain(None);
        }
    }
}

/// A query with the default timeout waits no longer anyway.
const FIRST_DURATION: Duration = Duration::from_secs(10);
const RETRY_BYTES_MAX: u64 = 64 << 20;
const DOUBLINGS_MAX: u32 = 8;
/// A checkpoint that stays blocked for this long without a long query has another cause.
const STALL_MAX: Duration = Duration::from_millis(700);

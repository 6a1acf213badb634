//! The timers of a replica's periodic work with a fixed period.
//!
//! A timer fires at the multiples of its period since one common origin, and every period is a
//! multiple of the shortest. Work that is due at the same time therefore shares one wake-up.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// A kind of periodic work.
#[derive(Clone, Copy, Debug)]
pub enum Timer {
    /// Reconnects to the members. Each attempt to reach a stopped node costs a few packets.
    Connections,
    /// Looks for foreign keys without a parent table.
    DanglingKeys,
    /// Measures the free disk space.
    DiskSpace,
    /// Tests the certificates with a new connection to each member.
    Handshakes,
    /// Samples the health checks, and logs the peers that do not respond.
    Health,
    /// Compares the end of the log with what this node has acknowledged, after a start.
    LogTail,
    /// Checks that this node is still a member.
    Membership,
    /// Polls the other members for their progress and health.
    Progress,
    /// Purges the log, since a node that needed it may have left or caught up.
    Purge,
    /// Looks for the voter that can perform a pending restore.
    Restore,
    /// Deletes the spool of an abandoned snapshot transfer.
    Spools,
    /// Enforces the limits of interactive transactions.
    Transactions,
}

impl Timer {
    /// The time between two firings.
    pub const fn period(self) -> Duration {
        Duration::from_millis(match self {
            Self::Transactions => 100,
            Self::DiskSpace | Self::LogTail | Self::Restore => 200,
            Self::Connections | Self::Membership => 500,
            Self::Health => 1000,
            Self::DanglingKeys | Self::Progress => 2000,
            Self::Handshakes => 4000,
            Self::Purge => 5000,
            Self::Spools => 60_000,
        })
    }

    /// Waits until the timer fires next. That is at most one period from now, and may be at once.
    pub async fn wait(self) {
        wait_for_multiple(self.period()).await;
    }
}

/// Like [`Timer::wait`], for a period that is configured.
pub async fn wait_for_multiple(period: Duration) {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let origin = *ORIGIN;
    let period_ms = period.as_millis().max(1);
    let due_ms = (origin.elapsed().as_millis() / period_ms + 1) * period_ms;
    let due = origin + Duration::from_millis(u64::try_from(due_ms).unwrap_or(u64::MAX));
    tokio::time::sleep_until(due.into()).await;
}

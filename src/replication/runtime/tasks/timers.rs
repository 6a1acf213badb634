//! The timers of a replica's periodic work with a fixed period.
//!
//! A timer fires at the multiples of its period since one common origin, and every period is a
//! multiple of the shortest. Work that is due at the same time therefore shares one wake-up.
//!
//! A host has thousands of named replicas, so it slows or stops their timers through [`Timers`].

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tokio::sync::watch;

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
    /// Checks that the schema is readable.
    SchemaRead,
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
            Self::Health | Self::SchemaRead => 1000,
            Self::DanglingKeys | Self::Progress => 2000,
            Self::Handshakes => 4000,
            Self::Purge => 5000,
            Self::Spools => 60_000,
        })
    }

    /// The period under [`Polling::Slow`]. Only work that needs another thread or node is put off.
    const fn slow_period(self) -> Duration {
        match self {
            Self::SchemaRead => Duration::from_secs(3),
            Self::DanglingKeys | Self::DiskSpace => Duration::from_secs(10),
            Self::Progress => Duration::from_secs(30),
            _ => self.period(),
        }
    }

    /// Waits until the timer fires next. That is at most one period from now, and may be at once.
    pub async fn wait(self) {
        wait_for_multiple(self.period()).await;
    }
}

/// How often the timers of a replica fire.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Polling {
    /// The replica is the default one, has just opened, or has a problem.
    #[default]
    Full,
    /// The replica is in use.
    Slow,
    /// The replica is idle. Each timer that is running fires once more.
    Off,
}

/// The timers of one replica. Clones share their state.
#[derive(Clone, Default)]
pub struct Timers(watch::Sender<Polling>);

impl Timers {
    /// How often the timers fire.
    pub fn polling(&self) -> Polling {
        *self.0.borrow()
    }

    /// Sets how often the timers fire.
    pub fn set_polling(&self, polling: Polling) {
        self.0
            .send_if_modified(|known| std::mem::replace(known, polling) != polling);
    }

    /// Waits for as long as the replica is idle.
    pub async fn wait_active(&self) {
        drop(
            self.0
                .subscribe()
                .wait_for(|polling| *polling != Polling::Off)
                .await,
        );
    }

    /// Waits until `timer` fires next for this replica.
    pub async fn wait(&self, timer: Timer) {
        self.wait_active().await;
        let mut polling = self.0.subscribe();
        let full = polling.wait_for(|polling| *polling == Polling::Full);
        // The slow timers of many replicas are not aligned, because they would stall the runtime.
        if timer.slow_period() == timer.period()
            || tokio::time::timeout(timer.slow_period(), full)
                .await
                .is_ok()
        {
            timer.wait().await;
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn idle_replica_is_polled_only_once_it_is_used() {
        let timer = Timer::Transactions;
        let timers = Timers::default();
        timers.set_polling(Polling::Off);
        let mut waiting = std::pin::pin!(timers.wait(timer));
        assert!(
            tokio::time::timeout(timer.period() * 3, &mut waiting)
                .await
                .is_err()
        );
        timers.set_polling(Polling::Slow);
        waiting.await;
    }
}

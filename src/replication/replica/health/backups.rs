//! The backups in progress, and the check `backup`: whether another could be taken now.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use wallaby_runtime::health::checks::Problem;
use wallaby_runtime::memory::pool::{Pool, RevocablePermit, Share};

/// The backups of one database on this node.
pub(crate) struct Backups {
    permits: Share,
    /// The holders of tokens have a share of their own, so that they cannot block an operator.
    token_permits: Share,
    /// Since when every sample has found all permits taken.
    exhausted_since: Mutex<Option<Instant>>,
    /// When and why the node last gave up a backup, unless one has completed since.
    failure: Mutex<Option<(Instant, String)>>,
}

impl Backups {
    pub(crate) fn new(pool: &Pool) -> Self {
        Self {
            permits: pool.share(),
            token_permits: pool.share(),
            exhausted_since: Mutex::default(),
            failure: Mutex::default(),
        }
    }

    /// Returns the slot for a backup. A database without one waits for up to `timeout`.
    pub(crate) async fn begin(
        &self,
        has_token: bool,
        timeout: Duration,
    ) -> Option<RevocablePermit> {
        let permits = if has_token {
            &self.token_permits
        } else {
            &self.permits
        };
        tokio::time::timeout(timeout, permits.take_revocable())
            .await
            .ok()?
    }

    pub(crate) fn record_success(&self) {
        *self.failure.lock() = None;
    }

    pub(crate) fn record_failure(&self, cause: String) {
        *self.failure.lock() = Some((Instant::now(), cause));
    }

    /// Returns the current problem. Only a database that holds permits reports their lack, so that
    /// the status names the cause.
    pub(super) fn sample(&self) -> Option<Problem> {
        let running = self.permits.used();
        let is_exhausted = running > 0 && running >= self.permits.limit();
        let mut since = self.exhausted_since.lock();
        *since = is_exhausted.then(|| since.unwrap_or_else(Instant::now));
        if since.is_some_and(|since| since.elapsed() >= EXHAUSTED_TIME_MAX) {
            return Some(Problem::critical(
                format!("Further backups are rejected while {running} are in progress."),
                "Wait for those downloads, or stop their clients.",
            ));
        }
        let (at, cause) = self.failure.lock().clone()?;
        (at.elapsed() < FAILURE_SHOWN_FOR).then(|| {
            Problem::critical(
                format!("The last backup has failed: {cause}."),
                "Take another backup. This problem ends with that, or after 25 seconds.",
            )
        })
    }
}

const EXHAUSTED_TIME_MAX: Duration = Duration::from_secs(5);
const FAILURE_SHOWN_FOR: Duration = Duration::from_secs(25);

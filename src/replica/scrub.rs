//! The scrub: a rate-limited background read that verifies the Raft log and the main database file.
//!
//! It detects corruption in rarely read pages while other nodes still have intact copies.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use consensus::membership::Membership;
use pages::{PageCheck, ScrubProgress};
use raft_log::log::Log;
use runtime::blocking::blocking;
use runtime::config::DatabaseConfig;
use runtime::environment::Environment;
use runtime::health::Health;
use store::applied_state::AppliedStateTracker;
use store::open::Store;
use store::repair::{Repairs, ScrubState};

/// Verifies the files of one replica.
pub(crate) struct Scrubber {
    options: Arc<DatabaseConfig>,
    health: Arc<Health>,
    log: Log,
    applied_state: Arc<AppliedStateTracker>,
    repairs: Arc<Repairs>,
    membership: Arc<Membership>,
}

impl Scrubber {
    pub(crate) fn new(env: &Environment, store: &Store, membership: &Arc<Membership>) -> Arc<Self> {
        Arc::new(Self {
            options: Arc::clone(&env.options),
            health: Arc::clone(&env.health),
            log: store.log.clone(),
            applied_state: Arc::clone(&store.applied_state),
            repairs: Arc::clone(&store.repairs),
            membership: Arc::clone(membership),
        })
    }

    /// Scrubs both periodically. After an unclean shutdown, which may have lost writes,
    /// the first pass starts immediately.
    pub(crate) async fn run(self: Arc<Self>, was_closed: bool) {
        let rate = self.options.scrub_rate;
        let interval = self.options.scrub_interval;
        if rate == 0 {
            return;
        }
        if was_closed {
            tokio::time::sleep(interval.min(INITIAL_DELAY)).await;
        }
        // The database may not exist yet.
        let mut reached = self.applied_state.watch();
        if reached
            .wait_for(|reached| reached.data.is_some())
            .await
            .is_err()
        {
            return;
        }
        loop {
            let started = Instant::now();
            self.once().await;
            tokio::time::sleep(interval.saturating_sub(started.elapsed()).max(PAUSE_MIN)).await;
        }
    }

    /// Runs one pass, unless scrubbing is disabled.
    pub(crate) async fn once(&self) {
        if let (Some(page_check), rate @ 1..) = (self.repairs.page_check(), self.options.scrub_rate)
        {
            self.pass(page_check, rate).await;
            log_pass(&self.log, rate).await;
            let membership = Arc::clone(&self.membership);
            match blocking(move || membership.repair_identity()).await {
                Ok(()) => {}
                // The running replica does not need the file, and the next pass tries again.
                Err(error) if error.is_disk_full() => {
                    tracing::warn!(%error, "cannot repair the corrupt identity; free disk space");
                }
                Err(error) => {
                    self.health
                        .fail(format!("cannot repair the identity: {error}"));
                }
            }
        }
    }

    /// Verifies every page as fast as the disk allows, even if scrubbing is disabled.
    pub(crate) async fn verify_pages(&self) {
        if let Some(page_check) = self.repairs.page_check() {
            self.pass(page_check, u64::MAX).await;
        }
    }

    async fn pass(&self, page_check: &Arc<PageCheck>, rate: u64) {
        let before = page_check.detected_count();
        let started = Instant::now();
        let slice = u32::try_from(SLICE_BYTES / page_check.page_size().len()).expect("few pages");
        let slice_time = Duration::from_secs_f64(SLICE_BYTES as f64 / rate as f64);
        let mut state = ScrubState {
            at: ScrubProgress { next: 1, pages: 0 },
            completed: self.repairs.scrub_state().completed,
        };
        loop {
            let checker = Arc::clone(page_check);
            let from = state.at.next;
            let started = Instant::now();
            let at = blocking(move || checker.scrub(from, slice)).await;
            state.at = at;
            if at.next > at.pages {
                state.completed = Some(SystemTime::now());
            }
            self.repairs.set_scrub_state(state);
            if at.next > at.pages {
                break;
            }
            tokio::time::sleep(slice_time.saturating_sub(started.elapsed())).await;
        }
        let corrupt = page_check.detected_count() - before;
        tracing::debug!(
            pages = state.at.pages,
            corrupt,
            elapsed = ?started.elapsed(),
            "scrub completed"
        );
    }
}

async fn log_pass(log: &Log, rate: u64) {
    let mut scrub = log.scrub();
    loop {
        let started = Instant::now();
        let step = move || Some((scrub.step(SLICE_BYTES as u64)?, scrub));
        let Some((bytes, rest)) = blocking(step).await else {
            return;
        };
        scrub = rest;
        let time = Duration::from_secs_f64(bytes as f64 / rate as f64);
        tokio::time::sleep(time.saturating_sub(started.elapsed())).await;
    }
}

/// The bytes read in one step, which bounds how long the scrub can delay a reader.
const SLICE_BYTES: usize = 256 << 10;
/// The delay of the first pass after a clean shutdown, so that it does not slow down startup.
const INITIAL_DELAY: Duration = Duration::from_secs(600);
const PAUSE_MIN: Duration = Duration::from_millis(10);

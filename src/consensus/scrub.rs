//! The scrub: a rate-limited background read that verifies the Raft log and the main database file.
//!
//! It detects corruption in rarely read pages while other nodes still have intact copies.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use crate::Cluster;
use pages::{PageCheck, ScrubProgress};
use raft_log::log::Log;
use runtime::blocking::blocking;
use store::repair::ScrubState;

/// Scrubs both periodically. After an unclean shutdown, which may have lost writes,
/// the first pass starts immediately.
pub async fn run(cluster: Arc<Cluster>, was_closed: bool) {
    let rate = cluster.options.scrub_rate;
    let interval = cluster.options.scrub_interval;
    if rate == 0 {
        return;
    }
    if was_closed {
        tokio::time::sleep(interval.min(INITIAL_DELAY)).await;
    }
    // The database may not exist yet.
    let mut reached = cluster.applied_state.watch();
    if reached
        .wait_for(|reached| reached.data.is_some())
        .await
        .is_err()
    {
        return;
    }
    loop {
        let started = Instant::now();
        once(&cluster).await;
        tokio::time::sleep(interval.saturating_sub(started.elapsed()).max(PAUSE_MIN)).await;
    }
}

/// Runs one pass, unless scrubbing is disabled.
pub async fn once(cluster: &Cluster) {
    if let (Some(page_check), rate @ 1..) =
        (cluster.repairs.page_check(), cluster.options.scrub_rate)
    {
        pass(cluster, page_check, rate).await;
        log_pass(&cluster.log, rate).await;
        let membership = Arc::clone(&cluster.membership);
        if let Err(error) = blocking(move || membership.repair_identity()).await {
            cluster
                .health
                .fail(format!("cannot repair the identity: {error}"));
        }
    }
}

/// Verifies every page as fast as the disk allows, even if scrubbing is disabled.
pub async fn verify_pages(cluster: &Cluster) {
    if let Some(page_check) = cluster.repairs.page_check() {
        pass(cluster, page_check, u64::MAX).await;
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

async fn pass(cluster: &Cluster, page_check: &Arc<PageCheck>, rate: u64) {
    let before = page_check.detected_count();
    let started = Instant::now();
    let slice = u32::try_from(SLICE_BYTES / page_check.page_size().len()).expect("few pages");
    let slice_time = Duration::from_secs_f64(SLICE_BYTES as f64 / rate as f64);
    let mut state = ScrubState {
        at: ScrubProgress { next: 1, pages: 0 },
        completed: cluster.repairs.scrub_state().completed,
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
        cluster.repairs.set_scrub_state(state);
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

/// The bytes read in one step, which bounds how long the scrub can delay a reader.
const SLICE_BYTES: usize = 256 << 10;
/// The delay of the first pass after a clean shutdown, so that it does not slow down startup.
const INITIAL_DELAY: Duration = Duration::from_secs(600);
const PAUSE_MIN: Duration = Duration::from_millis(10);

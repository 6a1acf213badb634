//! Removes a corrupt segment from the log of a running replica, and prepares for that at a restart.
//!
//! The last segment has the vote, and cannot be discarded. A replica therefore *seals* it, by
//! starting a new one, if it is corrupt, and if it is large when the replica is idle or closes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::Maintenance;
use super::purge::{NEW_SEGMENT_BYTES, purge_limit};
use consensus::{Cluster, scrub};

/// Purges each segment in which a read or the scrub has found corruption.
pub(crate) async fn run(maintenance: Arc<Maintenance>) {
    let cluster = &maintenance.cluster;
    loop {
        let finding = cluster.log.wait_corrupt_segment().await.finding;
        tracing::warn!(finding, "found corruption in the Raft log");
        discard(&maintenance).await;
        // A closed log lists no segments, and a failed replica has not discarded any.
        if cluster.log.unsealed_bytes() == 0 || cluster.health.failure().is_some() {
            return;
        }
        tracing::warn!("discarded a corrupt part of the Raft log; the database is intact");
        cluster.health.incidents.record_log_discard(finding);
    }
}

async fn discard(maintenance: &Maintenance) {
    let cluster = &maintenance.cluster;
    let found_at = Instant::now();
    let recorded =
        || (cluster.watches.recorded.borrow().as_ref()).map_or(0, |record| record.applied.index);
    let mut is_verified = false;
    let mut stuck_rounds = 0;
    while let Some(segment) = cluster.log.corrupt_segment() {
        if segment.is_last && seal(cluster).await {
            continue;
        }
        // A leader cannot commit an entry that it can neither read nor replace with a snapshot.
        let is_stuck = cluster.raft.is_leader()
            && cluster.applied_state.positions().index() < segment.last_index
            && cluster.transfers.needed().is_none();
        stuck_rounds = if is_stuck { stuck_rounds + 1 } else { 0 };
        if stuck_rounds > STUCK_ROUNDS_MAX {
            let reason = format!("uncommitted entries are corrupt: {}", segment.finding);
            return cluster.health.fail(reason);
        }
        if recorded() < segment.last_index {
            // The health checks report what prevents a checkpoint.
            drop(maintenance.checkpoint().await);
        }
        if !std::mem::replace(&mut is_verified, true) {
            scrub::verify_pages(cluster).await;
        }
        // The segment may have the only intact copy of a corrupt page.
        let is_intact =
            (cluster.repairs.page_check()).is_some_and(|check| check.corrupt_pages().is_empty());
        let upto = segment.last_index.min(recorded());
        if is_intact && (upto <= purge_limit(maintenance) || found_at.elapsed() > READER_GRACE) {
            if let Err(error) = maintenance.force_purge(recorded(), upto).await {
                tracing::debug!(%error, "the corrupt segment was not purged; retrying");
            }
            // An error means that the log has failed, which takes the node out of service.
            drop(cluster.log.wait_deleted().await);
        }
        if cluster.log.corrupt_segment().is_some() {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Seals a large segment if the checkpoint record at index `recorded` covers the whole log.
pub(super) async fn seal_if_idle(cluster: &Cluster, recorded: Option<u64>) {
    let bytes_min = SEALED_BYTES_MIN.max(cluster.options.log_options().segment_bytes / 4);
    if recorded == cluster.log.last().map(|last| last.index)
        && cluster.log.unsealed_bytes() > bytes_min
    {
        seal(cluster).await;
    }
}

/// Seals a large segment while its entries can still be applied, so that the final checkpoint
/// covers them. Entries that arrive later, as the next leader's first one does, may not be.
pub(crate) async fn seal_before_close(cluster: &Cluster) {
    let sealing = async {
        if cluster.log.unsealed_bytes() > SEALED_BYTES_MIN && seal(cluster).await {
            let last = cluster.log.last().map_or(0, |last| last.index);
            let mut applied = cluster.applied_state.watch();
            drop(applied.wait_for(|applied| applied.index() >= last).await);
        }
    };
    drop(timeout(CLOSE_WAIT, sealing).await);
}

/// Returns whether a new segment was started. A failed write latches the log, so it must fit.
async fn seal(cluster: &Cluster) -> bool {
    cluster.disk_space.refresh().await;
    cluster.disk_space.log_free_bytes() >= NEW_SEGMENT_BYTES && cluster.log.seal().await.is_ok()
}

/// Each segment costs a file descriptor and preallocated space.
const SEALED_BYTES_MIN: u64 = 1 << 20;
const CLOSE_WAIT: Duration = Duration::from_millis(250);
/// Lets the followers, the archive and the webhook that are past the corruption finish its segment.
const READER_GRACE: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than a commit takes on slow disks.
const STUCK_ROUNDS_MAX: u32 = 30;

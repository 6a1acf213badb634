//! Removes a corrupt segment from the log of a running replica, and prepares for that at a restart.
//!
//! The last segment has the vote, and cannot be discarded. A replica therefore *seals* it, by
//! starting a new one, if it is corrupt, and if it is large when the replica is idle or closes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::Maintenance;
use super::purge::NEW_SEGMENT_BYTES;
use crate::scrub::Scrubber;

impl Maintenance {
    /// Purges each segment in which a read or the scrub has found corruption.
    pub(crate) async fn discard_corrupt_log(self: Arc<Self>, scrubber: Arc<Scrubber>) {
        loop {
            let finding = self.log.wait_corrupt_segment().await.finding;
            tracing::warn!(finding, "found corruption in the Raft log");
            self.discard(&scrubber).await;
            // A closed log lists no segments, and a failed replica has not discarded any.
            if self.log.unsealed_bytes() == 0 || self.health.failure().is_some() {
                return;
            }
            tracing::warn!("discarded a corrupt part of the Raft log; the database is intact");
            self.health.incidents.record_log_discard(finding);
        }
    }

    async fn discard(&self, scrubber: &Scrubber) {
        let found_at = Instant::now();
        let recorded =
            || (self.watches.recorded.borrow().as_ref()).map_or(0, |record| record.applied.index);
        let mut is_verified = false;
        let mut stuck_rounds = 0;
        while let Some(segment) = self.log.corrupt_segment() {
            if segment.is_last && self.seal().await {
                continue;
            }
            // A leader cannot commit an entry that it can neither read nor replace with a snapshot.
            let is_stuck = self.consensus.raft().is_leader()
                && self.applied_state.positions().index() < segment.last_index
                && self.transfers.needed().is_none();
            stuck_rounds = if is_stuck { stuck_rounds + 1 } else { 0 };
            if stuck_rounds > STUCK_ROUNDS_MAX {
                let reason = format!("uncommitted entries are corrupt: {}", segment.finding);
                return self.health.fail(reason);
            }
            if recorded() < segment.last_index {
                // The health checks report what prevents a checkpoint.
                drop(self.checkpoint().await);
            }
            if !std::mem::replace(&mut is_verified, true) {
                scrubber.verify_pages().await;
            }
            // The segment may have the only intact copy of a corrupt page.
            let is_intact =
                (self.repairs.page_check()).is_some_and(|check| check.corrupt_pages().is_empty());
            let upto = segment.last_index.min(recorded());
            if is_intact && (upto <= self.purge_limit() || found_at.elapsed() > READER_GRACE) {
                if let Err(error) = self.force_purge(recorded(), upto).await {
                    tracing::debug!(%error, "the corrupt segment was not purged; retrying");
                }
                // An error means that the log has failed, which takes the node out of service.
                drop(self.log.wait_deleted().await);
            }
            if self.log.corrupt_segment().is_some() {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Seals a large segment if the checkpoint record at index `recorded` covers the whole log.
    pub(super) async fn seal_if_idle(&self, recorded: Option<u64>) {
        let bytes_min = SEALED_BYTES_MIN.max(self.options.log_options().segment_bytes / 4);
        if recorded == self.log.last().map(|last| last.index)
            && self.log.unsealed_bytes() > bytes_min
        {
            self.seal().await;
        }
    }

    /// Seals a large segment while its entries can still be applied, so that the final checkpoint
    /// covers them. Entries that arrive later, as the next leader's first one does, may not be.
    pub(crate) async fn seal_before_close(&self) {
        let sealing = async {
            if self.log.unsealed_bytes() > SEALED_BYTES_MIN && self.seal().await {
                let last = self.log.last().map_or(0, |last| last.index);
                let mut applied = self.applied_state.watch();
                drop(applied.wait_for(|applied| applied.index() >= last).await);
            }
        };
        drop(timeout(CLOSE_WAIT, sealing).await);
    }

    /// Returns whether a new segment was started. A failed write latches the log, so it must fit.
    async fn seal(&self) -> bool {
        self.disk_space.refresh().await;
        self.disk_space.log_free_bytes() >= NEW_SEGMENT_BYTES && self.log.seal().await.is_ok()
    }
}

/// Each segment costs a file descriptor and preallocated space.
const SEALED_BYTES_MIN: u64 = 1 << 20;
const CLOSE_WAIT: Duration = Duration::from_millis(250);
/// Lets the followers, the archive and the webhook that are past the corruption finish its segment.
const READER_GRACE: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than a commit takes on slow disks.
const STUCK_ROUNDS_MAX: u32 = 30;

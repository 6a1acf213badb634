//! Purges the Raft log below the checkpoint record.
//!
//! A tail of the log is retained, so that lagging followers can catch up without a snapshot
//! transfer. When disk space runs low, the tail and the retention of the change feed are given up
//! first. Entries that a reachable follower or the archive still needs are given up only when they
//! would stop all writes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};

use super::Maintenance;
use crate::feed::retention::RetainedLog;
use wallaby_mutants::Bug;
use wallaby_runtime::tasks::timers::Timer;

impl Maintenance {
    /// Purges after each checkpoint record, and when disk space is needed.
    pub(crate) async fn purge_log(self: Arc<Self>) {
        let mut recorded = self.watches.recorded.clone();
        let requests = &self.disk_space.purge_requests;
        loop {
            let request = requests.take();
            if request.needed_bytes > 0 {
                self.await_checkpoint().await;
                self.disk_space.poll_with(&self.log).await;
            }
            let mut upto = recorded
                .borrow_and_update()
                .as_ref()
                .map(|record| record.applied.index);
            if wallaby_mutants::is(Bug::PurgedBeforeRecord) {
                upto = Some(self.applied_state.positions().index());
            }
            match (upto, self.disk_space.log_excess_bytes(request.needed_bytes)) {
                (None, _) => {}
                (Some(upto), 0) => self.purge_old_entries(upto).await,
                (Some(upto), excess_bytes) => self.purge_for_space(upto, excess_bytes).await,
            }
            drop(request);
            self.seal_if_idle(upto).await;
            tokio::select! {
                biased;
                changed = recorded.changed() => if changed.is_err() { return },
                () = requests.arrived() => {}
                () = self.health.timers.wait(Timer::Purge) => {}
                () = tokio::time::sleep(SNAPSHOT_DELAY),
                    if wallaby_mutants::is(Bug::PurgedBeforeRecord) => {}
            }
        }
    }

    /// Gives a follower time to apply and checkpoint the previous transaction, which frees its
    /// space. The leader has done that before it executed the next one.
    async fn await_checkpoint(&self) {
        let started = Instant::now();
        let is_busy = || {
            let last = self.log.last().map_or(0, |last| last.index);
            let wal_bytes = self.watches.db_stats.borrow().wal_bytes;
            let is_wal_long = wal_bytes >= self.disk_space.limits().wal_bytes_max;
            let is_blocked = self.watches.blocked.borrow().is_some();
            self.applied_state.positions().index() < last || (is_wal_long && !is_blocked)
        };
        while !self.consensus.raft().is_leader() && is_busy() && started.elapsed() < CHECKPOINT_WAIT
        {
            tokio::time::sleep(CHECKPOINT_WAIT / 100).await;
        }
    }

    /// The highest index that can be purged if the tail and the change feed may each take
    /// `bytes_max`. A restart needs no entry below the checkpoint record at index `recorded`.
    fn purgeable(&self, recorded: u64, bytes_max: u64) -> u64 {
        let tail_bytes = self.options.log_tail_bytes.min(bytes_max);
        let keep = self.log.index_of_tail(tail_bytes);
        let retained = RetainedLog::of(&self.changes);
        let keep = keep.max(recorded.saturating_sub(retained.tail_entries_max()));
        let upto = recorded.min(keep.saturating_sub(1)).min(self.purge_limit());
        upto.min(retained.consumer_purge_limit(bytes_max))
    }

    /// Reports the checkpoint record to Raft as a snapshot, and purges the entries before the tail.
    async fn purge_old_entries(&self, recorded: u64) {
        let log = &self.log;
        let options = &self.options;
        let upto = self.purgeable(recorded, u64::MAX);
        assert!(
            upto <= recorded,
            "the entries after the checkpoint record are kept"
        );
        let purged = log.purged().map_or(0, |purged| purged.index);
        // Purging only a few entries is not worthwhile unless they are large.
        let large = log.bytes() > options.log_tail_bytes + 2 * options.log_options().segment_bytes;
        if upto > purged + PURGE_ENTRIES_MIN || (large && upto > purged) {
            // These calls fail only if Raft has stopped, which takes the node out of service.
            drop(self.consensus.raft().trigger().snapshot().await);
            // Raft's core learns of the snapshot slightly later, and a purge depends on it.
            tokio::time::sleep(SNAPSHOT_DELAY).await;
            drop(self.consensus.raft().trigger().purge_log(upto).await);
        }
    }

    /// Shortens the log by `excess_bytes` if possible, and waits until its files are deleted.
    async fn purge_for_space(&self, recorded: u64, excess_bytes: u64) {
        let log = &self.log;
        // The files are larger than their entries, because they are allocated in advance.
        let entry_bytes = log.bytes_between(0, u64::MAX);
        let upto = self.purgeable(recorded, entry_bytes.saturating_sub(excess_bytes));
        assert!(
            upto <= recorded,
            "the entries after the checkpoint record are kept"
        );
        let has_purged = self.purge_to(recorded, upto).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "the log was not purged; retrying");
            false
        });
        if has_purged {
            self.disk_space.poll_with(&self.log).await;
        }
        // A failed write latches the log, so a new segment is started only if it fits.
        if self.disk_space.limits().log_free_bytes >= NEW_SEGMENT_BYTES {
            let bytes = log.bytes();
            // An error means that the log has failed, which takes the node out of service.
            drop(log.release_space().await);
            if has_purged || log.bytes() != bytes {
                self.disk_space.poll_with(&self.log).await;
            }
        }
    }

    /// Purges the log without keeping a tail, if the database is going to sleep. Raft and the
    /// writer thread must have stopped: Raft would postpone the purge while it replicates to a
    /// closed peer.
    pub(crate) async fn compact(&self) -> io::Result<()> {
        let mut log = self.log.clone();
        let is_wanted = self.compacts_on_close.load(Ordering::Relaxed)
            && self.health.failure().is_none()
            && log.bytes() > SLEEPING_BYTES_MAX;
        let recorded = self.watches.recorded.borrow().clone();
        let Some(recorded) = recorded.filter(|_| is_wanted).map(|record| record.applied) else {
            return Ok(());
        };
        // After an interrupted snapshot installation, the entries may be from another history.
        if log.wait_durable(recorded).await.is_err() {
            return Ok(());
        }
        let for_feeds = RetainedLog::of(&self.changes).consumer_purge_limit(u64::MAX);
        let upto = recorded.index.min(self.purge_limit()).min(for_feeds);
        if let Some(entry) = log.try_get_log_entries(upto..=upto).await?.pop() {
            log.purge(entry.log_id).await?;
        }
        if self.disk_space.data_free_bytes() >= NEW_SEGMENT_BYTES {
            log.release_space().await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// How much of the log is kept for a reader that lags.
    fn lag_bytes_max(&self) -> u64 {
        let options = &self.options;
        let slack_bytes = if self.consensus.leading().is_some() {
            self.disk_space.limits().log_slack_bytes()
        } else {
            // A follower learns minutes late what is archived, which must not cost its reserve.
            -i128::from(self.disk_space.log_excess_bytes(0))
        };
        let space_bytes = i128::from(self.log.bytes()) + slack_bytes;
        let space_bytes = u64::try_from(space_bytes.max(LAG_BYTES_MIN.into())).unwrap_or(u64::MAX);
        let bytes_max = options
            .log_tail_bytes
            .saturating_add(options.log_catch_up_bytes);
        bytes_max.min(space_bytes)
    }

    /// Waits while a follower or the archive lags, so that a load does not outrun the retained log.
    /// The index of a reader that makes no progress is added to `stalled`, and not awaited again.
    pub(crate) async fn wait_for_readers(&self, stalled: &mut Vec<u64>) {
        let mut awaited = (0, Instant::now());
        loop {
            let bytes_max = (self.lag_bytes_max() / 4).min(LOAD_LAG_BYTES_MAX);
            let lagging = self.needed_indexes().into_iter().filter(|index| {
                (*index > 0 || !self.is_archive_unstarted())
                    && !stalled.contains(index)
                    && self.log.bytes_between(*index, u64::MAX) > bytes_max
            });
            match lagging.min() {
                None => return,
                Some(index) if index != awaited.0 => awaited = (index, Instant::now()),
                Some(index) if awaited.1.elapsed() > READER_TIMEOUT => stalled.push(index),
                Some(_) => tokio::time::sleep(READER_POLL_INTERVAL).await,
            }
        }
    }

    /// The highest index that can be purged without affecting the readers of the log.
    pub(super) fn purge_limit(&self) -> u64 {
        let log = &self.log;
        let mut bytes_max = self.lag_bytes_max();
        // The steps of a load need more space than the small writes for which that limit allows.
        if self.watches.load_progress().is_some() {
            bytes_max /= 2;
        }
        // A reader that is too far behind loses its entries, unless they are retained for the
        // others.
        let is_served = |index: &u64| log.bytes_between(*index, u64::MAX) <= bytes_max;
        let needed = self.needed_indexes().into_iter().filter(is_served);
        needed.chain(self.archive_purge_limit()).fold(
            RetainedLog::of(&self.changes).webhook_purge_limit(),
            u64::min,
        )
    }

    /// A follower learns late what is archived, and a new leader only when it has read the archive.
    /// The archive can thus seem too far behind to serve, when it lacks only the newest entries.
    fn archive_purge_limit(&self) -> Option<u64> {
        let archived = self.archive.as_ref()?.lock().index;
        let kept_bytes = self.lag_bytes_max().min(LAG_BYTES_MIN);
        let newest = self.log.index_of_tail(kept_bytes).saturating_sub(1);
        Some(archived.max(newest))
    }

    fn is_archive_unstarted(&self) -> bool {
        let archive = self.archive.as_ref().map(|archive| archive.lock());
        archive.is_some_and(|archive| archive.index == 0 && archive.timeline.is_none())
    }

    /// The indexes after which snapshot receivers, reachable lagging followers and the archive need
    /// the log.
    fn needed_indexes(&self) -> Vec<u64> {
        let options = &self.options;
        let receivers = self.transfers.needed();
        let metrics = self.consensus.raft().metrics();
        let matched = metrics.borrow_watched().replication.clone();
        let silence_max = options.heartbeat() * 2 + ACK_GRACE_PERIOD;
        let is_there = |id: u64| {
            self.consensus
                .silence_of(id)
                .is_some_and(|silence| silence < silence_max)
        };
        let reachable = matched
            .into_iter()
            .flatten()
            .filter(|(id, _)| is_there(*id));
        // A follower without a matched entry receives a snapshot instead.
        let followers = reachable.filter_map(|(_, matched)| matched.map(|id| id.index));
        let archive = self.archive.as_ref();
        let archived = archive.map(|archive| archive.lock().index);
        // The archive starts only after a restore, whose steps must not take the reserve.
        let is_dispensable = self.is_archive_unstarted()
            && self.watches.has_trailing_pages()
            && self.disk_space.log_excess_bytes(0) > 0;
        let archived = archived.filter(|_| !is_dispensable);
        receivers
            .into_iter()
            .chain(followers)
            .chain(archived)
            .collect()
    }
}

/// Distinguishes a busy follower, which acknowledges heartbeats late, from an unreachable one.
const ACK_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// A reader that is behind by less is merely keeping up, and is served however full the disk is.
const LAG_BYTES_MIN: u64 = 4 << 20;
/// What a new segment preallocates, with a margin.
pub(super) const NEW_SEGMENT_BYTES: u64 = 3 << 20;
/// A shorter log is not worth the four syncs that replace it.
const SLEEPING_BYTES_MAX: u64 = 128 << 10;
/// The archive uploads once per second, so this is also about the most that is loaded in a second.
const LOAD_LAG_BYTES_MAX: u64 = 256 << 20;
const READER_TIMEOUT: Duration = Duration::from_secs(20);
const READER_POLL_INTERVAL: Duration = Duration::from_millis(20);
const CHECKPOINT_WAIT: Duration = Duration::from_secs(2);
const PURGE_ENTRIES_MIN: u64 = 64;
const SNAPSHOT_DELAY: Duration = Duration::from_millis(100);

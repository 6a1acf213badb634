//! The on-disk Raft log: entries, the vote, truncations, purges and the committed position.
//!
//! The log is a sequence of append-only segment files. Every change is a record in a single ordered
//! queue. A dedicated thread takes the queued records, appends them to the last segment as one
//! batch, syncs once, and acknowledges them in order. Durable records are never modified: a
//! truncation is itself a record, and a purge deletes whole segments once its record is durable.
//!
//! | Module | Purpose |
//! |---|---|
//! | `files` | file system abstraction |
//! | `format` | encoding of segment headers, batches and records |
//! | `segment` | creating, preallocating, appending to and reading one segment file |
//! | `table` | in-memory index of entry locations and commit times, and cache of recent entries |
//! | `recover`, `replay`, `decision_table` | crash recovery: replay of segments, and its rules |
//! | `corruption` | finding and discarding corrupt segments before the last one |
//! | `queue` | submissions that are not yet written |
//! | `writer`, `sync_times` | the log writer thread, and the timing of its recent batches |
//! | `store` | openraft's storage interface |
//! | `scanner` | read-only, corruption-tolerant segment reader for diagnostic tools |
//!
//! After a failed write or sync the log is *latched*: the failure is permanent, later operations
//! fail, and nothing is retried. A retried sync that succeeds proves nothing, because the kernel
//! may have dropped the dirty pages after the first failure.

mod corruption;
mod decision_table;
mod error;
mod files;
mod format;
mod queue;
mod recover;
mod replay;
mod scanner;
mod segment;
mod store;
mod sync_times;
mod table;
mod writer;

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use openraft::EntryPayload;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::watch;
use wallaby_wal::{ClusterId, CommitTime, Position};

use crate::types::{Entry, Vote, log_id_of, position_of};
use queue::LogQueue;
use writer::WriterHandle;

pub use corruption::{CorruptPrefix, CorruptSegment, LogScrub};
pub use decision_table::RecoveryAction;
pub use error::{Corruption, LogError};
pub use files::{File, Files, RealFiles};
pub use format::{SegmentHeaderError, VERSION};
pub use scanner::{ChecksumStatus, LogRecord, SegmentInfo, SegmentItem, SegmentScanner};
pub use segment::SegmentName;
pub use table::INDEX_ENTRY_BYTES;

/// Maximum size of an encoded entry in bytes. Far above any real proposal, and well within the
/// 32-bit length fields.
pub const ENTRY_BYTES_MAX: usize = 1 << 30;

/// Size limits of the log.
#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// Segment size in bytes. An entry that is larger gets a segment sized to fit it.
    pub segment_bytes: u64,
    /// Maximum bytes written and synced in one batch; a single record may exceed the limit. Keep it
    /// small so that a vote or a heartbeat reply never waits long for a sync.
    pub batch_bytes_max: usize,
    /// Maximum memory for recent entries, in bytes. Entries that are not yet durable stay cached
    /// regardless. The default equals the replication window; a node that lags by more is served
    /// from the file.
    pub cache_bytes_max: usize,
    /// The size of a new segment file. It grows in steps of at least this size.
    pub preallocate_bytes: u64,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            batch_bytes_max: 2 << 20,
            cache_bytes_max: 16 << 20,
            preallocate_bytes: segment::PREALLOCATE_BYTES,
        }
    }
}

/// The owner of a log. Only the node and cluster that created a log can open it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LogIdentity {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The node's Raft id.
    pub node: u64,
}

/// The durable positions of this node's log.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct DurableWatermark {
    /// The last entry that is synced and still in the log, or else the last purged entry.
    /// Truncation moves it backwards. Use [`Log::wait_durable`] to wait for an entry: comparing
    /// positions gives wrong results while a truncation is in progress.
    pub last: Option<Position>,
    /// The committed position that recovery would find.
    pub committed: Option<Position>,
    /// Orders watermarks, which several threads publish, so that a stale one is ignored.
    revision: u64,
}

/// A handle to the Raft log. Clones are cheap and refer to the same log.
#[derive(Clone)]
pub struct Log {
    shared: Arc<LogQueue>,
    // When the last handle is dropped, the writer thread drains the queue and exits.
    writer: Arc<WriterHandle>,
}

impl Log {
    /// Opens the log in a directory, creating it if the directory has no segments. A torn final
    /// batch is discarded because it was never acknowledged.
    ///
    /// # Errors
    ///
    /// [`LogError::IdentityMismatch`] if the log belongs to another node or cluster,
    /// [`LogError::Corrupt`] if durable data is corrupt, [`LogError::Unsupported`] for a newer
    /// format, and [`LogError::Io`] if a file operation fails.
    // Taken by value because the log keeps the directory.
    #[allow(clippy::needless_pass_by_value)]
    pub fn open(
        files: Arc<dyn Files>,
        identity: LogIdentity,
        options: LogOptions,
    ) -> Result<Self, LogError> {
        match recover::recover(&files, identity, &options)? {
            (recovered, None) => Self::start(&files, options, recovered),
            (_, Some(prefix)) => Err(prefix.into_error()),
        }
    }

    /// Like [`Self::open`], but skips corrupt segments before the last one, and all older ones.
    /// The caller must discard the resulting prefix before it writes to the log.
    pub fn open_intact_suffix(
        files: &Arc<dyn Files>,
        identity: LogIdentity,
        options: LogOptions,
    ) -> Result<(Self, Option<CorruptPrefix>), LogError> {
        let (recovered, prefix) = recover::recover(files, identity, &options)?;
        Ok((Self::start(files, options, recovered)?, prefix))
    }

    /// Verifies a log that is not open, and returns the highest index that it has or knows to be
    /// committed. Fails like [`Self::open`], and if there is no segment. Blocks.
    pub fn verify(directory: &std::path::Path, identity: LogIdentity) -> Result<u64, LogError> {
        let files: Arc<dyn Files> = Arc::new(RealFiles::unlocked(directory));
        let metadata = recover::verify(&files, identity)?;
        let known = [metadata.last, metadata.committed].into_iter().flatten();
        Ok(known.map(|log_id| log_id.index).max().unwrap_or(0))
    }

    fn start(
        files: &Arc<dyn Files>,
        options: LogOptions,
        recovered: recover::Recovered,
    ) -> Result<Self, LogError> {
        let (shared, writer) = writer::start(files, options, recovered)?;
        let writer = Arc::new(writer);
        Ok(Self { shared, writer })
    }

    /// Subscribes to the durable watermark, which is published after every sync.
    pub fn durable(&self) -> watch::Receiver<DurableWatermark> {
        self.shared.durable.subscribe()
    }

    /// Waits until this node has synced the entry at `position`.
    ///
    /// # Errors
    ///
    /// [`LogError::Missing`] if the entry is not in the log or is truncated during the wait;
    /// [`LogError::Failed`] or [`LogError::Closed`] if the log stops first.
    pub async fn wait_durable(&self, position: Position) -> Result<(), LogError> {
        let mut durable = self.shared.durable.subscribe();
        loop {
            durable.mark_unchanged();
            {
                let state = self.shared.lock();
                match state.table.is_durable(position) {
                    Some(true) => return Ok(()),
                    Some(false) => state.check_usable()?,
                    None => return Err(LogError::Missing { position }),
                }
            }
            if durable.changed().await.is_err() {
                return Err(LogError::Closed);
            }
        }
    }

    /// Returns when the write and sync of the entry at `index` started and ended. Only recent
    /// batches are tracked.
    pub fn synced(&self, index: u64) -> Option<Range<Instant>> {
        self.shared.sync_times.lock().find(index)
    }

    /// Blocks until a committed record for `position` or later is durable. Do not call from async
    /// code. Fails if the log is latched or closed.
    pub fn persist_committed_blocking(&self, position: Position) -> Result<(), LogError> {
        let mut state = self.shared.lock();
        state.check_usable()?;
        state.set_committed(log_id_of(position));
        loop {
            let durable = state.durable_committed;
            if durable.is_some_and(|durable| durable.index >= position.index) {
                return Ok(());
            }
            state.check_usable()?;
            state.flush_requested = true;
            self.shared.work.notify_one();
            self.shared.progress.wait(&mut state);
        }
    }

    /// Returns the durable committed position, which starts at the value found by recovery.
    pub fn committed(&self) -> Option<Position> {
        self.shared
            .lock()
            .durable_committed
            .as_ref()
            .map(position_of)
    }

    /// Returns the last entry, durable or not, or the last purged entry if the log is empty.
    pub fn last(&self) -> Option<Position> {
        self.shared
            .lock()
            .table
            .metadata
            .last
            .as_ref()
            .map(position_of)
    }

    /// Returns the last vote, durable or not. Raft acts on no vote before it appears here.
    pub fn vote(&self) -> Option<Vote> {
        self.shared.lock().table.metadata.vote
    }

    /// Returns the last purged entry.
    pub fn purged(&self) -> Option<Position> {
        self.shared
            .lock()
            .table
            .metadata
            .purged
            .as_ref()
            .map(position_of)
    }

    /// Reads the entries in an inclusive index range, clamped to the entries in the log. Returns at
    /// most `bytes_max` bytes, but always includes the first entry. Blocks, so do not call from
    /// async code. Fails if the log is latched or closed, or if an entry cannot be read.
    pub fn read_blocking(
        &self,
        from_index: u64,
        to_index_inclusive: u64,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, LogError> {
        let end = to_index_inclusive.saturating_add(1);
        let plan = {
            let state = self.shared.lock();
            state.check_usable()?;
            state.table.plan(from_index, end, bytes_max)
        };
        plan.read(&self.shared)
    }

    /// Whether an entry after `index` has a delta. Elections add entries that have none. Blocks.
    pub fn has_delta_after(&self, index: u64) -> Result<bool, LogError> {
        for next in index + 1..=self.last().map_or(0, |last| last.index) {
            let has_delta = |entry: &Entry| match &entry.payload {
                EntryPayload::Normal(payload) => !payload.is_noop(),
                _ => false,
            };
            if self.read_blocking(next, next, 1)?.iter().any(has_delta) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the first index of the longest suffix of the log that fits in `bytes`. Purging below
    /// this index retains that suffix.
    pub fn index_of_tail(&self, bytes: u64) -> u64 {
        self.shared.lock().table.index_of_tail(bytes)
    }

    /// Returns the first index of the transactions that were committed at or after `time`. Purging
    /// below this index retains them. The result is approximate if a leader's clock has jumped.
    pub fn index_since(&self, time: CommitTime) -> u64 {
        self.shared.lock().table.index_since(time)
    }

    /// Returns the commit time of the first transaction that starts in the log after an index.
    pub fn next_commit_time(&self, after_index: u64) -> Option<CommitTime> {
        self.shared.lock().table.next_commit_time(after_index)
    }

    /// Returns the total size in bytes of the entries present in the given index range.
    pub fn bytes_between(&self, after_index: u64, to_index_inclusive: u64) -> u64 {
        let state = self.shared.lock();
        state.table.bytes_between(after_index, to_index_inclusive)
    }

    /// Waits until the purged segments are deleted. The last segment cannot be deleted, so if it is
    /// the only one, a new one is started, for which 1 MiB must be free. Fails if the log is
    /// latched or closed.
    pub async fn release_space(&self) -> Result<(), LogError> {
        self.barrier().await?;
        self.shared
            .is_space_wanted
            .store(true, std::sync::atomic::Ordering::Release);
        self.wait_deleted().await
    }

    /// Waits until the purged segments before the last one are deleted.
    pub async fn wait_deleted(&self) -> Result<(), LogError> {
        // The writer maintains the segments after it has acknowledged a batch.
        self.barrier().await?;
        self.barrier().await
    }

    /// Starts a new segment, for which 1 MiB must be free. The log then no longer depends on the
    /// earlier segments for its vote. Fails if the log is latched or closed.
    pub async fn seal(&self) -> Result<(), LogError> {
        let is_wanted = &self.shared.is_seal_wanted;
        is_wanted.store(true, std::sync::atomic::Ordering::Release);
        self.wait_deleted().await
    }

    /// Writes and syncs without changing the log, so that an idle disk can be measured. Fails if
    /// the log is latched or closed.
    pub async fn probe_disk(&self) -> Result<(), LogError> {
        let is_wanted = &self.shared.is_probe_wanted;
        is_wanted.store(true, std::sync::atomic::Ordering::Release);
        self.barrier().await
    }

    /// Returns the used bytes of the last segment.
    pub fn unsealed_bytes(&self) -> u64 {
        self.shared
            .segments
            .lock()
            .back()
            .map_or(0, |segment| segment.end)
    }

    /// Waits until all earlier submissions are durable.
    async fn barrier(&self) -> Result<(), LogError> {
        let (sender, done) = tokio::sync::oneshot::channel();
        {
            let mut state = self.shared.lock();
            state.check_usable()?;
            state.submit(None, queue::Completion::Caller(sender));
        }
        self.shared.work.notify_one();
        done.await.unwrap_or(Err(LogError::Closed))
    }

    /// Returns the total size of all segment files in bytes.
    pub fn bytes(&self) -> u64 {
        self.shared.bytes.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns the histogram of batch write-and-sync latency in seconds since the log was opened.
    pub fn sync_seconds(&self) -> &Histogram {
        &self.shared.sync_seconds
    }

    /// Returns the bytes of batches written since the log was opened.
    pub fn written(&self) -> u64 {
        let written = &self.shared.written;
        written.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns the number of entries truncated since the log was opened because they conflicted
    /// with a new leader's log.
    pub fn truncated_entries(&self) -> u64 {
        let truncated_entries = &self.shared.truncated_entries;
        truncated_entries.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns the error that latched the log, if any.
    pub fn failure(&self) -> Option<Arc<LogError>> {
        self.shared.failed.borrow().clone()
    }

    /// Subscribes to the error that latches the log. Once it is set, the log must be reopened.
    pub fn failed(&self) -> watch::Receiver<Option<Arc<LogError>>> {
        self.shared.failed.subscribe()
    }

    /// Writes all queued records, appends an empty batch that marks them durable, and waits for the
    /// writer thread to exit. Later operations fail with [`LogError::Closed`].
    pub fn close(&self) {
        self.writer.close();
    }
}

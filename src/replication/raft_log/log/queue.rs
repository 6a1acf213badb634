//! The submission queue and the other state shared by log handles and the writer thread.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use openraft::storage::IOFlushed;
use parking_lot::{Condvar, Mutex, MutexGuard};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::{oneshot, watch};

use super::format::{BATCH_HEADER_BYTES, HEADER_BYTES, Record};
use super::segment::Segment;
use super::sync_times::SyncTimes;
use super::table::Table;
use super::{DurableWatermark, LogError, LogOptions};
use crate::types::{LogId, TypeConfig, position_of};

/// Maximum submissions per batch. Bounds how long one batch can delay a vote.
const BATCH_RECORDS_MAX: usize = 1024;

/// The party to notify when a submission is durable or has failed.
pub(super) enum Completion {
    None,
    Openraft(IOFlushed<TypeConfig>),
    Caller(oneshot::Sender<Result<(), LogError>>),
}

impl Completion {
    pub(super) fn complete(self, failure: Option<&Arc<LogError>>) {
        let result = || match failure {
            None => Ok(()),
            Some(cause) => Err(LogError::Failed {
                cause: Arc::clone(cause),
            }),
        };
        match self {
            Self::None => {}
            Self::Openraft(callback) => callback.io_completed(result().map_err(io::Error::other)),
            // The caller may have dropped the receiver.
            Self::Caller(sender) => drop(sender.send(result())),
        }
    }
}

/// A queued operation. A submission without a record is a barrier: it completes once all earlier
/// submissions are durable.
pub(super) struct Submission {
    pub(super) sequence: u64,
    pub(super) record: Option<Record>,
    pub(super) completion: Completion,
}

/// State shared by log handles and the writer thread.
pub(super) struct LogQueue {
    state: Mutex<QueueState>,
    /// Notified when there is something to write.
    pub(super) work: Condvar,
    /// Notified after every sync.
    pub(super) progress: Condvar,
    pub(super) durable: watch::Sender<DurableWatermark>,
    pub(super) failed: watch::Sender<Option<Arc<LogError>>>,
    /// Bytes of all segments.
    pub(super) bytes: AtomicU64,
    /// Whether a caller waits in `Log::release_space`.
    pub(super) is_space_wanted: AtomicBool,
    /// Whether a caller waits in `Log::seal`.
    pub(super) is_seal_wanted: AtomicBool,
    /// Whether a caller waits in `Log::probe_disk`.
    pub(super) is_probe_wanted: AtomicBool,
    /// A copy of the writer thread's segments, as of its last batch.
    pub(super) segments: Mutex<VecDeque<Segment>>,
    /// The number of the newest segment in which corruption was found, and the finding.
    pub(super) corrupt: watch::Sender<Option<(u64, String)>>,
    /// Bytes written to segments since the log was opened.
    pub(super) written: AtomicU64,
    /// Entries truncated since the log was opened.
    pub(super) truncated_entries: AtomicU64,
    /// Batch write-and-sync latency in seconds.
    pub(super) sync_seconds: Histogram,
    pub(super) sync_times: Mutex<SyncTimes>,
}

/// The log as callers see it, and the submissions that are not yet written.
pub(super) struct QueueState {
    pub(super) table: Table,
    queue: VecDeque<Submission>,
    /// Sequence number of the last submission.
    submitted: u64,
    /// A committed position to record, and the submission that it must not be written before.
    /// Otherwise recovery could find a committed position whose entry was still queued at the
    /// crash.
    pending_committed: Option<(LogId, u64)>,
    pub(super) durable_committed: Option<LogId>,
    /// A caller is waiting for the committed position, so write it even if the queue is empty.
    pub(super) flush_requested: bool,
    pub(super) closing: bool,
    failure: Option<Arc<LogError>>,
    /// Revision of the last watermark.
    revision: u64,
}

impl QueueState {
    /// Fails if the log is latched or closing.
    pub(super) fn check_usable(&self) -> Result<(), LogError> {
        match &self.failure {
            Some(cause) => Err(LogError::Failed {
                cause: Arc::clone(cause),
            }),
            None if self.closing => Err(LogError::Closed),
            None => Ok(()),
        }
    }

    pub(super) fn next_sequence(&self) -> u64 {
        self.submitted + 1
    }

    /// Queues a submission. The caller must notify the writer thread.
    pub(super) fn submit(&mut self, record: Option<Record>, completion: Completion) {
        self.submitted += 1;
        self.queue.push_back(Submission {
            sequence: self.submitted,
            record,
            completion,
        });
    }

    /// Advances the committed position to `log_id`. The record is written with a later batch.
    pub(super) fn set_committed(&mut self, log_id: LogId) {
        let known = &mut self.table.metadata.committed;
        if known.is_none_or(|known| known.index < log_id.index) {
            *known = Some(log_id);
            self.pending_committed = Some((log_id, self.submitted));
        }
    }

    fn watermark(&mut self) -> DurableWatermark {
        self.revision += 1;
        let committed = self.durable_committed.as_ref().map(position_of);
        let last = self.table.durable_last();
        let revision = self.revision;
        DurableWatermark {
            last,
            committed,
            revision,
        }
    }
}

impl LogQueue {
    pub(super) fn new(table: Table) -> Self {
        let durable_committed = table.metadata.committed;
        let mut state = QueueState {
            table,
            queue: VecDeque::new(),
            submitted: 0,
            pending_committed: None,
            durable_committed,
            flush_requested: false,
            closing: false,
            failure: None,
            revision: 0,
        };
        Self {
            durable: watch::Sender::new(state.watermark()),
            state: Mutex::new(state),
            work: Condvar::new(),
            progress: Condvar::new(),
            failed: watch::Sender::new(None),
            bytes: AtomicU64::new(0),
            is_space_wanted: AtomicBool::new(false),
            is_seal_wanted: AtomicBool::new(false),
            is_probe_wanted: AtomicBool::new(false),
            segments: Mutex::default(),
            corrupt: watch::Sender::new(None),
            written: AtomicU64::new(0),
            // Buckets from 0.1 ms to about 3 s.
            sync_seconds: Histogram::new(exponential_buckets(1e-4, 2.0, 16)),
            sync_times: Mutex::default(),
            truncated_entries: AtomicU64::new(0),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock()
    }

    /// Blocks until there is a batch to write. Returns `None` once the log is closing and drained.
    pub(super) fn take(&self, options: &LogOptions) -> Option<LogBatch> {
        let mut state = self.lock();
        loop {
            let committed_wanted =
                state.pending_committed.is_some() && (state.flush_requested || state.closing);
            if !state.queue.is_empty() || committed_wanted {
                return Some(LogBatch::take(&mut state, options));
            }
            if state.closing {
                return None;
            }
            self.work.wait(&mut state);
        }
    }

    /// Latches the log, failing `waiting`, all queued submissions and all later operations.
    pub(super) fn fail(&self, cause: LogError, waiting: Vec<Completion>) {
        let cause = Arc::new(cause);
        let queue = {
            let mut state = self.lock();
            state.failure.get_or_insert_with(|| Arc::clone(&cause));
            std::mem::take(&mut state.queue)
        };
        self.failed.send_replace(Some(Arc::clone(&cause)));
        let queued = queue.into_iter().map(|submission| submission.completion);
        waiting
            .into_iter()
            .chain(queued)
            .for_each(|completion| completion.complete(Some(&cause)));
        self.publish();
    }

    /// Publishes the current watermark and wakes all waiters. Sends without holding the state lock,
    /// because a receiver may call into the log while it borrows the watermark.
    pub(super) fn publish(&self) {
        let watermark = self.lock().watermark();
        self.durable.send_if_modified(|current| {
            let newer = watermark.revision > current.revision;
            if newer {
                *current = watermark;
            }
            newer
        });
        self.progress.notify_all();
    }
}

/// Submissions that are written and synced together.
pub(super) struct LogBatch {
    pub(super) submissions: Vec<Submission>,
    pub(super) committed: Option<LogId>,
    /// Encoded size of the batch.
    pub(super) bytes: usize,
    /// Everything up to this submission is in this batch or an earlier one.
    pub(super) sequence: u64,
}

impl LogBatch {
    fn take(state: &mut QueueState, options: &LogOptions) -> Self {
        let segment_capacity = options.segment_bytes.saturating_sub(HEADER_BYTES as u64);
        let segment_capacity = usize::try_from(segment_capacity).unwrap_or(usize::MAX);
        let bytes_max = options.batch_bytes_max.min(segment_capacity);
        let mut batch = Self {
            submissions: Vec::new(),
            committed: None,
            bytes: BATCH_HEADER_BYTES,
            sequence: state.submitted - state.queue.len() as u64,
        };
        while batch.submissions.len() < BATCH_RECORDS_MAX {
            let next = state
                .queue
                .front()
                .map(|next| next.record.as_ref().map_or(0, Record::bytes));
            let Some(bytes) = next.map(|bytes| batch.bytes.saturating_add(bytes)) else {
                break;
            };
            if bytes > bytes_max && !batch.submissions.is_empty() {
                break;
            }
            let Some(submission) = state.queue.pop_front() else {
                break;
            };
            assert_eq!(
                submission.sequence,
                batch.sequence + 1,
                "submissions are written in order"
            );
            batch.bytes = bytes;
            batch.sequence = submission.sequence;
            batch.submissions.push(submission);
        }
        if let Some((log_id, after)) = state.pending_committed
            && after <= batch.sequence
        {
            batch.bytes += Record::Committed(log_id).bytes();
            batch.committed = Some(log_id);
            state.pending_committed = None;
            state.flush_requested = false;
        }
        batch
    }
}

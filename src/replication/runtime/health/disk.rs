//! Whether this node's disk responds, and whether the node has given up leadership because it does
//! not.
//!
//! A disk is *stalled* while one call has not returned for about a second, and *hung* after several
//! seconds. A stall only stops the node from relying on its disk where it has a choice. A hung disk
//! makes it a failed node until the call returns.
//!
//! A disk whose calls keep returning is never hung. But each commit waits for the local log, and a
//! checkpoint for a dozen syncs, so a very slow disk can still stop all writes. The writer is then
//! *late*, and a leader gives up leadership as it does for a hung disk.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::requests::RequestError;
use wallaby_pages::{DiskCalls, DiskTarget};

/// The state of the disk, as one database sees it. `store::disk_watch` keeps it current.
#[derive(Default)]
pub struct DiskHealth {
    /// The calls to the disk that the node's threads are in.
    pub calls: DiskCalls,
    is_stalled: AtomicBool,
    verdict: watch::Sender<Verdict>,
    /// When the writer began its current checkpoint step, and the size of the WAL in bytes.
    pub checkpoint_step: Mutex<Option<(Instant, u64)>>,
    /// The index of the committed entry that waits for the local log, or 0.
    awaited_index: AtomicU64,
    /// The term in which this node has stopped acting as the leader, or 0.
    resigned_term: AtomicU64,
    resignation: Notify,
}

/// What has been waiting for the disk for too long.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Verdict {
    /// What the hung call works on, if there is one. The log takes precedence.
    pub hung: Option<DiskTarget>,
    /// Whether slow calls have together kept the writer waiting for too long.
    pub is_writer_late: bool,
}

/// Ends the wait that [`DiskHealth::begin_log_wait`] has recorded when dropped.
pub struct LogWait<'a>(&'a AtomicU64);

impl Drop for LogWait<'_> {
    fn drop(&mut self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

impl DiskHealth {
    pub(crate) fn new(calls: DiskCalls) -> Self {
        Self {
            calls,
            ..Self::default()
        }
    }

    /// Records that the committed entry at `index` waits to become durable in the local log.
    pub fn begin_log_wait(&self, index: u64) -> LogWait<'_> {
        self.awaited_index.store(index, Ordering::Relaxed);
        LogWait(&self.awaited_index)
    }

    /// The index of the committed entry that waits for the local log, if there is one.
    pub fn awaited_index(&self) -> Option<u64> {
        let index = self.awaited_index.load(Ordering::Relaxed);
        (index > 0).then_some(index)
    }

    /// Records the result of a look at the pending calls.
    pub fn set(&self, is_stalled: bool, verdict: Verdict) {
        let is_stalled = is_stalled || verdict.is_writer_late;
        self.is_stalled.store(is_stalled, Ordering::Release);
        self.verdict
            .send_if_modified(|known| std::mem::replace(known, verdict) != verdict);
    }

    /// Whether the disk is stalled or hung, or the writer is late.
    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Acquire)
    }

    /// Whether most syncs of this host have been slow for several seconds.
    pub fn is_slow(&self) -> bool {
        self.calls.sync_latency().is_slow()
    }

    /// Like [`Self::is_stalled`], except that a slow disk, which often looks so, must be hung.
    pub fn is_unresponsive(&self) -> bool {
        self.hung().is_some() || (self.is_stalled() && !self.is_slow())
    }

    /// The time that a timeout should allow for each sync that it includes.
    pub fn sync_time(&self) -> Duration {
        self.calls.sync_latency().latest().min(SYNC_TIME_MAX)
    }

    /// What the hung call works on, if there is one. The log takes precedence.
    pub fn hung(&self) -> Option<DiskTarget> {
        self.is_stalled()
            .then(|| self.verdict.borrow().hung)
            .flatten()
    }

    /// Whether the node can store neither entries nor votes.
    pub fn is_log_hung(&self) -> bool {
        self.hung() == Some(DiskTarget::Log)
    }

    /// Describes the hung call, if there is one.
    pub fn describe(&self) -> Option<String> {
        let target = self.hung()?;
        Some(format!(
            "the disk is hung: an operation on {target} does not return"
        ))
    }

    /// Waits until the disk is hung or the writer is late.
    pub async fn wait_stuck(&self) {
        let is_stuck = |verdict: &Verdict| *verdict != Verdict::default();
        // The sender is a field of `self`, so the channel cannot close.
        drop(self.verdict.subscribe().wait_for(is_stuck).await);
    }

    /// Awaits `work`, which needs the disk and has no effect. A short wait is allowed even on a
    /// hung disk, because the work may not need the file that hangs.
    ///
    /// # Errors
    ///
    /// `NotReady` if the disk is hung.
    pub async fn unless_hung<T>(&self, work: impl Future<Output = T>) -> Result<T, RequestError> {
        let hung = async {
            loop {
                self.wait_stuck().await;
                tokio::time::sleep(HUNG_WAIT).await;
                if let Some(reason) = self.describe() {
                    return format!("{reason}; send the request to another node");
                }
            }
        };
        tokio::select! {
            biased;
            done = work => Ok(done),
            reason = hung => Err(RequestError::NotReady(reason)),
        }
    }

    /// Stops this node from acting as the leader of `term`, and ends the waits for its writer.
    pub fn resign(&self, term: u64) {
        self.resigned_term.store(term, Ordering::Release);
        self.resignation.notify_waiters();
    }

    /// Undoes [`Self::resign`].
    pub fn resume(&self) {
        self.resigned_term.store(0, Ordering::Release);
    }

    /// Whether this node was the leader of `term`, and has stopped acting as one.
    pub fn has_resigned(&self, term: u64) -> bool {
        term > 0 && self.resigned_term.load(Ordering::Acquire) == term
    }

    /// Waits for the next call of [`Self::resign`].
    pub async fn wait_resigned(&self) {
        self.resignation.notified().await;
    }
}

/// A longer sync was a hang, which says nothing about the next one.
const SYNC_TIME_MAX: Duration = Duration::from_secs(4);
const HUNG_WAIT: Duration = Duration::from_secs(1);

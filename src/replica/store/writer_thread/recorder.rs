//! The recorder thread, which syncs the main file and saves checkpoint records so that the writer
//! thread does not wait for the disk.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use tokio::sync::{oneshot, watch};

use super::super::reply_cache::ReplyCache;
use super::super::settings::SettingsStore;
use super::{CheckpointError, WriterContext};
use crate::api::CheckpointResult;
use crate::api::counters::{Counters, NodeCounter};
use crate::api::error::Error;
use crate::api::health::Health;
use crate::store::watches::DurableCheckpoint;
use pages::{DiskTarget, Flusher, RecordDraft, disk_call};

/// A checkpoint record to save, and the actions to take once it is durable.
pub(super) struct Save {
    pub(super) draft: RecordDraft,
    pub(super) recorded: DurableCheckpoint,
    /// The spool of an installed snapshot that the record covers. It is deleted afterwards.
    pub(super) spool: Option<PathBuf>,
    /// The requesters to notify, each with its result.
    pub(super) requesters: Vec<(Requester, CheckpointResult)>,
}

/// Receives the result of an explicit checkpoint request.
pub(super) type Requester = oneshot::Sender<Result<CheckpointResult, CheckpointError>>;

enum Work {
    Flush(Flusher),
    Save(Box<Save>),
    /// Signals that all earlier work is done.
    Barrier(mpsc::Sender<()>),
}

/// A handle to the recorder thread.
pub(super) struct Recorder {
    work: Option<mpsc::Sender<Work>>,
    pending: Arc<Pending>,
    thread: Option<JoinHandle<()>>,
}

/// Counts of queued or running work.
#[derive(Default)]
struct Pending {
    flushes: AtomicUsize,
    saves: AtomicUsize,
}

impl Recorder {
    pub(super) fn start(context: &WriterContext) -> io::Result<Self> {
        let (work, queue) = mpsc::channel();
        let pending = Arc::new(Pending::default());
        let thread = RecorderThread {
            pending: Arc::clone(&pending),
            health: Arc::clone(&context.health),
            reply_cache: Arc::clone(&context.reply_cache),
            settings: Arc::clone(&context.gate_state.settings),
            counters: Arc::clone(&context.counters),
            recorded: context.watch_senders.recorded.clone(),
        };
        let thread = std::thread::Builder::new()
            .name("recorder".to_owned())
            .spawn(move || thread.run(&queue))?;
        Ok(Self {
            work: Some(work),
            pending,
            thread: Some(thread),
        })
    }

    /// Whether a sync of the main file is queued or running.
    pub(super) fn is_flushing(&self) -> bool {
        self.pending.flushes.load(Ordering::Acquire) > 0
    }

    /// Whether a checkpoint record is not durable yet.
    pub(super) fn is_saving(&self) -> bool {
        self.pending.saves.load(Ordering::Acquire) > 0
    }

    pub(super) fn flush(&self, flusher: Flusher) {
        self.pending.flushes.fetch_add(1, Ordering::AcqRel);
        self.submit(Work::Flush(flusher));
    }

    pub(super) fn save(&self, save: Save) {
        self.pending.saves.fetch_add(1, Ordering::AcqRel);
        self.submit(Work::Save(Box::new(save)));
    }

    /// Blocks until all submitted work is done and has dropped its references to the database.
    pub(super) fn wait(&self) {
        let (done, is_done) = mpsc::channel();
        self.submit(Work::Barrier(done));
        // If the thread has exited, no work is left.
        let _ = is_done.recv();
    }

    fn submit(&self, work: Work) {
        if let Some(queue) = &self.work {
            // The thread exits only when the queue closes.
            let _ = queue.send(work);
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        drop(self.work.take());
        if let Some(thread) = self.thread.take() {
            // The thread catches its panics.
            drop(thread.join());
        }
    }
}

struct RecorderThread {
    pending: Arc<Pending>,
    health: Arc<Health>,
    reply_cache: Arc<ReplyCache>,
    settings: Arc<SettingsStore>,
    counters: Arc<Counters<NodeCounter>>,
    recorded: watch::Sender<Option<DurableCheckpoint>>,
}

impl RecorderThread {
    fn run(self, queue: &mpsc::Receiver<Work>) {
        self.health.disk.calls.attach_thread();
        for work in queue {
            // The replica must have failed before the next barrier is answered, or the writer
            // thread would take the record as durable.
            if catch_unwind(AssertUnwindSafe(|| self.work(work))).is_err() {
                let cause = "the recorder thread has panicked".to_owned();
                self.health.fail(cause);
            }
        }
    }

    fn work(&self, work: Work) {
        match work {
            Work::Flush(flusher) => {
                // Never sync again after a failure; see `save`.
                if self.health.failure().is_none()
                    && let Err(error) = flusher.flush()
                {
                    self.fail(&error.into());
                }
                drop(flusher);
                self.pending.flushes.fetch_sub(1, Ordering::AcqRel);
            }
            Work::Save(save) => self.save(*save),
            // The caller may have stopped waiting.
            Work::Barrier(done) => drop(done.send(())),
        }
    }

    fn save(&self, save: Save) {
        let Save {
            draft,
            recorded,
            spool,
            requesters,
        } = save;
        let saved = match self.health.failure() {
            // Never retry after a failure: the kernel reports a failed page write only once, so the
            // next fsync would succeed without that page.
            Some(failure) => Err(CheckpointError::Failed(failure)),
            None => self
                .try_save(draft, spool)
                .map_err(|error| self.fail(&error)),
        };
        if saved.is_ok() {
            self.counters.count(NodeCounter::CheckpointRecords);
            self.recorded.send_replace(Some(recorded));
        }
        self.pending.saves.fetch_sub(1, Ordering::AcqRel);
        for (requester, checkpointed) in requesters {
            // The requester may have stopped waiting.
            let _ = requester.send(saved.clone().map(|()| checkpointed));
        }
    }

    fn try_save(&self, draft: RecordDraft, spool: Option<PathBuf>) -> Result<(), Error> {
        // These come first, because recovery does not replay entries that the record covers.
        self.reply_cache.sync()?;
        self.settings.sync()?;
        tracing::trace!("saving a checkpoint record");
        draft.save()?;
        if let Some(spool) = spool {
            tracing::debug!("the checkpoint record covers the received snapshot");
            disk_call(DiskTarget::Temporary, || std::fs::remove_file(&spool))
                .map_err(Error::io(format!("remove {}", spool.display())))?;
        }
        Ok(())
    }

    /// Fails the replica, because a failed write to the main file indicates a bad disk.
    fn fail(&self, error: &Error) -> CheckpointError {
        let reason = format!("checkpoint failed: {error}");
        self.health.fail(reason.clone());
        CheckpointError::Failed(reason)
    }
}

//! The recorder thread, which syncs the main file and saves checkpoint records so that the writer
//! thread does not wait for the disk. It exists only while it has work.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::CheckpointError;
use crate::reply_cache::ReplyCache;
use crate::settings::SettingsStore;
use crate::writer_thread::setup::WriterSetup;
use crate::writer_thread::watches::DurableCheckpoint;
use wallaby_pages::{DiskTarget, Flusher, RecordDraft, disk_call};
use wallaby_runtime::error::Error;
use wallaby_runtime::health::Health;
use wallaby_runtime::status::CheckpointResult;
use wallaby_runtime::status::counters::{Counters, NodeCounter};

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
}

/// Runs syncs and saves in the order of their submission.
pub(super) struct Recorder {
    worker: Arc<Worker>,
    /// The latest thread, which may have exited. The earlier ones have been joined.
    thread: Option<JoinHandle<()>>,
}

/// The work, and what the thread needs to do it.
struct Worker {
    queue: Mutex<RecorderQueue>,
    /// The number of queued or running syncs.
    flushes: AtomicUsize,
    /// The number of queued or running saves.
    saves: AtomicUsize,
    health: Arc<Health>,
    reply_cache: Arc<ReplyCache>,
    settings: Arc<SettingsStore>,
    counters: Arc<Counters<NodeCounter>>,
    recorded: watch::Sender<Option<DurableCheckpoint>>,
}

#[derive(Default)]
struct RecorderQueue {
    work: VecDeque<Work>,
    /// Whether a recorder thread is running and will check the queue again before it exits. If not,
    /// `submit` must start a new thread.
    is_served: bool,
}

impl Recorder {
    pub(super) fn new(setup: &WriterSetup) -> Self {
        let worker = Arc::new(Worker {
            queue: Mutex::default(),
            flushes: AtomicUsize::new(0),
            saves: AtomicUsize::new(0),
            health: Arc::clone(&setup.health),
            reply_cache: Arc::clone(&setup.reply_cache),
            settings: Arc::clone(&setup.settings),
            counters: Arc::clone(&setup.counters),
            recorded: setup.watch_senders.recorded.clone(),
        });
        Self {
            worker,
            thread: None,
        }
    }

    /// Whether a sync of the main file is queued or running.
    pub(super) fn is_flushing(&self) -> bool {
        self.worker.flushes.load(Ordering::Acquire) > 0
    }

    /// Whether a checkpoint record is not durable yet.
    pub(super) fn is_saving(&self) -> bool {
        self.worker.saves.load(Ordering::Acquire) > 0
    }

    pub(super) fn flush(&mut self, flusher: Flusher) {
        self.worker.flushes.fetch_add(1, Ordering::AcqRel);
        self.submit(Work::Flush(flusher));
    }

    pub(super) fn save(&mut self, save: Save) {
        self.worker.saves.fetch_add(1, Ordering::AcqRel);
        self.submit(Work::Save(Box::new(save)));
    }

    /// Blocks until all submitted work is done and has dropped its references to the database.
    pub(super) fn wait(&mut self) {
        if let Some(thread) = self.thread.take() {
            // The thread catches its panics.
            drop(thread.join());
        }
    }

    fn submit(&mut self, work: Work) {
        let mut queue = self.worker.queue.lock();
        queue.work.push_back(work);
        if std::mem::replace(&mut queue.is_served, true) {
            return;
        }
        drop(queue);
        // The previous thread has found the queue empty, so this does not wait for the disk.
        self.wait();
        let worker = Arc::clone(&self.worker);
        let thread = std::thread::Builder::new().name("recorder".to_owned());
        match thread.spawn(move || worker.run()) {
            Ok(thread) => self.thread = Some(thread),
            Err(error) => {
                tracing::debug!(%error, "cannot start the recorder thread; working inline");
                self.worker.run();
            }
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.wait();
    }
}

impl Worker {
    /// Works until the queue is empty.
    fn run(&self) {
        self.health.disk.calls.attach_thread();
        let _span = self.health.enter_span();
        while let Some(work) = self.next() {
            // Record a panic as a failure of the replica before this thread exits. Otherwise
            // `Recorder::wait` would return normally, and the writer thread would assume that the
            // checkpoint record is durable.
            if catch_unwind(AssertUnwindSafe(|| self.work(work))).is_err() {
                let cause = "the recorder thread has panicked".to_owned();
                self.health.fail(cause);
            }
        }
    }

    fn next(&self) -> Option<Work> {
        let mut queue = self.queue.lock();
        let work = queue.work.pop_front();
        queue.is_served = work.is_some();
        work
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
                self.flushes.fetch_sub(1, Ordering::AcqRel);
            }
            Work::Save(save) => self.save(*save),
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
        self.saves.fetch_sub(1, Ordering::AcqRel);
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

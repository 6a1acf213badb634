//! Uploads page files on a separate thread, one at a time, so that the log does not wait for them.
//!
//! Pages are read from a frozen state of the database, which prevents checkpoints. If the WAL grows
//! too large meanwhile, the node revokes the frozen state. The next attempt then stages a copy of
//! the database on local disk, and uploads a snapshot from there. Without the space for a copy, it
//! tries the frozen state again.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use tokio::sync::watch;
use wallaby_archive::{Name, PageFile, Tag, TagKind};

use super::attachment::Attachment;
use super::context::{ArchiveError, Context};
use super::limits::SMALL_BYTES;
use wallaby_replica::files::Manifest;
use wallaby_replica::{Scratch, SnapshotReader};
use wallaby_runtime::health::reported::Watchdog;
use wallaby_runtime::status::counters::NodeCounter;
use wallaby_wal::PageNumber;

/// The page file upload in progress, and the outcome of the previous one. Outlives attachments.
#[derive(Default)]
pub(super) struct PageUploads {
    running: Option<JoinHandle<Outcome>>,
    /// Whether the attachment that started the running upload has ended.
    pub(super) is_orphaned: bool,
    needs_staging: bool,
    /// The part of the copy that was made before a revocation.
    staged: Option<Staged>,
    /// Dropping this sender ends an upload that still waits for its turn.
    owner: watch::Sender<()>,
    /// The index of the last snapshot that was uploaded.
    pub(super) stored_snapshot: Option<u64>,
    /// The error of the last upload, and when it was noticed.
    pub(super) failure: Option<(String, Instant)>,
}

enum Outcome {
    Stored(Name),
    Revoked(Option<Staged>),
    Failed(ArchiveError),
}

/// A local copy of the database.
struct Staged {
    file: File,
    _scratch: Scratch,
}

impl PageUploads {
    /// Collects a finished upload, and starts the next one if it is due. `requested` is an index
    /// that the newest snapshot must exceed.
    pub(super) fn poll(
        &mut self,
        context: &Context,
        attachment: &mut Attachment,
        requested: Option<u64>,
        watchdog: &Watchdog,
    ) -> Result<(), ArchiveError> {
        self.collect(context, attachment)?;
        let is_backing_off = self
            .failure
            .as_ref()
            .is_some_and(|(_, at)| at.elapsed() < RETRY_DELAY);
        // A load would revoke the frozen state, and its pages may yet be removed.
        let can_wait =
            attachment.is_restorable() && context.database.restoring().has_trailing_pages();
        if self.running.is_some() || is_backing_off || can_wait {
            return Ok(());
        }
        let is_snapshot =
            self.needs_staging || attachment.is_snapshot_due(&context.options, requested);
        let interval = match self.failure {
            Some(_) => Duration::ZERO,
            None if attachment.inherited >= context.policy.schedule.inherited_objects_max => {
                Duration::ZERO
            }
            None => context.options.incremental_interval,
        };
        if !is_snapshot && !attachment.is_incremental_due(interval) {
            self.failure = None;
            return Ok(());
        }
        // Objects are never overwritten, so an idle database needs a new index for a new snapshot.
        if is_snapshot && Some(attachment.state.index) <= requested.max(attachment.snapshot) {
            context.barrier()?;
        }
        let (snapshot, state) = context.freeze()?;
        attachment.append(context, Some(state.index), watchdog)?;
        // The archived log ends within a chunked transaction. The page file waits for its end.
        if state.index != attachment.state.index {
            return Ok(());
        }
        if state.hash != attachment.state.hash {
            return Err(ArchiveError::Detached);
        }
        self.start(context, attachment, snapshot, is_snapshot)
    }

    pub(super) const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(super) fn has_thread(&self) -> bool {
        self.running
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
    }

    /// Forgets finished uploads, on a node that no longer leads.
    pub(super) fn discard(&mut self) {
        self.running.take_if(|thread| thread.is_finished());
        self.failure = None;
        self.needs_staging = false;
        self.staged = None;
    }

    fn collect(
        &mut self,
        context: &Context,
        attachment: &mut Attachment,
    ) -> Result<(), ArchiveError> {
        let Some(thread) = self.running.take_if(|thread| thread.is_finished()) else {
            return Ok(());
        };
        match thread.join().expect("the upload thread does not panic") {
            // A new attachment reads from the archive which pages are still to be uploaded.
            Outcome::Stored(_) if self.is_orphaned => return Err(ArchiveError::Detached),
            Outcome::Stored(name) => {
                self.failure = None;
                attachment.finish_page_file(name);
                if let Name::Snapshot(index) = name {
                    self.stored_snapshot = Some(index);
                }
            }
            Outcome::Revoked(staged) => (self.needs_staging, self.staged) = (true, staged),
            Outcome::Failed(error) => {
                context
                    .database
                    .counters()
                    .count(NodeCounter::ArchiveFailures);
                self.failure = Some((error.to_string(), Instant::now()));
            }
        }
        Ok(())
    }

    /// Uploads a page file at the attachment's index, unless an upload is running.
    pub(super) fn start(
        &mut self,
        context: &Context,
        attachment: &mut Attachment,
        snapshot: SnapshotReader,
        is_snapshot: bool,
    ) -> Result<(), ArchiveError> {
        if self.running.is_some() {
            return Ok(());
        }
        if is_snapshot && !attachment.is_new {
            // The snapshot may be needed because the store has lost objects.
            context.store_label()?;
        }
        let (name, changed) = attachment.begin_page_file(context, is_snapshot)?;
        let staged = self.take_staged(context);
        let Manifest {
            page_size,
            page_count,
            ..
        } = *snapshot.manifest();
        let file = PageFile {
            name,
            page_size,
            page_count,
            time: attachment.state.time,
        };
        let store = attachment.store.clone();
        let is_first = attachment.is_new;
        let directory = context.database.config().data_dir.clone();
        let limits = Arc::clone(&context.policy.limits);
        let runtime = context.runtime.clone();
        let mut owner = self.owner.subscribe();
        let upload = move || {
            let is_small = page_count.0 as usize <= SMALL_BYTES / page_size.len();

            let limit = if is_small {
                &limits.small
            } else {
                &limits.large
            };
            let turn =
                runtime.block_on(select(Box::pin(limit.acquire()), Box::pin(owner.changed())));
            let Either::Left((_permit, _)) = turn else {
                return Outcome::Revoked(None);
            };
            upload_from(snapshot, staged, |read| {
                file.upload(&store, changed.as_ref(), &directory, read)?;
                if is_first {
                    Tag::create(&store, name.end(), TagKind::WindowStart)?;
                }
                Ok(name)
            })
        };
        let thread = thread::Builder::new()
            .name("archive-pages".to_owned())
            .spawn(upload);
        self.running = Some(thread.expect("the process can start threads"));
        self.is_orphaned = false;
        Ok(())
    }

    /// The file to copy the database to, if that is needed and possible.
    fn take_staged(&mut self, context: &Context) -> Option<Staged> {
        let create = || {
            let scratch = context
                .database
                .archiving()
                .scratch()
                .map_err(io::Error::other)?;
            Ok(Staged {
                file: scratch.create()?,
                _scratch: scratch,
            })
        };
        if !std::mem::take(&mut self.needs_staging) {
            return None;
        }
        let report = |error| {
            self.failure = Some((ArchiveError::Staging(error).to_string(), Instant::now()));
        };
        self.staged.take().or_else(|| create().map_err(report).ok())
    }
}

type ReadPage<'a> = &'a dyn Fn(PageNumber, &mut [u8]) -> io::Result<()>;

/// Runs `upload` on the frozen state, or on a copy of it in `staged`.
fn upload_from(
    snapshot: SnapshotReader,
    staged: Option<Staged>,
    upload: impl FnOnce(ReadPage<'_>) -> Result<Name, ArchiveError>,
) -> Outcome {
    let error = match &staged {
        None => match upload(&|page, into| snapshot.read(page, into)) {
            Ok(name) => return Outcome::Stored(name),
            Err(error) => error,
        },
        Some(Staged { file, .. }) => match snapshot.copy_to(file) {
            Ok(()) => {
                let page_size = snapshot.manifest().page_size;
                drop(snapshot);
                let uploaded =
                    upload(&|page, into| file.read_exact_at(into, page.offset(page_size)));
                return uploaded.map_or_else(Outcome::Failed, Outcome::Stored);
            }
            Err(error) => ArchiveError::Staging(error),
        },
    };
    if snapshot.is_revoked() {
        Outcome::Revoked(staged)
    } else {
        Outcome::Failed(error)
    }
}

const RETRY_DELAY: Duration = Duration::from_secs(10);

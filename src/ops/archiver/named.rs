//! Archives one open replica of a named database, or of the catalog.
//!
//! Hundreds can be open, so none has a thread: timers run the steps of the writer and of the audit
//! on the blocking pool, within the [`Limits`]. The store is left alone until the replica has an
//! unarchived commit. To know that after a sleep, the replica keeps the file `archived`, with the
//! archive's URL and the archived index. Losing the file only costs requests, so it is not synced.
//! After a failed check the file asks for another, so that a sleep does not hide the problem.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use archive::Store;
use host::{Catalog, DatabaseId};
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{sleep, timeout};

use super::audit::{self, Audit};
use super::limits::Limits;
use super::writer::{self, Writer};
use super::{ArchiveError, ArchiveOptions, Context, SHUTDOWN_TIMEOUT};
use replica::Database;
use runtime::blocking::blocking;
use runtime::checks::Check;
use runtime::requests::RequestError;

/// What the archiver knows of a named database in addition.
pub(crate) struct Named {
    pub(crate) uuid: DatabaseId,
    pub(crate) catalog: Catalog,
    pub(crate) limits: Arc<Limits>,
}

impl Named {
    pub(super) fn create_label(&self, store: &Store) -> Result<(), ArchiveError> {
        if self.uuid == DatabaseId::CATALOG {
            return Ok(store.create_label("_catalog")?);
        }
        let unknown = || RequestError::NotReady("this node's catalog is behind".to_owned());
        let record = self.catalog.by_uuid(self.uuid).ok_or_else(unknown)?;
        Ok(store.create_label(record.name.as_str())?)
    }
}

/// The archiver of one replica, from its waking to its sleep.
pub(crate) struct NamedArchiver {
    context: Arc<Context>,
    limits: Arc<Limits>,
    writer: Arc<Mutex<Writer>>,
    audit: Arc<Mutex<Audit>>,
    /// The content of the file `archived`.
    saved: OnceCell<String>,
    /// Whether the last audit has failed, possibly before the last sleep.
    is_suspect: AtomicBool,
}

impl NamedArchiver {
    pub(crate) fn new(
        database: &Database,
        store: Store,
        options: ArchiveOptions,
        named: Named,
    ) -> Self {
        // Otherwise they would be pending for as long as there is nothing to archive.
        for check in [Check::Archive, Check::ArchiveIntegrity, Check::Clock] {
            database.monitor().report(check, None);
        }
        let limits = Arc::clone(&named.limits);
        // One part in memory for each upload.
        let context = Context::new(database, store.with_upload_memory(0), options, Some(named));
        Self {
            writer: Arc::new(Mutex::new(Writer::new(Arc::clone(&context)))),
            audit: Arc::default(),
            saved: OnceCell::new(),
            is_suspect: AtomicBool::new(false),
            context,
            limits,
        }
    }

    /// Archives until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        self.load().await;
        tokio::join!(self.upload(), self.measure_lag(), self.audit_when_due());
    }

    /// Uploads now. Returns whether all commits that were applied before the call are archived.
    pub(crate) async fn drain(&self) -> bool {
        self.load().await;
        let Ok(applied) = self.context.database.archiving().applied_state() else {
            return false;
        };
        let commit = applied.data.map_or(0, |commit| commit.index);
        let mut pause = Duration::ZERO;
        loop {
            // A snapshot that every sleep cancelled would never be stored.
            let is_uploading = self.writer.lock().await.is_uploading();
            if !is_uploading && self.raise_index(0) >= commit {
                break;
            }
            sleep(pause).await;
            pause = (pause * 2).clamp(DRAIN_PAUSE_MIN, writer::UPLOAD_INTERVAL);
            if !self.context.is_active() || !self.step().await {
                return self.raise_index(0) >= commit;
            }
        }
        // Each waking adds an empty entry, which a database that is only read must not retain.
        self.raise_index(applied.index);
        true
    }

    /// On the leader, checks the archive although nothing may have been written.
    pub(crate) async fn maintain(&self) {
        if self.context.is_active() && self.step().await && self.drain().await {
            let verifies = self.context.options.verify_interval.is_some();
            if !self.audit(verifies).await {
                // The audit may have requested a snapshot.
                self.writer.lock().await.probe_next();
                self.step().await;
            }
        }
    }

    /// Flushes, awaits the running steps, and saves the archived index. [`Self::run`] has ended.
    pub(crate) async fn stop(&self) {
        let finish = async {
            self.drain().await;
            let has_conflict = self.writer.lock().await.has_conflict;
            let text = if has_conflict || self.is_suspect.load(Ordering::Relaxed) {
                SUSPECT.to_owned()
            } else {
                format!("{}\n{}\n", self.context.store.url(), self.raise_index(0))
            };
            if text != self.load().await {
                let path = self.context.database.config().data_dir.join(FILE);
                drop(blocking(|| std::fs::write(path, text)).await);
            }
            drop(self.audit.lock().await);
        };
        if timeout(SHUTDOWN_TIMEOUT, finish).await.is_err() {
            let url = self.context.store.url();
            tracing::debug!(url, "closing before the archiver has finished");
        }
    }

    /// Reads the file `archived` once, and returns its content.
    async fn load(&self) -> &str {
        let read = async || {
            let database = &self.context.database;
            let url = self.context.store.url();
            let path = database.config().data_dir.join(FILE);
            let text = blocking(|| std::fs::read_to_string(path).unwrap_or_default()).await;
            let fields = text.split_once('\n').filter(|(saved, _)| *saved == url);
            let index = fields.map_or(0, |(_, index)| index.trim().parse().unwrap_or(0));
            self.raise_index(index);
            self.is_suspect.store(text == SUSPECT, Ordering::Relaxed);
            text
        };
        self.saved.get_or_init(read).await
    }

    /// Raises the archived index to at least `index`, and returns it.
    fn raise_index(&self, mut index: u64) -> u64 {
        let archiving = self.context.database.archiving();
        archiving.update_archive_status(|status| {
            index = index.max(status.index);
            status.index = index;
        });
        index
    }

    /// The index of the last commit, unless it is known to be archived.
    fn unarchived(&self) -> Option<u64> {
        let applied = self.context.database.archiving().applied_state().ok()?;
        Some(applied.data?.index).filter(|index| *index > self.raise_index(0))
    }

    /// Returns whether the step succeeded.
    async fn step(&self) -> bool {
        let mut writer = Arc::clone(&self.writer).lock_owned().await;
        let context = Arc::clone(&self.context);
        let step = move || writer.step(context.is_active(), &writer::watchdog(&context));
        self.limits.small.run(step).await
    }

    async fn upload(&self) {
        let opened_at = Instant::now();
        loop {
            let is_leading = self.writer.lock().await.is_leading;
            let has_need = self.context.is_active() || opened_at.elapsed() >= FOLLOWER_DELAY;
            if !is_leading {
                let monitor = self.context.database.monitor();
                monitor.report(Check::ArchiveTimeline, None);
            }
            let is_due = is_leading || (has_need && self.unarchived().is_some());
            if is_due && !self.step().await {
                sleep(writer::RETRY_DELAY).await;
            } else {
                sleep(writer::UPLOAD_INTERVAL).await;
            }
        }
    }

    /// Runs beside the uploads, so that the measurement continues while the store hangs.
    async fn measure_lag(&self) {
        let mut oldest: Option<(u64, Instant)> = None;
        loop {
            oldest.take_if(|(index, _)| *index <= self.raise_index(0));
            let newest = self.unarchived().filter(|_| self.context.is_active());
            oldest = newest.map(|index| oldest.unwrap_or((index, Instant::now())));
            let archiving = self.context.database.archiving();
            archiving.update_archive_status(|status| {
                self.context.store.url().clone_into(&mut status.url);
                status.unarchived_since = oldest.map(|(_, seen_at)| seen_at);
            });
            sleep(writer::UPLOAD_INTERVAL).await;
        }
    }

    /// Audits after each snapshot that this replica has stored, and daily while it stays open.
    async fn audit_when_due(&self) {
        let mut audit_at = Instant::now() + AUDIT_INTERVAL;
        let mut verified_at = Instant::now();
        let mut audited = None;
        let mut rechecks = self.load().await == SUSPECT;
        loop {
            sleep(writer::UPLOAD_INTERVAL).await;
            if self.context.is_active() && std::mem::take(&mut rechecks) {
                self.maintain().await;
                audit_at = Instant::now() + AUDIT_RETRY;
            }
            let stored = self.writer.lock().await.stored_snapshot();
            let interval = self.context.options.verify_interval;
            let verifies = interval.is_some_and(|interval| verified_at.elapsed() >= interval);
            if stored != audited || verifies || Instant::now() >= audit_at {
                let has_passed = self.audit(verifies).await;
                let pause = if has_passed {
                    AUDIT_INTERVAL
                } else {
                    AUDIT_RETRY
                };
                (audited, audit_at) = (stored, Instant::now() + pause);
                if verifies {
                    verified_at = Instant::now();
                }
            }
        }
    }

    /// Returns whether the audit has found no problem.
    async fn audit(&self, verifies: bool) -> bool {
        let mut audit = Arc::clone(&self.audit).lock_owned().await;
        let context = Arc::clone(&self.context);
        let work = move || {
            let monitor = context.database.monitor();
            let Some(progress) = *context.progress.lock() else {
                monitor.report(Check::ArchiveIntegrity, None);
                monitor.report(Check::ArchiveVerification, None);
                return true;
            };
            let problem = audit::problem_of(audit.run(&context, &progress));
            let is_intact = problem.is_none();
            monitor.report(Check::ArchiveIntegrity, problem);
            (!verifies || audit::verify_and_report(&context, progress.timeline)) && is_intact
        };
        let has_passed = self.limits.audits.run(work).await;
        self.is_suspect.store(!has_passed, Ordering::Relaxed);
        has_passed
    }
}

const FILE: &str = "archived";
const SUSPECT: &str = "check again\n";
/// A follower that sleeps sooner learns the archived index from its leader.
const FOLLOWER_DELAY: Duration = Duration::from_secs(120);
const DRAIN_PAUSE_MIN: Duration = Duration::from_millis(10);
const AUDIT_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const AUDIT_RETRY: Duration = Duration::from_secs(60);

//! The tasks that archive one open replica.
//!
//! Hundreds of replicas can be open, so none has a thread: timers run the steps of the writer and
//! of the audit on the blocking pool, within the limits of the [`Policy`].
//!
//! An archiver that works on demand must know after a sleep whether it has unarchived commits. It
//! keeps the file `archived`, with the archive's URL and the archived index. Losing the file only
//! costs requests, so it is not synced. After a failed check the file asks for another, so that a
//! sleep does not hide the problem.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use tokio::sync::{Mutex, OnceCell, OwnedMutexGuard, Semaphore};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use wallaby_archive::{Mark, Store};

use super::audit::{Audit, Due};
use super::context::{ArchiveOptions, Context};
use super::lag::Lag;
use super::old_volume;
use super::policy::Policy;
use super::writer::{self, Writer};
use wallaby_replica::Database;
use wallaby_runtime::health::checks::Check;
use wallaby_runtime::start::Archive;
use wallaby_runtime::tasks::blocking::blocking;

/// Archives a replica's commits while it leads. Dropping it ends its tasks without a last upload.
pub struct Archiver {
    driver: Arc<Driver>,
    tasks: parking_lot::Mutex<JoinSet<()>>,
    /// The upload for which evictions are deferred. A replica gets one each time that it opens.
    reprieve: OnceLock<AbortHandle>,
}

impl Archiver {
    pub(crate) fn start(
        database: &Database,
        store: Store,
        options: ArchiveOptions,
        policy: Policy,
    ) -> Self {
        if policy.schedule.is_on_demand {
            // Otherwise they would be pending for as long as there is nothing to archive.
            for check in [
                Check::Archive,
                Check::ArchiveTimeline,
                Check::ArchiveIntegrity,
            ] {
                database.monitor().report(check, None);
            }
        }
        let context = Context::new(database, store, options, policy);
        let driver = Arc::new(Driver {
            writer: Arc::new(Mutex::new(Writer::new(Arc::clone(&context)))),
            audit: Arc::new(Mutex::new(Audit::new(&context))),
            saved: OnceCell::new(),
            is_suspect: AtomicBool::new(false),
            is_uploading: Arc::default(),
            context,
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&driver).upload());
        tasks.spawn(Arc::clone(&driver).compare_after_start());
        tasks.spawn(Arc::clone(&driver).measure_lag());
        tasks.spawn(Arc::clone(&driver).audit_when_due());
        Self {
            driver,
            tasks: tasks.into(),
            reprieve: OnceLock::new(),
        }
    }

    /// Uploads now. Returns whether all commits that were applied before the call are archived.
    pub(crate) async fn drain(&self) -> bool {
        self.driver.drain().await
    }

    /// Uploads now, unless the store is known to be slow.
    pub(crate) async fn drain_if_fast(&self) {
        let driver = &self.driver;
        driver.load().await;
        // Draining without work takes no time, and releases the log.
        if self.is_drained() && driver.drain().now_or_never().is_some() {
            return;
        }
        driver
            .context
            .policy
            .limits
            .wait_if_fast(driver.drain())
            .await;
    }

    /// Whether nothing is left to upload.
    pub(crate) fn is_drained(&self) -> bool {
        let applied = self.driver.context.database.archiving().applied_state();
        applied.is_ok_and(|applied| {
            self.driver
                .has_stored(applied.data.map_or(0, |at| at.index))
        })
    }

    /// Whether an upload to a store that responds has one of the permits of `reprieves`.
    pub(crate) fn defers_eviction(&self, reprieves: &Arc<Semaphore>) -> bool {
        if self.driver.context.store.silence() > SILENCE_MAX {
            return false;
        }
        if let Ok(permit) = Arc::clone(reprieves).try_acquire_owned() {
            let driver = Arc::clone(&self.driver);
            let upload = async move {
                driver.drain().await;
                drop(permit);
            };
            self.reprieve
                .get_or_init(|| self.tasks.lock().spawn(upload));
        }
        self.reprieve.get().is_some_and(|task| !task.is_finished())
    }

    /// On the leader, checks the archive although nothing may have been written.
    pub(crate) async fn maintain(&self) {
        self.driver.maintain().await;
    }

    /// On the leader, compares the archive with the database, and uploads what is missing or was
    /// requested. Returns whether that is done. The checks report the defects that remain.
    pub(crate) async fn review(&self, verifies: bool, selects: bool) -> bool {
        let driver = &self.driver;
        driver.review(verifies).await
            || (selects && driver.select_own().await && driver.review(verifies).await)
    }

    pub(crate) fn handle(&self) -> ArchiverHandle {
        ArchiverHandle {
            driver: Arc::downgrade(&self.driver),
            next_probe_at: Mutex::new(Instant::now()),
        }
    }

    /// Ends the tasks, and uploads the last commits, because no other leader may follow to do so.
    /// Gives up after two seconds, so that a hung store cannot keep the replica open.
    pub async fn stop(&self) {
        self.tasks.lock().abort_all();
        let driver = &self.driver;
        let mut is_drained = false;
        let finish = async {
            is_drained = driver.drain().await;
            driver.wait_for_uploads().await;
        };
        let _ = timeout(SHUTDOWN_TIMEOUT, finish).await;
        if !is_drained && driver.context.is_active() {
            let url = driver.context.store.url();
            tracing::warn!(url, "stopping before the last uploads have completed");
        }
    }

    /// Ends the tasks of a replica that will wake again if it has commits left to upload.
    pub(crate) async fn suspend(&self) {
        self.tasks.lock().abort_all();
        let driver = &self.driver;
        let finish = async {
            driver.wait_for_uploads().await;
            // The database may reopen at once, and its audits should not overlap.
            drop(driver.audit.lock().await);
            true
        };
        driver.context.policy.limits.wait_if_fast(finish).await;
        driver.save().await;
    }
}

impl fmt::Debug for Archiver {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Archiver")
    }
}

/// Access to the archiver of the default database, which does not keep it running.
pub(crate) struct ArchiverHandle {
    driver: Weak<Driver>,
    /// Limits the rate at which clients cause requests to the store.
    next_probe_at: Mutex<Instant>,
}

impl ArchiverHandle {
    pub(crate) fn marks(&self) -> BTreeSet<Mark> {
        let marks = |driver: Arc<Driver>| driver.context.findings.lock().marks.clone();
        self.driver.upgrade().map(marks).unwrap_or_default()
    }

    pub(crate) fn is_selected(&self) -> bool {
        let driver = self.driver.upgrade();
        driver.is_some_and(|driver| driver.context.findings.lock().is_selected)
    }

    pub(crate) fn view(&self) -> Option<wallaby_host::ArchiveView> {
        self.driver.upgrade()?.context.view.lock().clone()
    }

    /// Reads the timelines and the marks now, unless an earlier call has just done so.
    pub(crate) async fn probe(&self) -> Option<()> {
        let driver = self.driver.upgrade()?;
        let mut next_at = self.next_probe_at.try_lock().ok()?;
        (Instant::now() >= *next_at).then_some(())?;
        *next_at = Instant::now() + PROBE_INTERVAL_MIN;
        driver.writer.lock().await.probe_next();
        if driver.step().await && driver.context.has_mark(&Mark::Verified) {
            let audit = Arc::clone(&driver.audit).try_lock_owned().ok()?;
            let due = Due {
                integrity: false,
                verification: false,
                times: true,
            };
            driver.run_audit(audit, due).await;
        }
        Some(())
    }
}

/// The state of an archiver's tasks. A step keeps its lock even if its task has ended.
struct Driver {
    context: Arc<Context>,
    writer: Arc<Mutex<Writer>>,
    audit: Arc<Mutex<Audit>>,
    /// The content of the file `archived`.
    saved: OnceCell<String>,
    /// Whether the last audit has failed, possibly before the last sleep.
    is_suspect: AtomicBool,
    /// Whether the last step has left a page file to be uploaded. A hung step locks the writer.
    is_uploading: Arc<AtomicBool>,
}

impl Driver {
    async fn upload(self: Arc<Self>) {
        self.load().await;
        let opened_at = Instant::now();
        if !self.is_on_demand() {
            self.wait_by_role(READY_POLL, READY_POLL).await;
        }
        loop {
            let is_leader = self.context.is_active();
            let has_need = is_leader || opened_at.elapsed() >= FOLLOWER_DELAY;
            let is_due = !self.is_on_demand()
                || self.writer.lock().await.is_leading
                || (has_need && self.has_unarchived_commit());
            if is_due && !self.step().await {
                self.wait_by_role(RETRY_DELAY, RETRY_DELAY).await;
            } else if is_leader {
                self.rest().await;
                sleep(UPLOAD_INTERVAL).await;
            } else {
                self.wait_by_role(READY_POLL, FOLLOWER_POLL).await;
            }
        }
    }

    /// Tells the decision about the start what the archive holds, until that cannot hold writes.
    async fn compare_after_start(self: Arc<Self>) {
        let database = &self.context.database;
        let start = database.group().start();
        while !matches!(start.facts().archive, Archive::Empty | Archive::Used(_)) {
            database.wait_elected().await;
            let own = database.archiving().applied_state().ok();
            let Some(own) = own.filter(|_| self.context.is_active()) else {
                sleep(DRAIN_PAUSE_MIN).await;
                continue;
            };
            if start.observe_commit(own.time) {
                return;
            }
            let context = Arc::clone(&self.context);
            let compare = move || old_volume::compare(&context, &own);
            let found = self.context.policy.limits.small.run(compare).await;
            start.observe(|facts| facts.archive = found.clone());
            match found {
                Archive::Ahead(newer) => self.hold(newer.selection.is_some()).await,
                Archive::Unreadable(_) => sleep(RETRY_DELAY).await,
                _ => {}
            }
        }
    }

    /// Waits before the next comparison. Only a leader holds writes.
    async fn hold(&self, has_timeline: bool) {
        // An operator rejects the newer commits by selecting this leader's timeline.
        self.load().await;
        self.context.distrust();
        self.writer.lock().await.probe_next();
        if !self.step().await || has_timeline {
            sleep(UPLOAD_INTERVAL).await;
        }
        if !self.context.is_active() {
            let start = self.context.database.group().start();
            start.observe(|facts| facts.archive = Archive::Unread);
        }
    }

    /// Takes no permit and no thread, so that the measurement continues while the store hangs.
    async fn measure_lag(self: Arc<Self>) {
        self.load().await;
        let pause = self.context.policy.schedule.poll_interval;
        let mut lag = Lag::default();
        loop {
            let is_settled = lag.sample(&self.context, self.restorable_index());
            self.wait_by_role(pause, if is_settled { CLOCK_INTERVAL } else { pause })
                .await;
        }
    }

    async fn audit_when_due(self: Arc<Self>) {
        let mut rechecks = self.load().await == Some(SUSPECT);
        let context = &self.context;
        let pause = context.policy.schedule.poll_interval;
        let mut follower_pause = pause;
        loop {
            self.wait_by_role(pause, follower_pause).await;
            if context.is_active() && std::mem::take(&mut rechecks) {
                self.maintain().await;
            }
            let mut audit = Arc::clone(&self.audit).lock_owned().await;
            let Some(progress) = *context.progress.lock() else {
                audit.suspend(context);
                // Nothing changes until the node is elected.
                follower_pause = Duration::MAX;
                continue;
            };
            follower_pause = pause;
            let due = audit.due(context, &progress, self.is_suspect.load(Ordering::Relaxed));
            if due.integrity || due.verification || due.times {
                self.run_audit(audit, due).await;
            }
        }
    }

    async fn drain(&self) -> bool {
        self.load().await;
        let Ok(applied) = self.context.database.archiving().applied_state() else {
            return false;
        };
        let commit = applied.data.map_or(0, |commit| commit.index);
        let mut pause = Duration::ZERO;
        while !self.has_stored(commit) {
            sleep(pause).await;
            pause = (pause * 2).clamp(DRAIN_PAUSE_MIN, UPLOAD_INTERVAL);
            if !self.context.is_active()
                || !self.step().await
                || self.writer.lock().await.is_stuck()
            {
                return self.restorable_index() >= commit;
            }
        }
        if self.is_on_demand() {
            // Each waking adds an empty entry, which a database that is only read must not retain.
            self.raise_index(applied.index);
        }
        true
    }

    fn has_stored(&self, commit_index: u64) -> bool {
        // A snapshot that every sleep cancelled would never be stored.
        !self.is_uploading.load(Ordering::Relaxed) && self.restorable_index() >= commit_index
    }

    /// Closing the replica would cost the timeline a snapshot that may be almost stored.
    async fn wait_for_uploads(&self) {
        while self.writer.lock().await.has_upload_thread() {
            sleep(DRAIN_PAUSE_MIN).await;
        }
    }

    async fn maintain(&self) {
        self.review(self.context.options.verify_interval.is_some())
            .await;
    }

    async fn review(&self, verifies: bool) -> bool {
        // The saved index must not override what the review finds.
        self.load().await;
        if !self.probe_and_drain().await {
            return false;
        }
        // The label would otherwise depend for ever on the key under which it was created.
        let context = Arc::clone(&self.context);
        let relabel =
            move || context.store.key_fingerprints().is_empty() || context.store_label().is_ok();
        if !self.context.policy.limits.small.run(relabel).await {
            return false;
        }
        let audit = Arc::clone(&self.audit).lock_owned().await;
        let due = audit.for_review(verifies);
        // An audit that fails may have requested a snapshot.
        self.run_audit(audit, due).await || self.probe_and_drain().await
    }

    async fn select_own(&self) -> bool {
        let writer = Arc::clone(&self.writer).lock_owned().await;
        self.context
            .policy
            .limits
            .small
            .run(move || writer.select_own())
            .await
    }

    async fn probe_and_drain(&self) -> bool {
        self.writer.lock().await.probe_next();
        self.context.is_active()
            && self.step().await
            && self.drain().await
            && !self.writer.lock().await.is_stuck()
            && self.context.is_active()
    }

    /// Runs a step of the writer, and returns whether it succeeded.
    async fn step(&self) -> bool {
        let mut writer = Arc::clone(&self.writer).lock_owned().await;
        let context = Arc::clone(&self.context);
        // The watchdog also covers the wait for a permit, because hung steps may hold them all.
        let watchdog = writer::watchdog(&context);
        let is_uploading = Arc::clone(&self.is_uploading);
        let step = move || {
            let has_succeeded = writer.step(context.is_active(), &watchdog);
            is_uploading.store(writer.is_uploading(), Ordering::Relaxed);
            has_succeeded
        };
        self.context.policy.limits.small.run(step).await
    }

    /// Returns whether the audit knows of no problem.
    async fn run_audit(&self, mut audit: OwnedMutexGuard<Audit>, due: Due) -> bool {
        let context = Arc::clone(&self.context);
        let work = move || audit.run(&context, due);
        let has_passed = self.context.policy.limits.audits.run(work).await;
        self.is_suspect.store(!has_passed, Ordering::Relaxed);
        has_passed
    }

    /// Sleeps for `pause` on an elected leader. Any other node sleeps until it is elected, for at
    /// most `follower_pause`.
    async fn wait_by_role(&self, pause: Duration, follower_pause: Duration) {
        self.rest().await;
        let mut elected = self.context.database.wait_elected();
        if (&mut elected).now_or_never().is_some() {
            sleep(pause).await;
        } else {
            let _ = timeout(follower_pause, elected).await;
        }
    }

    /// Slows down the timers of an idle replica. Snapshots and audits still become due with time.
    async fn rest(&self) {
        if self.is_on_demand() && !self.is_uploading.load(Ordering::Relaxed) {
            let active = self
                .context
                .database
                .archiving()
                .wait_active(self.restorable_index());
            let _ = timeout(IDLE_POLL, active).await;
        }
    }

    fn is_on_demand(&self) -> bool {
        self.context.policy.schedule.is_on_demand
    }

    /// Reads the file `archived` once, and returns its content, unless this archiver keeps none.
    async fn load(&self) -> Option<&str> {
        if !self.is_on_demand() {
            return None;
        }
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
        Some(self.saved.get_or_init(read).await)
    }

    /// Updates the file `archived`.
    async fn save(&self) {
        let saved = self.load().await;
        let text = if self.is_suspect.load(Ordering::Relaxed) {
            SUSPECT.to_owned()
        } else {
            format!(
                "{}\n{}\n",
                self.context.store.url(),
                self.restorable_index()
            )
        };
        if saved.is_some_and(|saved| saved != text) {
            let path = self.context.database.config().data_dir.join(FILE);
            drop(blocking(|| std::fs::write(path, text)).await);
        }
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

    /// The index up to which this node knows that the archive can be restored.
    fn restorable_index(&self) -> u64 {
        if self.is_on_demand() {
            return self.raise_index(0);
        }
        let progress = *self.context.progress.lock();
        let progress = progress.filter(|progress| progress.is_restorable);
        progress.map_or(0, |progress| progress.state.index)
    }

    fn has_unarchived_commit(&self) -> bool {
        let applied = self.context.database.archiving().applied_state().ok();
        let commit = applied.and_then(|applied| applied.data);
        commit.is_some_and(|commit| commit.index > self.restorable_index())
    }
}

const FILE: &str = "archived";
const SUSPECT: &str = "check again\n";
/// One second between a commit and its arrival in the store, less the time for the upload.
const UPLOAD_INTERVAL: Duration = Duration::from_millis(850);
/// How often a node that has been elected checks whether it can begin.
const READY_POLL: Duration = Duration::from_millis(200);
const PROBE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const IDLE_POLL: Duration = Duration::from_secs(10);
const FOLLOWER_POLL: Duration = Duration::from_secs(10);
/// A follower that sleeps sooner learns the archived index from its leader.
const FOLLOWER_DELAY: Duration = Duration::from_secs(120);
/// How often a follower, which has no commits to sample, checks the leader's clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(2);
const DRAIN_PAUSE_MIN: Duration = Duration::from_millis(10);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// A store that is silent for longer counts as hung.
const SILENCE_MAX: Duration = Duration::from_secs(5);

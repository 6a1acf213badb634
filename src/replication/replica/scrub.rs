//! The scrub of an open replica, which verifies every file that its next opening would read.
//!
//! Corrupt pages are fetched from other nodes, a corrupt log segment is discarded, and all other
//! files are written again from what the replica has in memory or still has open.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;

use wallaby_consensus::members::membership::Membership;
use wallaby_pages::{CheckpointRecord, PageCheck, ScrubProgress};
use wallaby_raft_log::log::Log;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::error::Error;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::data_dir::member_list::MemberList;
use wallaby_store::open::Store;
use wallaby_store::repair::Repairs;
use wallaby_store::repair::scrub_files;
use wallaby_store::reply_cache::{self, ReplyCache};
use wallaby_store::settings::SettingsStore;
use wallaby_store::writer_thread::{Job, WriterHandle};

/// For whom a scrub runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ScrubMode {
    /// The scrub reads at `--scrub-rate`, and does nothing if that is 0.
    Background,
    /// An operator waits, so the scrub reads as fast as the disk allows.
    Requested,
}

/// Why a scrub has not left its replica intact.
#[derive(Debug, thiserror::Error)]
pub enum ScrubError {
    /// The scrub can be repeated shortly.
    #[error("the replica is closed or has no data yet; see `wallaby status`")]
    NotOpen,
    /// Carries the first of the pages.
    #[error(
        "no running node has an intact copy of {0}; start the other nodes, or restore a backup"
    )]
    Pages(String),
    /// A part of the log or of the WAL is corrupt, and still needed.
    #[error("{0}; the repair needs a checkpoint and free space; see `wallaby status`")]
    AwaitsCheckpoint(String),
    /// New files would make the old ones an outdated copy with the same Raft ID.
    #[error("the replica's files were moved or unmounted; put them back")]
    Moved,
    /// A file cannot be written again.
    #[error("cannot repair the corrupt {0}: {1}")]
    File(&'static str, Error),
}

/// Verifies and repairs the files of one replica.
pub(crate) struct Scrubber {
    options: Arc<DatabaseConfig>,
    health: Arc<Health>,
    log: Log,
    applied_state: Arc<AppliedStateTracker>,
    repairs: Arc<Repairs>,
    settings: Arc<SettingsStore>,
    reply_cache: Arc<ReplyCache>,
    writer_thread: Arc<WriterHandle>,
    membership: Arc<Membership>,
    has_member_list: bool,
    /// Keeps two scrubs from writing the same file.
    rewriting: Arc<Mutex<()>>,
}

impl Scrubber {
    pub(crate) fn new(
        env: &Environment,
        store: &Store,
        membership: &Arc<Membership>,
        has_member_list: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            options: Arc::clone(&env.options),
            health: Arc::clone(&env.health),
            log: store.log.clone(),
            applied_state: Arc::clone(&store.applied_state),
            repairs: Arc::clone(&store.repairs),
            settings: Arc::clone(&store.settings),
            reply_cache: Arc::clone(&store.reply_cache),
            writer_thread: Arc::clone(&store.writer_thread),
            membership: Arc::clone(membership),
            has_member_list,
            rewriting: Arc::default(),
        })
    }

    /// Scrubs periodically. After an unclean shutdown, which may have lost writes, the first pass
    /// starts immediately.
    pub(crate) async fn run(self: Arc<Self>, was_closed: bool) {
        if let Some(time) = self.in_dir(scrub_files::scrubbed_at).await {
            self.repairs.set_scrubbed_at(time);
        }
        let rate = self.options.scrub_rate;
        let interval = self.options.scrub_interval;
        if rate == 0 {
            return;
        }
        if was_closed {
            sleep(interval.min(INITIAL_DELAY)).await;
        }
        // The database may not exist yet.
        let mut reached = self.applied_state.watch();
        if reached
            .wait_for(|reached| reached.data.is_some())
            .await
            .is_err()
        {
            return;
        }
        loop {
            let started = Instant::now();
            // The health checks report what is left unrepaired.
            drop(self.once(rate, &mut Vec::new()).await);
            sleep(interval.saturating_sub(started.elapsed()).max(PAUSE_MIN)).await;
        }
    }

    /// Runs one pass at `rate` bytes per second, adds the corruption that it meets to `found`, and
    /// waits for the repairs.
    pub(crate) async fn once(&self, rate: u64, found: &mut Vec<String>) -> Result<(), ScrubError> {
        let page_check = self.repairs.page_check().ok_or(ScrubError::NotOpen)?;
        let checker = Arc::clone(page_check);
        if blocking(move || checker.is_moved()).await {
            return Err(ScrubError::Moved);
        }
        let dir = self.options.data_dir.clone();
        self.rewrite("directory", found, move || restore_directories(&dir))
            .await
            .inspect_err(|error| self.report(Some(error)))?;
        let started = Instant::now();
        let repaired = page_check.repaired_count();
        self.page_pass(page_check, rate).await;
        let corrupt = page_check.detected_count().saturating_sub(repaired);
        found.extend((corrupt > 0).then(|| format!("corrupt pages: {corrupt}")));
        found.extend(log_pass(&self.log, rate).await);
        let pages = wait_for_pages(page_check).await;
        // Discarding a segment reads all pages again.
        let log = self.wait_for_log(started.elapsed() * 2).await;
        let files = self.repair_files(page_check, found).await;
        self.report(files.as_ref().err());
        // Closed files pass every check.
        if self.health.failure().is_some() || !page_check.has_files() {
            return Err(ScrubError::NotOpen);
        }
        pages.and(log).and(files)?;
        self.in_dir(scrub_files::record_scrub).await;
        self.repairs.set_scrubbed_at(SystemTime::now());
        Ok(())
    }

    /// Publishes whether a file awaits its repair.
    fn report(&self, failure: Option<&ScrubError>) {
        let problem = match failure {
            None | Some(ScrubError::NotOpen) => None,
            Some(error) => Some(Problem::critical(
                format!("The replica may not survive a restart: {error}."),
                "Keep the node running, check its disk and free space, and run `wallaby scrub`.",
            )),
        };
        self.health.reported.set(Check::Corruption, problem);
    }

    async fn wait_for_log(&self, allowance: Duration) -> Result<(), ScrubError> {
        let deadline = Instant::now() + REPAIR_TIMEOUT * 2 + allowance;
        while let Some(segment) = self.log.corrupt_segment() {
            if Instant::now() > deadline {
                return Err(ScrubError::AwaitsCheckpoint(segment.finding));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn repair_files(
        &self,
        page_check: &Arc<PageCheck>,
        found: &mut Vec<String>,
    ) -> Result<(), ScrubError> {
        let settings = Arc::clone(&self.settings);
        self.rewrite("settings", found, move || settings.repair())
            .await?;
        let reply_cache = Arc::clone(&self.reply_cache);
        self.rewrite("receipts", found, move || reply_cache.repair())
            .await?;
        if self.has_member_list && !self.in_dir(MemberList::is_intact).await {
            found.push(missing_or_corrupt("members"));
            self.repairs.request_member_list();
            // A failure to write the list fails the replica, which ends this task.
            while !self.in_dir(MemberList::is_intact).await {
                sleep(POLL_INTERVAL).await;
            }
        }
        // A replica whose vote is not on disk must neither reopen nor get its identity back.
        if self
            .log
            .corrupt_segment()
            .is_some_and(|segment| segment.is_last)
        {
            return Ok(());
        }
        let membership = Arc::clone(&self.membership);
        self.rewrite("identity", found, move || membership.repair_identity())
            .await?;
        self.repair_database_files(page_check, found).await
    }

    async fn repair_database_files(
        &self,
        page_check: &Arc<PageCheck>,
        found: &mut Vec<String>,
    ) -> Result<(), ScrubError> {
        let page_check = Arc::clone(page_check);
        let is_unlinked = self.in_dir(move |_: &Path| page_check.is_unlinked()).await;
        if is_unlinked {
            // The repair reopens the replica, which may cancel this scrub before the reply arrives.
            found.push("the database file or its WAL was deleted or replaced".to_owned());
        }
        // A running checkpoint looks like a corrupt record, so the writer thread decides.
        if is_unlinked || self.in_dir(CheckpointRecord::verify).await.is_err() {
            let (done, repaired) = oneshot::channel();
            self.writer_thread.submit(Job::RepairFiles { done });
            let repaired = repaired.await.map_err(|_| ScrubError::NotOpen)?;
            found.extend(repaired.map_err(|error| ScrubError::File("database files", error))?);
        }
        let Err(error) = self.in_dir(CheckpointRecord::verify_overlay).await else {
            return Ok(());
        };
        found.push(error.to_string());
        // Only the record of an unfinished checkpoint depends on the WAL.
        sleep(REPAIR_TIMEOUT).await;
        let verified = self.in_dir(CheckpointRecord::verify_overlay).await;
        verified.map_err(|error| ScrubError::AwaitsCheckpoint(error.to_string()))
    }

    /// Runs `repair`, which returns whether it had to write `file` again.
    async fn rewrite(
        &self,
        file: &'static str,
        found: &mut Vec<String>,
        repair: impl FnOnce() -> Result<bool, Error> + Send + 'static,
    ) -> Result<(), ScrubError> {
        let rewriting = Arc::clone(&self.rewriting);
        let repairing = blocking(move || {
            let _turn = rewriting.lock();
            repair()
        });
        let is_repaired = repairing.await.map_err(|error| {
            // A failed sync is never retried. Without space or descriptors, the replica runs on.
            if !error.is_disk_full() && !lacks_descriptors(&error) {
                self.health
                    .fail(format!("cannot repair the {file}: {error}"));
            }
            ScrubError::File(file, error)
        })?;
        if is_repaired {
            tracing::warn!(file, "repaired a corrupt file; check the disk");
            found.push(missing_or_corrupt(file));
        }
        Ok(())
    }

    async fn in_dir<T: Send + 'static>(&self, work: impl FnOnce(&Path) -> T + Send + 'static) -> T {
        let options = Arc::clone(&self.options);
        blocking(move || work(&options.data_dir)).await
    }

    /// Verifies every page as fast as the disk allows, even if scrubbing is disabled.
    pub(crate) async fn verify_pages(&self) {
        if let Some(page_check) = self.repairs.page_check() {
            self.page_pass(page_check, u64::MAX).await;
        }
    }

    async fn page_pass(&self, page_check: &Arc<PageCheck>, rate: u64) {
        let before = page_check.detected_count();
        let started = Instant::now();
        let slice = u32::try_from(SLICE_BYTES / page_check.page_size().len()).expect("few pages");
        let slice_time = Duration::from_secs_f64(SLICE_BYTES as f64 / rate as f64);
        let mut at = ScrubProgress { next: 1, pages: 0 };
        loop {
            let checker = Arc::clone(page_check);
            let started = Instant::now();
            at = blocking(move || checker.scrub(at.next, slice)).await;
            self.repairs.set_scrub_progress(at);
            if at.next > at.pages {
                break;
            }
            sleep(slice_time.saturating_sub(started.elapsed())).await;
        }
        let corrupt = page_check.detected_count() - before;
        tracing::debug!(
            pages = at.pages,
            corrupt,
            elapsed = ?started.elapsed(),
            "scrub completed"
        );
    }
}

fn lacks_descriptors(error: &Error) -> bool {
    use rustix::io::Errno;
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    let mut codes = causes.filter_map(|cause| Errno::from_io_error(cause.downcast_ref()?));
    codes.any(|code| [Errno::MFILE, Errno::NFILE].contains(&code))
}

fn missing_or_corrupt(file: &str) -> String {
    format!("missing or corrupt: {file}")
}

/// Creates the directories that were deleted under the replica, and returns whether any was.
fn restore_directories(dir: &Path) -> Result<bool, Error> {
    let mut missing = vec![dir.join("log"), dir.join(reply_cache::DIRECTORY)];
    missing.retain(|path| matches!(path.try_exists(), Ok(false)));
    let directory = wallaby_pages::Directory::new(dir);
    for path in &missing {
        let mut builder = std::fs::DirBuilder::new();
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        let created = builder.recursive(true).create(path).and_then(|()| {
            directory.sync()?;
            std::fs::File::open(dir.join(".."))?.sync_all()
        });
        created.map_err(Error::io(format!("create {}", path.display())))?;
    }
    Ok(!missing.is_empty())
}

/// Waits for as long as the repair of the corrupt pages makes progress.
async fn wait_for_pages(page_check: &PageCheck) -> Result<(), ScrubError> {
    let mut repaired = page_check.repaired_count();
    let mut progressed_at = Instant::now();
    while let Some(first) = page_check.corrupt_pages().first() {
        if std::mem::replace(&mut repaired, page_check.repaired_count()) < repaired {
            progressed_at = Instant::now();
        } else if progressed_at.elapsed() > REPAIR_TIMEOUT {
            return Err(ScrubError::Pages(page_check.describe(first.location)));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the last corruption that the pass has met.
async fn log_pass(log: &Log, rate: u64) -> Option<String> {
    let mut scrub = log.scrub();
    loop {
        let started = Instant::now();
        let (bytes, rest) = blocking(move || (scrub.step(SLICE_BYTES as u64), scrub)).await;
        scrub = rest;
        let Some(bytes) = bytes else {
            return scrub.into_finding();
        };
        let time = Duration::from_secs_f64(bytes as f64 / rate as f64);
        sleep(time.saturating_sub(started.elapsed())).await;
    }
}

/// The bytes read in one step, which bounds how long the scrub can delay a reader.
const SLICE_BYTES: usize = 256 << 10;
/// The delay of the first pass after a clean shutdown, so that it does not slow down startup.
const INITIAL_DELAY: Duration = Duration::from_secs(600);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Twice the longest pause between two attempts to fetch a page.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);

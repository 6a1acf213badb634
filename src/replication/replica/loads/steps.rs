//! Replaces the database with a SQLite file of any size, while holding the write lock.
//!
//! 1. The pages that both have are compared. Those that differ must fit into one transaction.
//! 2. The further pages of the file are appended in bounded steps, which no reader sees; see
//!    [`LoadFile`]. Checkpoints and purges run between the steps, and the file shrinks.
//! 3. The switch commits the differing pages, among them page 1.
//!
//! A load that ends before its switch needs no undo. Whichever node leads cuts the trailing pages
//! off before its next write.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use super::Loads;
use wallaby_pages::{LoadFile, SpooledBytes, SubmittedPages};
use wallaby_raft_log::LeaderId;
use wallaby_runtime::auth::client::ClientKey;
use wallaby_runtime::health::report::LoadProgress;
use wallaby_runtime::requests::idempotency_key::IdempotencyKey;
use wallaby_runtime::requests::{LeaderError, RequestError};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_sql::CancelToken;
use wallaby_store::data_dir::upload::failed;
use wallaby_store::disk::reservation::Reservation;
use wallaby_store::reply_cache::CacheLookup;
use wallaby_store::snapshot::PinnedSnapshot;
use wallaby_store::write::WriteResult;
use wallaby_store::write::submit_lock::SubmitLock;
use wallaby_store::writer_thread::{Load, LoadKind, LoadSource, LoadStep};
use wallaby_wal::format::{frame_bytes, frame_offset};
use wallaby_wal::{DatabaseHash, PageCount, PageHash, PageNumber, PageSize};

/// One load of a file.
pub(super) struct FileLoad<'a> {
    pub(super) loads: &'a Loads,
    pub(super) source: Arc<LoadSource>,
    pub(super) leader: LeaderId,
    pub(super) key: Option<IdempotencyKey>,
    pub(super) timeout: Duration,
    pub(super) deadline: Instant,
}

/// The result of comparing the file with the database.
struct Plan {
    file: Arc<LoadFile>,
    page_size: PageSize,
    old_page_count: PageCount,
    /// The pages that the switch overwrites.
    differing: Vec<PageNumber>,
    /// The hash of the file's pages that the database has: the equal ones, and those appended.
    hash: DatabaseHash,
    /// Shown from the first step until the load ends.
    progress: Option<Arc<LoadProgress>>,
}

impl FileLoad<'_> {
    pub(super) async fn run(&self, path: PathBuf, only_if_empty: bool) -> WriteResult {
        let loads = self.loads;
        let lock = Arc::new(self.lock().await?);
        // An earlier attempt may have committed while this one was being prepared.
        if let Some(CacheLookup::Hit(reply, _)) = self.key.map(|key| loads.reply_cache.lookup(key))
        {
            return Ok((reply, None));
        }
        if only_if_empty && !loads.is_empty(self.deadline).await {
            let reason = "the database is no longer empty; nothing was loaded";
            return Err(RequestError::Failed(reason.to_owned()).into());
        }
        let mut plan = self.compare(path).await?;
        let page_count = plan.file.page_count();
        let appends = self.admit(&plan).await?;
        let mut pages = std::mem::take(&mut plan.differing);
        if appends {
            // No outcome of a step makes the load take effect, so it can always be repeated.
            self.append(&mut plan, &lock)
                .await
                .map_err(|error| match error {
                    LeaderError::Rejected(RequestError::Unknown(_)) => LeaderError::NotLeader,
                    error => error,
                })?;
        } else {
            pages.extend(plan.file.pages_between(plan.old_page_count, page_count));
        }
        let started = Instant::now();
        loop {
            let (pages, hash) = self.read(&plan, pages.clone()).await?;
            let switch = LoadStep {
                pages,
                page_count,
                final_hash: Some(hash),
                _lock: Arc::clone(&lock),
            };
            let committed = self.commit(switch, self.key, self.deadline).await;
            if !(appends && waited_for_space(&committed, started).await) {
                return committed;
            }
        }
    }

    async fn lock(&self) -> Result<SubmitLock, LeaderError> {
        let (grantee, granted) = oneshot::channel();
        self.loads
            .writes
            .lock_for_submit(ClientKey::current(), grantee);
        let granted = timeout_at(self.deadline.into(), granted).await;
        let lock = granted.map_err(|_| self.late())?;
        let lock = lock.map_err(|_| LeaderError::NotLeader)??;
        self.check_running().map(|()| lock)
    }

    fn late(&self) -> LeaderError {
        let reason = format!("the request did not finish within {:?}", self.timeout);
        RequestError::NotCommitted(reason).into()
    }

    fn check_running(&self) -> Result<(), LeaderError> {
        if self.loads.consensus.leading() != Some(self.leader) {
            Err(LeaderError::NotLeader)
        } else if Instant::now() >= self.deadline {
            Err(self.late())
        } else {
            Ok(())
        }
    }

    async fn compare(&self, path: PathBuf) -> Result<Plan, LeaderError> {
        let snapshot = self.loads.writer_thread.pin_snapshot().await;
        let snapshot = Arc::new(snapshot.ok_or(LeaderError::NotLeader)?);
        let old = Arc::clone(&snapshot);
        let opened = blocking(move || Plan::new(&path, &old)).await;
        let mut plan = opened.map_err(|error| failed(&error))?;
        self.check_size(&plan).await?;
        let shared = plan.old_page_count.min(plan.file.page_count());
        let mut start = PageCount(0);
        while start < shared {
            self.check_running()?;
            let end = self.step_end(&plan, start).min(shared);
            let old = Arc::clone(&snapshot);
            let compared = blocking(move || plan.compare(&old, start, end).map(|()| plan)).await;
            plan = compared.map_err(|error| failed(&error))?;
            if plan.differing.len() as u64 > self.transaction_pages_max(&plan) {
                let bytes_max = self.loads.options.transaction_bytes_max;
                return Err(LeaderError::Rejected(RequestError::TooLarge(format!(
                    "the load would overwrite more than {bytes_max} bytes of the current database \
                     (--max-transaction-bytes). {EMPTY_FIRST}"
                ))));
            }
            start = end;
        }
        Ok(plan)
    }

    /// Rejects a file that would not even fit an empty database, before any error advises that.
    async fn check_size(&self, plan: &Plan) -> Result<(), RequestError> {
        if plan.file.page_count() <= plan.old_page_count {
            return Ok(());
        }
        let bytes = plan.file.page_count().file_bytes(plan.page_size);
        let size_limit = *self.loads.disk_space.size_limit.lock();
        if let Some(limit) = size_limit.filter(|limit| bytes > *limit) {
            return Err(RequestError::TooLarge(format!(
                "database is full: the file has {bytes} bytes, which would exceed its size limit \
                 of {limit} bytes. Nothing was changed; have the size limit raised"
            )));
        }
        let required = Reservation::of(1, plan.page_size);
        let space = Arc::clone(&self.loads.quorum_space);
        match blocking(move || space.lacking_for_load(required, bytes)).await {
            None => Ok(()),
            Some(nodes) => Err(RequestError::Busy(format!(
                "not enough disk space on {nodes}: the database needs {} MiB and the reserve. \
                 {ENLARGE}",
                bytes >> 20
            ))),
        }
    }

    /// Rejects a load that cannot fit. Returns whether it must append pages before its switch.
    async fn admit(&self, plan: &Plan) -> Result<bool, RequestError> {
        let loads = self.loads;
        let new_bytes = plan.file.page_count().file_bytes(plan.page_size);
        let added = u64::from(
            plan.file
                .page_count()
                .0
                .saturating_sub(plan.old_page_count.0),
        );
        let differing = plan.differing.len() as u64;
        let step = u64::from(self.step_pages(plan));
        let appends = differing + added > step;
        let switched = if appends {
            differing
        } else {
            differing + added
        };
        let required = Reservation::of(switched.max(added.min(step)), plan.page_size);
        let space = Arc::clone(&loads.quorum_space);
        // A large switch needs its space after the database has grown.
        let is_large_switch = appends && added > 0 && differing > step;
        let peak_bytes = new_bytes + if is_large_switch { required.all() } else { 0 };
        let lacking = blocking(move || space.lacking_for_load(required, peak_bytes)).await;
        let Some(nodes) = lacking else {
            return Ok(appends);
        };
        let needed_mib = (added * u64::from(plan.page_size.bytes()) + required.all()) >> 20;
        let remedy = if differing > step {
            EMPTY_FIRST
        } else {
            ENLARGE
        };
        Err(RequestError::Busy(format!(
            "not enough disk space on {nodes}: the load needs {needed_mib} MiB and the reserve. \
             {remedy}"
        )))
    }

    async fn append(&self, plan: &mut Plan, lock: &Arc<SubmitLock>) -> Result<(), LeaderError> {
        let loads = self.loads;
        let total = plan.file.page_count();
        let mut start = plan.old_page_count;
        let started = Instant::now();
        let mut progressed_at = started;
        let mut stalled_readers = Vec::new();
        while start < total {
            let done = u64::from(start.0 - plan.old_page_count.0);
            let left = u64::from(total.0 - start.0);
            plan.progress = Some(loads.watches.publish_load_progress(LoadProgress {
                percent: 100 * done / (done + left),
                seconds_left: started.elapsed().as_secs() * left / done.max(1),
            }));
            let caught_up = loads.maintenance.wait_for_readers(&mut stalled_readers);
            timeout_at(self.deadline.into(), caught_up)
                .await
                .map_err(|_| self.late())?;
            let end = self.step_end(plan, start).min(total);
            let pages = plan.file.pages_between(start, end).collect();
            let (pages, hash) = self.read(plan, pages).await?;
            let step = LoadStep {
                pages,
                page_count: end,
                final_hash: None,
                _lock: Arc::clone(lock),
            };
            let deadline = self.deadline.min(Instant::now() + STEP_TIMEOUT);
            let committed = self.commit(step, None, deadline).await;
            if waited_for_space(&committed, progressed_at).await {
                continue;
            }
            committed?;
            let file = Arc::clone(&plan.file);
            let upload = Arc::clone(&self.source.upload);
            blocking(move || {
                if upload.begin_consuming() {
                    file.discard(start, end);
                }
            })
            .await;
            (plan.hash, start, progressed_at) = (hash, end, Instant::now());
        }
        Ok(())
    }

    /// Reads pages of the file. Also returns the hash that the plan has once they are committed.
    async fn read(
        &self,
        plan: &Plan,
        pages: Vec<PageNumber>,
    ) -> Result<(SubmittedPages, DatabaseHash), RequestError> {
        let path = self.loads.options.data_dir.join("load.spool");
        let bytes =
            frame_offset(1, plan.page_size) + pages.len() as u64 * frame_bytes(plan.page_size);
        let mut spool = SpooledBytes::new(path, MEMORY_BYTES_MAX);
        if pages.len() <= self.step_pages(plan) as usize + 1 {
            spool.borrow_heap(bytes);
        }
        let mut submitted = SubmittedPages::of_load(plan.page_size, spool);
        let mut image = vec![0; plan.page_size.len()];
        let mut hash = plan.hash;
        let file = Arc::clone(&plan.file);
        // The permit keeps the next load from using the spool's path meanwhile.
        let source = Arc::clone(&self.source);
        blocking(move || {
            let _source = source;
            for page in pages {
                file.read(page, &mut image)
                    .map_err(|error| failed(&error))?;
                submitted
                    .push(page, &image)
                    .map_err(|error| failed(&error))?;
                hash = hash.with(PageHash::of(page, &image));
            }
            Ok((submitted, hash))
        })
        .await
    }

    async fn commit(
        &self,
        step: LoadStep,
        key: Option<IdempotencyKey>,
        deadline: Instant,
    ) -> WriteResult {
        self.check_running()?;
        let load = Load {
            kind: LoadKind::Step(Box::new(step)),
            cancel_token: CancelToken::default(),
            source: Arc::clone(&self.source),
        };
        let writes = &self.loads.writes;
        writes
            .write_alone(self.leader, load, key, self.timeout, deadline)
            .await
    }

    fn transaction_pages_max(&self, plan: &Plan) -> u64 {
        self.loads.options.transaction_bytes_max / frame_bytes(plan.page_size)
    }

    fn step_pages(&self, plan: &Plan) -> u32 {
        let bytes = self
            .loads
            .disk_space
            .install_step_bytes()
            .min(STEP_BYTES_MAX);
        let pages = bytes / u64::from(plan.page_size.bytes());
        let pages = pages.min(self.transaction_pages_max(plan) / 2).max(1);
        u32::try_from(pages).expect("a step has at most STEP_BYTES_MAX")
    }

    /// Where the step after `start` ends. A database file cannot end with the lock-byte page.
    fn step_end(&self, plan: &Plan, start: PageCount) -> PageCount {
        let end = start.0.saturating_add(self.step_pages(plan));
        PageCount(end + u32::from(end == plan.page_size.lock_byte_page().number()))
    }
}

/// Returns whether to repeat a commit, for which a checkpoint may free the space of earlier steps.
async fn waited_for_space(committed: &WriteResult, since: Instant) -> bool {
    let waits = matches!(committed, Err(LeaderError::Rejected(RequestError::Busy(_))))
        && since.elapsed() < SPACE_TIMEOUT;
    if waits {
        sleep(SPACE_RETRY_DELAY).await;
    }
    waits
}

impl Plan {
    fn new(path: &Path, old: &PinnedSnapshot) -> io::Result<Self> {
        let page_size = old.page_size();
        let mut first_page = vec![0; page_size.len()];
        let is_intact = old.page(PageNumber::FIRST, &mut first_page)?.is_some();
        let file = LoadFile::open(path, page_size, is_intact.then_some(&first_page))?;
        Ok(Self {
            file: Arc::new(file),
            page_size,
            old_page_count: old.page_count(),
            differing: Vec::new(),
            hash: DatabaseHash::default(),
            progress: None,
        })
    }

    /// Compares a range of pages. A corrupt page counts as different, so that a load repairs it.
    fn compare(
        &mut self,
        old: &PinnedSnapshot,
        start: PageCount,
        end: PageCount,
    ) -> io::Result<()> {
        let mut image = vec![0; self.page_size.len()];
        for page in self.file.pages_between(start, end) {
            self.file.read(page, &mut image)?;
            let hash = PageHash::of(page, &image);
            if old.hashes(std::iter::once(page.number()))? == [hash]
                && old.page(page, &mut image)?.is_some()
            {
                self.hash = self.hash.with(hash);
            } else {
                self.differing.push(page);
            }
        }
        Ok(())
    }
}

const STEP_BYTES_MAX: u64 = 16 << 20;
const MEMORY_BYTES_MAX: usize = 1 << 20;
/// A step may wait for the checkpoint of a flooded WAL.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
const SPACE_TIMEOUT: Duration = Duration::from_secs(30);
const SPACE_RETRY_DELAY: Duration = Duration::from_millis(500);
const ENLARGE: &str = "Nothing was changed; free disk space there, or enlarge the disks";
const EMPTY_FIRST: &str = "Nothing was changed. An empty database takes a file of any size, so use \
    a new one or a fork, or back up and empty this one first; see \"Replace a large \
    database\" in `wallaby help backup`";

//! The workspace: the database as the write connection sees it. That connection has no files.
//!
//! Its main file is the published database with the pending commits on top. Its WAL is the capture
//! buffer, and its WAL-index is on the heap. A transaction makes these calls, all on the writer
//! thread (`walFrames` in SQLite):
//!
//! 1. `xShmLock` on a read lock drops SQLite's page cache, if that is out of date.
//! 2. `xWrite` on the WAL appends to the buffer (see [`Frames`]).
//! 3. `xSync` on the WAL proposes the transaction. If it is rejected, SQLite gets
//!    `SQLITE_IOERR_FSYNC` and rolls back. With `SQLITE_BUSY`, SQLite would keep it open.
//! 4. SQLite adds the frames to the WAL-index and writes its header (`xShmBarrier`).
//! 5. `xShmUnlock(WRITE)` declares the WAL checkpointed, because the main file now has its pages.
//!
//! Publishing a pending commit does not change what the connection reads, so it is safe in the
//! middle of a later statement; see [`Publisher`](crate::Publisher).

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use wallaby_mutants::Bug;
use wallaby_wal::format::{FRAME_HEADER_BYTES, frame_bytes};
use wallaby_wal::{PageCount, PageHash, PageNumber, PageSize};

use crate::capture::pending::{PendingCommit, PendingCommits};
use crate::capture::private_index::PrivateIndex;
use crate::capture::{CommitFrame, Frames, LastImages, word};
use crate::commit::gate::{CommitDecision, PendingDecision, Wait};
use crate::commit::{self, Commit, CommitError, PANIC_IN_COMMIT};
use crate::error::{Error, FullReason};
use crate::inject::page_order::pages_added;
use crate::read::published::Published;
use crate::read::snapshot::DatabaseSnapshot;
use crate::resources::heap::{HeapCharge, HeapLimitExemption};
use crate::vfs::callback_panic::is_callback_panic_pending;
use crate::vfs::ffi::ResultCode;
use crate::vfs::shim::Shim;

/// The state behind the main file and the WAL of one write connection.
pub(crate) struct Workspace {
    /// The shim of the connection that owns the real files.
    shim: Rc<Shim>,
    page_size: PageSize,
    frames: RefCell<Frames>,
    index: PrivateIndex,
    pending: RefCell<PendingCommits>,
    /// Whether the next transaction must not use SQLite's page cache.
    must_drop_cache: Cell<bool>,
    /// Whether a commit was dropped since [`Self::take_dropped`].
    has_dropped: Cell<bool>,
    has_write_lock: Cell<bool>,
    /// Set from the proposal of a commit until SQLite has finished its COMMIT. It lifts the heap
    /// limit, because a COMMIT that has been proposed must not fail for lack of memory.
    committing: Cell<Option<HeapLimitExemption>>,
}

/// The methods that `Database` and the other Rust callers use.
impl Workspace {
    pub(crate) fn new(shim: Rc<Shim>, frames: Frames) -> Rc<Self> {
        Rc::new(Self {
            shim,
            page_size: frames.page_size,
            frames: RefCell::new(frames),
            index: PrivateIndex::default(),
            pending: RefCell::default(),
            must_drop_cache: Cell::new(false),
            has_dropped: Cell::new(false),
            has_write_lock: Cell::new(false),
            committing: Cell::new(None),
        })
    }

    /// An empty workspace with the same limits.
    pub(crate) fn successor(&self) -> Rc<Self> {
        Self::new(
            Rc::clone(&self.shim),
            self.frames.borrow().with_same_limits(),
        )
    }

    pub(crate) fn shim(&self) -> &Shim {
        &self.shim
    }

    pub(crate) const fn index(&self) -> &PrivateIndex {
        &self.index
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.pending.borrow().undecided() > 0 && !self.shim.is_latched()
    }

    /// Carries out the gate's decisions on the pending commits until `wait` is over.
    pub(crate) fn settle(&self, wait: Wait) {
        let shim = self.shim();
        while self.has_pending() {
            let decision = shim.with_writer(|writer| {
                let source = writer.source.as_ref().expect("the database is open");
                let snapshot = || DatabaseSnapshot::freeze(shim.main, source, &writer.hashes);
                writer.gate.next_decision(wait, &snapshot)
            });
            match decision {
                None => return,
                Some(PendingDecision::Discard { kept }) => {
                    self.pending.borrow_mut().drop_after(kept);
                    self.has_dropped.set(true);
                }
                Some(PendingDecision::Release) => {
                    let oldest = self.pending.borrow_mut().pop();
                    let (page_count, hash_after) = (oldest.page_count, oldest.hash_after);
                    commit::publish(shim, page_count, hash_after, &mut oldest.into_images());
                }
            }
        }
    }

    /// See [`take_dropped`](crate::take_dropped).
    pub(crate) fn take_dropped(&self) -> bool {
        self.has_dropped.take()
    }

    /// Starts to record from which pending commits SQL reads pages. A read from SQLite's page cache
    /// does not reach the VFS and would go unrecorded, so the next transaction drops that cache if
    /// any commit is pending.
    pub(crate) fn track_reads(&self) {
        self.pending.borrow_mut().forget_reads();
        if self.has_pending() && !wallaby_mutants::is(Bug::PendingPageCached) {
            self.must_drop_cache.set(true);
        }
    }

    /// Waits until the commits that SQL has read are published, or any commit is dropped.
    pub(crate) fn wait_for_reads(&self) {
        let pending = self.pending.borrow();
        let unread = pending.undecided() - pending.undecided_and_read();
        drop(pending);
        self.settle(Wait::until_at_most(unread));
    }

    /// Prepares for a change to the published database that bypasses the write connection, such as
    /// an injection. SQLite cannot detect that change, so its next transaction must drop the page
    /// cache.
    pub(crate) fn invalidate(&self) {
        self.pending.borrow_mut().remove_dropped();
        self.must_drop_cache.set(true);
    }

    /// See [`Database::defer_above`](crate::Database::defer_above).
    pub(crate) fn defer_above(&self, bytes: Option<u64>) {
        self.frames.borrow_mut().deferral_bytes = bytes;
    }

    /// See [`check_transaction`](crate::check_transaction).
    pub(crate) fn check_transaction(&self, pages: u32, pages_min: u32) -> Result<(), FullReason> {
        let page_size = self.page_size;
        let bytes_max = self.frames.borrow().transaction_bytes_max;
        if u64::from(pages) * frame_bytes(page_size) > bytes_max {
            return Err(FullReason::TooLarge { bytes_max });
        }
        // The space check may block while it queries the other nodes, and no commit could be
        // published meanwhile. Wait for the pending commits first.
        self.settle(Wait::FOR_ALL);
        let checked = self.shim.with_writer(|writer| {
            let page_count = PageCount(pages_min);
            writer
                .gate
                .check_space(pages_min as usize, page_count, page_size)
        });
        checked.map_err(FullReason::Rejected)
    }

    /// Takes the cause of the last `SQLITE_FULL`, if the workspace returned it.
    pub(crate) fn take_full_reason(&self) -> Option<FullReason> {
        self.frames.borrow_mut().full_reason.take()
    }
}

/// The handlers for SQLite's VFS calls on the main file, the WAL and the WAL-index.
impl Workspace {
    /// The size of the main file in bytes.
    pub(crate) fn main_bytes(&self) -> u64 {
        self.page_count().file_bytes(self.page_size)
    }

    /// The size of the WAL in bytes.
    pub(crate) fn wal_bytes(&self) -> u64 {
        self.frames.borrow().end()
    }

    /// Handles xRead on the main file, for a page or a part of one.
    pub(crate) fn read_main(&self, bytes: &mut [u8], offset: u64) -> Result<(), ResultCode> {
        let size = u64::from(self.page_size.bytes());
        let number = u32::try_from(offset / size + 1).ok();
        let page = number.and_then(PageNumber::new);
        let page = page.ok_or(ResultCode::IOERR_READ)?;
        self.pending.borrow_mut().mark_read(page);
        let read = if bytes.len() == self.page_size.len() {
            self.read_page(page, bytes)
        } else {
            let mut image = vec![0; self.page_size.len()];
            let within = usize::try_from(offset % size).expect("less than a page");
            let read = self.read_page(page, &mut image);
            read.map(|()| bytes.copy_from_slice(&image[within..][..bytes.len()]))
        };
        read.map_err(|error| {
            if let Error::CorruptPage(corruption) = error {
                self.shim.note_corruption(corruption);
            }
            ResultCode::IOERR_READ
        })
    }

    /// Handles xRead on the WAL. `bytes` is zeroed.
    pub(crate) fn read_wal(&self, bytes: &mut [u8], offset: u64) -> Result<(), ResultCode> {
        let frames = self.frames.borrow();
        if frames.covers(offset) {
            let read = frames.read(bytes, offset);
            return read.map_err(|_| ResultCode::IOERR_READ);
        }
        // A query that is still open after a COMMIT keeps reading that commit's frames from the
        // WAL, but the buffer has been cleared. Serve such a page from the main file, which now
        // includes the commit. A read shorter than a page is for a checksum, which nothing
        // verifies, so it returns zeros.
        match self.index.page_of(frames.frame_at(offset)) {
            _ if bytes.len() < self.page_size.len() => Ok(()),
            Some(page) => self.read_main(bytes, page.offset(self.page_size)),
            None => Err(ResultCode::IOERR_READ),
        }
    }

    /// Handles xWrite on the WAL.
    pub(crate) fn write_wal(&self, bytes: &[u8], offset: u64) -> Result<(), ResultCode> {
        if self.shim.is_latched() {
            return Err(ResultCode::READONLY);
        }
        let mut frames = self.frames.borrow_mut();
        // Check the database size limit on every frame, using its page number. Otherwise a
        // transaction that never commits could grow beyond the limit unchecked.
        if bytes.len() == FRAME_HEADER_BYTES {
            let page = PageCount(word(bytes, 0));
            let checked = self.shim.check_size(Some(self.page_count()), page);
            checked.map_err(|reason| frames.reject(reason))?;
        }
        frames.write(bytes, offset)
    }

    /// Handles xSync on the WAL, which ends a transaction if the buffer holds a commit frame.
    pub(crate) fn sync_wal(&self) -> Result<(), ResultCode> {
        if is_callback_panic_pending() {
            let cause = "one of SQLite's callbacks has panicked on the writer thread";
            self.shim.latch(cause);
        }
        let mut frames = self.frames.borrow_mut();
        let Some(commit) = frames.commit_frame() else {
            return Ok(());
        };
        // A panic must not unwind through SQLite. After a panic the database is latched, so no
        // later write uses the state that the panic may have left inconsistent.
        let decision = catch_unwind(AssertUnwindSafe(|| self.commit(&frames, commit)));
        frames.clear();
        match decision {
            Ok(Ok(CommitDecision::Release | CommitDecision::Pending))
                if !self.shim.is_latched() =>
            {
                self.committing.set(Some(HeapLimitExemption::new()));
                Ok(())
            }
            Ok(Ok(_)) => Err(ResultCode::IOERR_FSYNC),
            Ok(Err(CommitError::Full(reason))) => Err(frames.reject(reason)),
            Ok(Err(CommitError::Local(_))) => Err(ResultCode::IOERR_READ),
            Err(_) => {
                self.shim.latch(PANIC_IN_COMMIT);
                Err(ResultCode::IOERR_FSYNC)
            }
        }
    }

    /// Handles the acquisition of a read lock. Unless the connection holds the write lock, this is
    /// the start of a transaction, and so the point at which discarded commits and a stale page
    /// cache can safely be dropped.
    pub(crate) fn read_lock_taken(&self) {
        if self.has_write_lock.get() {
            return;
        }
        let has_dropped = self.pending.borrow_mut().remove_dropped();
        if self.must_drop_cache.take()
            || (has_dropped && !wallaby_mutants::is(Bug::DroppedPageCached))
        {
            self.index.invalidate();
        }
    }

    /// Handles the acquisition and the release of the write lock.
    pub(crate) fn set_write_lock(&self, is_held: bool) {
        self.has_write_lock.set(is_held);
        if self.committing.take().is_some() {
            self.shim.latch("SQLite has rolled back a proposed commit");
        }
        self.frames.borrow_mut().clear();
        self.index.mark_checkpointed();
    }

    /// Handles xShmBarrier, which SQLite calls when it writes or reads the WAL-index header.
    pub(crate) fn barrier(&self) {
        if self.frames.borrow().commit_frame().is_some() {
            self.shim
                .latch("SQLite has committed without calling xSync");
        }
        self.committing.set(None);
    }

    fn page_count(&self) -> PageCount {
        let pending = self.pending.borrow();
        let newest = pending.newest().map(|newest| newest.page_count);
        newest.unwrap_or_else(|| self.published_page_count())
    }

    fn published_page_count(&self) -> PageCount {
        self.shim.with_writer(|writer| writer.hashes.page_count())
    }

    fn read_page(&self, page: PageNumber, image: &mut [u8]) -> Result<(), Error> {
        if let Some((pending, _)) = self.pending.borrow().get(page) {
            image.copy_from_slice(pending);
            return Ok(());
        }
        Published::now(&self.shim, self.page_size, self.published_page_count())?.read(page, image)
    }

    /// Proposes the buffered transaction, as a pending commit if possible.
    fn commit(&self, frames: &Frames, commit: CommitFrame) -> Result<CommitDecision, CommitError> {
        let last = frames.last_images(commit);
        let page_count = commit.page_count;
        // The result of a transaction that has read a corrupt page may be incomplete.
        if self.shim.has_corruption() || !self.has_all_pages(&last, page_count) {
            return Ok(CommitDecision::Discard);
        }
        let memory = self.admit_as_pending(frames, &last, page_count);
        self.settle(
            memory
                .as_ref()
                .map_or(Wait::FOR_ALL, |_| Wait::FOR_CAPACITY),
        );
        if self.shim.is_latched() || self.pending.borrow().has_dropped() {
            return Ok(CommitDecision::Discard);
        }
        let mut hashes = Vec::with_capacity(last.pages.len());
        let mut images = Vec::new();
        let read = frames.for_each_image(&last, 0..last.pages.len(), |page, image| {
            hashes.push(PageHash::of(page, image));
            images.extend(memory.is_some().then(|| image.to_vec()));
        });
        read.map_err(|_| CommitError::Local(Frames::unreadable()))?;
        let pending = self.pending.borrow();
        let commit = Commit {
            frames,
            last: &last,
            hashes: &hashes,
            page_count,
            pending: &pending,
            may_pend: memory.is_some(),
            is_load: false,
        };
        let hash_after = self
            .shim
            .with_writer(|writer| commit.hash_after(&writer.hashes));
        let decision = commit.propose(&self.shim, hash_after)?;
        drop(pending);
        if decision == CommitDecision::Pending {
            self.pending.borrow_mut().push(PendingCommit {
                pages: last.pages,
                hashes,
                images,
                page_count,
                hash_after,
                _memory: memory.expect("the gate waits for an exclusive commit"),
            });
        }
        Ok(decision)
    }

    /// Whether a transaction has written at least one page, and every page by which it grows the
    /// database. Injection rejects any other transaction, so it could not be replicated.
    fn has_all_pages(&self, last: &LastImages, page_count: PageCount) -> bool {
        let old = self.page_count();
        let is_added = |page: &&PageNumber| !old.contains(**page);
        let added = last.pages.iter().filter(is_added).count();
        let is_complete =
            !last.pages.is_empty() && added == pages_added(old, page_count, self.page_size);
        if !is_complete {
            tracing::error!(
                before = old.0,
                after = page_count.0,
                added,
                "the database grew but SQLite did not write all new pages"
            );
        }
        is_complete
    }

    /// Decides whether the commit may be pending. If so, returns the heap charge for keeping its
    /// pages in memory until it is published. Returns `None` if the commit must be exclusive.
    fn admit_as_pending(
        &self,
        frames: &Frames,
        last: &LastImages,
        page_count: PageCount,
    ) -> Option<HeapCharge> {
        let pages = last.pages.len();
        let may_pend = self
            .shim
            .with_writer(|writer| writer.gate.may_pend(pages, self.page_size))
            && (page_count >= self.page_count() || wallaby_mutants::is(Bug::ShrinkingCommitPends))
            && (self.keeps_first_page(frames, last) || wallaby_mutants::is(Bug::HeaderChangePends));
        may_pend.then(|| HeapCharge::if_plentiful((pages * self.page_size.len()) as u64))?
    }

    /// Whether a transaction changes nothing on page 1 but the counters of its header. The rest,
    /// such as the schema cookie and `user_version`, is read by every transaction.
    fn keeps_first_page(&self, frames: &Frames, last: &LastImages) -> bool {
        if last.pages[0] != PageNumber::FIRST {
            return true;
        }
        let mut old = vec![0; self.page_size.len()];
        let mut new = old.clone();
        self.read_page(PageNumber::FIRST, &mut old).is_ok()
            && frames.read_page(last.frames[0], &mut new).is_ok()
            && old[40..92] == new[40..92]
            && old[100..] == new[100..]
    }
}

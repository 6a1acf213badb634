//! The VFS shim logic, which captures transactions and verifies page reads.
//!
//! A commit makes these calls, all on the writer thread (`walFrames` in SQLite):
//!
//! 1. `xShmLock(WRITE)` empties the capture buffer. The real lock is held for the life of the
//!    connection.
//! 2. `xWrite` on the WAL appends to the buffer (see [`Frames`]).
//! 3. `xSync` on the WAL captures the transaction and waits for the [`Gate`]. On release, the
//!    buffer is written to the WAL file. On discard, the buffer is dropped and SQLite gets
//!    `SQLITE_IOERR_FSYNC`, so it rolls back. `SQLITE_BUSY` would be wrong: SQLite would keep the
//!    transaction open, and the next COMMIT would write frames that recovery cannot read.
//! 4. SQLite adds the frames to the WAL-index and publishes the header (`xShmBarrier`).
//! 5. `xShmUnlock(WRITE)` ends the transaction.
//!
//! Until the gate releases the transaction, a crash leaves no trace of it in the database files.
//! After the release, nothing may fail, so fallible work is done before the gate is called. If a
//! later step fails anyway, SQLite rolls back a transaction that the cluster has committed. The
//! shim is then *latched*: it tells the gate, and rejects every later write. Only recovery can
//! complete that transaction.

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use mutants::Bug;
use wal::format::{FRAME_HEADER_BYTES, frame_bytes, frame_offset};
use wal::{PageCount, PageHash, PageNumber, PageSize, index};

use super::callback_panic::is_callback_panic_pending;
use super::capture::{Captured, CommitFrame, Frames, FullReason, LastImages, word};
use super::corruption::{CorruptPage, PageLocation};
use super::disk_calls::{DiskTarget, disk_call};
use super::ffi::{self, Lock, ResultCode};
use super::heap::HeapLimitExemption;
use super::overlay::DurableOverlay;
use super::page_check::PageCheck;
use super::page_hashes::PageHashes;
use super::page_order::pages_added;
use super::snapshot::Source;

/// The minimum amount of WAL space that is preallocated at once.
const RESERVE_BYTES: u64 = 1024 * 1024;

pub(super) const PANIC_IN_COMMIT: &str = "the writer thread has panicked during a commit";

/// A [`Gate`]'s reason for rejecting a transaction for lack of disk space. The layer that
/// implements the gate defines the concrete type, and the client receives its message.
pub type SpaceError = Box<dyn std::error::Error + Send + Sync>;

/// The commit gate: a hook inside xSync that blocks a commit until the quorum has decided on it.
///
/// The gate runs on the writer thread in the middle of COMMIT. It must not use the
/// [`Database`](super::Database) that called it, and a panic in the gate latches the database.
pub trait Gate: Send {
    /// Checks that there is disk space for a transaction that changes this many pages, and leaves
    /// the database with `page_count` pages. Called before [`Self::commit`].
    ///
    /// # Errors
    ///
    /// Fails if space is insufficient. The transaction then rolls back with `SQLITE_FULL`.
    fn check_space(
        &mut self,
        _pages: usize,
        _page_count: PageCount,
        _page_size: PageSize,
    ) -> Result<(), SpaceError> {
        Ok(())
    }

    /// The size in bytes beyond which no transaction may grow the database.
    fn size_limit(&self) -> u64 {
        u64::MAX
    }

    /// Blocks until the transaction can be either published or rolled back.
    fn commit(&mut self, transaction: &Captured<'_>) -> CommitDecision;

    /// Reports that the database is latched, and may lack a committed transaction. Called at most
    /// once, before the failing call returns.
    fn fail(&mut self, _cause: &str) {}
}

/// The gate's decision on a captured transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CommitDecision {
    /// The quorum has committed the transaction. Publish it.
    Release,
    /// Roll the transaction back. If it does commit later, it is applied by injection.
    Discard,
}

/// Why a commit failed.
enum CommitError {
    /// The gate has not released the transaction, and the database stays usable.
    RolledBack(ResultCode),
    /// The gate has released the transaction, but it could not be written.
    NotWritten(ResultCode),
}

impl From<ResultCode> for CommitError {
    fn from(code: ResultCode) -> Self {
        Self::RolledBack(code)
    }
}

/// The state shared by the main file and the WAL of one connection.
pub(super) struct Shim {
    /// The underlying main file, open for as long as the connection.
    pub(super) main: ffi::File,
    /// The underlying WAL, open from SQLite's first read until the connection closes.
    pub(super) wal: Cell<Option<ffi::File>>,
    /// Set from the gate's release of a transaction until SQLite publishes it.
    released: Cell<bool>,
    /// Held while `released` is set, because SQLite must not run out of memory then.
    exempt: Cell<Option<HeapLimitExemption>>,
    is_latched: Cell<bool>,
    writer: RefCell<Option<WriterState>>,
    page_check: OnceCell<Arc<PageCheck>>,
    /// Counts this connection in [`PageCheck::has_connections`].
    counted: OnceCell<Arc<()>>,
    /// The first corrupt page that this connection has read since `take_corruption` was last
    /// called.
    corruption: Cell<Option<CorruptPage>>,
}

/// The state that only the write connection has.
pub(super) struct WriterState {
    pub(super) frames: Frames,
    pub(super) hashes: PageHashes,
    pub(super) gate: Box<dyn Gate>,
    /// Separate file handles for preallocating WAL space and taking snapshots.
    pub(super) source: Option<Source>,
    pub(super) durable_overlay: Arc<DurableOverlay>,
    reserved: u64,
}

impl WriterState {
    /// Fails if `page_count` pages would grow the database beyond its size limit.
    fn check_size(&self, page_count: PageCount) -> Result<(), FullReason> {
        if page_count <= self.hashes.page_count() {
            return Ok(());
        }
        let bytes_max = self.gate.size_limit();
        let fits = page_count.file_bytes(self.hashes.page_size()) <= bytes_max;
        fits.then_some(())
            .ok_or(FullReason::SizeLimit { bytes_max })
    }

    pub(super) fn new(frames: Frames, hashes: PageHashes, gate: Box<dyn Gate>) -> Self {
        Self {
            frames,
            hashes,
            gate,
            source: None,
            durable_overlay: Arc::default(),
            reserved: 0,
        }
    }
}

impl Shim {
    pub(super) const fn new(main: ffi::File) -> Self {
        Self {
            main,
            wal: Cell::new(None),
            released: Cell::new(false),
            exempt: Cell::new(None),
            writer: RefCell::new(None),
            is_latched: Cell::new(false),
            page_check: OnceCell::new(),
            counted: OnceCell::new(),
            corruption: Cell::new(None),
        }
    }

    /// Enables verification of every page that this connection reads.
    pub(super) fn enable_verification(&self, page_check: &Arc<PageCheck>) {
        // A connection has one database and thus one page check, so a repeated call is a no-op.
        let _ = self.page_check.set(Arc::clone(page_check));
        let _ = self.counted.set(Arc::clone(&page_check.connections));
    }

    /// Rejects all further writes, and tells the gate why.
    pub(super) fn latch(&self, cause: &str) {
        self.released.set(false);
        self.exempt.set(None);
        self.with_writer(|writer| {
            writer.frames.clear();
            if !mutants::is(Bug::FailedCommitNotLatched) && !self.is_latched.replace(true) {
                writer.gate.fail(cause);
            }
        });
    }

    pub(super) const fn is_latched(&self) -> bool {
        self.is_latched.get()
    }

    /// Runs a call to the underlying VFS. A transaction's first call takes a lock, which attaches
    /// whichever thread runs the transaction to the database's disk calls.
    pub(super) fn disk_call<T>(&self, call: impl FnOnce() -> T) -> T {
        match self.page_check.get() {
            Some(page_check) => page_check.disk_call(call),
            None => disk_call(DiskTarget::Database, call),
        }
    }

    /// Takes the first corrupt page read since the previous call.
    pub(super) fn take_corruption(&self) -> Option<CorruptPage> {
        self.corruption.take()
    }

    /// Returns the location that a read addresses, if its hash is known.
    pub(super) fn location(&self, is_wal: bool, offset: u64, bytes: usize) -> Option<PageLocation> {
        let page_check = self.page_check.get()?;
        if is_wal {
            page_check.location_in_wal(offset, bytes)
        } else {
            page_check.location_in_main(offset, bytes)
        }
    }

    /// Reads all or part of a page and verifies the whole page. Retries once before reporting the
    /// page as corrupt.
    pub(super) fn read_verified(
        &self,
        file: ffi::File,
        location: PageLocation,
        offset: u64,
        bytes: &mut [u8],
    ) -> Result<(), ResultCode> {
        let page_check = self.page_check.get().ok_or(ResultCode::IOERR_READ)?;
        let size = page_check.page_size().len();
        let mut corruption = None;
        for _ in 0..2 {
            let verified = if bytes.len() == size {
                let read = file.read(bytes, offset);
                page_check.verify(location, read.is_ok().then_some(&*bytes))
            } else {
                let within = usize::try_from(offset % size as u64).expect("less than a page");
                let mut image = vec![0; size];
                let read = file.read(&mut image, offset - within as u64);
                let part = &image[within..within + bytes.len()];
                bytes.copy_from_slice(part);
                page_check.verify(location, read.is_ok().then_some(&image))
            };
            match verified {
                Ok(()) => return Ok(()),
                Err(found) => corruption = Some(found),
            }
        }
        if let Some(corruption) = corruption {
            page_check.report_corrupt(corruption);
            self.corruption
                .set(self.corruption.get().or(Some(corruption)));
        }
        Err(ResultCode::IOERR_READ)
    }

    /// Returns whether the durable checkpoint record depends on the WAL, which forbids a restart.
    pub(super) fn needs_wal(&self) -> bool {
        let writer = self.writer.borrow();
        writer
            .as_ref()
            .is_some_and(|writer| writer.durable_overlay.needs_wal())
    }

    /// Handles xWrite on the main file, which only checkpoints call.
    pub(super) fn write_main(&self, bytes: &[u8], offset: u64) -> Result<(), ResultCode> {
        if self.is_latched() {
            return Err(ResultCode::READONLY);
        }
        let write = || self.main.write(bytes, offset);
        match self.page_check.get() {
            Some(page_check) => page_check.write_main(offset, bytes, write),
            None => write(),
        }
    }

    /// Handles xTruncate on the main file.
    pub(super) fn main_truncated(&self, bytes: u64) {
        if let Some(page_check) = self.page_check.get() {
            page_check.truncate_main(bytes);
        }
    }

    /// Forgets the hashes of the frames from `first` onward, which are about to be overwritten.
    pub(super) fn truncate_frames(&self, first: u32) {
        if let Some(page_check) = self.page_check.get() {
            page_check.truncate_frames(first);
        }
    }

    /// Records the hashes of newly written frames.
    pub(super) fn frames_written(
        &self,
        written: impl Iterator<Item = (u32, PageNumber, PageHash)>,
    ) {
        if let Some(page_check) = self.page_check.get() {
            page_check.frames_written(written);
        }
    }

    /// Makes this connection the only writer and checkpointer of the file, until it is closed.
    pub(super) fn become_writer(&self, writer: WriterState) -> Result<(), ResultCode> {
        self.main.region(0)?;
        let last = if mutants::is(Bug::CheckpointerNotExcluded) {
            index::LOCK_WRITE
        } else {
            index::LOCK_CHECKPOINT
        };
        let first = index::LOCK_WRITE;
        let count = last + 1;
        self.main.lock(first, count, Lock::Exclusive)?;
        *self.writer.borrow_mut() = Some(writer);
        Ok(())
    }

    /// Makes this connection the writer instead of `previous`. The connection that has called
    /// [`Self::become_writer`] must stay open, because it has the locks.
    pub(super) fn succeed(&self, previous: &Self) {
        self.writer.swap(&previous.writer);
    }

    /// Runs `f` on the writer state. Panics unless this is the write connection.
    pub(super) fn with_writer<T>(&self, f: impl FnOnce(&mut WriterState) -> T) -> T {
        f(self
            .writer
            .borrow_mut()
            .as_mut()
            .expect("Database::open called become_writer"))
    }

    pub(super) fn is_writer(&self) -> bool {
        self.writer.borrow().is_some()
    }

    /// Handles xRead on the WAL. Returns `None` if the offset is not in the capture buffer.
    pub(super) fn read_wal(&self, bytes: &mut [u8], offset: u64) -> Option<Result<(), ResultCode>> {
        let writer = self.writer.borrow();
        let frames = &writer.as_ref()?.frames;
        frames.covers(offset).then(|| {
            frames
                .read(bytes, offset)
                .map_err(|_| ResultCode::IOERR_READ)
        })
    }

    /// Handles xWrite on the WAL. Only the write connection may write.
    pub(super) fn write_wal(&self, bytes: &[u8], offset: u64) -> Result<(), ResultCode> {
        let mut writer = self.writer.borrow_mut();
        let writer = writer.as_mut().filter(|_| !self.is_latched());
        let writer = writer.ok_or(ResultCode::READONLY)?;
        if mutants::is(Bug::CaptureAtWrite) {
            self.wal
                .get()
                .map_or(Ok(()), |wal| wal.write(bytes, offset))?;
        }
        // The size limit also applies before the commit, which may never come.
        if bytes.len() == FRAME_HEADER_BYTES {
            let checked = writer.check_size(PageCount(word(bytes, 0)));
            checked.map_err(|reason| writer.frames.reject(reason))?;
        }
        writer.frames.write(bytes, offset)
    }

    /// Handles xFileSize on the WAL, given the size of the underlying file.
    pub(super) fn wal_size(&self, real: u64) -> u64 {
        let writer = self.writer.borrow();
        writer
            .as_ref()
            .map_or(real, |writer| writer.frames.end().max(real))
    }

    /// Handles xTruncate on the WAL, which discards frames and preallocated space.
    pub(super) fn wal_truncated(&self, bytes: u64) {
        if bytes == 0 {
            self.truncate_frames(1);
        }
        if let Some(writer) = self.writer.borrow_mut().as_mut() {
            writer.reserved = writer.reserved.min(bytes);
        }
    }

    /// Handles xSync on the WAL, which ends a transaction if the buffer holds a commit frame.
    ///
    /// Other syncs, such as those of a checkpoint, do nothing. The Raft log provides durability,
    /// and frames in an overlay are synced when the checkpoint record is saved.
    pub(super) fn sync_wal(&self) -> Result<(), ResultCode> {
        if is_callback_panic_pending() && self.is_writer() {
            self.latch("one of SQLite's callbacks has panicked on the writer thread");
            return Err(ResultCode::IOERR_FSYNC);
        }
        // A panic must not unwind through SQLite. The latch keeps its leftovers from being used.
        let cause = match catch_unwind(AssertUnwindSafe(|| self.commit())) {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(CommitError::RolledBack(code))) => return Err(code),
            Ok(Err(CommitError::NotWritten(ResultCode(code)))) => {
                format!("failed to write a committed transaction to the WAL (SQLite code {code})")
            }
            Err(_) => PANIC_IN_COMMIT.to_owned(),
        };
        self.latch(&cause);
        Err(ResultCode::IOERR_FSYNC)
    }

    /// Passes the buffered transaction, if any, to the gate and carries out its decision.
    fn commit(&self) -> Result<(), CommitError> {
        let mut writer = self.writer.borrow_mut();
        let Some(writer) = writer.as_mut() else {
            return Ok(());
        };
        let Some(commit) = writer.frames.commit_frame() else {
            return Ok(());
        };
        // Never propose a transaction that read a corrupt page, because its result may be
        // incomplete.
        if self.corruption.get().is_some() {
            writer.frames.clear();
            return Err(ResultCode::IOERR_FSYNC.into());
        }
        let wal = self.wal.get().ok_or(ResultCode::IOERR_FSYNC)?;
        let last = writer.frames.last_images(commit);
        let prepared = self.prepare(writer, commit, &last);
        let source = writer.source.as_ref().ok_or(ResultCode::IOERR_FSYNC)?;
        let decision = prepared.map(|hashes| {
            let captured = Captured {
                is_load: false,
                frames: &writer.frames,
                last: &last,
                page_count: commit.page_count,
                hashes_before: &writer.hashes,
                hash_after: writer.hashes.preview(
                    commit.page_count,
                    last.pages.iter().copied().zip(hashes.iter().copied()),
                ),
                shim: self,
                source,
            };
            (writer.gate.commit(&captured), hashes)
        });
        match decision {
            Ok((CommitDecision::Release, hashes)) => {
                self.truncate_frames(writer.frames.frame_first);
                let written = writer.frames.write_to(wal, commit.frame);
                written.map_err(CommitError::NotWritten)?;
                let pages = last.pages.iter().zip(&hashes);
                let written = last.frames.iter().zip(pages);
                self.frames_written(written.map(|(frame, (page, hash))| (*frame, *page, *hash)));
                writer.frames.clear();
                writer.hashes.resize(commit.page_count);
                for (page, hash) in last.pages.iter().zip(hashes) {
                    writer.hashes.replace(*page, hash);
                }
                self.exempt.set(Some(HeapLimitExemption::new()));
                self.released.set(true);
                Ok(())
            }
            Ok((CommitDecision::Discard, hashes)) => {
                if mutants::is(Bug::DiscardedHashesLeft) {
                    writer.hashes.resize(commit.page_count);
                    for (page, hash) in last.pages.iter().zip(hashes) {
                        writer.hashes.replace(*page, hash);
                    }
                }
                writer.frames.clear();
                Err(ResultCode::IOERR_FSYNC.into())
            }
            Err(code) => {
                writer.frames.clear();
                Err(code.into())
            }
        }
    }

    /// Does all fallible work before the gate is called, and returns the hashes of the pages.
    fn prepare(
        &self,
        writer: &mut WriterState,
        commit: CommitFrame,
        last: &LastImages,
    ) -> Result<Vec<PageHash>, ResultCode> {
        let page_size = writer.hashes.page_size();
        check_pages(&writer.hashes, commit, last, page_size)?;
        self.reserve_space(writer, commit, last.pages.len())
            .map_err(|reason| writer.frames.reject(reason))?;
        let mut hashes = Vec::with_capacity(last.pages.len());
        let hash = |page, image: &[u8]| hashes.push(PageHash::of(page, image));
        let read = writer
            .frames
            .for_each_image(last, 0..last.pages.len(), hash);
        read.map_err(|_| ResultCode::IOERR_READ)?;
        Ok(hashes)
    }

    /// Secures the disk space for a transaction, in the cluster and in the local WAL and its index.
    pub(super) fn reserve_space(
        &self,
        writer: &mut WriterState,
        commit: CommitFrame,
        pages: usize,
    ) -> Result<(), FullReason> {
        let page_size = writer.hashes.page_size();
        writer.check_size(commit.page_count)?;
        let checked = writer.gate.check_space(pages, commit.page_count, page_size);
        checked.map_err(FullReason::Rejected)?;
        let wal_bytes = frame_offset(commit.frame, page_size) + frame_bytes(page_size);
        reserve(writer, wal_bytes).map_err(|cause| FullReason::no_space("WAL", cause))?;
        for region in 0..=index::region_of_frame(commit.frame).region {
            if let Err(code) = self.main.region(region) {
                let cause = io::Error::other(format!("SQLite result code {}", code.0));
                return Err(FullReason::no_space("WAL-index", cause));
            }
        }
        Ok(())
    }

    /// See [`check_transaction`](crate::check_transaction).
    pub(super) fn check_transaction(&self, pages: u32, pages_min: u32) -> Result<(), FullReason> {
        let mut writer = self.writer.borrow_mut();
        let Some(writer) = writer.as_mut() else {
            return Ok(());
        };
        let page_size = writer.hashes.page_size();
        let bytes_max = writer.frames.transaction_bytes_max;
        if u64::from(pages) * frame_bytes(page_size) > bytes_max {
            return Err(FullReason::TooLarge { bytes_max });
        }
        let checked = writer
            .gate
            .check_space(pages_min as usize, PageCount(pages_min), page_size);
        checked.map_err(FullReason::Rejected)
    }

    /// Takes the cause of the last `SQLITE_FULL`, if this shim returned it.
    pub(super) fn take_full_reason(&self) -> Option<FullReason> {
        self.writer.borrow_mut().as_mut()?.frames.full_reason.take()
    }

    /// Handles acquisition and release of the WRITE lock. No transaction is being written at either
    /// point.
    pub(super) fn write_lock_changed(&self) {
        if self.released.get() {
            self.latch("failed to add a committed transaction to the WAL-index");
        }
        if let Some(writer) = self.writer.borrow_mut().as_mut() {
            writer.frames.clear();
        }
    }

    /// Handles xShmBarrier, which SQLite calls when it publishes or reads the WAL-index header.
    pub(super) fn barrier(&self) {
        if let Some(writer) = self.writer.borrow().as_ref()
            && writer.frames.commit_frame().is_some()
        {
            // Readers can already see it, so nothing in this process can be trusted.
            tracing::error!("SQLite published a transaction that bypassed the gate; aborting");
            std::process::abort();
        }
        self.released.set(false);
        self.exempt.set(None);
    }
}

/// Rejects a transaction that has no pages or omits a new page, because it cannot be replicated.
fn check_pages(
    hashes: &PageHashes,
    commit: CommitFrame,
    last: &LastImages,
    page_size: PageSize,
) -> Result<(), ResultCode> {
    let old = hashes.page_count();
    let added = last
        .pages
        .iter()
        .filter(|page| !old.contains(**page))
        .count();
    if last.pages.is_empty() || added != pages_added(old, commit.page_count, page_size) {
        tracing::error!(
            before = old.0,
            after = commit.page_count.0,
            added,
            "the database grew but SQLite did not write all new pages"
        );
        return Err(ResultCode::IOERR_FSYNC);
    }
    Ok(())
}

/// Preallocates WAL space, so that the write after the commit cannot fail on a full disk.
fn reserve(writer: &mut WriterState, wal_bytes: u64) -> io::Result<()> {
    if wal_bytes <= writer.reserved {
        return Ok(());
    }
    let Some(Source { wal, .. }) = &writer.source else {
        return Err(io::ErrorKind::NotFound.into());
    };
    let end = wal_bytes.max(writer.reserved + RESERVE_BYTES);
    // If the file system cannot preallocate, running out of space after the commit latches the
    // database.
    let range = writer.reserved..end;
    disk_call(DiskTarget::Database, || platform::preallocate(wal, range))?;
    writer.reserved = end;
    Ok(())
}

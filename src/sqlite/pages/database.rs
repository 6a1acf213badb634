//! The node's open database, written by SQL on a single connection and by injected changes.

use std::cell::Cell;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rusqlite::{Connection, OpenFlags, TransactionState};
use wallaby_wal::format::frame_offset;
use wallaby_wal::{DatabaseHash, PageCount, PageHash, PageNumber, PageSize, Position};

use crate::capture::workspace::Workspace;
use crate::capture::workspace_file::{Publisher, WriteConnection};
use crate::capture::{Frames, Limits};
use crate::checkpoint::backfill;
use crate::checkpoint::draft::{Flusher, RecordDraft};
use crate::checkpoint::overlay::Overlay;
use crate::checkpoint::record::CheckpointRecord;
use crate::checkpoint::{self, Backfill, Checkpoint};
use crate::commit::gate::{CommitDecision, Gate, Wait};
use crate::commit::load_file::header_page_count;
use crate::commit::submitted::{SubmitError, SubmittedPages};
use crate::error::Error;
use crate::inject::{self, Change};
use crate::read::published::Published;
use crate::read::snapshot::{DatabaseSnapshot, SnapshotCounter, Source};
use crate::read::wal_index::{failed, read_header};
use crate::resources::heap::HeapLimitExemption;
use crate::resources::spooled_bytes::SpooledBytes;
use crate::startup::start_lock::StartLock;
use crate::verification::corruption::CorruptPage;
use crate::verification::page_check::{Attached, PageCheck};
use crate::verification::page_hashes::PageHashes;
use crate::vfs;
use crate::vfs::callback_panic::resume_callback_panic;
use crate::vfs::ffi;
use crate::vfs::shim::WriterState;
use crate::vfs::unreadable_schema::{with_any_schema, with_empty_schema};

/// The minimum SQLite version. The order of VFS calls that the shim relies on was verified in this
/// version's source, and versions before 3.51.3 also have the WAL-reset bug.
const VERSION_MIN: i32 = 3_054_000;

/// The busy timeout while opening, in case another process accesses the file at the same moment.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The private WAL-index of a transaction of 128 MiB, with pages of 4 KiB.
const PRIVATE_INDEX_BYTES_MAX: usize = 256 << 10;

/// Checks the version of the linked SQLite library.
///
/// # Errors
///
/// Returns [`Error::Version`] if the library is too old.
pub fn assert_version() -> Result<(), Error> {
    if rusqlite::version_number() < VERSION_MIN {
        return Err(Error::Version {
            found: rusqlite::version().to_owned(),
        });
    }
    Ok(())
}

/// Limits of an open database.
#[derive(Clone, Copy, Debug)]
pub struct DatabaseOptions {
    /// The memory for the frames of a transaction, of which at most 4 MiB is used. Earlier frames
    /// are moved to a spool file.
    pub spool_bytes_max: usize,
    /// A transaction whose frames exceed this size fails with `SQLITE_FULL`.
    pub transaction_bytes_max: u64,
}

impl Default for DatabaseOptions {
    fn default() -> Self {
        Self {
            spool_bytes_max: 64 * 1024 * 1024,
            transaction_bytes_max: 4 * 1024 * 1024 * 1024,
        }
    }
}

/// The open database, with exclusive write access. Used by one thread at a time.
///
/// A failure to write a committed transaction *latches* it; see [`Gate::fail`]. Commits then fail,
/// and injections, checkpoints, records, snapshots and [`close`](Self::close) return `Latched`.
pub struct Database {
    // Field order is drop order. The shim's files are not used after the owner closes them, and
    // the descriptor in `lock` must outlive the owner's file locks.
    sql: WriteConnection,
    /// The connection that has the files open. It holds their locks and runs checkpoints.
    owner: Connection,
    shim: vfs::Handle,
    attached: Attached,
    lock: StartLock,
    page_size: PageSize,
    /// The hash of page 1 when it was last read, and the page count in it.
    header: Cell<(Option<PageHash>, PageCount)>,
}

impl Database {
    /// Opens a database prepared by [`Redo`](crate::Redo), [`Installation`](crate::Installation) or
    /// [`create`](crate::create), and allows other processes to read it. Its schema need not be
    /// readable.
    ///
    /// # Errors
    ///
    /// Returns `Corrupt` if the file is not in WAL mode or its page size or count differs from
    /// `hashes`, `Version` if SQLite is too old, and `Sqlite`, `Io` or `Vfs` if access fails.
    pub fn open(
        options: DatabaseOptions,
        lock: StartLock,
        hashes: PageHashes,
        gate: Box<dyn Gate>,
    ) -> Result<Self, Error> {
        let page_check = PageCheck::new(lock.path().to_owned(), &hashes, Box::new(|| ()));
        Self::open_with_page_check(options, lock, hashes, gate, &Arc::new(page_check))
    }

    /// Like [`open`](Self::open), with a caller-supplied [`PageCheck`] built from `hashes`. The
    /// caller can use it to find corrupt pages even if they make this call fail.
    ///
    /// # Errors
    ///
    /// As for [`open`](Self::open).
    pub fn open_with_page_check(
        options: DatabaseOptions,
        lock: StartLock,
        hashes: PageHashes,
        gate: Box<dyn Gate>,
        page_check: &Arc<PageCheck>,
    ) -> Result<Self, Error> {
        assert_version()?;
        vfs::register()?;
        let page_size = hashes.page_size();
        let page_count = hashes.page_count();
        let first_hash = hashes.get(PageNumber::FIRST);
        let (owner, shim) = connect(lock.path(), page_check)?;
        let limits = Limits {
            dir: lock.dir().to_owned(),
            spool_bytes_max: options.spool_bytes_max,
            transaction_bytes_max: options.transaction_bytes_max,
        };
        let frames = Frames::new(page_size, limits);
        // SQLite opens the WAL on its first read. Taking the WAL locks before releasing the start
        // lock leaves no window in which another process could write.
        shim.become_writer(WriterState::new(hashes, gate))
            .map_err(failed("lock the WAL-index"))?;
        lock.release()?;
        owner.busy_timeout(OPEN_TIMEOUT)?;
        let header_page_count = with_empty_schema(&owner, || {
            configure(&owner, &lock)?;
            check_pages(&owner, &lock, page_size, page_count)
        })?;
        owner.release_memory()?;
        // The owner keeps its locks from here on, so no other process can block it.
        owner.busy_timeout(Duration::ZERO)?;
        let wal = Arc::new(open_wal(&lock.wal_path())?);
        lock.sync_names()?;
        let attached = page_check.attach(Arc::clone(lock.file()), Arc::clone(&wal));
        let source = Source {
            main: Arc::clone(lock.file()),
            wal,
            page_check: Arc::clone(page_check),
            page_size,
            snapshots: SnapshotCounter::default(),
        };
        shim.with_writer(|writer| writer.source = Some(source));
        Ok(Self {
            sql: connect_to(
                Workspace::new(Rc::clone(&shim.0), frames),
                Publisher::default(),
                &lock,
            )?,
            owner,
            shim,
            attached,
            lock,
            page_size,
            header: Cell::new((first_hash, header_page_count)),
        })
    }

    /// Returns the write connection. Each of its commits goes through the [`Gate`].
    #[must_use]
    pub const fn connection(&self) -> &Connection {
        &self.sql.connection
    }

    /// Runs SQL on the write connection. The [`Publisher`] works meanwhile.
    pub fn execute<T>(&mut self, sql: impl FnOnce(&Connection) -> T) -> T {
        self.sql.execute(sql)
    }

    /// Returns the publisher, which stays the same if the write connection is replaced.
    #[must_use]
    pub fn publisher(&self) -> Publisher {
        self.sql.publisher.clone()
    }

    /// Publishes and drops pending commits as the gate decides, until `wait` is over. This is safe
    /// while a transaction is open.
    pub fn settle(&self, wait: Wait) {
        self.sql.workspace.settle(wait);
    }

    /// Records which pending commits the next transaction reads, for [`Self::wait_for_reads`].
    pub fn track_reads(&self) {
        self.sql.workspace.track_reads();
    }

    /// Waits until the open transaction has read only published pages, or until a commit is
    /// dropped. The transaction then cannot commit, and its results must not be used.
    pub fn wait_for_reads(&self) {
        self.sql.workspace.wait_for_reads();
    }

    /// Returns whether a large transaction has left memory that only a new write connection frees.
    #[must_use]
    pub fn is_connection_bloated(&self) -> bool {
        self.sql.workspace.index().bytes() > PRIVATE_INDEX_BYTES_MAX
    }

    /// Waits for the pending commits, and replaces the write connection. `move_to` gets the old and
    /// the new connection, and must drop all statements of the old one if it succeeds.
    ///
    /// # Errors
    ///
    /// Returns `InTransaction` if the write connection is busy, `Sqlite` or `Vfs` if the file
    /// cannot be opened, and the error of `move_to`. The old connection then stays in use.
    pub fn replace_connection<E: From<Error>>(
        &mut self,
        move_to: impl FnOnce(&Connection, &Connection) -> Result<(), E>,
    ) -> Result<(), E> {
        self.settle(Wait::FOR_ALL);
        self.ensure_no_transaction()?;
        let new = connect_to(self.sql.workspace.successor(), self.publisher(), &self.lock)?;
        move_to(self.connection(), &new.connection)?;
        self.sql = new;
        Ok(())
    }

    /// Applies a change that was executed elsewhere. The change becomes visible atomically.
    ///
    /// Nothing is published until `hash_after` is verified. Memory use is a few bytes per page. The
    /// pages of the change may be computed from [`Self::published`] meanwhile.
    ///
    /// # Errors
    ///
    /// Returns `HashMismatch`, `InvalidChange` or `Delta` for a bad change, and `InTransaction` if
    /// the write connection is busy or a commit is pending. These leave the database unchanged and
    /// usable. After `Io` or `Vfs`, it is latched, and needs a [`Redo`](crate::Redo).
    pub fn inject(&self, change: Change<'_, '_>) -> Result<(), Error> {
        let _exempt = HeapLimitExemption::new();
        self.bypass_connection()?;
        inject::inject(&self.shim, change).inspect_err(|error| {
            if matches!(error, Error::Io { .. } | Error::Vfs { .. }) {
                let cause = format!("failed to write a committed transaction: {error}");
                self.shim.latch(&cause);
            }
        })
    }

    /// Commits pages that were prepared for the current state, through the [`Gate`].
    /// `hash_after` is the database hash that the caller expects afterwards.
    ///
    /// A failure after the gate's decision latches the database, and the decision is returned. A
    /// panic in the gate does so too, and counts as `Discard`.
    ///
    /// # Errors
    ///
    /// See [`SubmitError`]. Nothing was proposed, and the database is unchanged.
    pub fn commit_submitted(
        &mut self,
        pages: &SubmittedPages,
        page_count: PageCount,
        hash_after: Option<DatabaseHash>,
    ) -> Result<CommitDecision, SubmitError> {
        let _exempt = HeapLimitExemption::new();
        self.bypass_connection().map_err(SubmitError::Local)?;
        pages.commit(&self.shim, page_count, hash_after)
    }

    /// Commits the removal of the trailing pages that an interrupted load has left; see
    /// [`LoadFile`](crate::LoadFile).
    ///
    /// # Errors
    ///
    /// As for [`Self::commit_submitted`].
    pub fn remove_trailing_pages(&mut self) -> Result<CommitDecision, SubmitError> {
        // A commit needs at least one page, so page 1 is written again.
        let image = self.first_page().map_err(SubmitError::Local)?;
        let memory = SpooledBytes::new(self.lock.dir().join("load.spool"), 2 * image.len());
        let mut pages = SubmittedPages::of_load(self.page_size, memory);
        pages.push(PageNumber::FIRST, &image)?;
        self.commit_submitted(&pages, header_page_count(&image, self.page_count()), None)
    }

    /// Returns the size of the database without trailing pages. While page 1 is corrupt, this is
    /// the last size that is known.
    #[must_use]
    pub fn header_page_count(&self) -> PageCount {
        let hash = self
            .shim
            .with_writer(|writer| writer.hashes.get(PageNumber::FIRST));
        if self.header.get().0 != hash
            && let Ok(image) = self.first_page()
        {
            self.header
                .set((hash, header_page_count(&image, self.page_count())));
        }
        self.header.get().1
    }

    fn first_page(&self) -> Result<Vec<u8>, Error> {
        self.ensure_not_latched()?;
        let mut image = vec![0; self.page_size.len()];
        self.published()?.read(PageNumber::FIRST, &mut image)?;
        Ok(image)
    }

    /// Returns a reader for the pages of the last published commit.
    ///
    /// # Errors
    ///
    /// Returns `Vfs` if the WAL-index cannot be read.
    pub fn published(&self) -> Result<Published<'_>, Error> {
        Published::now(&self.shim, self.page_size, self.page_count())
    }

    /// Returns the database hash.
    #[must_use]
    pub fn hash(&self) -> DatabaseHash {
        self.shim.with_writer(|writer| writer.hashes.sum())
    }

    /// Returns the size of the database file in pages, including trailing pages.
    #[must_use]
    pub fn page_count(&self) -> PageCount {
        self.shim.with_writer(|writer| writer.hashes.page_count())
    }

    /// Returns the page size.
    #[must_use]
    pub const fn page_size(&self) -> PageSize {
        self.page_size
    }

    /// Returns a copy of the page hashes, which take 16 bytes per page.
    #[must_use]
    pub fn page_hashes(&self) -> PageHashes {
        self.shim.with_writer(|writer| writer.hashes.clone())
    }

    /// Recomputes every page hash from disk and returns whether the sum equals `expected`. If it
    /// does, any wrong in-memory hashes are corrected. Otherwise nothing is changed.
    ///
    /// # Errors
    ///
    /// Returns `Io` or `Vfs` if a page cannot be read, and `InTransaction` if the write connection
    /// is busy.
    pub fn rehash(&mut self, expected: DatabaseHash) -> Result<bool, Error> {
        self.ensure_no_transaction()?;
        let image = self.snapshot()?;
        let mut bytes = vec![0; self.page_size.len()];
        let mut wrong = Vec::new();
        let mut sum = DatabaseHash::default();
        for number in 1..=image.page_count().0 {
            let page = PageNumber::new(number).expect("the range starts at 1");
            if page == self.page_size.lock_byte_page() {
                continue;
            }
            image
                .read(page, &mut bytes)
                .map_err(|error| Error::io("read", self.lock.path(), error))?;
            let hash = PageHash::of(page, &bytes);
            sum = sum.with(hash);
            if self.shim.with_writer(|writer| writer.hashes.get(page)) != Some(hash) {
                wrong.push((page, hash));
            }
        }
        if sum != expected {
            return Ok(false);
        }
        for (page, hash) in wrong {
            tracing::error!(
                page = page.number(),
                "corrected a wrong in-memory page hash"
            );
            self.shim
                .with_writer(|writer| writer.hashes.replace(page, hash));
        }
        self.shim
            .with_writer(|writer| writer.hashes.recompute_sum());
        Ok(true)
    }

    /// Returns the verifier that holds the expected hash of every page.
    #[must_use]
    pub const fn page_check(&self) -> &Arc<PageCheck> {
        self.attached.page_check()
    }

    /// Takes the first corrupt page that the write connection has read since the previous call.
    /// Every commit fails while such a page is waiting to be taken.
    #[must_use]
    pub fn take_corruption(&self) -> Option<CorruptPage> {
        self.shim.take_corruption()
    }

    /// Makes a transaction fail as on a full disk once its frames exceed `bytes`, so that the
    /// caller can run it again after a checkpoint. `None` lifts the limit.
    pub fn defer_above(&self, bytes: Option<u64>) {
        self.sql.workspace.defer_above(bytes);
    }

    /// Copies the WAL to the main file. The durable checkpoint record must cover every frame, and
    /// the WAL is restarted only once the record no longer depends on it. Does nothing while a
    /// [`DatabaseSnapshot`] exists.
    ///
    /// # Errors
    ///
    /// Returns `NotRecorded` if the record does not cover every frame, `InTransaction` if the write
    /// connection is busy, and `Sqlite` or `Vfs` if the checkpoint fails.
    pub fn checkpoint(&mut self, kind: Checkpoint) -> Result<Backfill, Error> {
        let _exempt = HeapLimitExemption::new();
        self.ensure_no_transaction()?;
        if self.is_frozen() {
            return self.held_back();
        }
        let now = self.backfilled()?;
        if !now.complete && self.recorded_frames()? < now.wal_frames {
            return Err(Error::NotRecorded);
        }
        // Truncating the WAL would free the space that is reserved for the pending commits.
        let kind = if self.shim.needs_wal() || self.sql.workspace.has_pending() {
            kind.without_restart()
        } else {
            kind
        };
        let backfill = checkpoint::run(&self.owner, self.shim.main, kind);
        resume_callback_panic();
        backfill
    }

    /// Returns the number of WAL frames that the durable checkpoint record's overlay covers.
    ///
    /// # Errors
    ///
    /// Returns `Vfs` if the WAL-index cannot be read.
    pub fn recorded_frames(&self) -> Result<u32, Error> {
        let header = read_header(self.shim.main)?;
        let frames = |writer: &mut WriterState| writer.durable_overlay.recorded_frames(&header);
        Ok(self.shim.with_writer(frames).min(header.frame_max))
    }

    /// Copies at most `frames_max` WAL frames to the main file, without waiting for readers.
    ///
    /// Stops at frame `upto` or at [`recorded_frames`](Self::recorded_frames), and always leaves
    /// the last frame for [`checkpoint`](Self::checkpoint). Does nothing while a
    /// [`DatabaseSnapshot`] exists.
    ///
    /// # Errors
    ///
    /// Returns `InTransaction` if the write connection is busy, and `Vfs` if copying fails.
    pub fn backfill(&mut self, upto: u32, frames_max: u32) -> Result<Backfill, Error> {
        let _exempt = HeapLimitExemption::new();
        self.ensure_no_transaction()?;
        if self.is_frozen() {
            return self.held_back();
        }
        let upto = upto.min(self.recorded_frames()?);
        backfill::run(&self.shim, self.page_size, upto, frames_max)
    }

    fn held_back(&self) -> Result<Backfill, Error> {
        Ok(Backfill {
            complete: false,
            is_held_back: true,
            ..Backfill::now(self.shim.main)?
        })
    }

    /// Durably records that the main file contains every entry up to `applied`, and that `data` is
    /// the last data entry. Call this after a complete checkpoint and before any other change.
    ///
    /// # Errors
    ///
    /// Returns `NotCheckpointed` if frames remain to be copied, and `Io` or `Vfs` if file access
    /// fails.
    pub fn save_record(
        &mut self,
        applied: Position,
        data: Option<Position>,
        membership: &[u8],
    ) -> Result<(), Error> {
        self.draft_record(applied, data, membership)?.save()
    }

    /// Like [`save_record`](Self::save_record), but returns a draft that any thread can save.
    /// Further changes and checkpoints need not wait for the save.
    ///
    /// # Errors
    ///
    /// Returns `NotCheckpointed` if frames remain to be copied, and `Vfs` if the WAL-index cannot
    /// be read.
    pub fn draft_record(
        &mut self,
        applied: Position,
        data: Option<Position>,
        membership: &[u8],
    ) -> Result<RecordDraft, Error> {
        self.ensure_not_latched()?;
        if !self.backfilled()?.complete {
            return Err(Error::NotCheckpointed);
        }
        Ok(self.draft(applied, data, membership, None))
    }

    /// Drafts a checkpoint record whose overlay covers the entire current WAL. Once the draft is
    /// saved, those frames may be copied to the main file.
    ///
    /// # Errors
    ///
    /// Returns `Vfs` if the WAL-index cannot be read.
    pub fn draft_overlay(
        &mut self,
        applied: Position,
        data: Option<Position>,
        membership: &[u8],
    ) -> Result<RecordDraft, Error> {
        self.ensure_not_latched()?;
        if self.backfilled()?.complete {
            return self.draft_record(applied, data, membership);
        }
        let overlay = Overlay::of(&read_header(self.shim.main)?);
        let wal = self.with_source(|source| Arc::clone(&source.wal));
        Ok(self.draft(applied, data, membership, Some((wal, overlay))))
    }

    /// Makes the next checkpoint record write the whole hash file.
    pub fn rewrite_hashes(&mut self) {
        self.shim.with_writer(|writer| writer.hashes.mark_all());
    }

    fn draft(
        &self,
        applied: Position,
        data: Option<Position>,
        membership: &[u8],
        overlay: Option<(Arc<File>, Overlay)>,
    ) -> RecordDraft {
        let (hashes, durable_overlay) = self.shim.with_writer(|writer| {
            let durable_overlay = Arc::clone(&writer.durable_overlay);
            (writer.hashes.draft(), durable_overlay)
        });
        RecordDraft {
            lock: self.lock.share(),
            hashes,
            applied,
            data,
            membership: membership.to_vec(),
            overlay,
            durable_overlay,
        }
    }

    /// Returns a handle that can sync the main file from any thread.
    #[must_use]
    pub fn flusher(&self) -> Flusher {
        Flusher(self.lock.share())
    }

    /// Returns whether a [`DatabaseSnapshot`] exists, which suspends checkpoints.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.with_source(|source| source.snapshots.any())
    }

    /// Returns the current checkpoint progress.
    ///
    /// # Errors
    ///
    /// Returns `Vfs` if the WAL-index cannot be read.
    pub fn backfilled(&self) -> Result<Backfill, Error> {
        Backfill::now(self.shim.main)
    }

    /// Returns the number of WAL bytes in use.
    ///
    /// # Errors
    ///
    /// Returns `Vfs` if the WAL-index cannot be read.
    pub fn wal_bytes(&self) -> Result<u64, Error> {
        Ok(match Backfill::now(self.shim.main)?.wal_frames {
            0 => 0,
            frames => frame_offset(frames.saturating_add(1), self.page_size),
        })
    }

    /// Returns the size of the WAL file in bytes, including unused space.
    ///
    /// # Errors
    ///
    /// Returns `Io` if the file's metadata cannot be read.
    pub fn wal_file_bytes(&self) -> Result<u64, Error> {
        let metadata = self.with_source(|source| self.shim.disk_call(|| source.wal.metadata()));
        let metadata = metadata.map_err(|e| Error::io("stat", &self.lock.wal_path(), e))?;
        Ok(metadata.len())
    }

    /// Takes a snapshot of the last commit. The write connection may have a transaction open,
    /// because its frames stay out of the WAL and its hashes until the commit.
    ///
    /// # Errors
    ///
    /// Returns `Vfs` if the WAL-index cannot be read.
    pub fn snapshot(&self) -> Result<DatabaseSnapshot, Error> {
        self.ensure_not_latched()?;
        self.shim.with_writer(|writer| {
            DatabaseSnapshot::freeze(self.shim.main, source_of(writer), &writer.hashes)
        })
    }

    fn with_source<T>(&self, f: impl FnOnce(&Source) -> T) -> T {
        self.shim.with_writer(|writer| f(source_of(writer)))
    }

    /// Closes the write connection and marks the checkpoint record as cleanly closed. The WAL file
    /// remains, and the next startup uses only the frames in the record's overlay, if any.
    ///
    /// Close this process's readers and drop all snapshots first. Closing the shared descriptor of
    /// the main file would release the readers' POSIX locks.
    ///
    /// Dropping the database instead writes nothing, and leaves the files as a crash would.
    ///
    /// # Errors
    ///
    /// Returns `Sqlite` if a statement is still in use, and `Io`, `Corrupt` or `Unsupported` if the
    /// checkpoint record cannot be updated.
    pub fn close(self) -> Result<(), Error> {
        self.close_files().map(drop)
    }

    /// Like [`close`](Self::close), and deletes the WAL and its index as the next startup would,
    /// unless the record or another process needs them.
    ///
    /// # Errors
    ///
    /// As for [`close`](Self::close).
    pub fn close_and_remove_wal(self) -> Result<(), Error> {
        let lock = self.close_files()?;
        let is_closed = CheckpointRecord::load(lock.dir())?.is_some_and(|record| record.is_closed);
        if is_closed && lock.try_reacquire() {
            lock.remove_wal()?;
        }
        Ok(())
    }

    fn close_files(self) -> Result<StartLock, Error> {
        self.ensure_not_latched()?;
        let Self {
            sql,
            owner,
            lock,
            attached,
            ..
        } = self;
        drop(attached);
        for connection in [sql.connection, owner] {
            connection.close().map_err(|(_, error)| error)?;
        }
        CheckpointRecord::close(&lock).map(|()| lock)
    }

    fn ensure_not_latched(&self) -> Result<(), Error> {
        if self.shim.is_latched() {
            Err(Error::Latched)
        } else {
            Ok(())
        }
    }

    /// Prepares a change of the published pages that does not come from the write connection.
    fn bypass_connection(&self) -> Result<(), Error> {
        self.ensure_no_transaction()?;
        if self.sql.workspace.has_pending() {
            return Err(Error::InTransaction);
        }
        self.sql.workspace.invalidate();
        Ok(())
    }

    /// Injection and checkpoints bypass SQLite, so they must not change the WAL while a statement
    /// or transaction is using it.
    fn ensure_no_transaction(&self) -> Result<(), Error> {
        self.ensure_not_latched()?;
        match self.connection().transaction_state(Some(c"main"))? {
            TransactionState::None => Ok(()),
            _ => Err(Error::InTransaction),
        }
    }
}

/// Opens a write connection.
fn connect_to(
    workspace: Rc<Workspace>,
    publisher: Publisher,
    lock: &StartLock,
) -> Result<WriteConnection, Error> {
    let sql = WriteConnection::open(lock.path(), workspace, publisher)?;
    with_any_schema(&sql.connection, || configure(&sql.connection, lock))?;
    sql.connection.busy_timeout(Duration::ZERO)?;
    Ok(sql)
}

/// Opens the connection that becomes the owner.
fn connect(path: &Path, page_check: &Arc<PageCheck>) -> Result<(Connection, vfs::Handle), Error> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags_and_vfs(path, flags, vfs::NAME)?;
    ffi::disable_lookaside(&connection).map_err(failed("configure the connection"))?;
    let shim = vfs::shim_of(&connection)?;
    shim.enable_verification(page_check);
    Ok((connection, shim))
}

fn source_of(writer: &WriterState) -> &Source {
    let source = writer.source.as_ref();
    source.expect("set when the database was opened")
}

/// Applies the settings that capture depends on. The authorizer stops clients from changing them.
fn configure(connection: &Connection, lock: &StartLock) -> Result<(), Error> {
    let mode: String = connection.query_row("PRAGMA journal_mode", (), |row| row.get(0))?;
    if mode != "wal" {
        return Err(Error::corrupt(
            "the database is not in WAL mode",
            lock.path(),
            18,
        ));
    }
    // Below FULL, SQLite would commit without calling xSync, bypassing the gate.
    connection.execute_batch("PRAGMA synchronous = FULL")?;
    connection.query_row("PRAGMA wal_autocheckpoint = 0", (), |_| Ok(()))?;
    Ok(())
}

/// Checks that the file has the expected page size and no missing pages. Returns the page count
/// of its header.
fn check_pages(
    connection: &Connection,
    lock: &StartLock,
    page_size: PageSize,
    page_count: PageCount,
) -> Result<PageCount, Error> {
    let size: u32 = connection.query_row("PRAGMA page_size", (), |row| row.get(0))?;
    let count: u32 = connection.query_row("PRAGMA page_count", (), |row| row.get(0))?;
    if size != page_size.bytes() {
        return Err(Error::corrupt("unexpected page size", lock.path(), 16));
    }
    if count > page_count.0 {
        return Err(Error::corrupt("unexpected page count", lock.path(), 28));
    }
    Ok(PageCount(count))
}

/// Opens a second descriptor for the WAL. This is safe because SQLite holds no locks on that file.
fn open_wal(path: &Path) -> Result<File, Error> {
    OpenOptions::new()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .mode(0o600)
        .open(path)
        .map_err(|e| Error::io("open", path, e))
}

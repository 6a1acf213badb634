//! The local copy of the database: publishes commits to programs, and checkpoints the WAL.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::{INodeNo, Notifier};

use crate::files::cache::{Cache, CacheError, Location};
use crate::files::locks::{LockHolder, WAL_READERS};
use crate::files::read_access::{ReadAccess, SUSPENSION_OFFSET};
use crate::files::transaction::Transaction;
use crate::files::wal_index::FRAMES_MAX;
use crate::files::{FileKind, Files};
use crate::vitals::WriteRight;
use wallaby_wal::format::frame_offset;
use wallaby_wal::index::{BACKFILL_OFFSET, READ_MARKS, READ_MARKS_OFFSET, region_of_frame};
use wallaby_wal::{
    ByteOrder, Checksum, DatabaseHash, FrameHeader, IndexHeader, PageCount, PageHash, PageNumber,
    Salts, WalHeader, has_empty_schema,
};

/// A committed state of the database.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Version {
    /// The index of the commit; 0 until the first copy is complete.
    pub(crate) index: u64,
    pub(crate) hash: DatabaseHash,
    pub(crate) page_count: PageCount,
}

/// The state of the database that the mount has published to local programs.
pub(crate) struct LocalCopy {
    pub(crate) files: Arc<Files>,
    /// The error of a failed update of the kernel's cache. It ends the mount, because programs may
    /// no longer see the published state.
    pub(crate) failure: Option<io::Error>,
    pub(crate) version: Version,
    header: IndexHeader,
    /// The number of WAL frames that have been copied to the main file.
    backfilled: u32,
    published_at: Instant,
    /// When a commit of another client was last published.
    pub(crate) injected_at: Instant,
}

/// The frames of another client's commit, which are written but not published yet.
pub(crate) struct Injection {
    /// The WAL-index header that would publish the frames written so far.
    header: IndexHeader,
    pages: Vec<PageNumber>,
    /// The page image of the last frame, and the WAL's checksum before it. Both are needed to turn
    /// that frame into the commit frame.
    last: (Vec<u8>, Checksum),
}

impl Injection {
    /// Appends a frame, and returns the hash of its page.
    pub(crate) fn push(
        &mut self,
        cache: &Cache,
        page: PageNumber,
        image: Vec<u8>,
    ) -> Result<PageHash, CacheError> {
        if self.header.frame_max == FRAMES_MAX {
            return Err(CacheError::WalFull);
        }
        self.header.frame_max += 1;
        let hash = cache.write(page, Location::Frame(self.header.frame_max), &image)?;
        self.pages.push(page);
        self.last = (image, self.header.frame_checksum);
        self.write_last_header(cache, None).map(|()| hash)
    }

    fn write_last_header(
        &mut self,
        cache: &Cache,
        commit: Option<PageCount>,
    ) -> Result<(), CacheError> {
        let (image, before) = &self.last;
        let index = &mut self.header;
        let page = *self.pages.last().ok_or(CacheError::Mismatch)?;
        let header = FrameHeader::new(page, commit, image, index.order, index.salts, *before);
        index.frame_checksum = header.checksum;
        Ok(cache.set_frame_header(index.frame_max, &header)?)
    }
}

impl LocalCopy {
    pub(crate) fn new(cache: Cache, right: WriteRight, access: ReadAccess) -> Self {
        Self {
            header: IndexHeader {
                change: 0,
                order: ByteOrder::Little,
                page_size: Some(cache.page_size),
                frame_max: 0,
                page_count: PageCount(0),
                frame_checksum: Checksum::default(),
                salts: Salts::default(),
            },
            files: Arc::new(Files::new(cache, right, access)),
            failure: None,
            version: Version::default(),
            backfilled: 0,
            published_at: Instant::now(),
            injected_at: Instant::now(),
        }
    }

    /// Whether the mount has received the whole database since it started.
    pub(crate) const fn exists(&self) -> bool {
        self.version.index > 0
    }

    /// Publishes the main file as `version`, once the mount has first received the whole database.
    pub(crate) fn initialize(&mut self, version: Version) -> io::Result<()> {
        self.files.cache.resize_main(version.page_count)?;
        self.publish(&[], version);
        Ok(())
    }

    /// Lets programs begin transactions, or keeps them from that.
    pub(crate) fn set_read_access(&mut self, access: ReadAccess) {
        let previous = std::mem::replace(&mut *self.files.read_access.lock(), access);
        if previous.is_suspended() != access.is_suspended() {
            self.store(SUSPENSION_OFFSET, &[access.is_suspended().into()]);
        }
    }

    /// Suspends reads again, in case a writer has stored its own headers since.
    pub(crate) fn repeat_suspension(&mut self) {
        if self.files.read_access().is_suspended() {
            self.store(SUSPENSION_OFFSET, &[1]);
        }
    }

    /// Tells the supervisor whether the database has tables. An unreadable schema counts as some.
    pub(crate) fn report_tables(&self) {
        let mut image = vec![0; self.files.cache.page_size.len()];
        let is_empty = self.read(PageNumber::FIRST, &mut image).is_ok() && has_empty_schema(&image);
        self.files.vitals.record_tables(self.exists() && !is_empty);
    }

    /// Reads a page into `image`, and returns its hash. If the page does not exist, `image` is
    /// unchanged and the hash is zero.
    pub(crate) fn read(&self, page: PageNumber, image: &mut [u8]) -> Result<PageHash, CacheError> {
        let (cache, Some(location)) = (&self.files.cache, self.locate(page)) else {
            return Ok(PageHash::default());
        };
        // The frame's header is verified too, because the reads of programs depend on its page
        // number.
        if matches!(location, Location::Frame(frame) if cache.frame_header(frame)?.page != page) {
            return Err(CacheError::Corrupt(page));
        }
        cache.read(page, location, image)
    }

    /// The hash of a page; zero if it does not exist.
    pub(crate) fn hash(&self, page: PageNumber) -> io::Result<PageHash> {
        let recorded = |location| self.files.cache.hash(page, location);
        self.locate(page).map_or(Ok(PageHash::default()), recorded)
    }

    /// The database hash without the pages beyond `count`.
    pub(crate) fn hash_within(&self, count: PageCount) -> io::Result<DatabaseHash> {
        let cache = &self.files.cache;
        let Version {
            mut hash,
            page_count,
            ..
        } = self.version;
        if count >= page_count {
            return Ok(hash);
        }
        // The hashes are read in bulk. A commit may truncate millions of pages, too many to look up
        // one by one between two heartbeats.
        cache.for_each_main_hash(count.0..page_count.0, |page_hash| {
            hash = hash.without(page_hash);
        })?;
        for (page, frame) in self.last_frames(self.header.frame_max) {
            if page_count.contains(page) && !count.contains(page) {
                hash = hash.with(cache.hash(page, Location::Main)?);
                hash = hash.without(cache.hash(page, Location::Frame(frame))?);
            }
        }
        Ok(hash)
    }

    /// The pages in the frames up to `last` that are not backfilled, each with its last frame.
    fn last_frames(&self, last: u32) -> BTreeMap<PageNumber, u32> {
        let index = self.files.index.lock();
        let mut frames = BTreeMap::new();
        frames.extend((self.backfilled + 1..=last).map(|frame| (index.page_in(frame), frame)));
        frames
    }

    fn locate(&self, page: PageNumber) -> Option<Location> {
        let frames = self.backfilled + 1..=self.header.frame_max;
        self.version.page_count.contains(page).then(|| {
            let frame = self.files.index.lock().find(page, &frames);
            frame.map_or(Location::Main, Location::Frame)
        })
    }

    /// Lets a program append frames. No injection may be in progress.
    pub(crate) fn begin_transaction(&self, holder: LockHolder, pid: u32) {
        self.files.index.lock().keep_written_back(true);
        let transaction = Transaction::new(holder, pid, self.header.frame_max, self.backfilled);
        *self.files.transaction.lock() = Some(transaction);
    }

    /// Ends a program's transaction, and rewrites the WAL-index in shared memory, because the
    /// program may have been killed at any point. Returns whether the transaction has written
    /// frames.
    pub(crate) fn end_transaction(&mut self, committed: Option<Version>) -> bool {
        let Some(transaction) = self.files.transaction.lock().take() else {
            return false;
        };
        if transaction.has_restarted {
            self.forget_frames();
        }
        match (committed, transaction.last_header) {
            (Some(version), Some(last)) => {
                // The mount publishes the same WAL-index header as SQLite has written, so that the
                // program's page cache stays valid.
                self.header.salts = transaction.salts.unwrap_or(self.header.salts);
                self.header.frame_checksum = last.checksum;
                self.publish(&transaction.pages, version);
            }
            (_, None) if !transaction.has_restarted => {}
            _ => self.store_index(self.header.frame_max + 1),
        }
        if transaction.has_restarted {
            self.set_backfilled(0);
        }
        self.files.index.lock().keep_written_back(false);
        !transaction.pages.is_empty()
    }

    /// Prepares for another client's commit. No transaction may be open.
    pub(crate) fn begin_injection(&mut self) -> io::Result<Injection> {
        // Restarting the WAL keeps the current readers from writing. That costs nothing now,
        // because the commit will make their snapshots stale anyway.
        self.try_restart();
        let mut header = self.header;
        let cache = &self.files.cache;
        if header.frame_max == 0 {
            // New salts invalidate abandoned frames, which SQLite could otherwise recover from a
            // backup of the mounted files.
            header.salts = header.salts.next(header.change.to_le_bytes());
            let wal_header = WalHeader::new(cache.page_size, 0, header.salts);
            cache.wal.write_all_at(&wal_header.encode(), 0)?;
            header.frame_checksum = wal_header.checksum();
        }
        Ok(Injection {
            header,
            pages: Vec::new(),
            last: Default::default(),
        })
    }

    /// Publishes a commit whose hash has been verified.
    pub(crate) fn inject(
        &mut self,
        mut frames: Injection,
        version: Version,
    ) -> Result<(), CacheError> {
        frames.write_last_header(&self.files.cache, Some(version.page_count))?;
        self.header = IndexHeader {
            frame_max: self.header.frame_max,
            ..frames.header
        };
        self.publish(&frames.pages, version);
        self.injected_at = self.published_at;
        Ok(())
    }

    /// Whether a checkpoint is due, because the WAL is long or has not changed for a while.
    /// Programs read the main file faster than the WAL.
    pub(crate) fn is_backfill_due(&self) -> bool {
        self.is_wal_long() || self.published_at.elapsed() >= IDLE_TIME
    }

    /// Copies some frames to the main file. Returns whether more can be copied.
    pub(crate) fn backfill(&mut self) -> io::Result<bool> {
        let files = Arc::clone(&self.files);
        let size = self.files.cache.page_size;
        let limit = self.backfill_limit();
        let last = limit.min(self.backfilled + 2 * LONG_WAL_BYTES / size.bytes());
        if last <= self.backfilled {
            return Ok(false);
        }
        let latest = self.last_frames(last);
        let mut image = vec![0; size.len()];
        for (page, frame) in &latest {
            files.cache.backfill(*page, *frame, &mut image)?;
        }
        if last == self.header.frame_max {
            files.cache.resize_main(self.version.page_count)?;
        }
        let pages: Vec<_> = latest.into_keys().collect();
        for run in pages.chunk_by(|a, b| a.number() + 1 == b.number()) {
            let offset = run[0].offset(size).cast_signed();
            let length = ((run.len() * size.len()) as u64).cast_signed();
            self.notify(FileKind::Main, |kernel, inode| {
                kernel.inval_inode(inode, offset, length)
            });
        }
        self.set_backfilled(last);
        Ok(last < limit)
    }

    fn backfill_limit(&self) -> u32 {
        let Files {
            cache,
            locks,
            pins,
            programs,
            warnings,
            ..
        } = &*self.files;
        let frames_max =
            (PINNED_WAL_BYTES / cache.page_size.bytes()).max(self.version.page_count.0);
        let uses_sqlite = |process| programs.lock().contains(process);
        let limit = locks.lock().backfill_limit();
        let revoked = pins.lock().revoke(frames_max, limit, uses_sqlite);
        if revoked.is_some() {
            warnings.warn(revoked, REVOKED);
        }
        pins.lock().limit_backfill(limit)
    }

    /// Truncates a WAL file that a large transaction has extended. No transaction or injection may
    /// be in progress.
    pub(crate) fn shrink_wal(&mut self) -> io::Result<()> {
        let bytes = self.files.cache.wal.metadata()?.len();
        if bytes > KEPT_WAL_BYTES && !self.files.locks.lock().has_readers() {
            self.try_restart();
        }
        let needed = self.wal_bytes().max(KEPT_WAL_BYTES);
        if bytes > needed {
            self.files.cache.wal.set_len(needed)?;
        }
        Ok(())
    }

    fn wal_bytes(&self) -> u64 {
        frame_offset(self.header.frame_max + 1, self.files.cache.page_size)
    }

    fn is_wal_long(&self) -> bool {
        self.wal_bytes() >= LONG_WAL_BYTES.into()
    }

    /// Empties the WAL if all its frames are in the main file, and no program reads them.
    fn try_restart(&mut self) {
        let is_backfilled = self.backfilled > 0 && self.backfilled == self.header.frame_max;
        if is_backfilled
            && self
                .files
                .locks
                .lock()
                .lock(LockHolder::MOUNT, WAL_READERS, true)
        {
            self.forget_frames();
            self.store_index(1);
            self.set_backfilled(0);
            self.store(READ_MARKS_OFFSET, &[0; 4 * READ_MARKS]);
            let mut locks = self.files.locks.lock();
            locks.unlock(|holder, _| holder == LockHolder::MOUNT);
        }
    }

    fn forget_frames(&mut self) {
        self.header.frame_max = 0;
        self.header.salts = self.header.salts.next(self.header.change.to_le_bytes());
        self.files.pins.lock().restart();
        self.files.index.lock().restart();
    }

    fn publish(&mut self, pages: &[PageNumber], version: Version) {
        let first = self.header.frame_max + 1;
        let mut index = self.files.index.lock();
        for page in pages {
            self.header.frame_max += 1;
            index.append(self.header.frame_max, *page);
        }
        drop(index);
        self.header.change = self.header.change.wrapping_add(1);
        self.header.page_count = version.page_count;
        self.version = version;
        self.published_at = Instant::now();
        let cache = &self.files.cache;
        cache.extend_main(version.page_count);
        let bytes = version.page_count.file_bytes(cache.page_size);
        self.files.pins.lock().publish(self.header.frame_max, bytes);
        self.store_index(first);
    }

    /// Writes the WAL-index entries from frame `first` on to shared memory. The header follows
    /// last, so that readers never see a frame without its entry.
    fn store_index(&mut self, first: u32) {
        let last = first.max(self.header.frame_max);
        for region in region_of_frame(first).region..=region_of_frame(last).region {
            let tables = self.files.index.lock().tables(region);
            if let Some((offset, tables)) = tables {
                self.store(offset, &tables);
            }
        }
        // Both copies of the header are stored at once, because a reader that finds them different
        // asks for the write lock.
        let mut headers = [self.header.encode(); 2];
        let headers = headers.as_flattened_mut();
        headers[SUSPENSION_OFFSET] = self.files.read_access().is_suspended().into();
        self.store(0, headers);
        let mut locks = self.files.locks.lock();
        (locks.published_frames, locks.awaits_readers) =
            (self.header.frame_max, self.is_wal_long());
    }

    fn set_backfilled(&mut self, frames: u32) {
        self.backfilled = frames;
        self.files.pins.lock().set_backfilled(frames);
        self.store(BACKFILL_OFFSET, &frames.to_le_bytes());
    }

    /// Writes to the memory that programs have mapped.
    fn store(&mut self, offset: usize, bytes: &[u8]) {
        if self.failure.is_none() {
            self.files.index.lock().set(offset, bytes);
            self.notify(FileKind::Shm, |kernel, inode| {
                kernel.store(inode, offset as u64, bytes)
            });
        }
    }

    pub(crate) fn notify(
        &mut self,
        file: FileKind,
        notify: impl FnOnce(&Notifier, INodeNo) -> io::Result<()>,
    ) {
        let kernel = self.files.kernel[file as usize].get();
        if let Some(Err(error)) = kernel.map(|(kernel, inode)| notify(kernel, *inode)) {
            self.failure = Some(error);
        }
    }
}

const REVOKED: &str = "a program has had the file open for reading during too many writes; if it \
    is making a copy, discard that, and use `wallaby backup`";
/// How much of the WAL a pin may hold back, unless the database itself is larger.
const PINNED_WAL_BYTES: u32 = 256 << 20;
/// The WAL size from which the mount runs a checkpoint, as SQLite does by default.
const LONG_WAL_BYTES: u32 = 4 << 20;
/// The size below which the WAL file is not truncated, because overwriting a file is cheaper than
/// extending it.
const KEPT_WAL_BYTES: u64 = 16 << 20;
const IDLE_TIME: Duration = Duration::from_millis(250);

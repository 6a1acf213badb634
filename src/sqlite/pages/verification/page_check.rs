//! Page verification: detects corrupt pages in the main file and the WAL, and repairs them.
//!
//! SQLite has no checksums for the main file, and verifies WAL checksums only during recovery.
//! Every page that Wallaby's connections read is therefore compared with the hash of the last write
//! to that location before SQLite sees it. On a mismatch, the read fails and the location is
//! recorded and reported as corrupt until a good image is passed to [`repair`](PageCheck::repair).
//!
//! Hashes are tracked per location, in two tables: a page in the main file is as of the last
//! checkpoint that wrote it, and a frame is as of the commit that wrote it. The tables need no
//! versioning, because a read transaction never races with a write to a location that it reads.
//! Checkpoints write only pages that every reader finds in the WAL, and the WAL restarts only when
//! it has no readers. Reads outside a transaction, such as the scrub (a background scan of the main
//! file), can race, so they recheck a mismatch under the lock that all writes to the main file
//! take.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::fs::File;
use std::io::{self, Seek as _};
use std::os::unix::fs::{FileExt, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use wallaby_wal::format::{FRAME_HEADER_BYTES, WAL_HEADER_BYTES, frame_bytes, frame_offset};
use wallaby_wal::{PageHash, PageNumber, PageSize};

use crate::disk::calls::{DiskCalls, DiskTarget};
use crate::error::Error;
use crate::resources::heap::cache_page;
use crate::resources::heap::page_cache::{PAGE_CACHE, PageKey};
use crate::startup::start_lock::MainFile;
use crate::verification::corruption::{CorruptPage, PageLocation, RepairState};
use crate::verification::hash_table::HashTable;
use crate::verification::page_hashes::PageHashes;

/// The expected page hashes of one database, and the locations known to be corrupt.
pub struct PageCheck {
    /// Tells this database from all others that the process has opened.
    pub(crate) id: u64,
    /// Whether a page of this database was offered to the [`PAGE_CACHE`].
    has_cached: AtomicBool,
    main_path: PathBuf,
    page_size: PageSize,
    expected: RwLock<Expected>,
    files: RwLock<Option<Files>>,
    /// Held across a write to a location and the matching update of `expected`.
    write_lock: Mutex<()>,
    corrupt: Mutex<BTreeMap<PageLocation, CorruptState>>,
    on_corruption: CorruptionCallback,
    detected: AtomicU64,
    repaired: AtomicU64,
    disk_calls: DiskCalls,
    /// Each open connection holds a clone.
    pub(crate) connections: Arc<()>,
}

/// Called once for each newly detected corrupt page. Must not block or call into the [`PageCheck`].
pub type CorruptionCallback = Box<dyn Fn() + Send + Sync>;

/// Expected hashes by location. A zero hash means unknown, and any content passes verification.
struct Expected {
    main: HashTable,
    frames: Vec<(u32, PageHash)>,
}

struct Files {
    main: Arc<MainFile>,
    wal: Arc<File>,
}

#[derive(Clone, Copy)]
struct CorruptState {
    expected: PageHash,
    repair_failed: bool,
}

/// The progress of a scrub.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ScrubProgress {
    /// The next page to check.
    pub next: u32,
    /// The number of pages in the main file.
    pub pages: u32,
}

impl PageCheck {
    /// Creates the verifier for a fully checkpointed database, such as one about to be opened.
    /// `hashes` describes the pages of the main file. All calls on the database's files are
    /// recorded in the [`DiskCalls`] of the calling thread.
    #[must_use]
    pub fn new(main_path: PathBuf, hashes: &PageHashes, on_corruption: CorruptionCallback) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            has_cached: AtomicBool::new(false),
            main_path,
            page_size: hashes.page_size(),
            expected: RwLock::new(Expected {
                main: hashes.freeze(),
                frames: Vec::new(),
            }),
            files: RwLock::new(None),
            write_lock: Mutex::new(()),
            corrupt: Mutex::default(),
            on_corruption,
            detected: AtomicU64::new(0),
            repaired: AtomicU64::new(0),
            disk_calls: DiskCalls::of_this_thread(),
            connections: Arc::default(),
        }
    }

    /// Returns whether a connection that verifies its pages here is still open. Recovery must wait
    /// for it, because SQLite shares locks and the WAL-index between the connections of a process.
    #[must_use]
    pub fn has_connections(&self) -> bool {
        Arc::strong_count(&self.connections) > 1
    }

    /// Records the calling thread's later disk calls as this database's. A thread that serves
    /// several databases must call this whenever it turns to one.
    pub fn attach_thread(&self) {
        self.disk_calls.attach_thread();
    }

    /// Runs a call on the database's files, from any thread.
    pub(crate) fn disk_call<T>(&self, call: impl FnOnce() -> T) -> T {
        self.disk_calls.call(DiskTarget::Database, call)
    }

    /// Returns the page size of the database.
    #[must_use]
    pub const fn page_size(&self) -> PageSize {
        self.page_size
    }

    /// Returns the number of corrupt locations detected since the database was opened.
    #[must_use]
    pub fn detected_count(&self) -> u64 {
        self.detected.load(Ordering::Relaxed)
    }

    /// Returns the number of corrupt locations that have since been repaired or overwritten.
    #[must_use]
    pub fn repaired_count(&self) -> u64 {
        self.repaired.load(Ordering::Relaxed)
    }

    /// Returns the pages that are currently known to be corrupt.
    #[must_use]
    pub fn corrupt_pages(&self) -> Vec<CorruptPage> {
        let corrupt = self.corrupt.lock();
        corrupt
            .iter()
            .map(|(&location, state)| CorruptPage {
                location,
                expected: state.expected,
            })
            .collect()
    }

    /// Returns the repair state of a location.
    #[must_use]
    pub fn repair_state(&self, location: PageLocation) -> RepairState {
        match self.corrupt.lock().get(&location) {
            None => RepairState::Healthy,
            Some(state) if state.repair_failed => RepairState::Failed,
            Some(_) => RepairState::InProgress,
        }
    }

    /// Records that no good image was found for these pages. Skips any that were repaired in the
    /// meantime.
    pub fn mark_repair_failed(&self, of: &[CorruptPage]) {
        let mut corrupt = self.corrupt.lock();
        for corruption in of {
            if let Some(state) = corrupt.get_mut(&corruption.location)
                && state.expected == corruption.expected
            {
                state.repair_failed = true;
            }
        }
    }

    /// Describes a location for messages: the page number, the file and the offset.
    #[must_use]
    pub fn describe(&self, location: PageLocation) -> String {
        let name = self.main_path.display();
        match location {
            PageLocation::Main(page) => {
                let offset = page.offset(self.page_size);
                format!("page {page} of {name} (offset {offset})")
            }
            PageLocation::Frame { frame, page } => {
                let offset = frame_offset(frame, self.page_size) + FRAME_HEADER_BYTES as u64;
                format!("page {page} in {name}-wal (frame {frame}, offset {offset})")
            }
        }
    }

    /// Returns whether the WAL holds an image of this page, which the next checkpoint will copy to
    /// the main file.
    #[must_use]
    pub fn is_in_wal(&self, page: PageNumber) -> bool {
        let expected = self.expected();
        expected
            .frames
            .iter()
            .any(|(other, _)| *other == page.number())
    }

    /// Returns the pages for which neither the main file nor the WAL should hold the given hash.
    #[must_use]
    pub fn missing(&self, pages: &[(PageNumber, PageHash)]) -> Vec<PageNumber> {
        let expected = self.expected();
        let frames: HashSet<(u32, u128)> = expected
            .frames
            .iter()
            .map(|(page, hash)| (*page, hash.0))
            .collect();
        let is_missing = |(page, hash): &&(PageNumber, PageHash)| {
            expected.main.get(page.number() as usize - 1) != Some(*hash)
                && !frames.contains(&(page.number(), hash.0))
        };
        let missing = pages.iter().filter(is_missing);
        missing.map(|(page, _)| *page).collect()
    }

    /// Returns the hash of the latest committed version of each page.
    #[must_use]
    pub fn current(&self) -> Vec<(PageNumber, PageHash)> {
        let expected = self.expected();
        let main = (1..).zip(expected.main.iter_from(0));
        let mut current: BTreeMap<u32, PageHash> = main.collect();
        current.extend(expected.frames.iter().copied());
        let known = current
            .into_iter()
            .filter(|(_, hash)| *hash != PageHash::default());
        known
            .filter_map(|(number, hash)| Some((PageNumber::new(number)?, hash)))
            .collect()
    }

    /// Searches the WAL and the main file for an image of a page with this hash. Blocks on disk
    /// I/O.
    #[must_use]
    pub fn find(&self, page: PageNumber, hash: PageHash) -> Option<Vec<u8>> {
        let mut locations = Vec::new();
        {
            let expected = self.expected();
            if expected.main.get(page.number() as usize - 1) == Some(hash) {
                locations.push(PageLocation::Main(page));
            }
            for (frame, entry) in (1..).zip(&expected.frames) {
                if *entry == (page.number(), hash) {
                    locations.push(PageLocation::Frame { frame, page });
                }
            }
        }
        let mut image = vec![0; self.page_size.len()];
        locations.into_iter().rev().find_map(|location| {
            self.read(location, &mut image).ok()?;
            (PageHash::of(page, &image) == hash).then(|| image.clone())
        })
    }

    /// Verifies up to `pages` pages of the main file, starting at page `from` (at least 1), and
    /// reports mismatches as corrupt. Blocks on disk I/O.
    #[must_use]
    pub fn scrub(&self, from: u32, pages: u32) -> ScrubProgress {
        let total = u32::try_from(self.expected().main.len()).expect("page numbers are 32 bits");
        let upto = from.saturating_add(pages).min(total.saturating_add(1));
        let mut image = vec![0; self.page_size.len()];
        for number in from..upto {
            let page = PageNumber::new(number).expect("a scrub begins at page 1");
            let location = PageLocation::Main(page);
            if page != self.page_size.lock_byte_page() && !self.is_valid(location, &mut image) {
                // The read may have raced with a checkpoint.
                self.recheck(location);
            }
        }
        ScrubProgress {
            next: upto.max(from),
            pages: total,
        }
    }

    /// Verifies a location with writes locked out, updates its corruption state, and returns
    /// whether it is valid. Blocks on disk I/O.
    pub fn recheck(&self, location: PageLocation) -> bool {
        let _guard = self.write_lock.lock();
        let mut image = vec![0; self.page_size.len()];
        let is_valid = self.is_valid(location, &mut image);
        match self.expected_hash(location) {
            Some(expected) if !is_valid => self.report_corrupt(CorruptPage { location, expected }),
            _ => self.clear_corrupt(|other| *other == location),
        }
        is_valid
    }

    /// Overwrites a corrupt location with a good image and syncs the file. Blocks on disk I/O.
    ///
    /// Returns `false` without writing if the image has the wrong hash, the location has since been
    /// reused, or the database is closed.
    ///
    /// # Errors
    ///
    /// Returns `Io` if the write or sync fails. The disk can no longer be trusted after that.
    pub fn repair(&self, corruption: CorruptPage, image: &[u8]) -> Result<bool, Error> {
        let CorruptPage { location, expected } = corruption;
        if image.len() != self.page_size.len() || PageHash::of(location.page(), image) != expected {
            return Ok(false);
        }
        let _guard = self.write_lock.lock();
        if self.expected_hash(location) != Some(expected) {
            return Ok(false);
        }
        let files = self.files.read();
        let Some(files) = files.as_ref() else {
            return Ok(false);
        };
        let offset = self.offset(location);
        self.disk_call(|| match location {
            PageLocation::Main(_) => files
                .main
                .write_all_at(image, offset)
                .and_then(|()| files.main.sync_data()),
            // The WAL is synced too, because the checkpoint record may depend on this frame.
            PageLocation::Frame { .. } => files
                .wal
                .write_all_at(image, offset)
                .and_then(|()| files.wal.sync_data()),
        })
        .map_err(|error| Error::io("repair", &self.main_path, error))?;
        self.clear_corrupt(|other| *other == location);
        Ok(true)
    }

    /// Returns whether the database is open.
    #[must_use]
    pub fn has_files(&self) -> bool {
        self.files.read().is_some()
    }

    /// Returns whether the main file or the WAL was deleted or replaced while it was open. Blocks.
    #[must_use]
    pub fn is_unlinked(&self) -> bool {
        let files = self.files.read();
        files
            .as_ref()
            .is_some_and(|files| !self.unlinked(files).is_empty())
    }

    /// Returns whether a file has left its path but still exists, as after an unmount. Blocks.
    #[must_use]
    pub fn is_moved(&self) -> bool {
        let files = self.files.read();
        let mut unlinked = files.iter().flat_map(|files| self.unlinked(files));
        unlinked.any(|(_, file)| file.metadata().is_ok_and(|open| open.nlink() > 0))
    }

    /// Copies the unlinked files back to their paths. Nothing may write to the database from now
    /// on, until it has been reopened. Blocks.
    ///
    /// # Errors
    ///
    /// Returns `Io` if a copy fails. The open files remain usable.
    pub fn relink(&self) -> Result<(), Error> {
        let files = self.files.read();
        let temporary = self.main_path.with_extension("tmp");
        for (path, file) in files.iter().flat_map(|files| self.unlinked(files)) {
            copy_durably(file, &temporary, &path).map_err(|error| {
                drop(std::fs::remove_file(&temporary));
                Error::io("restore", &path, error)
            })?;
        }
        Ok(())
    }

    /// If the main file was deleted, copies it and the WAL to the new directory `dir`, where any
    /// SQLite can open them. Returns whether it did. Nothing may write meanwhile. Blocks.
    ///
    /// # Errors
    ///
    /// Returns `Io` if a copy fails.
    pub fn rescue(&self, dir: &Path) -> Result<bool, Error> {
        let files = self.files.read();
        let is_deleted = |files: &&Files| {
            matches!(self.disk_call(|| self.main_path.try_exists()), Ok(false))
                && [files.main.metadata(), files.wal.metadata()]
                    .iter()
                    .flatten()
                    .any(|open| open.nlink() == 0)
        };
        let Some(files) = files.as_ref().filter(is_deleted) else {
            return Ok(false);
        };
        let main = dir.join(self.main_path.file_name().unwrap_or_default());
        let temporary = main.with_extension("tmp");
        // The main file comes last, so that it exists only in a complete copy.
        std::fs::create_dir_all(dir)
            .and_then(|()| expect_space(&main, &[&files.wal, &files.main]))
            .and_then(|()| copy_durably(&files.wal, &temporary, &main.with_extension("sqlite-wal")))
            .and_then(|()| copy_durably(&files.main, &temporary, &main))
            .and_then(|()| File::open(dir.join(".."))?.sync_all())
            .and_then(|()| File::open(dir.join("../.."))?.sync_all())
            .map_err(|error| {
                drop(std::fs::remove_file(&temporary));
                Error::io("write", &main, error)
            })?;
        Ok(true)
    }

    fn unlinked<'a>(&self, files: &'a Files) -> Vec<(PathBuf, &'a File)> {
        let mut unlinked = vec![
            (self.main_path.with_extension("sqlite-wal"), &*files.wal),
            (self.main_path.clone(), &**files.main),
        ];
        unlinked.retain(|(path, file)| match self.disk_call(|| path.metadata()) {
            Ok(named) => file.metadata().is_ok_and(|open| open.ino() != named.ino()),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        });
        unlinked
    }

    /// Marks a location as corrupt. The first report is logged and invokes the callback.
    pub fn report_corrupt(&self, corruption: CorruptPage) {
        let CorruptPage { location, expected } = corruption;
        let state = CorruptState {
            expected,
            repair_failed: false,
        };
        let is_new = {
            let mut corrupt = self.corrupt.lock();
            match corrupt.get_mut(&location) {
                Some(known) if known.expected == expected => false,
                Some(known) => {
                    *known = state;
                    false
                }
                None => corrupt.insert(location, state).is_none(),
            }
        };
        if is_new {
            self.detected.fetch_add(1, Ordering::Relaxed);
            tracing::error!(
                page = location.page().number(),
                "checksum mismatch on {}; the page is corrupt and will not be served",
                self.describe(location)
            );
            (self.on_corruption)();
        }
    }

    /// Supplies the open files. Pages cannot be searched or repaired before this call.
    pub(crate) fn attach(self: &Arc<Self>, main: Arc<MainFile>, wal: Arc<File>) -> Attached {
        let mut files = self.files.write();
        *files = Some(Files { main, wal });
        Attached(Arc::clone(self))
    }

    /// Returns the location that a read of the main file addresses, if its hash is known.
    ///
    /// Partial reads of page 1 are not verified: SQLite reads the header outside any transaction,
    /// and only to get the page size. Partial reads of other pages fetch the overflow of large
    /// values.
    pub(crate) fn location_in_main(&self, offset: u64, bytes: usize) -> Option<PageLocation> {
        let size = self.page_size.len() as u64;
        let number = offset / size;
        let within = offset % size;
        let page = PageNumber::new(u32::try_from(number).ok()?.checked_add(1)?)?;
        let is_partial = bytes as u64 != size;
        if within + bytes as u64 > size || (is_partial && page == PageNumber::FIRST) {
            return None;
        }
        let location = PageLocation::Main(page);
        self.expected_hash(location).map(|_| location)
    }

    /// Returns the location that a WAL read addresses, if it reads the whole page of a known frame.
    pub(crate) fn location_in_wal(&self, offset: u64, bytes: usize) -> Option<PageLocation> {
        let frame = offset.checked_sub(WAL_HEADER_BYTES as u64)? / frame_bytes(self.page_size);
        let frame = u32::try_from(frame).ok()?.checked_add(1)?;
        let begin = frame_offset(frame, self.page_size) + FRAME_HEADER_BYTES as u64;
        if bytes != self.page_size.len() || offset != begin {
            return None;
        }
        let (page, _) = *self.expected().frames.get(frame as usize - 1)?;
        let page = PageNumber::new(page)?;
        Some(PageLocation::Frame { frame, page })
    }

    /// Verifies an image against a location's expected hash, if that is known. `None` stands for a
    /// failed read and counts as a mismatch.
    pub(crate) fn verify(
        &self,
        location: PageLocation,
        image: Option<&[u8]>,
    ) -> Result<(), CorruptPage> {
        match self.expected_hash(location) {
            Some(expected)
                if image.map(|image| PageHash::of(location.page(), image)) != Some(expected) =>
            {
                Err(CorruptPage { location, expected })
            }
            _ => Ok(()),
        }
    }

    /// The key under which the current content of a location is cached.
    pub(crate) fn cache_key(&self, location: PageLocation) -> Option<PageKey> {
        Some(PageKey::new(self.id, self.expected_hash(location)?))
    }

    /// Shares an image that has passed [`Self::verify`] with the other readers.
    pub(crate) fn cache(&self, key: PageKey, image: &[u8]) {
        self.has_cached.store(true, Ordering::Relaxed);
        cache_page(key, image);
    }

    /// Removes the pages of this database from the cache that the readers share.
    pub fn forget_cached(&self) {
        if self.has_cached.swap(false, Ordering::Relaxed) {
            PAGE_CACHE.remove_database(self.id);
        }
    }

    /// Performs a checkpoint's write to the main file and updates the expected hashes.
    pub(crate) fn write_main<T>(
        &self,
        offset: u64,
        bytes: &[u8],
        write: impl FnOnce() -> Result<(), T>,
    ) -> Result<(), T> {
        let _guard = self.write_lock.lock();
        write()?;
        let size = self.page_size.len();
        let first = offset / size as u64;
        for (index, image) in (first..).zip(bytes.chunks(size)) {
            let page = u32::try_from(index + 1).ok().and_then(PageNumber::new);
            let Some(page) = page else { return Ok(()) };
            // After a partial write, the page's hash is unknown.
            let is_whole = image.len() == size && offset.is_multiple_of(size as u64);
            let hash = if is_whole {
                PageHash::of(page, image)
            } else {
                PageHash::default()
            };
            let mut expected = self.expected_mut();
            let index = page.number() as usize - 1;
            if expected.main.len() <= index {
                expected.main.resize(index + 1);
            }
            expected.main.set(index, hash);
            drop(expected);
            self.clear_corrupt(|location| *location == PageLocation::Main(page));
        }
        Ok(())
    }

    /// Records that a checkpoint truncates the main file to this size.
    pub(crate) fn truncate_main(&self, bytes: u64) {
        let pages = usize::try_from(bytes / self.page_size.len() as u64).unwrap_or(usize::MAX);
        let mut expected = self.expected_mut();
        if pages < expected.main.len() {
            expected.main.resize(pages);
        }
        drop(expected);
        let is_cut = |page: PageNumber| page.number() as usize > pages;
        self.clear_corrupt(
            |location| matches!(location, PageLocation::Main(page) if is_cut(*page)),
        );
    }

    /// Forgets the frames from `first` onward, which are about to be overwritten.
    pub(crate) fn truncate_frames(&self, first: u32) {
        let _guard = self.write_lock.lock();
        self.expected_mut()
            .frames
            .truncate((first as usize).saturating_sub(1));
        self.clear_corrupt(
            |location| matches!(location, PageLocation::Frame { frame, .. } if *frame >= first),
        );
    }

    /// Records the hashes of new frames. Must be called before the frames are published.
    pub(crate) fn frames_written(
        &self,
        written: impl Iterator<Item = (u32, PageNumber, PageHash)>,
    ) {
        let mut expected = self.expected_mut();
        for (frame, page, hash) in written {
            let index = frame as usize - 1;
            if expected.frames.len() <= index {
                expected.frames.resize(index + 1, (0, PageHash::default()));
            }
            expected.frames[index] = (page.number(), hash);
        }
    }

    fn is_valid(&self, location: PageLocation, image: &mut [u8]) -> bool {
        match self.read(location, image) {
            Ok(()) => self.verify(location, Some(image)).is_ok(),
            Err(error) if error.kind() == io::ErrorKind::NotConnected => true,
            Err(_) => self.verify(location, None).is_ok(),
        }
    }

    fn read(&self, location: PageLocation, image: &mut [u8]) -> io::Result<()> {
        let files = self.files.read();
        let files = files.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        self.disk_call(|| match location {
            PageLocation::Main(_) => files.main.read_exact_at(image, self.offset(location)),
            PageLocation::Frame { .. } => files.wal.read_exact_at(image, self.offset(location)),
        })
    }

    fn offset(&self, location: PageLocation) -> u64 {
        match location {
            PageLocation::Main(page) => page.offset(self.page_size),
            PageLocation::Frame { frame, .. } => {
                frame_offset(frame, self.page_size) + FRAME_HEADER_BYTES as u64
            }
        }
    }

    /// Returns the expected hash of a location, or `None` if it is unknown.
    fn expected_hash(&self, location: PageLocation) -> Option<PageHash> {
        let expected = self.expected();
        let hash = match location {
            PageLocation::Main(page) => expected.main.get(page.number() as usize - 1)?,
            PageLocation::Frame { frame, page } => {
                let (number, hash) = *expected.frames.get(frame as usize - 1)?;
                if number != page.number() {
                    return None;
                }
                hash
            }
        };
        (hash != PageHash::default()).then_some(hash)
    }

    /// Removes matching locations from the corrupt set and counts them as repaired.
    fn clear_corrupt(&self, is_repaired: impl Fn(&PageLocation) -> bool) {
        let mut corrupt = self.corrupt.lock();
        if corrupt.is_empty() {
            return;
        }
        let before = corrupt.len();
        corrupt.retain(|location, _| {
            if is_repaired(location) {
                tracing::info!("repaired {}", self.describe(*location));
            }
            !is_repaired(location)
        });
        let repaired = (before - corrupt.len()) as u64;
        self.repaired.fetch_add(repaired, Ordering::Relaxed);
    }

    fn expected(&self) -> RwLockReadGuard<'_, Expected> {
        self.expected.read()
    }

    fn expected_mut(&self) -> RwLockWriteGuard<'_, Expected> {
        self.expected.write()
    }
}

/// Fails unless copies of `files` fit beside `path`. An attempt that cannot fit would only take the
/// last space from the other databases.
fn expect_space(path: &Path, files: &[&File]) -> io::Result<()> {
    let disk = rustix::fs::statvfs(path.with_file_name("."))?;
    let sizes = files.iter().map(|file| Ok(file.metadata()?.len()));
    if sizes.sum::<io::Result<u64>>()? >= disk.f_bavail.saturating_mul(disk.f_frsize) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    Ok(())
}

fn copy_durably(mut file: &File, temporary: &Path, path: &Path) -> io::Result<()> {
    expect_space(path, &[file])?;
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut copy = options.open(temporary)?;
    file.rewind()?;
    io::copy(&mut file, &mut copy)?;
    copy.sync_all()?;
    std::fs::rename(temporary, path)?;
    File::open(path.with_file_name("."))?.sync_all()
}

impl Drop for PageCheck {
    fn drop(&mut self) {
        self.forget_cached();
    }
}

impl fmt::Debug for PageCheck {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("PageCheck")
            .field("main_path", &self.main_path)
            .finish_non_exhaustive()
    }
}

/// Detaches the files when dropped, because the descriptor of the main file must not outlive the
/// database.
pub(crate) struct Attached(Arc<PageCheck>);

impl Attached {
    pub(crate) const fn page_check(&self) -> &Arc<PageCheck> {
        &self.0
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        let mut files = self.0.files.write();
        *files = None;
    }
}

/// Returns the error message for a client whose request needs a corrupt page.
#[must_use]
pub fn corruption_message(page_check: &PageCheck, corruption: CorruptPage) -> String {
    let what = page_check.describe(corruption.location);
    format!("{what} is corrupt on this node and cannot be served")
}

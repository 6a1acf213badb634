//! Point-in-time views of the database, for long-running snapshot transfers and backups.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};

use wallaby_wal::format::{FRAME_HEADER_BYTES, frame_offset};
use wallaby_wal::index::{self, BACKFILL_OFFSET, region_of_frame};
use wallaby_wal::{DatabaseHash, PageCount, PageHash, PageNumber, PageSize};

use crate::error::Error;
use crate::read::wal_index::{failed, read_header};
use crate::startup::start_lock::MainFile;
use crate::verification::corruption::{PageLocation, RepairState};
use crate::verification::hash_table::HashTable;
use crate::verification::page_check::{PageCheck, corruption_message};
use crate::verification::page_hashes::PageHashes;
use crate::vfs::ffi;

/// The database as of one commit, readable from any thread while writes continue.
///
/// Checkpoints are suspended while a snapshot exists, so the main file is unchanged and the WAL
/// only grows. The snapshot holds the descriptor of the main file. Drop it before the process
/// closes its last connection to the database.
#[derive(Debug)]
pub struct DatabaseSnapshot {
    main: Arc<MainFile>,
    wal: Arc<File>,
    page_check: Arc<PageCheck>,
    frames: LastFrames,
    page_size: PageSize,
    page_count: PageCount,
    hash: DatabaseHash,
    hashes: HashTable,
    _counted: SnapshotCounter,
}

/// Counts live snapshots, each of which holds a clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct SnapshotCounter(Arc<()>);

impl SnapshotCounter {
    /// Returns whether any snapshot exists.
    pub(crate) fn any(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// The files and shared state from which snapshots are taken.
#[derive(Clone)]
pub(crate) struct Source {
    pub(crate) main: Arc<MainFile>,
    pub(crate) wal: Arc<File>,
    pub(crate) page_check: Arc<PageCheck>,
    pub(crate) page_size: PageSize,
    pub(crate) snapshots: SnapshotCounter,
}

impl DatabaseSnapshot {
    /// Takes a snapshot of the last published commit, which `hashes` describes. Must be called on
    /// the writer thread, and not while SQLite is publishing another commit.
    pub(crate) fn freeze(
        shim_main: ffi::File,
        source: &Source,
        hashes: &PageHashes,
    ) -> Result<Self, Error> {
        let header = read_header(shim_main)?;
        let region = shim_main.region(0).map_err(failed("map the WAL-index"))?;
        let all_backfilled = region.word(BACKFILL_OFFSET) == header.frame_max;
        let frame_max = if all_backfilled { 0 } else { header.frame_max };
        let frames = LastFrames {
            pages: pages_of_frames(shim_main, frame_max)?,
            last: OnceLock::new(),
        };
        Ok(Self {
            main: Arc::clone(&source.main),
            wal: Arc::clone(&source.wal),
            page_check: Arc::clone(&source.page_check),
            frames,
            page_size: source.page_size,
            page_count: hashes.page_count(),
            hash: hashes.sum(),
            hashes: hashes.freeze(),
            _counted: source.snapshots.clone(),
        })
    }

    /// Returns the page size.
    #[must_use]
    pub const fn page_size(&self) -> PageSize {
        self.page_size
    }

    /// Returns the database size in pages.
    #[must_use]
    pub const fn page_count(&self) -> PageCount {
        self.page_count
    }

    /// Returns the database hash.
    #[must_use]
    pub const fn hash(&self) -> DatabaseHash {
        self.hash
    }

    /// Returns the recorded hash of a page: `None` beyond the page count, and zero for the
    /// lock-byte page.
    #[must_use]
    pub fn page_hash(&self, page: PageNumber) -> Option<PageHash> {
        self.hashes.get(page.number() as usize - 1)
    }

    /// Returns whether the page is read from the WAL. Other pages are in the main file as of the
    /// last checkpoint.
    #[must_use]
    pub fn is_in_wal(&self, page: PageNumber) -> bool {
        self.frames.of(page).is_some()
    }

    /// Reads one page. The lock-byte page is all zeros.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, the page is corrupt or exceeds the page count, or `image`
    /// is not one page long.
    pub fn read(&self, page: PageNumber, image: &mut [u8]) -> io::Result<()> {
        if !self.page_count.contains(page) || image.len() != self.page_size.len() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        if page == self.page_size.lock_byte_page() {
            image.fill(0);
            return Ok(());
        }
        let location = self.location(page);
        let read = self.page_check.disk_call(|| match location {
            PageLocation::Frame { frame, .. } => {
                let offset = frame_offset(frame, self.page_size) + FRAME_HEADER_BYTES as u64;
                self.wal.read_exact_at(image, offset)
            }
            PageLocation::Main(_) => {
                let offset = page.offset(self.page_size);
                self.main.read_exact_at(image, offset)
            }
        });
        // No checkpoint or commit can write to this location, so a mismatch needs no second read.
        let found = read.is_ok().then_some(&*image);
        if let Err(corruption) = self.page_check.verify(location, found) {
            self.page_check.report_corrupt(corruption);
            return Err(io::Error::other(corruption_message(
                &self.page_check,
                corruption,
            )));
        }
        read
    }

    /// Reads consecutive pages from the main file at once. Returns the pages for which that has not
    /// produced a verified image, and which [`Self::read`] must read.
    #[must_use]
    pub fn read_run(&self, first: PageNumber, images: &mut [u8]) -> Vec<PageNumber> {
        let offset = first.offset(self.page_size);
        // The file may be shorter. The hashes tell which pages have arrived.
        let _ = self
            .page_check
            .disk_call(|| self.main.read_at(images, offset));
        let pages = (first.number()..=u32::MAX).filter_map(PageNumber::new);
        let pages = images.chunks(self.page_size.len()).zip(pages);
        let unread = pages.filter(|(image, page)| {
            self.is_in_wal(*page) || self.page_hash(*page) != Some(PageHash::of(*page, image))
        });
        unread.map(|(_, page)| page).collect()
    }

    /// Returns the repair state of a page that [`Self::read`] reported as corrupt.
    #[must_use]
    pub fn repair_state(&self, page: PageNumber) -> RepairState {
        self.page_check.repair_state(self.location(page))
    }

    fn location(&self, page: PageNumber) -> PageLocation {
        match self.frames.of(page) {
            Some(frame) => PageLocation::Frame { frame, page },
            None => PageLocation::Main(page),
        }
    }
}

/// The last WAL frame of each page that is not yet checkpointed.
///
/// Taking a snapshot blocks writes, so it only copies the page numbers from the WAL-index. The
/// first read builds the map.
#[derive(Debug)]
struct LastFrames {
    /// The page number of each frame, starting at frame 1.
    pages: Vec<u32>,
    last: OnceLock<HashMap<u32, u32>>,
}

impl LastFrames {
    fn of(&self, page: PageNumber) -> Option<u32> {
        let last = self.last.get_or_init(|| {
            // Later frames win.
            let frames = self.pages.iter().zip(1..);
            frames.map(|(page, frame)| (*page, frame)).collect()
        });
        last.get(&page.number()).copied()
    }
}

/// Reads the page numbers of all frames from the WAL-index.
fn pages_of_frames(main: ffi::File, frame_max: u32) -> Result<Vec<u32>, Error> {
    let mut pages = Vec::with_capacity(frame_max as usize);
    let mut first = 1;
    while first <= frame_max {
        let number = region_of_frame(first).region;
        let region = main.region(number).map_err(failed("map the WAL-index"))?;
        let entries = u32::from(index::entries_in(number));
        let last = frame_max.min(index::frames_before(number) + entries);
        pages.extend((first..=last).map(|frame| region.word(region_of_frame(frame).page_offset())));
        first = last + 1;
    }
    Ok(pages)
}

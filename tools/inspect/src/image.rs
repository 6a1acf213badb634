//! A database as a reader sees it: the main file plus the committed transactions in its WAL.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use wallaby_wal::format::FRAME_HEADER_BYTES;
use wallaby_wal::{
    DatabaseHash, End, PageCount, PageHash, PageNumber, PageSize, Transaction, WalHeader,
};

use super::error::InspectError;
use super::source::Source;
use super::wal_file::WalFile;
use crate::pages::{DatabaseError, DatabaseHeader, Pages, ReadError};

/// The committed WAL frames that take precedence over the main file.
pub(super) struct Overlay {
    source: Source,
    /// The byte offset of the last committed frame of each page.
    frames: BTreeMap<PageNumber, u64>,
    page_count: Option<PageCount>,
    page_size: PageSize,
    /// Where and why the valid frames end.
    pub(super) end: End,
    /// Number of transactions included.
    pub(super) transactions: u64,
}

/// A read-only view of a database file and its WAL.
pub(super) struct Image {
    main: Source,
    pub(super) overlay: Option<Overlay>,
    page_size: PageSize,
    page_count: PageCount,
    /// The header on page 1.
    pub(super) header: Result<DatabaseHeader, DatabaseError>,
}

impl Image {
    /// Opens a main file and its WAL, if there is one. Only frames up to `frame_max` are used, so 0
    /// ignores the WAL. `page_size` overrides the page size in the file headers.
    pub(super) fn open(
        path: &Path,
        page_size: Option<PageSize>,
        frame_max: Option<u32>,
    ) -> Result<Self, InspectError> {
        let main = Source::open(path)?;
        let wal = Source::find(&with_suffix(path, "-wal"))?;
        let wal = wal.filter(|_| frame_max != Some(0));
        let overlay = wal.and_then(|wal| Overlay::read(wal, frame_max.unwrap_or(u32::MAX)));
        let head = main.read(0, DATABASE_HEAD_BYTES)?;
        let parsed = DatabaseHeader::parse(&head);
        // The main file can be empty while all pages are still in the WAL.
        let named = parsed.as_ref().ok().map(|header| header.page_size);
        let of_wal = overlay.as_ref().map(|overlay| overlay.page_size);
        let page_size = page_size.or(named).or(of_wal).unwrap_or(PageSize::DEFAULT);
        let overlay = overlay.filter(|overlay| overlay.page_size == page_size);
        let mut image = Self {
            main,
            overlay,
            page_size,
            page_count: PageCount(u32::MAX),
            header: parsed.map_err(DatabaseError::from),
        };
        // The WAL may contain a newer version of page 1.
        image.header = match image.page(PageNumber::FIRST) {
            Ok(page) => DatabaseHeader::parse(&page).map_err(DatabaseError::from),
            Err(error) => Err(error.into()),
        };
        image.page_count = image.count()?;
        Ok(image)
    }

    /// Determines the page count as SQLite does: from the header if its count is valid, otherwise
    /// from the last commit in the WAL, otherwise from the file size. The trailing pages of an
    /// unfinished load are therefore left out.
    fn count(&self) -> Result<PageCount, InspectError> {
        let pages = self.main.bytes()? / u64::from(self.page_size.bytes());
        let mut pages = u32::try_from(pages).unwrap_or(u32::MAX - 1);
        let overlaid = self.overlay.as_ref();
        if let Some(count) = overlaid.and_then(|overlay| overlay.page_count) {
            let last = overlaid.and_then(|overlay| overlay.frames.keys().next_back());
            pages = count.0.min(pages.max(last.map_or(0, |page| page.number())));
        }
        Ok(match &self.header {
            Ok(header) if header.valid_for == header.change_counter && header.page_count.0 > 0 => {
                PageCount(header.page_count.0.min(pages))
            }
            _ => PageCount(pages),
        })
    }

    pub(super) fn path(&self) -> &Path {
        self.main.path()
    }

    /// A process that holds SQLite's locks on the database.
    pub(super) fn lock_holder(&self) -> Option<wallaby_platform::LockHolder> {
        wallaby_platform::lock_holder(self.path())
            .or_else(|| wallaby_platform::lock_holder(&with_suffix(self.path(), "-shm")))
    }

    /// Reads a page from the main file, ignoring the WAL.
    pub(super) fn main_page(&self, page: PageNumber) -> Result<Vec<u8>, ReadError> {
        let size = self.page_size;
        let bytes = self.main.read_page(page.offset(size), size)?;
        bytes.ok_or(ReadError::BeyondEnd(page))
    }

    /// The 1-based WAL frame that a page is read from, or `None` if it comes from the main file.
    pub(super) fn frame_of(&self, page: PageNumber) -> Option<u32> {
        let overlay = self.overlay.as_ref()?;
        let offset = overlay.frames.get(&page)?;
        let frame = wallaby_wal::format::frame_bytes(overlay.page_size);
        u32::try_from((offset - 32) / frame + 1).ok()
    }

    /// All page numbers included in the database hash, which excludes the lock-byte page.
    pub(super) fn numbers(&self) -> impl Iterator<Item = PageNumber> + use<> {
        let lock = self.page_size.lock_byte_page();
        (1..=self.page_count.0)
            .filter_map(PageNumber::new)
            .filter(move |page| *page != lock)
    }

    /// Computes the database hash, skipping unreadable pages.
    pub(super) fn hash(&self) -> DatabaseHash {
        let hashes = self.numbers().filter_map(|page| self.page_hash(page));
        hashes.fold(DatabaseHash::default(), DatabaseHash::with)
    }

    pub(super) fn page_hash(&self, page: PageNumber) -> Option<PageHash> {
        self.page(page).ok().map(|image| PageHash::of(page, &image))
    }
}

impl Pages for Image {
    fn page_size(&self) -> PageSize {
        self.page_size
    }

    fn page_count(&self) -> PageCount {
        self.page_count
    }

    fn page(&self, page: PageNumber) -> Result<Vec<u8>, ReadError> {
        let framed = self.overlay.as_ref().and_then(|overlay| {
            let offset = overlay.frames.get(&page)?;
            Some((overlay, offset + FRAME_HEADER_BYTES as u64))
        });
        let Some((overlay, offset)) = framed else {
            return self.main_page(page);
        };
        let bytes = overlay.source.read_page(offset, self.page_size)?;
        bytes.ok_or(ReadError::WalTruncated(page))
    }
}

impl Overlay {
    /// Returns `None` if SQLite would ignore this WAL.
    fn read(source: Source, frame_max: u32) -> Option<Self> {
        let wal = WalFile::open(source).ok()?;
        let header: WalHeader = *wal.header.as_ref().ok()?;
        let mut frames = BTreeMap::new();
        let mut transactions = 0;
        let mut page_count = None;
        let take = |transaction: Transaction| {
            let last = transaction.frame_first as usize + transaction.frames.len() - 1;
            if last > frame_max as usize {
                return;
            }
            transactions += 1;
            page_count = Some(transaction.page_count);
            for frame in transaction.frames {
                frames.insert(frame.page, frame.offset);
            }
        };
        let end = wal.walk(header, take).ok()?;
        Some(Self {
            source: wal.source,
            frames,
            page_count,
            page_size: header.page_size,
            end,
            transactions,
        })
    }
}

/// Appends a suffix such as `-wal` to the path of the main file.
pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// The size of the database header.
const DATABASE_HEAD_BYTES: usize = 100;

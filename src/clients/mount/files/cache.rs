//! The local files that hold the pages: the main file and the WAL, each with a file of hashes.
//!
//! The hashes are on disk so that memory does not grow with the database. Each takes 16 bytes,
//! little-endian, in the order of the pages or frames. Zero stands for a page of zeros.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use parking_lot::RwLock;

use wallaby_wal::format::{FRAME_HEADER_BYTES, frame_bytes, frame_offset};
use wallaby_wal::{ClusterId, DeltaError, FrameHeader, PageCount, PageHash, PageNumber, PageSize};

/// Why the copy could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CacheError {
    #[error("cannot access the cache: {0}; check the disk of --cache and its free space")]
    Io(#[from] io::Error),
    #[error("checksum mismatch on page {0} in the cache; the mount fetches the page again")]
    Corrupt(PageNumber),
    #[error("the cache does not match the leader's database; the mount compares all pages")]
    Mismatch,
    #[error("invalid commit from the leader: {0}")]
    Delta(#[from] DeltaError),
    #[error("the WAL is full; end the long read transactions on this mount")]
    WalFull,
}

/// Where a page image is stored.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Location {
    Main,
    Frame(u32),
}

/// The extension of the main file, which is a SQLite database as of the last checkpoint.
pub(crate) const MAIN_EXTENSION: &str = "pages";

/// The open files of the cache.
pub(crate) struct Cache {
    pub(crate) page_size: PageSize,
    pub(crate) main: File,
    main_hashes: File,
    /// The size of the main file. Its lock is held while a page and its hash change, because the
    /// kernel's read-ahead can read any page at any time.
    main_pages: RwLock<PageCount>,
    pub(crate) wal: File,
    wal_hashes: File,
}

impl Cache {
    /// Opens the cache, whose files have the path `stem` plus an extension. Of an earlier process's
    /// files, only the main file is kept; see [`Self::adopt`].
    pub(crate) fn open(stem: &Path, cluster: ClusterId, page_size: PageSize) -> io::Result<Self> {
        set_aside_foreign_copy(stem, cluster)?;
        let open = |extension, truncates| {
            let mut options = OpenOptions::new();
            options.create(true).read(true).write(true).mode(0o600);
            let path = stem.with_extension(extension);
            options.truncate(truncates).open(path)
        };
        Ok(Self {
            page_size,
            main: open(MAIN_EXTENSION, false)?,
            main_hashes: open("page-hashes", true)?,
            main_pages: RwLock::default(),
            wal: open("frames", true)?,
            wal_hashes: open("frame-hashes", true)?,
        })
    }

    /// Hashes a page that an earlier process has left in the main file, and records the hash. The
    /// leader sends the page if its own hash differs.
    pub(crate) fn adopt(&self, page: PageNumber, image: &mut [u8]) -> io::Result<PageHash> {
        if page == self.page_size.lock_byte_page() {
            // The lock-byte page is zeroed, so that it passes verification. The leader neither
            // hashes nor sends it, but the kernel reads it with its neighbours.
            image.fill(0);
            self.main.write_all_at(image, page.offset(self.page_size))?;
            return Ok(PageHash::default());
        }
        self.read_unverified(page, Location::Main, image)?;
        let hash = PageHash::of(page, image);
        self.set_hash(page, Location::Main, hash).map(|()| hash)
    }

    /// Reads a page, and returns its verified hash.
    pub(crate) fn read(
        &self,
        page: PageNumber,
        at: Location,
        image: &mut [u8],
    ) -> Result<PageHash, CacheError> {
        self.read_unverified(page, at, image)?;
        let hash = self.hash(page, at)?;
        let is_hole = || hash.0 == 0 && image.iter().all(|byte| *byte == 0);
        if hash == PageHash::of(page, image) || is_hole() {
            Ok(hash)
        } else {
            Err(CacheError::Corrupt(page))
        }
    }

    /// Writes a page, and returns its hash.
    pub(crate) fn write(
        &self,
        page: PageNumber,
        at: Location,
        image: &[u8],
    ) -> io::Result<PageHash> {
        let (file, offset) = self.image_at(page, at);
        let hash = PageHash::of(page, image);
        file.write_all_at(image, offset)?;
        self.set_hash(page, at, hash).map(|()| hash)
    }

    /// Copies a frame to the main file. A corrupt frame stays detectable, because its hash is
    /// copied.
    pub(crate) fn backfill(
        &self,
        page: PageNumber,
        frame: u32,
        image: &mut [u8],
    ) -> io::Result<()> {
        self.read_unverified(page, Location::Frame(frame), image)?;
        let hash = self.hash(page, Location::Frame(frame))?;
        let mut pages = self.main_pages.write();
        self.main.write_all_at(image, page.offset(self.page_size))?;
        self.set_hash(page, Location::Main, hash)?;
        pages.0 = pages.0.max(page.number());
        Ok(())
    }

    pub(crate) fn resize_main(&self, count: PageCount) -> io::Result<()> {
        let mut pages = self.main_pages.write();
        *pages = count;
        self.main.set_len(count.file_bytes(self.page_size))?;
        self.main_hashes.set_len(u64::from(count.0) * HASH_BYTES)
    }

    /// Lets the main file appear to have at least `count` pages. The new ones read as zeros.
    pub(crate) fn extend_main(&self, count: PageCount) {
        if *self.main_pages.read() < count {
            *self.main_pages.write() = count;
        }
    }

    pub(crate) fn main_bytes(&self) -> u64 {
        self.main_pages.read().file_bytes(self.page_size)
    }

    /// Reads any range of the main file, and verifies the pages that it touches. `locate` can take
    /// a page from the WAL instead.
    pub(crate) fn read_main(
        &self,
        offset: u64,
        length: u32,
        locate: impl Fn(PageNumber) -> Location,
    ) -> Result<Vec<u8>, CacheError> {
        let pages = self.main_pages.read();
        let size = self.page_size;
        let end = pages.file_bytes(size).min(offset + u64::from(length));
        let mut bytes = Vec::with_capacity(length as usize);
        let mut image = vec![0; size.len()];
        let first = u32::try_from(offset / u64::from(size.bytes()) + 1).unwrap_or(u32::MAX);
        let numbers = (first..=pages.0).filter_map(PageNumber::new);
        for page in numbers.take_while(|page| page.offset(size) < end) {
            self.read(page, locate(page), &mut image)?;
            let within = |at: u64| {
                let within = usize::try_from(at.saturating_sub(page.offset(size)));
                within.map_or(size.len(), |bytes| bytes.min(size.len()))
            };
            bytes.extend_from_slice(&image[within(offset)..within(end)]);
        }
        Ok(bytes)
    }

    /// Reads any range of the WAL. SQLite reads whole page images, and those are verified.
    pub(crate) fn read_wal(&self, offset: u64, length: u32) -> Result<Vec<u8>, CacheError> {
        let mut bytes = vec![0; length as usize];
        match self.frame_at(offset) {
            Some((frame, _)) if self.is_page_image(offset, length) => {
                let page = self.frame_header(frame)?.page;
                self.read(page, Location::Frame(frame), &mut bytes)?;
            }
            _ => {
                let length = read_up_to(&self.wal, &mut bytes, offset)?;
                bytes.truncate(length);
            }
        }
        Ok(bytes)
    }

    /// Whether a range of the WAL is the page image of a frame.
    pub(crate) fn is_page_image(&self, offset: u64, length: u32) -> bool {
        matches!(self.frame_at(offset), Some((_, FRAME_HEADER_BYTES)))
            && length == self.page_size.bytes()
    }

    /// The frame that has this offset of the WAL, and the offset within the frame.
    pub(crate) fn frame_at(&self, offset: u64) -> Option<(u32, usize)> {
        let offset = offset.checked_sub(frame_offset(1, self.page_size))?;
        let size = frame_bytes(self.page_size);
        let frame = u32::try_from(offset / size + 1).ok()?;
        Some((frame, usize::try_from(offset % size).ok()?))
    }

    pub(crate) fn frame_header(&self, frame: u32) -> Result<FrameHeader, CacheError> {
        let mut bytes = [0; FRAME_HEADER_BYTES];
        read_up_to(&self.wal, &mut bytes, frame_offset(frame, self.page_size))?;
        FrameHeader::parse(&bytes).map_err(|_| CacheError::Mismatch)
    }

    pub(crate) fn set_frame_header(&self, frame: u32, header: &FrameHeader) -> io::Result<()> {
        let offset = frame_offset(frame, self.page_size);
        self.wal.write_all_at(&header.encode(), offset)
    }

    /// The recorded hash of a page.
    pub(crate) fn hash(&self, page: PageNumber, at: Location) -> io::Result<PageHash> {
        let (file, offset) = self.hash_at(page, at);
        let mut bytes = [0; 16];
        read_up_to(file, &mut bytes, offset)?;
        Ok(PageHash(u128::from_le_bytes(bytes)))
    }

    /// Visits the recorded hashes of these pages of the main file, which are counted from 0.
    pub(crate) fn for_each_main_hash(
        &self,
        pages: Range<u32>,
        mut visit: impl FnMut(PageHash),
    ) -> io::Result<()> {
        for first in pages.clone().step_by(HASHES_PER_READ) {
            let mut hashes = vec![[0; 16]; HASHES_PER_READ.min((pages.end - first) as usize)];
            let offset = u64::from(first) * HASH_BYTES;
            read_up_to(&self.main_hashes, hashes.as_flattened_mut(), offset)?;
            for bytes in hashes {
                visit(PageHash(u128::from_le_bytes(bytes)));
            }
        }
        Ok(())
    }

    pub(crate) fn set_hash(
        &self,
        page: PageNumber,
        at: Location,
        hash: PageHash,
    ) -> io::Result<()> {
        let (file, offset) = self.hash_at(page, at);
        file.write_all_at(&hash.0.to_le_bytes(), offset)
    }

    fn read_unverified(&self, page: PageNumber, at: Location, image: &mut [u8]) -> io::Result<()> {
        let (file, offset) = self.image_at(page, at);
        let length = read_up_to(file, image, offset)?;
        image[length..].fill(0);
        Ok(())
    }

    fn image_at(&self, page: PageNumber, at: Location) -> (&File, u64) {
        let size = self.page_size;
        match at {
            Location::Main => (&self.main, page.offset(size)),
            Location::Frame(frame) => (
                &self.wal,
                frame_offset(frame, size) + FRAME_HEADER_BYTES as u64,
            ),
        }
    }

    fn hash_at(&self, page: PageNumber, at: Location) -> (&File, u64) {
        let (file, number) = match at {
            Location::Main => (&self.main_hashes, page.number()),
            Location::Frame(frame) => (&self.wal_hashes, frame),
        };
        (file, u64::from(number - 1) * HASH_BYTES)
    }
}

/// Renames a cached database that belongs to another cluster. That file must not be overwritten,
/// because it may be all that is left of the cluster.
fn set_aside_foreign_copy(stem: &Path, cluster: ClusterId) -> io::Result<()> {
    let path = |extension: &str| stem.with_extension(extension);
    let recorded = fs::read_to_string(path("cluster")).unwrap_or_default();
    let earlier = u128::from_str_radix(&recorded, 16).ok().map(ClusterId);
    if let Some(earlier) = earlier.filter(|earlier| *earlier != cluster && path("pages").exists()) {
        let kept = path(&format!("{earlier}.db"));
        fs::rename(path("pages"), &kept)?;
        tracing::warn!(
            "the cache has the database of another cluster, or an earlier one of this name, which \
             is now {}; delete that file unless you need its data",
            kept.display()
        );
    }
    fs::write(path("cluster"), cluster.to_string())
}

/// Fills `bytes` as far as the file reaches, and returns that length.
fn read_up_to(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut length = 0;
    while length < bytes.len() {
        match file.read_at(&mut bytes[length..], offset + length as u64) {
            Ok(0) => break,
            Ok(read) => length += read,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(length)
}

const HASH_BYTES: u64 = 16;
const HASHES_PER_READ: usize = 4096;

//! Capture: buffers a transaction's WAL frames until it commits.
//!
//! This buffer is the WAL of the write connection, and spills to a temporary file when it
//! grows large. SQLite reads frames back after a cache spill, and overwrites them to store a newer
//! page image, to recompute checksums, or after rolling back a savepoint. The changes are therefore
//! known only when SQLite syncs at commit: they are the last frame of each page, up to the first
//! commit frame.

mod patched;
pub(crate) mod pending;
mod private_index;
pub(crate) mod workspace;
pub(crate) mod workspace_file;

use std::borrow::Cow;
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use wallaby_mutants::Bug;
use wallaby_wal::format::{FRAME_HEADER_BYTES, WAL_HEADER_BYTES, frame_bytes, frame_offset};
use wallaby_wal::{DatabaseHash, PageCount, PageNumber, PageSize};

use crate::capture::pending::PendingCommits;
use crate::error::{Error, FullReason};
use crate::read::published::Published;
use crate::read::snapshot::{DatabaseSnapshot, Source};
use crate::read::wal_index::failed;
use crate::resources::spooled_bytes::SpooledBytes;
use crate::verification::page_hashes::PageHashes;
use crate::vfs::ffi::ResultCode;
use crate::vfs::shim::Shim;

/// The frame headers for which capacity is kept between transactions.
const KEPT_HEADERS_MAX: usize = 64 * 1024;
/// The most that the buffer holds in memory before it spills to the spool file. The memory stays
/// allocated between transactions, so the limit must be small. It is still large enough for
/// efficient writes to the file.
const MEMORY_BYTES_MAX: usize = 4 << 20;
/// The size of one read from the spool file.
const READ_BYTES: usize = 64 * 1024;

/// The pages changed by a transaction that is waiting for its commit decision.
///
/// The pages are in ascending order and have their final images. There is at least one, none
/// exceeds the page count, and none is the lock-byte page.
pub struct Captured<'a> {
    pub(super) frames: &'a Frames,
    pub(super) last: &'a LastImages,
    pub(super) page_count: PageCount,
    pub(super) pending: &'a PendingCommits,
    pub(super) may_pend: bool,
    pub(super) is_load: bool,
    /// The hashes of the published database.
    pub(super) hashes_before: &'a PageHashes,
    pub(super) hash_after: DatabaseHash,
    pub(super) shim: &'a Shim,
    pub(super) source: &'a Source,
}

impl Captured<'_> {
    /// Takes a snapshot of the published database.
    ///
    /// # Errors
    ///
    /// Returns `Vfs` if the WAL-index cannot be read.
    pub fn snapshot(&self) -> Result<DatabaseSnapshot, Error> {
        DatabaseSnapshot::freeze(self.shim.main, self.source, self.hashes_before)
    }

    /// Returns whether the pages come from a loaded file. Those that they replace may be corrupt.
    #[must_use]
    pub const fn is_load(&self) -> bool {
        self.is_load
    }

    /// Returns whether the gate may leave the commit pending. If not, the commit is exclusive, and
    /// no earlier commit is pending.
    #[must_use]
    pub const fn may_pend(&self) -> bool {
        self.may_pend
    }

    /// Returns the page size.
    #[must_use]
    pub const fn page_size(&self) -> PageSize {
        self.frames.page_size
    }

    /// Returns the database size after the transaction.
    #[must_use]
    pub const fn page_count(&self) -> PageCount {
        self.page_count
    }

    /// Returns a reader for the pages as they were before the transaction.
    pub(super) fn before(
        &self,
    ) -> Result<impl Fn(PageNumber, &mut [u8]) -> Result<(), Error>, Error> {
        let page_count = self.hashes_before.page_count();
        let published = Published::now(self.shim, self.page_size(), page_count)?;
        Ok(move |page, image: &mut [u8]| {
            let Some((pending, _)) = self.pending.get(page) else {
                return published.read(page, image);
            };
            image.copy_from_slice(pending);
            Ok(())
        })
    }

    /// Returns the database hash before the transaction.
    #[must_use]
    pub fn hash_before(&self) -> DatabaseHash {
        let newest = self.pending.newest();
        newest.map_or_else(|| self.hashes_before.sum(), |newest| newest.hash_after)
    }

    /// Returns the database hash after the transaction.
    #[must_use]
    pub const fn hash_after(&self) -> DatabaseHash {
        self.hash_after
    }

    /// Returns the numbers of the changed pages in ascending order.
    #[must_use]
    pub fn page_numbers(&self) -> &[PageNumber] {
        &self.last.pages
    }

    /// Reads the image of the page at this index of [`page_numbers`](Self::page_numbers).
    ///
    /// # Errors
    ///
    /// Fails if the spool file cannot be read, `index` is out of range, or `image` is not one page
    /// long.
    pub fn read(&self, index: usize, image: &mut [u8]) -> io::Result<()> {
        let frame = self.last.frames.get(index);
        let (Some(frame), true) = (frame, image.len() == self.page_size().len()) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        self.frames.read_page(*frame, image)
    }

    /// Returns a view of the changed pages that other threads can read during the commit.
    #[must_use]
    pub const fn images(&self) -> CapturedImages<'_> {
        CapturedImages {
            frames: self.frames,
            last: self.last,
        }
    }
}

/// The changed pages of a [`Captured`] transaction, without access to the connection.
#[derive(Clone, Copy)]
pub struct CapturedImages<'a> {
    frames: &'a Frames,
    last: &'a LastImages,
}

impl CapturedImages<'_> {
    /// Calls `each` with the pages in this range of [`Captured::page_numbers`], in order.
    pub(super) fn for_each(
        &self,
        indexes: Range<usize>,
        each: impl FnMut(PageNumber, &[u8]),
    ) -> io::Result<()> {
        self.frames.for_each_image(self.last, indexes, each)
    }
}

/// The pages of a transaction, each with the frame that holds its final image.
#[derive(Default)]
pub(super) struct LastImages {
    pub(super) pages: Vec<PageNumber>,
    pub(super) frames: Vec<u32>,
}

/// The last frame of a transaction, which holds the new database size.
#[derive(Clone, Copy)]
pub(super) struct CommitFrame {
    pub(super) frame: u32,
    pub(super) page_count: PageCount,
}

/// The fields of a frame header that capture needs. SQLite maintains the checksum.
#[derive(Clone, Copy)]
struct Header {
    page: u32,
    commit: u32,
}

/// The spool directory and the size limits of the buffer.
#[derive(Clone, Debug)]
pub(super) struct Limits {
    pub(super) dir: PathBuf,
    pub(super) spool_bytes_max: usize,
    pub(super) transaction_bytes_max: u64,
}

/// The bytes that the open transaction has appended to the WAL.
pub(super) struct Frames {
    pub(super) page_size: PageSize,
    pub(super) transaction_bytes_max: u64,
    /// A temporary limit, beyond which a transaction is `Deferred`.
    pub(super) deferral_bytes: Option<u64>,
    /// The WAL offset of the first buffered byte.
    begin: u64,
    end: u64,
    /// The number of the first frame in the buffer.
    frame_first: u32,
    headers: Vec<Header>,
    bytes: SpooledBytes,
    /// The cause of the last `SQLITE_FULL`, which SQLite's own message omits. Kept after the
    /// transaction ends so that it can be reported to the client.
    pub(super) full_reason: Option<FullReason>,
}

impl Frames {
    pub(super) fn new(page_size: PageSize, limits: Limits) -> Self {
        let mut path = limits.dir;
        path.push("capture.spool");
        let spool = SpooledBytes::new(path, limits.spool_bytes_max.min(MEMORY_BYTES_MAX));
        Self::with_spool(page_size, spool, limits.transaction_bytes_max)
    }

    pub(super) const fn with_spool(
        page_size: PageSize,
        spool: SpooledBytes,
        transaction_bytes_max: u64,
    ) -> Self {
        Self {
            page_size,
            transaction_bytes_max,
            deferral_bytes: None,
            begin: 0,
            end: 0,
            frame_first: 1,
            headers: Vec::new(),
            bytes: spool,
            full_reason: None,
        }
    }

    /// An empty buffer like this one.
    pub(super) fn with_same_limits(&self) -> Self {
        let spool = self.bytes.with_same_limits();
        Self {
            deferral_bytes: self.deferral_bytes,
            ..Self::with_spool(self.page_size, spool, self.transaction_bytes_max)
        }
    }

    /// Empties the buffer at the start or end of a transaction.
    pub(super) fn clear(&mut self) {
        self.begin = 0;
        self.end = 0;
        self.headers.clear();
        self.headers.shrink_to(KEPT_HEADERS_MAX);
        self.bytes.clear();
    }

    /// Returns whether this WAL offset is in the buffer.
    pub(super) const fn covers(&self, offset: u64) -> bool {
        self.begin <= offset && offset < self.end
    }

    /// Returns the WAL offset at which the buffer ends, or 0 if the buffer is empty.
    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    /// Buffers one of SQLite's WAL writes.
    ///
    /// Returns `SQLITE_FULL` if the transaction exceeds its size limit or the spool file cannot
    /// grow, which makes SQLite roll back.
    pub(super) fn write(&mut self, bytes: &[u8], offset: u64) -> Result<(), ResultCode> {
        // SQLite writes a frame's page before its header, which then replaces these zeros.
        let frame_start = frame_offset(self.frame_at(offset), self.page_size);
        let is_page = offset == frame_start + FRAME_HEADER_BYTES as u64;
        if is_page && (self.end == 0 || self.end == frame_start) {
            self.write(&[0; FRAME_HEADER_BYTES], frame_start)?;
        }
        if self.end == 0 {
            self.begin = offset;
            self.end = offset;
            self.frame_first = self.frame_at(offset.max(WAL_HEADER_BYTES as u64));
        }
        let end = offset + bytes.len() as u64;
        if offset < self.begin || offset > self.end {
            tracing::error!(offset, self.begin, self.end, "out-of-sequence WAL write");
            return Err(ResultCode::IOERR_WRITE);
        }
        if end - self.begin > self.transaction_bytes_max {
            let bytes_max = self.transaction_bytes_max;
            return Err(self.reject(FullReason::TooLarge { bytes_max }));
        }
        if self
            .deferral_bytes
            .is_some_and(|bytes| end - self.begin > bytes)
        {
            return Err(self.reject(FullReason::Deferred));
        }
        self.track_write(bytes, offset)?;
        // Leave at least as much disk space free as the buffer occupies. The commit needs that much
        // to write the pages again, and the reserve keeps an open transaction from filling the
        // disk.
        self.bytes.set_disk_reserve(end - self.begin);
        self.bytes
            .write_at(bytes, offset - self.begin)
            .map_err(|error| {
                if matches!(
                    error.kind(),
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
                ) {
                    return self.reject(FullReason::no_space("spool file", error));
                }
                tracing::error!(%error, "cannot write the spool file");
                ResultCode::IOERR_WRITE
            })?;
        self.end = self.end.max(end);
        Ok(())
    }

    /// Rejects the transaction before it is proposed, and records the reason for the client.
    pub(super) fn reject(&mut self, reason: FullReason) -> ResultCode {
        self.full_reason = Some(reason);
        ResultCode::FULL
    }

    /// Records frame headers as they are written. Rejects any write that is not exactly one header
    /// or one page, because its bytes would reach the WAL without being inspected.
    fn track_write(&mut self, bytes: &[u8], offset: u64) -> Result<(), ResultCode> {
        if offset == 0 && bytes.len() == WAL_HEADER_BYTES {
            return Ok(());
        }
        let frame = self.frame_at(offset);
        let within = offset - frame_offset(frame, self.page_size);
        if within == FRAME_HEADER_BYTES as u64 && bytes.len() == self.page_size.len() {
            return Ok(());
        }
        if within != 0 || bytes.len() != FRAME_HEADER_BYTES {
            tracing::error!(offset, bytes = bytes.len(), "unexpected WAL write");
            return Err(ResultCode::IOERR_WRITE);
        }
        let header = Header {
            page: word(bytes, 0),
            commit: word(bytes, 4),
        };
        let index = (frame - self.frame_first) as usize;
        if let Some(entry) = self.headers.get_mut(index) {
            *entry = header;
        } else {
            self.headers.push(header);
        }
        Ok(())
    }

    /// Returns the number of the frame that contains a WAL offset, counted from 1.
    pub(super) fn frame_at(&self, offset: u64) -> u32 {
        let frame = offset.saturating_sub(WAL_HEADER_BYTES as u64) / frame_bytes(self.page_size);
        u32::try_from(frame + 1).unwrap_or(u32::MAX)
    }

    /// Reads buffered bytes at a WAL offset.
    pub(super) fn read(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        if offset < self.begin || offset + bytes.len() as u64 > self.end {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.bytes.read_at(bytes, offset - self.begin)
    }

    /// Reads the page image of a buffered frame.
    pub(super) fn read_page(&self, frame: u32, image: &mut [u8]) -> io::Result<()> {
        let offset = frame_offset(frame, self.page_size) + FRAME_HEADER_BYTES as u64;
        self.read(image, offset)
    }

    /// Calls `each` with a range of the pages in `last`. Consecutive frames are read together.
    pub(super) fn for_each_image(
        &self,
        last: &LastImages,
        indexes: Range<usize>,
        mut each: impl FnMut(PageNumber, &[u8]),
    ) -> io::Result<()> {
        let frame_bytes = FRAME_HEADER_BYTES + self.page_size.len();
        let frames_per_read = READ_BYTES.div_ceil(frame_bytes);
        let mut pages = last.pages[indexes.clone()].iter();
        let runs = last.frames[indexes].chunk_by(|a, b| a + 1 == *b);
        let mut buffer = Vec::new();
        for run in runs.flat_map(|run| run.chunks(frames_per_read)) {
            buffer.resize(run.len() * frame_bytes, 0);
            self.read(&mut buffer, frame_offset(run[0], self.page_size))?;
            for (frame, page) in buffer.chunks(frame_bytes).zip(&mut pages) {
                each(*page, &frame[FRAME_HEADER_BYTES..]);
            }
        }
        Ok(())
    }

    /// Returns the commit frame, if it has been written. Any later frames are stale leftovers from
    /// a rolled-back savepoint.
    pub(super) fn commit_frame(&self) -> Option<CommitFrame> {
        let index = self.headers.iter().position(|header| header.commit != 0)?;
        Some(CommitFrame {
            frame: self.frame_first + u32::try_from(index).ok()?,
            page_count: PageCount(self.headers[index].commit),
        })
    }

    /// Returns the transaction's pages in ascending order, each with its last frame.
    ///
    /// Earlier frames of a page were superseded within the transaction. Pages beyond the page count
    /// were added, spilled and then truncated away.
    pub(super) fn last_images(&self, commit: CommitFrame) -> LastImages {
        let count = if wallaby_mutants::is(Bug::RolledBackCaptured) {
            self.headers.len()
        } else {
            (commit.frame - self.frame_first + 1) as usize
        };
        let mut frames: Vec<(u32, u32)> = (self.frame_first..)
            .zip(&self.headers[..count])
            .map(|(frame, header)| (header.page, frame))
            .filter(|(page, _)| *page <= commit.page_count.0)
            .collect();
        frames.sort_unstable_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
        frames.dedup_by_key(|(page, _)| *page);
        let mut last = LastImages::default();
        for (page, frame) in frames {
            if let Some(page) = PageNumber::new(page)
                && page != self.page_size.lock_byte_page()
            {
                last.pages.push(page);
                last.frames.push(frame);
            }
        }
        last
    }

    /// Returns the pages in `last`, for injection. They are read a few at a time.
    pub(super) fn images<'a>(
        &'a self,
        last: &'a LastImages,
    ) -> impl Iterator<Item = Result<(PageNumber, Cow<'static, [u8]>), Error>> + 'a {
        let count = last.pages.len();
        let step = READ_BYTES / self.page_size.len();
        (0..count).step_by(step).flat_map(move |first| {
            let mut images = Vec::with_capacity(step);
            let keep = |page, image: &[u8]| images.push(Ok((page, image.to_vec().into())));
            let read = self.for_each_image(last, first..count.min(first + step), keep);
            images.extend(read.err().map(|_| Err(Self::unreadable())));
            images
        })
    }

    /// The error if the buffer cannot be read.
    pub(super) fn unreadable() -> Error {
        failed("read the spool file")(ResultCode::IOERR_READ)
    }
}

pub(super) fn word(bytes: &[u8], offset: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[offset..offset + 4]);
    u32::from_be_bytes(word)
}

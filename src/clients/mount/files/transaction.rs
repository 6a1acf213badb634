//! The frames that a program writes while it holds SQLite's write lock.
//!
//! The commit point is the write that completes the frame with the commit mark. All pages are final
//! then, and SQLite rolls back if that write fails. Frame checksums cannot identify that point:
//! SQLite may rewrite them afterwards, and before 3.50.2 it sometimes never does.
//!
//! A frame takes two consecutive writes. SQLite 3.55 writes the page first, and earlier versions
//! the header. A page alone replaces the image in a spilled frame. Only a frame beyond all earlier
//! ones shows the order, because SQLite reuses frames after a rollback to a savepoint.

use std::io;
use std::os::unix::fs::FileExt as _;

use crate::files::cache::{Cache, CacheError, Location};
use crate::files::locks::LockHolder;
use crate::files::wal_index::FRAMES_MAX;
use wallaby_wal::format::{FRAME_HEADER_BYTES, WAL_HEADER_BYTES};
use wallaby_wal::{FrameHeader, PageCount, PageNumber, Salts, WalHeader};

/// Why a write to the WAL fails.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    #[error("unexpected write to the WAL; if it comes from a new SQLite, upgrade the mount")]
    Unexpected,
    #[error(
        "cannot write to the WAL without the write lock; a program lacks that lock if it does not \
         see the mounted -shm file, or closes it outside SQLite"
    )]
    Unlocked,
    #[error(transparent)]
    Cache(#[from] CacheError),
}

impl From<io::Error> for WriteError {
    fn from(error: io::Error) -> Self {
        Self::Cache(error.into())
    }
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Phase {
    Open,
    /// The commit is undecided, or has failed.
    Closed,
    Committed,
}

/// One of the two writes of a frame.
enum Half {
    Header,
    Page(Vec<u8>),
}

/// The result of a transaction that has reached its commit point.
pub(crate) struct Changes {
    /// The changed pages in ascending order, each with its last frame.
    pub(crate) frames: Vec<(PageNumber, u32)>,
    pub(crate) page_count: PageCount,
}

/// A program's write transaction, from taking SQLite's write lock to releasing it.
pub(crate) struct Transaction {
    pub(crate) holder: LockHolder,
    /// The ID of the thread that took the write lock.
    pub(crate) pid: u32,
    /// The number of frames that were published before the transaction, which must not change them.
    base_frames: u32,
    /// Whether all published frames have been copied to the main file.
    is_backfilled: bool,
    pub(crate) has_restarted: bool,
    /// The page number in each frame that the transaction has written.
    pub(crate) pages: Vec<PageNumber>,
    /// The header of the transaction's last frame.
    pub(crate) last_header: Option<FrameHeader>,
    /// The WAL's new salts, if the transaction has written the WAL header.
    pub(crate) salts: Option<Salts>,
    phase: Phase,
    /// The frame of which the last write has supplied only one half, and that half.
    half: Option<(u32, Half)>,
    is_page_first: bool,
    /// How many bytes of the current padding frame SQLite has written after the commit.
    padding_bytes: usize,
    /// Whether the program has read or written the files since the last heartbeat.
    pub(crate) is_busy: bool,
}

impl Transaction {
    pub(crate) const fn new(holder: LockHolder, pid: u32, frames: u32, backfilled: u32) -> Self {
        Self {
            holder,
            pid,
            base_frames: frames,
            is_backfilled: frames == backfilled,
            has_restarted: false,
            pages: Vec::new(),
            last_header: None,
            salts: None,
            phase: Phase::Open,
            half: None,
            is_page_first: false,
            padding_bytes: 0,
            is_busy: false,
        }
    }

    /// Whether the program may overwrite the WAL from its start.
    pub(crate) const fn may_restart(&self) -> bool {
        self.is_backfilled && self.pages.is_empty()
    }

    pub(crate) const fn restart(&mut self) {
        self.base_frames = 0;
        self.has_restarted = true;
    }

    /// Stores a program's write to the WAL. Returns the transaction's changes if the write is its
    /// commit point.
    pub(crate) fn write(
        &mut self,
        cache: &Cache,
        offset: u64,
        bytes: &[u8],
    ) -> Result<Option<Changes>, WriteError> {
        self.is_busy = true;
        let is_wal_header = (offset, bytes.len()) == (0, WAL_HEADER_BYTES);
        if is_wal_header && self.base_frames == 0 && self.phase == Phase::Open {
            let header = WalHeader::parse(bytes).map_err(|_| WriteError::Unexpected)?;
            self.salts = Some(header.salts);
            cache.wal.write_all_at(bytes, 0)?;
            return Ok(None);
        }
        let own = self.base_frames + 1..=self.last_frame() + 1;
        let location = cache
            .frame_at(offset)
            .filter(|location| own.contains(&location.0));
        let (frame, within) = location.ok_or(WriteError::Unexpected)?;

        match (self.phase, within, bytes.len()) {
            (Phase::Open, ..) if frame > FRAMES_MAX - PADDING_FRAMES_MAX => {
                return Err(CacheError::WalFull.into());
            }
            (Phase::Open, 0, FRAME_HEADER_BYTES) => return self.write_header(cache, frame, bytes),
            (Phase::Open, FRAME_HEADER_BYTES, length) if length == cache.page_size.len() => {
                return self.write_page(cache, frame, bytes);
            }
            (Phase::Committed, 0, FRAME_HEADER_BYTES) if frame <= self.last_frame() => {
                let header = FrameHeader::parse(bytes).map_err(|_| WriteError::Unexpected)?;
                if frame == self.last_frame() {
                    self.last_header = Some(header);
                }
                cache.set_frame_header(frame, &header)?;
            }
            (Phase::Committed, _, length) if frame > self.last_frame() && frame <= FRAMES_MAX => {
                cache.wal.write_all_at(bytes, offset)?;
                self.padding_bytes += length;
                if self.padding_bytes == FRAME_HEADER_BYTES + cache.page_size.len() {
                    self.padding_bytes = 0;
                    self.add_padding(cache, frame)?;
                }
            }
            _ => return Err(WriteError::Unexpected),
        }
        Ok(None)
    }

    fn write_header(
        &mut self,
        cache: &Cache,
        frame: u32,
        bytes: &[u8],
    ) -> Result<Option<Changes>, WriteError> {
        let header = FrameHeader::parse(bytes).map_err(|_| WriteError::Unexpected)?;
        // The commit mark is withheld until the quorum has decided, so that a backup of the mounted
        // files never contains an undecided commit.
        let previous = self.half.take();
        let commit = None;
        cache.set_frame_header(frame, &FrameHeader { commit, ..header })?;
        self.pages.truncate((frame - self.base_frames - 1) as usize);
        self.pages.push(header.page);
        self.last_header = Some(header);
        self.half = Some((frame, Half::Header));
        match previous {
            Some((begun, Half::Page(image))) if begun == frame && self.is_page_first => {
                self.write_page(cache, frame, &image)
            }
            // An SQLite that mixed the two orders would make the commit point ambiguous.
            _ if self.is_page_first => Err(WriteError::Unexpected),
            _ => Ok(None),
        }
    }

    fn write_page(
        &mut self,
        cache: &Cache,
        frame: u32,
        image: &[u8],
    ) -> Result<Option<Changes>, WriteError> {
        let is_complete = matches!(self.half.take(), Some((begun, Half::Header)) if begun == frame);
        self.is_page_first |= self.pages.is_empty();
        match self.pages.get((frame - self.base_frames - 1) as usize) {
            Some(page) => drop(cache.write(*page, Location::Frame(frame), image)?),
            // The page is stored when its frame header arrives, because its hash depends on the
            // page number in that header.
            None if self.is_page_first => {}
            None => return Err(WriteError::Unexpected),
        }
        if !is_complete {
            self.half = Some((frame, Half::Page(image.to_vec())));
            return Ok(None);
        }
        let commit = self.last_header.and_then(|header| header.commit);
        Ok(commit.map(|page_count| self.close(page_count)))
    }

    /// Lets SQLite finish a transaction that the quorum has committed.
    pub(crate) fn commit(&mut self, cache: &Cache) -> io::Result<()> {
        self.phase = Phase::Committed;
        let header = self.last_header.as_ref();
        header.map_or(Ok(()), |header| {
            cache.set_frame_header(self.last_frame(), header)
        })
    }

    fn close(&mut self, page_count: PageCount) -> Changes {
        self.phase = Phase::Closed;
        let frames = self.pages.iter().copied().zip(self.base_frames + 1..);
        let mut frames: Vec<_> = frames
            .filter(|frame| page_count.contains(frame.0))
            .collect();
        frames.sort_unstable_by_key(|(page, frame)| (*page, std::cmp::Reverse(*frame)));
        frames.dedup_by_key(|(page, _)| *page);
        Changes { frames, page_count }
    }

    /// Records a padding frame. Without powersafe overwrite (`psow`), SQLite repeats the commit
    /// frame up to a sector boundary. Each repetition gets the hash of the original, so that any
    /// other content counts as corruption.
    fn add_padding(&mut self, cache: &Cache, frame: u32) -> Result<(), WriteError> {
        let page = *self.pages.last().ok_or(WriteError::Unexpected)?;
        let hash = cache.hash(page, Location::Frame(frame - 1))?;
        cache.set_hash(page, Location::Frame(frame), hash)?;
        self.last_header = Some(cache.frame_header(frame)?);
        self.pages.push(page);
        Ok(())
    }

    fn last_frame(&self) -> u32 {
        self.base_frames + u32::try_from(self.pages.len()).expect("at most FRAMES_MAX")
    }
}

/// The most padding frames that can follow a commit: the largest sector size divided by the
/// smallest page size.
const PADDING_FRAMES_MAX: u32 = 128;

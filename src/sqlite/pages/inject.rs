//! Injection: appends the pages of a committed transaction to the local WAL.
//!
//! The injector does what SQLite does in `walFrames`, `walIndexAppend` and `walIndexWriteHdr`, with
//! the same files and locks. The change becomes visible atomically to readers in all processes.
//!
//! Safety depends on the write order: frames, hash table entries, the second header copy, a memory
//! barrier, the first header copy. The commit frame is written last, after the whole change is
//! verified, because SQLite's WAL recovery would treat it as committed.

pub(crate) mod page_order;

use crate::inject::page_order::PageOrder;
use crate::read::wal_index::{failed, read_header};
use std::borrow::Cow;

use wallaby_mutants::Bug;
use wallaby_wal::format::{frame_bytes, frame_offset};
use wallaby_wal::index::{self, IndexHeader, region_of_frame};
use wallaby_wal::{
    ByteOrder, DatabaseHash, FrameHeader, PageCount, PageHash, PageNumber, PageSize, Salts,
    WalHeader,
};

use crate::error::Error;
use crate::verification::page_hashes::PageHashes;
use crate::vfs::ffi::{self, Lock, ResultCode, randomness};
use crate::vfs::shim::Shim;

/// Frames are buffered up to this size before they are written.
const CHUNK_BYTES: usize = 64 * 1024;
const WAL_HEADER_BYTES: usize = wallaby_wal::format::WAL_HEADER_BYTES;

/// A fallible iterator over page numbers and images.
pub type Pages<'a, 'p> = dyn Iterator<Item = Result<(PageNumber, Cow<'p, [u8]>), Error>> + 'a;

/// The effect on the database of a committed transaction.
pub struct Change<'a, 'p> {
    /// The database size after the change.
    pub page_count: PageCount,
    /// The database hash before the change.
    pub hash_before: DatabaseHash,
    /// The database hash after the change.
    pub hash_after: DatabaseHash,
    /// The changed pages in ascending order. There must be at least one, and every page that the
    /// change adds to the database must be included.
    pub pages: &'a mut Pages<'a, 'p>,
}

/// Injects a change. On error, nothing is published.
pub(super) fn inject(shim: &Shim, change: Change<'_, '_>) -> Result<(), Error> {
    let (page_size, found, old_count) = shim.with_writer(|writer| {
        let hashes = &writer.hashes;
        (hashes.page_size(), hashes.sum(), hashes.page_count())
    });
    expect_hash(change.hash_before, found)?;
    let mut tail = next_tail(shim, page_size)?;
    tail.begin()?;
    let first_frame = tail.frame_last.saturating_add(1);
    shim.truncate_frames(first_frame);
    let mut order = PageOrder::new(page_size, old_count, change.page_count);
    let mut hashes = Vec::new();
    let mut held: Option<(PageNumber, Vec<u8>)> = None;
    for item in change.pages {
        let (page, image) = item?;
        order.check(page, &image)?;
        hashes.push((page, PageHash::of(page, &image)));
        // Hold back one page, because the last page must become the commit frame.
        let mut next = image.into_owned();
        if let Some((page, image)) = &mut held {
            tail.push(*page, image, None)?;
            *page = hashes[hashes.len() - 1].0;
            std::mem::swap(image, &mut next);
        } else {
            held = Some((page, next));
        }
    }
    let (page, image) = held.ok_or_else(no_pages)?;
    order.finish(page)?;
    let after = shim.with_writer(|writer| {
        writer
            .hashes
            .preview(change.page_count, hashes.iter().copied())
    });
    expect_hash(change.hash_after, after)?;
    tail.push(page, &image, Some(change.page_count))?;
    tail.flush()?;
    let written = (first_frame..).zip(&hashes);
    shim.frames_written(written.map(|(frame, (page, hash))| (frame, *page, *hash)));
    tail.index_frames(&hashes)?;
    tail.publish(change.page_count);
    shim.with_writer(|writer| replace_all(&mut writer.hashes, change.page_count, &hashes));
    Ok(())
}

/// Restarts the WAL if possible, and returns the number of frames that precede the next change.
pub(super) fn frames_before_next(shim: &Shim, page_size: PageSize) -> Result<u32, Error> {
    Ok(next_tail(shim, page_size)?.frame_last)
}

fn next_tail(shim: &Shim, page_size: PageSize) -> Result<Tail, Error> {
    let wal = shim.wal.get().ok_or(Error::Vfs {
        what: "find the WAL",
        code: libsqlite3_sys::SQLITE_CANTOPEN,
    })?;
    let mut tail = Tail::find(shim.main, wal, page_size)?;
    if !shim.needs_wal() {
        tail.restart_if_backfilled()?;
    }
    Ok(tail)
}

/// Returns `HashMismatch` unless the hashes are equal.
pub(super) fn expect_hash(expected: DatabaseHash, found: DatabaseHash) -> Result<(), Error> {
    if expected == found {
        Ok(())
    } else {
        Err(Error::HashMismatch { expected, found })
    }
}

fn replace_all(hashes: &mut PageHashes, count: PageCount, pages: &[(PageNumber, PageHash)]) {
    hashes.resize(count);
    for (page, hash) in pages {
        hashes.replace(*page, *hash);
    }
}

pub(super) const fn no_pages() -> Error {
    Error::InvalidChange {
        what: "the change has no pages",
        page: 0,
    }
}

/// The end of the WAL, where frames are appended.
struct Tail {
    main: ffi::File,
    wal: ffi::File,
    page_size: PageSize,
    /// A copy of the published header. After `begin`, it tracks the salts and the checksum for the
    /// next frame.
    header: IndexHeader,
    frame_last: u32,
    chunk: Vec<u8>,
    chunk_offset: u64,
}

impl Tail {
    fn find(main: ffi::File, wal: ffi::File, page_size: PageSize) -> Result<Self, Error> {
        let header = read_header(main)?;
        let foreign = header.order != ByteOrder::Little || header.page_size != Some(page_size);
        if header.frame_max > 0 && foreign {
            return Err(Error::Vfs {
                what: "append to a WAL with a different page size or byte order",
                code: libsqlite3_sys::SQLITE_CORRUPT,
            });
        }
        Ok(Self {
            main,
            wal,
            page_size,
            header,
            frame_last: header.frame_max,
            chunk: Vec::new(),
            chunk_offset: 0,
        })
    }

    /// Restarts the WAL if it is fully checkpointed and no reader is using it (`walRestartLog`).
    /// Otherwise the WAL keeps growing.
    ///
    /// The salts must change, because readers and checkpoints detect a restart by comparing them.
    fn restart_if_backfilled(&mut self) -> Result<(), Error> {
        let region = self.main.region(0).map_err(failed("map the WAL-index"))?;
        let all = self.header.frame_max;
        if all == 0 || region.word(index::BACKFILL_OFFSET) != all {
            return Ok(());
        }
        let first = index::LOCK_READ_0 + 1;
        let count = 4;
        match self.main.lock(first, count, Lock::Exclusive) {
            Ok(()) => {}
            Err(ResultCode::BUSY) => return Ok(()),
            Err(code) => return Err(failed("acquire the WAL read locks")(code)),
        }
        self.header.salts = self.header.salts.next(randomness());
        self.header.frame_max = 0;
        self.frame_last = 0;
        self.write_header(region);
        region.set_word(index::BACKFILL_OFFSET, 0);
        region.set_word(index::BACKFILL_ATTEMPTED_OFFSET, 0);
        for mark in 1..index::READ_MARKS {
            let value = if mark == 1 {
                0
            } else {
                index::READ_MARK_UNUSED
            };
            region.set_word(index::READ_MARKS_OFFSET + mark * 4, value);
        }
        self.main
            .lock(first, count, Lock::ReleaseExclusive)
            .map_err(failed("release the WAL read locks"))
    }

    /// Positions the tail for appending, and buffers a WAL header if the WAL is empty.
    fn begin(&mut self) -> Result<(), Error> {
        if self.header.frame_max == 0 {
            if self.header.salts == Salts::default() {
                self.header.salts = Salts(randomness());
            }
            let sequence = self.sequence_next()?;
            let wal_header = WalHeader::new(self.page_size, sequence, self.header.salts);
            self.header.frame_checksum = wal_header.checksum();
            self.header.order = wal_header.order;
            self.header.page_size = Some(self.page_size);
            self.chunk.extend_from_slice(&wal_header.encode());
        } else {
            self.chunk_offset =
                frame_offset(self.frame_last, self.page_size) + frame_bytes(self.page_size);
        }
        Ok(())
    }

    fn sequence_next(&self) -> Result<u32, Error> {
        if self.wal.size().map_err(failed("get the WAL size"))? < WAL_HEADER_BYTES as u64 {
            return Ok(0);
        }
        let mut bytes = [0; WAL_HEADER_BYTES];
        self.wal
            .read(&mut bytes, 0)
            .map_err(failed("read the WAL"))?;
        let sequence = WalHeader::parse(&bytes).map(|header| header.checkpoint_sequence);
        Ok(sequence.map_or(0, |sequence| sequence.wrapping_add(1)))
    }

    /// Appends a frame. For the commit frame, `commit` is the new database size.
    fn push(
        &mut self,
        page: PageNumber,
        image: &[u8],
        commit: Option<PageCount>,
    ) -> Result<(), Error> {
        let header = FrameHeader::new(
            page,
            commit,
            image,
            self.header.order,
            self.header.salts,
            self.header.frame_checksum,
        );
        self.header.frame_checksum = header.checksum;
        self.frame_last = self
            .frame_last
            .checked_add(1)
            .ok_or(Error::change("too many frames in the WAL", page))?;
        self.chunk.extend_from_slice(&header.encode());
        self.chunk.extend_from_slice(image);
        if self.chunk.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Error> {
        self.wal
            .write(&self.chunk, self.chunk_offset)
            .map_err(failed("write the WAL"))?;
        self.chunk_offset += self.chunk.len() as u64;
        self.chunk.clear();
        Ok(())
    }

    /// Adds the new frames to the WAL-index, one region at a time (`walIndexAppend`).
    fn index_frames(&self, pages: &[(PageNumber, PageHash)]) -> Result<(), Error> {
        let mut frame = self.header.frame_max + 1;
        let mut left = pages;
        while !left.is_empty() {
            let first = region_of_frame(frame);
            let capacity = index::entries_in(first.region) - first.entry + 1;
            let (here, rest) = left.split_at(left.len().min(capacity.into()));
            let region = self
                .main
                .region(first.region)
                .map_err(failed("map the WAL-index"))?;
            if first.is_first() || region.word(first.page_offset()) != 0 {
                let mut copy = Box::new([0; index::REGION_BYTES]);
                if !first.is_first() {
                    // A writer crashed after indexing frames but before publishing them.
                    region.read(0, &mut *copy);
                    index::clean_up(&mut copy, frame - 1);
                }
                let begin = index::page_numbers_offset(first.region);
                region.write(begin, &copy[begin..]);
            }
            for (page, _) in here {
                let read = |offset| region.word(offset);
                let words = index::words_of_entry(read, region_of_frame(frame), *page);
                let words = words.map_err(|error| {
                    tracing::error!(%error, "the WAL-index is corrupt");
                    failed("add a frame to the WAL-index")(ResultCode(
                        libsqlite3_sys::SQLITE_CORRUPT,
                    ))
                })?;
                for (offset, value) in words {
                    region.set_word(offset, value);
                }
                frame += 1;
            }
            left = rest;
        }
        Ok(())
    }

    /// Makes the frames visible to all readers.
    fn publish(&mut self, page_count: PageCount) {
        self.header.change = self.header.change.wrapping_add(1);
        self.header.frame_max = self.frame_last;
        self.header.page_count = if wallaby_mutants::is(Bug::NotShrunk) {
            page_count.max(self.header.page_count)
        } else {
            page_count
        };
        let region = self.main.region(0).expect("region 0 was mapped at open");
        self.write_header(region);
    }

    /// Writes the second copy, a barrier, then the first copy (`walIndexWriteHdr`). A concurrent
    /// reader sees differing copies and retries.
    fn write_header(&self, region: ffi::Region) {
        let copy = self.header.encode();
        region.write(index::INDEX_HEADER_BYTES, &copy);
        self.main.barrier();
        region.write(0, &copy);
    }
}

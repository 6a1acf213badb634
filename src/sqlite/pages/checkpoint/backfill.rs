//! Incremental checkpoints, which copy a bounded number of WAL frames to the main file per step so
//! that the writer thread is never blocked for long.
//!
//! A step does what SQLite's `walCheckpoint` does in PASSIVE mode, with the same files and locks,
//! but for a range of frames. Interrupting SQLite's own checkpoint would not help: it sorts all
//! frames on every call, so each step would cost time proportional to the length of the WAL.
//!
//! A step can safely end in the middle of a transaction:
//!
//! * A reader that starts after the step sees a commit beyond the copied range. It reads a page
//!   from the WAL if any later frame holds that page. All other pages are current in the main file.
//! * A reader that started earlier holds the lock on a read mark, and the step never goes past that
//!   mark. The reader searches the WAL from the backfill position at its start, so it finds every
//!   page that the step overwrites. A reader on mark 0 uses only the main file, and its lock blocks
//!   the step entirely.
//! * After a crash, the durable checkpoint record defines the state. Its
//!   [`overlay`](crate::checkpoint::overlay) covers the copied frames, which are synced in the WAL
//!   and are copied again. A step therefore copies only frames in the overlay, and needs no sync.

use crate::read::wal_index::{index_corrupt, last_frame_of};
use wallaby_wal::format::{FRAME_HEADER_BYTES, frame_offset};
use wallaby_wal::index::{self, IndexHeader, region_of_frame};
use wallaby_wal::{PageNumber, PageSize};

use crate::checkpoint::Backfill;
use crate::error::Error;
use crate::read::wal_index::{failed, read_header};
use crate::vfs::ffi::{self, Lock, ResultCode};
use crate::vfs::shim::Shim;

/// The maximum size of one write of consecutive pages.
const RUN_BYTES: usize = 64 * 1024;

/// Copies at most `frames_max` frames, up to frame `upto`. The last frame of the WAL is left for
/// SQLite's own checkpoint, which also truncates the main file.
pub(crate) fn run(
    shim: &Shim,
    page_size: PageSize,
    upto: u32,
    frames_max: u32,
) -> Result<Backfill, Error> {
    let main = shim.main;
    let header = read_header(main)?;
    let region = main.region(0).map_err(failed("map the WAL-index"))?;
    let moved = region.word(index::BACKFILL_OFFSET);
    let wanted = upto
        .min(header.frame_max.saturating_sub(1))
        .min(moved.saturating_add(frames_max));
    if wanted <= moved {
        return Backfill::now(main);
    }
    let last = limit_to_readers(main, region, &header, wanted)?;
    let mut is_held_back = last < wanted;
    if last > moved {
        match main.lock(index::LOCK_READ_0, 1, Lock::Exclusive) {
            Ok(()) => {
                region.set_word(index::BACKFILL_ATTEMPTED_OFFSET, last);
                let result = move_frames(shim, page_size, &header, (moved + 1, last));
                if result.is_ok() {
                    // From now on, new readers read these pages from the main file.
                    region.set_word(index::BACKFILL_OFFSET, last);
                }
                main.lock(index::LOCK_READ_0, 1, Lock::ReleaseExclusive)
                    .map_err(failed("release WAL read lock 0"))?;
                result?;
            }
            Err(ResultCode::BUSY) => is_held_back = true,
            Err(code) => return Err(failed("acquire WAL read lock 0")(code)),
        }
    }
    Ok(Backfill {
        is_held_back,
        ..Backfill::now(main)?
    })
}

/// Returns the last frame, up to `wanted`, that is visible to every active reader. Like SQLite,
/// this advances or clears unused read marks.
fn limit_to_readers(
    main: ffi::File,
    region: ffi::Region,
    header: &IndexHeader,
    wanted: u32,
) -> Result<u32, Error> {
    let mut last = wanted;
    for (mark, lock) in (1..index::READ_MARKS).zip(index::LOCK_READ_0 + 1..) {
        let offset = index::READ_MARKS_OFFSET + mark * 4;
        let read_mark = region.word(offset);
        if read_mark >= last {
            continue;
        }
        match main.lock(lock, 1, Lock::Exclusive) {
            Ok(()) => {
                let unused = if mark == 1 {
                    header.frame_max
                } else {
                    index::READ_MARK_UNUSED
                };
                region.set_word(offset, unused);
                main.lock(lock, 1, Lock::ReleaseExclusive)
                    .map_err(failed("release a WAL read lock"))?;
            }
            Err(ResultCode::BUSY) => last = read_mark,
            Err(code) => return Err(failed("acquire a WAL read lock")(code)),
        }
    }
    Ok(last)
}

/// Writes the pages of an inclusive range of frames to the main file, in page order.
fn move_frames(
    shim: &Shim,
    page_size: PageSize,
    header: &IndexHeader,
    frames: (u32, u32),
) -> Result<(), Error> {
    let wal = shim.wal.get().ok_or(Error::Vfs {
        what: "find the WAL",
        code: libsqlite3_sys::SQLITE_CANTOPEN,
    })?;
    let size = page_size.len();
    let mut run: Vec<u8> = Vec::with_capacity(RUN_BYTES.max(size));
    let mut first: Option<PageNumber> = None;
    for (page, frame) in pages_of(shim.main, header, frames)? {
        let after = first.map(|first| u64::from(first.number()) + (run.len() / size) as u64);
        let follows = after == Some(u64::from(page.number())) && run.len() < RUN_BYTES;
        if let Some(begin) = first.filter(|_| !follows) {
            write(shim, page_size, begin, &run)?;
            run.clear();
        }
        if !follows {
            first = Some(page);
        }
        let begin = run.len();
        run.resize(begin + size, 0);
        read(shim, wal, page_size, frame, &mut run[begin..])?;
    }
    first.map_or(Ok(()), |first| write(shim, page_size, first, &run))
}

/// Reads the page image in a frame and verifies it if its hash is known.
fn read(
    shim: &Shim,
    wal: ffi::File,
    page_size: PageSize,
    frame: u32,
    image: &mut [u8],
) -> Result<(), Error> {
    let offset = frame_offset(frame, page_size) + FRAME_HEADER_BYTES as u64;
    match shim.location(true, offset, image.len()) {
        Some(location) => shim.read_verified(wal, location, offset, image),
        None => wal.read(image, offset),
    }
    .map_err(failed("read a WAL frame"))
}

fn write(shim: &Shim, page_size: PageSize, first: PageNumber, images: &[u8]) -> Result<(), Error> {
    shim.write_main(images, first.offset(page_size))
        .map_err(failed("write the main file"))
}

/// Returns the pages to copy for a range of frames, in ascending order, each with its frame. Skips
/// pages beyond the page count, and pages superseded by any later frame in the WAL: readers use
/// that later frame until it is copied.
fn pages_of(
    main: ffi::File,
    header: &IndexHeader,
    (first, last): (u32, u32),
) -> Result<Vec<(PageNumber, u32)>, Error> {
    let begin = region_of_frame(first).region;
    let mut regions = Vec::new();
    for number in begin..=region_of_frame(header.frame_max).region {
        let region = main.region(number).map_err(failed("map the WAL-index"))?;
        regions.push((number, region));
    }
    let mut pages = Vec::new();
    for frame in first..=last {
        let location = region_of_frame(frame);
        let here = &regions[(location.region - begin) as usize..];
        let page = here
            .first()
            .map(|(_, region)| region.word(location.page_offset()));
        let page = page.and_then(PageNumber::new).ok_or_else(index_corrupt)?;
        if header.page_count.contains(page)
            && last_frame_of(here, page, header.frame_max)? == Some(frame)
        {
            pages.push((page, frame));
        }
    }
    pages.sort_unstable();
    Ok(pages)
}

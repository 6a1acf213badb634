//! Read access to the last published commit, which is the state that readers see.

use wallaby_wal::format::{FRAME_HEADER_BYTES, frame_offset};
use wallaby_wal::index::{BACKFILL_OFFSET, IndexHeader, region_of_frame};
use wallaby_wal::{PageCount, PageNumber, PageSize};

use crate::error::Error;
use crate::read::wal_index::last_frame_of;
use crate::read::wal_index::{failed, read_header};
use crate::vfs::ffi;
use crate::vfs::shim::Shim;

/// Reads and verifies pages of the last published commit. Valid only on the writer thread, and only
/// until the next commit is published.
pub struct Published<'a> {
    shim: &'a Shim,
    page_size: PageSize,
    page_count: PageCount,
    header: IndexHeader,
    regions: Vec<(u32, ffi::Region)>,
}

impl<'a> Published<'a> {
    pub(crate) fn now(
        shim: &'a Shim,
        page_size: PageSize,
        page_count: PageCount,
    ) -> Result<Self, Error> {
        let mut header = read_header(shim.main)?;
        let first = shim.main.region(0).map_err(failed("map the WAL-index"))?;
        // The next injection may restart such a WAL while it still reads its base pages here.
        if first.word(BACKFILL_OFFSET) == header.frame_max {
            header.frame_max = 0;
        }
        let mut regions = Vec::new();
        if header.frame_max > 0 {
            for number in 0..=region_of_frame(header.frame_max).region {
                let region = shim.main.region(number);
                regions.push((number, region.map_err(failed("map the WAL-index"))?));
            }
        }
        Ok(Self {
            shim,
            page_size,
            page_count,
            header,
            regions,
        })
    }

    /// Reads a page. A page beyond the page count reads as zeros.
    ///
    /// # Errors
    ///
    /// Returns `CorruptPage` if the page fails verification, and `Vfs` if the WAL-index or an
    /// unverified page cannot be read.
    pub fn read(&self, page: PageNumber, image: &mut [u8]) -> Result<(), Error> {
        if !self.page_count.contains(page) {
            image.fill(0);
            return Ok(());
        }
        let frame = last_frame_of(&self.regions, page, self.header.frame_max)?;
        let (is_wal, file, offset) = match (frame, self.shim.wal.get()) {
            (Some(frame), Some(wal)) => {
                let offset = frame_offset(frame, self.page_size) + FRAME_HEADER_BYTES as u64;
                (true, wal, offset)
            }
            _ => (false, self.shim.main, page.offset(self.page_size)),
        };
        let read_failed = failed("read a base page");
        let Some(location) = self.shim.location(is_wal, offset, image.len()) else {
            return file.read(image, offset).map_err(read_failed);
        };
        let read = self.shim.read_verified(file, location, offset, image);
        // Hand the corruption to the caller. Left in the shim, it would fail the current commit.
        read.map_err(|code| match self.shim.take_corruption() {
            Some(corruption) => Error::CorruptPage(corruption),
            None => read_failed(code),
        })
    }
}

//! The mount's own WAL-index, from which the kernel fills the memory that programs share.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use wallaby_wal::PageNumber;
use wallaby_wal::index::{self, REGION_BYTES, Region, frames_before, region_of_frame};

/// The size of the `-shm` file. It is fixed, so that SQLite never extends the file, and the kernel
/// never truncates its cache.
pub(crate) const FILE_BYTES: u64 = REGIONS_MAX as u64 * REGION_BYTES as u64;
/// The capacity of the WAL-index in frames. The largest transaction fits even with the smallest
/// page size.
pub(crate) const FRAMES_MAX: u32 = frames_before(REGIONS_MAX);

/// The index of the published frames. It takes eight bytes per frame.
pub(crate) struct WalIndex {
    regions: Vec<Region>,
    /// During a transaction, the blocks that the kernel has written back, by their offset. They
    /// have the entries of spilled frames, which only the writing program needs.
    written_back: Option<BTreeMap<usize, Vec<u8>>>,
}

impl WalIndex {
    pub(crate) fn new() -> Self {
        Self {
            regions: vec![[0; REGION_BYTES]],
            written_back: None,
        }
    }

    /// Records that `frame`, which must be the next frame of the WAL, contains `page`.
    pub(crate) fn append(&mut self, frame: u32, page: PageNumber) {
        let location = region_of_frame(frame);
        let region = location.region as usize;
        if region == self.regions.len() {
            self.regions.push([0; REGION_BYTES]);
        }
        index::append(&mut self.regions[region], location, page)
            .expect("each frame is added once, in order");
    }

    /// Frees the entries of a WAL that restarts. The first region stays, and is cleared when the
    /// first frame is appended.
    pub(crate) fn restart(&mut self) {
        self.regions.truncate(1);
        self.regions.shrink_to_fit();
    }

    /// The last of `frames` that has this page.
    pub(crate) fn find(&self, page: PageNumber, frames: &RangeInclusive<u32>) -> Option<u32> {
        if frames.is_empty() {
            return None;
        }
        let regions =
            region_of_frame(*frames.start()).region..=region_of_frame(*frames.end()).region;
        let lookup = |region| {
            index::lookup(
                self.regions.get(region as usize)?,
                region,
                page,
                *frames.end(),
            )
            .ok()?
        };
        regions
            .rev()
            .find_map(lookup)
            .filter(|frame| frames.contains(frame))
    }

    /// The page in a published frame.
    pub(crate) fn page_in(&self, frame: u32) -> PageNumber {
        let location = region_of_frame(frame);
        let bytes = self.regions[location.region as usize][location.page_offset()..].first_chunk();
        let page = bytes.and_then(|bytes| PageNumber::new(u32::from_le_bytes(*bytes)));
        page.expect("the frame has been added")
    }

    /// The offset and the content of a region's page numbers and hash table.
    pub(crate) fn tables(&self, region: u32) -> Option<(usize, Vec<u8>)> {
        let start = index::page_numbers_offset(region);
        let tables = self.regions.get(region as usize)?[start..].to_vec();
        Some((region as usize * REGION_BYTES + start, tables))
    }

    /// Changes bytes of an existing region, also in the blocks that were written back.
    pub(crate) fn set(&mut self, offset: usize, bytes: &[u8]) {
        copy_overlap((offset, bytes), (0, self.regions.as_flattened_mut()));
        let blocks = offset - offset % BLOCK_BYTES..offset + bytes.len();
        if let Some(written_back) = &mut self.written_back {
            for (start, block) in written_back.range_mut(blocks) {
                copy_overlap((offset, bytes), (*start, block));
            }
        }
    }

    /// Sets whether the index keeps the blocks of shared memory that the kernel writes back, and
    /// discards those that it has.
    pub(crate) fn keep_written_back(&mut self, keeps: bool) {
        self.written_back = keeps.then(BTreeMap::new);
    }

    /// Keeps whole blocks of shared memory that a transaction has changed, because the kernel may
    /// evict them and read them again.
    pub(crate) fn write_back(&mut self, offset: usize, bytes: &[u8]) {
        if let Some(written_back) = &mut self.written_back {
            let blocks = bytes.chunks(BLOCK_BYTES).map(<[u8]>::to_vec);
            written_back.extend((offset..).step_by(BLOCK_BYTES).zip(blocks));
        }
    }

    /// Returns a range of the `-shm` file, which the kernel reads when a program has a page fault.
    pub(crate) fn read(&self, offset: usize, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        copy_overlap((0, self.regions.as_flattened()), (offset, &mut bytes));
        let blocks = self.written_back.iter();
        for (start, block) in blocks.flat_map(|blocks| blocks.range(offset..offset + length)) {
            copy_overlap((*start, block), (offset, &mut bytes));
        }
        bytes
    }
}

/// Copies the bytes that two ranges of the file have in common. Each is given with its offset.
fn copy_overlap((from, source): (usize, &[u8]), (to, target): (usize, &mut [u8])) {
    let start = from.max(to);
    let end = (from + source.len()).min(to + target.len());
    if start < end {
        target[start - to..end - to].copy_from_slice(&source[start - from..end - from]);
    }
}

const REGIONS_MAX: u32 = 2048;
/// The unit in which written-back memory is kept. Every page size of the kernel is a multiple of
/// it.
const BLOCK_BYTES: usize = 4096;

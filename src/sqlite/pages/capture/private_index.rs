//! The WAL-index of the workspace, which is on the heap because only one connection uses it.

use std::cell::RefCell;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use wallaby_wal::PageNumber;
use wallaby_wal::index::{self, region_of_frame};

const WORD_BYTES: usize = size_of::<u32>();

/// The regions of the index. SQLite keeps their addresses until its connection closes.
#[derive(Default)]
pub(crate) struct PrivateIndex(RefCell<Vec<Box<[AtomicU32]>>>);

impl PrivateIndex {
    /// Returns the address of a region, which is created if necessary.
    pub(crate) fn map(&self, region: usize) -> *mut AtomicU32 {
        let mut regions = self.0.borrow_mut();
        while regions.len() <= region {
            let words = std::iter::repeat_with(AtomicU32::default);
            regions.push(words.take(index::REGION_BYTES / WORD_BYTES).collect());
        }
        regions[region].as_ptr().cast_mut()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.borrow().len() * index::REGION_BYTES
    }

    /// Erases the header. SQLite then recovers the empty WAL, and drops its page cache.
    pub(crate) fn invalidate(&self) {
        if let Some(first) = self.0.borrow().first() {
            for word in &first[..index::INDEX_HEADERS_BYTES / WORD_BYTES] {
                word.store(0, Relaxed);
            }
        }
    }

    /// Declares that the main file has every frame. SQLite then restarts the WAL with its next
    /// write, and keeps its page cache.
    pub(crate) fn mark_checkpointed(&self) {
        if let Some(first) = self.0.borrow().first() {
            let frames = first[index::FRAME_MAX_OFFSET / WORD_BYTES].load(Relaxed);
            first[index::BACKFILL_OFFSET / WORD_BYTES].store(frames, Relaxed);
        }
    }

    /// The page that a frame holds.
    pub(crate) fn page_of(&self, frame: u32) -> Option<PageNumber> {
        let location = region_of_frame(frame);
        let regions = self.0.borrow();
        let region = regions.get(location.region as usize)?;
        PageNumber::new(region[location.page_offset() / WORD_BYTES].load(Relaxed))
    }
}

//! Reconstructs page images from the Raft log, as the last resort of page repair.
//!
//! Most deltas contain patches, so a page's content after an entry is known only if it was known
//! before: either an earlier entry stored the full image, or the page is new.

use std::collections::BTreeMap;

use wallaby_pages::CorruptPage;
use wallaby_raft_log::log::Log;
use wallaby_wal::{DatabaseHash, Delta, DeltaError, PageCount, PageHash, PageNumber};

/// Page images keyed by page number and hash.
pub(crate) type Images = BTreeMap<(PageNumber, u128), Vec<u8>>;

/// Replays the log and returns the page images that have the expected hashes of `wanted`.
pub(crate) fn logged_images(log: &Log, wanted: &[CorruptPage]) -> Images {
    let wanted: BTreeMap<PageNumber, PageHash> = wanted
        .iter()
        .map(|corruption| (corruption.location.page(), corruption.expected))
        .collect();
    let mut history = PageHistory::default();
    let mut images = Images::new();
    let mut next = log.purged().map_or(0, |purged| purged.index + 1);
    let last = log.last().map_or(0, |last| last.index);
    while next <= last {
        let Ok(entries) = log.read_blocking(next, last, READ_BYTES) else {
            return images;
        };
        let Some(end) = entries.last().map(|entry| entry.log_id.index) else {
            return images;
        };
        next = end + 1;
        for entry in entries {
            let openraft::EntryPayload::Normal(payload) = entry.payload else {
                continue;
            };
            if let Ok(delta) = Delta::decode(payload.0) {
                history.follow(delta, |page, image| {
                    if let Some(hash) = wanted.get(&page)
                        && PageHash::of(page, image) == *hash
                    {
                        images.insert((page, hash.0), image.to_vec());
                    }
                });
            }
        }
    }
    images
}

/// The page images that are known at the current point of the replay.
#[derive(Default)]
struct PageHistory {
    known: BTreeMap<PageNumber, Vec<u8>>,
    bytes: usize,
    /// The database hash and page count after the last transaction, if known.
    reached: Option<(DatabaseHash, PageCount)>,
    /// Chunks of an incomplete transaction.
    staged: Vec<Delta>,
}

impl PageHistory {
    /// Processes the next delta, and calls `each` for every page whose new image is known.
    fn follow(&mut self, delta: Delta, mut each: impl FnMut(PageNumber, &[u8])) {
        let chunk = delta.header().chunk;
        if chunk.is_first() {
            self.staged.clear();
        }
        if chunk.number as usize != self.staged.len() + 1 {
            return;
        }
        self.staged.push(delta);
        let staged: usize = self.staged.iter().map(|delta| delta.bytes().len()).sum();
        if staged > BYTES_MAX {
            *self = Self::default();
        }
        if !chunk.is_last() || self.staged.is_empty() {
            return;
        }
        let chunks = std::mem::take(&mut self.staged);
        let first = chunks[0].header();
        let last = chunks[chunks.len() - 1].header();
        // The transaction was executed on another state, so the fence rejected it.
        if self
            .reached
            .is_some_and(|(hash, _)| hash != first.hash_before)
        {
            return;
        }
        for delta in &chunks {
            self.apply(delta, &mut each);
        }
        self.reached = Some((last.hash_after, last.page_count));
        self.known.retain(|page, _| last.page_count.contains(*page));
        self.bytes = self.known.values().map(Vec::len).sum();
    }

    fn apply(&mut self, delta: &Delta, each: &mut impl FnMut(PageNumber, &[u8])) {
        let old = |page: PageNumber, image: &mut [u8]| {
            let is_new = self.reached.is_some_and(|(_, count)| !count.contains(page));
            match self.known.get(&page) {
                Some(known) => image.copy_from_slice(known),
                None if is_new => {}
                None => return Err(UnknownBase),
            }
            Ok(())
        };
        let images = delta.pages(old).filter_map(Result::ok);
        let images: Vec<(PageNumber, Vec<u8>)> = images
            .map(|(page, image)| (page, image.into_owned()))
            .collect();
        for page in delta.page_numbers() {
            if let Some(before) = self.known.remove(&page) {
                self.bytes -= before.len();
            }
        }
        for (page, image) in images {
            each(page, &image);
            // A page that exceeds the memory limit becomes unknown.
            if self.bytes + image.len() <= BYTES_MAX {
                self.bytes += image.len();
                self.known.insert(page, image);
            }
        }
    }
}

/// The previous version of a page is unknown, or the patches do not apply to it.
struct UnknownBase;

impl From<DeltaError> for UnknownBase {
    fn from(_: DeltaError) -> Self {
        Self
    }
}

/// Maximum size of one log read.
const READ_BYTES: usize = 8 << 20;
/// Memory limit for the replay. Pages beyond it must be repaired from another source.
const BYTES_MAX: usize = 64 << 20;

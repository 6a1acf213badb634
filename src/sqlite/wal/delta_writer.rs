//! The encoder for a [`Delta`](super::Delta). See [`delta`](super::delta) for the layout.
//!
//! Patches are valid only for the delta's base state and can silently produce wrong pages from any
//! other. The header's `hash_before` verifies the base, and `hash_after` verifies the result.

use bytes::Bytes;
use zstd::bulk::Compressor;
use zstd::zstd_safe::CParameter;

use super::delta::{
    Chunk, DeltaHeader, ENCODING_PATCH, ENCODING_RAW, ENCODING_ZSTD, ENTRY_BYTES, Encoding,
    FLAG_BASE, HEADER_BYTES, MAGIC, VERSION_WITH_CHUNK_PATCHES, VERSION_WITH_ROWS,
    VERSION_WITHOUT_ROWS, ZSTD_LEVEL, check_header, header_checksum,
};
use super::delta_rows;
use super::leb128;
use super::page::{PageNumber, PageSize};
use super::patch::{self, PAGES_MAX};

/// For an input as small as a page, zstd would also encode matches of 5 bytes. In digits and
/// identifiers, those are so frequent that they can double the time, for a few percent of the size.
const MATCH_BYTES_MIN: u32 = 6;

/// Encodes a delta, page by page.
pub struct DeltaWriter {
    header: DeltaHeader,
    encoding: Encoding,
    /// Created on the first full page image, which most deltas do not have.
    compressor: Option<Compressor<'static>>,
    compressed: Vec<u8>,
    /// Page numbers in insertion order.
    pages: Vec<PageNumber>,
    has_patches: bool,
    table: Vec<u8>,
    payload: Vec<u8>,
    metadata: Vec<u8>,
    /// The encoded rows section; empty if there is none.
    rows: Vec<u8>,
}

impl DeltaWriter {
    /// Creates a writer for a delta with this header.
    ///
    /// # Panics
    ///
    /// If [`Delta::decode`](super::Delta::decode) would reject the header: the chunk number is out
    /// of range, a hash is set in the wrong chunk, or the cluster id is zero.
    #[must_use]
    pub fn new(header: DeltaHeader, encoding: Encoding) -> Self {
        check_header(&header).expect("the caller must supply a valid delta header");
        Self {
            header,
            encoding,
            compressor: None,
            compressed: Vec::new(),
            pages: Vec::new(),
            has_patches: false,
            table: Vec::new(),
            payload: Vec::new(),
            metadata: Vec::new(),
            rows: Vec::new(),
        }
    }

    /// Adds a full page image.
    ///
    /// # Panics
    ///
    /// If the pages of a multi-chunk batch do not ascend, the page is the lock-byte page or exceeds
    /// the page count, or the image is not one page long. Every node would reject such a delta.
    pub fn push(&mut self, page: PageNumber, image: &[u8]) {
        self.register_page(page, image);
        self.push_full_page(page, image);
    }

    /// Adds pages as one patch block, or as full images if the block would not be smaller.
    ///
    /// Each item is a page number, the base image and the new image, in ascending page order. The
    /// base image of a page that did not exist is all zeros.
    ///
    /// # Panics
    ///
    /// If a page or either of its images is invalid as for [`Self::push`], if the pages do not
    /// ascend, or if there are none or more than [`PAGES_MAX`].
    pub fn push_patches(&mut self, pages: &[(PageNumber, &[u8], &[u8])]) {
        assert!(
            (1..=PAGES_MAX).contains(&pages.len()),
            "a patch block needs 1 to 64 pages"
        );
        let first = pages[0].0;
        let mut block = Vec::new();
        let mut last = first.number();
        for (index, (page, old, new)) in pages.iter().enumerate() {
            self.register_page(*page, new);
            assert!(old.len() == new.len(), "image must be one page long");
            if index > 0 {
                assert!(page.number() > last, "pages must ascend");
                leb128::put(&mut block, page.number() - last);
                last = page.number();
            }
        }
        let versions: Vec<(&[u8], &[u8])> =
            pages.iter().map(|(_, old, new)| (*old, *new)).collect();
        block.extend_from_slice(&patch::encode(&versions));
        if block.len() < pages.len() * self.header.page_size.len() {
            self.has_patches = true;
            self.payload.extend_from_slice(&block);
            self.push_table_entry(first, block.len(), ENCODING_PATCH, pages.len());
        } else {
            for (page, _, new) in pages {
                self.push_full_page(*page, new);
            }
        }
    }

    fn register_page(&mut self, page: PageNumber, image: &[u8]) {
        let size = self.header.page_size;
        let ascends = self.pages.last() < Some(&page);
        assert!(
            ascends || self.header.chunk == Chunk::WHOLE,
            "pages must ascend"
        );
        assert!(
            self.header.page_count.contains(page),
            "page exceeds the page count"
        );
        assert!(
            page != size.lock_byte_page(),
            "cannot store the lock-byte page"
        );
        assert!(image.len() == size.len(), "image must be one page long");
        self.pages.push(page);
    }

    fn push_full_page(&mut self, page: PageNumber, image: &[u8]) {
        let compressed_len = (self.encoding == Encoding::Zstd)
            .then(|| self.compress(image))
            .flatten();
        let (stored, encoding) = match compressed_len {
            None => (image, ENCODING_RAW),
            Some(length) => (&self.compressed[..length], ENCODING_ZSTD),
        };
        self.payload.extend_from_slice(stored);
        let length = stored.len();
        self.push_table_entry(page, length, encoding, 1);
    }

    /// Compresses a page into `self.compressed`. Returns the length, or `None` if the page does not
    /// shrink.
    fn compress(&mut self, image: &[u8]) -> Option<usize> {
        let compressor = self.compressor.get_or_insert_with(|| {
            let mut compressor = Compressor::new(ZSTD_LEVEL).expect("the level is valid");
            let set = compressor.set_parameter(CParameter::MinMatch(MATCH_BYTES_MIN));
            set.expect("the length is within zstd's bounds");
            compressor
        });
        // The buffer is one byte shorter than the page, so compression fails unless the page
        // shrinks.
        self.compressed.resize(image.len() - 1, 0);
        let compressed_len = compressor.compress_to_buffer(image, &mut self.compressed[..]);
        compressed_len.ok()
    }

    fn push_table_entry(&mut self, first: PageNumber, length: usize, encoding: u8, pages: usize) {
        let length = u32::try_from(length).expect("64 pages have at most 2^22 bytes");
        let more = u8::try_from(pages - 1).expect("64 pages at most");
        self.table.extend_from_slice(&first.number().to_le_bytes());
        self.table.extend_from_slice(&length.to_le_bytes());
        self.table.extend_from_slice(&[encoding, more, 0, 0]);
    }

    /// Sets the opaque metadata of the layer above, replacing any previous value.
    pub fn set_metadata(&mut self, metadata: &[u8]) {
        self.metadata = metadata.to_vec();
    }

    /// Sets this chunk's part of the captured rows, which may be empty.
    ///
    /// # Panics
    ///
    /// If `rows` is longer than [`IMAGE_BYTES_MAX`](super::delta::IMAGE_BYTES_MAX).
    pub fn set_rows(&mut self, rows: &[u8]) {
        self.rows = delta_rows::encode(rows);
    }

    /// Returns the current size of the encoded delta in bytes.
    #[must_use]
    pub fn bytes_len(&self) -> usize {
        HEADER_BYTES + self.table.len() + self.payload.len() + self.metadata.len() + self.rows.len()
    }

    /// Returns the encoded delta.
    ///
    /// # Panics
    ///
    /// If a page was added twice, or if no page was added. Only a chunk with rows may have no
    /// pages, unless it is the last one.
    #[must_use]
    pub fn finish(self) -> Bytes {
        let version = if self.has_patches && self.header.chunk != Chunk::WHOLE {
            VERSION_WITH_CHUNK_PATCHES
        } else if self.rows.is_empty() {
            VERSION_WITHOUT_ROWS
        } else {
            VERSION_WITH_ROWS
        };
        let needs_pages = self.rows.is_empty() || self.header.chunk.is_last();
        assert!(
            !self.table.is_empty() || !needs_pages,
            "a delta is never empty"
        );
        let mut pages = self.pages.clone();
        pages.sort_unstable();
        assert!(pages.is_sorted_by(|a, b| a < b), "duplicate page");
        let entries = u32::try_from(self.table.len() / ENTRY_BYTES)
            .expect("pages are distinct, so there are fewer than 2^32");
        let mut bytes = Vec::with_capacity(self.bytes_len());
        put_header(&mut bytes, version, &self.header);
        bytes.extend_from_slice(&entries.to_le_bytes());
        let mut content = crc32fast::Hasher::new();
        content.update(&self.payload);
        content.update(&self.metadata);
        content.update(&self.rows);
        bytes.extend_from_slice(&content.finalize().to_le_bytes());
        for section in [&self.payload, &self.rows, &self.metadata] {
            let length = u32::try_from(section.len()).expect("a log entry is under 4 GiB");
            bytes.extend_from_slice(&length.to_le_bytes());
        }
        bytes.extend_from_slice(&self.header.time.0.to_le_bytes());
        let checksum = header_checksum(&bytes, &self.table);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes.extend_from_slice(&self.table);
        bytes.extend_from_slice(&self.payload);
        bytes.extend_from_slice(&self.metadata);
        bytes.extend_from_slice(&self.rows);
        Bytes::from(bytes)
    }

    /// Returns the maximum encoded size of a delta with this many pages, excluding metadata.
    #[must_use]
    pub const fn bytes_max_for(page_size: PageSize, pages: usize) -> usize {
        HEADER_BYTES + pages * (ENTRY_BYTES + page_size.len())
    }
}

/// Writes bytes 0..128 of the layout.
fn put_header(bytes: &mut Vec<u8>, version: u32, header: &DeltaHeader) {
    let flags = if header.base.is_some() { FLAG_BASE } else { 0 };
    let base = header
        .base
        .map_or([0; 3], |base| [base.term, base.node, base.index]);
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.extend_from_slice(&flags.to_le_bytes());
    bytes.extend_from_slice(&header.cluster.0.to_le_bytes());
    bytes.extend_from_slice(&header.origin.to_le_bytes());
    bytes.extend_from_slice(&header.epoch.to_le_bytes());
    bytes.extend_from_slice(&header.sequence.to_le_bytes());
    for word in base {
        bytes.extend_from_slice(&word.to_le_bytes());
    }
    bytes.extend_from_slice(&header.page_size.bytes().to_le_bytes());
    bytes.extend_from_slice(&header.page_count.0.to_le_bytes());
    bytes.extend_from_slice(&header.hash_before.0.to_le_bytes());
    bytes.extend_from_slice(&header.hash_after.0.to_le_bytes());
    bytes.extend_from_slice(&header.chunk.number.to_le_bytes());
    bytes.extend_from_slice(&header.chunk.of.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::super::delta::Delta;
    use super::super::delta_pages::{Stored, TableEntry};
    use super::super::hash::DatabaseHash;
    use super::super::page::PageCount;
    use super::super::position::{ClusterId, CommitTime};
    use super::*;

    fn header() -> DeltaHeader {
        DeltaHeader {
            cluster: ClusterId(1),
            origin: 2,
            epoch: 3,
            sequence: 4,
            base: None,
            page_size: PageSize::new(512).unwrap(),
            page_count: PageCount(9),
            hash_before: DatabaseHash(5),
            hash_after: DatabaseHash(6),
            chunk: Chunk { number: 1, of: 1 },
            time: CommitTime(7),
        }
    }

    #[test]
    fn incompressible_page_is_stored_raw() {
        let mut noise = [0; 512];
        let mut state = 1_u64;
        for byte in &mut noise {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            *byte = state.to_le_bytes()[7];
        }
        let mut writer = DeltaWriter::new(header(), Encoding::Zstd);
        writer.push(PageNumber::new(2).unwrap(), &noise);
        writer.push(PageNumber::new(9).unwrap(), &[1; 512]);
        let bytes = writer.finish();
        assert_eq!((bytes[168], bytes[180]), (ENCODING_RAW, ENCODING_ZSTD));
        let delta = Delta::decode(bytes).unwrap();
        let stored: Vec<_> = delta.page_table().collect();
        let first = PageNumber::new(2).unwrap();
        let raw = TableEntry {
            first,
            pages: 1,
            bytes: 512,
            stored: Stored::Raw,
        };
        assert_eq!(stored[0], raw);
        let second = (stored[1].first.number(), stored[1].stored);
        assert_eq!(second, (9, Stored::Zstd));
        assert!(stored[1].bytes < 512 && delta.is_self_contained());
        let pages: Vec<_> = delta.full_pages().map(Result::unwrap).collect();
        assert_eq!(&*pages[0].1, &noise[..]);
        assert_eq!(&*pages[1].1, &[1; 512][..]);
        assert!(delta.bytes().len() < DeltaWriter::bytes_max_for(header().page_size, 2));
    }

    #[test]
    fn in_cluster_changes_only_cluster_id() {
        let written = |cluster| {
            let mut writer = DeltaWriter::new(
                DeltaHeader {
                    cluster,
                    ..header()
                },
                Encoding::Zstd,
            );
            writer.push(PageNumber::new(2).unwrap(), &[1; 512]);
            Delta::decode(writer.finish()).unwrap()
        };
        let moved = written(ClusterId(1)).in_cluster(ClusterId(u128::MAX));
        assert_eq!(moved, written(ClusterId(u128::MAX)));
        assert_eq!(Delta::decode(moved.bytes().clone()), Ok(moved));
    }

    #[test]
    #[should_panic(expected = "pages must ascend")]
    fn chunk_rejects_unordered_pages() {
        let header = DeltaHeader {
            chunk: Chunk { number: 2, of: 2 },
            hash_before: DatabaseHash::default(),
            ..header()
        };
        let mut writer = DeltaWriter::new(header, Encoding::Raw);
        writer.push(PageNumber::new(2).unwrap(), &[0; 512]);
        writer.push(PageNumber::new(2).unwrap(), &[0; 512]);
    }

    #[test]
    fn oversized_patches_fall_back_to_full_pages() {
        let mut state = 1_u64;
        let mut noise = [[0; 512]; 2];
        for byte in noise.as_flattened_mut() {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            *byte = state.to_le_bytes()[7];
        }
        let mut writer = DeltaWriter::new(header(), Encoding::Raw);
        let [two, nine] = [2, 9].map(|page| PageNumber::new(page).unwrap());
        writer.push_patches(&[(two, &[0; 512], &noise[0]), (nine, &[0; 512], &noise[1])]);
        assert_eq!(
            writer.bytes_len(),
            DeltaWriter::bytes_max_for(header().page_size, 2)
        );
        let delta = Delta::decode(writer.finish()).unwrap();
        let stored = delta.page_table().map(|entry| entry.stored);
        assert!(stored.eq([Stored::Raw; 2]));
    }

    #[test]
    #[should_panic(expected = "duplicate page")]
    fn rejects_duplicate_page() {
        let mut writer = DeltaWriter::new(header(), Encoding::Raw);
        for page in [2, 3, 2] {
            writer.push(PageNumber::new(page).unwrap(), &[0; 512]);
        }
        let _ = writer.finish();
    }

    #[test]
    #[should_panic(expected = "pages must ascend")]
    fn rejects_unordered_patches() {
        let mut writer = DeltaWriter::new(header(), Encoding::Raw);
        let page = |number| {
            (
                PageNumber::new(number).unwrap(),
                &[0; 512][..],
                &[1; 512][..],
            )
        };
        writer.push_patches(&[page(3), page(2)]);
    }

    #[test]
    #[should_panic(expected = "MisplacedHashBefore")]
    fn rejects_invalid_header() {
        let chunk = Chunk { number: 2, of: 2 };
        let _ = DeltaWriter::new(DeltaHeader { chunk, ..header() }, Encoding::Raw);
    }
}

//! The delta: the encoded page changes of one batch of writes.
//!
//! The leader encodes a delta once. The same bytes are stored in the Raft log, sent over the
//! network and applied by every node. A batch that is too large for one log entry is split into
//! several deltas, called chunks. All integers are little-endian. The layout of version 4:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | magic | 89 57 41 4c 4c 44 0a 1a: not text, and altered by newline conversion |
//! | 8 | 4 | version | 2 to 4; checked before any of the following fields |
//! | 12 | 4 | flags | bit 0: the base position is present; other bits are zero |
//! | 16 | 16 | cluster | cluster id, never zero |
//! | 32 | 8 | origin | Raft id of the node that executed the batch |
//! | 40 | 8 | epoch | identifies the origin's opening; the upper half, its process |
//! | 48 | 8 | sequence | batch counter of the origin process |
//! | 56 | 8 | base term | position of the data entry that the batch was executed on; |
//! | 64 | 8 | base node | all three fields are zero if there is no base |
//! | 72 | 8 | base index | |
//! | 80 | 4 | page size | a power of two from 512 to 65536 |
//! | 84 | 4 | page count | database size in pages after the batch |
//! | 88 | 16 | hash before | database hash before the batch in the first chunk, else zero |
//! | 104 | 16 | hash after | database hash after the batch in the last chunk, else zero |
//! | 120 | 4 | chunk number | starts at 1 |
//! | 124 | 4 | chunks | number of chunks in the batch |
//! | 128 | 4 | n | number of page table entries; zero only in a chunk before the last |
//! | 132 | 4 | payload checksum | CRC-32 of everything after the page table |
//! | 136 | 4 | payload length | in bytes |
//! | 140 | 4 | rows length | in bytes |
//! | 144 | 4 | metadata length | in bytes; zero if there is no metadata |
//! | 148 | 8 | time | commit time in microseconds since the Unix epoch; zero if unknown |
//! | 156 | 4 | header checksum | CRC-32 of bytes 0..156 and the page table |
//! | 160 | 12 n | page table | see below; no duplicate pages; ascending in a multi-chunk batch |
//! | 160 + 12 n | | payload | the data of each entry, in table order |
//! | | | metadata | the `settings` record, if it changes, and cached replies |
//! | | | rows | for change data capture, see `delta_rows`; the delta ends here |
//!
//! A page table entry describes one page, or a block of 1 to 64 pages stored as patches:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | page number | number of the entry's first page |
//! | 4 | 4 | length | payload bytes: the page size if raw, else less than the size of its pages |
//! | 8 | 1 | encoding | 0: raw; 1: one Zstandard frame (RFC 8878); 2: a patch block |
//! | 9 | 1 | more pages | number of pages after the first; zero except in a patch block |
//! | 10 | 2 | reserved | zero |
//!
//! A delta has the lowest version that can express it.
//! Version 3 has no patches in a multi-chunk batch, and always has rows. Version 2 has no rows, and
//! at least one page.
//!
//! A page number never exceeds the page count and is never the lock-byte page. A patch block:
//!
//! | Field | Meaning |
//! |---|---|
//! | distances | for each page after the first: its number minus the previous one, never zero |
//! | patches | the patches of all pages (see [`patch`](super::patch)), at least one byte |
//!
//! Distances are LEB128 varints, as in [`patch`](super::patch), of at most five bytes.
//!
//! A full page image can be applied to any database state. A patch is valid only for the page
//! version it was computed from, and silently produces a wrong page from any other. Applying
//! patches therefore requires the pages of the base state, in which a nonexistent page counts as
//! all zeros. Only the hashes prove that the base was correct: `hash_before` must match the
//! database before the delta is applied, and `hash_after` must match the result.
//!
//! A single-chunk batch is applied with all of its pages in memory (at most [`IMAGE_BYTES_MAX`]),
//! so the pages may be in any order. A multi-chunk batch is streamed, so its pages must ascend. The
//! same size limit applies to each of its chunks that has patches.
//!
//! The header checksum covers the payload checksum, which binds a payload to its header. The
//! decoder rejects any corruption and never attempts a repair: the log and the transport have their
//! own checksums and can obtain another copy.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use bytes::Bytes;
use wallaby_mutants::Bug;

use super::delta_error::{DeltaError, Violation};
use super::delta_pages::{Block, Stored, TableEntry, images};
use super::delta_rows;
use super::hash::DatabaseHash;
use super::page::{PageCount, PageNumber, PageSize};
use super::position::{ClusterId, CommitTime, Position};

/// The position of a delta within its batch. A batch that is too large for one log entry is split
/// into several chunks.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Chunk {
    /// The chunk number, starting at 1.
    pub number: u32,
    /// The total number of chunks in the batch.
    pub of: u32,
}

impl Chunk {
    /// The only chunk of a batch that fits in one log entry.
    pub const WHOLE: Self = Self { number: 1, of: 1 };

    /// Returns whether this is the first chunk, which carries `hash_before`.
    #[must_use]
    pub const fn is_first(self) -> bool {
        self.number == 1
    }

    /// Returns whether this is the last chunk, which carries `hash_after` and completes the batch.
    #[must_use]
    pub const fn is_last(self) -> bool {
        self.number == self.of
    }
}

/// The header fields of a delta.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct DeltaHeader {
    /// The id of the cluster that the delta belongs to. Never zero.
    pub cluster: ClusterId,
    /// The Raft id of the node that executed the batch.
    pub origin: u64,
    /// Identifies the opening of the origin's replica. Together with `sequence`, it lets a node
    /// recognize its own deltas. From release 0.5, all openings in a process share the upper half.
    pub epoch: u64,
    /// The batch counter of the origin process.
    pub sequence: u64,
    /// The data entry whose resulting state the batch was executed on, checked by the
    /// [`Fence`](super::Fence). `None` for the first delta of a cluster.
    pub base: Option<Position>,
    /// The page size of the database.
    pub page_size: PageSize,
    /// The database size in pages after the batch.
    pub page_count: PageCount,
    /// The database hash before the batch. Zero except in the first chunk.
    pub hash_before: DatabaseHash,
    /// The database hash after the batch. Zero except in the last chunk.
    pub hash_after: DatabaseHash,
    /// The position of this delta within its batch.
    pub chunk: Chunk,
    /// The commit time of the batch, identical in all chunks.
    pub time: CommitTime,
}

impl DeltaHeader {
    /// Identifies the process that has made the commit.
    #[must_use]
    pub const fn process(&self) -> u32 {
        (self.epoch >> 32) as u32
    }

    /// Parses the header of an encoded delta without verifying checksums or pages. Returns `None`
    /// if the header is invalid. Use [`Delta::decode`] before applying a delta.
    #[must_use]
    pub fn peek(bytes: &[u8]) -> Option<Self> {
        let head = bytes.get(..HEADER_BYTES)?;
        if head[..8] != MAGIC || !VERSIONS.contains(&u32_at(head, 8)) {
            return None;
        }
        parse_header(head).ok()
    }
}

/// How a [`DeltaWriter`](super::DeltaWriter) stores full page images.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Encoding {
    /// Uncompressed.
    Raw,
    /// Each page is compressed separately. A page that does not shrink is stored uncompressed.
    Zstd,
}

/// A validated delta. Cloning is cheap.
///
/// The contents of compressed pages and patches are validated only when the pages are read.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Delta {
    header: DeltaHeader,
    bytes: Bytes,
    entries: usize,
    pages: usize,
    /// The byte offset of the metadata.
    metadata: usize,
    /// The byte offset of the rows section.
    rows: usize,
}

impl Delta {
    /// Validates an encoded delta. Allocates at most a list of its page numbers.
    ///
    /// # Errors
    ///
    /// Returns a [`DeltaError`] if the input is truncated, is not a delta, has an unsupported
    /// version, or violates a rule of the format.
    pub fn decode(bytes: Bytes) -> Result<Self, DeltaError> {
        let (header, entries, pages) = check(&bytes)?;
        let rows = bytes.len() - u32_at(&bytes, 140) as usize;
        let metadata = rows - u32_at(&bytes, 144) as usize;
        Ok(Self {
            header,
            bytes,
            entries,
            pages,
            metadata,
            rows,
        })
    }

    /// Returns the number of pages in an encoded delta without verifying checksums, like
    /// [`DeltaHeader::peek`]. Returns `None` if the page table is truncated.
    #[must_use]
    pub fn peek_len(bytes: &[u8]) -> Option<u64> {
        let entries = u32_at(bytes.get(..HEADER_BYTES)?, 128) as usize;
        let table = bytes.get(HEADER_BYTES..payload_offset(entries))?;
        let (entries, _) = table.as_chunks::<ENTRY_BYTES>();
        Some(entries.iter().map(|entry| 1 + u64::from(entry[9])).sum())
    }

    /// Returns the header.
    #[must_use]
    pub const fn header(&self) -> &DeltaHeader {
        &self.header
    }

    /// Returns the encoded delta.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the opaque metadata attached by the layer above. Usually empty.
    #[must_use]
    pub fn metadata(&self) -> &[u8] {
        &self.bytes[self.metadata..self.rows]
    }

    /// Returns this chunk's part of the captured rows, or `None` if capture was disabled.
    ///
    /// # Errors
    ///
    /// The section does not decompress.
    pub fn rows(&self) -> Result<Option<Vec<u8>>, DeltaError> {
        let section = Some(&self.bytes[self.rows..]).filter(|section| !section.is_empty());
        let decode = |section| delta_rows::decode(section).ok_or(Violation::Rows.at(self.rows));
        section.map(decode).transpose()
    }

    /// Returns the uncompressed size of the rows in an encoded delta, like [`Self::peek_len`].
    #[must_use]
    pub fn peek_rows_bytes(bytes: &[u8]) -> Option<usize> {
        let section_bytes = u32_at(bytes.get(..HEADER_BYTES)?, 140) as usize;
        delta_rows::content_bytes(&bytes[bytes.len().checked_sub(section_bytes)?..])
    }

    /// Returns the metadata of an encoded delta, like [`Self::peek_len`].
    #[must_use]
    pub fn peek_metadata(bytes: &[u8]) -> Option<&[u8]> {
        let head = bytes.get(..HEADER_BYTES)?;
        let end = bytes.len().checked_sub(u32_at(head, 140) as usize)?;
        bytes.get(end.checked_sub(u32_at(head, 144) as usize)?..end)
    }

    /// Returns a copy of this delta with a different cluster id.
    ///
    /// # Panics
    ///
    /// If the cluster id is zero, which the decoder would reject.
    #[must_use]
    pub fn in_cluster(&self, cluster: ClusterId) -> Self {
        assert!(cluster.0 != 0, "a cluster id is never zero");
        let mut bytes = self.bytes.to_vec();
        bytes[16..32].copy_from_slice(&cluster.0.to_le_bytes());
        let table = &bytes[HEADER_BYTES..payload_offset(self.entries)];
        let checksum = header_checksum(&bytes[..156], table);
        bytes[156..160].copy_from_slice(&checksum.to_le_bytes());
        Self {
            header: DeltaHeader {
                cluster,
                ..self.header
            },
            bytes: Bytes::from(bytes),
            entries: self.entries,
            pages: self.pages,
            metadata: self.metadata,
            rows: self.rows,
        }
    }

    /// Returns the encoding of this delta without its metadata.
    #[must_use]
    pub fn without_metadata(&self) -> Vec<u8> {
        let mut bytes = [&self.bytes[..self.metadata], &self.bytes[self.rows..]].concat();
        let payload = payload_offset(self.entries);
        let checksum = crc32fast::hash(&bytes[payload..]);
        bytes[132..136].copy_from_slice(&checksum.to_le_bytes());
        bytes[144..148].fill(0);
        let checksum = header_checksum(&bytes[..156], &bytes[HEADER_BYTES..payload]);
        bytes[156..160].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Returns the number of pages. The last chunk of a batch has at least one.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "a delta is never empty")]
    pub const fn len(&self) -> usize {
        self.pages
    }

    /// Returns whether the delta has no patches and can therefore be read without the base pages.
    #[must_use]
    pub fn is_self_contained(&self) -> bool {
        self.page_table().all(|entry| entry.stored != Stored::Patch)
    }

    /// Returns the page numbers in page table order.
    pub fn page_numbers(&self) -> impl Iterator<Item = PageNumber> + '_ {
        self.blocks().flat_map(|(_, _, block)| block)
    }

    /// Returns the entries of the page table.
    pub fn page_table(&self) -> impl Iterator<Item = TableEntry> + '_ {
        let table = &self.bytes[HEADER_BYTES..payload_offset(self.entries)];
        let (entries, _) = table.as_chunks::<ENTRY_BYTES>();
        entries.iter().map(|entry| {
            TableEntry::parse(entry, self.header.page_size)
                .expect("decode validated the page table")
        })
    }

    /// Returns the page images in page table order. Each image is exactly one page long.
    ///
    /// `old` is called to read the base version of each patched page. Its buffer is zeroed, which
    /// is the correct content for a page that did not exist.
    ///
    /// An item is an error if a compressed page does not decompress to one page, if `old` fails, or
    /// if the patches do not apply. A failed patch block yields one error for all of its pages. To
    /// apply a delta atomically, read every page first and then compare the hashes, because patches
    /// can also apply cleanly to the wrong base.
    pub fn pages<'a, E: From<DeltaError> + 'a>(
        &'a self,
        old: impl FnMut(PageNumber, &mut [u8]) -> Result<(), E> + 'a,
    ) -> impl Iterator<Item = Result<(PageNumber, Cow<'a, [u8]>), E>> + 'a {
        images(self.header.page_size, self.blocks(), old)
    }

    /// Returns only the pages stored as full images, for callers that lack the base pages.
    ///
    /// An item is an error if a compressed page does not decompress to one page.
    pub fn full_pages(
        &self,
    ) -> impl Iterator<Item = Result<(PageNumber, Cow<'_, [u8]>), DeltaError>> {
        let whole = self
            .blocks()
            .filter(|(_, entry, _)| entry.stored != Stored::Patch);
        images(self.header.page_size, whole, |_, _| Ok(()))
    }

    /// Returns each page table entry with the byte offset of its data and its parsed block.
    fn blocks(&self) -> impl Iterator<Item = (usize, TableEntry, Block<'_>)> {
        let mut offset = payload_offset(self.entries);
        self.page_table().map(move |entry| {
            let begin = offset;
            offset += entry.bytes;
            let block = Block::parse(&entry, &self.bytes[begin..offset]);
            (begin, entry, block.expect("decode validated the blocks"))
        })
    }
}

/// Validates an encoded delta and returns its header, entry count and page count. Lengths are
/// checked first, and checksums before the fields that they cover.
fn check(bytes: &[u8]) -> Result<(DeltaHeader, usize, usize), DeltaError> {
    let magic = bytes.get(..8).ok_or(DeltaError::Truncated)?;
    if magic != MAGIC {
        return Err(DeltaError::NotADelta);
    }
    if bytes.len() < 12 {
        return Err(DeltaError::Truncated);
    }
    let version = u32_at(bytes, 8);
    if !VERSIONS.contains(&version) {
        return Err(DeltaError::Unsupported { version });
    }
    if bytes.len() < HEADER_BYTES {
        return Err(DeltaError::Truncated);
    }
    let n = u32_at(bytes, 128);
    if (bytes.len() as u64) < HEADER_BYTES as u64 + u64::from(n) * ENTRY_BYTES as u64 {
        return Err(DeltaError::Truncated);
    }
    let entries = n as usize;
    let (head, content) = bytes.split_at(payload_offset(entries));
    let (head, table) = head.split_at(HEADER_BYTES);
    if header_checksum(&head[..156], table) != u32_at(head, 156) {
        return Err(Violation::HeaderChecksum.at(156));
    }
    let header = parse_header(head)?;
    let [payload_bytes, rows_bytes, metadata_bytes] = [136, 140, 144].map(|at| u32_at(head, at));
    let content_bytes =
        u64::from(payload_bytes) + u64::from(metadata_bytes) + u64::from(rows_bytes);
    if (content.len() as u64) < content_bytes {
        return Err(DeltaError::Truncated);
    }
    if content.len() as u64 != content_bytes {
        return Err(Violation::TrailingBytes.at(136));
    }
    if crc32fast::hash(content) != u32_at(head, 132) {
        return Err(Violation::PayloadChecksum.at(132));
    }
    let has_rows = rows_bytes > 0;
    let is_allowed = version > VERSION_WITH_ROWS || has_rows == (version == VERSION_WITH_ROWS);
    if !is_allowed || has_rows && Delta::peek_rows_bytes(bytes).is_none() {
        return Err(Violation::Rows.at(140));
    }
    if entries == 0 && (!has_rows || header.chunk.is_last()) {
        return Err(Violation::NoPages.at(128));
    }
    let payload = &content[..payload_bytes as usize];
    let pages = check_table(&header, version, table, payload)?;
    Ok((header, entries, pages))
}

fn parse_header(head: &[u8]) -> Result<DeltaHeader, DeltaError> {
    let position = Position {
        term: u64_at(head, 56),
        node: u64_at(head, 64),
        index: u64_at(head, 72),
    };
    let base = match u32_at(head, 12) {
        0 if head[56..80] == [0; 24] => None,
        0 => return Err(Violation::BaseWithoutFlag.at(56)),
        FLAG_BASE => Some(position),
        _ => return Err(Violation::UnknownFlags.at(12)),
    };
    let header = DeltaHeader {
        cluster: ClusterId(u128_at(head, 16)),
        origin: u64_at(head, 32),
        epoch: u64_at(head, 40),
        sequence: u64_at(head, 48),
        base,
        page_size: PageSize::new(u32_at(head, 80)).ok_or(Violation::PageSize.at(80))?,
        page_count: PageCount(u32_at(head, 84)),
        hash_before: DatabaseHash(u128_at(head, 88)),
        hash_after: DatabaseHash(u128_at(head, 104)),
        chunk: Chunk {
            number: u32_at(head, 120),
            of: u32_at(head, 124),
        },
        time: CommitTime(u64_at(head, 148)),
    };
    check_header(&header).map(|()| header)
}

/// Checks the constraints between header fields. The decoder and the encoder both call this.
pub(super) fn check_header(header: &DeltaHeader) -> Result<(), DeltaError> {
    let chunk = header.chunk;
    if header.cluster.0 == 0 {
        return Err(Violation::ZeroClusterId.at(16));
    }
    if chunk.number == 0 || chunk.number > chunk.of {
        return Err(Violation::ChunkNumber.at(120));
    }
    if !chunk.is_first() && header.hash_before != DatabaseHash::default() {
        return Err(Violation::MisplacedHashBefore.at(88));
    }
    if !chunk.is_last() && header.hash_after != DatabaseHash::default() {
        return Err(Violation::MisplacedHashAfter.at(104));
    }
    Ok(())
}

/// Validates the page table against the payload and returns the number of pages.
fn check_table(
    header: &DeltaHeader,
    version: u32,
    table: &[u8],
    payload: &[u8],
) -> Result<usize, DeltaError> {
    let (entries, _) = table.as_chunks::<ENTRY_BYTES>();
    let mut is_read_at_once = header.chunk == Chunk::WHOLE;
    let length_mismatch = Violation::PayloadLength.at(136);
    let mut page_last = None;
    let mut order_error = None;
    let mut pages = 0;
    let mut rest = payload;
    let mut offset = HEADER_BYTES;
    for bytes in entries {
        let reject = |reason: Violation| reason.at(offset);
        let entry = TableEntry::parse(bytes, header.page_size).map_err(reject)?;
        if entry.stored == Stored::Patch && header.chunk != Chunk::WHOLE {
            if version < VERSION_WITH_CHUNK_PATCHES {
                return Err(reject(Violation::PatchesInChunk));
            }
            is_read_at_once = true;
        }
        let (stored, remaining) = rest.split_at_checked(entry.bytes).ok_or(length_mismatch)?;
        for page in Block::parse(&entry, stored).map_err(reject)? {
            check_page(header, page).map_err(reject)?;
            if page_last >= Some(page) {
                order_error = order_error.or(Some(reject(Violation::PageOrder)));
            }
            page_last = Some(page);
        }
        rest = remaining;
        pages += entry.pages;
        offset += ENTRY_BYTES;
    }
    if !rest.is_empty() {
        return Err(length_mismatch);
    }
    match order_error {
        Some(error) if header.chunk != Chunk::WHOLE => return Err(error),
        Some(_) if has_page_twice(header, entries, payload) => {
            return Err(Violation::DuplicatePage.at(HEADER_BYTES));
        }
        _ => {}
    }
    if is_read_at_once && pages * header.page_size.len() > IMAGE_BYTES_MAX {
        return Err(Violation::TooManyPages.at(128));
    }
    Ok(pages)
}

/// Looks for duplicate pages. The page table must be valid in every other respect.
fn has_page_twice(header: &DeltaHeader, table: &[[u8; ENTRY_BYTES]], payload: &[u8]) -> bool {
    let mut pages = Vec::new();
    let mut rest = payload;
    for bytes in table {
        let entry = TableEntry::parse(bytes, header.page_size);
        let entry = entry.expect("every entry was validated");
        let (stored, remaining) = rest.split_at(entry.bytes);
        pages.extend(Block::parse(&entry, stored).expect("every block was validated"));
        rest = remaining;
    }
    pages.sort_unstable();
    pages.windows(2).any(|pair| pair[0] == pair[1])
}

fn check_page(header: &DeltaHeader, page: PageNumber) -> Result<(), Violation> {
    if !header.page_count.contains(page) {
        return Err(Violation::PageOutOfRange);
    }
    let is_lock_byte_page = page == header.page_size.lock_byte_page();
    if is_lock_byte_page && !wallaby_mutants::is(Bug::LockBytePageAccepted) {
        return Err(Violation::LockBytePage);
    }
    Ok(())
}

pub(super) fn header_checksum(head: &[u8], table: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(head);
    hasher.update(table);
    hasher.finalize()
}

const fn payload_offset(entries: usize) -> usize {
    HEADER_BYTES + entries * ENTRY_BYTES
}

fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    let mut array = [0; N];
    array.copy_from_slice(&bytes[offset..offset + N]);
    array
}

pub(super) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, offset))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, offset))
}

fn u128_at(bytes: &[u8], offset: usize) -> u128 {
    u128::from_le_bytes(array_at(bytes, offset))
}

/// 0x89 is not ASCII, so no text file matches. Newline conversion alters the 0x0a.
pub(super) const MAGIC: [u8; 8] = [0x89, b'W', b'A', b'L', b'L', b'D', 0x0a, 0x1a];
/// The maximum total size, in bytes, of the page images in a single-chunk batch, or in a chunk
/// with patches.
pub const IMAGE_BYTES_MAX: usize = 32 << 20;
/// The fastest positive level, because compression on the leader adds to commit latency.
pub(super) const ZSTD_LEVEL: i32 = 1;
/// The latest delta format version.
pub const VERSION: u32 = 4;
/// The first version in which a multi-chunk batch may have patches.
pub(super) const VERSION_WITH_CHUNK_PATCHES: u32 = 4;
pub(super) const VERSION_WITH_ROWS: u32 = 3;
pub(super) const VERSION_WITHOUT_ROWS: u32 = 2;
const VERSIONS: RangeInclusive<u32> = VERSION_WITHOUT_ROWS..=VERSION;
pub(super) const FLAG_BASE: u32 = 1;
pub(super) const ENCODING_RAW: u8 = 0;
pub(super) const ENCODING_ZSTD: u8 = 1;
pub(super) const ENCODING_PATCH: u8 = 2;
pub(super) const HEADER_BYTES: usize = 160;
pub(super) const ENTRY_BYTES: usize = 12;

//! The format of the WAL-index (the `-shm` file), which maps page numbers to WAL frames.
//!
//! Source: SQLite's "WAL-Index File Format" (walformat document; `walIndexAppend`, `walFindFrame`,
//! `walCleanupHash`). The WAL-index is shared memory divided into 32 KiB regions. Its integers use
//! native byte order; only little-endian machines are supported.
//!
//! Other processes write to this memory concurrently. The functions that take slices are therefore
//! only for private copies and tests. Code that works on the shared memory itself must use atomic
//! accesses at the offsets computed here. Readers rely on this write order: frames in the WAL file,
//! page numbers and hash slots, header copy 1, a memory barrier, header copy 0.
//!
//! Region 0 begins with 136 bytes:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 48 | header, copy 0 | read first by readers, written last |
//! | 48 | 48 | header, copy 1 | written first |
//! | 96 | 4 | nBackfill | number of frames already copied to the database file |
//! | 100 | 20 | aReadMark | five read marks, each the last frame that its readers may use |
//! | 120 | 8 | locks | file locks: write, checkpoint, recover, read 0..=4; no content |
//! | 128 | 4 | nBackfillAttempted | frames that a checkpoint may have begun to copy |
//! | 132 | 4 | unused | |
//!
//! A header copy:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | iVersion | 3007000 |
//! | 4 | 4 | unused | 0 |
//! | 8 | 4 | iChange | counts transactions |
//! | 12 | 1 | isInit | 1 |
//! | 13 | 1 | bigEndCksum | 1 if the checksums of the WAL read big-endian words |
//! | 14 | 2 | szPage | page size; 65536 is written as 1 |
//! | 16 | 4 | mxFrame | last committed frame, 0 for none |
//! | 20 | 4 | nPage | database size in pages |
//! | 24 | 8 | aFrameCksum | checksum of frame mxFrame, two words |
//! | 32 | 8 | aSalt | as in the WAL header, same bytes |
//! | 40 | 8 | aCksum | checksum of bytes 0..40, two words |
//!
//! Then, in every region:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 (136 in region 0) | up to 16384 | page numbers | u32: 4062 in region 0, else 4096 |
//! | 16384 | 16384 | hash table | 8192 x u16: 0, or an entry (from 1) of this region |
//!
//! A lookup probes linearly from slot (page number * 383) mod 8192 until it reaches an empty slot.
//! The result is the highest matching frame within the reader's limit.

use super::format::{ByteOrder, Checksum, Salts, WalError, corrupt, head};
use super::page::{PageCount, PageNumber, PageSize};

#[cfg(target_endian = "big")]
compile_error!("the WAL-index uses native byte order; only little-endian targets are supported");

/// A parsed WAL-index header.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct IndexHeader {
    /// A transaction counter. Readers drop their page cache when the header changes.
    pub change: u32,
    /// The byte order of the WAL's checksums.
    pub order: ByteOrder,
    /// The page size, or `None` if the WAL has never had a header.
    pub page_size: Option<PageSize>,
    /// The last committed frame; 0 if the WAL holds none.
    pub frame_max: u32,
    /// The size of the database in pages.
    pub page_count: PageCount,
    /// The checksum of frame `frame_max`, which the next frame continues.
    pub frame_checksum: Checksum,
    /// The salts of the WAL's generation.
    pub salts: Salts,
}

impl IndexHeader {
    /// Parses one copy of the header and verifies its checksum.
    ///
    /// # Errors
    ///
    /// Returns `Truncated` for short input, `TornHeader` if the header is uninitialized or fails
    /// its checksum (as during a concurrent update), `Unsupported` for an unknown version, and
    /// `Corrupt` for an invalid page size.
    pub fn parse(bytes: &[u8]) -> Result<Self, WalError> {
        let bytes = head::<INDEX_HEADER_BYTES>(bytes)?;
        if bytes[12] == 0 || checksum_of(bytes) != checksum_at(bytes, 40) {
            return Err(WalError::TornHeader);
        }
        let version = u32_at(bytes, 0);
        if version != VERSION {
            return Err(WalError::Unsupported { version });
        }
        let page_size = match u16_at(bytes, 14) {
            0 => None,
            1 => PageSize::new(65536),
            stored => {
                let size = PageSize::new(u32::from(stored));
                Some(size.ok_or(corrupt("WAL-index page size", 14))?)
            }
        };
        let frame_max = u32_at(bytes, FRAME_MAX_OFFSET);
        if frame_max > 0 && page_size.is_none() {
            return Err(corrupt("WAL-index page size", 14));
        }
        let mut salts = [0; 8];
        salts.copy_from_slice(&bytes[32..40]);
        Ok(Self {
            change: u32_at(bytes, 8),
            order: if bytes[13] == 0 {
                ByteOrder::Little
            } else {
                ByteOrder::Big
            },
            page_size,
            frame_max,
            page_count: PageCount(u32_at(bytes, 20)),
            frame_checksum: checksum_at(bytes, 24),
            salts: Salts(salts),
        })
    }

    /// Parses both copies at the start of region 0. Equal copies prove that no writer was partway
    /// through an update.
    ///
    /// # Errors
    ///
    /// As for [`IndexHeader::parse`]. Also returns `TornHeader` if the copies differ.
    pub fn parse_copies(bytes: &[u8]) -> Result<Self, WalError> {
        let bytes = head::<{ 2 * INDEX_HEADER_BYTES }>(bytes)?;
        let (first, second) = bytes.split_at(INDEX_HEADER_BYTES);
        if first != second {
            return Err(WalError::TornHeader);
        }
        Self::parse(first)
    }

    /// Encodes one copy of the header, including its checksum.
    #[must_use]
    pub fn encode(&self) -> [u8; INDEX_HEADER_BYTES] {
        let mut bytes = [0; INDEX_HEADER_BYTES];
        put_u32(&mut bytes, 0, VERSION);
        put_u32(&mut bytes, 8, self.change);
        bytes[12] = 1;
        bytes[13] = u8::from(self.order == ByteOrder::Big);
        let stored = match self.page_size {
            None => 0,
            // 65536 is the one size that does not fit; SQLite writes 1 for it.
            Some(size) => u16::try_from(size.bytes()).unwrap_or(1),
        };
        bytes[14..16].copy_from_slice(&stored.to_le_bytes());
        put_u32(&mut bytes, FRAME_MAX_OFFSET, self.frame_max);
        put_u32(&mut bytes, 20, self.page_count.0);
        put_u32(&mut bytes, 24, self.frame_checksum.s0);
        put_u32(&mut bytes, 28, self.frame_checksum.s1);
        bytes[32..40].copy_from_slice(&self.salts.0);
        let checksum = checksum_of(&bytes);
        put_u32(&mut bytes, 40, checksum.s0);
        put_u32(&mut bytes, 44, checksum.s1);
        bytes
    }
}

/// The location of a frame's entry in the WAL-index.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct IndexLocation {
    /// The region, counted from 0.
    pub region: u32,
    /// The entry within the region, from 1 to [`entries_in`] that region.
    pub entry: u16,
}

impl IndexLocation {
    /// Returns whether this is the first entry of its region. Before writing a first entry, the
    /// writer must zero the region's page numbers and hash table, which are stale.
    #[must_use]
    pub const fn is_first(self) -> bool {
        self.entry == 1
    }

    /// Returns the byte offset of this entry's page number within its region.
    #[must_use]
    pub const fn page_offset(self) -> usize {
        page_numbers_offset(self.region) + (self.entry as usize - 1) * 4
    }

    /// Returns the number of the frame that this entry describes.
    #[must_use]
    pub const fn frame(self) -> u32 {
        frames_before(self.region).saturating_add(self.entry as u32)
    }
}

/// The bytes of one region.
pub type Region = [u8; REGION_BYTES];

/// Returns the location of a frame's entry.
///
/// # Panics
///
/// For frame 0, which does not exist.
#[must_use]
#[expect(
    clippy::cast_possible_truncation,
    reason = "a region has fewer entries than 2^16, and there are fewer regions than frames"
)]
pub const fn region_of_frame(frame: u32) -> IndexLocation {
    assert!(frame != 0, "frames are counted from 1");
    // As if region 0 had 4096 entries too, of which the 136 bytes of headers take the first 34.
    let slot = (frame - 1) as u64 + (ENTRIES - ENTRIES_FIRST) as u64;
    let region = (slot / ENTRIES as u64) as u32;
    IndexLocation {
        region,
        entry: (frame - frames_before(region)) as u16,
    }
}

/// Returns the number of frames indexed by all earlier regions.
#[must_use]
pub const fn frames_before(region: u32) -> u32 {
    if region == 0 {
        0
    } else {
        (ENTRIES_FIRST as u32).saturating_add((region - 1).saturating_mul(ENTRIES as u32))
    }
}

/// Returns the capacity of a region in entries.
#[must_use]
pub const fn entries_in(region: u32) -> u16 {
    if region == 0 { ENTRIES_FIRST } else { ENTRIES }
}

/// Returns the byte offset of a region's page numbers, which end at [`HASH_TABLE_OFFSET`].
#[must_use]
pub const fn page_numbers_offset(region: u32) -> usize {
    if region == 0 { INDEX_HEADERS_BYTES } else { 0 }
}

/// Returns the first hash slot to probe for a page.
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "masked to 13 bits")]
pub const fn hash(page: PageNumber) -> u16 {
    (page.number().wrapping_mul(383) & (SLOTS as u32 - 1)) as u16
}

/// Returns the next hash slot to probe.
#[must_use]
pub const fn next_probe(slot: u16) -> u16 {
    (slot + 1) & (SLOTS - 1)
}

/// Returns the byte offset of a hash slot within its region.
#[must_use]
pub const fn hash_slot_offset(slot: u16) -> usize {
    HASH_TABLE_OFFSET + slot as usize * 2
}

/// Returns whether the entry at `location` holds a page number. If the entry for the next frame is
/// occupied, a writer crashed before publishing its header, and [`clean_up`] must run first.
#[must_use]
pub fn is_occupied(region: &Region, location: IndexLocation) -> bool {
    u32_at(region, location.page_offset()) != 0
}

/// Adds the entry for a frame. Adding the first entry of a region clears the region's old entries.
///
/// # Errors
///
/// Returns `Corrupt` if the probe chain is longer than the number of entries allows.
pub fn append(
    region: &mut Region,
    location: IndexLocation,
    page: PageNumber,
) -> Result<(), WalError> {
    if location.is_first() {
        region[page_numbers_offset(location.region)..].fill(0);
    }
    for (offset, value) in words_of_entry(|offset| u32_at(region, offset), location, page)? {
        put_u32(region, offset, value);
    }
    Ok(())
}

/// Returns the offsets and the new values of the two words that [`append`] changes in a region that
/// needs no clearing. The page number comes first: a reader that follows a hash slot must find one.
/// `word` is as for [`lookup_words`].
///
/// # Errors
///
/// As for [`append`].
pub fn words_of_entry(
    word: impl Fn(usize) -> u32,
    location: IndexLocation,
    page: PageNumber,
) -> Result<[(usize, u32); 2], WalError> {
    let mut slot = hash(page);
    // Each earlier entry takes one slot, so no chain is longer than their number.
    for _ in 0..=location.entry {
        let offset = hash_slot_offset(slot & !1);
        let pair = word(offset);
        let shift = slot % 2 * 16;
        if pair & (0xffff << shift) == 0 {
            let filled = pair | (u32::from(location.entry) << shift);
            return Ok([(location.page_offset(), page.number()), (offset, filled)]);
        }
        slot = next_probe(slot);
    }
    Err(hash_table_full())
}

/// Returns the last frame in this region, up to `frame_max`, that holds the page. Search the
/// regions from newest to oldest and use the first match.
///
/// # Errors
///
/// Returns `Corrupt` if the hash table has no empty slot.
pub fn lookup(
    region: &Region,
    region_index: u32,
    page: PageNumber,
    frame_max: u32,
) -> Result<Option<u32>, WalError> {
    lookup_words(
        |offset| u32_at(region, offset),
        region_index,
        page,
        frame_max,
    )
}

/// Like [`lookup`], for shared memory that cannot be borrowed as a slice. `word` reads the 32-bit
/// word at a byte offset that is a multiple of four.
///
/// # Errors
///
/// As for [`lookup`].
pub fn lookup_words(
    word: impl Fn(usize) -> u32,
    region_index: u32,
    page: PageNumber,
    frame_max: u32,
) -> Result<Option<u32>, WalError> {
    let mut found = None;
    let mut slot = hash(page);
    for _ in 0..SLOTS {
        let offset = hash_slot_offset(slot);
        let [low0, low1, high0, high1] = word(offset & !3).to_le_bytes();
        let entry = u16::from_le_bytes(if offset.is_multiple_of(4) {
            [low0, low1]
        } else {
            [high0, high1]
        });
        if entry == 0 {
            return Ok(found);
        }
        // An out-of-range entry number is corrupt and refers to no frame.
        if entry <= entries_in(region_index) {
            let location = IndexLocation {
                region: region_index,
                entry,
            };
            if location.frame() <= frame_max
                && word(location.page_offset()) == page.number()
                && found.is_none_or(|earlier| earlier < location.frame())
            {
                found = Some(location.frame());
            }
        }
        slot = next_probe(slot);
    }
    Err(hash_table_full())
}

/// Removes the entries after `frame_max`, left by a rolled-back or crashed writer, from the region
/// that holds frame `frame_max`. Later regions are cleared when their first entry is added.
///
/// Removal cannot break a probe chain: entries are added in frame order, so every removed slot was
/// filled after all remaining slots.
///
/// # Panics
///
/// If `frame_max` is 0. No cleanup is needed then, because the next entry clears the region.
pub fn clean_up(region: &mut Region, frame_max: u32) {
    let limit = region_of_frame(frame_max);
    for slot in 0..SLOTS {
        let offset = hash_slot_offset(slot);
        if u16_at(region, offset) > limit.entry {
            region[offset..offset + 2].fill(0);
        }
    }
    region[limit.page_offset() + 4..HASH_TABLE_OFFSET].fill(0);
}

const fn hash_table_full() -> WalError {
    corrupt("WAL-index hash table", HASH_TABLE_OFFSET as u64)
}

fn checksum_of(bytes: &[u8; INDEX_HEADER_BYTES]) -> Checksum {
    let mut checksum = Checksum::default();
    checksum.update(ByteOrder::Little, &bytes[..40]);
    checksum
}

fn checksum_at(bytes: &[u8], offset: usize) -> Checksum {
    Checksum {
        s0: u32_at(bytes, offset),
        s1: u32_at(bytes, offset + 4),
    }
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[offset..offset + 4]);
    u32::from_le_bytes(word)
}

fn u16_at(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes([bytes[offset], bytes[offset + 1]])
}

fn put_u32(bytes: &mut [u8], offset: usize, value: u32) {
    bytes[offset..offset + 4].copy_from_slice(&value.to_le_bytes());
}

/// The size of a region in bytes.
pub const REGION_BYTES: usize = 32768;
/// The size of one copy of the header in bytes.
pub const INDEX_HEADER_BYTES: usize = 48;
/// The size in bytes of the two headers and the checkpoint state at the start of region 0.
pub const INDEX_HEADERS_BYTES: usize = 136;
/// The byte offset of mxFrame within a header copy.
pub const FRAME_MAX_OFFSET: usize = 16;
/// The byte offset of nBackfill in region 0.
pub const BACKFILL_OFFSET: usize = 96;
/// The byte offset of the read marks in region 0.
pub const READ_MARKS_OFFSET: usize = 100;
/// The number of read marks. The value of mark 0 is unused, because its readers ignore the WAL.
pub const READ_MARKS: usize = 5;
/// The value of an unused read mark.
pub const READ_MARK_UNUSED: u32 = 0xffff_ffff;
/// The byte offset of the eight lock bytes in region 0.
pub const LOCKS_OFFSET: usize = 120;
/// The write lock, as an index into the lock bytes and an offset for `xShmLock`.
pub const LOCK_WRITE: u8 = 0;
/// The checkpoint lock.
pub const LOCK_CHECKPOINT: u8 = 1;
/// The recovery lock, held while a process rebuilds the WAL-index.
pub const LOCK_RECOVER: u8 = 2;
/// The lock of read mark 0; mark k has the lock `LOCK_READ_0 + k`.
pub const LOCK_READ_0: u8 = 3;
/// The byte offset of nBackfillAttempted in region 0.
pub const BACKFILL_ATTEMPTED_OFFSET: usize = 128;
/// The byte offset of the hash table in every region.
pub const HASH_TABLE_OFFSET: usize = 16384;
/// The number of hash slots: twice the number of entries, so probe chains are short and terminate.
pub const SLOTS: u16 = 8192;
/// The capacity of every region except region 0, in entries.
pub const ENTRIES: u16 = 4096;
/// The capacity of region 0, where the headers take the space of 34 entries.
pub const ENTRIES_FIRST: u16 = 4062;
/// The only version SQLite has ever written: 3.7.0.
const VERSION: u32 = 3_007_000;

const _: () = assert!(INDEX_HEADERS_BYTES == (ENTRIES - ENTRIES_FIRST) as usize * 4);
const _: () = assert!(HASH_TABLE_OFFSET + SLOTS as usize * 2 == REGION_BYTES);

#[cfg(test)]
mod tests {
    use super::*;

    fn page(number: u32) -> PageNumber {
        PageNumber::new(number).unwrap()
    }

    #[test]
    fn frame_locations_round_trip_at_region_boundaries() {
        for frame in (1..20_000).chain([u32::MAX - 1, u32::MAX]) {
            let location = region_of_frame(frame);
            assert!(location.entry >= 1 && location.entry <= entries_in(location.region));
            assert_eq!(location.frame(), frame);
        }
        let location = |frame| {
            let location = region_of_frame(frame);
            (location.region, location.entry, location.page_offset())
        };
        assert_eq!(location(1), (0, 1, 136));
        assert_eq!(location(4062), (0, 4062, 16380));
        assert_eq!(location(4063), (1, 1, 0));
        assert_eq!(location(8158), (1, 4096, 16380));
        assert_eq!(location(8159), (2, 1, 0));
    }

    #[test]
    fn header_round_trips_for_each_page_size() {
        for size in [0, 512, 4096, 32768, 65536] {
            let header = IndexHeader {
                change: 3,
                order: ByteOrder::Little,
                page_size: PageSize::new(size),
                frame_max: size,
                page_count: PageCount(10),
                frame_checksum: Checksum { s0: 1, s1: 2 },
                salts: Salts([8; 8]),
            };
            let copy = header.encode();
            assert_eq!(IndexHeader::parse(&copy), Ok(header));
            let mut both = [copy, copy].concat();
            assert_eq!(IndexHeader::parse_copies(&both), Ok(header));
            both[60] ^= 1;
            assert_eq!(IndexHeader::parse_copies(&both), Err(WalError::TornHeader));
            both[12] ^= 1;
            assert_eq!(IndexHeader::parse_copies(&both), Err(WalError::TornHeader));
        }
        assert_eq!(IndexHeader::parse(&[0; 48]), Err(WalError::TornHeader));
    }

    #[test]
    fn clean_up_removes_only_later_frames() {
        let mut region = [0xee; REGION_BYTES];
        // Pages 1 and 8193 share a hash slot.
        for (frame, number) in [(1, 1), (2, 8193), (3, 2), (4, 1), (5, 8193)] {
            append(&mut region, region_of_frame(frame), page(number)).unwrap();
        }
        assert_eq!(lookup(&region, 0, page(1), 5), Ok(Some(4)));
        assert_eq!(lookup(&region, 0, page(1), 3), Ok(Some(1)));
        assert_eq!(lookup(&region, 0, page(8193), 5), Ok(Some(5)));
        assert!(is_occupied(&region, region_of_frame(4)));
        clean_up(&mut region, 3);
        assert!(!is_occupied(&region, region_of_frame(4)));
        assert_eq!(lookup(&region, 0, page(1), 5), Ok(Some(1)));
        assert_eq!(lookup(&region, 0, page(8193), 5), Ok(Some(2)));
        assert_eq!(lookup(&region, 0, page(7), 5), Ok(None));
    }

    #[test]
    fn full_hash_table_returns_error() {
        let mut region = [0xff; REGION_BYTES];
        assert!(lookup(&region, 1, page(1), 5).is_err());
        assert!(append(&mut region, region_of_frame(2), page(1)).is_err());
    }
}

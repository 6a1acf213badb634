//! The WAL file format: the file header, frame headers and the cumulative checksum.
//!
//! Source: SQLite's database file format document, section 4. A WAL is a header followed by zero or
//! more frames, and a frame is a header followed by one page. All integers are big-endian. The
//! checksum reads its input as 32-bit words in the byte order that the magic number selects.
//!
//! WAL header, 32 bytes at offset 0:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | magic | 0x377f0682: checksum words are little-endian; 0x377f0683: big-endian |
//! | 4 | 4 | version | 3007000 |
//! | 8 | 4 | page size | a power of two from 512 to 65536 |
//! | 12 | 4 | checkpoint sequence | incremented on each WAL restart |
//! | 16 | 8 | salts | two words; the first counts restarts, the second is random |
//! | 24 | 8 | checksum | covers bytes 0..24, starting from (0, 0) |
//!
//! Frame n (from 1) begins at 32 + (n - 1) * (24 + page size); its header has 24 bytes:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | page number | never 0 |
//! | 4 | 4 | commit | database size in pages if this frame ends a transaction, else 0 |
//! | 8 | 8 | salts | equal to the WAL header's, unless the frame is from an earlier generation |
//! | 16 | 8 | checksum | covers bytes 0..8 and the page, continuing the previous checksum |
//!
//! SQLite ignores the whole file if the WAL header is corrupt. A corrupt frame ends the WAL.

use super::page::{PageCount, PageNumber, PageSize};

/// Why a WAL or WAL-index cannot be parsed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum WalError {
    /// A field is invalid because of corruption or an incomplete write.
    #[error("invalid {what} at offset {offset}")]
    Corrupt {
        /// The name of the invalid field.
        what: &'static str,
        /// The offset of the field, in bytes from the start of the parsed input.
        offset: u64,
    },
    /// The magic number is wrong.
    #[error("not a WAL: unknown magic number")]
    NotAWal,
    /// The input is too short.
    #[error("truncated header: found {found} bytes, expected {needed}")]
    Truncated {
        /// The length of the input in bytes.
        found: u64,
        /// The minimum length in bytes.
        needed: u64,
    },
    /// The WAL-index header is uninitialized, fails its checksum, or differs between its two
    /// copies. A writer is updating it or crashed while doing so, and a retry may succeed.
    #[error("the WAL-index header is being written")]
    TornHeader,
    /// The file uses an unknown WAL format version.
    #[error("WAL format version {version} is not supported")]
    Unsupported {
        /// The version in the header.
        version: u32,
    },
}

/// The two salt words that identify a WAL generation (the frames between two restarts). SQLite
/// copies them without byte swapping, so they are stored as bytes.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub struct Salts(pub [u8; 8]);

impl Salts {
    /// Returns the salts of the next generation, as in `walRestartHdr`: the first word is
    /// incremented and the second is random. Readers detect a restart by this change.
    #[must_use]
    pub fn next(self, random: [u8; 4]) -> Self {
        let mut salts = [0; 8];
        let count = u32_at(&self.0, 0).wrapping_add(1);
        salts[..4].copy_from_slice(&count.to_be_bytes());
        salts[4..].copy_from_slice(&random);
        Self(salts)
    }
}

/// The byte order in which the checksum reads its words.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ByteOrder {
    /// Magic ...83: written on a big-endian machine.
    Big,
    /// Magic ...82: written on a little-endian machine. Wallaby always uses this order.
    Little,
}

impl ByteOrder {
    const fn magic(self) -> u32 {
        match self {
            Self::Big => MAGIC | 1,
            Self::Little => MAGIC,
        }
    }
}

/// SQLite's cumulative WAL checksum. Each frame continues the checksum of the previous frame.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Checksum {
    /// The first word.
    pub s0: u32,
    /// The second word.
    pub s1: u32,
}

impl Checksum {
    /// Adds `bytes` to the checksum.
    ///
    /// # Panics
    ///
    /// If the length is not a multiple of 8, because the remainder would silently go unchecked.
    pub fn update(&mut self, order: ByteOrder, bytes: &[u8]) {
        assert!(
            bytes.len().is_multiple_of(8),
            "length must be a multiple of 8"
        );
        match order {
            ByteOrder::Big => self.sum(bytes, u32::from_be_bytes),
            ByteOrder::Little => self.sum(bytes, u32::from_le_bytes),
        }
    }

    #[inline]
    fn sum(&mut self, bytes: &[u8], word: impl Fn([u8; 4]) -> u32) {
        let mut s0 = self.s0;
        let mut s1 = self.s1;
        let (pairs, _) = bytes.as_chunks::<8>();
        for &[a, b, c, d, e, f, g, h] in pairs {
            s0 = s0.wrapping_add(word([a, b, c, d])).wrapping_add(s1);
            s1 = s1.wrapping_add(word([e, f, g, h])).wrapping_add(s0);
        }
        *self = Self { s0, s1 };
    }

    fn at(bytes: &[u8], offset: usize) -> Self {
        Self {
            s0: u32_at(bytes, offset),
            s1: u32_at(bytes, offset + 4),
        }
    }

    fn put(self, bytes: &mut [u8], offset: usize) {
        put_u32(bytes, offset, self.s0);
        put_u32(bytes, offset + 4, self.s1);
    }
}

/// A parsed WAL header.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct WalHeader {
    /// The byte order of this file's checksums.
    pub order: ByteOrder,
    /// The size of the page in each frame.
    pub page_size: PageSize,
    /// The number of times the WAL has been restarted.
    pub checkpoint_sequence: u32,
    /// The salts that every valid frame must carry.
    pub salts: Salts,
}

impl WalHeader {
    /// Creates a header with little-endian checksums.
    #[must_use]
    pub const fn new(page_size: PageSize, checkpoint_sequence: u32, salts: Salts) -> Self {
        Self {
            order: ByteOrder::Little,
            page_size,
            checkpoint_sequence,
            salts,
        }
    }

    /// Parses and validates the first 32 bytes of a WAL.
    ///
    /// # Errors
    ///
    /// Returns `Truncated` for short input, `NotAWal` for a wrong magic number, `Corrupt` for an
    /// invalid checksum or page size, and `Unsupported` for an unknown version. SQLite treats all
    /// but the last as an empty WAL.
    pub fn parse(bytes: &[u8]) -> Result<Self, WalError> {
        let bytes = head::<WAL_HEADER_BYTES>(bytes)?;
        let order = match u32_at(bytes, 0) {
            MAGIC => ByteOrder::Little,
            magic if magic == MAGIC | 1 => ByteOrder::Big,
            _ => return Err(WalError::NotAWal),
        };
        let mut checksum = Checksum::default();
        checksum.update(order, &bytes[..24]);
        if checksum != Checksum::at(bytes, 24) {
            return Err(corrupt("WAL header checksum", 24));
        }
        let version = u32_at(bytes, 4);
        if version != VERSION {
            return Err(WalError::Unsupported { version });
        }
        Ok(Self {
            order,
            page_size: PageSize::new(u32_at(bytes, 8)).ok_or(corrupt("WAL page size", 8))?,
            checkpoint_sequence: u32_at(bytes, 12),
            salts: salts_at(bytes, 16),
        })
    }

    /// Parses a possibly corrupt header without validation, for diagnostic tools. Returns `None` if
    /// the input is too short or the page size is invalid.
    #[must_use]
    pub fn salvage(bytes: &[u8]) -> Option<Self> {
        let bytes = head::<WAL_HEADER_BYTES>(bytes).ok()?;
        Some(Self {
            order: if u32_at(bytes, 0) == ByteOrder::Big.magic() {
                ByteOrder::Big
            } else {
                ByteOrder::Little
            },
            page_size: PageSize::new(u32_at(bytes, 8))?,
            checkpoint_sequence: u32_at(bytes, 12),
            salts: salts_at(bytes, 16),
        })
    }

    /// Encodes the header, including its checksum.
    #[must_use]
    pub fn encode(&self) -> [u8; WAL_HEADER_BYTES] {
        let mut bytes = [0; WAL_HEADER_BYTES];
        put_u32(&mut bytes, 0, self.order.magic());
        put_u32(&mut bytes, 4, VERSION);
        put_u32(&mut bytes, 8, self.page_size.bytes());
        put_u32(&mut bytes, 12, self.checkpoint_sequence);
        bytes[16..24].copy_from_slice(&self.salts.0);
        let mut checksum = Checksum::default();
        checksum.update(self.order, &bytes[..24]);
        checksum.put(&mut bytes, 24);
        bytes
    }

    /// Returns the header checksum, which the first frame continues.
    #[must_use]
    pub fn checksum(&self) -> Checksum {
        Checksum::at(&self.encode(), 24)
    }
}

/// The header of one frame. Only a [`Walker`](super::Walker) can verify its checksum, which depends
/// on all preceding frames.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FrameHeader {
    /// The number of the page in this frame.
    pub page: PageNumber,
    /// For a commit frame, the database size after the transaction. The format cannot express a
    /// size of zero pages.
    pub commit: Option<PageCount>,
    /// The salts of the WAL generation that the frame belongs to.
    pub salts: Salts,
    /// The cumulative checksum up to and including this frame.
    pub checksum: Checksum,
}

impl FrameHeader {
    /// Creates the header for a frame holding `image`, continuing the checksum `before`.
    #[must_use]
    pub fn new(
        page: PageNumber,
        commit: Option<PageCount>,
        image: &[u8],
        order: ByteOrder,
        salts: Salts,
        before: Checksum,
    ) -> Self {
        let mut header = Self {
            page,
            commit,
            salts,
            checksum: before,
        };
        let summed = header.encode();
        header.checksum.update(order, &summed[..8]);
        header.checksum.update(order, image);
        header
    }

    /// Parses a 24-byte frame header.
    ///
    /// # Errors
    ///
    /// Returns `Truncated` for short input and `Corrupt` for page number zero.
    pub fn parse(bytes: &[u8]) -> Result<Self, WalError> {
        let bytes = head::<FRAME_HEADER_BYTES>(bytes)?;
        let commit = u32_at(bytes, 4);
        Ok(Self {
            page: PageNumber::new(u32_at(bytes, 0)).ok_or(corrupt("frame page number", 0))?,
            commit: (commit != 0).then_some(PageCount(commit)),
            salts: salts_at(bytes, 8),
            checksum: Checksum::at(bytes, 16),
        })
    }

    /// Encodes the frame header.
    #[must_use]
    pub fn encode(&self) -> [u8; FRAME_HEADER_BYTES] {
        let mut bytes = [0; FRAME_HEADER_BYTES];
        put_u32(&mut bytes, 0, self.page.number());
        put_u32(&mut bytes, 4, self.commit.map_or(0, |count| count.0));
        bytes[8..16].copy_from_slice(&self.salts.0);
        self.checksum.put(&mut bytes, 16);
        bytes
    }
}

/// Returns the size of a frame (header and page) in bytes.
#[must_use]
pub const fn frame_bytes(page_size: PageSize) -> u64 {
    FRAME_HEADER_BYTES as u64 + page_size.bytes() as u64
}

/// Returns the byte offset of a frame in the WAL. Frames are numbered from 1, so the offset of
/// frame n + 1 is the size of a WAL with n frames.
#[must_use]
pub const fn frame_offset(frame: u32, page_size: PageSize) -> u64 {
    WAL_HEADER_BYTES as u64 + (frame as u64).saturating_sub(1) * frame_bytes(page_size)
}

pub(super) fn head<const N: usize>(bytes: &[u8]) -> Result<&[u8; N], WalError> {
    bytes.first_chunk::<N>().ok_or(WalError::Truncated {
        found: bytes.len() as u64,
        needed: N as u64,
    })
}

pub(super) const fn corrupt(what: &'static str, offset: u64) -> WalError {
    WalError::Corrupt { what, offset }
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[offset..offset + 4]);
    u32::from_be_bytes(word)
}

fn put_u32(bytes: &mut [u8], offset: usize, value: u32) {
    bytes[offset..offset + 4].copy_from_slice(&value.to_be_bytes());
}

fn salts_at(bytes: &[u8], offset: usize) -> Salts {
    let mut salts = [0; 8];
    salts.copy_from_slice(&bytes[offset..offset + 8]);
    Salts(salts)
}

/// The size of the WAL header in bytes.
pub const WAL_HEADER_BYTES: usize = 32;
/// The size of a frame header in bytes.
pub const FRAME_HEADER_BYTES: usize = 24;
/// The magic number for little-endian checksums. Setting the lowest bit selects big-endian.
const MAGIC: u32 = 0x377f_0682;
/// The only version SQLite has ever written: 3.7.0.
const VERSION: u32 = 3_007_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_matches_known_values() {
        let mut checksum = Checksum { s0: 1, s1: 2 };
        checksum.update(ByteOrder::Big, &[0, 0, 0, 3, 0, 0, 0, 4]);
        assert_eq!(checksum, Checksum { s0: 6, s1: 12 });
        let mut checksum = Checksum { s0: 1, s1: 2 };
        checksum.update(ByteOrder::Little, &[3, 0, 0, 0, 4, 0, 0, 0]);
        assert_eq!(checksum, Checksum { s0: 6, s1: 12 });
    }

    #[test]
    fn headers_round_trip_and_reject_truncation() {
        for order in [ByteOrder::Big, ByteOrder::Little] {
            let mut header = WalHeader::new(PageSize::DEFAULT, 7, Salts([9; 8]));
            header.order = order;
            let bytes = header.encode();
            assert_eq!(WalHeader::parse(&bytes), Ok(header));
            for length in 0..bytes.len() {
                assert!(WalHeader::parse(&bytes[..length]).is_err());
                assert!(WalHeader::salvage(&bytes[..length]).is_none());
            }
            let mut corrupted = bytes;
            corrupted[30] ^= 1;
            assert!(WalHeader::parse(&corrupted).is_err());
            assert_eq!(WalHeader::salvage(&corrupted), Some(header));
            let frame = FrameHeader::new(
                PageNumber::FIRST,
                Some(PageCount(3)),
                &[5; 4096],
                order,
                header.salts,
                header.checksum(),
            );
            assert_eq!(FrameHeader::parse(&frame.encode()), Ok(frame));
            assert_eq!(
                FrameHeader::parse(&[0; 24]),
                Err(corrupt("frame page number", 0))
            );
        }
    }

    #[test]
    fn restart_changes_both_salts() {
        let salts = Salts([0, 0, 0, 255, 1, 2, 3, 4]).next([7; 4]);
        assert_eq!(salts, Salts([0, 0, 1, 0, 7, 7, 7, 7]));
    }
}

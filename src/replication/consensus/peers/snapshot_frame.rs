//! The wire format of a snapshot stream, version 1. Integers are little-endian.
//!
//! ```text
//! sender                                 receiver
//!   vote (opens the stream)  ------->
//!                            <-------  ready: local pages and any earlier spool are open
//!   manifest                 ------->
//!                            <-------  page hashes, in runs, ending with an empty run
//!   differing pages          ------->  (while further runs are in transit)
//!   cached replies           ------->
//!                            <-------  acknowledged: bytes written to files so far
//!   end                      ------->
//!                            <-------  acknowledged, with any count: the installation advances
//!                            <-------  result: installed, or the error
//! ```
//!
//! | Frame | Offset | Size | Field | Meaning |
//! |---|---|---|---|---|
//! | ready | 0 | 1 | tag | 1 |
//! | | 1 | 4 | version | 1 |
//! | | 5 | 4 | pages kept | pages spooled by an interrupted transfer; not sent again |
//! | hashes | 0 | 1 | tag | 2 |
//! | | 1 | 4 | first | page number |
//! | | 5 | 16 n | hashes | of n consecutive pages; zero if the page is missing |
//! | result | 0 | 1 | tag | 3 |
//! | | 1 | | reply | `SnapshotReply` |
//! | acknowledged | 0 | 1 | tag | 7 |
//! | | 1 | 8 | bytes | total size of the pages and cached replies frames so far |
//! | manifest | 0 | 1 | tag | 4 |
//! | | 1 | | manifest | see [`wallaby_store::snapshot::manifest`] |
//! | pages | 0 | 1 | tag | 5 |
//! | | 1 | 1 | encoding | 0 raw, 1 zstd |
//! | | 2 | 2 | reserved | zero |
//! | | 4 | 4 | count | n pages |
//! | | 8 | 4 | checksum | CRC-32 of the uncompressed content |
//! | | 12 | | content | n page numbers of 4 bytes, then n pages |
//! | cached replies | 0 | 1 | tag | 8 |
//! | | 1 | | chunk | in the journal format of the reply cache |
//! | end | 0 | 1 | tag | 6 |

use std::io;

use bytes::Bytes;

use super::wire::{self, DecodeError, SnapshotReply};
use wallaby_wal::{PageHash, PageNumber, PageSize};

/// Why a frame of a snapshot stream could not be decoded.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotFrameError {
    /// The frame has no tag.
    #[error("empty snapshot frame")]
    Empty,
    /// No frame in this direction has this tag.
    #[error("unknown snapshot frame with tag {0}")]
    UnknownTag(u8),
    /// The length does not suit a frame with this tag.
    #[error("snapshot frame with tag {0} has an invalid length")]
    InvalidLength(u8),
    /// The peer uses this other version of the protocol.
    #[error("peer uses snapshot protocol version {0}, but this node supports version {VERSION}")]
    UnsupportedVersion(u32),
    /// A reserved field is not zero.
    #[error("reserved field of a pages frame is not zero")]
    ReservedField,
    /// A frame cannot hold this number of pages.
    #[error("invalid page count {0} in a pages frame")]
    InvalidPageCount(usize),
    /// This byte names no encoding of pages.
    #[error("unknown encoding {0} in a pages frame")]
    UnknownEncoding(u8),
    /// The compressed pages are malformed.
    #[error("failed to decompress a pages frame: {0}")]
    Decompress(#[source] io::Error),
    /// The pages do not match their checksum.
    #[error("checksum mismatch in a pages frame")]
    ChecksumMismatch,
    /// The result in the frame cannot be decoded.
    #[error(transparent)]
    Message(#[from] DecodeError),
}

/// A frame sent by the receiver of a snapshot.
#[derive(Debug)]
pub enum ReceiverFrame {
    /// The receiver accepts the transfer.
    Ready {
        /// The number of pages that it has kept from an interrupted transfer.
        kept: u32,
    },
    /// The hashes of consecutive pages that the receiver has.
    Hashes {
        /// The number of the first page.
        first: u32,
        /// An empty run marks the end of the hashes.
        hashes: Vec<PageHash>,
    },
    /// The total frame bytes that the receiver has stored and does not need again.
    Acknowledged(u64),
    /// The outcome of the installation, which ends the transfer.
    Result(SnapshotReply),
}

impl ReceiverFrame {
    /// Encodes the frame, beginning with its tag.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Ready { kept } => {
                let mut bytes = vec![READY];
                bytes.extend_from_slice(&VERSION.to_le_bytes());
                bytes.extend_from_slice(&kept.to_le_bytes());
                bytes
            }
            Self::Hashes { first, hashes } => {
                let mut bytes = Vec::with_capacity(5 + hashes.len() * HASH_BYTES);
                bytes.push(HASHES);
                bytes.extend_from_slice(&first.to_le_bytes());
                for hash in hashes {
                    bytes.extend_from_slice(&hash.0.to_le_bytes());
                }
                bytes
            }
            Self::Acknowledged(count) => {
                let mut bytes = vec![ACKNOWLEDGED];
                bytes.extend_from_slice(&count.to_le_bytes());
                bytes
            }
            Self::Result(reply) => {
                let mut bytes = vec![RESULT];
                bytes.extend_from_slice(&wire::encode(reply));
                bytes
            }
        }
    }

    /// Decodes a whole frame, or says why it is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotFrameError> {
        let (tag, body) = bytes.split_first().ok_or(SnapshotFrameError::Empty)?;
        let invalid_length = || SnapshotFrameError::InvalidLength(*tag);
        match *tag {
            READY => {
                let (version, kept) = match body {
                    [a, b, c, d, e, f, g, h] => (
                        u32::from_le_bytes([*a, *b, *c, *d]),
                        u32::from_le_bytes([*e, *f, *g, *h]),
                    ),
                    _ => return Err(invalid_length()),
                };
                if version != VERSION {
                    return Err(SnapshotFrameError::UnsupportedVersion(version));
                }
                Ok(Self::Ready { kept })
            }
            HASHES => {
                let (first, hashes) = body.split_first_chunk::<4>().ok_or_else(invalid_length)?;
                let (hashes, rest) = hashes.as_chunks::<HASH_BYTES>();
                if !rest.is_empty() || hashes.len() > HASHES_MAX {
                    return Err(invalid_length());
                }
                let hash = |bytes: &[u8; HASH_BYTES]| PageHash(u128::from_le_bytes(*bytes));
                Ok(Self::Hashes {
                    first: u32::from_le_bytes(*first),
                    hashes: hashes.iter().map(hash).collect(),
                })
            }
            ACKNOWLEDGED => {
                let count = body.try_into().map_err(|_| invalid_length())?;
                Ok(Self::Acknowledged(u64::from_le_bytes(count)))
            }
            RESULT => Ok(Self::Result(wire::decode(body)?)),
            tag => Err(SnapshotFrameError::UnknownTag(tag)),
        }
    }
}

/// A frame sent by the sender of a snapshot.
#[derive(Debug)]
pub enum SenderFrame {
    /// An encoded manifest.
    Manifest(Bytes),
    /// An encoded pages frame; see [`Pages::decode`].
    Pages(Bytes),
    /// A chunk of the reply cache.
    CachedReplies(Bytes),
    /// All differing pages have been sent.
    End,
}

impl SenderFrame {
    /// Decodes a whole frame, or says why it is malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, SnapshotFrameError> {
        match bytes.first() {
            Some(&MANIFEST) => Ok(Self::Manifest(bytes.slice(1..))),
            Some(&PAGES) => Ok(Self::Pages(bytes.clone())),
            Some(&CACHED_REPLIES) => Ok(Self::CachedReplies(bytes.slice(1..))),
            Some(&END) if bytes.len() == 1 => Ok(Self::End),
            Some(&END) => Err(SnapshotFrameError::InvalidLength(END)),
            Some(&tag) => Err(SnapshotFrameError::UnknownTag(tag)),
            None => Err(SnapshotFrameError::Empty),
        }
    }
}

/// Encodes a [`SenderFrame::Manifest`].
pub fn manifest(manifest: &[u8]) -> Vec<u8> {
    let mut bytes = vec![MANIFEST];
    bytes.extend_from_slice(manifest);
    bytes
}

/// Encodes a [`SenderFrame::CachedReplies`].
pub fn cached_replies(chunk: &[u8]) -> Vec<u8> {
    [&[CACHED_REPLIES], chunk].concat()
}

/// Encodes a [`SenderFrame::End`].
pub fn end() -> Vec<u8> {
    vec![END]
}

/// Returns the maximum number of pages of this size in one frame.
pub(crate) fn pages_max(size: PageSize) -> usize {
    (PAGES_BYTES / size.len()).max(1)
}

/// Encodes a pages frame, compressed if that makes it smaller. `images` holds the concatenated page
/// images.
pub fn pages(numbers: &[PageNumber], images: &[u8]) -> Vec<u8> {
    let count = u32::try_from(numbers.len()).expect("page count fits in u32");
    let mut content = Vec::with_capacity(numbers.len() * 4 + images.len());
    for number in numbers {
        content.extend_from_slice(&number.number().to_le_bytes());
    }
    content.extend_from_slice(images);
    let checksum = crc32fast::hash(&content);
    let compressed = zstd::bulk::compress(&content, ZSTD_LEVEL).ok();
    let compressed = compressed.filter(|compressed| compressed.len() < content.len());
    let (encoding, content) = match compressed {
        Some(compressed) => (ENCODING_ZSTD, compressed),
        None => (ENCODING_RAW, content),
    };
    let mut bytes = Vec::with_capacity(PAGES_HEAD_BYTES + content.len());
    bytes.extend_from_slice(&[PAGES, encoding, 0, 0]);
    bytes.extend_from_slice(&count.to_le_bytes());
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes.extend_from_slice(&content);
    bytes
}

/// The decoded content of a pages frame.
#[derive(Debug)]
pub struct Pages {
    content: Vec<u8>,
    count: usize,
    size: PageSize,
}

impl Pages {
    /// Decodes a pages frame and verifies its length and checksum.
    pub fn decode(bytes: &[u8], size: PageSize) -> Result<Self, SnapshotFrameError> {
        let (head, stored) = bytes
            .split_first_chunk::<PAGES_HEAD_BYTES>()
            .ok_or(SnapshotFrameError::InvalidLength(PAGES))?;
        let [_, encoding, 0, 0, c0, c1, c2, c3, s0, s1, s2, s3] = *head else {
            return Err(SnapshotFrameError::ReservedField);
        };
        let count = u32::from_le_bytes([c0, c1, c2, c3]) as usize;
        if count == 0 || count > pages_max(size) {
            return Err(SnapshotFrameError::InvalidPageCount(count));
        }
        let length = count * (4 + size.len());
        let content = match encoding {
            ENCODING_RAW => stored.to_vec(),
            // The output is capped at `length`, whatever size the zstd frame declares.
            ENCODING_ZSTD => {
                zstd::bulk::decompress(stored, length).map_err(SnapshotFrameError::Decompress)?
            }
            _ => return Err(SnapshotFrameError::UnknownEncoding(encoding)),
        };
        if content.len() != length {
            return Err(SnapshotFrameError::InvalidLength(PAGES));
        }
        if crc32fast::hash(&content) != u32::from_le_bytes([s0, s1, s2, s3]) {
            return Err(SnapshotFrameError::ChecksumMismatch);
        }
        Ok(Self {
            content,
            count,
            size,
        })
    }

    /// Iterates over page numbers and page images. The page numbers are not validated.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &[u8])> {
        let (numbers, images) = self.content.split_at(self.count * 4);
        let numbers = numbers.as_chunks::<4>().0.iter();
        numbers
            .map(|number| u32::from_le_bytes(*number))
            .zip(images.chunks_exact(self.size.len()))
    }
}

const VERSION: u32 = 1;
const READY: u8 = 1;
const HASHES: u8 = 2;
const RESULT: u8 = 3;
const MANIFEST: u8 = 4;
const PAGES: u8 = 5;
const END: u8 = 6;
const ACKNOWLEDGED: u8 = 7;
const CACHED_REPLIES: u8 = 8;
const ENCODING_RAW: u8 = 0;
const ENCODING_ZSTD: u8 = 1;
const PAGES_HEAD_BYTES: usize = 12;
const HASH_BYTES: usize = 16;
/// The maximum number of hashes in one run (256 KiB).
pub(crate) const HASHES_MAX: usize = 16 << 10;
/// The page bytes per frame: large enough for efficient disk I/O, and within the frame limit.
const PAGES_BYTES: usize = 512 << 10;
/// Even the fastest level compresses pages of text and records to about a third.
const ZSTD_LEVEL: i32 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: PageSize = PageSize::DEFAULT;

    fn example(noise: bool) -> Vec<u8> {
        let numbers: Vec<_> = [3, 9].into_iter().filter_map(PageNumber::new).collect();
        let mut state = 1_u32;
        let images: Vec<u8> = (0..2 * SIZE.len())
            .map(|_| {
                state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                if noise { state.to_le_bytes()[3] } else { 7 }
            })
            .collect();
        pages(&numbers, &images)
    }

    #[test]
    fn pages_round_trip_and_compress() {
        let noise = example(true);
        let text = example(false);
        assert_eq!(noise.len(), PAGES_HEAD_BYTES + 2 * (4 + SIZE.len()));
        assert!(text.len() < 200, "{} bytes", text.len());
        for frame in [noise, text] {
            let pages = Pages::decode(&frame, SIZE).unwrap();
            let found: Vec<_> = pages
                .iter()
                .map(|(page, image)| (page, image.len()))
                .collect();
            assert_eq!(found, [(3, SIZE.len()), (9, SIZE.len())]);
        }
    }

    #[test]
    fn truncated_or_corrupt_pages_are_rejected() {
        for frame in [example(true), example(false)] {
            for length in (0..frame.len()).step_by(if frame.len() > 999 { 37 } else { 1 }) {
                assert!(Pages::decode(&frame[..length], SIZE).is_err(), "{length}");
            }
            // Skip the first byte, the tag, which the caller of `decode` checks.
            for bit in (8..frame.len() * 8).step_by(if frame.len() > 999 { 61 } else { 1 }) {
                let mut corrupted = frame.clone();
                corrupted[bit / 8] ^= 1 << (bit % 8);
                match Pages::decode(&corrupted, SIZE) {
                    Err(_) => {}
                    // Some bits of the zstd header do not affect the content.
                    Ok(pages) => {
                        let intact = Pages::decode(&frame, SIZE).unwrap();
                        assert_eq!(pages.content, intact.content, "bit {bit}");
                    }
                }
            }
        }
    }

    #[test]
    fn oversized_run_is_rejected_before_allocation() {
        let mut frame = example(false);
        frame[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(Pages::decode(&frame, SIZE).is_err());
        let mut hashes = vec![HASHES, 1, 0, 0, 0];
        hashes.resize(5 + (HASHES_MAX + 1) * HASH_BYTES, 0);
        assert!(ReceiverFrame::decode(&hashes).is_err());
    }

    #[test]
    fn replies_round_trip_and_reject_truncation() {
        let hashes = vec![PageHash(1), PageHash(u128::MAX)];
        for reply in [
            ReceiverFrame::Ready { kept: 7 },
            ReceiverFrame::Acknowledged(1 << 40),
            ReceiverFrame::Hashes { first: 5, hashes },
            ReceiverFrame::Result(Err("full".to_owned())),
        ] {
            let bytes = reply.encode();
            let read = ReceiverFrame::decode(&bytes).unwrap();
            assert_eq!(format!("{read:?}"), format!("{reply:?}"));
            for length in 0..bytes.len() {
                let cut = ReceiverFrame::decode(&bytes[..length]);
                let shorter =
                    matches!(&cut, Ok(ReceiverFrame::Hashes { hashes, .. }) if hashes.len() < 2);
                assert!(cut.is_err() || shorter, "{reply:?} cut to {length}");
            }
        }
        assert!(SenderFrame::decode(&Bytes::new()).is_err());
        assert!(SenderFrame::decode(&Bytes::from_static(&[END, 0])).is_err());
    }
}

//! Errors from decoding a [`Delta`](super::Delta).

use super::leb128::VarintError;

/// Why a byte string is not a valid delta.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum DeltaError {
    /// The delta was corrupted, or a faulty encoder produced it.
    #[error("corrupt delta at offset {offset}: {reason}")]
    Corrupt {
        /// The format rule that the delta violates.
        reason: Violation,
        /// The offset of the invalid field, in bytes from the start of the delta.
        offset: u64,
    },
    /// The magic number is wrong.
    #[error("not a delta: unknown magic number")]
    NotADelta,
    /// The input ends before the end of the delta.
    #[error("truncated delta")]
    Truncated,
    /// This build cannot read the delta's format version.
    #[error(
        "unsupported delta version {version}; take a backup with the version of Wallaby that \
         wrote it, and load that into a new cluster"
    )]
    Unsupported {
        /// The version in the header.
        version: u32,
    },
}

/// A violated rule of the [delta format](super::delta).
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Violation {
    /// The header or the page table does not match its CRC-32.
    #[error("header checksum mismatch")]
    HeaderChecksum,
    /// The payload or the metadata does not match its CRC-32.
    #[error("payload checksum mismatch")]
    PayloadChecksum,
    /// The input continues after the metadata.
    #[error("trailing bytes after the payload")]
    TrailingBytes,
    /// A reserved flag bit is set.
    #[error("unknown flags")]
    UnknownFlags,
    /// The base position is not zero although the base flag is clear.
    #[error("base position is set without the base flag")]
    BaseWithoutFlag,
    /// The cluster id is zero.
    #[error("cluster id is zero")]
    ZeroClusterId,
    /// The page size is not a power of two from 512 to 65536.
    #[error("invalid page size")]
    PageSize,
    /// The chunk number is zero or exceeds the chunk count.
    #[error("chunk number out of range")]
    ChunkNumber,
    /// A chunk other than the first has a nonzero `hash_before`.
    #[error("hash_before is set outside the first chunk")]
    MisplacedHashBefore,
    /// A chunk other than the last has a nonzero `hash_after`.
    #[error("hash_after is set outside the last chunk")]
    MisplacedHashAfter,
    /// The page table has no entries.
    #[error("empty page table")]
    NoPages,
    /// The rows section is invalid, or does not decompress to its stated length.
    #[error("invalid rows section")]
    Rows,
    /// The pages of a single-chunk delta, or of a chunk with patches, exceed
    /// [`IMAGE_BYTES_MAX`](super::delta::IMAGE_BYTES_MAX).
    #[error("too many pages for a single chunk")]
    TooManyPages,
    /// A page number is zero.
    #[error("page number is zero")]
    ZeroPageNumber,
    /// A page number exceeds the page count.
    #[error("page number exceeds the page count")]
    PageOutOfRange,
    /// The delta contains the lock-byte page.
    #[error("contains the lock-byte page")]
    LockBytePage,
    /// A page occurs more than once.
    #[error("duplicate page")]
    DuplicatePage,
    /// Page numbers do not ascend within a patch block, or within a chunk of a multi-chunk batch.
    #[error("pages are not in ascending order")]
    PageOrder,
    /// The encoding of an entry does not exist in the delta's format version.
    #[error("unknown page encoding")]
    UnknownEncoding,
    /// An entry covers more pages than its encoding allows.
    #[error("too many pages in one entry")]
    TooManyPagesInEntry,
    /// The reserved bytes of an entry are not zero.
    #[error("reserved bytes in the page table are not zero")]
    ReservedBytes,
    /// The length of an entry is out of range for its encoding.
    #[error("invalid page length")]
    PageLength,
    /// The entry lengths do not add up to the payload length.
    #[error("page lengths do not add up to the payload length")]
    PayloadLength,
    /// A compressed page is invalid or does not decompress to exactly one page.
    #[error("compressed page does not decompress to the page size")]
    Decompression,
    /// A chunk of a multi-chunk batch contains patches, and its version is below 4.
    #[error("patches in a multi-chunk batch")]
    PatchesInChunk,
    /// A patch block contains only page distances.
    #[error("empty patch block")]
    EmptyPatchBlock,
    /// A page distance in a patch block is malformed.
    #[error("invalid page distance: {0}")]
    Distance(#[from] VarintError),
    /// The patches cannot be applied to the supplied base pages.
    #[error("patches do not apply to the base pages")]
    PatchMismatch,
}

impl Violation {
    /// Returns the error for this violation at a byte offset of the delta.
    pub(super) const fn at(self, offset: usize) -> DeltaError {
        DeltaError::Corrupt {
            reason: self,
            offset: offset as u64,
        }
    }
}

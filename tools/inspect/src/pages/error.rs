//! Errors from reading and decoding database pages.

use std::io;
use std::path::PathBuf;

use wallaby_wal::{PageNumber, PageSize};

/// A page cannot be read from its file.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The database file ends before the end of the page.
    #[error("page {0} is beyond the end of the file")]
    BeyondEnd(PageNumber),
    /// The WAL was truncated after it had been scanned.
    #[error("the frame of page {0} no longer exists: the WAL was truncated")]
    WalTruncated(PageNumber),
    /// Reading the file at this path failed.
    #[error("cannot read {}: {}", .0.display(), .1)]
    Io(PathBuf, #[source] io::Error),
}

/// The 100-byte database header is invalid.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum HeaderError {
    /// Fewer than 100 bytes are available.
    #[error("the file is shorter than the 100-byte database header")]
    TooShort,
    /// The header string is missing.
    #[error("not a SQLite database: invalid header string")]
    InvalidMagic,
    /// The page size is not a power of two from 512 to 65536.
    #[error("invalid page size at offset 16")]
    InvalidPageSize,
    /// The reserved bytes leave fewer than 480 usable bytes per page.
    #[error("too many reserved bytes at offset 20")]
    TooManyReservedBytes,
}

/// Page 1 is unusable, so the structure of the database cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// Page 1 cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Page 1 does not start with a valid header.
    #[error(transparent)]
    Header(#[from] HeaderError),
    /// The header disagrees with the page source about the page size.
    #[error("page size mismatch: the database header specifies {found} bytes, expected {expected}")]
    PageSizeMismatch {
        /// The page size in the header.
        found: PageSize,
        /// The page size of the page source.
        expected: PageSize,
    },
}

/// A b-tree page is malformed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{kind} at offset {offset}")]
pub struct PageError {
    /// The violated rule.
    pub kind: PageErrorKind,
    /// The location in bytes from the start of the page.
    pub offset: usize,
}

/// The ways in which a b-tree page can be malformed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum PageErrorKind {
    /// The page ends within the page header.
    #[error("truncated page header")]
    TruncatedHeader,
    /// The first byte is not a b-tree page type.
    #[error("invalid b-tree page type")]
    InvalidPageType,
    /// The cell pointer array extends past the usable part of the page.
    #[error("cell pointer out of bounds")]
    PointerOutOfBounds,
    /// A cell pointer points into the page header or the cell pointer array.
    #[error("cell pointer into the page header")]
    PointerIntoHeader,
    /// A cell extends past the usable part of the page.
    #[error("cell out of bounds")]
    CellOutOfBounds,
    /// The cell content area overlaps the cell pointer array or starts past the end of the page.
    #[error("cell content area out of bounds")]
    ContentOutOfBounds,
    /// A freeblock starts before the end of the previous one.
    #[error("freeblock out of order")]
    FreeblockOutOfOrder,
    /// A freeblock header lies outside the page.
    #[error("freeblock out of bounds")]
    FreeblockOutOfBounds,
    /// A freeblock is smaller than 4 bytes or extends past the usable part of the page.
    #[error("invalid freeblock size")]
    InvalidFreeblockSize,
}

/// The overflow chain of a cell cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum PayloadError {
    /// The payload size, in bytes, exceeds the size of the database.
    #[error("payload size of {0} bytes exceeds the database size")]
    TooLarge(u64),
    /// The chain ends before the payload is complete.
    #[error("overflow chain is shorter than the payload")]
    ChainTooShort,
    /// The chain continues after the payload is complete, or has more pages than the database.
    #[error("overflow chain is too long")]
    ChainTooLong,
    /// An overflow page has no space for content.
    #[error("overflow page has no usable space")]
    EmptyOverflowPage,
    /// The chain refers to a page that does not exist or is already in use.
    #[error("cannot follow the overflow chain to page {0}")]
    InvalidOverflowPage(PageNumber),
    /// An overflow page cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// A record is malformed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum RecordError {
    /// The record header is truncated or inconsistent with its declared size.
    #[error("malformed record header")]
    MalformedHeader,
    /// A column has the reserved serial type 10 or 11.
    #[error("unknown serial type")]
    UnknownSerialType,
}

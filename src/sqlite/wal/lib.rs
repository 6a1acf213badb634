//! Binary formats: SQLite's WAL and WAL-index, and the delta that replicates page changes.
//!
//! [`mod@format`], [`index`] and [`delta`] each implement one layout and are the only place where
//! it is documented. The crate also defines the value types that all layers share: page numbers,
//! counts and sizes, hashes, and log positions.
//!
//! Invariants:
//! * All functions are pure: no files, sockets, clocks, randomness or `unsafe`.
//! * Parsing untrusted input never panics, and never allocates before the length is validated. The
//!   result is a validated type or an error that locates the problem.
//! * A [`Delta`] is always valid, because [`Delta::decode`] is the only way to build one from
//!   bytes.
//! * A delta never contains page 0 or the lock-byte page.
//!
//! This crate never writes to the database. [`Fence`] decides which deltas take effect, and the
//! `pages` crate decides when a frame may be written.
//!
//! The crate assumes a little-endian machine and WAL format version 3007000, the only version since
//! SQLite 3.7.0.

pub mod delta;
mod delta_error;
mod delta_pages;
mod delta_rows;
mod delta_writer;
mod departures;
mod fence;
pub mod format;
mod freelist;
mod hash;
pub mod index;
mod leb128;
mod page;
pub mod patch;
mod position;
mod settings;
mod version_vector;
mod walker;

pub use delta::{Chunk, Delta, DeltaHeader, Encoding, VERSION as DELTA_VERSION};
pub use delta_error::{DeltaError, Violation};
pub use delta_pages::{Stored, TableEntry};
pub use delta_writer::DeltaWriter;
pub use departures::Departures;
pub use fence::{Fence, FenceDecision, StagedChunks};
pub use format::{ByteOrder, Checksum, FrameHeader, Salts, WalError, WalHeader};
pub use freelist::{CorruptFreelist, Freelist};
pub use hash::{DatabaseHash, PageHash};
pub use index::IndexHeader;
pub use leb128::VarintError;
pub use page::{PageCount, PageNumber, PageSize, has_empty_schema};
pub use position::{ClusterId, CommitTime, Position};
pub use settings::{
    CatalogLocation, ClusterVersion, MountLease, RestoredFrom, SessionSecret, Settings,
    SettingsError,
};
pub use version_vector::VersionVector;
pub use walker::{End, Stop, Transaction, TransactionFrame, Transactions, Walker};

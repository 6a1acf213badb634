//! Page-level storage: the SQLite database file, its WAL and WAL-index, the checkpoint record and
//! the page hashes.
//!
//! The leader *captures* the pages that a transaction writes. Once the quorum has committed them,
//! every node *injects* those pages into its WAL. "Main file" means the database file, as
//! opposed to the WAL.
//!
//! * A [`Database`] is written by SQL and by injected changes, and is used by a single writer
//!   thread. Only the [`Publisher`] reaches it from another one, while the writer runs SQL.
//! * A transaction's frames reach the WAL only after its [`Gate`] releases it. Any failure after
//!   that point latches the database. Until then, only the write connection can see its pages.
//! * The hashes of an injected [`Change`] are verified before the change is visible to readers.
//! * Only frames covered by the durable [`CheckpointRecord`] are copied to the main file, so
//!   startup always finds exactly the recorded state.
//! * Startup takes a [`StartLock`] first. [`Redo`], [`Installation`] or [`create`] prepares the
//!   files under that lock before the [`Database`] is opened.
//!
//! This crate never decides whether a transaction is committed, and never reads the Raft log.
//!
//! It assumes Linux file locks, a little-endian machine, and that no other process writes to the
//! open database while bypassing SQLite.

mod backfill;
mod callback_panic;
mod capture;
mod checkpoint;
mod checkpoint_record;
mod commit;
mod corruption;
mod database;
mod directory;
mod disk_calls;
mod draft;
mod error;
mod ffi;
mod gate;
mod genesis;
mod hash_table;
mod heap;
mod idle_readers;
mod image;
mod info;
mod inject;
mod install;
mod load_file;
mod overlay;
mod page_check;
mod page_hashes;
mod page_order;
mod patched;
mod pending;
mod private_index;
mod published;
mod reading_processes;
mod redo;
mod salvage;
mod shim;
mod snapshot;
mod spill;
mod spooled_bytes;
mod start_lock;
mod submitted;
mod submitted_header;
mod sync_latency;
mod temporary_file;
mod tenant;
mod unreadable_schema;
mod vfs;
mod wal_index;
mod workspace;
mod workspace_file;

pub use callback_panic::{catch_callback_panic, resume_callback_panic};
pub use capture::{Captured, CapturedImages, FullReason};
pub use checkpoint::{Backfill, Checkpoint};
pub use checkpoint_record::{CheckpointRecord, FileStamp};
pub use corruption::{CorruptPage, PageLocation, RepairState};
pub use database::{Database, DatabaseOptions, assert_version};
pub use directory::Directory;
pub use disk_calls::{DiskCalls, DiskTarget, PendingCall, disk_call, disk_sync};
pub use draft::{Flusher, RecordDraft};
pub use error::{Error, OverlayError};
pub use ffi::use_global_allocator;
pub use gate::{CommitDecision, Gate, PendingDecision, SpaceError, Wait};
pub use genesis::{AutoVacuum, create, genesis_page, is_remnant};
pub use heap::{
    HeapAccount, HeapCharge, HeapLimitExemption, heap_bytes, heap_bytes_max, is_heap_pinned,
    limit_heap, page_hash_bytes,
};
pub use image::{DatabaseImage, open_image};
pub use info::{PRAGMAS_SHOWN, library_version, pragmas};
pub use inject::{Change, Pages};
pub use install::Installation;
pub use load_file::{LoadFile, header_page_count};
pub use overlay::Overlay;
pub use page_check::{CorruptionCallback, PageCheck, ScrubProgress, corruption_message};
pub use page_hashes::PageHashes;
pub use published::Published;
pub use reading_processes::reading_processes;
pub use redo::Redo;
pub use salvage::Salvage;
pub use snapshot::DatabaseSnapshot;
pub use spill::{SpillFile, SpillOptions, SpillUsage};
pub use spooled_bytes::SpooledBytes;
pub use start_lock::StartLock;
pub use submitted::{SubmitError, SubmittedPages};
pub use submitted_header::SubmittedHeaderError;
pub use sync_latency::SyncLatency;
pub use temporary_file::take_temporary_file_error;
pub use tenant::{ConnectionRole, EnteredTenant, Shortage, TemporarySpace, Tenant};
pub use unreadable_schema::with_any_schema;
pub use vfs::{
    NAME as VFS, check_transaction, enable_verification, fix_time, take_corruption, take_dropped,
    take_full_reason, wait_for_pending_commits,
};
pub use workspace_file::Publisher;

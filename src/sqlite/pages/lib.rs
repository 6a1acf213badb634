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
//! | Module | Responsibility |
//! |---|---|
//! | `database` | the open database, which ties the rest together |
//! | `capture` | collects the pages that the leader's SQL writes |
//! | `commit` | passes them to the gate, and publishes them when the quorum has decided |
//! | `inject` | appends the pages of a committed transaction to the WAL, on every node |
//! | `checkpoint` | copies the WAL to the main file, and records the log position of that state |
//! | `startup` | creates, recovers or replaces the files before the database opens |
//! | `read` | snapshots and other views of the published pages |
//! | `verification` | page hashes, and the detection of corrupt pages |
//! | `vfs` | the interface through which SQLite reaches the files |
//! | `disk`, `resources` | slow and hung disks; SQLite's heap and temporary files |
//!
//! This crate never decides whether a transaction is committed, and never reads the Raft log.
//!
//! It assumes Linux file locks, a little-endian machine, and that no other process writes to the
//! open database while bypassing SQLite.

mod capture;
mod checkpoint;
mod commit;
mod database;
mod disk;
mod error;
mod inject;
mod read;
mod resources;
mod startup;
mod verification;
mod vfs;

pub use capture::workspace_file::Publisher;
pub use capture::{Captured, CapturedImages};
pub use checkpoint::draft::{Flusher, RecordDraft};
pub use checkpoint::overlay::Overlay;
pub use checkpoint::record::{CheckpointRecord, FileStamp};
pub use checkpoint::{Backfill, Checkpoint};
pub use commit::gate::{CommitDecision, Gate, PendingDecision, Wait};
pub use commit::load_file::{LoadFile, header_page_count};
pub use commit::submitted::{SubmitError, SubmittedPages};
pub use commit::submitted_header::SubmittedHeaderError;
pub use database::{Database, DatabaseOptions, assert_version};
pub use disk::calls::{DiskCalls, DiskTarget, PendingCall, disk_call, disk_sync};
pub use disk::directory::Directory;
pub use disk::sync_latency::SyncLatency;
pub use error::{Error, FullReason, OverlayError, SpaceError};
pub use inject::{Change, Pages};
pub use read::image::{DatabaseImage, open_image};
pub use read::published::Published;
pub use read::reading_processes::reading_processes;
pub use read::snapshot::DatabaseSnapshot;
pub use resources::heap::{
    HeapAccount, HeapCharge, HeapLimitExemption, LargeCachePermit, heap_bytes, heap_bytes_max,
    is_heap_pinned, large_cache_bytes, limit_heap, page_hash_bytes, permit_large_cache,
};
pub use resources::spill::{SpillFile, SpillOptions, SpillUsage};
pub use resources::spooled_bytes::SpooledBytes;
pub use resources::tenant::{ConnectionRole, EnteredTenant, Shortage, TemporarySpace, Tenant};
pub use startup::genesis::{AutoVacuum, create, genesis_page, is_remnant};
pub use startup::install::{Installation, hashes_of};
pub use startup::redo::{Redo, RedoChange};
pub use startup::salvage::Salvage;
pub use startup::start_lock::StartLock;
pub use verification::corruption::{CorruptPage, PageLocation, RepairState};
pub use verification::page_check::{
    CorruptionCallback, PageCheck, ScrubProgress, corruption_message,
};
pub use verification::page_hashes::PageHashes;
pub use vfs::callback_panic::{catch_callback_panic, resume_callback_panic};
pub use vfs::ffi::use_global_allocator;
pub use vfs::info::{PRAGMAS_SHOWN, library_version, pragmas};
pub use vfs::temporary_file::take_temporary_file_error;
pub use vfs::unreadable_schema::with_any_schema;
pub use vfs::{
    NAME as VFS, check_transaction, enable_verification, fix_time, take_corruption, take_dropped,
    take_full_reason, wait_for_pending_commits,
};

//! The database file, its WAL and WAL-index, the checkpoint record and the page hashes: everything
//! that knows in which bytes SQLite keeps them.
//!
//! * A [`Database`] is open for writing, by SQL and by injected changes, and belongs to one thread.
//! * Nothing that a transaction wrote leaves memory before its [`Gate`] has released it; afterwards
//!   nothing may fail, or the process aborts.
//! * What an injected [`Change`] claims is checked before anybody can see it.
//! * Nothing reaches the main file on which the durable [`Record`] does not count: a start finds
//!   exactly the state that the record names.
//! * Before there is a [`Database`] there is a [`StartLock`]; [`Redo`], [`Installation`] or
//!   [`create`] puts the files in order under it.
//!
//! What it must never do: decide whether a transaction is committed, or read the log.
//!
//! Assumptions about the outside: Linux file locks, a little-endian machine, and that nobody writes
//! to the file past SQLite while it is open.

mod backfill;
mod capture;
mod checkpoint;
mod database;
mod draft;
mod error;
mod facts;
mod ffi;
mod genesis;
mod hash_table;
mod heap;
mod image;
mod inject;
mod install;
mod overlay;
mod page_check;
mod page_hashes;
mod page_order;
mod patched;
mod published;
mod reading_processes;
mod record;
mod redo;
mod shim;
mod start_lock;
mod vfs;
mod wal_index;

pub use capture::{Captured, FullReason};
pub use checkpoint::{Backfill, Checkpoint};
pub use database::{Database, DatabaseOptions, assert_version};
pub use draft::{Flusher, RecordDraft};
pub use error::Error;
pub use facts::{PRAGMAS_SHOWN, library_version};
pub use genesis::{AutoVacuum, create, genesis_page, is_remnant};
pub use heap::{Exempt, limit_heap};
pub use image::Image;
pub use inject::{Change, Pages};
pub use install::Installation;
pub use overlay::Overlay;
pub use page_check::{Damage, Notice, Outlook, PageCheck, PagePlace, Scrubbed, damaged_text};
pub use page_hashes::PageHashes;
pub use published::Published;
pub use reading_processes::reading_processes;
pub use record::{Record, Stamp};
pub use redo::Redo;
pub use shim::{CommitVerdict, Gate};
pub use start_lock::StartLock;
pub use vfs::{NAME as VFS, take_damage, take_refusal, trust_only};

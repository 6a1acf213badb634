//! The state of a database's three files, and the events that the FUSE threads send to its engine.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

use fuser::{INodeNo, Notifier, ReplyEmpty, ReplyWrite};
use parking_lot::Mutex;

use crate::cache::Cache;
use crate::locks::{LockHolder, LockTable};
use crate::transaction::{Changes, Transaction};
use crate::wal_index::WalIndex;
use crate::warnings::Warnings;

// The inodes of the first database, which also stand for the kinds of file. See `Files::inode`.
pub(crate) const MAIN: INodeNo = INodeNo(2);
pub(crate) const WAL: INodeNo = INodeNo(3);
pub(crate) const SHM: INodeNo = INodeNo(4);
pub(crate) const FILES: [INodeNo; 3] = [MAIN, WAL, SHM];

/// What the FUSE threads need to serve reads, read locks and spills without the engine.
pub(crate) struct Files {
    /// The position of the database among those of the mount.
    position: usize,
    /// The handle for updating the kernel's cache. It is set before the first FUSE request is
    /// served, so the kernel has cached nothing while it is empty.
    pub(crate) kernel: OnceLock<Notifier>,
    pub(crate) cache: Cache,
    pub(crate) index: Mutex<WalIndex>,
    /// The open write transaction, which only the engine begins and ends. This mutex is locked
    /// before `index` and `locks`.
    pub(crate) transaction: Mutex<Option<Transaction>>,
    pub(crate) locks: Mutex<LockTable>,
    pub(crate) warnings: Warnings,
    /// The number of the engine's heartbeats, which stops growing if the engine is blocked.
    pub(crate) heartbeats: AtomicU64,
}

impl Files {
    pub(crate) fn new(cache: Cache, position: usize) -> Self {
        Self {
            position,
            kernel: OnceLock::new(),
            cache,
            index: Mutex::new(WalIndex::new()),
            transaction: Mutex::default(),
            locks: Mutex::default(),
            warnings: Warnings::in_current_span(),
            heartbeats: AtomicU64::new(0),
        }
    }

    /// The kernel's number for one of the [`FILES`] of this database.
    pub(crate) const fn inode(&self, file: INodeNo) -> INodeNo {
        INodeNo(file.0 + (self.position * FILES.len()) as u64)
    }
}

/// Work for the engine. A program waits for each reply, which bounds the number of events.
pub(crate) enum Event {
    /// A program wants SQLite's write lock.
    Begin(BeginRequest),
    /// The program with the write lock has reached its commit point.
    Commit(CommitRequest),
    /// The program with the write lock has released it, or has exited.
    End(LockHolder, ReplyEmpty),
    /// A program wants the checkpoint lock, and may copy the main file next.
    Checkpoint(ReplyEmpty),
    /// The last reader of a long WAL is releasing its lock, so a checkpoint can complete.
    ReadersLeft(ReplyEmpty),
    /// A page in the cache is corrupt.
    Corruption,
    /// A write to this inode was rejected, but the kernel has cached its bytes.
    Overwritten(INodeNo),
    /// The directory has been mounted, so programs can open the files.
    Mounted,
    /// The kernel has ended the FUSE session.
    Unmounted,
    /// The process is about to exit.
    Stop,
}

pub(crate) struct BeginRequest {
    pub(crate) holder: LockHolder,
    pub(crate) pid: u32,
    pub(crate) reply: ReplyEmpty,
}

pub(crate) struct CommitRequest {
    pub(crate) changes: Changes,
    pub(crate) pid: u32,
    /// The size in bytes of the program's write call, which blocks until the commit is decided.
    pub(crate) length: u32,
    pub(crate) reply: ReplyWrite,
}

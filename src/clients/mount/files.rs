//! The state of a database's three files, and the events that the FUSE threads send to its engine.

pub(crate) mod cache;
pub(crate) mod locks;
pub(crate) mod read_access;
pub(crate) mod transaction;
pub(crate) mod wal_index;

use std::sync::OnceLock;
use std::time::Instant;

use fuser::{FileHandle, FopenFlags, INodeNo, Notifier, ReplyEmpty, ReplyOpen, ReplyWrite};
use parking_lot::Mutex;

use crate::files::cache::{Cache, CacheError, Location};
use crate::files::locks::{LockHolder, LockTable};
use crate::files::read_access::ReadAccess;
use crate::files::transaction::{Changes, Transaction};
use crate::files::wal_index::WalIndex;
use crate::fuse::pins::{Pins, View};
use crate::fuse::programs::Programs;
use crate::fuse::warnings::Warnings;
use crate::vitals::{Vitals, WriteRight};

/// One of the three files of a database.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum FileKind {
    Main,
    Wal,
    Shm,
}

impl FileKind {
    pub(crate) const ALL: [Self; 3] = [Self::Main, Self::Wal, Self::Shm];

    /// What SQLite appends to the name of the database.
    pub(crate) const fn suffix(self) -> &'static str {
        match self {
            Self::Main => "",
            Self::Wal => "-wal",
            Self::Shm => "-shm",
        }
    }
}

/// What the FUSE threads need to serve reads, read locks and spills without the engine. The mutexes
/// are locked in the order of the fields.
pub(crate) struct Files {
    /// For each [`FileKind`], the handle for updating the kernel's cache. It is set before the
    /// first FUSE request is served, so the kernel has cached nothing while it is empty.
    pub(crate) kernel: [OnceLock<(Notifier, INodeNo)>; 3],
    pub(crate) cache: Cache,
    /// The open write transaction, which only the engine begins and ends.
    pub(crate) transaction: Mutex<Option<Transaction>>,
    pub(crate) locks: Mutex<LockTable>,
    pub(crate) pins: Mutex<Pins>,
    pub(crate) programs: Mutex<Programs>,
    pub(crate) index: Mutex<WalIndex>,
    /// Only the engine changes it.
    pub(crate) read_access: Mutex<ReadAccess>,
    pub(crate) warnings: Warnings,
    pub(crate) vitals: Vitals,
}

impl Files {
    pub(crate) fn new(cache: Cache, right: WriteRight, access: ReadAccess) -> Self {
        Self {
            kernel: Default::default(),
            cache,
            transaction: Mutex::default(),
            locks: Mutex::default(),
            pins: Mutex::default(),
            programs: Mutex::default(),
            index: Mutex::new(WalIndex::new()),
            read_access: Mutex::new(access),
            warnings: Warnings::in_current_span(),
            vitals: Vitals::new(right),
        }
    }

    pub(crate) fn read_access(&self) -> ReadAccess {
        *self.read_access.lock()
    }

    /// Logs an error of the cache, and tells the supervisor.
    pub(crate) fn report(&self, pid: Option<u32>, error: &CacheError) {
        self.warnings.warn(pid, error);
        self.vitals.record_cache_error(error);
    }

    /// Logs why a program cannot use the files, and tells the supervisor.
    pub(crate) fn report_misuse(&self, pid: u32, cause: &dyn std::fmt::Display) {
        self.warnings
            .warn(Some(pid), format!("file operation rejected: {cause}"));
        self.vitals.record_misuse(cause);
    }

    /// Completes the opening of a pinned handle, once no more frames can be backfilled.
    pub(crate) fn open_pinned(&self, handle: u64, reply: ReplyOpen) {
        // A direct open empties the kernel's cache, so that the mount sees a use of `sendfile`.
        let flags = if self.pins.lock().bypass_cache(handle) {
            FopenFlags::FOPEN_DIRECT_IO
        } else {
            FopenFlags::FOPEN_KEEP_CACHE
        };
        reply.opened(FileHandle(handle), flags);
    }

    /// Reads the main file for a handle, or returns `None` if its pin was revoked. Only a read that
    /// `is_direct` gets pages from the WAL, because all programs share the kernel's cache.
    pub(crate) fn read_main(
        &self,
        handle: u64,
        (offset, length): (u64, u32),
        is_direct: bool,
    ) -> Option<Result<Vec<u8>, CacheError>> {
        loop {
            let view = self.pins.lock().view(handle);
            let frames = match view {
                Some(View::Revoked) => return None,
                Some(View::Frames(frames)) if is_direct => frames,
                _ => 0,
            };
            let read = self.cache.read_main(offset, length, |page| {
                let frame = (frames > 0).then(|| self.index.lock().find(page, &(1..=frames)));
                frame.flatten().map_or(Location::Main, Location::Frame)
            });
            // Otherwise the WAL has restarted, and its frames may have been overwritten.
            if self.pins.lock().view(handle) == view {
                return Some(read);
            }
        }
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
    /// A program waits until as much of the WAL as possible is in the main file.
    Checkpoint(CheckpointRequest),
    /// The last reader of a long WAL is releasing its lock, so a checkpoint can complete.
    ReadersLeft(ReplyEmpty),
    /// A page in the cache is corrupt.
    Corruption,
    /// A write to this file was rejected, but the kernel has cached its bytes.
    Overwritten(FileKind),
    /// The process is about to exit.
    Stop,
}

pub(crate) enum CheckpointRequest {
    /// The program wants the checkpoint lock.
    Lock(ReplyEmpty),
    /// The program is opening this pinned handle, and waits for older readers until this time.
    Open(u64, Instant, ReplyOpen),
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

//! How the three files of a database behave for programs.
//!
//! | File | Kernel cache | Writable | A plain copy gets |
//! |---|---|---|---|
//! | main | invalidated page by page | no | one commit; see [`crate::fuse::pins`] |
//! | `-wal` | none | by the holder of the write lock | zeros, which SQLite ignores |
//! | `-shm` | updated by the engine | through shared memory | an index that SQLite rebuilds |

use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use fuser::{
    Errno, FileHandle, FopenFlags, OpenAccMode, OpenFlags, ReplyEmpty, ReplyOpen, ReplyWrite,
    Request,
};
use tokio::sync::mpsc::UnboundedSender;

use crate::files::cache::CacheError;
use crate::files::locks::{
    CHECKPOINT, CONNECTED, LockHolder, READERS, RECOVER, WAL_READERS, WRITE,
};
use crate::files::read_access::ReadAccess;
use crate::files::transaction::{Transaction, WriteError};
use crate::files::wal_index::FILE_BYTES;
use crate::files::{BeginRequest, CheckpointRequest, CommitRequest, Event, FileKind, Files};
use crate::fuse::programs::{PENDING, Progress, SHARED};
use wallaby_platform::processes::process_of;
use wallaby_platform::{UNLOCK, WRITE_LOCK};
use wallaby_wal::format::WAL_HEADER_BYTES;

/// A database whose first copy is complete.
#[derive(Clone)]
pub(crate) struct MountedDatabase {
    pub(crate) name: String,
    pub(crate) files: Arc<Files>,
    pub(crate) events: UnboundedSender<Event>,
}

impl MountedDatabase {
    /// Sends an event to the database's engine. If the engine has stopped, the reply in the event
    /// is dropped, which gives the program an I/O error.
    pub(crate) fn send(&self, event: Event) {
        drop(self.events.send(event));
    }

    /// The size of a file, and when it has changed. Only the main file ever appears to change.
    pub(crate) fn size_and_time(&self, kind: FileKind) -> (u64, Option<SystemTime>) {
        let cache = &self.files.cache;
        match kind {
            FileKind::Main => {
                let written_at = cache
                    .wal
                    .metadata()
                    .and_then(|metadata| metadata.modified());
                (cache.main_bytes(), written_at.ok())
            }
            // SQLite would ignore an empty WAL, and otherwise takes its length from the WAL-index.
            FileKind::Wal => (WAL_HEADER_BYTES as u64, None),
            FileKind::Shm => (FILE_BYTES, None),
        }
    }

    pub(crate) fn open(
        &self,
        request: &Request,
        kind: FileKind,
        mode: OpenFlags,
        handle: u64,
        reply: ReplyOpen,
    ) {
        let flags = match (kind, mode.acc_mode()) {
            (FileKind::Main, OpenAccMode::O_RDONLY) if self.pin(request, mode, handle) => {
                if matches!(self.files.read_access(), ReadAccess::Rejected) {
                    self.files.warnings.warn(Some(request.pid()), OLD_COPY);
                }
                if self.files.pins.lock().is_in_main_file(handle) {
                    return self.files.open_pinned(handle, reply);
                }
                let mut deadline = Instant::now();
                if !wallaby_platform::are_sqlite_flags(mode.0) {
                    deadline += READERS_TIMEOUT;
                }
                let request = CheckpointRequest::Open(handle, deadline, reply);
                return self.send(Event::Checkpoint(request));
            }
            // A program that opens the main file only for writing is not SQLite. It bypasses the
            // kernel's cache, so that readers never see its rejected writes.
            (FileKind::Main, OpenAccMode::O_WRONLY) | (FileKind::Wal, _) => {
                FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH
            }
            // Closing the `-shm` file must cause a flush, from which the mount learns that the
            // process has lost its locks. A program that archives its own directory keeps them.
            (FileKind::Shm, OpenAccMode::O_RDWR) => FopenFlags::FOPEN_KEEP_CACHE,
            _ => FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_NOFLUSH,
        };
        reply.opened(FileHandle(handle), flags);
    }

    /// Pins a read-only handle, unless it is a further connection of a process that runs SQLite.
    fn pin(&self, request: &Request, mode: OpenFlags, handle: u64) -> bool {
        let process = process_of(request.pid());
        let may_be_sqlite = wallaby_platform::are_sqlite_flags(mode.0);
        let mut pins = self.files.pins.lock();
        let uses_sqlite = self.files.programs.lock().contains(process);
        let is_sqlite = may_be_sqlite && process != 0 && uses_sqlite;
        if !is_sqlite {
            pins.pin(handle, (process, request.pid()), may_be_sqlite, uses_sqlite);
        }
        !is_sqlite
    }

    /// Grants shared locks on the main file. An exclusive one would let SQLite delete the WAL.
    pub(crate) fn lock_main(&self, request: BeginRequest, bytes: &RangeInclusive<u64>, kind: i32) {
        let BeginRequest { holder, pid, reply } = request;
        let Files {
            pins,
            programs,
            warnings,
            ..
        } = &*self.files;
        // SQLite 3.40 locks the pending byte whenever a connection closes, and only then notices
        // that the process has others. That lock permits nothing, so it need not be denied.
        if kind == WRITE_LOCK && *bytes != PENDING {
            let process = process_of(pid);
            let has_wal_open = programs.lock().is_connected(process);
            warnings.exclusive_lock_denied(holder.owner, pid, has_wal_open);
            if !has_wal_open {
                self.files.vitals.record_denial();
            }
            return reply.error(Errno::EAGAIN);
        } else if kind == UNLOCK && bytes.contains(SHARED.start()) {
            programs.lock().unlock(|other| other.owner == holder.owner);
        } else if *bytes == SHARED {
            let process = process_of(pid);
            programs.lock().lock(holder, process);
            pins.lock().release_for_sqlite(holder.handle, process);
        }
        reply.ok();
    }

    pub(crate) fn fail(&self, request: &Request, error: &CacheError) -> Errno {
        self.files.report(Some(request.pid()), error);
        match error {
            CacheError::Io(error) if error.kind() != ErrorKind::StorageFull => Errno::EIO,
            CacheError::Io(_) | CacheError::WalFull => Errno::ENOSPC,
            _ => {
                self.send(Event::Corruption);
                Errno::EIO
            }
        }
    }

    pub(crate) fn write_wal(
        &self,
        request: &Request,
        offset: u64,
        bytes: &[u8],
        reply: ReplyWrite,
    ) {
        let mut transaction = self.files.transaction.lock();
        let pid = request.pid();
        let open = transaction.as_mut().ok_or(WriteError::Unlocked);
        match open.and_then(|transaction| transaction.write(&self.files.cache, offset, bytes)) {
            Ok(None) => reply.written(length(bytes)),
            // The event is sent while the transaction's mutex is held, so that no later transaction
            // can begin first.
            Ok(Some(changes)) => self.send(Event::Commit(CommitRequest {
                changes,
                pid,
                length: length(bytes),
                reply,
            })),
            Err(WriteError::Cache(error)) => reply.error(self.fail(request, &error)),
            Err(error) => {
                self.files.report_misuse(pid, &error);
                reply.error(Errno::EIO);
            }
        }
    }

    pub(crate) fn lock_shm(
        &self,
        request: BeginRequest,
        bytes: RangeInclusive<u64>,
        is_exclusive: bool,
    ) {
        let holder = request.holder;
        let locks = &self.files.locks;
        let is_connecting = *bytes.start() == CONNECTED;
        let access = self.files.read_access();
        let is_granted = match (*bytes.start(), is_exclusive) {
            // A writer always holds a read lock. Any other process that asks for the write lock is
            // a reader that saw a torn header, and retries when it is denied.
            (WRITE, true) if locks.lock().holds(holder.owner, &READERS) => {
                return self.send(Event::Begin(request));
            }
            (CHECKPOINT, true) => {
                return self.send(Event::Checkpoint(CheckpointRequest::Lock(request.reply)));
            }
            // A restart stores new headers, which would end a suspension of reads.
            (_, true) if bytes == WAL_READERS => access.is_allowed() && self.restart_wal(holder),
            (RECOVER, false) if matches!(access, ReadAccess::Rejected) => false,
            // A reader that cannot write to shared memory would report the headers as corrupt.
            (WRITE, false) if access.is_suspended() => false,
            (byte, false) if READERS.contains(&byte) && !self.may_read(access, holder) => false,
            (byte, _) if byte != *bytes.end() || !(WRITE..=CONNECTED).contains(&byte) => false,
            // Other exclusive locks would let a program recover or delete the WAL-index, which the
            // mount maintains.
            (byte, true) if !READERS.contains(&byte) => false,
            _ => locks.lock().lock(holder, bytes, is_exclusive),
        };
        if is_granted && is_connecting {
            let process = process_of(request.pid);
            self.files
                .programs
                .lock()
                .advance(process, Progress::Connected);
            self.files.vitals.record_open(process);
        }
        if is_granted {
            request.reply.ok();
        } else {
            request.reply.error(Errno::EAGAIN);
        }
    }

    /// A writer is exempt, because it moves to another read lock when it appends its first frame.
    fn may_read(&self, access: ReadAccess, holder: LockHolder) -> bool {
        let is_own = |transaction: &Transaction| transaction.holder.owner == holder.owner;
        access.is_allowed() || self.files.transaction.lock().as_ref().is_some_and(is_own)
    }

    fn restart_wal(&self, holder: LockHolder) -> bool {
        let mut transaction = self.files.transaction.lock();
        let mut locks = self.files.locks.lock();
        let own = transaction
            .as_mut()
            .filter(|transaction| transaction.holder == holder);
        let Some(own) = own.filter(|transaction| {
            transaction.may_restart() && locks.lock(holder, WAL_READERS, true)
        }) else {
            return false;
        };
        own.restart();
        self.files.pins.lock().restart();
        locks.published_frames = 0;
        true
    }

    pub(crate) fn unlock_shm(&self, reply: ReplyEmpty, matches: impl Fn(LockHolder, u64) -> bool) {
        let writer = self
            .files
            .transaction
            .lock()
            .as_ref()
            .map(|transaction| transaction.holder);
        let mut locks = self.files.locks.lock();
        locks.unlock(&matches);
        let was_awaited = !locks.has_readers() && std::mem::take(&mut locks.awaits_readers);
        drop(locks);
        match writer.filter(|holder| matches(*holder, WRITE)) {
            Some(writer) => self.send(Event::End(writer, reply)),
            None if was_awaited => self.send(Event::ReadersLeft(reply)),
            None => reply.ok(),
        }
    }
}

pub(crate) fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("the kernel's lengths have 32 bits")
}

const OLD_COPY: &str = "a copy of the file that is made now may lack the latest commits";
/// How long a copy waits for older readers and sightings, before it bypasses the kernel's cache.
const READERS_TIMEOUT: Duration = Duration::from_millis(500);

//! Serves the kernel's requests for a directory with three fixed files per database.
//!
//! | File | Kernel cache | Writable |
//! |---|---|---|
//! | `NAME.db` | invalidated page by page | no |
//! | `NAME.db-wal` | none | by the holder of the write lock |
//! | `NAME.db-shm` | updated by the engine | through shared memory |

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, InitFlags, KernelConfig, LockOwner, OpenAccMode, OpenFlags, Owner, RenameFlags,
    ReplyAttr, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLock, ReplyOpen,
    ReplyStatfs, ReplyWrite, Request, TimeOrNow, WriteFlags,
};
use tokio::sync::mpsc::UnboundedSender;

use crate::cache::CacheError;
use crate::files::{BeginRequest, CommitRequest, Event, FILES, Files, MAIN, SHM, WAL};
use crate::locks::{CHECKPOINT, CONNECTED, LockHolder, READERS, WAL_READERS, WRITE};
use crate::mount_point::Access;
use crate::transaction::WriteError;
use crate::wal_index::FILE_BYTES;
use crate::warnings::Warnings;
use platform::{READ_LOCK, UNLOCK, WRITE_LOCK};
use wal::format::WAL_HEADER_BYTES;

pub(crate) struct DatabaseDirectory {
    pub(crate) databases: Vec<MountedDatabase>,
    pub(crate) warnings: Warnings,
    /// The number of files that have been opened.
    pub(crate) handles: AtomicU64,
}

impl DatabaseDirectory {
    /// Every file as its database and its kind, in the order of the inodes.
    fn entries(&self) -> impl Iterator<Item = (&MountedDatabase, INodeNo)> {
        self.databases
            .iter()
            .flat_map(|database| FILES.map(|file| (database, file)))
    }

    /// The database and the kind of a file. The first database serves the directory itself.
    fn find(&self, ino: INodeNo) -> (&MountedDatabase, INodeNo) {
        let found = self
            .entries()
            .find(|(database, file)| database.files.inode(*file) == ino);
        found.unwrap_or((&self.databases[0], INodeNo::ROOT))
    }

    fn reject(&self, request: &Request, action: &str, name: &OsStr) -> Errno {
        let message = format!(
            "file operation rejected: cannot {action} {name:?}, because a mount has only the files \
             of its -database; link to a database from a directory for the other files, and \
             replace it with `wallaby import`"
        );
        self.warnings.warn(Some(request.pid()), message);
        Errno::EPERM
    }
}

/// A database whose first copy is complete. Its methods take one of [`FILES`] as the inode.
#[derive(Clone)]
pub(crate) struct MountedDatabase {
    pub(crate) name: String,
    pub(crate) files: Arc<Files>,
    pub(crate) events: UnboundedSender<Event>,
    pub(crate) access: Access,
}

impl MountedDatabase {
    /// Sends an event to the database's engine. If the engine has stopped, the reply in the event
    /// is dropped, which gives the program an I/O error.
    pub(crate) fn send(&self, event: Event) {
        drop(self.events.send(event));
    }

    /// The attributes of a file, and how long the kernel may cache them.
    fn attributes(&self, ino: INodeNo) -> (Duration, FileAttr) {
        let cache = &self.files.cache;
        let stored = if ino == WAL { &cache.wal } else { &cache.main };
        let stored = stored.metadata().ok();
        let time = stored
            .as_ref()
            .and_then(|metadata| metadata.modified().ok());
        let time = time.unwrap_or(UNIX_EPOCH);
        let size = match ino {
            MAIN => cache.main_bytes(),
            // The WAL never appears empty, because SQLite would ignore it.
            WAL => stored
                .map_or(0, |metadata| metadata.len())
                .max(WAL_HEADER_BYTES as u64),
            SHM => FILE_BYTES,
            _ => 0,
        };
        let (kind, perm) = match ino {
            INodeNo::ROOT => (FileType::Directory, self.access.mode),
            _ => (FileType::RegularFile, self.access.mode & 0o666),
        };
        let attributes = FileAttr {
            ino: self.files.inode(ino),
            size,
            blocks: if ino == SHM { 0 } else { size.div_ceil(512) },
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            kind,
            perm,
            nlink: 1,
            uid: self.access.user,
            gid: self.access.group,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        (
            if ino == WAL {
                Duration::ZERO
            } else {
                CACHE_TIME
            },
            attributes,
        )
    }

    fn file_name(&self, ino: INodeNo) -> String {
        match ino {
            WAL => format!("{}.db-wal", self.name),
            SHM => format!("{}.db-shm", self.name),
            _ => format!("{}.db", self.name),
        }
    }

    fn fail(&self, request: &Request, error: &CacheError) -> Errno {
        self.files.warnings.warn(Some(request.pid()), error);
        match error {
            CacheError::Io(error) if error.kind() != ErrorKind::StorageFull => Errno::EIO,
            CacheError::Io(_) | CacheError::WalFull => Errno::ENOSPC,
            _ => {
                self.send(Event::Corruption);
                Errno::EIO
            }
        }
    }

    fn write_wal(&self, request: &Request, offset: u64, bytes: &[u8], reply: ReplyWrite) {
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
                let message = format!("file operation rejected: {error}");
                self.files.warnings.warn(Some(pid), message);
                reply.error(Errno::EIO);
            }
        }
    }

    fn lock_shm(&self, request: BeginRequest, bytes: RangeInclusive<u64>, is_exclusive: bool) {
        let holder = request.holder;
        let locks = &self.files.locks;
        let is_granted = match (*bytes.start(), is_exclusive) {
            // A writer always holds a read lock. Any other process that asks for the write lock is
            // a reader that saw a torn header, and retries when it is denied.
            (WRITE, true) if locks.lock().holds(holder.owner, &READERS) => {
                return self.send(Event::Begin(request));
            }
            (CHECKPOINT, true) => return self.send(Event::Checkpoint(request.reply)),
            (_, true) if bytes == WAL_READERS => self.restart_wal(holder),
            (byte, _) if byte != *bytes.end() || !(WRITE..=CONNECTED).contains(&byte) => false,
            // Other exclusive locks would let a program recover or delete the WAL-index, which the
            // mount maintains.
            (byte, true) if !READERS.contains(&byte) => false,
            _ => locks.lock().lock(holder, bytes, is_exclusive),
        };
        if is_granted {
            request.reply.ok();
        } else {
            request.reply.error(Errno::EAGAIN);
        }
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
        locks.published_frames = 0;
        true
    }

    fn unlock_shm(&self, reply: ReplyEmpty, matches: impl Fn(LockHolder, u64) -> bool) {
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

/// `fsync` is not implemented, which makes the kernel treat every later call as done.
impl Filesystem for DatabaseDirectory {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let needed = InitFlags::FUSE_POSIX_LOCKS | EXPLICIT_INVAL_DATA;
        let added = config.add_capabilities(needed);
        added.map_err(|_| io::Error::other("the mount needs Linux 5.2 or later"))
    }

    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let mut entries = self.entries();
        let Some((database, ino)) =
            entries.find(|(database, file)| name == &*database.file_name(*file))
        else {
            return reply.error(Errno::ENOENT);
        };
        let (_, attributes) = database.attributes(ino);
        // The kernel must not cache these attributes, because the engine cannot invalidate the size
        // of a file that the kernel does not know yet.
        reply.entry_with_ttls(&Duration::ZERO, &CACHE_TIME, &attributes, Generation(0));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let (database, ino) = self.find(ino);
        let (time, attributes) = database.attributes(ino);
        reply.attr(&time, &attributes);
    }

    /// Accepts harmless changes of attributes without applying them. SQLite calls `fchown` as root,
    /// and truncates the WAL to limit its size.
    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        user: Option<u32>,
        group: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let (database, ino) = self.find(ino);
        if size.is_some() && ino != WAL {
            return reply.error(self.reject(request, "truncate", database.file_name(ino).as_ref()));
        }
        let (_, now) = database.attributes(ino);
        let wanted = [
            (mode.map(|mode| mode & 0o777), now.perm.into()),
            (user, now.uid),
            (group, now.gid),
        ];
        // Many programs set a file's mode. Ignoring that is harmless unless other users have access
        // to the mount.
        if database.access.allows_others
            && wanted
                .iter()
                .any(|(new, old)| new.is_some_and(|new| new != *old))
        {
            self.warnings.warn(Some(request.pid()), FIXED_ACCESS);
            return reply.error(Errno::EPERM);
        }
        reply.attr(&Duration::ZERO, &now);
    }

    /// Rejects the creation of any file. The kernel also calls `mknod` for regular files, because
    /// `create` is not implemented.
    fn mknod(
        &self,
        request: &Request,
        _: INodeNo,
        name: &OsStr,
        _: u32,
        _: u32,
        _: u32,
        _: Owner,
        reply: ReplyEntry,
    ) {
        reply.error(self.reject(request, "create", name));
    }

    fn mkdir(
        &self,
        request: &Request,
        _: INodeNo,
        name: &OsStr,
        _: u32,
        _: u32,
        _: Owner,
        reply: ReplyEntry,
    ) {
        reply.error(self.reject(request, "create", name));
    }

    fn unlink(&self, request: &Request, _: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply.error(self.reject(request, "delete", name));
    }

    fn rename(
        &self,
        request: &Request,
        _: INodeNo,
        name: &OsStr,
        _: INodeNo,
        _: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        reply.error(self.reject(request, "rename", name));
    }

    fn readdir(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        for (database, file) in self.entries() {
            let ino = database.files.inode(file);
            let name = database.file_name(file);
            if ino.0 > offset && reply.add(ino, ino.0, FileType::RegularFile, name) {
                break;
            }
        }
        reply.ok();
    }

    /// Reports the space on the cache's disk, because some programs do not start on a disk that
    /// seems full.
    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let Ok(disk) = rustix::fs::fstatvfs(&self.databases[0].files.cache.main) else {
            return reply.error(Errno::EIO);
        };
        let block = u32::try_from(disk.f_frsize).unwrap_or(u32::MAX);
        reply.statfs(
            disk.f_blocks,
            disk.f_bfree,
            disk.f_bavail,
            0,
            0,
            block,
            255,
            block,
        );
    }

    fn open(&self, _: &Request, ino: INodeNo, mode: OpenFlags, _: bool, reply: ReplyOpen) {
        let (_, ino) = self.find(ino);
        let flags = match ino {
            // A program that opens the main file only for writing is not SQLite. It bypasses the
            // kernel's cache, so that readers never see its rejected writes.
            MAIN if mode.acc_mode() == OpenAccMode::O_WRONLY => FopenFlags::FOPEN_DIRECT_IO,
            MAIN => FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_NOFLUSH,
            WAL => FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH,
            // Closing the `-shm` file must cause a flush, from which the mount learns that the
            // process has lost its locks.
            _ => FopenFlags::FOPEN_KEEP_CACHE,
        };
        let handle = self.handles.fetch_add(1, Ordering::Relaxed) + 1;
        reply.opened(FileHandle(handle), flags);
    }

    fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let (database, ino) = self.find(ino);
        let files = &database.files;
        if let Some(transaction) = &mut *files.transaction.lock() {
            transaction.is_busy |= transaction.pid == request.pid();
        }
        let read = match ino {
            MAIN => files.cache.read_main(offset, size),
            WAL => files.cache.read_wal(offset, size),
            _ => Ok(files.index.lock().read(shm_offset(offset), size as usize)),
        };
        match read {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(database.fail(request, &error)),
        }
    }

    fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: &[u8],
        flags: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let (database, ino) = self.find(ino);
        match ino {
            WAL => database.write_wal(request, offset, bytes, reply),
            SHM if flags.contains(WriteFlags::FUSE_WRITE_CACHE) => {
                // A write-back is ignored until the transaction has changed the shared memory,
                // because it can only contain an older state.
                let transaction = database.files.transaction.lock();
                if transaction.as_ref().is_some_and(|transaction| {
                    transaction.has_restarted || !transaction.pages.is_empty()
                }) {
                    database
                        .files
                        .index
                        .lock()
                        .write_back(shm_offset(offset), bytes);
                }
                reply.written(length(bytes));
            }
            _ => {
                // The event is sent before the reply, so that the engine removes the rejected bytes
                // from the kernel's cache before the program's next transaction.
                database.send(Event::Overwritten(database.files.inode(ino)));
                reply.error(self.reject(request, "overwrite", database.file_name(ino).as_ref()));
            }
        }
    }

    fn flush(&self, _: &Request, ino: INodeNo, _: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        let (database, ino) = self.find(ino);
        database.unlock_shm(reply, |holder, _| ino == SHM && holder.owner == owner.0);
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let (database, ino) = self.find(ino);
        if ino == WAL {
            database.files.warnings.note_wal_closed();
        }
        database.unlock_shm(reply, |holder, _| holder.handle == handle.0);
    }

    /// Reports a read lock on the `-shm` file. The mount thus appears as another connection, so no
    /// program recovers or deletes the WAL.
    fn getlk(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        _: LockOwner,
        start: u64,
        end: u64,
        _: i32,
        _: u32,
        reply: ReplyLock,
    ) {
        let (_, ino) = self.find(ino);
        reply.locked(start, end, if ino == SHM { READ_LOCK } else { UNLOCK }, 0);
    }

    fn setlk(
        &self,
        request: &Request,
        ino: INodeNo,
        FileHandle(handle): FileHandle,
        LockOwner(owner): LockOwner,
        start: u64,
        end: u64,
        kind: i32,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let (database, ino) = self.find(ino);
        let holder = LockHolder { owner, handle };
        let pid = request.pid();
        let bytes = start..=end;
        database.files.warnings.note_alive(owner);
        match (ino, kind) {
            (SHM, UNLOCK) => {
                database.unlock_shm(reply, |holder, byte| {
                    holder.owner == owner && bytes.contains(&byte)
                });
            }
            (SHM, _) => database.lock_shm(
                BeginRequest { holder, pid, reply },
                bytes,
                kind == WRITE_LOCK,
            ),

            (_, WRITE_LOCK) => {
                let Files {
                    locks, warnings, ..
                } = &*database.files;
                let has_wal_open = locks.lock().holds(owner, &(CONNECTED..=CONNECTED));
                warnings.exclusive_lock_denied(owner, pid, has_wal_open);
                reply.error(Errno::EAGAIN);
            }
            _ => reply.ok(),
        }
    }
}

fn shm_offset(offset: u64) -> usize {
    usize::try_from(offset.min(FILE_BYTES)).expect("the file is small")
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("the kernel's lengths have 32 bits")
}

/// The capability that leaves the invalidation of cached data to the mount. fuser defines it only
/// for Linux, and this crate must also compile for macOS.
const EXPLICIT_INVAL_DATA: InitFlags = InitFlags::from_bits_retain(1 << 25);
const FIXED_ACCESS: &str = "file operation rejected: the files have the owner and the mode of the \
    mount point; change those while the mount is stopped";
/// How long the kernel may cache names and attributes. The time can be long, because the engine
/// invalidates whatever changes.
const CACHE_TIME: Duration = Duration::from_secs(3600);

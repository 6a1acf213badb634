//! Serves the kernel's requests in one FUSE session: a directory with the three files of each
//! database, or a single one of those files.

use std::ffi::OsStr;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo,
    InitFlags, KernelConfig, LockOwner, OpenAccMode, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLock, ReplyOpen, ReplyStatfs,
    ReplyWrite, Request, TimeOrNow, WriteFlags,
};

use crate::files::FileKind::{Main, Shm, Wal};
use crate::files::locks::LockHolder;
use crate::files::wal_index::FILE_BYTES;
use crate::files::{BeginRequest, Event, FileKind};
use crate::fuse::database::{MountedDatabase, length};
use crate::fuse::pins::View;
use crate::fuse::programs::{PENDING, Progress, SHARED};
use crate::fuse::warnings::Warnings;
use crate::path::mount_point::Access;
use wallaby_platform::processes::process_of;
use wallaby_platform::{READ_LOCK, UNLOCK, WRITE_LOCK};

/// One file of a session.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) inode: INodeNo,
    pub(crate) name: String,
    pub(crate) database: MountedDatabase,
    pub(crate) kind: FileKind,
}

pub(crate) struct MountedFiles {
    /// The root is a directory, unless an entry has its inode.
    entries: Vec<Entry>,
    access: Access,
    mounted_at: SystemTime,
    warnings: Warnings,
    /// The number of files that have been opened.
    handles: AtomicU64,
}

impl MountedFiles {
    pub(crate) fn new(entries: Vec<Entry>, access: Access) -> Self {
        Self {
            entries,
            access,
            mounted_at: SystemTime::now(),
            warnings: Warnings::in_current_span(),
            handles: AtomicU64::new(0),
        }
    }

    /// The file with this inode, or `None` for the directory.
    fn entry(&self, ino: INodeNo) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.inode == ino)
    }

    /// The file of a request that the kernel does not send for a directory.
    fn file(&self, ino: INodeNo) -> &Entry {
        self.entry(ino).unwrap_or(&self.entries[0])
    }

    fn attributes(&self, ino: INodeNo) -> FileAttr {
        self.attributes_of(
            ino,
            self.entry(ino).map(|entry| (&entry.database, entry.kind)),
        )
    }

    fn attributes_of(&self, ino: INodeNo, file: Option<(&MountedDatabase, FileKind)>) -> FileAttr {
        let (size, time) = file.map_or((0, None), |(database, kind)| database.size_and_time(kind));
        let time = time.unwrap_or(self.mounted_at);
        let (kind, perm) = match file {
            None => (FileType::Directory, self.access.mode),
            Some(_) => (FileType::RegularFile, self.access.mode & 0o666),
        };
        FileAttr {
            ino,
            size,
            blocks: if matches!(file, Some((_, Shm))) {
                0
            } else {
                size.div_ceil(512)
            },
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
        }
    }

    /// Answers the requests for the attributes of a main file that [`crate::fuse::programs`]
    /// admits. They may have arrived in another session.
    fn admit(&self, database: &MountedDatabase) {
        let admitted = database.files.programs.lock().take_admitted();
        if let Some((_, inode)) = database.files.kernel[Main as usize].get() {
            for reply in admitted {
                reply.attr(
                    &Duration::ZERO,
                    &self.attributes_of(*inode, Some((database, Main))),
                );
            }
        }
    }

    fn reject(&self, request: &Request, action: &str, name: &OsStr) -> Errno {
        let message = format!(
            "file operation rejected: cannot {action} {name:?}; a mounted database changes only \
             through SQLite or `wallaby import`, and a mounted directory has no other files"
        );
        self.warnings.warn(Some(request.pid()), message);
        Errno::EPERM
    }
}

/// `fsync` is not implemented, which makes the kernel treat every later call as done.
impl Filesystem for MountedFiles {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let needed = InitFlags::FUSE_POSIX_LOCKS | EXPLICIT_INVAL_DATA;
        let added = config.add_capabilities(needed);
        added.map_err(|_| io::Error::other("the mount needs Linux 5.2 or later"))
    }

    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let Some(entry) = self.entries.iter().find(|entry| name == &*entry.name) else {
            return reply.error(Errno::ENOENT);
        };
        let attributes = self.attributes(entry.inode);
        reply.entry_with_ttls(&Duration::ZERO, &CACHE_TIME, &attributes, Generation(0));
    }

    /// The kernel caches no attributes of the main file and the WAL, so the mount sees each `stat`.
    fn getattr(&self, request: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let Some(Entry { database, kind, .. }) = self.entry(ino).filter(|entry| entry.kind != Shm)
        else {
            return reply.attr(&CACHE_TIME, &self.attributes(ino));
        };
        let process = process_of(request.pid());
        if *kind == Wal {
            database
                .files
                .programs
                .lock()
                .advance(process, Progress::FoundWal);
            reply.attr(&Duration::ZERO, &self.attributes(ino));
        } else {
            // To check the permissions, the kernel asks once more while it opens the file.
            let kept = 1 + usize::from(self.access.allows_others);
            database
                .files
                .pins
                .lock()
                .sight(process, request.pid(), kept);
            database.files.programs.lock().enqueue(process, reply);
        }
        self.admit(database);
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
        if let Some(entry) = self
            .entry(ino)
            .filter(|entry| size.is_some() && entry.kind != Wal)
        {
            return reply.error(self.reject(request, "truncate", entry.name.as_ref()));
        }
        let now = self.attributes(ino);
        let wanted = [
            (mode.map(|mode| mode & 0o777), now.perm.into()),
            (user, now.uid),
            (group, now.gid),
        ];
        // Many programs set a file's mode. Ignoring that is harmless unless other users have access
        // to the mount.
        if self.access.allows_others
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
        for Entry { inode, name, .. } in &self.entries {
            if inode.0 > offset && reply.add(*inode, inode.0, FileType::RegularFile, name) {
                break;
            }
        }
        reply.ok();
    }

    /// Reports the space on the cache's disk, because some programs do not start on a disk that
    /// seems full.
    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let Ok(disk) = rustix::fs::fstatvfs(&self.entries[0].database.files.cache.main) else {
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

    fn open(&self, request: &Request, ino: INodeNo, mode: OpenFlags, _: bool, reply: ReplyOpen) {
        let Entry { database, kind, .. } = self.file(ino);
        let handle = self.handles.fetch_add(1, Ordering::Relaxed) + 1;
        database.open(request, *kind, mode, handle, reply);
    }

    fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        FileHandle(handle): FileHandle,
        offset: u64,
        size: u32,
        mode: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Entry { database, kind, .. } = self.file(ino);
        let files = &database.files;
        if let Some(transaction) = &mut *files.transaction.lock() {
            transaction.is_busy |= transaction.pid == request.pid();
        }
        let is_read_only = mode.acc_mode() == OpenAccMode::O_RDONLY;
        let read = match kind {
            // Only a read that bypasses the kernel's cache has an owner.
            Main if !files
                .pins
                .lock()
                .admit_read(handle, offset, owner.is_some()) =>
            {
                return reply.error(Errno::EINVAL);
            }
            Main => match files.read_main(handle, (offset, size), owner.is_some()) {
                Some(read) => read,
                None => return reply.error(Errno::EIO),
            },
            // A copy of the WAL would not match the copy of the main file, and would corrupt it.
            Wal if is_read_only && !files.cache.is_page_image(offset, size) => {
                let end = database.size_and_time(Wal).0.min(offset + u64::from(size));
                Ok((offset..end).map(|_| 0).collect())
            }
            Wal => files.cache.read_wal(offset, size),
            Shm => Ok(files.index.lock().read(shm_offset(offset), size as usize)),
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
        let Entry {
            database,
            kind,
            name,
            ..
        } = self.file(ino);
        match kind {
            Wal => database.write_wal(request, offset, bytes, reply),
            Shm if flags.contains(WriteFlags::FUSE_WRITE_CACHE) => {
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
                database.send(Event::Overwritten(*kind));
                reply.error(self.reject(request, "overwrite", name.as_ref()));
            }
        }
    }

    fn flush(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let Entry { database, kind, .. } = self.file(ino);
        match kind {
            Shm => database.unlock_shm(reply, |holder, _| holder.owner == owner.0),
            Wal => reply.ok(),
            Main => {
                let mut pins = database.files.pins.lock();
                pins.forget_sightings(request.pid());
                // The kernel's cache may have served newer pages since, without an error.
                match pins.view(handle.0) {
                    Some(View::Revoked) => reply.error(Errno::EIO),
                    _ => reply.ok(),
                }
            }
        }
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
        let Entry { database, kind, .. } = self.file(ino);
        let is_closed = |holder: LockHolder| holder.handle == handle.0;
        match kind {
            Shm => return database.unlock_shm(reply, |holder, _| is_closed(holder)),
            Wal => database.files.warnings.note_wal_closed(),
            Main => {
                database.files.pins.lock().release(handle.0);
                database.files.programs.lock().unlock(is_closed);
                self.admit(database);
            }
        }
        reply.ok();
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
        let is_shm = self.file(ino).kind == Shm;
        reply.locked(start, end, if is_shm { READ_LOCK } else { UNLOCK }, 0);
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
        let Entry {
            database,
            kind: file,
            ..
        } = self.file(ino);
        let holder = LockHolder { owner, handle };
        let pid = request.pid();
        let bytes = start..=end;
        // A statement that was denied the exclusive lock also releases its read lock, and may
        // return from the pending lock to the shared one.
        let is_cleanup = match kind {
            UNLOCK => *file == Shm || start == *PENDING.start(),
            _ => kind == READ_LOCK && bytes == SHARED,
        };
        if !is_cleanup {
            database.files.warnings.note_alive(owner, pid);
        }
        // SQLite calls `stat` all the time, and only its locks tell it from an archiver.
        database.files.pins.lock().forget_sightings(pid);
        match (file, kind) {
            (Shm, UNLOCK) => {
                database.unlock_shm(reply, |holder, byte| {
                    holder.owner == owner && bytes.contains(&byte)
                });
            }
            (Shm, _) => database.lock_shm(
                BeginRequest { holder, pid, reply },
                bytes,
                kind == WRITE_LOCK,
            ),
            (Main | Wal, _) => {
                database.lock_main(BeginRequest { holder, pid, reply }, &bytes, kind);
                self.admit(database);
            }
        }
    }
}

fn shm_offset(offset: u64) -> usize {
    usize::try_from(offset.min(FILE_BYTES)).expect("the file is small")
}

/// The capability that leaves the invalidation of cached data to the mount. fuser defines it only
/// for Linux, and this crate must also compile for macOS.
const EXPLICIT_INVAL_DATA: InitFlags = InitFlags::from_bits_retain(1 << 25);
const FIXED_ACCESS: &str = "file operation rejected: the files have the owner and the mode of the \
    mount point; change those while the mount is stopped";
/// How long the kernel may cache names, and the attributes that never change.
const CACHE_TIME: Duration = Duration::from_secs(3600);

//! The main file and the WAL of the write connection, which exist only in its [`Workspace`].
//!
//! This module adapts the workspace to the C interface (sqlite3_io_methods). Each call holds the
//! lock of the [`Publisher`], which may use the workspace from another thread between two calls.

#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{ptr, slice};

use libsqlite3_sys as sqlite;
use parking_lot::Mutex;
use rusqlite::{Connection, OpenFlags};
use wallaby_wal::index;

use crate::capture::workspace::Workspace;
use crate::commit::PANIC_IN_COMMIT;
use crate::commit::gate::Wait;
use crate::error::Error;
use crate::vfs;
use crate::vfs::callback_panic::catch_callback_panic;
use crate::vfs::ffi::{self, ResultCode};
use crate::vfs::temporary_file::{check_reserved_lock, succeed, zero};

/// The object that SQLite allocates for each of the two files.
#[repr(C)]
pub(crate) struct WorkspaceFile {
    base: sqlite::sqlite3_file,
    is_wal: bool,
    shared: Box<SharedWorkspace>,
}

/// A workspace with the lock of its publisher. The publisher may use the workspace from another
/// thread, so every access through this handle takes that lock.
#[derive(Clone)]
struct SharedWorkspace(Rc<Workspace>, Publisher);

impl SharedWorkspace {
    fn with<T>(&self, work: impl FnOnce(&Workspace) -> T) -> T {
        let _lock = self.1.0.lock();
        work(&self.0)
    }
}

/// Lets any thread publish the decided commits while the writer thread runs SQL. One instruction of
/// SQLite can take seconds, and nothing else could publish them meanwhile.
#[derive(Clone, Default)]
pub struct Publisher(Arc<Mutex<Option<LentWorkspace>>>);

/// The workspace during [`WriteConnection::execute`].
struct LentWorkspace(Rc<Workspace>);

// SAFETY: `execute` borrows the database exclusively, so its thread reaches the workspace and its
// shim only through `SharedWorkspace::with`, under the lock around this value. That thread also
// clones and drops the `Rc` without the lock, which is sound because the publisher does neither.
unsafe impl Send for LentWorkspace {}

/// How long the publisher waits for its lock. The writer thread releases the lock after each VFS
/// call, so this is long enough to get it between two page reads of a table scan.
const LOCK_TIMEOUT: Duration = Duration::from_millis(5);

impl Publisher {
    /// Carries out the decisions on the pending commits, and may block on the disk. Does nothing
    /// unless the database is in [`execute`](crate::Database::execute). Also gives up if the writer
    /// thread holds the lock for longer than `LOCK_TIMEOUT`: that thread may be waiting inside a
    /// VFS call for the caller's next decision, so waiting for it could deadlock.
    pub fn publish_decided(&self) {
        if let Some(lent) = self.0.try_lock_for(LOCK_TIMEOUT)
            && let Some(LentWorkspace(workspace)) = &*lent
        {
            let settle = || workspace.shim().disk_call(|| workspace.settle(Wait::NEVER));
            if catch_unwind(AssertUnwindSafe(settle)).is_err() {
                workspace.shim().latch(PANIC_IN_COMMIT);
            }
        }
    }
}

/// The write connection with its workspace.
pub(crate) struct WriteConnection {
    pub(crate) connection: Connection,
    pub(crate) workspace: Rc<Workspace>,
    pub(crate) publisher: Publisher,
}

// SAFETY: the other references to the workspace are in the connection's files, and in the publisher
// during `execute`. The workspace's shim moves with it, as a field of `Database`.
unsafe impl Send for WriteConnection {}

impl WriteConnection {
    /// Opens a connection on `workspace`. It reports `path` as that of its database.
    pub(crate) fn open(
        path: &Path,
        workspace: Rc<Workspace>,
        publisher: Publisher,
    ) -> Result<Self, Error> {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        OPENING.set(Some(SharedWorkspace(
            Rc::clone(&workspace),
            publisher.clone(),
        )));
        let connection = Connection::open_with_flags_and_vfs(path, flags, vfs::NAME);
        OPENING.set(None);
        Ok(Self {
            connection: connection?,
            workspace,
            publisher,
        })
    }

    /// Lends the workspace to the publisher while `sql` runs. Nothing may use the workspace's shim
    /// meanwhile, except through the connection.
    pub(crate) fn execute<T>(&mut self, sql: impl FnOnce(&Connection) -> T) -> T {
        struct Loan<'a>(&'a Publisher);
        impl Drop for Loan<'_> {
            fn drop(&mut self) {
                *self.0.0.lock() = None;
            }
        }
        let _loan = Loan(&self.publisher);
        *self.publisher.0.lock() = Some(LentWorkspace(Rc::clone(&self.workspace)));
        sql(&self.connection)
    }
}

thread_local! {
    /// Passes the workspace to the VFS, because xOpen has no argument for it.
    static OPENING: Cell<Option<SharedWorkspace>> = const { Cell::new(None) };
}

static METHODS: sqlite::sqlite3_io_methods = sqlite::sqlite3_io_methods {
    iVersion: 2,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(sync),
    xFileSize: Some(file_size),
    xLock: Some(lock),
    xUnlock: Some(succeed),
    xCheckReservedLock: Some(check_reserved_lock),
    xFileControl: Some(file_control),
    xSectorSize: Some(zero),
    xDeviceCharacteristics: Some(device_characteristics),
    xShmMap: Some(shm_map),
    xShmLock: Some(shm_lock),
    xShmBarrier: Some(shm_barrier),
    xShmUnmap: Some(succeed),
    xFetch: None,
    xUnfetch: None,
};

type File = *mut sqlite::sqlite3_file;

/// Calls `work` with the workspace of a connection, if it is a write connection.
pub(crate) fn with_workspace<T>(
    connection: &Connection,
    work: impl FnOnce(&Workspace) -> T,
) -> Option<T> {
    // SAFETY: the connection is open, so its main file is.
    let shared = unsafe { workspace_of(ffi::main_file(connection).ok()?.as_ptr()) };
    Some(shared?.with(work))
}

/// # Safety
///
/// `file` must stay open for `'a`.
unsafe fn workspace_of<'a>(file: File) -> Option<&'a SharedWorkspace> {
    // SAFETY: the file is open, and its methods prove its type.
    unsafe {
        ptr::eq((*file).pMethods, &raw const METHODS)
            .then(|| &*(*file.cast::<WorkspaceFile>()).shared)
    }
}

/// Opens `file` if it belongs to a write connection, and returns whether it does.
///
/// # Safety
///
/// The arguments must be those of a running call to xOpen.
pub(crate) unsafe fn open(name: sqlite::sqlite3_filename, file: File, flags: c_int) -> bool {
    let is_wal = flags & sqlite::SQLITE_OPEN_WAL != 0;
    let workspace = if is_wal {
        // SAFETY: SQLite passes the name of a WAL, whose main file it has opened first.
        unsafe { workspace_of(sqlite::sqlite3_database_file_object(name)) }.cloned()
    } else {
        OPENING.take()
    };
    let Some(workspace) = workspace else {
        return false;
    };
    let base = sqlite::sqlite3_file {
        pMethods: &raw const METHODS,
    };
    let opened = WorkspaceFile {
        base,
        is_wal,
        shared: Box::new(workspace),
    };
    // SAFETY: `vfs` asserts that `file` has the space.
    unsafe { file.cast::<WorkspaceFile>().write(opened) };
    true
}

/// Runs the body of a method, with the workspace and whether the file is its WAL.
///
/// # Safety
///
/// `file` must have been opened by [`open`].
unsafe fn with(file: File, body: impl FnOnce(&Workspace, bool) -> Result<(), ResultCode>) -> c_int {
    // SAFETY: guaranteed by the caller.
    let file = unsafe { &*file.cast::<WorkspaceFile>() };
    let run = || file.shared.with(|workspace| body(workspace, file.is_wal));
    catch_callback_panic(sqlite::SQLITE_IOERR, || ResultCode::of(run()))
}

unsafe extern "C" fn close(file: File) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_CLOSE, || {
        // SAFETY: SQLite passes an open file, and does not use it again.
        unsafe {
            ptr::drop_in_place(file.cast::<WorkspaceFile>());
            (*file).pMethods = ptr::null();
        }
        sqlite::SQLITE_OK
    })
}

unsafe extern "C" fn read(file: File, bytes: *mut c_void, count: c_int, offset: i64) -> c_int {
    let (Ok(length), Ok(offset)) = (usize::try_from(count), u64::try_from(offset)) else {
        return sqlite::SQLITE_IOERR_READ;
    };
    // SAFETY: SQLite passes an open file and a buffer of `count` bytes. The buffer may be
    // uninitialized, so it is zeroed before it is borrowed.
    unsafe {
        ptr::write_bytes(bytes.cast::<u8>(), 0, length);
        let buffer = slice::from_raw_parts_mut(bytes.cast::<u8>(), length);
        with(file, |workspace, is_wal| {
            if is_wal {
                workspace.read_wal(buffer, offset)
            } else {
                workspace.read_main(buffer, offset)
            }
        })
    }
}

unsafe extern "C" fn write(file: File, bytes: *const c_void, count: c_int, offset: i64) -> c_int {
    let (Ok(length), Ok(offset)) = (usize::try_from(count), u64::try_from(offset)) else {
        return sqlite::SQLITE_IOERR_WRITE;
    };
    // SAFETY: SQLite passes an open file and `count` readable bytes.
    unsafe {
        let buffer = slice::from_raw_parts(bytes.cast::<u8>(), length);
        with(file, |workspace, is_wal| {
            if is_wal {
                workspace.write_wal(buffer, offset)
            } else {
                Err(ResultCode::READONLY)
            }
        })
    }
}

extern "C" fn truncate(_: File, _: i64) -> c_int {
    sqlite::SQLITE_OK
}

unsafe extern "C" fn sync(file: File, _flags: c_int) -> c_int {
    // SAFETY: SQLite passes an open file. It syncs only the WAL, because it never checkpoints.
    unsafe { with(file, |workspace, _| workspace.sync_wal()) }
}

unsafe extern "C" fn file_size(file: File, size: *mut i64) -> c_int {
    // SAFETY: SQLite passes an open file and a valid out-pointer.
    unsafe {
        with(file, |workspace, is_wal| {
            let bytes = if is_wal {
                workspace.wal_bytes()
            } else {
                workspace.main_bytes()
            };
            *size = i64::try_from(bytes).unwrap_or(i64::MAX);
            Ok(())
        })
    }
}

/// Denies locks above SHARED. With an exclusive lock, SQLite could leave WAL mode on request, and
/// would delete its WAL on close. That would delete the real WAL, which has the same name.
extern "C" fn lock(_: File, level: c_int) -> c_int {
    if level > sqlite::SQLITE_LOCK_SHARED {
        sqlite::SQLITE_BUSY
    } else {
        sqlite::SQLITE_OK
    }
}

/// Answers only `PRAGMA mmap_size`, which would otherwise return no row.
unsafe extern "C" fn file_control(_: File, operation: c_int, argument: *mut c_void) -> c_int {
    if operation != sqlite::SQLITE_FCNTL_MMAP_SIZE {
        return sqlite::SQLITE_NOTFOUND;
    }
    // SAFETY: the argument of this operation points to an integer of 64 bits.
    unsafe { argument.cast::<i64>().write(0) };
    sqlite::SQLITE_OK
}

/// With these capabilities, xSync occurs only at a commit. Without POWERSAFE_OVERWRITE, SQLite
/// repeats the commit frame up to a sector boundary and syncs in the middle of a frame. Without
/// SEQUENTIAL, it syncs the WAL header separately.
extern "C" fn device_characteristics(_: File) -> c_int {
    sqlite::SQLITE_IOCAP_POWERSAFE_OVERWRITE | sqlite::SQLITE_IOCAP_SEQUENTIAL
}

unsafe extern "C" fn shm_map(
    file: File,
    region: c_int,
    _bytes: c_int,
    _extend: c_int,
    address: *mut *mut c_void,
) -> c_int {
    // SAFETY: SQLite passes an open file and a valid out-pointer. The file keeps the region alive.
    unsafe {
        with(file, |workspace, _| {
            let region = usize::try_from(region).map_err(|_| ResultCode::IOERR_SHM_MAP)?;
            *address = workspace.index().map(region).cast();
            Ok(())
        })
    }
}

unsafe extern "C" fn shm_lock(file: File, first: c_int, _count: c_int, flags: c_int) -> c_int {
    let handle = |workspace: &Workspace, _| {
        if first == c_int::from(index::LOCK_WRITE) {
            let is_held = flags & sqlite::SQLITE_SHM_LOCK != 0;
            workspace.set_write_lock(is_held);
        } else if flags == sqlite::SQLITE_SHM_LOCK | sqlite::SQLITE_SHM_SHARED {
            workspace.read_lock_taken();
        }
        Ok(())
    };
    // SAFETY: SQLite passes an open file.
    unsafe { with(file, handle) }
}

unsafe extern "C" fn shm_barrier(file: File) {
    let handle = |workspace: &Workspace, _| {
        workspace.barrier();
        Ok(())
    };
    // SAFETY: SQLite passes an open file.
    unsafe { with(file, handle) };
}

//! The `wallaby` VFS: SQLite's default VFS with a [`Shim`] around the main file and the WAL.
//!
//! Page reads are verified by a [`PageCheck`], and WAL writes are rejected. The files of the write
//! connection are replaced by `workspace_file`, and temporary files by `temporary_file`. Rollback
//! journals pass through to the underlying VFS. The logic is in `shim`; this module only adapts it
//! to the C interface ("The OS Backend (VFS) To SQLite", sqlite3_io_methods). A method catches
//! panics unless it only forwards its arguments.

#![allow(unsafe_code)]

pub(crate) mod callback_panic;
pub(crate) mod ffi;
pub(crate) mod info;
mod read_ahead;
pub(crate) mod shim;
pub(crate) mod temporary_file;
pub(crate) mod unreadable_schema;

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::mem::MaybeUninit;
use std::ptr::{self, NonNull};
use std::rc::Rc;
use std::slice;
use std::sync::{Arc, OnceLock};
use std::time::UNIX_EPOCH;

use libsqlite3_sys as sqlite;
use rusqlite::Connection;
use wallaby_wal::index;

use crate::capture::workspace::Workspace;
use crate::capture::workspace_file::{self, WorkspaceFile, with_workspace};
use crate::commit::gate::Wait;
use crate::error::{Error, FullReason};
use crate::read::image;
use crate::verification::corruption::CorruptPage;
use crate::verification::page_check::PageCheck;
use crate::vfs::callback_panic::catch_callback_panic;
use crate::vfs::ffi::ResultCode;
use crate::vfs::shim::Shim;
use crate::vfs::temporary_file::TemporaryFile;

/// The name under which the VFS is registered.
pub const NAME: &str = "wallaby";

/// The object that SQLite allocates for each file. The underlying VFS's file object follows it.
#[repr(C)]
struct ShimFile {
    base: sqlite::sqlite3_file,
    kind: Kind,
    shim: MaybeUninit<Rc<Shim>>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Kind {
    Main,
    Wal,
}

const _: () = assert!(align_of::<ShimFile>() <= 8 && size_of::<ShimFile>().is_multiple_of(8));

const _: () = assert!(size_of::<TemporaryFile>() <= size_of::<ShimFile>());

const _: () = assert!(size_of::<WorkspaceFile>() <= size_of::<ShimFile>());

static METHODS: sqlite::sqlite3_io_methods = sqlite::sqlite3_io_methods {
    // Version 2: shared memory, but no memory-mapped pages, which would bypass xRead.
    iVersion: 2,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(sync),
    xFileSize: Some(file_size),
    xLock: Some(lock),
    xUnlock: Some(unlock),
    xCheckReservedLock: Some(check_reserved_lock),
    xFileControl: Some(file_control),
    xSectorSize: Some(sector_size),
    xDeviceCharacteristics: Some(device_characteristics),
    xShmMap: Some(shm_map),
    xShmLock: Some(shm_lock),
    xShmBarrier: Some(shm_barrier),
    xShmUnmap: Some(shm_unmap),
    xFetch: None,
    xUnfetch: None,
};

/// Registers the VFS on top of the current default VFS, once per process.
pub(super) fn register() -> Result<(), Error> {
    static REGISTERED: OnceLock<c_int> = OnceLock::new();
    ResultCode::check(*REGISTERED.get_or_init(register_once)).map_err(|code| Error::Vfs {
        what: "register the VFS",
        code: code.0,
    })
}

fn register_once() -> c_int {
    // SAFETY: no arguments; the default VFS is never unregistered while connections may use it.
    let Some(base) = NonNull::new(unsafe { sqlite::sqlite3_vfs_find(ptr::null()) }) else {
        return sqlite::SQLITE_ERROR;
    };
    // SAFETY: a registered VFS is a valid object.
    let mut ours = unsafe { *base.as_ref() };
    let Ok(own_bytes) = c_int::try_from(size_of::<ShimFile>()) else {
        return sqlite::SQLITE_ERROR;
    };
    ours.szOsFile += own_bytes;
    ours.pNext = ptr::null_mut();
    ours.zName = c"wallaby".as_ptr();
    // All other methods are inherited and receive this object instead of their own. The only
    // field that the Unix VFS reads from it is pAppData, which is copied.
    ours.xOpen = Some(open);
    ours.xCurrentTimeInt64 = Some(current_time);
    BASE_VFS.get_or_init(|| BaseVfs(base));
    // SAFETY: the object is leaked, so it outlives its registration.
    unsafe { sqlite::sqlite3_vfs_register(Box::leak(Box::new(ours)), 0) }
}

thread_local! {
    static FIXED_TIME_MS: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Makes SQL on this thread see a fixed Unix time or, with `None`, the clock again.
pub fn fix_time(unix_ms: Option<u64>) {
    FIXED_TIME_MS.set(unix_ms);
}

unsafe extern "C" fn current_time(_: *mut sqlite::sqlite3_vfs, julian_ms: *mut i64) -> c_int {
    /// The start of 1970 is the Julian day 2,440,587.5.
    const EPOCH_MS: i64 = 210_866_760_000_000;
    let now_ms = || UNIX_EPOCH.elapsed().ok()?.as_millis().try_into().ok();
    let unix_ms = FIXED_TIME_MS.get().or_else(now_ms).unwrap_or(0);
    // SAFETY: SQLite passes a pointer to an integer of its own.
    unsafe { julian_ms.write(EPOCH_MS.saturating_add_unsigned(unix_ms)) };
    sqlite::SQLITE_OK
}

struct BaseVfs(NonNull<sqlite::sqlite3_vfs>);

// SAFETY: SQLite's contract allows any thread to use a registered VFS.
unsafe impl Send for BaseVfs {}
// SAFETY: as above.
unsafe impl Sync for BaseVfs {}

static BASE_VFS: OnceLock<BaseVfs> = OnceLock::new();

/// A handle to the shim of a connection that uses this VFS. Valid while the connection is open.
pub(super) struct Handle(pub(super) Rc<Shim>);

// SAFETY: the other `Rc` references are in the connection's files and in the workspace. These move
// with the handle (all are fields of `Database`), so only one thread at a time touches the count.
unsafe impl Send for Handle {}

impl std::ops::Deref for Handle {
    type Target = Shim;

    fn deref(&self) -> &Shim {
        &self.0
    }
}

/// Finds the shim of a connection. The result must not be used once the connection is closed.
pub(super) fn shim_of(connection: &Connection) -> Result<Handle, Error> {
    let fail = |code: ResultCode| Error::Vfs {
        what: "find the shim of the connection",
        code: code.0,
    };
    let file = ffi::main_file(connection).map_err(fail)?;
    // SAFETY: the connection is open, so its main file is.
    let ours = unsafe { is_ours(file.as_ptr()) };
    if !ours {
        return Err(fail(ResultCode(sqlite::SQLITE_MISUSE)));
    }
    // SAFETY: `is_ours` has checked that it is a ShimFile.
    let (_, shim, _) = unsafe { parts(file.as_ptr()) };
    Ok(Handle(Rc::clone(shim)))
}

/// Enables verification of every page that the connection reads from now on.
///
/// # Errors
///
/// Returns `Vfs` if the connection does not use this VFS.
pub fn enable_verification(
    connection: &Connection,
    page_check: &Arc<PageCheck>,
) -> Result<(), Error> {
    shim_of(connection)?.enable_verification(page_check);
    Ok(())
}

/// Takes the first corrupt page that the connection has read since the previous call.
pub fn take_corruption(connection: &Connection) -> Option<CorruptPage> {
    with_workspace(connection, |workspace| workspace.shim().take_corruption())
        .unwrap_or_else(|| shim_of(connection).ok()?.take_corruption())
}

/// On the write connection, waits until no commit is pending. Other connections then see the state
/// on which its open transaction began.
pub fn wait_for_pending_commits(connection: &Connection) {
    with_workspace(connection, |workspace| workspace.settle(Wait::FOR_ALL));
}

/// Returns whether a pending commit of the connection was dropped since the last call. SQLite then
/// drops its page cache, but keeps what it has parsed from those pages, such as an option of FTS5.
#[must_use]
pub fn take_dropped(connection: &Connection) -> bool {
    with_workspace(connection, Workspace::take_dropped).unwrap_or(false)
}

/// Takes the cause of the connection's last `SQLITE_FULL`, or `None` if this VFS did not cause it.
pub fn take_full_reason(connection: &Connection) -> Option<FullReason> {
    with_workspace(connection, Workspace::take_full_reason)?
}

/// Checks that a transaction on the write connection may change `pages` pages, and that the cluster
/// has the disk space for `pages_min` of them. Other connections pass.
///
/// # Errors
///
/// The reason for which such a transaction would fail.
pub fn check_transaction(
    connection: &Connection,
    pages: u32,
    pages_min: u32,
) -> Result<(), FullReason> {
    let check = |workspace: &Workspace| workspace.check_transaction(pages, pages_min);
    with_workspace(connection, check).unwrap_or(Ok(()))
}

/// Returns whether a file was opened by this VFS.
///
/// # Safety
///
/// The file must be null or open.
unsafe fn is_ours(file: *mut sqlite::sqlite3_file) -> bool {
    // SAFETY: the caller guarantees that a non-null file is open.
    !file.is_null() && ptr::eq(unsafe { (*file).pMethods }, &raw const METHODS)
}

/// Returns the kind, the shim and the underlying file of a `ShimFile`.
///
/// # Safety
///
/// The file must have been opened by this VFS and must still be open.
unsafe fn parts<'a>(file: *mut sqlite::sqlite3_file) -> (Kind, &'a Rc<Shim>, ffi::File) {
    // SAFETY: the caller guarantees a ShimFile, which `open` fully initialized.
    let ours = unsafe { &*file.cast::<ShimFile>() };
    // SAFETY: `open` initializes the shim together with the methods.
    let shim = unsafe { ours.shim.assume_init_ref() };
    // SAFETY: `open` opened the underlying file, which stays open until `close`.
    let real = unsafe { ffi::File::new(base_file(file)) }.expect("the pointer is not null");
    (ours.kind, shim, real)
}

/// Returns the address of the underlying VFS's file object.
fn base_file(file: *mut sqlite::sqlite3_file) -> *mut sqlite::sqlite3_file {
    file.wrapping_byte_add(size_of::<ShimFile>())
}

unsafe extern "C" fn open(
    _vfs: *mut sqlite::sqlite3_vfs,
    name: sqlite::sqlite3_filename,
    file: *mut sqlite::sqlite3_file,
    flags: c_int,
    flags_out: *mut c_int,
) -> c_int {
    // SAFETY: these are the arguments of xOpen.
    let open = || unsafe { open_file(name, file, flags, flags_out) };
    catch_callback_panic(sqlite::SQLITE_CANTOPEN, open)
}

/// # Safety
///
/// The arguments must be those of a running call to xOpen.
unsafe fn open_file(
    name: sqlite::sqlite3_filename,
    file: *mut sqlite::sqlite3_file,
    flags: c_int,
    flags_out: *mut c_int,
) -> c_int {
    let image = image::OPENING.take();
    let is_temporary = name.is_null() || image.is_some();
    // SAFETY: these are the arguments of xOpen. `file` has space for a ShimFile, which is at least
    // as large as the other kinds. The out-pointer is null or valid.
    unsafe {
        if is_temporary {
            temporary_file::open(file, image);
        }
        if is_temporary || workspace_file::open(name, file, flags) {
            if let Some(flags_out) = NonNull::new(flags_out) {
                flags_out.write(flags);
            }
            return sqlite::SQLITE_OK;
        }
    }
    let Some(BaseVfs(vfs)) = BASE_VFS.get() else {
        return sqlite::SQLITE_CANTOPEN;
    };
    let kind = if flags & sqlite::SQLITE_OPEN_MAIN_DB != 0 {
        Some(Kind::Main)
    } else if flags & sqlite::SQLITE_OPEN_WAL != 0 {
        Some(Kind::Wal)
    } else {
        None
    };
    let real = if kind.is_some() {
        base_file(file)
    } else {
        file
    };
    // SAFETY: the underlying VFS is registered. `file` has space for a ShimFile followed by the
    // underlying file (szOsFile is their sum), and the other arguments are forwarded unchanged.
    // pMethods must be null if opening fails.
    let code = unsafe {
        (*file).pMethods = ptr::null();
        match vfs.as_ref().xOpen {
            Some(open) => open(vfs.as_ptr(), name, real, flags, flags_out),
            None => sqlite::SQLITE_CANTOPEN,
        }
    };
    let (Some(kind), sqlite::SQLITE_OK) = (kind, code) else {
        return code;
    };
    // SAFETY: the file was just opened and stays open until `close`. SQLite uses a connection's
    // files on one thread at a time.
    let real = unsafe { ffi::File::new(real) }.expect("the pointer is not null");
    let shim = match kind {
        Kind::Main => Rc::new(Shim::new(real)),
        // SAFETY: SQLite passes the name of a WAL of an open main file.
        Kind::Wal => match unsafe { shim_of_wal(name) } {
            Some(shim) => {
                shim.wal.set(Some(real));
                shim
            }
            None => return close_real(real, sqlite::SQLITE_CANTOPEN),
        },
    };
    // SAFETY: `file` has space for a ShimFile, and there are no other references to it yet.
    unsafe {
        file.cast::<ShimFile>().write(ShimFile {
            base: sqlite::sqlite3_file {
                pMethods: &raw const METHODS,
            },
            kind,
            shim: MaybeUninit::new(shim),
        });
    }
    sqlite::SQLITE_OK
}

/// Returns the shim of the main file that a WAL belongs to.
///
/// # Safety
///
/// `name` must be a name that SQLite passed to xOpen for a WAL.
unsafe fn shim_of_wal(name: sqlite::sqlite3_filename) -> Option<Rc<Shim>> {
    // SAFETY: the caller guarantees the kind of name that this function requires.
    let main = unsafe { sqlite::sqlite3_database_file_object(name) };
    // SAFETY: SQLite opens the main file first and closes it last.
    if !unsafe { is_ours(main) } {
        return None;
    }
    // SAFETY: just checked.
    let (_, shim, _) = unsafe { parts(main) };
    Some(Rc::clone(shim))
}

fn close_real(real: ffi::File, code: c_int) -> c_int {
    if let Some(close) = real.methods().xClose {
        // SAFETY: the file is open and not used afterwards.
        unsafe { close(real.as_ptr()) };
    }
    code
}

unsafe extern "C" fn close(file: *mut sqlite::sqlite3_file) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_CLOSE, || {
        // SAFETY: SQLite passes an open file of this VFS.
        let (kind, shim, real) = unsafe { parts(file) };
        if kind == Kind::Wal {
            shim.wal.set(None);
        }
        let code = match real.methods().xClose {
            // SAFETY: the file is open; its last use is this one.
            Some(close) => unsafe { close(real.as_ptr()) },
            None => sqlite::SQLITE_OK,
        };
        // SAFETY: SQLite does not use the file again, so the counted reference is dropped once.
        unsafe {
            (*file.cast::<ShimFile>()).shim.assume_init_drop();
            (*file).pMethods = ptr::null();
        }
        code
    })
}

unsafe extern "C" fn read(
    file: *mut sqlite::sqlite3_file,
    bytes: *mut c_void,
    count: c_int,
    offset: i64,
) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_READ, || {
        // SAFETY: SQLite passes an open file of this VFS.
        let (kind, shim, real) = unsafe { parts(file) };
        if let (Ok(length), Ok(position)) = (usize::try_from(count), u64::try_from(offset))
            && let Some(location) = shim.location(kind == Kind::Wal, position, length)
        {
            // SAFETY: SQLite provides a buffer of `count` bytes. It may be uninitialized, so it is
            // zeroed before it is borrowed.
            let buffer = unsafe {
                ptr::write_bytes(bytes.cast::<u8>(), 0, length);
                slice::from_raw_parts_mut(bytes.cast::<u8>(), length)
            };
            return ResultCode::of(shim.read(real, location, position, buffer));
        }
        match real.methods().xRead {
            Some(read) => shim.disk_call(|| {
                // SAFETY: SQLite's arguments are forwarded unchanged to the underlying file.
                unsafe { read(real.as_ptr(), bytes, count, offset) }
            }),
            None => sqlite::SQLITE_IOERR_READ,
        }
    })
}

unsafe extern "C" fn write(
    file: *mut sqlite::sqlite3_file,
    bytes: *const c_void,
    count: c_int,
    offset: i64,
) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_WRITE, || {
        // SAFETY: SQLite passes an open file of this VFS.
        let (kind, shim, _) = unsafe { parts(file) };
        let (Ok(length), Ok(position)) = (usize::try_from(count), u64::try_from(offset)) else {
            return sqlite::SQLITE_IOERR_WRITE;
        };
        // SAFETY: SQLite provides `count` readable bytes.
        let buffer = unsafe { slice::from_raw_parts(bytes.cast::<u8>(), length) };
        ResultCode::of(match kind {
            Kind::Main => shim.write_main(buffer, position),
            Kind::Wal => Err(ResultCode::READONLY),
        })
    })
}

unsafe extern "C" fn truncate(file: *mut sqlite::sqlite3_file, size: i64) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_TRUNCATE, || {
        // SAFETY: SQLite passes an open file of this VFS.
        let (kind, shim, real) = unsafe { parts(file) };
        let bytes = u64::try_from(size).unwrap_or(0);
        match kind {
            Kind::Main => shim.main_truncated(bytes),
            Kind::Wal => shim.wal_truncated(bytes),
        }
        match real.methods().xTruncate {
            Some(truncate) => shim.disk_call(|| {
                // SAFETY: SQLite's arguments are forwarded unchanged to the underlying file.
                unsafe { truncate(real.as_ptr(), size) }
            }),
            None => sqlite::SQLITE_IOERR_TRUNCATE,
        }
    })
}

/// Does nothing, so that the writer thread does not wait for the disk. A checkpoint takes effect
/// only with its record, and saving the record syncs the files first through separate descriptors.
extern "C" fn sync(_: *mut sqlite::sqlite3_file, _flags: c_int) -> c_int {
    sqlite::SQLITE_OK
}

unsafe extern "C" fn file_size(file: *mut sqlite::sqlite3_file, size: *mut i64) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_FSTAT, || {
        // SAFETY: SQLite passes an open file of this VFS.
        let (_, _, real) = unsafe { parts(file) };
        let bytes = match real.size() {
            Ok(bytes) => bytes,
            Err(code) => return code.0,
        };
        // SAFETY: SQLite provides a valid out-pointer.
        unsafe { *size = i64::try_from(bytes).unwrap_or(i64::MAX) };
        sqlite::SQLITE_OK
    })
}

/// Denies locks above SHARED, which would let the connection leave WAL mode, or checkpoint and
/// delete the WAL on close.
unsafe extern "C" fn lock(file: *mut sqlite::sqlite3_file, level: c_int) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_LOCK, || {
        // SAFETY: SQLite passes an open file of this VFS.
        let (kind, shim, real) = unsafe { parts(file) };
        if kind == Kind::Main && level > sqlite::SQLITE_LOCK_SHARED {
            return sqlite::SQLITE_BUSY;
        }
        match real.methods().xLock {
            Some(lock) => shim.disk_call(|| {
                // SAFETY: SQLite's arguments are forwarded unchanged to the underlying file.
                unsafe { lock(real.as_ptr(), level) }
            }),
            None => sqlite::SQLITE_IOERR_LOCK,
        }
    })
}

unsafe extern "C" fn unlock(file: *mut sqlite::sqlite3_file, level: c_int) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let (_, _, real) = unsafe { parts(file) };
    match real.methods().xUnlock {
        // SAFETY: SQLite's arguments are forwarded unchanged to the underlying file.
        Some(unlock) => unsafe { unlock(real.as_ptr(), level) },
        None => sqlite::SQLITE_IOERR_UNLOCK,
    }
}

unsafe extern "C" fn check_reserved_lock(
    file: *mut sqlite::sqlite3_file,
    reserved: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let (_, _, real) = unsafe { parts(file) };
    match real.methods().xCheckReservedLock {
        // SAFETY: SQLite's arguments are forwarded unchanged to the underlying file.
        Some(check) => unsafe { check(real.as_ptr(), reserved) },
        None => sqlite::SQLITE_IOERR_CHECKRESERVEDLOCK,
    }
}

unsafe extern "C" fn file_control(
    file: *mut sqlite::sqlite3_file,
    operation: c_int,
    argument: *mut c_void,
) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR, || {
        // SAFETY: SQLite passes an open file of this VFS.
        let (_, shim, real) = unsafe { parts(file) };
        match real.methods().xFileControl {
            Some(control) => shim.disk_call(|| {
                // SAFETY: SQLite's arguments are forwarded unchanged to the underlying file.
                unsafe { control(real.as_ptr(), operation, argument) }
            }),
            None => sqlite::SQLITE_NOTFOUND,
        }
    })
}

unsafe extern "C" fn sector_size(file: *mut sqlite::sqlite3_file) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let (_, _, real) = unsafe { parts(file) };
    match real.methods().xSectorSize {
        // SAFETY: the underlying file is open.
        Some(size) => unsafe { size(real.as_ptr()) },
        None => 0,
    }
}

unsafe extern "C" fn device_characteristics(file: *mut sqlite::sqlite3_file) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let (_, _, real) = unsafe { parts(file) };
    match real.methods().xDeviceCharacteristics {
        // SAFETY: the underlying file is open.
        Some(characteristics) => unsafe { characteristics(real.as_ptr()) },
        None => 0,
    }
}

unsafe extern "C" fn shm_map(
    file: *mut sqlite::sqlite3_file,
    region: c_int,
    bytes: c_int,
    extend: c_int,
    address: *mut *mut c_void,
) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_SHMMAP, || {
        // SAFETY: SQLite passes an open file of this VFS.
        let (_, shim, real) = unsafe { parts(file) };
        match real.methods().xShmMap {
            Some(map) => shim.disk_call(|| {
                // SAFETY: SQLite's arguments are forwarded unchanged to the underlying file.
                unsafe { map(real.as_ptr(), region, bytes, extend, address) }
            }),
            None => sqlite::SQLITE_IOERR_SHMMAP,
        }
    })
}

/// The owner holds WRITE and CHECKPOINT for its lifetime, so those two locks are removed
/// from the requested range.
unsafe extern "C" fn shm_lock(
    file: *mut sqlite::sqlite3_file,
    first: c_int,
    count: c_int,
    flags: c_int,
) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_SHMLOCK, || {
        // SAFETY: SQLite passes an open file of this VFS.
        let (_, shim, real) = unsafe { parts(file) };
        let mut first = first;
        let mut count = count;
        if shim.is_writer() {
            let held = (c_int::from(index::LOCK_CHECKPOINT) + 1 - first).clamp(0, count);
            first += held;
            count -= held;
        }
        // Locking out all WAL readers precedes a restart (`walRestartLog`). On SQLITE_BUSY, SQLite
        // keeps appending to the current WAL instead.
        let is_exclusive = flags == sqlite::SQLITE_SHM_LOCK | sqlite::SQLITE_SHM_EXCLUSIVE;
        let is_restart = first == c_int::from(index::LOCK_READ_0) + 1 && count == 4;
        if is_exclusive && is_restart && shim.needs_wal() {
            return sqlite::SQLITE_BUSY;
        }
        if count == 0 {
            return sqlite::SQLITE_OK;
        }
        match real.methods().xShmLock {
            Some(lock) => shim.disk_call(|| {
                // SAFETY: the range is SQLite's or a subrange of it, applied to the underlying
                // file.
                unsafe { lock(real.as_ptr(), first, count, flags) }
            }),
            None => sqlite::SQLITE_IOERR_SHMLOCK,
        }
    })
}

unsafe extern "C" fn shm_barrier(file: *mut sqlite::sqlite3_file) {
    // SAFETY: SQLite passes an open file of this VFS.
    let (_, _, real) = unsafe { parts(file) };
    real.barrier();
}

/// Never deletes the WAL-index on close, because the WAL is kept too.
unsafe extern "C" fn shm_unmap(file: *mut sqlite::sqlite3_file, _delete: c_int) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let (_, _, real) = unsafe { parts(file) };
    match real.methods().xShmUnmap {
        // SAFETY: the underlying file is open.
        Some(unmap) => unsafe { unmap(real.as_ptr(), 0) },
        None => sqlite::SQLITE_OK,
    }
}

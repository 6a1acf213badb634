//! A fault-injecting wrapper around SQLite's default VFS.
//!
//! [`register`] makes the wrapper the default VFS, so it also underlies any VFS that is later
//! layered on the default. One fault can be armed at a time, and it triggers once. The state is
//! global because a layered VFS calls inherited methods with its own VFS object.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::fmt;
use std::mem::offset_of;
use std::ptr;
use std::str::FromStr;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use libsqlite3_sys as sqlite;

/// The VFS calls that can be made to fail.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Call {
    /// xWrite on a WAL, which happens after the cluster has committed the transaction.
    WalWrite,
    /// xTruncate on a WAL.
    WalTruncate,
    /// xShmMap of a region of the WAL-index that this process has not mapped yet.
    ShmExtend,
    /// xShmMap by a writer, of any region but the first.
    ShmMap,
    /// xWrite on a main database file, which happens during a checkpoint.
    MainWrite,
    /// xTruncate on a main database file.
    MainTruncate,
}

/// How a call fails.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Failure {
    /// An I/O error. The call has no effect.
    Io,
    /// The disk is full. The call has no effect.
    Full,
    /// The disk is full after half of the bytes are written.
    Short,
    /// The process is killed with SIGKILL during the call.
    Kill,
}

/// A fault: which call fails, and how.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Fault {
    /// The kind of call.
    pub call: Call,
    /// The nth matching call after arming fails, counted from 1.
    pub number: u32,
    /// How the call fails.
    pub failure: Failure,
    /// Whether counting starts only after the first WAL write, that is, after the Raft commit.
    pub after_release: bool,
}

impl Call {
    /// All variants.
    pub const ALL: [Self; 6] = [
        Self::WalWrite,
        Self::WalTruncate,
        Self::ShmExtend,
        Self::ShmMap,
        Self::MainWrite,
        Self::MainTruncate,
    ];
}

impl Failure {
    /// All variants.
    pub const ALL: [Self; 4] = [Self::Io, Self::Full, Self::Short, Self::Kill];
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            call,
            number,
            failure,
            after_release,
        } = self;
        write!(f, "{call:?} {number} {failure:?} {after_release}")
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = || format!("invalid fault {text:?}");
        let words: Vec<&str> = text.split_whitespace().collect();
        let [call, number, failure, after_release] = words[..] else {
            return Err(malformed());
        };
        let call = Call::ALL.into_iter().find(|it| format!("{it:?}") == call);
        let failure = Failure::ALL
            .into_iter()
            .find(|it| format!("{it:?}") == failure);
        Ok(Self {
            call: call.ok_or_else(malformed)?,
            number: number.parse().map_err(|_| malformed())?,
            failure: failure.ok_or_else(malformed)?,
            after_release: after_release.parse().map_err(|_| malformed())?,
        })
    }
}

#[derive(Default)]
struct State {
    armed: Option<Fault>,
    /// Whether a WAL has been written since the fault was armed.
    released: bool,
    regions_mapped: c_int,
}

static STATE: Mutex<State> = Mutex::new(State {
    armed: None,
    released: false,
    regions_mapped: 0,
});

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Arms a fault, replacing any previous one.
pub fn arm(fault: Fault) {
    let mut state = state();
    state.armed = Some(fault);
    state.released = false;
}

/// Disarms the fault. Returns `true` if a fault was armed and had not triggered.
pub fn disarm() -> bool {
    state().armed.take().is_some()
}

/// Returns whether a fault is armed and has not triggered.
#[must_use]
pub fn is_armed() -> bool {
    state().armed.is_some()
}

/// Counts a call and returns the failure to inject, if the armed fault triggers.
fn check_fault(call: Call) -> Option<Failure> {
    let mut state = state();
    let released = state.released;
    state.released |= call == Call::WalWrite;
    let fault = state.armed.as_mut()?;
    if fault.call != call || (fault.after_release && !released) {
        return None;
    }
    fault.number = fault.number.saturating_sub(1);
    if fault.number > 0 {
        return None;
    }
    let fault = state.armed.take()?;
    announce(fault);
    if fault.failure == Failure::Kill {
        let this = rustix::process::getpid();
        rustix::process::kill_process(this, rustix::process::Signal::KILL)
            .expect("failed to send SIGKILL");
    }
    Some(fault.failure)
}

fn announce(fault: Fault) {
    use std::io::Write as _;
    // The message only helps to debug a failed test.
    let _ = writeln!(std::io::stderr(), "fault triggered: {fault}");
}

/// The file object that SQLite allocates. The base VFS's file object follows it in memory.
#[repr(C)]
struct FaultyFile {
    base: sqlite::sqlite3_file,
    is_wal: u64,
}

const _: () = assert!(size_of::<FaultyFile>().is_multiple_of(8));
const _: () = assert!(offset_of!(FaultyFile, base) == 0);

static METHODS: sqlite::sqlite3_io_methods = sqlite::sqlite3_io_methods {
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

struct BaseVfs(*mut sqlite::sqlite3_vfs);

// SAFETY: SQLite requires that a registered VFS can be used from any thread.
unsafe impl Send for BaseVfs {}
// SAFETY: as above.
unsafe impl Sync for BaseVfs {}

static BASE_VFS: OnceLock<BaseVfs> = OnceLock::new();

/// Registers the faulty VFS as the default. Call this once, before any other use of SQLite.
///
/// # Panics
///
/// If SQLite has no default VFS, or on a second call.
pub fn register() {
    // SAFETY: no arguments; the default VFS is never unregistered.
    let base_vfs = unsafe { sqlite::sqlite3_vfs_find(ptr::null()) };
    assert!(!base_vfs.is_null(), "SQLite has no default VFS");
    // SAFETY: a registered VFS is a valid object.
    let mut ours = unsafe { *base_vfs };
    ours.szOsFile += c_int::try_from(size_of::<FaultyFile>()).expect("a small struct");
    ours.pNext = ptr::null_mut();
    ours.zName = c"faulty".as_ptr();
    ours.xOpen = Some(open);
    assert!(
        BASE_VFS.set(BaseVfs(base_vfs)).is_ok(),
        "the VFS is already registered"
    );
    // SAFETY: the object is leaked, so it outlives its registration.
    let code = unsafe { sqlite::sqlite3_vfs_register(Box::leak(Box::new(ours)), 1) };
    assert_eq!(code, sqlite::SQLITE_OK, "registering the VFS");
}

/// Returns the base VFS's file object and its methods.
///
/// # Safety
///
/// `file` must be an open file of this VFS.
unsafe fn real(
    file: *mut sqlite::sqlite3_file,
) -> (
    *mut sqlite::sqlite3_file,
    &'static sqlite::sqlite3_io_methods,
) {
    let real = file.wrapping_byte_add(size_of::<FaultyFile>());
    // SAFETY: `open` opened the base file, whose methods are a static table of the base VFS.
    (real, unsafe { &*(*real).pMethods })
}

/// Returns whether the file is a WAL.
///
/// # Safety
///
/// `file` must be an open file of this VFS.
unsafe fn is_wal(file: *mut sqlite::sqlite3_file) -> bool {
    // SAFETY: the caller guarantees that `file` is a `FaultyFile`.
    unsafe { (*file.cast::<FaultyFile>()).is_wal == 1 }
}

unsafe extern "C" fn open(
    _vfs: *mut sqlite::sqlite3_vfs,
    name: sqlite::sqlite3_filename,
    file: *mut sqlite::sqlite3_file,
    flags: c_int,
    flags_out: *mut c_int,
) -> c_int {
    let Some(BaseVfs(base_vfs)) = BASE_VFS.get() else {
        return sqlite::SQLITE_CANTOPEN;
    };
    let is_wal = flags & sqlite::SQLITE_OPEN_WAL != 0;
    let is_ours = is_wal || flags & sqlite::SQLITE_OPEN_MAIN_DB != 0;
    let real = if is_ours {
        file.wrapping_byte_add(size_of::<FaultyFile>())
    } else {
        file
    };
    // SAFETY: szOsFile covers both file objects, and the other arguments are SQLite's.
    unsafe {
        (*file).pMethods = ptr::null();
        let Some(open) = (**base_vfs).xOpen else {
            return sqlite::SQLITE_CANTOPEN;
        };
        let code = open(*base_vfs, name, real, flags, flags_out);
        if code == sqlite::SQLITE_OK && is_ours {
            file.cast::<FaultyFile>().write(FaultyFile {
                base: sqlite::sqlite3_file {
                    pMethods: &raw const METHODS,
                },
                is_wal: is_wal.into(),
            });
        }
        code
    }
}

unsafe extern "C" fn write(
    file: *mut sqlite::sqlite3_file,
    bytes: *const c_void,
    count: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite calls the methods with one of our open files.
    let ((real, methods), is_wal) = unsafe { (real(file), is_wal(file)) };
    let write = methods.xWrite.expect("missing xWrite");
    let call = if is_wal {
        Call::WalWrite
    } else {
        Call::MainWrite
    };
    match check_fault(call) {
        // SAFETY: SQLite's arguments are forwarded to the corresponding base file.
        None => unsafe { write(real, bytes, count, offset) },
        Some(Failure::Short) => {
            // SAFETY: as above, with fewer bytes of the same buffer.
            let _ = unsafe { write(real, bytes, count / 2, offset) };
            sqlite::SQLITE_FULL
        }
        Some(Failure::Full) => sqlite::SQLITE_FULL,
        Some(_) => sqlite::SQLITE_IOERR_WRITE,
    }
}

unsafe extern "C" fn truncate(file: *mut sqlite::sqlite3_file, size: i64) -> c_int {
    // SAFETY: SQLite calls the methods with one of our open files.
    let ((real, methods), is_wal) = unsafe { (real(file), is_wal(file)) };
    let call = if is_wal {
        Call::WalTruncate
    } else {
        Call::MainTruncate
    };
    match check_fault(call) {
        // SAFETY: SQLite's arguments are forwarded to the corresponding base file.
        None => unsafe { methods.xTruncate.expect("missing xTruncate")(real, size) },
        Some(_) => sqlite::SQLITE_IOERR_TRUNCATE,
    }
}

unsafe extern "C" fn shm_map(
    file: *mut sqlite::sqlite3_file,
    region: c_int,
    bytes: c_int,
    extend: c_int,
    address: *mut *mut c_void,
) -> c_int {
    // SAFETY: SQLite calls the methods with one of our open files.
    let (real, methods) = unsafe { real(file) };
    let map = methods.xShmMap.expect("missing xShmMap");
    if extend != 0 {
        let is_new = region >= state().regions_mapped;
        let failure = if is_new {
            check_fault(Call::ShmExtend)
        } else {
            None
        };
        let failure = failure.or_else(|| {
            let counts = region > 0;
            counts.then(|| check_fault(Call::ShmMap)).flatten()
        });
        match failure {
            None => {}
            Some(Failure::Io) => return sqlite::SQLITE_IOERR_SHMMAP,
            Some(_) => return sqlite::SQLITE_IOERR_SHMSIZE,
        }
    }
    // SAFETY: SQLite's arguments are forwarded to the corresponding base file.
    let code = unsafe { map(real, region, bytes, extend, address) };
    if code == sqlite::SQLITE_OK && extend != 0 {
        let mut state = state();
        state.regions_mapped = state.regions_mapped.max(region + 1);
    }
    code
}

/// Defines methods that only forward to the base VFS.
macro_rules! forwarded {
    ($($name:ident => $method:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {$(
        unsafe extern "C" fn $name(
            file: *mut sqlite::sqlite3_file, $($argument: $kind),*
        ) -> $result {
            // SAFETY: SQLite calls the methods with one of our open files, and its arguments are
            // forwarded unchanged.
            unsafe {
                let (real, methods) = real(file);
                methods.$method.expect("missing VFS method")(real, $($argument),*)
            }
        }
    )*};
}

forwarded! {
    close => xClose() -> c_int;
    read => xRead(bytes: *mut c_void, count: c_int, offset: i64) -> c_int;
    sync => xSync(flags: c_int) -> c_int;
    file_size => xFileSize(size: *mut i64) -> c_int;
    lock => xLock(level: c_int) -> c_int;
    unlock => xUnlock(level: c_int) -> c_int;
    check_reserved_lock => xCheckReservedLock(reserved: *mut c_int) -> c_int;
    file_control => xFileControl(operation: c_int, argument: *mut c_void) -> c_int;
    sector_size => xSectorSize() -> c_int;
    device_characteristics => xDeviceCharacteristics() -> c_int;
    shm_lock => xShmLock(first: c_int, count: c_int, flags: c_int) -> c_int;
    shm_barrier => xShmBarrier() -> ();
    shm_unmap => xShmUnmap(delete: c_int) -> c_int;
}

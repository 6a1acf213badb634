//! Safe wrappers for the files and shared memory of SQLite's underlying VFS.

#![allow(unsafe_code)]

use std::alloc::{self, Layout};
use std::ffi::{c_int, c_void};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use libsqlite3_sys as sqlite;
use rusqlite::Connection;
use wallaby_wal::index;

use crate::disk::calls::{DiskTarget, disk_call};
use crate::resources::heap::AccountId;

/// An extended SQLite result code other than `SQLITE_OK`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct ResultCode(pub(crate) c_int);

impl ResultCode {
    pub(crate) const BUSY: Self = Self(sqlite::SQLITE_BUSY);
    pub(crate) const FULL: Self = Self(sqlite::SQLITE_FULL);
    pub(crate) const INTERRUPT: Self = Self(sqlite::SQLITE_INTERRUPT);
    pub(crate) const IOERR_FSYNC: Self = Self(sqlite::SQLITE_IOERR_FSYNC);
    pub(crate) const IOERR_READ: Self = Self(sqlite::SQLITE_IOERR_READ);
    pub(crate) const IOERR_SHM_MAP: Self = Self(sqlite::SQLITE_IOERR_SHMMAP);
    pub(crate) const IOERR_WRITE: Self = Self(sqlite::SQLITE_IOERR_WRITE);
    pub(crate) const READONLY: Self = Self(sqlite::SQLITE_READONLY);

    /// Converts a raw result code to a `Result`.
    pub(crate) const fn check(code: c_int) -> Result<(), Self> {
        if code == sqlite::SQLITE_OK {
            Ok(())
        } else {
            Err(Self(code))
        }
    }

    /// Converts a `Result` to a raw result code.
    pub(crate) const fn of(result: Result<(), Self>) -> c_int {
        match result {
            Ok(()) => sqlite::SQLITE_OK,
            Err(code) => code.0,
        }
    }
}

/// An operation on a WAL-index lock ("xShmLock" in the VFS documentation).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Lock {
    Exclusive,
    ReleaseExclusive,
}

/// An open file of the underlying VFS.
#[derive(Clone, Copy, Debug)]
pub(crate) struct File(NonNull<sqlite::sqlite3_file>);

/// SQLite's Unix VFS masks the length of a single transfer with 0x1ffff and then reports a short
/// write as "disk full".
const TRANSFER_BYTES_MAX: usize = 64 * 1024;

impl File {
    /// Wraps an open file.
    ///
    /// # Safety
    ///
    /// The file must be open, and must stay open while any copy of the result is in use. A main
    /// file must have methods of version 2 or later. Only one thread at a time may use the file.
    pub(crate) unsafe fn new(file: *mut sqlite::sqlite3_file) -> Option<Self> {
        NonNull::new(file).map(Self)
    }

    pub(crate) const fn as_ptr(self) -> *mut sqlite::sqlite3_file {
        self.0.as_ptr()
    }

    pub(crate) fn methods(self) -> &'static sqlite::sqlite3_io_methods {
        // SAFETY: `new` requires an open file, whose methods are a static table of the VFS.
        unsafe { &*self.0.as_ref().pMethods }
    }

    /// Reads at an offset. Reading past the end of the file is an error.
    pub(crate) fn read(self, bytes: &mut [u8], offset: u64) -> Result<(), ResultCode> {
        let read = self.methods().xRead.ok_or(ResultCode::IOERR_READ)?;
        let mut offset = position(offset, ResultCode::IOERR_READ)?;
        for chunk in bytes.chunks_mut(TRANSFER_BYTES_MAX) {
            let length = length(chunk.len());
            let code = disk_call(DiskTarget::Database, || {
                // SAFETY: the file is open (`new`), and the buffer has `length` bytes.
                unsafe { read(self.as_ptr(), chunk.as_mut_ptr().cast(), length, offset) }
            });
            ResultCode::check(code)?;
            offset += i64::from(length);
        }
        Ok(())
    }

    /// Writes at an offset, in chunks of at most `TRANSFER_BYTES_MAX`.
    pub(crate) fn write(self, bytes: &[u8], offset: u64) -> Result<(), ResultCode> {
        let write = self.methods().xWrite.ok_or(ResultCode::IOERR_WRITE)?;
        let mut offset = position(offset, ResultCode::IOERR_WRITE)?;
        for chunk in bytes.chunks(TRANSFER_BYTES_MAX) {
            let length = length(chunk.len());
            let code = disk_call(DiskTarget::Database, || {
                // SAFETY: the file is open (`new`), and the buffer has `length` bytes.
                unsafe { write(self.as_ptr(), chunk.as_ptr().cast(), length, offset) }
            });
            ResultCode::check(code)?;
            offset += i64::from(length);
        }
        Ok(())
    }

    /// Returns the size of the file in bytes.
    pub(crate) fn size(self) -> Result<u64, ResultCode> {
        let size = self.methods().xFileSize.ok_or(ResultCode::IOERR_READ)?;
        let mut bytes = 0;
        ResultCode::check(disk_call(DiskTarget::Database, || {
            // SAFETY: the file is open (`new`), and `bytes` is a valid out-pointer.
            unsafe { size(self.as_ptr(), &raw mut bytes) }
        }))?;
        u64::try_from(bytes).map_err(|_| ResultCode::IOERR_READ)
    }

    /// Maps a region of the WAL-index, creating the region if necessary.
    pub(crate) fn region(self, number: u32) -> Result<Region, ResultCode> {
        let map = self.methods().xShmMap.ok_or(ResultCode::IOERR_SHM_MAP)?;
        let number = c_int::try_from(number).map_err(|_| ResultCode::IOERR_SHM_MAP)?;
        let bytes = length(index::REGION_BYTES);
        let mut region = ptr::null_mut::<c_void>();
        let code = disk_call(DiskTarget::Database, || {
            // SAFETY: the file is an open main file (`new`), and `region` is a valid out-pointer.
            unsafe { map(self.as_ptr(), number, bytes, 1, &raw mut region) }
        });
        ResultCode::check(code)?;
        NonNull::new(region)
            .map(|region| Region(region.cast()))
            .ok_or(ResultCode::IOERR_SHM_MAP)
    }

    /// Acquires or releases `count` consecutive WAL-index locks, starting at `first`.
    pub(crate) fn lock(self, first: u8, count: u8, lock: Lock) -> Result<(), ResultCode> {
        let method = self.methods().xShmLock.ok_or(ResultCode::BUSY)?;
        let flags = sqlite::SQLITE_SHM_EXCLUSIVE
            | match lock {
                Lock::Exclusive => sqlite::SQLITE_SHM_LOCK,
                Lock::ReleaseExclusive => sqlite::SQLITE_SHM_UNLOCK,
            };
        ResultCode::check(disk_call(DiskTarget::Database, || {
            // SAFETY: the file is an open main file (`new`), and the eight locks contain the range.
            unsafe { method(self.as_ptr(), first.into(), count.into(), flags) }
        }))
    }

    /// Issues a memory barrier: earlier WAL-index writes become visible before later ones.
    pub(crate) fn barrier(self) {
        if let Some(barrier) = self.methods().xShmBarrier {
            // SAFETY: the file is an open main file (`new`).
            unsafe { barrier(self.as_ptr()) };
        }
    }
}

/// One mapped region of the WAL-index, shared with the readers of all processes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Region(NonNull<AtomicU32>);

const WORD_BYTES: usize = 4;
const WORDS: usize = index::REGION_BYTES / WORD_BYTES;

impl Region {
    fn words(&self) -> &[AtomicU32] {
        // SAFETY: xShmMap maps REGION_BYTES page-aligned bytes for as long as the main file is
        // open, which outlasts every use (`File::new`). All processes write to the region with
        // single stores of aligned words or parts of words.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr(), WORDS) }
    }

    /// Copies bytes out of the region. The offset and the length must be multiples of four.
    pub(crate) fn read(self, offset: usize, bytes: &mut [u8]) {
        let words = &self.words()[offset / WORD_BYTES..];
        let (chunks, rest) = bytes.as_chunks_mut::<WORD_BYTES>();
        assert!(rest.is_empty(), "length must be a multiple of four");
        for (chunk, word) in chunks.iter_mut().zip(words) {
            *chunk = word.load(Ordering::Acquire).to_le_bytes();
        }
    }

    /// Copies bytes into the region, storing only the words that differ. The offset and the length
    /// must be multiples of four.
    ///
    /// Concurrent readers are using most of the hash table, so unchanged words must keep their
    /// value at every instant.
    pub(crate) fn write(self, offset: usize, bytes: &[u8]) {
        let words = &self.words()[offset / WORD_BYTES..];
        for (chunk, word) in bytes.as_chunks::<WORD_BYTES>().0.iter().zip(words) {
            let value = u32::from_le_bytes(*chunk);
            if word.load(Ordering::Relaxed) != value {
                word.store(value, Ordering::Release);
            }
        }
    }

    /// Reads one word. The offset must be a multiple of four.
    pub(crate) fn word(self, offset: usize) -> u32 {
        self.words()[offset / WORD_BYTES].load(Ordering::Acquire)
    }

    /// Writes one word. The offset must be a multiple of four.
    pub(crate) fn set_word(self, offset: usize, value: u32) {
        self.words()[offset / WORD_BYTES].store(value, Ordering::Release);
    }
}

/// Returns the VFS file object of a connection's main database.
pub(crate) fn main_file(
    connection: &Connection,
) -> Result<NonNull<sqlite::sqlite3_file>, ResultCode> {
    let mut file = ptr::null_mut::<sqlite::sqlite3_file>();
    // SAFETY: the connection is open and used on its own thread, and this opcode stores one pointer
    // through the out-pointer.
    let code = unsafe {
        sqlite::sqlite3_file_control(
            connection.handle(),
            c"main".as_ptr(),
            sqlite::SQLITE_FCNTL_FILE_POINTER,
            (&raw mut file).cast(),
        )
    };
    ResultCode::check(code)?;
    NonNull::new(file).ok_or(ResultCode(sqlite::SQLITE_CANTOPEN))
}

/// Frees the lookaside memory of a connection that has not been used yet.
pub(crate) fn disable_lookaside(connection: &Connection) -> Result<(), ResultCode> {
    let option = sqlite::SQLITE_DBCONFIG_LOOKASIDE;
    let (buffer, none) = (ptr::null_mut::<c_void>(), 0 as c_int);
    // SAFETY: the connection is open. The option takes a buffer, a slot size and a slot count.
    ResultCode::check(unsafe {
        sqlite::sqlite3_db_config(connection.handle(), option, buffer, none, none)
    })
}

/// Runs a checkpoint (`sqlite3_wal_checkpoint_v2`).
pub(crate) fn checkpoint(connection: &Connection, mode: c_int) -> Result<(), ResultCode> {
    // SAFETY: the connection is open and used on its own thread. SQLite accepts null for the frame
    // counts, which the caller reads from the WAL-index instead.
    ResultCode::check(unsafe {
        sqlite::sqlite3_wal_checkpoint_v2(
            connection.handle(),
            c"main".as_ptr(),
            mode,
            ptr::null_mut(),
            ptr::null_mut(),
        )
    })
}

/// Compiles a statement, and interrupts that at `deadline`. Removes any progress handler.
pub(crate) fn compile_until(
    connection: &Connection,
    sql: &str,
    deadline: Instant,
) -> rusqlite::Result<()> {
    unsafe extern "C" fn has_passed(deadline: *mut c_void) -> c_int {
        // SAFETY: the argument is the deadline of the running `compile_until`.
        c_int::from(Instant::now() >= unsafe { *deadline.cast::<Instant>() })
    }
    let context = ptr::from_ref(&deadline).cast_mut().cast();
    // SAFETY: the connection is open and used on its own thread. The handler only reads `deadline`,
    // and is removed before this function returns.
    unsafe {
        sqlite::sqlite3_progress_handler(connection.handle(), 1, Some(has_passed), context);
        let compiled = connection.prepare(sql).map(drop);
        sqlite::sqlite3_progress_handler(connection.handle(), 0, None, ptr::null_mut());
        compiled
    }
}

/// Sets SQLite's process-wide heap limit in bytes. Zero means no limit.
pub(crate) fn set_heap_limit(bytes: u64) {
    let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
    // SAFETY: the function takes no pointers and does its own locking.
    unsafe { sqlite::sqlite3_hard_heap_limit64(bytes) };
}

/// Makes SQLite allocate from Rust's global allocator, so that the process has one heap, and one
/// place that returns free memory to the operating system. It also enables the accounts of
/// [`crate::HeapAccount`]. Returns `false`, and changes nothing, if SQLite has already been used.
/// Call this before any other thread can use SQLite.
pub fn use_global_allocator() -> bool {
    extern "C" fn round_up(bytes: c_int) -> c_int {
        bytes.saturating_add(7) & !7
    }
    extern "C" fn start(_: *mut c_void) -> c_int {
        sqlite::SQLITE_OK
    }
    extern "C" fn stop(_: *mut c_void) {}
    let methods = sqlite::sqlite3_mem_methods {
        xMalloc: Some(allocate),
        xFree: Some(free),
        xRealloc: Some(reallocate),
        xSize: Some(allocated_bytes),
        xRoundup: Some(round_up),
        xInit: Some(start),
        xShutdown: Some(stop),
        pAppData: ptr::null_mut(),
    };
    // SAFETY: this option takes a pointer to the methods, which SQLite copies.
    let code = unsafe { sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_MALLOC, &raw const methods) };
    code == sqlite::SQLITE_OK
        // SQLite's own accounting holds a global lock, under which no allocation could wait.
        // SAFETY: this option takes an integer.
        && unsafe { sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_MEMSTATUS, 0 as c_int) }
            == sqlite::SQLITE_OK
}

/// Precedes each of SQLite's allocations, which need 8-byte alignment.
#[derive(Clone, Copy)]
#[repr(C, align(8))]
struct Header {
    bytes: c_int,
    account: AccountId,
}

impl Header {
    fn layout(self) -> Layout {
        let bytes = size_of::<Self>() + self.bytes.unsigned_abs() as usize;
        Layout::from_size_align(bytes, align_of::<Self>())
            .expect("SQLite allocates less than 2 GiB")
    }

    fn charged_bytes(self) -> u64 {
        self.layout().size() as u64
    }

    /// Returns the block that starts with the header of an allocation.
    ///
    /// # Safety
    ///
    /// `memory` is a live, non-null result of [`Self::write`].
    unsafe fn block_of(memory: *mut c_void) -> *mut Self {
        // SAFETY: guaranteed by the caller.
        unsafe { memory.cast::<Self>().sub(1) }
    }

    /// Writes the header of a block, and returns the address after it. If the block is null, takes
    /// back the charge for it instead.
    ///
    /// # Safety
    ///
    /// `block` is null, or was allocated with `self.layout()`.
    unsafe fn write(self, block: *mut u8) -> *mut c_void {
        if block.is_null() {
            self.account.refund(self.charged_bytes());
            return ptr::null_mut();
        }
        // SAFETY: the block is aligned, and starts with the header.
        unsafe {
            block.cast::<Self>().write(self);
            block.cast::<Self>().add(1).cast()
        }
    }
}

extern "C" fn allocate(bytes: c_int) -> *mut c_void {
    let account = AccountId::current();
    let header = Header { bytes, account };
    if !account.charge(header.charged_bytes()) {
        return ptr::null_mut();
    }
    // SAFETY: the layout includes the header, so it is not empty.
    unsafe { header.write(alloc::alloc(header.layout())) }
}

unsafe extern "C" fn allocated_bytes(memory: *mut c_void) -> c_int {
    // SAFETY: SQLite passes only live, non-null results of `allocate` and `reallocate`.
    unsafe { Header::block_of(memory).read().bytes }
}

unsafe extern "C" fn reallocate(memory: *mut c_void, bytes: c_int) -> *mut c_void {
    // SAFETY: as in `allocated_bytes`. The header has the size that the block was allocated with.
    unsafe {
        let block = Header::block_of(memory);
        let old = block.read();
        let new = Header { bytes, ..old };
        // Both blocks exist while the content is copied.
        if !old.account.charge(new.charged_bytes()) {
            return ptr::null_mut();
        }
        let block = alloc::realloc(block.cast(), old.layout(), new.layout().size());
        if !block.is_null() {
            old.account.refund(old.charged_bytes());
        }
        new.write(block)
    }
}

unsafe extern "C" fn free(memory: *mut c_void) {
    // SAFETY: as in `reallocate`.
    unsafe {
        let block = Header::block_of(memory);
        let header = block.read();
        header.account.refund(header.charged_bytes());
        alloc::dealloc(block.cast(), header.layout());
    }
}

/// Returns random bytes from SQLite's generator, which is seeded by the operating system.
pub(crate) fn randomness<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    // SAFETY: the buffer holds the `N` bytes requested.
    unsafe { sqlite::sqlite3_randomness(length(N), bytes.as_mut_ptr().cast()) };
    bytes
}

fn length(bytes: usize) -> c_int {
    c_int::try_from(bytes).expect("transfers and regions have at most 64 KiB")
}

fn position(offset: u64, code: ResultCode) -> Result<i64, ResultCode> {
    i64::try_from(offset).map_err(|_| code)
}

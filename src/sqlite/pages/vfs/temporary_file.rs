//! SQLite's temporary files, implemented by [`SpillFile`] so that they are subject to its budgets.
//! A [`DatabaseImage`] is also private to its connection, and uses the same methods.
//!
//! Version 1 of the methods has no memory mapping, with which SQLite's sorter would make its whole
//! file resident.

#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::Arc;
use std::{io, ptr, slice};

use libsqlite3_sys as sqlite;

use crate::read::image::DatabaseImage;
use crate::resources::spill::SpillFile;
use crate::vfs::callback_panic::catch_callback_panic;

/// The object that SQLite allocates for a temporary file.
#[repr(C)]
pub(crate) struct TemporaryFile {
    base: sqlite::sqlite3_file,
    content: Box<Content>,
}

enum Content {
    Spill(SpillFile),
    Image(Arc<dyn DatabaseImage>),
}

impl Content {
    fn bytes(&self) -> u64 {
        match self {
            Self::Spill(file) => file.bytes(),
            Self::Image(image) => image.bytes(),
        }
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        match self {
            Self::Spill(file) => file.read_at(buffer, offset),
            Self::Image(image) => image.read_at(buffer, offset),
        }
    }

    fn writable(&self) -> io::Result<&SpillFile> {
        match self {
            Self::Spill(file) => Ok(file),
            Self::Image(_) => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
        }
    }
}

static METHODS: sqlite::sqlite3_io_methods = sqlite::sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(succeed),
    xFileSize: Some(file_size),
    xLock: Some(succeed),
    xUnlock: Some(succeed),
    xCheckReservedLock: Some(check_reserved_lock),
    xFileControl: Some(file_control),
    xSectorSize: Some(zero),
    xDeviceCharacteristics: Some(zero),
    xShmMap: None,
    xShmLock: None,
    xShmBarrier: None,
    xShmUnmap: None,
    xFetch: None,
    xUnfetch: None,
};

thread_local! {
    static LAST_ERROR: Cell<Option<io::Error>> = const { Cell::new(None) };
}

/// Takes the error of the last write to a temporary file that failed on this thread. SQLite itself
/// reports only a result code.
#[must_use]
pub fn take_temporary_file_error() -> Option<io::Error> {
    LAST_ERROR.take()
}

/// Opens `image`, or else an empty file.
///
/// # Safety
///
/// `file` must have space for a [`TemporaryFile`], and must not be open.
pub(crate) unsafe fn open(file: *mut sqlite::sqlite3_file, image: Option<Arc<dyn DatabaseImage>>) {
    let base = sqlite::sqlite3_file {
        pMethods: &raw const METHODS,
    };
    let content =
        Box::new(image.map_or_else(|| Content::Spill(SpillFile::default()), Content::Image));
    // SAFETY: guaranteed by the caller.
    unsafe {
        file.cast::<TemporaryFile>()
            .write(TemporaryFile { base, content });
    }
}

/// # Safety
///
/// `file` must have been opened by [`open`], and must stay open for `'a`.
unsafe fn content<'a>(file: *mut sqlite::sqlite3_file) -> &'a Content {
    // SAFETY: guaranteed by the caller.
    unsafe { &(*file.cast::<TemporaryFile>()).content }
}

unsafe extern "C" fn close(file: *mut sqlite::sqlite3_file) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_CLOSE, || {
        // SAFETY: SQLite passes an open file, and does not use it again.
        unsafe {
            ptr::drop_in_place(file.cast::<TemporaryFile>());
            (*file).pMethods = ptr::null();
        }
        sqlite::SQLITE_OK
    })
}

unsafe extern "C" fn read(
    file: *mut sqlite::sqlite3_file,
    bytes: *mut c_void,
    count: c_int,
    offset: i64,
) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_READ, || {
        let (Ok(length), Ok(offset)) = (usize::try_from(count), u64::try_from(offset)) else {
            return sqlite::SQLITE_IOERR_READ;
        };
        // SAFETY: SQLite passes an open file and a buffer of `count` bytes. The buffer may be
        // uninitialized, so it is zeroed before it is borrowed.
        let (content, buffer) = unsafe {
            ptr::write_bytes(bytes.cast::<u8>(), 0, length);
            let buffer = slice::from_raw_parts_mut(bytes.cast::<u8>(), length);
            (content(file), buffer)
        };
        match content.read_at(buffer, offset) {
            Err(_) => sqlite::SQLITE_IOERR_READ,
            Ok(()) if offset + length as u64 > content.bytes() => sqlite::SQLITE_IOERR_SHORT_READ,
            Ok(()) => sqlite::SQLITE_OK,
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
        let (Ok(length), Ok(offset)) = (usize::try_from(count), u64::try_from(offset)) else {
            return sqlite::SQLITE_IOERR_WRITE;
        };
        // SAFETY: SQLite passes an open file and `count` readable bytes.
        let (content, buffer) =
            unsafe { (content(file), slice::from_raw_parts(bytes.cast(), length)) };
        match content
            .writable()
            .and_then(|file| file.write_at(buffer, offset))
        {
            Ok(()) => sqlite::SQLITE_OK,
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                LAST_ERROR.set(Some(error));
                sqlite::SQLITE_FULL
            }
            Err(_) => sqlite::SQLITE_IOERR_WRITE,
        }
    })
}

unsafe extern "C" fn truncate(file: *mut sqlite::sqlite3_file, size: i64) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_TRUNCATE, || {
        // SAFETY: SQLite passes an open file.
        let content = unsafe { content(file) }.writable();
        match content.and_then(|file| file.truncate(u64::try_from(size).unwrap_or(0))) {
            Ok(()) => sqlite::SQLITE_OK,
            Err(_) => sqlite::SQLITE_IOERR_TRUNCATE,
        }
    })
}

unsafe extern "C" fn file_size(file: *mut sqlite::sqlite3_file, size: *mut i64) -> c_int {
    catch_callback_panic(sqlite::SQLITE_IOERR_FSTAT, || {
        // SAFETY: SQLite passes an open file and a valid out-pointer.
        unsafe { *size = i64::try_from(content(file).bytes()).unwrap_or(i64::MAX) };
        sqlite::SQLITE_OK
    })
}

pub(crate) unsafe extern "C" fn check_reserved_lock(
    _: *mut sqlite::sqlite3_file,
    reserved: *mut c_int,
) -> c_int {
    // SAFETY: SQLite provides a valid out-pointer.
    unsafe { *reserved = 0 };
    sqlite::SQLITE_OK
}

/// A file that only its connection sees needs neither locks nor durability.
pub(crate) extern "C" fn succeed(_: *mut sqlite::sqlite3_file, _: c_int) -> c_int {
    sqlite::SQLITE_OK
}

extern "C" fn file_control(_: *mut sqlite::sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    sqlite::SQLITE_NOTFOUND
}

pub(crate) extern "C" fn zero(_: *mut sqlite::sqlite3_file) -> c_int {
    0
}

//! The callbacks through which SQLite reports row changes and rollbacks to a [`Capture`].

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr;
use std::sync::Arc;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};
use wallaby_pages::{HeapLimitExemption, catch_callback_panic};

use super::last_failure;
use crate::changes::recorder::{Capture, Image, Recorder};
use crate::failure::Failure;

/// The name of the eponymous virtual table. Clients cannot create a table with this prefix.
const TABLE_NAME: &str = "sqlite_wallaby_capture";
const MODULE_NAME: &CStr = c"sqlite_wallaby_capture";

/// Installs the preupdate hook and the virtual table that observes rollbacks. Returns the name of
/// that table. It takes part in a transaction from the first statement that writes to it.
pub(crate) fn start_capture(
    connection: &Connection,
    capture: &Arc<Capture>,
) -> Result<&'static str, Failure> {
    let context = Arc::into_raw(Arc::clone(capture))
        .cast_mut()
        .cast::<c_void>();
    // SAFETY: the connection is open and borrowed by this thread. The module owns the reference
    // created above, and SQLite calls `release` once the module is replaced or the connection is
    // closed, or if this call fails. The hook is always replaced together with the module.
    unsafe {
        let database = connection.handle();
        let name = MODULE_NAME.as_ptr();
        ffi::sqlite3_preupdate_hook(database, None, ptr::null_mut());
        let code = ffi::sqlite3_create_module_v2(database, name, &MODULE, context, Some(release));
        if code != ffi::SQLITE_OK {
            return Err(last_failure(database, code));
        }
        ffi::sqlite3_preupdate_hook(database, Some(preupdate), context);
    }
    Ok(TABLE_NAME)
}

/// Removes the preupdate hook.
pub(crate) fn stop_capture(connection: &Connection) {
    // SAFETY: the connection is open and borrowed by this thread.
    unsafe { ffi::sqlite3_preupdate_hook(connection.handle(), None, ptr::null_mut()) };
}

unsafe extern "C" fn release(context: *mut c_void) {
    catch_callback_panic((), || {
        // SAFETY: the pointer came from `Arc::into_raw` in `start_capture`; SQLite calls this once.
        drop(unsafe { Arc::from_raw(context.cast_const().cast::<Capture>()) });
    });
}

unsafe extern "C" fn preupdate(
    context: *mut c_void,
    database: *mut ffi::sqlite3,
    operation: c_int,
    schema: *const c_char,
    table: *const c_char,
    old_rowid: i64,
    new_rowid: i64,
) {
    // SAFETY: the context is the capture that the module keeps alive, and the names are
    // NUL-terminated and valid during this call.
    let (capture, schema, table) = unsafe {
        (
            &*context.cast_const().cast::<Capture>(),
            CStr::from_ptr(schema),
            CStr::from_ptr(table),
        )
    };
    if schema != c"main" {
        return;
    }
    // Reading a new row expands its zeroblob in place. If that allocation fails, SQLite goes on to
    // insert from a null pointer. `Limits::value_bytes_max` bounds the size.
    let _exemption = (operation == ffi::SQLITE_INSERT).then(HeapLimitExemption::new);
    // SAFETY: the closures run within this callback, and the recorder copies each value at once.
    let old = |column| unsafe { read(database, ffi::sqlite3_preupdate_old, column) };
    // SAFETY: as above.
    let new = |column| unsafe { read(database, ffi::sqlite3_preupdate_new, column) };
    let (old, new): (Image<'_, '_>, Image<'_, '_>) = ((old_rowid, &old), (new_rowid, &new));
    catch_callback_panic((), || {
        capture.recorder().row(
            &table.to_string_lossy(),
            (operation != ffi::SQLITE_INSERT).then_some(old),
            (operation != ffi::SQLITE_DELETE).then_some(new),
        );
    });
}

type Reader = unsafe extern "C" fn(*mut ffi::sqlite3, c_int, *mut *mut ffi::sqlite3_value) -> c_int;

/// Returns `None` if the stored row ends before the column.
///
/// # Safety
/// The preupdate hook of `database` is running, and the result does not outlive it.
unsafe fn read<'v>(
    database: *mut ffi::sqlite3,
    reader: Reader,
    column: c_int,
) -> Result<Option<ValueRef<'v>>, Failure> {
    let mut value = ptr::null_mut();
    // SAFETY: guaranteed by the caller. The pointer of a value is read before its length, as SQLite
    // requires.
    unsafe {
        let code = reader(database, column, &raw mut value);
        if code != ffi::SQLITE_OK {
            return Err(last_failure(database, code));
        }
        let out_of_memory = || Failure::new(ffi::SQLITE_NOMEM, "out of memory");
        if value.is_null() {
            return Err(out_of_memory());
        }
        // SQLite has one static NULL for every column that does not exist.
        if value == ffi::sqlite3_column_value(ptr::null_mut(), 0) {
            return Ok(None);
        }
        let bytes = |start: *const u8| match usize::try_from(ffi::sqlite3_value_bytes(value)) {
            Ok(length) if !start.is_null() => Ok(std::slice::from_raw_parts(start, length)),
            // The pointer of an empty blob is null too.
            Ok(0) if ffi::sqlite3_errcode(database) != ffi::SQLITE_NOMEM => Ok(&[][..]),
            _ => Err(out_of_memory()),
        };
        Ok(Some(match ffi::sqlite3_value_type(value) {
            ffi::SQLITE_INTEGER => ValueRef::Integer(ffi::sqlite3_value_int64(value)),
            ffi::SQLITE_FLOAT => ValueRef::Real(ffi::sqlite3_value_double(value)),
            ffi::SQLITE_TEXT => ValueRef::Text(bytes(ffi::sqlite3_value_text(value))?),
            ffi::SQLITE_BLOB => ValueRef::Blob(bytes(ffi::sqlite3_value_blob(value).cast())?),
            _ => ValueRef::Null,
        }))
    }
}

/// An instance of the virtual table, which never has rows.
#[repr(C)]
struct Observer {
    base: ffi::sqlite3_vtab,
    capture: *const Capture,
}

type Table = *mut ffi::sqlite3_vtab;
type Cursor = *mut ffi::sqlite3_vtab_cursor;
type Arguments = *mut *mut ffi::sqlite3_value;

const MODULE: ffi::sqlite3_module = ffi::sqlite3_module {
    iVersion: 2,
    xConnect: Some(connect),
    xBestIndex: Some(best_index),
    xDisconnect: Some(disconnect),
    xOpen: Some(open),
    xUpdate: Some(update),
    xBegin: Some(begin),
    xRollback: Some(roll_back),
    xSavepoint: Some(open_savepoint),
    xRollbackTo: Some(roll_back_to),
    // SAFETY: the other fields are optional functions. SQLite needs those for cursors only after
    // `xOpen` has succeeded.
    ..unsafe { std::mem::zeroed() }
};

unsafe extern "C" fn connect(
    database: *mut ffi::sqlite3,
    context: *mut c_void,
    _: c_int,
    _: *const *const c_char,
    table: *mut Table,
    _: *mut *mut c_char,
) -> c_int {
    // SAFETY: SQLite passes an open connection and a place for the table. `base` consists of an
    // integer and pointers, which SQLite initializes.
    unsafe {
        let code = ffi::sqlite3_declare_vtab(database, c"CREATE TABLE x(unused)".as_ptr());
        if code == ffi::SQLITE_OK {
            let base = std::mem::zeroed();
            let capture = context.cast_const().cast();
            *table = Box::into_raw(Box::new(Observer { base, capture })).cast();
        }
        code
    }
}

unsafe extern "C" fn disconnect(table: Table) -> c_int {
    // SAFETY: the pointer came from `Box::into_raw` in `connect`; SQLite calls this once.
    drop(unsafe { Box::from_raw(table.cast::<Observer>()) });
    ffi::SQLITE_OK
}

extern "C" fn best_index(_: Table, _: *mut ffi::sqlite3_index_info) -> c_int {
    ffi::SQLITE_OK
}

extern "C" fn open(_: Table, _: *mut Cursor) -> c_int {
    ffi::SQLITE_AUTH
}

extern "C" fn update(_: Table, _: c_int, _: Arguments, _: *mut i64) -> c_int {
    ffi::SQLITE_AUTH
}

/// # Safety
/// `table` came from `connect`, and has not been disconnected.
unsafe fn notify(table: Table, event: impl FnOnce(&mut Recorder)) -> c_int {
    // SAFETY: guaranteed by the caller. A table keeps its module, and so the capture, alive.
    let capture = unsafe { &*(*table.cast::<Observer>()).capture };
    catch_callback_panic(ffi::SQLITE_INTERNAL, || {
        event(&mut capture.recorder());
        ffi::SQLITE_OK
    })
}

unsafe extern "C" fn begin(table: Table) -> c_int {
    // SAFETY: SQLite passes a connected table.
    unsafe { notify(table, Recorder::enlist) }
}

unsafe extern "C" fn roll_back(table: Table) -> c_int {
    // SAFETY: as above.
    unsafe { notify(table, Recorder::discard) }
}

unsafe extern "C" fn open_savepoint(table: Table, depth: c_int) -> c_int {
    let depth = usize::try_from(depth).unwrap_or(0);
    // SAFETY: as above.
    unsafe { notify(table, |recorder| recorder.open_savepoint(depth)) }
}

unsafe extern "C" fn roll_back_to(table: Table, depth: c_int) -> c_int {
    let depth = usize::try_from(depth).unwrap_or(0);
    // SAFETY: as above.
    unsafe { notify(table, |recorder| recorder.roll_back_to(depth)) }
}

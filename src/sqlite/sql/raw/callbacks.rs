//! The callbacks through which SQLite consults a connection's [`Guard`].

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::Arc;

use rusqlite::{Connection, ffi};
use wallaby_pages::catch_callback_panic;

use super::{call_function, last_failure};
use crate::failure::Failure;
use crate::guard::action::Action;
use crate::guard::authorizer::{Decision, Guard};
use crate::statement::counters::Changes;
use crate::statement::repeatable;

/// The approximate number of VDBE instructions between calls of the progress handler: a fraction of
/// a millisecond.
const PROGRESS_INSTRUCTIONS: c_int = 1000;

/// The key under which the connection keeps the guard alive.
const GUARD_KEY: &CStr = c"wallaby-guard";

/// Installs `guard` as the connection's authorizer and progress handler, and as the source of its
/// change counters. Also makes random numbers [`repeatable`]. Call this once per connection,
/// because setting an authorizer expires all prepared statements.
pub(crate) fn install(connection: &Connection, guard: &Arc<Guard>) -> Result<(), Failure> {
    let context = Arc::into_raw(Arc::clone(guard)).cast_mut().cast::<c_void>();
    // SAFETY: the connection is open and borrowed by this thread. It owns the reference created
    // above, and calls `release_guard` when it closes or if storing the pointer fails. The guard
    // therefore outlives all callbacks.
    unsafe {
        let database = connection.handle();
        let code =
            ffi::sqlite3_set_clientdata(database, GUARD_KEY.as_ptr(), context, Some(release_guard));
        if code != ffi::SQLITE_OK {
            return Err(last_failure(database, code));
        }
        ffi::sqlite3_set_authorizer(database, Some(authorize), context);
        ffi::sqlite3_progress_handler(database, PROGRESS_INSTRUCTIONS, Some(progress), context);
        let functions: [(&CStr, c_int, Function); 5] = [
            (c"changes", 0, changes),
            (c"total_changes", 0, total_changes),
            (c"last_insert_rowid", 0, last_insert_rowid),
            (c"random", 0, random),
            (c"randomblob", 1, random_blob),
        ];
        for (name, arguments, function) in functions {
            let name = name.as_ptr();
            let flags = ffi::SQLITE_UTF8 | ffi::SQLITE_INNOCUOUS;
            let code = ffi::sqlite3_create_function_v2(
                database,
                name,
                arguments,
                flags,
                context,
                Some(function),
                None,
                None,
                None,
            );
            if code != ffi::SQLITE_OK {
                return Err(last_failure(database, code));
            }
        }
    }
    Ok(())
}

/// The guard that [`install`] has given the connection, if any.
pub(crate) fn guard_of(connection: &Connection) -> Option<&Guard> {
    // SAFETY: the connection is open, and keeps the guard under this key until it closes.
    unsafe {
        let context = ffi::sqlite3_get_clientdata(connection.handle(), GUARD_KEY.as_ptr());
        context.cast_const().cast::<Guard>().as_ref()
    }
}

unsafe extern "C" fn release_guard(context: *mut c_void) {
    catch_callback_panic((), || {
        // SAFETY: the pointer came from `Arc::into_raw` in `install`; SQLite calls this once.
        drop(unsafe { Arc::from_raw(context.cast_const().cast::<Guard>()) });
    });
}

unsafe extern "C" fn authorize(
    context: *mut c_void,
    code: c_int,
    first: *const c_char,
    second: *const c_char,
    database: *const c_char,
    accessor: *const c_char,
) -> c_int {
    // SAFETY: the context is the guard that the connection keeps alive; the texts are null or
    // NUL-terminated and valid during this call.
    let (guard, first, second, database) = unsafe {
        (
            &*context.cast_const().cast::<Guard>(),
            name(first),
            name(second),
            name(database),
        )
    };
    let action = Action {
        code,
        first,
        second,
        database,
        is_in_trigger: !accessor.is_null(),
    };
    match catch_callback_panic(Decision::Deny, || guard.authorize(&action)) {
        Decision::Allow => ffi::SQLITE_OK,
        Decision::Deny => ffi::SQLITE_DENY,
        Decision::Ignore => ffi::SQLITE_IGNORE,
    }
}

/// # Safety
/// `text` is null or NUL-terminated and outlives the result.
unsafe fn name<'t>(text: *const c_char) -> Option<&'t [u8]> {
    if text.is_null() {
        return None;
    }
    // SAFETY: guaranteed by the caller.
    Some(unsafe { CStr::from_ptr(text) }.to_bytes())
}

unsafe extern "C" fn progress(context: *mut c_void) -> c_int {
    // SAFETY: the context is the guard that the connection keeps alive.
    let guard = unsafe { &*context.cast_const().cast::<Guard>() };
    c_int::from(catch_callback_panic(true, || guard.interrupts()))
}

type Arguments = *mut *mut ffi::sqlite3_value;
type Function = unsafe extern "C" fn(*mut ffi::sqlite3_context, c_int, Arguments);

unsafe extern "C" fn changes(context: *mut ffi::sqlite3_context, _: c_int, _: Arguments) {
    // SAFETY: SQLite passes the context of a call to a function that `install` registered.
    unsafe { return_changes(context, |changes| changes.last) };
}

unsafe extern "C" fn last_insert_rowid(context: *mut ffi::sqlite3_context, _: c_int, _: Arguments) {
    // SAFETY: as above. The user data of such a function is the connection's guard.
    unsafe {
        let database = ffi::sqlite3_context_db_handle(context);
        let guard = &*ffi::sqlite3_user_data(context).cast_const().cast::<Guard>();
        call_function(context, || {
            let rowid = guard.visible_rowid(ffi::sqlite3_last_insert_rowid(database));
            let rowid = rowid.map_err(|it| Failure::new(ffi::SQLITE_ERROR, it.to_string()))?;
            ffi::sqlite3_result_int64(context, rowid);
            Ok(())
        });
    }
}

unsafe extern "C" fn total_changes(context: *mut ffi::sqlite3_context, _: c_int, _: Arguments) {
    // SAFETY: as above.
    unsafe { return_changes(context, |changes| changes.total) };
}

/// # Safety
/// `context` belongs to a running call of a function whose user data is the connection's guard.
unsafe fn return_changes(context: *mut ffi::sqlite3_context, select: fn(Changes) -> i64) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let database = ffi::sqlite3_context_db_handle(context);
        let guard = &*ffi::sqlite3_user_data(context).cast_const().cast::<Guard>();
        call_function(context, || {
            let changes = guard.visible_changes(Changes {
                last: ffi::sqlite3_changes64(database),
                total: ffi::sqlite3_total_changes64(database),
            });
            ffi::sqlite3_result_int64(context, select(changes));
            Ok(())
        });
    }
}

fn randomize(zeros: &mut [u8]) {
    if !catch_callback_panic(false, || repeatable::randomize(zeros)) {
        let length = c_int::try_from(zeros.len()).unwrap_or(c_int::MAX);
        // SAFETY: the slice has at least this length.
        unsafe { ffi::sqlite3_randomness(length, zeros.as_mut_ptr().cast()) };
    }
}

unsafe extern "C" fn random(context: *mut ffi::sqlite3_context, _: c_int, _: Arguments) {
    let mut bytes = [0; 8];
    randomize(&mut bytes);
    // As in SQLite, `abs(random())` must never overflow.
    let number = i64::from_le_bytes(bytes).max(-i64::MAX);
    // SAFETY: SQLite passes the context of the call.
    unsafe { ffi::sqlite3_result_int64(context, number) };
}

unsafe extern "C" fn random_blob(context: *mut ffi::sqlite3_context, _: c_int, values: Arguments) {
    // SAFETY: SQLite passes the context of the call and one value. The allocation has `length`
    // bytes, is initialized before it is borrowed, and then belongs to SQLite.
    unsafe {
        let database = ffi::sqlite3_context_db_handle(context);
        let length_max = ffi::sqlite3_limit(database, ffi::SQLITE_LIMIT_LENGTH, -1);
        let length = match c_int::try_from(ffi::sqlite3_value_int64(*values).max(1)) {
            Ok(length) if length <= length_max => length,
            _ => return ffi::sqlite3_result_error_toobig(context),
        };
        let start = ffi::sqlite3_malloc(length).cast::<u8>();
        if start.is_null() {
            return ffi::sqlite3_result_error_nomem(context);
        }
        let bytes = length.unsigned_abs() as usize;
        start.write_bytes(0, bytes);
        randomize(std::slice::from_raw_parts_mut(start, bytes));
        ffi::sqlite3_result_blob(context, start.cast(), length, Some(ffi::sqlite3_free));
    }
}

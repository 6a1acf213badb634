//! Puts a check in front of one of SQLite's own functions. Its API can only replace a function, so
//! `pages/sqlite.c` keeps the original.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};
use wallaby_pages::catch_callback_panic;

use super::{bytes_of, call_function};
use crate::failure::Failure;

/// Takes the first two arguments of a call. Those that are neither text nor a BLOB are NULL.
pub(crate) type Check = Box<dyn Fn([ValueRef<'_>; 2]) -> Result<(), Failure> + Send>;

type Arguments = *mut *mut ffi::sqlite3_value;
type Function = unsafe extern "C" fn(*mut ffi::sqlite3_context, c_int, Arguments);

#[repr(C)]
struct Original {
    call: Option<Function>,
    user_data: *mut c_void,
}

/// The user data of a wrapper.
struct Wrapper {
    original: Original,
    check: Check,
}

unsafe extern "C" {
    fn wallaby_wrap_function(
        database: *mut ffi::sqlite3,
        name: *const c_char,
        arguments: c_int,
        wrapper: Function,
        user_data: *mut c_void,
        destroy: unsafe extern "C" fn(*mut c_void),
        original: *mut Original,
    ) -> c_int;

    fn wallaby_call_original(
        original: *const Original,
        context: *mut ffi::sqlite3_context,
        count: c_int,
        arguments: Arguments,
    );
}

/// Makes every call of a function on this connection pass `check` first.
pub(crate) fn wrap_function(
    connection: &Connection,
    name: &CStr,
    arguments: u8,
    check: Check,
) -> Result<(), Failure> {
    let original = Original {
        call: None,
        user_data: ptr::null_mut(),
    };
    let wrapper = Box::into_raw(Box::new(Wrapper { original, check }));
    // SAFETY: the connection is open and borrowed by this thread. SQLite owns the box from here on,
    // and calls `release` when it is done with it, also if this call fails.
    let code = unsafe {
        wallaby_wrap_function(
            connection.handle(),
            name.as_ptr(),
            arguments.into(),
            call,
            wrapper.cast(),
            release,
            &raw mut (*wrapper).original,
        )
    };
    match code {
        ffi::SQLITE_OK => Ok(()),
        _ => Err(Failure::new(code, format!("cannot replace {name:?}"))),
    }
}

unsafe extern "C" fn release(wrapper: *mut c_void) {
    catch_callback_panic((), || {
        // SAFETY: the pointer came from `Box::into_raw` above; SQLite calls this once.
        drop(unsafe { Box::from_raw(wrapper.cast::<Wrapper>()) });
    });
}

unsafe extern "C" fn call(context: *mut ffi::sqlite3_context, count: c_int, arguments: Arguments) {
    // SAFETY: SQLite passes the registered wrapper and `count` values, which are valid during this
    // call. The check has returned before the original can change them.
    unsafe {
        call_function(context, || {
            let wrapper = &*ffi::sqlite3_user_data(context).cast::<Wrapper>();
            let values = std::slice::from_raw_parts(arguments, count.unsigned_abs() as usize);
            let content = |number| values.get(number).map_or(ValueRef::Null, |it| content(*it));
            (wrapper.check)([0, 1].map(content))?;
            wallaby_call_original(&raw const wrapper.original, context, count, arguments);
            Ok(())
        });
    }
}

/// The bytes of a text or a BLOB, which takes no conversion.
///
/// # Safety
/// `value` is valid, and stays unchanged for `'a`.
unsafe fn content<'a>(value: *mut ffi::sqlite3_value) -> ValueRef<'a> {
    // SAFETY: guaranteed by the caller. The pointer is read before the length, as SQLite requires.
    unsafe {
        let bytes = |start| bytes_of(start, ffi::sqlite3_value_bytes(value));
        match ffi::sqlite3_value_type(value) {
            ffi::SQLITE_TEXT => ValueRef::Text(bytes(ffi::sqlite3_value_text(value))),
            ffi::SQLITE_BLOB => ValueRef::Blob(bytes(ffi::sqlite3_value_blob(value).cast())),
            _ => ValueRef::Null,
        }
    }
}

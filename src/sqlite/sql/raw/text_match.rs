//! Registers the functions behind the operators LIKE, GLOB and REGEXP.
//!
//! SQLite turns `name LIKE 'a%'` into a range of an index only for a function with a private flag,
//! which its API cannot set. [`Definition`] is the one place where Wallaby relies on a private
//! structure of SQLite, whose version is pinned. The structure is validated before it is written.

use std::ffi::{CStr, CString, c_int, c_void};

use rusqlite::{Connection, ffi};
use wallaby_pages::catch_callback_panic;

use super::{Prepared, bytes_of, call_function, last_failure};
use crate::failure::Failure;

/// Takes the pattern, the text, and the escape character if the call has one. NULL is `None`.
pub(crate) type Matcher = Box<dyn FnMut(&[Option<&[u8]>]) -> Result<Option<bool>, Failure> + Send>;

/// A function that compares a text with a pattern.
pub(crate) struct TextMatch {
    pub(crate) name: &'static CStr,
    /// 2 or 3.
    pub(crate) arguments: u8,
    pub(crate) is_deterministic: bool,
    /// Set if the planner may use an index for the prefix of a pattern.
    pub(crate) wildcards: Option<Wildcards>,
    pub(crate) matcher: Matcher,
}

/// What the planner must know to find the prefix of a pattern.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wildcards {
    /// The characters for any text, for one character, and for the start of a set, or else 0.
    pub(crate) characters: [u8; 3],
    pub(crate) is_case_sensitive: bool,
}

/// The user data of a function.
#[repr(C)]
struct State {
    /// The planner reads these from the start of the user data.
    wildcards: [u8; 3],
    /// The flags that the next call adds to the function's definition.
    missing_flags: u32,
    matcher: Matcher,
}

/// The start of SQLite's `sqlite3_context`.
#[repr(C)]
struct Context {
    result: *mut c_void,
    definition: *mut Definition,
}

/// The start of SQLite's `FuncDef`. That of a registered function belongs to its connection.
#[repr(C)]
struct Definition {
    arguments: i16,
    flags: u32,
    user_data: *mut c_void,
}

impl TextMatch {
    /// Defines or replaces the function. No statement may be active.
    pub(crate) fn install(self, connection: &Connection) -> Result<(), Failure> {
        let state = Box::new(State {
            wildcards: self.wildcards.map_or([0; 3], |it| it.characters),
            missing_flags: self.wildcards.map_or(0, |it| {
                FUNC_LIKE | if it.is_case_sensitive { FUNC_CASE } else { 0 }
            }),
            matcher: self.matcher,
        });
        let mut flags = ffi::SQLITE_UTF8 | ffi::SQLITE_INNOCUOUS;
        if self.is_deterministic {
            flags |= ffi::SQLITE_DETERMINISTIC;
        }
        let state = Box::into_raw(state);
        // SAFETY: the connection is open and borrowed by this thread. SQLite owns the box from here
        // on, and calls `release` when it is done with it, also if this call fails.
        unsafe {
            let database = connection.handle();
            let code = ffi::sqlite3_create_function_v2(
                database,
                self.name.as_ptr(),
                self.arguments.into(),
                flags,
                state.cast(),
                Some(call),
                None,
                None,
                Some(release),
            );
            if code != ffi::SQLITE_OK {
                return Err(last_failure(database, code));
            }
        }
        if self.wildcards.is_none() {
            return Ok(());
        }
        let called = call_with_nulls(connection, self.name, self.arguments);
        // SAFETY: the function is still registered, and is not running.
        if unsafe { (*state).missing_flags } == 0 {
            Ok(())
        } else {
            called
        }
    }
}

/// Only a call reveals the definition of a function. A SELECT would first read the schema, which
/// may be malformed. This statement calls the function, and then fails for lack of a file name.
fn call_with_nulls(connection: &Connection, name: &CStr, arguments: u8) -> Result<(), Failure> {
    let nulls = vec!["NULL"; arguments.into()].join(",");
    let sql = format!("VACUUM INTO {}({nulls})", name.to_string_lossy());
    let sql = CString::new(sql).expect("function names contain no NUL");
    let (statement, _) = Prepared::new(connection, &sql, 0)?;
    statement.expect("the SQL is not blank").step().map(drop)
}

unsafe extern "C" fn release(state: *mut c_void) {
    catch_callback_panic((), || {
        // SAFETY: the pointer came from `Box::into_raw` in `install`; SQLite calls this once.
        drop(unsafe { Box::from_raw(state.cast::<State>()) });
    });
}

unsafe extern "C" fn call(
    context: *mut ffi::sqlite3_context,
    count: c_int,
    arguments: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: SQLite passes the registered state and `count` values, which are valid during this
    // call. A matcher runs no SQL, so the call is not reentrant.
    unsafe {
        call_function(context, || {
            let state = &mut *ffi::sqlite3_user_data(context).cast::<State>();
            if state.missing_flags != 0 {
                add_flags(context, count, state.missing_flags)?;
                state.missing_flags = 0;
            }
            let arguments = std::slice::from_raw_parts(arguments, count.unsigned_abs() as usize);
            let mut texts = [None; 3];
            for (text, &value) in texts.iter_mut().zip(arguments) {
                // If the conversion runs out of memory, SQLite fails the statement.
                let start = ffi::sqlite3_value_text(value);
                *text =
                    (!start.is_null()).then(|| bytes_of(start, ffi::sqlite3_value_bytes(value)));
            }
            if let Some(is_match) = (state.matcher)(&texts[..arguments.len()])? {
                ffi::sqlite3_result_int(context, is_match.into());
            }
            Ok(())
        });
    }
}

/// # Safety
/// `context` belongs to a running call, with `count` arguments, of a function that `install` has
/// registered.
unsafe fn add_flags(
    context: *mut ffi::sqlite3_context,
    count: c_int,
    flags: u32,
) -> Result<(), Failure> {
    // SAFETY: the bundled SQLite has these layouts, and only this thread uses the connection.
    unsafe {
        let definition = (*context.cast::<Context>()).definition;
        if c_int::from((*definition).arguments) != count
            || (*definition).user_data != ffi::sqlite3_user_data(context)
        {
            let message = "this build of SQLite is not supported; build Wallaby with --locked";
            return Err(Failure::new(ffi::SQLITE_INTERNAL, message));
        }
        (*definition).flags |= flags;
    }
    Ok(())
}

/// `SQLITE_FUNC_LIKE`.
const FUNC_LIKE: u32 = 0x4;
/// `SQLITE_FUNC_CASE`.
const FUNC_CASE: u32 = 0x8;

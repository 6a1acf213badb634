//! Registers the functions behind the operators LIKE, GLOB and REGEXP.
//!
//! SQLite turns `name LIKE 'a%'` into a range of an index only for a function with a flag that its
//! API cannot set. `pages/sqlite.c` does that.

use std::any::Any;
use std::ffi::{CStr, c_char, c_int, c_void};

use rusqlite::{Connection, ffi};
use wallaby_pages::catch_callback_panic;

use super::{bytes_of, call_function, last_failure};
use crate::failure::Failure;

/// Takes the pattern, the text, and the escape character if the call has one. NULL is `None`.
pub(crate) type Matcher =
    Box<dyn FnMut(&[Option<&[u8]>], &mut Compiled) -> Result<Option<bool>, Failure> + Send>;

/// What a matcher derives from a pattern. SQLite keeps it while the pattern is constant, and at
/// most until the statement ends.
pub(crate) type Compiled = Option<Box<dyn Any + Send>>;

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
    matcher: Matcher,
}

unsafe extern "C" {
    fn wallaby_mark_like(
        database: *mut ffi::sqlite3,
        name: *const c_char,
        arguments: c_int,
        is_case_sensitive: c_int,
    ) -> c_int;
}

impl TextMatch {
    /// Defines or replaces the function. No statement may be active.
    pub(crate) fn install(self, connection: &Connection) -> Result<(), Failure> {
        let state = Box::new(State {
            wildcards: self.wildcards.map_or([0; 3], |it| it.characters),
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
                Some(release::<State>),
            );
            if code != ffi::SQLITE_OK {
                return Err(last_failure(database, code));
            }
        }
        let Some(wildcards) = self.wildcards else {
            return Ok(());
        };
        // SAFETY: the connection is open and borrowed by this thread. The function's user data
        // starts with its wildcards.
        let code = unsafe {
            wallaby_mark_like(
                connection.handle(),
                self.name.as_ptr(),
                self.arguments.into(),
                wildcards.is_case_sensitive.into(),
            )
        };
        match code {
            ffi::SQLITE_OK => Ok(()),
            _ => Err(Failure::new(code, "a pattern function is not registered")),
        }
    }
}

unsafe extern "C" fn release<T>(boxed: *mut c_void) {
    catch_callback_panic((), || {
        // SAFETY: the pointer came from `Box::into_raw` for a `T`; SQLite calls this once.
        drop(unsafe { Box::from_raw(boxed.cast::<T>()) });
    });
}

unsafe extern "C" fn call(
    context: *mut ffi::sqlite3_context,
    count: c_int,
    arguments: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: SQLite passes the registered state and `count` values, which are valid during this
    // call. A matcher runs no SQL, so the call is not reentrant. Only this function sets the
    // auxiliary data of its calls.
    unsafe {
        call_function(context, || {
            let state = &mut *ffi::sqlite3_user_data(context).cast::<State>();
            let arguments = std::slice::from_raw_parts(arguments, count.unsigned_abs() as usize);
            let mut texts = [None; 3];
            for (text, &value) in texts.iter_mut().zip(arguments) {
                // If the conversion runs out of memory, SQLite fails the statement.
                let start = ffi::sqlite3_value_text(value);
                *text =
                    (!start.is_null()).then(|| bytes_of(start, ffi::sqlite3_value_bytes(value)));
            }
            let mut new = None;
            let kept = ffi::sqlite3_get_auxdata(context, 0).cast::<Compiled>();
            let compiled = kept.as_mut().unwrap_or(&mut new);
            if let Some(is_match) = (state.matcher)(&texts[..arguments.len()], compiled)? {
                ffi::sqlite3_result_int(context, is_match.into());
            }
            if new.is_some() {
                let new = Box::into_raw(Box::new(new)).cast();
                ffi::sqlite3_set_auxdata(context, 0, new, Some(release::<Compiled>));
            }
            Ok(())
        });
    }
}

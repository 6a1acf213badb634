//! Registers [`Snippet`] as an auxiliary function of FTS5 (SQLite: "Extending FTS5").

use std::ffi::{c_char, c_int, c_void};
use std::ops::Range;
use std::{ptr, slice};

use rusqlite::{Connection, ffi};
use wallaby_pages::{HeapCharge, catch_callback_panic};

use super::{Prepared, UTF8, bytes_of, call_function, text_of};
use crate::failure::Failure;
use crate::functions::snippet::{MATCH_BYTES, Match, Row, Snippet};

/// Returns whether the running statement must stop.
type IsInterrupted = Box<dyn Fn() -> bool + Send>;

/// Replaces the built-in `snippet()` for FTS5 tables.
pub(crate) fn install_snippet(
    connection: &Connection,
    is_interrupted: IsInterrupted,
) -> Result<(), Failure> {
    let mut api = ptr::null_mut::<ffi::fts5_api>();
    // Only the function `fts5` reveals the API. A SELECT would first read the schema, which may be
    // malformed. This statement calls the function, and then fails because the file name is NULL.
    let mut call = Prepared::new(connection, c"VACUUM INTO fts5(?)", 0)?
        .0
        .expect("the SQL is not blank");
    // SAFETY: `api` outlives the statement, which stores in it a pointer that the connection owns.
    // FTS5 owns the box if the call succeeds, and then calls `release` once.
    let code = unsafe {
        ffi::sqlite3_bind_pointer(
            call.statement.as_ptr(),
            1,
            (&raw mut api).cast(),
            c"fts5_api_ptr".as_ptr(),
            None,
        );
        let stepped = call.step();
        drop(call);
        if api.is_null() {
            stepped?;
        }
        let create = api
            .as_ref()
            .and_then(|api| api.xCreateFunction)
            .expect(COMPLETE);
        let user_data = Box::into_raw(Box::new(is_interrupted)).cast();
        let name = c"snippet".as_ptr();
        let code = create(api, name, user_data, Some(snippet), Some(release));
        if code != ffi::SQLITE_OK {
            release(user_data);
        }
        code
    };
    check(code).map_err(failure)
}

unsafe extern "C" fn release(user_data: *mut c_void) {
    catch_callback_panic((), || {
        // SAFETY: the pointer came from `Box::into_raw` above, and is released once.
        drop(unsafe { Box::from_raw(user_data.cast::<IsInterrupted>()) });
    });
}

unsafe extern "C" fn snippet(
    api: *const ffi::Fts5ExtensionApi,
    cursor: *mut ffi::Fts5Context,
    context: *mut ffi::sqlite3_context,
    count: c_int,
    arguments: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: FTS5 passes its methods, a cursor on a row, and `count` values, all of which are
    // valid during this call. SQLite copies the result.
    unsafe {
        call_function(context, || {
            let arguments = slice::from_raw_parts(arguments, count.unsigned_abs() as usize);
            let &[column, open, close, ellipsis, tokens] = arguments else {
                let message = "wrong number of arguments to function snippet()";
                return Err(Failure::new(ffi::SQLITE_ERROR, message));
            };
            let text = |value| {
                bytes_of(
                    ffi::sqlite3_value_text(value),
                    ffi::sqlite3_value_bytes(value),
                )
            };
            let call = Snippet {
                column: ffi::sqlite3_value_int(column),
                open: text(open),
                close: text(close),
                ellipsis: text(ellipsis),
                tokens: ffi::sqlite3_value_int64(tokens),
            };
            let row = Cursor(&*api, cursor);
            let count = row.match_count().map_err(failure)?;
            let bytes = u64::from(count.unsigned_abs()) * MATCH_BYTES;
            let _charge = HeapCharge::new(bytes).ok_or_else(|| failure(ffi::SQLITE_NOMEM))?;
            if let Some(pieces) = call.extract(&row).map_err(failure)? {
                let bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
                let _charge = HeapCharge::new(bytes).ok_or_else(|| failure(ffi::SQLITE_NOMEM))?;
                let result = pieces.concat();
                ffi::sqlite3_result_text64(
                    context,
                    result.as_ptr().cast(),
                    bytes,
                    ffi::SQLITE_TRANSIENT(),
                    UTF8,
                );
            }
            Ok(())
        });
    }
}

/// The current row. It exists only during a call of [`snippet`], in which its pointer is valid.
struct Cursor<'a>(&'a ffi::Fts5ExtensionApi, *mut ffi::Fts5Context);

/// The position of the next token, and the receiver of the tokens.
type Visitor<'a> = (i64, &'a mut dyn FnMut(i64, Range<usize>));

impl Cursor<'_> {
    fn match_count(&self) -> Result<c_int, c_int> {
        let mut count = 0;
        // SAFETY: see `Cursor`. The output is a local.
        check(unsafe { self.0.xInstCount.expect(COMPLETE)(self.1, &raw mut count) })?;
        Ok(count)
    }
}

impl Row for Cursor<'_> {
    fn check_interrupt(&self) -> Result<(), c_int> {
        // SAFETY: see `Cursor`. The user data is that of `install_snippet`.
        let is_interrupted =
            unsafe { &*self.0.xUserData.expect(COMPLETE)(self.1).cast::<IsInterrupted>() };
        (!is_interrupted())
            .then_some(())
            .ok_or(ffi::SQLITE_INTERRUPT)
    }

    fn matches(&self) -> Result<Vec<Match>, c_int> {
        let read = |index| {
            let [mut phrase, mut column, mut first] = [0; 3];
            // SAFETY: as above.
            let length = unsafe {
                check(self.0.xInst.expect(COMPLETE)(
                    self.1,
                    index,
                    &raw mut phrase,
                    &raw mut column,
                    &raw mut first,
                ))?;
                self.0.xPhraseSize.expect(COMPLETE)(self.1, phrase)
            };
            let first = i64::from(first);
            Ok(Match {
                phrase,
                column,
                first,
                last: first + i64::from(length) - 1,
            })
        };
        let mut matches = (0..self.match_count()?)
            .map(read)
            .collect::<Result<Vec<_>, c_int>>()?;
        // The index of an uploaded file may be corrupt.
        matches.sort_by_key(|found| (found.column, found.first));
        Ok(matches)
    }

    fn text(&self, column: c_int) -> Result<Option<&[u8]>, c_int> {
        let mut start = ptr::null();
        let mut length = 0;
        // SAFETY: as above. The text is valid until the cursor moves.
        unsafe {
            check(self.0.xColumnText.expect(COMPLETE)(
                self.1,
                column,
                &raw mut start,
                &raw mut length,
            ))?;
            Ok((!start.is_null()).then(|| bytes_of(start.cast(), length)))
        }
    }

    fn token_count(&self, column: c_int) -> Result<i64, c_int> {
        let mut count = 0;
        // SAFETY: as above.
        check(unsafe { self.0.xColumnSize.expect(COMPLETE)(self.1, column, &raw mut count) })?;
        Ok(count.into())
    }

    fn tokenize(
        &self,
        column: c_int,
        visit: &mut dyn FnMut(i64, Range<usize>),
    ) -> Result<(), c_int> {
        let text = self.text(column)?.unwrap_or_default();
        let length = c_int::try_from(text.len()).expect("SQLite has reported this length");
        let mut visitor: Visitor<'_> = (0, visit);
        let mut locale = ptr::null();
        let mut locale_length = 0;
        // SAFETY: as above. The tokenizer uses the text and the visitor only during the call.
        unsafe {
            check(self.0.xColumnLocale.expect(COMPLETE)(
                self.1,
                column,
                &raw mut locale,
                &raw mut locale_length,
            ))?;
            check(self.0.xTokenize_v2.expect(COMPLETE)(
                self.1,
                text.as_ptr().cast(),
                length,
                locale,
                locale_length,
                (&raw mut visitor).cast(),
                Some(visit_token),
            ))
        }
    }
}

unsafe extern "C" fn visit_token(
    visitor: *mut c_void,
    flags: c_int,
    _: *const c_char,
    _: c_int,
    start: c_int,
    end: c_int,
) -> c_int {
    // SAFETY: this is the visitor that `tokenize` has passed.
    let (position, visit) = unsafe { &mut *visitor.cast::<Visitor<'_>>() };
    catch_callback_panic(ffi::SQLITE_INTERNAL, || {
        // A synonym has the position of the token before it.
        if flags & ffi::FTS5_TOKEN_COLOCATED == 0 {
            visit(
                *position,
                start.unsigned_abs() as usize..end.unsigned_abs() as usize,
            );
            *position += 1;
        }
        ffi::SQLITE_OK
    })
}

fn check(code: c_int) -> Result<(), c_int> {
    (code == ffi::SQLITE_OK).then_some(()).ok_or(code)
}

fn failure(code: c_int) -> Failure {
    // SAFETY: SQLite returns a static text.
    Failure::new(
        code,
        unsafe { text_of(ffi::sqlite3_errstr(code)) }.unwrap_or_default(),
    )
}

const COMPLETE: &str = "the bundled FTS5 has all methods";

//! Bindings to the parts of SQLite's C API that rusqlite does not cover adequately.
//!
//! These are prepared statements whose names and text need not be UTF-8 (rusqlite panics on them,
//! and a loaded database can contain them), an authorizer shared between threads, function
//! replacement, extension loading, change capture, and connection counters.
//!
//! A callback catches its panics. Compiling or stepping a statement resumes them.
#![allow(unsafe_code)]

mod callbacks;
mod capture;
mod full_text;
mod names;
mod table_function;
mod text_match;
mod wrapped_function;

use crate::failure::Failure;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr::{self, NonNull};

use rusqlite::{Connection, ffi};
use wallaby_pages::{catch_callback_panic, resume_callback_panic};

use crate::results::packed_rows::ValueRef;
use crate::values::Value;
pub(crate) use callbacks::{guard_of, install};
pub(crate) use capture::{start_capture, stop_capture};
pub(crate) use full_text::install_snippet;
pub(crate) use names::{TableTraits, set_view_barrier, table_traits, tables_of, token_at};
pub(crate) use table_function::{Scan, TableFunction, plan_arguments, take_arguments};
pub(crate) use text_match::{Compiled, TextMatch, Wildcards};
pub(crate) use wrapped_function::wrap_function;

// `pages/sqlite.c` defines these.
unsafe extern "C" {
    fn wallaby_demote_rollback(statement: *mut ffi::sqlite3_stmt) -> c_int;
    fn wallaby_set_page_cache(database: *mut ffi::sqlite3, kib: c_int);
    fn wallaby_discard_temporary(database: *mut ffi::sqlite3) -> c_int;
    fn wallaby_has_deferred_violations(database: *mut ffi::sqlite3) -> c_int;
}

/// Returns the error of the last call on `database`.
///
/// # Safety
/// `database` is open, and no other thread is using it.
unsafe fn last_failure(database: *mut ffi::sqlite3, code: c_int) -> Failure {
    resume_callback_panic();
    // SAFETY: guaranteed by the caller. The message is NUL-terminated and valid until the next
    // call.
    let message = unsafe { CStr::from_ptr(ffi::sqlite3_errmsg(database)) };
    Failure {
        code,
        message: message.to_string_lossy().into_owned(),
    }
}

/// A prepared statement. It must be dropped before its connection. Otherwise SQLite cannot close
/// the connection, and the handle leaks.
#[derive(Debug)]
pub(crate) struct Prepared {
    statement: NonNull<ffi::sqlite3_stmt>,
    /// The result of [`Self::memory_bytes`], which takes a pass over the program.
    memory_bytes: Option<usize>,
    /// For each parameter up to the last one that is bound, its value if that is an integer.
    integers: Vec<Option<i64>>,
    /// See [`Self::demote_rollback`].
    is_demoted: bool,
}

// SAFETY: in multi-thread mode, any thread may use a statement while no other thread uses it or its
// connection. An executor's statements are always owned together with their connection, by a
// `Reader` or by the writer thread.
unsafe impl Send for Prepared {}

impl Prepared {
    /// Compiles the first statement of `sql` after `offset` bytes. Returns the statement, or `None`
    /// if there are only whitespace and comments, and the offset of the next statement.
    pub(crate) fn new(
        connection: &Connection,
        sql: &CStr,
        offset: usize,
    ) -> Result<(Option<Self>, usize), Failure> {
        let rest = sql.to_bytes_with_nul().get(offset..).unwrap_or(b"\0");
        let mut statement = ptr::null_mut();
        let mut tail = ptr::null();
        // SAFETY: `rest` ends with a NUL, so SQLite does not read past it. Length -1 avoids copying
        // the remainder of a long script for each statement. Only this thread uses the borrowed
        // connection, because `Connection` is not `Sync`.
        unsafe {
            let database = connection.handle();
            let code = ffi::sqlite3_prepare_v3(
                database,
                rest.as_ptr().cast(),
                -1,
                ffi::SQLITE_PREPARE_PERSISTENT,
                &raw mut statement,
                &raw mut tail,
            );
            if code != ffi::SQLITE_OK {
                return Err(last_failure(database, code));
            }
        }
        let used = tail.addr().saturating_sub(rest.as_ptr().addr());
        Ok((
            NonNull::new(statement).map(|statement| Self {
                statement,
                memory_bytes: None,
                integers: Vec::new(),
                is_demoted: false,
            }),
            offset + used,
        ))
    }

    fn failure(&self, code: c_int) -> Failure {
        // SAFETY: the statement keeps its connection from being closed.
        unsafe { last_failure(ffi::sqlite3_db_handle(self.statement.as_ptr()), code) }
    }

    /// Returns the SQL text that the statement was compiled from.
    pub(crate) fn sql(&self) -> String {
        // SAFETY: the statement is live, and owns the text.
        unsafe { text_of(ffi::sqlite3_sql(self.statement.as_ptr())) }.unwrap_or_default()
    }

    /// Returns the memory that the compiled statement took when this was first called.
    pub(crate) fn memory_bytes(&mut self) -> usize {
        *self.memory_bytes.get_or_insert_with(|| {
            let statement = self.statement.as_ptr();
            let counter = ffi::SQLITE_STMTSTATUS_MEMUSED;
            // SAFETY: the statement is live.
            let bytes = unsafe { ffi::sqlite3_stmt_status(statement, counter, 0) };
            usize::try_from(bytes).unwrap_or(usize::MAX)
        })
    }

    /// Returns the steps of full scans since the previous call.
    pub(crate) fn take_scan_steps(&mut self) -> u32 {
        let counter = ffi::SQLITE_STMTSTATUS_FULLSCAN_STEP;
        // SAFETY: the statement is live.
        unsafe { ffi::sqlite3_stmt_status(self.statement.as_ptr(), counter, 1) }.cast_unsigned()
    }

    /// Returns how often SQLite has recompiled the statement since the previous call.
    pub(crate) fn take_recompilations(&mut self) -> u32 {
        let counter = ffi::SQLITE_STMTSTATUS_REPREPARE;
        // SAFETY: the statement is live.
        unsafe { ffi::sqlite3_stmt_status(self.statement.as_ptr(), counter, 1) }.cast_unsigned()
    }

    /// Returns the highest parameter index.
    pub(crate) fn parameter_count(&self) -> usize {
        // SAFETY: the statement is live.
        let count = unsafe { ffi::sqlite3_bind_parameter_count(self.statement.as_ptr()) };
        usize::try_from(count).unwrap_or(0)
    }

    /// Returns the name of the parameter at the 1-based `index`, with its prefix.
    pub(crate) fn parameter_name(&self, index: usize) -> Option<String> {
        let statement = self.statement.as_ptr();
        let index = index_of(index);
        // SAFETY: the statement is live. SQLite returns NULL for a parameter without a name.
        unsafe { text_of(ffi::sqlite3_bind_parameter_name(statement, index)) }
    }

    /// Returns whether the statement has returned a row, and has neither completed nor been reset.
    pub(crate) fn is_suspended(&self) -> bool {
        // SAFETY: the statement is live.
        unsafe { ffi::sqlite3_stmt_busy(self.statement.as_ptr()) != 0 }
    }

    /// Binds a copy of `value` to the parameter at the 1-based `index`.
    ///
    /// Any binding of a value that the plan depends on, as in `LIMIT ?`, makes SQLite compile the
    /// statement again. An integer is therefore bound only if it changes.
    pub(crate) fn bind(&mut self, index: usize, value: &Value) -> Result<(), Failure> {
        let integer = match value {
            Value::Integer(integer) => Some(*integer),
            _ => None,
        };
        if integer.is_some() && self.integers.get(index - 1) == Some(&integer) {
            return Ok(());
        }
        self.integers.resize(self.integers.len().max(index), None);
        self.integers[index - 1] = None;
        self.bind_value(index, value)?;
        self.integers[index - 1] = integer;
        Ok(())
    }

    fn bind_value(&mut self, index: usize, value: &Value) -> Result<(), Failure> {
        let statement = self.statement.as_ptr();
        let index = c_int::try_from(index).unwrap_or(c_int::MAX);
        // SAFETY: the statement is live; pointer and length describe one buffer, which SQLite
        // copies before the call returns (TRANSIENT). A `Vec`'s pointer is never null, so an empty
        // one is bound as an empty value and not as NULL.
        let code = unsafe {
            match value {
                Value::Null => ffi::sqlite3_bind_null(statement, index),
                Value::Integer(value) => ffi::sqlite3_bind_int64(statement, index, *value),
                Value::Real(value) => ffi::sqlite3_bind_double(statement, index, *value),
                Value::Text(text) => ffi::sqlite3_bind_text64(
                    statement,
                    index,
                    text.as_ptr().cast(),
                    text.len() as u64,
                    ffi::SQLITE_TRANSIENT(),
                    UTF8,
                ),
                Value::Blob(blob) => ffi::sqlite3_bind_blob64(
                    statement,
                    index,
                    blob.as_ptr().cast(),
                    blob.len() as u64,
                    ffi::SQLITE_TRANSIENT(),
                ),
            }
        };
        if code == ffi::SQLITE_OK {
            Ok(())
        } else {
            Err(self.failure(code))
        }
    }

    /// Advances to the next row. Returns `false` when the statement has completed.
    pub(crate) fn step(&mut self) -> Result<bool, Failure> {
        // SAFETY: the statement is live.
        let code = unsafe { ffi::sqlite3_step(self.statement.as_ptr()) };
        resume_callback_panic();
        match code {
            ffi::SQLITE_ROW => Ok(true),
            ffi::SQLITE_DONE => Ok(false),
            code => Err(self.failure(code)),
        }
    }

    /// Resets the statement and frees its bound values. Integers stay, for [`Self::bind`], so the
    /// next run must bind every parameter.
    pub(crate) fn reset(&mut self) {
        let statement = self.statement.as_ptr();
        // SAFETY: the statement is live. The result code only repeats that of the last step.
        unsafe {
            ffi::sqlite3_reset(statement);
            for (index, _) in (1..).zip(&self.integers).filter(|(_, it)| it.is_none()) {
                ffi::sqlite3_bind_null(statement, index);
            }
        }
    }

    /// Makes the conflicts that would roll back the transaction abort only the statement, whether
    /// the ROLLBACK is in the statement, a table or a trigger. It must not be running. Like a step,
    /// this compiles the statement again if a binding or a change of the schema has expired it.
    pub(crate) fn demote_rollback(&mut self) {
        // SAFETY: the statement is live, and no other thread uses it.
        self.is_demoted |= unsafe { wallaby_demote_rollback(self.statement.as_ptr()) } != 0;
    }

    /// Whether [`Self::demote_rollback`] has changed the statement.
    pub(crate) const fn is_demoted(&self) -> bool {
        self.is_demoted
    }

    /// Returns whether the statement leaves the database file unchanged (`sqlite3_stmt_readonly`).
    /// An EXPLAIN is reported like the statement that it explains; see [`Self::is_explain`].
    pub(crate) fn is_read_only(&self) -> bool {
        // SAFETY: the statement is live.
        unsafe { ffi::sqlite3_stmt_readonly(self.statement.as_ptr()) != 0 }
    }

    /// Returns whether the statement is EXPLAIN or EXPLAIN QUERY PLAN.
    pub(crate) fn is_explain(&self) -> bool {
        // SAFETY: the statement is live.
        unsafe { ffi::sqlite3_stmt_isexplain(self.statement.as_ptr()) != 0 }
    }

    /// Returns the number of result columns. It can change at the first step, where SQLite
    /// recompiles the statement if the schema has changed.
    pub(crate) fn column_count(&self) -> usize {
        // SAFETY: the statement is live.
        let count = unsafe { ffi::sqlite3_column_count(self.statement.as_ptr()) };
        usize::try_from(count).unwrap_or(0)
    }

    /// Returns the name of the result column at the 0-based index.
    pub(crate) fn column_name(&self, column: usize) -> String {
        // SAFETY: the statement is live. SQLite returns NULL for a column that does not exist.
        unsafe {
            text_of(ffi::sqlite3_column_name(
                self.statement.as_ptr(),
                index_of(column),
            ))
        }
        .unwrap_or_default()
    }

    /// Returns the declared type of the table column behind a result column, if any.
    pub(crate) fn column_declared_type(&self, column: usize) -> Option<String> {
        // SAFETY: as above.
        unsafe {
            text_of(ffi::sqlite3_column_decltype(
                self.statement.as_ptr(),
                index_of(column),
            ))
        }
    }

    /// Returns the table and column that a result column refers to directly, or `None` for an
    /// expression. Views are resolved to the underlying table.
    pub(crate) fn column_origin(&self, column: usize) -> Option<(String, String)> {
        let statement = self.statement.as_ptr();
        let column = index_of(column);
        // SAFETY: as above.
        unsafe {
            Some((
                text_of(ffi::sqlite3_column_table_name(statement, column))?,
                text_of(ffi::sqlite3_column_origin_name(statement, column))?,
            ))
        }
    }

    /// Returns the length in bytes of a text or BLOB of the current row, and 0 for other values.
    pub(crate) fn value_bytes(&self, column: usize) -> usize {
        let statement = self.statement.as_ptr();
        let column = index_of(column);
        // SAFETY: the statement is live. Without a current row, SQLite reports NULL.
        let bytes = unsafe {
            match ffi::sqlite3_column_type(statement, column) {
                ffi::SQLITE_TEXT | ffi::SQLITE_BLOB => ffi::sqlite3_column_bytes(statement, column),
                _ => 0,
            }
        };
        usize::try_from(bytes).unwrap_or(0)
    }

    /// Returns a copy of a value of the current row.
    pub(crate) fn value(&self, column: usize) -> Value {
        self.value_ref(column).into()
    }

    /// Returns a value of the current row.
    pub(crate) fn value_ref(&self, column: usize) -> ValueRef<'_> {
        let statement = self.statement.as_ptr();
        let column = index_of(column);
        // SAFETY: the statement is live. Without a current row, SQLite reports NULL. The pointer is
        // read before the length, as SQLite requires. Both are valid until a step or a reset, which
        // need `&mut self`, because no method converts a value to another type.
        unsafe {
            let bytes = |start| bytes_of(start, ffi::sqlite3_column_bytes(statement, column));
            match ffi::sqlite3_column_type(statement, column) {
                ffi::SQLITE_INTEGER => {
                    ValueRef::Integer(ffi::sqlite3_column_int64(statement, column))
                }
                ffi::SQLITE_FLOAT => ValueRef::Real(ffi::sqlite3_column_double(statement, column)),
                ffi::SQLITE_TEXT => {
                    ValueRef::Text(bytes(ffi::sqlite3_column_text(statement, column)))
                }
                ffi::SQLITE_BLOB => {
                    ValueRef::Blob(bytes(ffi::sqlite3_column_blob(statement, column).cast()))
                }
                _ => ValueRef::Null,
            }
        }
    }
}

impl Drop for Prepared {
    fn drop(&mut self) {
        // SAFETY: the statement is live, and `self` holds the only pointer to it.
        unsafe { ffi::sqlite3_finalize(self.statement.as_ptr()) };
    }
}

/// `SQLITE_UTF8` in the type of `sqlite3_bind_text64`.
const UTF8: u8 = 1;

fn index_of(column: usize) -> c_int {
    c_int::try_from(column).unwrap_or(c_int::MAX)
}

/// # Safety
/// `text` is null or NUL-terminated.
unsafe fn text_of(text: *const c_char) -> Option<String> {
    if text.is_null() {
        return None;
    }
    // SAFETY: guaranteed by the caller.
    Some(
        unsafe { CStr::from_ptr(text) }
            .to_string_lossy()
            .into_owned(),
    )
}

/// # Safety
/// `start` is null or points to `length` bytes that stay readable and unchanged for `'a`.
unsafe fn bytes_of<'a>(start: *const u8, length: c_int) -> &'a [u8] {
    let length = usize::try_from(length).unwrap_or(0);
    if start.is_null() {
        return &[];
    }
    // SAFETY: guaranteed by the caller.
    unsafe { std::slice::from_raw_parts(start, length) }
}

/// Sets the value that `last_insert_rowid()` returns.
pub(crate) fn set_last_insert_id(connection: &Connection, id: i64) {
    // SAFETY: the connection is open and borrowed by this thread.
    unsafe { ffi::sqlite3_set_last_insert_rowid(connection.handle(), id) };
}

/// Frees the cached pages that no statement is using.
pub(crate) fn release_page_cache(connection: &Connection) {
    // SAFETY: the connection is open and borrowed by this thread.
    unsafe { ffi::sqlite3_db_release_memory(connection.handle()) };
}

/// Discards all temporary objects. No transaction may be open.
pub(crate) fn discard_temporary(connection: &Connection) -> Result<(), Failure> {
    // SAFETY: the connection is open and borrowed by this thread.
    match unsafe { wallaby_discard_temporary(connection.handle()) } {
        ffi::SQLITE_OK => Ok(()),
        code => Err(Failure::new(code, "temporary objects are still in use")),
    }
}

/// Resizes the page cache, but not the buffers of sorts. SQLite keeps that size only if
/// `PRAGMA cache_size` was set before.
pub(crate) fn set_page_cache(connection: &Connection, bytes: u64) {
    let kib = c_int::try_from(bytes >> 10).unwrap_or(c_int::MAX);
    // SAFETY: the connection is open and borrowed by this thread.
    unsafe { wallaby_set_page_cache(connection.handle(), kib) };
}

/// Returns the approximate memory of the connection's page caches.
pub(crate) fn page_cache_bytes(connection: &Connection) -> u64 {
    status(connection, ffi::SQLITE_DBSTATUS_CACHE_USED)
}

/// Defines a collation under which all text is equal. If that fails, it stays undefined.
pub(crate) fn define_placeholder_collation(connection: &Connection, name: &str) {
    type Text = *const c_void;
    extern "C" fn equal(_: *mut c_void, _: c_int, _: Text, _: c_int, _: Text) -> c_int {
        0
    }
    let name = CString::new(name).unwrap_or_default();
    // SAFETY: the connection is open, SQLite copies the name, and the callback reads nothing.
    unsafe {
        let database = connection.handle();
        let data = ptr::null_mut();
        let name = name.as_ptr();
        let encoding = ffi::SQLITE_UTF8;
        ffi::sqlite3_create_collation_v2(database, name, encoding, data, Some(equal), None);
    }
}

/// Unregisters all virtual table modules.
pub(crate) fn drop_modules(connection: &Connection) {
    // SAFETY: the connection is open, and open tables hold their own reference to their module.
    unsafe { ffi::sqlite3_drop_modules(connection.handle(), ptr::null_mut()) };
}

/// Why the system cannot load the library at `path`, such as a missing symbol. SQLite would report
/// only its second attempt, with a suffix added to the path.
fn loader_error(path: &CStr) -> Option<String> {
    let mut text = [0; 1024];
    // SAFETY: the default VFS is static. It writes a terminated string within the given size.
    unsafe {
        let vfs = ffi::sqlite3_vfs_find(ptr::null());
        let methods = vfs.as_ref()?;
        let library = methods.xDlOpen?(vfs, path.as_ptr());
        if !library.is_null() {
            methods.xDlClose?(vfs, library);
            return None;
        }
        methods.xDlError?(vfs, text.len().try_into().ok()?, text.as_mut_ptr());
        text_of(text.as_ptr())
    }
}

/// Loads an extension into a connection. Loading is enabled only during this call, and never for
/// SQL.
pub(crate) fn load_extension(connection: &Connection, path: &Path) -> Result<(), Failure> {
    let failed = |message: String| Failure::new(ffi::SQLITE_ERROR, message);
    let path = CString::new(path.as_os_str().as_bytes())
        .map_err(|_| failed("the path contains a NUL byte".to_owned()))?;
    let mut error_text = ptr::null_mut();
    // SAFETY: the connection is open and borrowed by this thread, and the path outlives the call.
    // SQLite allocates the error message, if any, for the caller to free. The operator is
    // responsible for the extension's own code.
    unsafe {
        let database = connection.handle();
        let enable = ffi::SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION;
        let nowhere = ptr::null_mut::<c_int>();
        let code = ffi::sqlite3_db_config(database, enable, 1 as c_int, nowhere);
        if code != ffi::SQLITE_OK {
            return Err(last_failure(database, code));
        }
        let loaded =
            ffi::sqlite3_load_extension(database, path.as_ptr(), ptr::null(), &raw mut error_text);
        let message = text_of(error_text);
        ffi::sqlite3_free(error_text.cast());
        let disabled = ffi::sqlite3_db_config(database, enable, 0 as c_int, nowhere);
        match (loaded, disabled) {
            (ffi::SQLITE_OK, ffi::SQLITE_OK) => Ok(()),
            (ffi::SQLITE_OK, code) => Err(last_failure(database, code)),
            (code, _) => {
                let last = last_failure(database, code);
                Err(loader_error(&path).or(message).map_or(last, failed))
            }
        }
    }
}

/// Returns whether the open transaction violates a deferred foreign key. Releasing an inner
/// savepoint does not check this, and the COMMIT would fail for the whole batch.
pub(crate) fn deferred_foreign_keys_open(connection: &Connection) -> bool {
    // SAFETY: the connection is open and borrowed by this thread.
    unsafe { wallaby_has_deferred_violations(connection.handle()) != 0 }
}

/// Returns the memory of the connection's parsed schemas, which takes a pass over them.
pub(crate) fn schema_bytes(connection: &Connection) -> u64 {
    status(connection, ffi::SQLITE_DBSTATUS_SCHEMA_USED)
}

fn status(connection: &Connection, counter: c_int) -> u64 {
    let mut current = 0;
    let mut highest = 0;
    // SAFETY: the connection is open and borrowed by this thread. Both outputs point to locals.
    unsafe {
        let database = connection.handle();
        ffi::sqlite3_db_status(database, counter, &raw mut current, &raw mut highest, 0);
    }
    current.unsigned_abs().into()
}

/// Runs the body of a SQL function, and makes its failure or panic the function's error.
///
/// # Safety
/// `context` belongs to a function call that is still in progress.
unsafe fn call_function(
    context: *mut ffi::sqlite3_context,
    body: impl FnOnce() -> Result<(), Failure>,
) {
    let panicked = || {
        Err(Failure::new(
            ffi::SQLITE_INTERNAL,
            "a function has panicked",
        ))
    };
    if let Err(failure) = catch_callback_panic(None, || Some(body())).unwrap_or_else(panicked) {
        let length = c_int::try_from(failure.message.len()).unwrap_or(c_int::MAX);
        // SAFETY: SQLite copies the text.
        unsafe {
            ffi::sqlite3_result_error(context, failure.message.as_ptr().cast(), length);
            ffi::sqlite3_result_error_code(context, failure.code);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_limit_is_compiled_again_only_if_it_changes() {
        let connection = Connection::open_in_memory().unwrap();
        let sql = c"SELECT ? || value FROM json_each('[1, 2, 3]') LIMIT ?";
        let mut prepared = Prepared::new(&connection, sql, 0).unwrap().0.unwrap();
        let runs = [(b"a", 1), (b"b", 1), (b"c", 2), (b"d", 2)].map(|(text, limit)| {
            prepared.bind(1, &Value::Text(text.to_vec())).unwrap();
            prepared.bind(2, &Value::Integer(limit)).unwrap();
            let mut rows = String::new();
            while prepared.step().unwrap() {
                rows += &crate::schema::text_of(&prepared, 0);
            }
            prepared.reset();
            format!("{rows} {}", prepared.take_recompilations())
        });
        assert_eq!(runs, ["a1 1", "b1 0", "c1c2 1", "d1d2 0"]);
    }
}

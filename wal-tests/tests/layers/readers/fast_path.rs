//! The read fast path: queries known to be fast run on the calling thread.

use std::time::Duration;

use rusqlite::Connection;
use wallaby_sql::{CancelToken, Value};

use super::{counting, fixture, query_with_integer, single};

#[test]
fn fast_path_is_used_until_query_is_slow() {
    let fixture = fixture(1, 10);
    let fast_path = |upto| {
        let cancel_token = CancelToken::default();
        let read = fixture
            .readers
            .try_fast_path(&counting(upto), &cancel_token);
        read.map(|read| read.outcomes[0].result.clone())
    };
    assert_eq!(
        fast_path(3),
        None,
        "an unknown query must not use the fast path"
    );
    // Retry, because on a busy machine a run may be too slow to qualify.
    let known = (0..1000).find_map(|_| {
        assert_eq!(
            single(fixture.run(counting(3)).outcomes[0].result.clone()),
            Value::Integer(3)
        );
        fast_path(3)
    });
    assert_eq!(known.map(single), Some(Value::Integer(3)));
    assert_eq!(
        fast_path(1 << 40),
        None,
        "a slow run must leave the fast path"
    );
    assert_eq!(
        fast_path(3),
        None,
        "the query must no longer be considered fast"
    );
}

/// The connection handle that SQLite passes to an auto-extension.
type RawConnection = *mut rusqlite::ffi::sqlite3;

/// Registers `sqlite_version(seconds)`, which blocks within one VM instruction, like a page read
/// from a stalled disk.
#[expect(unsafe_code, reason = "SQLite's C API")]
unsafe extern "C" fn add_stall_function(
    connection: RawConnection,
    error: *mut *mut std::ffi::c_char,
    _: *const rusqlite::ffi::sqlite3_api_routines,
) -> std::ffi::c_int {
    let add = |connection: Connection| {
        let flags = rusqlite::functions::FunctionFlags::SQLITE_UTF8;
        // The name is one that the fast path accepts.
        connection.create_scalar_function("sqlite_version", 1, flags, |context| {
            std::thread::sleep(Duration::from_secs(context.get::<u32>(0)?.into()));
            Ok(0)
        })
    };
    // SAFETY: SQLite calls this with a connection that is being opened.
    unsafe { rusqlite::auto_extension::init_auto_extension(connection, error, add) }
}

#[test]
#[expect(unsafe_code, reason = "SQLite's C API")]
fn fast_path_keeps_caller_thread_priority() {
    // SAFETY: the extension only registers a function. It does not open or close a database.
    unsafe { rusqlite::auto_extension::register_auto_extension(add_stall_function) }.unwrap();
    let fixture = fixture(1, 10);
    let stalling = |seconds| {
        let sql = "WITH RECURSIVE n(i) AS (SELECT sqlite_version(?) UNION ALL \
            SELECT i + 1 FROM n WHERE i < 120) SELECT max(i) FROM n";
        query_with_integer(sql, seconds)
    };
    let fast_path = |seconds| {
        let readers = &fixture.readers;
        readers.try_fast_path(&stalling(seconds), &CancelToken::default())
    };
    assert!((0..100_000).any(|_| {
        fixture.run(stalling(0));
        fast_path(0).is_some()
    }));
    let priority = || rustix::process::getpriority_process(None).unwrap();
    let before = priority();
    assert!(
        fast_path(2).is_none(),
        "a stalled query must leave the fast path"
    );
    assert_eq!(
        priority(),
        before,
        "the calling thread must keep its priority"
    );
}

#[test]
fn fast_path_excludes_what_cannot_be_interrupted() {
    let fixture = fixture(1, 10);
    for (sql, is_eligible) in [
        ("SELECT abs(?)", true),
        ("SELECT 'a' LIKE ?", false),
        ("SELECT * FROM json_each(?)", false),
        ("SELECT ? + (SELECT count(*) FROM sqlite_schema)", false),
    ] {
        let request = || query_with_integer(sql, 1);
        let is_used = (0..if is_eligible { 100_000 } else { 200 }).any(|_| {
            fixture.run(request());
            fixture
                .readers
                .try_fast_path(&request(), &CancelToken::default())
                .is_some()
        });
        assert_eq!(is_used, is_eligible, "{sql}");
    }
}

#[test]
fn fast_path_is_disabled_after_close() {
    let fixture = fixture(1, 10);
    let uses_fast_path = || {
        let cancel_token = CancelToken::default();
        fixture
            .readers
            .try_fast_path(&counting(1), &cancel_token)
            .is_some()
    };
    assert!((0..100_000).any(|_| {
        fixture.run(counting(1));
        uses_fast_path()
    }));
    fixture.readers.close();
    assert!(!uses_fast_path());
}

#[test]
fn schema_change_is_parsed_in_the_pool() {
    let fixture = fixture(1, 10);
    let request = || query_with_integer("SELECT x FROM t WHERE id = ?", 1);
    let fast_path = || {
        let read = fixture
            .readers
            .try_fast_path(&request(), &CancelToken::default());
        read.map(|read| single(read.outcomes[0].result.clone()))
    };
    for change in [
        "CREATE INDEX i ON t(x, id)",
        "DROP INDEX i",
        "ALTER TABLE t ADD COLUMN y",
    ] {
        fixture.connection.execute_batch(change).unwrap();
        assert_eq!(fast_path(), None, "{change}");
        let value = (0..100_000).find_map(|_| {
            fixture.run(request());
            fast_path()
        });
        assert_eq!(value, Some(Value::Text("one".into())), "{change}");
    }
}

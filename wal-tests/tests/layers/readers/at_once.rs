//! Queries that are known to be quick run on the thread that asks.

use std::time::Duration;

use rusqlite::Connection;
use sql::{Interest, Value};

use super::{counting, fixture, single};

#[test]
fn what_is_known_to_be_quick_needs_no_thread_until_it_is_slow() {
    let fixture = fixture(1, 10);
    let at_once = |upto| {
        let interest = Interest::default();
        let read = fixture.readers.try_at_once(counting(upto), &interest);
        read.map(|read| read.unwrap().outcomes[0].answer.clone())
    };
    assert_eq!(at_once(3), Err(counting(3)), "nothing is known of it");
    // On a busy machine nothing is quick.
    let known = (0..1000).find_map(|_| {
        assert_eq!(
            single(fixture.run(counting(3)).outcomes[0].answer.clone()),
            Value::Integer(3)
        );
        at_once(3).ok()
    });
    assert_eq!(known.map(single), Some(Value::Integer(3)));
    assert_eq!(at_once(1 << 40), Err(counting(1 << 40)), "it has no end");
    assert_eq!(
        at_once(3),
        Err(counting(3)),
        "and is no longer known to be quick"
    );
}

/// What an extension of every connection is called with.
type Extended = *mut rusqlite::ffi::sqlite3;

/// Adds `stand_still(seconds)`, which is one instruction, as is the read of a page from a disk that
/// hangs.
#[expect(unsafe_code, reason = "the interface of SQLite")]
unsafe extern "C" fn add_stand_still(
    connection: Extended,
    error: *mut *mut std::ffi::c_char,
    _: *const rusqlite::ffi::sqlite3_api_routines,
) -> std::ffi::c_int {
    let add = |connection: Connection| {
        let flags = rusqlite::functions::FunctionFlags::SQLITE_UTF8;
        connection.create_scalar_function("stand_still", 1, flags, |context| {
            std::thread::sleep(Duration::from_secs(context.get::<u32>(0)?.into()));
            Ok(0)
        })
    };
    // SAFETY: SQLite calls this with a connection that is being opened.
    unsafe { rusqlite::auto_extension::init_auto_extension(connection, error, add) }
}

#[test]
#[expect(unsafe_code, reason = "the interface of SQLite")]
fn a_thread_that_asks_at_once_keeps_its_priority() {
    // SAFETY: it does what an extension may do.
    unsafe { rusqlite::auto_extension::register_auto_extension(add_stand_still) }.unwrap();
    let fixture = fixture(1, 10);
    let standing_still = |seconds| {
        let mut request = counting(seconds);
        request.statements[0].sql = "WITH RECURSIVE n(i) AS (SELECT stand_still(?) UNION ALL \
            SELECT i + 1 FROM n WHERE i < 120) SELECT max(i) FROM n"
            .to_owned();
        request
    };
    let at_once = |seconds| {
        let readers = &fixture.readers;
        readers.try_at_once(standing_still(seconds), &Interest::default())
    };
    assert!((0..1000).any(|_| {
        fixture.run(standing_still(0));
        at_once(0).is_ok()
    }));
    let priority = || rustix::process::getpriority_process(None).unwrap();
    let before = priority();
    assert!(at_once(2).is_err(), "it takes long");
    assert_eq!(priority(), before, "this thread has other things to do");
}

#[test]
fn nothing_is_run_at_once_after_the_end() {
    let fixture = fixture(1, 10);
    let is_at_once = || {
        let interest = Interest::default();
        fixture.readers.try_at_once(counting(1), &interest).is_ok()
    };
    assert!((0..1000).any(|_| {
        fixture.run(counting(1));
        is_at_once()
    }));
    fixture.readers.close();
    assert!(!is_at_once());
}

//! Cancellation of write requests, alone and within a batch.

use std::time::Duration;

use rusqlite::Connection;
use wallaby_sql::{CancelToken, RequestKind, RqliteProgram};

use crate::batch::fixture::{
    FOO, Fixture, execute, members, programs, results, statement, transaction, written,
};

/// Writes until it is interrupted.
const ENDLESS_WRITE: &str = "INSERT INTO foo(name) WITH RECURSIVE c(x) AS \
     (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT 'endless ' || x FROM c";

/// Reads until it is interrupted, which does not roll anything back.
const ENDLESS_READ: &str = "SELECT count(*) FROM (WITH RECURSIVE c(x) AS \
     (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT x FROM c)";

/// Cancels the request from another thread once its statement is running.
fn cancel_when_running(cancel_token: &CancelToken) -> std::thread::JoinHandle<bool> {
    let cancel_token = cancel_token.clone();
    std::thread::spawn(move || {
        wait_running(&cancel_token);
        cancel_token.cancel()
    })
}

/// Waits until the request has started, which can take arbitrarily long on a busy machine.
fn wait_running(cancel_token: &CancelToken) {
    while !cancel_token.has_started() {
        std::thread::sleep(Duration::from_millis(1));
    }
    std::thread::sleep(Duration::from_millis(50));
}

fn names(fixture: &Fixture) -> Vec<String> {
    let other = Connection::open(fixture.directory.path().join("db")).unwrap();
    let mut statement = other.prepare("SELECT name FROM foo ORDER BY id").unwrap();
    let rows = statement.query_map([], |row| row.get(0)).unwrap();
    rows.map(Result::unwrap).collect()
}

#[test]
fn cancelled_request_rolls_back_only_itself() {
    for offender in [
        execute(&["INSERT INTO foo(name) VALUES ('mine')", ENDLESS_WRITE]),
        transaction(&["INSERT INTO foo(name) VALUES ('mine')", ENDLESS_WRITE]),
        execute(&["INSERT INTO foo(name) VALUES ('mine')", ENDLESS_READ]),
        transaction(&["INSERT INTO foo(name) VALUES ('mine')", ENDLESS_READ]),
        RqliteProgram::new(
            RequestKind::Unified,
            [
                statement("INSERT INTO foo(name) VALUES ('mine')"),
                statement(&format!("{ENDLESS_READ}; SELECT 1")),
                statement("INSERT INTO foo(name) VALUES ('mine too')"),
            ],
        ),
    ] {
        let mut fixture = Fixture::plain(FOO);
        let batch = [
            execute(&["INSERT INTO foo(name) VALUES ('before')"]),
            offender,
            execute(&["INSERT INTO foo(name) VALUES ('after')"]),
        ];
        let cancel_tokens = [(); 3].map(|()| CancelToken::default());
        let canceller = cancel_when_running(&cancel_tokens[1]);
        let end = fixture.writer.run_cancellable(
            &fixture.connection,
            &members(&programs(&batch), &cancel_tokens),
            &|_| {},
        );
        assert!(
            canceller.join().unwrap(),
            "the request must still be cancellable"
        );
        assert_eq!(end.replies.len(), 3);
        assert_eq!(results(&end.replies[0]), [written(1, 1)]);
        assert!(end.replies[1].error.is_some());
        assert_eq!(results(&end.replies[2]), [written(2, 1)]);
        assert_eq!(names(&fixture), ["before", "after"]);
        assert!(
            !cancel_tokens[0].cancel(),
            "a committed request cannot be cancelled"
        );
        // The next batch is not affected.
        let next = fixture.run(&[execute(&["INSERT INTO foo(name) VALUES ('next')"])]);
        assert_eq!(results(&next[0]), [written(3, 1)]);
    }
}

/// The conflicting row is never committed, so the constraint error from the first run must not be
/// reported.
#[test]
fn error_is_discarded_with_conflicting_row() {
    let mut fixture = Fixture::plain(FOO);
    let batch = [
        execute(&["INSERT INTO foo(name) VALUES ('same')"]),
        execute(&["INSERT OR ROLLBACK INTO foo(name) VALUES ('same')"]),
        execute(&[ENDLESS_READ]),
    ];
    let cancel_tokens = [(); 3].map(|()| CancelToken::default());
    // Cancel the first request before the last one, whose cancellation ends the run.
    let canceller = {
        let [first, _, last] = cancel_tokens.clone();
        std::thread::spawn(move || {
            wait_running(&last);
            (first.cancel(), last.cancel())
        })
    };
    let run = fixture.writer.run_cancellable(
        &fixture.connection,
        &members(&programs(&batch), &cancel_tokens),
        &|_| {},
    );
    assert_eq!(
        canceller.join().unwrap(),
        (false, true),
        "the first request had already run"
    );
    assert_eq!(results(&run.replies[1]), [written(1, 1)]);
    assert_eq!(names(&fixture), ["same"]);
}

#[test]
fn many_cancellations_need_bounded_reruns() {
    let mut fixture = Fixture::plain(FOO);
    let mut batch = Vec::new();
    for number in 0..10 {
        batch.push(execute(&[&format!(
            "INSERT INTO foo(name) VALUES ('good {number}')"
        )]));
        batch.push(execute(&[ENDLESS_WRITE]));
    }
    let cancel_tokens: Vec<CancelToken> = batch.iter().map(|_| CancelToken::default()).collect();
    // One endless request is cancelled while it runs, and all others before they start.
    for cancel_token in cancel_tokens.iter().skip(3).step_by(2) {
        assert!(cancel_token.cancel());
    }
    let canceller = cancel_when_running(&cancel_tokens[1]);
    let end = fixture.writer.run_cancellable(
        &fixture.connection,
        &members(&programs(&batch), &cancel_tokens),
        &|_| {},
    );
    assert!(canceller.join().unwrap());
    assert_eq!(
        end.replies.len(),
        20,
        "one run and one rerun must complete the batch"
    );
    let expected: Vec<String> = (0..10).map(|number| format!("good {number}")).collect();
    assert_eq!(names(&fixture), expected);
}

#[test]
fn request_cancelled_before_start_does_not_run() {
    let mut fixture = Fixture::plain(FOO);
    let cancel_token = CancelToken::default();
    assert!(cancel_token.cancel());
    for batch in [
        [execute(&["INSERT INTO foo(name) VALUES ('mine')"])],
        [execute(&[
            "INSERT INTO foo(name) VALUES ('mine')",
            "VACUUM",
        ])],
    ] {
        let cancel_tokens = [cancel_token.clone()];
        let end = fixture.writer.run_cancellable(
            &fixture.connection,
            &members(&programs(&batch), &cancel_tokens),
            &|_| {},
        );
        assert_eq!(end.replies.len(), 1);
        assert!(end.replies[0].error.is_some());
        assert!(names(&fixture).is_empty());
    }
}

#[test]
fn partially_committed_request_cannot_be_undone() {
    let mut fixture = Fixture::plain(FOO);
    let cancel_token = CancelToken::default();
    let batch = [execute(&[
        "INSERT INTO foo(name) VALUES ('mine')",
        "VACUUM",
        &format!("{ENDLESS_WRITE} WHERE cancel_request()"),
        "INSERT INTO foo(name) VALUES ('mine too')",
    ])];
    // Cancel from within the statement: a sleep could not guarantee that the earlier statements
    // ran.
    let ((tell, told), canceller) = (std::sync::mpsc::channel(), cancel_token.clone());
    let flags = rusqlite::functions::FunctionFlags::SQLITE_UTF8;
    fixture
        .connection
        .create_scalar_function("cancel_request", 0, flags, move |_| {
            Ok(tell.send(canceller.cancel()).is_ok())
        })
        .unwrap();
    let cancel_tokens = [cancel_token];
    let end = fixture.writer.run_cancellable(
        &fixture.connection,
        &members(&programs(&batch), &cancel_tokens),
        &|_| {},
    );
    assert!(
        !told.try_recv().unwrap(),
        "the request is partially committed"
    );
    assert_eq!(end.replies.len(), 1);
    assert_eq!(names(&fixture), ["mine"]);
}

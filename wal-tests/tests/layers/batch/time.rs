//! The batch time limit, and how often a request is rerun because of other requests in its batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use rusqlite::functions::FunctionFlags;
use wallaby_sql::{CancelToken, RqliteProgram};

use crate::batch::fixture::{FOO, Fixture, execute, members, programs, results, written};

/// A batch whose requests can count their own runs and cancel each other.
struct CountingBatch {
    fixture: Fixture,
    cancel_tokens: Vec<CancelToken>,
    runs: Arc<[AtomicUsize; 4]>,
}

impl CountingBatch {
    /// Defines the SQL functions `ran(n)`, which counts runs, and `cancel(n)`, which returns 1 if
    /// request `n` is certainly not committed.
    fn new() -> Self {
        let fixture = Fixture::plain(FOO);
        let cancel_tokens: Vec<CancelToken> = (0..4).map(|_| CancelToken::default()).collect();
        let runs: Arc<[AtomicUsize; 4]> = Arc::default();
        let (counted, canceller) = (Arc::clone(&runs), cancel_tokens.clone());
        let define = |name, call: Box<dyn Fn(usize) -> i64 + Send>| {
            let function = move |context: &mut rusqlite::functions::Context<'_>| {
                Ok(call(context.get::<u32>(0)? as usize))
            };
            let flags = FunctionFlags::SQLITE_UTF8;
            let connection = &fixture.connection;
            connection.create_scalar_function(name, 1, flags, function)
        };
        let ran = move |request: usize| {
            counted[request].fetch_add(1, Ordering::Relaxed);
            0
        };
        define("ran", Box::new(ran)).unwrap();
        let cancel = move |request: usize| i64::from(canceller[request].cancel());
        define("cancel", Box::new(cancel)).unwrap();
        Self {
            fixture,
            cancel_tokens,
            runs,
        }
    }

    /// Runs four requests, the second of which cancels request `cancelled`. Returns the run count
    /// of each.
    fn run(&mut self, cancelled: usize) -> [usize; 4] {
        let insert = |request: usize| {
            let lost = match request {
                1 => format!("cancel({cancelled})"),
                _ => "NULL".to_owned(),
            };
            execute(&[&format!(
                "INSERT INTO foo(id, name) VALUES ({request} + ran({request}), {lost})"
            )])
        };
        let batch: Vec<RqliteProgram> = (0..4).map(insert).collect();
        let connection = &self.fixture.connection;
        let writer = &mut self.fixture.writer;
        let end = writer.run_cancellable(
            connection,
            &members(&programs(&batch), &self.cancel_tokens),
            &|_| {},
        );
        assert_eq!(end.replies.len(), 4);
        [0, 1, 2, 3].map(|request| self.runs[request].load(Ordering::Relaxed))
    }
}

#[test]
fn cancelled_request_does_not_rerun_batch() {
    let certain = "SELECT name + 0 FROM foo WHERE id = 1";
    let mut counting = CountingBatch::new();
    assert_eq!(counting.run(0), [1; 4], "the first request had already run");
    assert_eq!(
        counting.fixture.committed("SELECT id FROM foo"),
        [0, 1, 2, 3]
    );
    assert_eq!(
        counting.fixture.committed(certain),
        [0],
        "cancel() must report that the request may commit"
    );

    let mut counting = CountingBatch::new();
    assert_eq!(
        counting.run(3),
        [1, 1, 1, 0],
        "the last request had not started"
    );
    assert_eq!(counting.fixture.committed("SELECT id FROM foo"), [0, 1, 2]);
    assert_eq!(
        counting.fixture.committed(certain),
        [1],
        "cancel() must report that the request is not committed"
    );
}

#[test]
fn batch_ends_at_its_time_limit() {
    let mut fixture = Fixture::with_batch_time(Duration::ZERO, FOO);
    let batch: Vec<RqliteProgram> = (0..5)
        .map(|number| execute(&[&format!("INSERT INTO foo(name) VALUES ('{number}')")]))
        .collect();
    let replies = fixture.run(&batch);
    assert_eq!(
        fixture.runs, 5,
        "each request must exceed the zero time limit"
    );
    for (reply, id) in replies.iter().zip(1..) {
        assert_eq!(results(reply), [written(id, 1)]);
    }
}

#[test]
fn endless_request_does_not_block_earlier_ones() {
    for endless in [
        "INSERT INTO foo(name) WITH RECURSIVE c(x) AS \
         (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c",
        "SELECT count(*) FROM (WITH RECURSIVE c(x) AS \
         (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT x FROM c)",
    ] {
        let mut fixture = Fixture::with_batch_time(Duration::from_millis(50), FOO);
        let insert = "INSERT INTO foo(name) VALUES ('mine')";
        let batch = [execute(&[insert]), execute(&[insert, endless])];
        let cancel_tokens = [(); 2].map(|()| CancelToken::default());
        // The watchdog ends the test if the batch time limit does not work.
        let (ended, end) = mpsc::channel::<()>();
        let cancel_token = cancel_tokens[1].clone();
        let watchdog = std::thread::spawn(move || {
            let _ = end.recv_timeout(Duration::from_secs(20));
            cancel_token.cancel()
        });
        let connection = &fixture.connection;
        let end = fixture.writer.run_cancellable(
            connection,
            &members(&programs(&batch), &cancel_tokens),
            &|_| {},
        );
        assert!(
            !cancel_tokens[1].is_cancelled(),
            "only the watchdog ended the batch"
        );
        assert_eq!(
            end.replies.len(),
            1,
            "the endless request must move to the next batch"
        );
        assert_eq!(results(&end.replies[0]), [written(1, 1)]);
        assert_eq!(fixture.committed("SELECT id FROM foo"), [1]);
        drop(ended);
        assert!(
            watchdog.join().unwrap(),
            "the endless request must not be committed"
        );
    }
}

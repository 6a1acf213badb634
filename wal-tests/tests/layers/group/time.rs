//! How long a group may take, and how often a request is run because of the others in its group.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use rusqlite::functions::FunctionFlags;
use sql::{Interest, Request};

use crate::group::fixture::{FOO, Fixture, answers, execute, written};

/// A group whose requests can count how often they are run, and give each other up.
struct Watched {
    fixture: Fixture,
    interests: Vec<Interest>,
    runs: Arc<[AtomicUsize; 4]>,
}

impl Watched {
    /// SQL gets `ran(n)`, which counts, and `lose(n)`: 1 if request `n` is certainly not committed.
    fn new() -> Self {
        let fixture = Fixture::plain(FOO);
        let interests: Vec<Interest> = (0..4).map(|_| Interest::default()).collect();
        let runs: Arc<[AtomicUsize; 4]> = Arc::default();
        let (counted, losing) = (Arc::clone(&runs), interests.clone());
        let define = |name, call: Box<dyn Fn(usize) -> i64 + Send>| {
            let function = move |context: &rusqlite::functions::Context<'_>| {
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
        let lose = move |request: usize| i64::from(losing[request].lose());
        define("lose", Box::new(lose)).unwrap();
        Self {
            fixture,
            interests,
            runs,
        }
    }

    /// Runs four requests, of which the second gives up another one; says how often each ran.
    fn run(&mut self, given_up: usize) -> [usize; 4] {
        let insert = |request: usize| {
            let lost = match request {
                1 => format!("lose({given_up})"),
                _ => "NULL".to_owned(),
            };
            execute(&[&format!(
                "INSERT INTO foo(id, name) VALUES ({request} + ran({request}), {lost})"
            )])
        };
        let group: Vec<Request> = (0..4).map(insert).collect();
        let connection = &self.fixture.connection;
        let writer = &mut self.fixture.writer;
        let end = writer.run_while(connection, &group, &self.interests, &|_, _| {});
        assert_eq!(end.replies.len(), 4);
        [0, 1, 2, 3].map(|request| self.runs[request].load(Ordering::Relaxed))
    }
}

#[test]
fn who_gives_up_costs_nobody_a_second_run() {
    let certain = "SELECT name + 0 FROM foo WHERE id = 1";
    let mut watched = Watched::new();
    assert_eq!(watched.run(0), [1; 4], "the first one had run");
    assert_eq!(
        watched.fixture.committed("SELECT id FROM foo"),
        [0, 1, 2, 3]
    );
    assert_eq!(
        watched.fixture.committed(certain),
        [0],
        "and may be committed"
    );

    let mut watched = Watched::new();
    assert_eq!(watched.run(3), [1, 1, 1, 0], "the last one still waited");
    assert_eq!(watched.fixture.committed("SELECT id FROM foo"), [0, 1, 2]);
    assert_eq!(
        watched.fixture.committed(certain),
        [1],
        "and is certainly not"
    );
}

#[test]
fn a_group_ends_when_its_time_is_over() {
    let mut fixture = Fixture::with_group_time(Duration::ZERO, FOO);
    let group: Vec<Request> = (0..5)
        .map(|number| execute(&[&format!("INSERT INTO foo(name) VALUES ('{number}')")]))
        .collect();
    let replies = fixture.run(&group);
    assert_eq!(fixture.runs, 5, "each took longer than nothing");
    for (reply, id) in replies.iter().zip(1..) {
        assert_eq!(answers(reply), [written(id, 1)]);
    }
}

#[test]
fn nobody_waits_for_an_endless_request_behind_him() {
    for endless in [
        "INSERT INTO foo(name) WITH RECURSIVE c(x) AS \
         (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c",
        "SELECT count(*) FROM (WITH RECURSIVE c(x) AS \
         (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT x FROM c)",
    ] {
        let mut fixture = Fixture::with_group_time(Duration::from_millis(50), FOO);
        let insert = "INSERT INTO foo(name) VALUES ('mine')";
        let group = [execute(&[insert]), execute(&[insert, endless])];
        let interests = [(); 2].map(|()| Interest::default());
        // So that it ends at all without the bound.
        let (ended, end) = mpsc::channel::<()>();
        let interest = interests[1].clone();
        let patience = std::thread::spawn(move || {
            let _ = end.recv_timeout(Duration::from_secs(20));
            interest.lose()
        });
        let connection = &fixture.connection;
        let end = fixture
            .writer
            .run_while(connection, &group, &interests, &|_, _| {});
        assert!(!interests[1].is_lost(), "it ended with its client only");
        assert_eq!(
            end.replies.len(),
            1,
            "the endless one begins the next group"
        );
        assert_eq!(answers(&end.replies[0]), [written(1, 1)]);
        assert_eq!(fixture.committed("SELECT id FROM foo"), [1]);
        drop(ended);
        assert!(patience.join().unwrap(), "nothing of it is committed");
    }
}

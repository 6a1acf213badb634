//! A drain delays new read transactions, and lets the open ones continue and end.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use wallaby_sql::{
    CancelToken, Condition, HeldReader, ReadResult, Segment, SessionState, Statement, Step,
    StepAction, WalBlockers,
};

use super::{Fixture, fixture};

const HOUR: Duration = Duration::from_secs(3600);
const READ: &str = "SELECT * FROM t";

fn submit(fixture: &Fixture, held: Option<HeldReader>, sql: &str) -> mpsc::Receiver<ReadResult> {
    let step = Step {
        condition: Condition::default(),
        action: StepAction::Query,
        statement: Statement {
            sql: sql.to_owned(),
            parameters: Vec::new(),
        },
    };
    let program = Arc::new(Segment::new(vec![step], SessionState::default()).into());
    let (send, receive) = mpsc::channel();
    let done = Box::new(move |read| drop(send.send(read)));
    let readers = &fixture.readers;
    let timeout = if held.is_some() { Duration::ZERO } else { HOUR };
    let submitted = readers.submit_read(program, held, CancelToken::default(), timeout, done);
    submitted.unwrap();
    receive
}

fn run(fixture: &Fixture, held: Option<HeldReader>, sql: &str) -> Option<HeldReader> {
    submit(fixture, held, sql).recv().unwrap().unwrap().1
}

#[test]
fn only_new_transactions_wait_for_a_drain() {
    let fixture = fixture(1, 1);
    let readers = &fixture.readers;
    let open = run(&fixture, None, "BEGIN READONLY");
    let open = run(&fixture, open, READ);
    readers.drain(Some(Instant::now() + HOUR));
    let before = readers.wal_blockers();
    assert!(before.held_since.is_some());

    // The only thread takes the jobs in order, so this one then waits, and fills the queue.
    let waiting = submit(&fixture, None, "BEGIN READONLY");
    let open = run(&fixture, open, READ);
    let after = readers.wal_blockers();
    assert_eq!(after.held_since, before.held_since);
    assert!(after.idle_since > before.idle_since);
    assert!(run(&fixture, open, "COMMIT").is_none());
    assert!(waiting.try_recv().is_err());
    assert_eq!(readers.wal_blockers(), WalBlockers::default());

    readers.drain(None);
    let begun = waiting.recv().unwrap().unwrap().1;
    assert!(begun.is_some());
    // A transaction that has not read holds no snapshot, and must not discourage drains.
    assert_eq!(readers.wal_blockers().held_since, None);
}

//! Several databases on the same reader threads.

use std::cell::RefCell;
use std::sync::{Arc, RwLock, mpsc};
use std::time::Duration;

use wallaby_sql::{CancelToken, QueueFull, ReaderThreads, Value};

use super::slow::{submit_endless, wait_started};
use super::{Fixture, counting, fixture_on, query, single};

fn two_databases(threads: &ReaderThreads) -> [Fixture; 2] {
    let databases = [(); 2].map(|()| fixture_on(threads.clone(), 10));
    let update = "UPDATE t SET id = 2";
    databases[1].connection.execute_batch(update).unwrap();
    databases
}

fn assert_answers(database: &Fixture, id: i64) {
    assert_eq!(single(database.one("SELECT id FROM t")), Value::Integer(id));
}

fn tokens(count: usize) -> Vec<CancelToken> {
    (0..count).map(|_| CancelToken::default()).collect()
}

#[test]
fn closing_one_database_leaves_the_other_running() {
    let threads = ReaderThreads::start(4, || ()).unwrap();
    let [closed, other] = two_databases(&threads);
    let (running, interrupted) = (tokens(1), tokens(8));
    submit_endless(&other, &running);
    wait_started(&running[0]);
    submit_endless(&closed, &interrupted);
    wait_started(&interrupted[0]);
    closed.readers.close();
    let load = closed.readers.load();
    assert_eq!((load.busy, load.waiting), (0, 0));
    let done = Box::new(|_| ());
    let late = closed
        .readers
        .submit(query(&["SELECT 1"]), CancelToken::default(), done);
    assert_eq!(late, Err(QueueFull));
    let reply = other.run(counting(1_000_000));
    assert_eq!(
        single(reply.outcomes[0].result.clone()),
        Value::Integer(1_000_000)
    );
    assert!(
        other.readers.load().busy >= 1,
        "the endless query has ended"
    );
}

#[test]
#[ignore = "real time: cargo test-all"]
fn endless_queries_do_not_starve_another_database() {
    for threads_max in [1, 4] {
        let threads = ReaderThreads::start(threads_max, || ()).unwrap();
        let [saturated, other] = two_databases(&threads);
        let endless = tokens(10);
        submit_endless(&saturated, &endless);
        wait_started(&endless[0]);
        (0..5).for_each(|_| assert_answers(&other, 2));
        let long = other.run(counting(2_000_000)).outcomes.remove(0);
        assert_eq!(single(long.result), Value::Integer(2_000_000));
    }
}

#[test]
fn hung_database_does_not_starve_another() {
    let threads = ReaderThreads::start(6, || ()).unwrap();
    let [hung, other] = two_databases(&threads);
    // Like a read from a hung disk, a callback that blocks cannot be preempted.
    let disk = Arc::new(RwLock::new(()));
    let hang = disk.write().unwrap();
    let submit = || {
        let disk = Arc::clone(&disk);
        let done = Box::new(move |_| drop(disk.read()));
        hung.readers
            .submit(query(&["SELECT 1"]), CancelToken::default(), done)
    };
    while submit().is_ok() || hung.readers.load().busy < 6 {
        std::thread::sleep(Duration::from_millis(1));
    }
    (0..20).for_each(|_| assert_answers(&other, 2));
    assert_eq!(hung.readers.load().busy, 6);
    other.readers.close();
    drop(hang);
}

#[test]
fn no_thread_outlives_close() {
    thread_local! {
        static ALIVE: RefCell<Option<mpsc::Sender<()>>> = const { RefCell::new(None) };
    }
    let (alive, started) = mpsc::channel();
    let on_start = move || {
        alive.send(()).unwrap();
        ALIVE.set(Some(alive.clone()));
    };
    let threads = ReaderThreads::start(4, on_start).unwrap();
    for _ in 0..20 {
        let [first, second] = two_databases(&threads);
        assert_answers(&first, 1);
        assert_answers(&second, 2);
    }
    let (open, endless) = (fixture_on(threads.clone(), 10), tokens(6));
    submit_endless(&open, &endless);
    wait_started(&endless[0]);
    threads.close();
    assert_eq!(open.readers.load().threads, 0);
    drop((open, threads));
    assert!(started.try_iter().count() >= 4);
    assert_eq!(started.try_recv(), Err(mpsc::TryRecvError::Disconnected));
}

//! Slow queries keep nobody out, and end when nobody waits for them.

use std::sync::mpsc;
use std::time::Duration;

use sql::{Full, Interest, Reply, Value};

use super::{ENDLESS, Fixture, counting, failed, fixture, query, single};

/// Waits until a thread has taken the query, which on a busy machine may be at any time.
fn wait_begun(interest: &Interest) {
    while !interest.has_begun() {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Submits endless queries, one for each interest, whose replies nobody looks at.
fn submit_endless(fixture: &Fixture, interests: &[Interest]) {
    for interest in interests {
        let done = Box::new(|_| ());
        fixture
            .readers
            .submit(query(&[ENDLESS, ENDLESS]), interest.clone(), done)
            .unwrap();
    }
}

#[test]
fn slow_queries_do_not_keep_others_out() {
    let fixture = fixture(12, 100);
    let interests: Vec<Interest> = (0..11).map(|_| Interest::default()).collect();
    submit_endless(&fixture, &interests);
    for number in 0..20 {
        assert_eq!(
            single(fixture.one(&format!("SELECT {number}"))),
            Value::Integer(number)
        );
        // Long enough for some of the slow ones to give way.
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn endless_queries_leave_a_thread_to_short_ones_and_long_ones_wait_their_turn() {
    let fixture = fixture(4, 100);
    let endless: Vec<Interest> = (0..12).map(|_| Interest::default()).collect();
    submit_endless(&fixture, &endless);
    for number in 0..5 {
        assert_eq!(
            single(fixture.one(&format!("SELECT {number}"))),
            Value::Integer(number)
        );
    }
    // More than a moment is not to be had now.
    let (send, receive) = mpsc::channel();
    let done = Box::new(move |reply: Reply| send.send(reply).unwrap());
    let long = counting(5_000_000);
    fixture
        .readers
        .submit(long, Interest::default(), done)
        .unwrap();
    assert_eq!(single(fixture.one("SELECT 5")), Value::Integer(5));
    for interest in &endless {
        interest.lose();
    }
    let reply = receive.recv().unwrap();
    assert_eq!(
        single(reply.outcomes[0].answer.clone()),
        Value::Integer(5_000_000)
    );
}

#[test]
fn a_query_that_nobody_waits_for_is_ended_with_all_that_follows_it() {
    let fixture = fixture(1, 100);
    let (send, receive) = mpsc::channel();
    let interest = Interest::default();
    let done = Box::new(move |reply: Reply| send.send(reply).unwrap());
    fixture
        .readers
        .submit(query(&[ENDLESS, ENDLESS]), interest.clone(), done)
        .unwrap();
    wait_begun(&interest);
    assert!(
        receive.recv_timeout(Duration::from_millis(100)).is_err(),
        "it is endless"
    );
    assert!(interest.lose());
    let reply = receive.recv().unwrap();
    assert_eq!(reply.outcomes.len(), 1);
    assert_eq!(reply.outcomes[0].answer, failed("interrupted"));
    // The next one is not affected, also where the priority was lowered and the thread replaced.
    assert_eq!(single(fixture.one("SELECT 1")), Value::Integer(1));
    let interest = Interest::default();
    submit_endless(&fixture, std::slice::from_ref(&interest));
    wait_begun(&interest);
    std::thread::sleep(Duration::from_millis(1200));
    assert!(interest.lose());
    assert_eq!(single(fixture.one("SELECT 2")), Value::Integer(2));
}

#[test]
fn what_was_given_up_while_it_waited_never_runs_and_makes_room() {
    let fixture = fixture(1, 4);
    let running = Interest::default();
    submit_endless(&fixture, std::slice::from_ref(&running));
    wait_begun(&running);
    let waiting: Vec<Interest> = (0..4).map(|_| Interest::default()).collect();
    submit_endless(&fixture, &waiting);
    let submit = || {
        let done = Box::new(|_| ());
        let interest = Interest::default();
        interest.lose();
        fixture.readers.submit(query(&["SELECT 1"]), interest, done)
    };
    assert_eq!(submit(), Err(Full), "four are waiting");
    waiting[2].lose();
    assert_eq!(submit(), Ok(()), "one has made room");
    for interest in waiting.iter().chain([&running]) {
        interest.lose();
    }
    assert_eq!(single(fixture.one("SELECT 1")), Value::Integer(1));
}

//! Slow queries must not starve other queries, and must stop when they are cancelled.

use std::sync::mpsc;
use std::time::Duration;

use wal_tests::replies::without_code;
use wallaby_sql::{CancelToken, QueueFull, Reply, Value};

use super::{ENDLESS, Fixture, counting, failed, fixture, query, single};

/// Waits until a thread has started the query, which can take arbitrarily long on a busy machine.
pub(super) fn wait_started(cancel_token: &CancelToken) {
    while !cancel_token.has_started() {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Submits one endless request per token and ignores the replies.
pub(super) fn submit_endless(fixture: &Fixture, cancel_tokens: &[CancelToken]) {
    for cancel_token in cancel_tokens {
        let done = Box::new(|_| ());
        fixture
            .readers
            .submit(query(&[ENDLESS, ENDLESS]), cancel_token.clone(), done)
            .unwrap();
    }
}

#[test]
#[ignore = "real time: cargo test-all"]
fn slow_queries_do_not_block_others() {
    let fixture = fixture(12, 100);
    let cancel_tokens: Vec<CancelToken> = (0..11).map(|_| CancelToken::default()).collect();
    submit_endless(&fixture, &cancel_tokens);
    for number in 0..20 {
        assert_eq!(
            single(fixture.one(&format!("SELECT {number}"))),
            Value::Integer(number)
        );
        // Give some of the slow queries time to yield.
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
#[ignore = "real time: cargo test-all"]
fn endless_queries_leave_a_thread_for_short_ones() {
    let fixture = fixture(4, 100);
    let endless: Vec<CancelToken> = (0..12).map(|_| CancelToken::default()).collect();
    submit_endless(&fixture, &endless);
    for number in 0..5 {
        assert_eq!(
            single(fixture.one(&format!("SELECT {number}"))),
            Value::Integer(number)
        );
    }
    // A long query now has to wait for a thread.
    let (send, receive) = mpsc::channel();
    let done = Box::new(move |reply: Reply| send.send(reply).unwrap());
    let long = counting(5_000_000);
    fixture
        .readers
        .submit(long, CancelToken::default(), done)
        .unwrap();
    assert_eq!(single(fixture.one("SELECT 5")), Value::Integer(5));
    for cancel_token in &endless {
        cancel_token.cancel();
    }
    let reply = receive.recv().unwrap();
    assert_eq!(
        single(reply.outcomes[0].result.clone()),
        Value::Integer(5_000_000)
    );
}

#[test]
fn cancellation_stops_query_and_rest_of_request() {
    let fixture = fixture(1, 100);
    let (send, receive) = mpsc::channel();
    let cancel_token = CancelToken::default();
    let done = Box::new(move |reply: Reply| send.send(reply).unwrap());
    fixture
        .readers
        .submit(query(&[ENDLESS, ENDLESS]), cancel_token.clone(), done)
        .unwrap();
    wait_started(&cancel_token);
    assert!(
        receive.recv_timeout(Duration::from_millis(100)).is_err(),
        "the endless query returned"
    );
    assert!(cancel_token.cancel());
    let reply = receive.recv().unwrap();
    assert_eq!(reply.outcomes.len(), 1);
    assert_eq!(
        without_code(&reply.outcomes[0].result),
        failed("interrupted")
    );
    // The next query is unaffected, even if the thread was deprioritized and then replaced.
    assert_eq!(single(fixture.one("SELECT 1")), Value::Integer(1));
    let cancel_token = CancelToken::default();
    submit_endless(&fixture, std::slice::from_ref(&cancel_token));
    wait_started(&cancel_token);
    std::thread::sleep(Duration::from_millis(1200));
    assert!(cancel_token.cancel());
    assert_eq!(single(fixture.one("SELECT 2")), Value::Integer(2));
}

#[test]
fn cancelling_queued_query_frees_its_slot() {
    let fixture = fixture(1, 4);
    let running = CancelToken::default();
    submit_endless(&fixture, std::slice::from_ref(&running));
    wait_started(&running);
    let waiting: Vec<CancelToken> = (0..4).map(|_| CancelToken::default()).collect();
    submit_endless(&fixture, &waiting);
    let submit = || {
        let done = Box::new(|_| ());
        let cancel_token = CancelToken::default();
        cancel_token.cancel();
        fixture
            .readers
            .submit(query(&["SELECT 1"]), cancel_token, done)
    };
    assert_eq!(submit(), Err(QueueFull), "the queue must be full");
    waiting[2].cancel();
    assert_eq!(submit(), Ok(()), "cancellation must free a queue slot");
    for cancel_token in waiting.iter().chain([&running]) {
        cancel_token.cancel();
    }
    assert_eq!(single(fixture.one("SELECT 1")), Value::Integer(1));
}

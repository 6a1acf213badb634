//! One client cannot keep others from the write lock, the write queue or the read connections.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::cluster::ProcessCluster;
use wal_tests::hrana::execute_request;

use super::{Connection, rqlite, start};
use crate::greedy_clients::GreedyClient;
use crate::security::raw::{exchange, post, send};
use crate::security::users::{UsersFile, as_user, harness_user, user};

const BEGIN: &str = "BEGIN IMMEDIATE";

/// Starts a cluster with the table `t` and three users.
fn start_with_users(nodes: usize, flags: &[&str]) -> (ProcessCluster, UsersFile) {
    let [ann, bob, cat] = ["ann", "bob", "cat"].map(|name| user(name, &["all"]));
    let file = UsersFile::new(&json!([harness_user(), ann, bob, cat]));
    let flags = [&["-auth", file.text(), "-join-as", "cat"], flags].concat();
    let cluster = start(nodes, &flags);
    connect(&cluster, 0, "cat").run(&["CREATE TABLE t(v)"]);
    (cluster, file)
}

fn connect(cluster: &ProcessCluster, node: usize, name: &str) -> Connection {
    Connection::new(cluster, node).with_user(name)
}

/// Waits until `/statements` lists `count` entries whose state contains `text`.
#[track_caller]
fn wait_count(cluster: &mut ProcessCluster, text: &str, count: usize) {
    cluster.wait(&format!("{count} that are {text}"), |cluster| {
        let response = send(cluster.address(0), "GET /statements", &[&as_user("cat")]);
        let body: Value = serde_json::from_slice(&response.body).unwrap();
        let entries = body["statements"].as_array().unwrap().iter();
        let found = entries.filter(|it| super::state(it).contains(text)).count();
        (found == count).then_some(()).ok_or(format!("{found}"))
    });
}

/// Sends a write of rqlite's API to the leader. The thread returns the response body.
fn spawn_write(cluster: &ProcessCluster, name: &str, statement: &Value) -> JoinHandle<String> {
    let (address, user) = (cluster.address(0).to_owned(), as_user(name));
    let body = json!([statement]).to_string();
    thread::spawn(move || post(&address, "/db/execute?timeout=60s", &[&user], &body).text())
}

#[test]
fn idle_transactions_of_one_user_do_not_fail_the_begin_of_another() {
    let (mut cluster, _file) = start_with_users(2, &["-transaction-idle-timeout", "1s"]);
    let is_done = AtomicBool::new(false);
    let result = thread::scope(|scope| {
        for _ in 0..20 {
            let (ann, is_done) = (connect(&cluster, 1, "ann"), &is_done);
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) && ann.clone().execute(BEGIN).is_ok() {}
            });
        }
        wait_count(&mut cluster, "waiting for the write lock", 20);
        // In order of arrival, this would take 20 seconds.
        let mut bob = connect(&cluster, 1, "bob");
        bob.stream = bob.stream.with_timeout(Duration::from_secs(12));
        let result = bob.execute(BEGIN);
        is_done.store(true, Ordering::Relaxed);
        drop(cluster);
        result
    });
    result.unwrap();
}

#[test]
fn another_address_gets_a_place_in_a_full_queue_and_goes_first() {
    let mut cluster = start(2, &["-transaction-max-waiters", "4"]);
    rqlite(&cluster, 0, "/db/execute", &["CREATE TABLE t(v)"]);
    let mut holder = Connection::new(&cluster, 1);
    holder.run(&[BEGIN]);
    let greedy = [1, 2, 3, 4].map(|number| {
        let mut waiter = Connection::new(&cluster, 1);
        let thread = thread::spawn(move || {
            let result = waiter.execute(BEGIN);
            result.map(|_| waiter.run(&[&format!("INSERT INTO t VALUES({number})"), "COMMIT"]))
        });
        wait_count(&mut cluster, "waiting for the write lock", number);
        thread
    });
    let mut other = Connection::new(&cluster, 1);
    let other = thread::spawn(move || {
        let socket = GreedyClient::new(2).send(other.address.parse().unwrap(), b"");
        socket.set_read_timeout(None).unwrap();
        let body = json!({"requests": [execute_request(BEGIN, &[])]}).to_string();
        let response = exchange(
            socket,
            &other.address,
            "POST /v3/pipeline",
            &[],
            body.as_bytes(),
        );
        let response: Value = serde_json::from_slice(&response.unwrap().body).unwrap();
        assert_eq!(response["results"][0]["type"], "ok", "{response}");
        other.stream.baton = response["baton"].as_str().map(str::to_owned);
        other.run(&["INSERT INTO t VALUES('other')", "COMMIT"]);
    });
    cluster.wait("a transaction to be rejected", |_| {
        let is_rejected = greedy[3].is_finished() || other.is_finished();
        is_rejected.then_some(()).ok_or(String::new())
    });
    holder.run(&["COMMIT"]);
    other.join().unwrap();
    let results = greedy.map(|thread| thread.join().unwrap());
    assert_eq!(results[3].as_ref().unwrap_err().code(), Some("SQLITE_BUSY"));
    let rows = holder.rows("SELECT v FROM t");
    assert_eq!(rows, json!([["other"], [1], [2], [3]]));
    cluster.assert_healthy_logs();
}

#[test]
fn write_waits_for_one_slow_write_of_another_user() {
    let (mut cluster, _file) = start_with_users(1, &[]);
    let mut holder = connect(&cluster, 0, "cat");
    holder.run(&[BEGIN]);
    // Far longer than the time budget of a batch.
    let slow = json!(
        "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c WHERE x < 2000000) \
         INSERT INTO t SELECT 'ann' FROM c ORDER BY x LIMIT 1"
    );
    let mut writes = Vec::from([(); 4].map(|()| spawn_write(&cluster, "ann", &slow)));
    wait_count(&mut cluster, "queued", 4);
    let quick = json!("INSERT INTO t VALUES('bob')");
    writes.push(spawn_write(&cluster, "bob", &quick));
    wait_count(&mut cluster, "queued", 5);
    holder.run(&["COMMIT"]);
    for write in writes {
        write.join().unwrap();
    }
    let rows = holder.rows("SELECT v FROM t");
    assert_eq!(rows, json!([["ann"], ["bob"], ["ann"], ["ann"], ["ann"]]));
    cluster.assert_healthy_logs();
}

#[test]
fn user_that_fills_the_queue_yields_to_another() {
    let flags = ["-memory-limit=256MiB", "-http-max-bodies=134217728"];
    let (mut cluster, _file) = start_with_users(1, &flags);
    let mut holder = connect(&cluster, 0, "cat");
    holder.run(&[BEGIN]);
    // The queue has capacity for 8 of these.
    let large = |name: &str| {
        json!([
            "INSERT INTO t VALUES(substr(?, 1, 3))",
            name.repeat(1_300_000)
        ])
    };
    let mut writes = Vec::new();
    for count in 1..=8 {
        writes.push(spawn_write(&cluster, "ann", &large("ann")));
        wait_count(&mut cluster, "queued", count);
    }
    let excess = spawn_write(&cluster, "ann", &large("ann")).join().unwrap();
    assert!(excess.contains("MiB are queued"), "{excess}");
    writes.push(spawn_write(&cluster, "bob", &large("bob")));
    cluster.wait("a write to be rejected", |_| {
        let is_rejected = writes.iter().any(JoinHandle::is_finished);
        is_rejected.then_some(()).ok_or(String::new())
    });
    holder.run(&["COMMIT"]);
    let responses: Vec<_> = writes.into_iter().map(|it| it.join().unwrap()).collect();
    assert_eq!(responses[7], excess);
    let rows = holder.rows("SELECT v, count(*) FROM t GROUP BY v");
    assert_eq!(rows, json!([["ann", 7], ["bob", 1]]));
}

#[test]
fn user_that_fills_the_queue_for_readers_yields_to_another() {
    let flags = ["-transaction-max-readers=2", "-transaction-max-waiters=1"];
    let (mut cluster, _file) = start_with_users(1, &flags);
    for _ in 0..2 {
        connect(&cluster, 0, "ann").run(&["BEGIN READONLY"]);
    }
    let waiters = [(); 2].map(|()| connect(&cluster, 0, "ann").spawn("BEGIN READONLY"));
    cluster.wait("the excess waiter to be rejected", |_| {
        let is_rejected = waiters.iter().any(JoinHandle::is_finished);
        is_rejected.then_some(()).ok_or(String::new())
    });
    connect(&cluster, 0, "bob").run(&["BEGIN READONLY", "SELECT 1", "COMMIT"]);
}

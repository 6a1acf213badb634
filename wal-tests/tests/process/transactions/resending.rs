//! A request that contains COMMIT can be sent again without running any statement twice.

use std::time::Duration;

use serde_json::json;
use wal_tests::databases::{api, at, create, record, wait_asleep};

use super::{Connection, start};

#[test]
fn writes_after_a_resent_commit_do_not_run_again() {
    let cluster = start(2, &[]);
    let mut stream = Connection::new(&cluster, 1);
    stream.run(&["CREATE TABLE t(v)"]);
    let request = ["COMMIT", "INSERT INTO t VALUES('after')"];

    stream.run(&["BEGIN", "INSERT INTO t VALUES('inside')"]);
    let before_commit = stream.clone();
    assert_eq!(stream.codes(&request), ["ok", "ok"]);
    for node in 0..2 {
        let codes = before_commit
            .clone()
            .switch_to(&cluster, node)
            .codes(&request);
        assert_eq!(codes, ["ok", "OUTCOME_UNKNOWN"]);
    }

    // A transaction without writes leaves no log entry from which its outcome could be resolved.
    stream.run(&["BEGIN"]);
    let mut before_commit = stream.clone();
    assert_eq!(stream.codes(&request), ["ok", "ok"]);
    assert_ne!(before_commit.codes(&request)[1], "ok");

    let expected = json!([["inside"], ["after"], ["after"]]);
    assert_eq!(stream.rows("SELECT v FROM t"), expected);
    cluster.assert_healthy_logs();
}

/// Resends a request that has committed, and expects a failure that does not deny the commit.
#[track_caller]
fn assert_indefinite(committed: &Connection, request: &[&str]) {
    let stream = committed.stream.clone();
    let mut stream = stream.with_timeout(Duration::from_millis(500));
    let response = format!("{:?}", stream.execute_all(&committed.address, request));
    let has_any = |codes: [&str; 2]| codes.iter().any(|code| response.contains(code));
    assert!(
        has_any(["UNAVAILABLE", "OUTCOME_UNKNOWN"])
            && !has_any(["SQLITE_BUSY", "TRANSACTION_TIMEOUT"]),
        "{response}"
    );
}

#[test]
fn resent_commit_that_misses_its_database_has_no_definite_outcome() {
    let mut cluster = start(2, &["-database-sleep-after=300ms"]);
    let address = cluster.address(0).to_owned();
    create(&address, "acme");
    let empty = json!({ "name": "empty", "seed": { "type": "database_upload" } });
    let _ = api(&address, "POST", "", &empty).expect_json();
    let mut stream = Connection::new(&cluster, 0);
    stream.address = at(&address, "acme");
    stream.run(&["CREATE TABLE t(v)"]);
    let committed = ["BEGIN", "BEGIN CONCURRENT"].map(|begin| {
        stream.run(&[begin, "INSERT INTO t(rowid) VALUES(-abs(random()))"]);
        let before_commit = stream.clone();
        stream.run(&["COMMIT"]);
        before_commit
    });
    for mut stream in committed.clone() {
        // The router rejects every request for this database.
        stream.address = at(&address, "empty");
        assert_indefinite(&stream, &["COMMIT"]);
    }
    wait_asleep(&mut cluster, &record(&address, "acme"));
    cluster.kill(1);
    for stream in &committed {
        assert_indefinite(stream, &["COMMIT"]);
    }
}

#[test]
fn resent_commit_that_would_wait_for_the_lock_has_no_definite_outcome() {
    let cluster = start(1, &[]);
    let [mut stream, mut holder] = [0, 0].map(|node| Connection::new(&cluster, node));
    let request = ["INSERT INTO t VALUES(1)", "COMMIT"];
    stream.run(&["CREATE TABLE t(v)", "BEGIN"]);
    stream.clone().run_together(&request);
    // The leader remembers how its last 16,384 transactions have ended.
    holder.run(&["BEGIN IMMEDIATE"]);
    for _ in 0..16_384 {
        holder.run_together(&["ROLLBACK", "BEGIN IMMEDIATE"]);
    }
    assert_indefinite(&stream, &request);
}

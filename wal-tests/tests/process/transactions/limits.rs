//! The limits on idle time, age, waiters, readers and size.

use std::io::Write as _;

use serde_json::{Value, json};
use wal_tests::hrana::{execute_request, statement};

use super::{Connection, client, listed, rqlite, start, wait_listed, wait_none_listed};
use crate::security::raw::connect;
use crate::security::users::{UsersFile, as_user, harness_user, user};

const VALUES: &str = "SELECT v FROM t";

#[test]
fn idle_holder_is_rolled_back_only_when_others_wait() {
    let mut cluster = start(2, &["-transaction-idle-timeout", "300ms"]);
    let mut holder = Connection::new(&cluster, 1);
    holder.run(&["CREATE TABLE t(v)", "BEGIN", "INSERT INTO t VALUES('lost')"]);
    cluster.wait("the transaction to outlast the idle timeout", |cluster| {
        let entry = listed(cluster, 0, &[]).remove(0);
        let is_old = entry["age_ms"].as_f64() > Some(900.0);
        is_old.then_some(()).ok_or(entry.to_string())
    });
    assert_eq!(holder.rows(VALUES), json!([["lost"]]));
    rqlite(
        &cluster,
        1,
        "/db/execute",
        &["INSERT INTO t VALUES('kept')"],
    );
    for sql in ["INSERT INTO t VALUES('stray')", VALUES] {
        holder.fails(sql, "TRANSACTION_TIMEOUT");
        assert!(!holder.is_autocommit());
    }
    holder.fails("COMMIT", "TRANSACTION_TIMEOUT");
    assert_eq!(holder.rows(VALUES), json!([["kept"]]));
    cluster.assert_healthy_logs();
}

/// The flags allow ten minutes, so only the user's own limit can end the transaction.
#[test]
fn hold_limit_of_a_user_replaces_the_flag() {
    let mut brief = user("brief", &["query", "execute"]);
    brief["hold_limit"] = json!("100ms");
    let mut patient = user("patient", &["all"]);
    patient["hold_limit"] = json!("0s");
    let mut anonymous = harness_user();
    anonymous["hold_limit"] = json!("1ms");
    let file = UsersFile::new(&json!([anonymous, brief, patient]));
    let mut cluster = start(2, &["-auth", file.text(), "-join-as", "patient"]);
    let [mut brief, mut patient] =
        ["brief", "patient"].map(|name| Connection::new(&cluster, 1).with_user(name));
    brief.run(&["CREATE TABLE t(v)", "BEGIN", "INSERT INTO t VALUES('lost')"]);
    patient.run(&["BEGIN", "INSERT INTO t VALUES('kept')"]);
    let message = brief.fails("COMMIT", "TRANSACTION_TIMEOUT");
    assert!(message.contains("`hold_limit`"), "{message}");
    let waiter = brief.spawn("BEGIN IMMEDIATE");
    cluster.wait("the waiter to outlast the other limits", |cluster| {
        let entries = listed(cluster, 0, &[&as_user("patient")]);
        let is_old = |it: &Value| it["user"] == "brief" && it["age_ms"].as_f64() > Some(500.0);
        entries
            .iter()
            .any(is_old)
            .then_some(())
            .ok_or(format!("{entries:?}"))
    });
    patient.run(&["COMMIT"]);
    waiter.join().unwrap().1.unwrap();
    assert_eq!(patient.rows(VALUES), json!([["kept"]]));
    cluster.assert_healthy_logs();
}

#[test]
fn idle_deferred_reader_gives_up_the_write_lock() {
    // A reader is demoted after a fifth of this time.
    let cluster = start(2, &["-transaction-idle-timeout", "5s"]);
    let [mut reader, mut other] = [1, 0].map(|node| Connection::new(&cluster, node));
    other.run(&["CREATE TABLE t(v)"]);
    // Nothing commits in between, so the reader can take the lock again.
    reader.run(&["BEGIN", VALUES]);
    other.run(&["BEGIN IMMEDIATE", "ROLLBACK"]);
    reader.run(&["INSERT INTO t VALUES(1)", "COMMIT"]);
    // After a commit, the reader keeps its snapshot but cannot write.
    reader.run(&["BEGIN", VALUES]);
    other.run(&["INSERT INTO t VALUES(2)"]);
    assert_eq!(reader.rows(VALUES), json!([[1]]));
    reader.fails("UPDATE t SET v = 0", "SQLITE_BUSY");
    reader.run(&["ROLLBACK"]);
    assert_eq!(reader.rows(VALUES), json!([[1], [2]]));
    cluster.assert_healthy_logs();
}

#[test]
fn disconnect_during_a_statement_releases_the_write_lock() {
    let mut cluster = start(2, &[]);
    rqlite(&cluster, 0, "/db/execute", &["CREATE TABLE t(v)"]);
    let endless =
        "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x FROM c) SELECT max(x) FROM c";
    for node in 0..2 {
        let mut holder = Connection::new(&cluster, node);
        holder.run(&["BEGIN", "INSERT INTO t VALUES('lost')"]);
        let requests = [endless, "COMMIT"].map(|sql| execute_request(sql, &[]));
        let body = json!({"baton": holder.stream.baton, "requests": requests}).to_string();
        let (host, length) = (&holder.address, body.len());
        let head =
            format!("POST /v3/pipeline HTTP/1.1\r\nHost: {host}\r\nContent-Length: {length}");
        let mut socket = connect(host);
        write!(socket, "{head}\r\n\r\n{body}").unwrap();
        wait_listed(&mut cluster, 0, &[], "running");
        drop(socket);
        wait_none_listed(&mut cluster);
        let mut other = Connection::new(&cluster, node);
        assert_eq!(
            other.run_together(&["UPDATE t SET v = 1", VALUES]),
            json!([])
        );
    }
    cluster.assert_healthy_logs();
}

#[test]
fn transactions_end_at_the_age_limit() {
    let mut cluster = start(1, &["-transaction-timeout", "1s"]);
    let mut streams = ["BEGIN IMMEDIATE", "BEGIN READONLY"].map(|begin| {
        let mut stream = Connection::new(&cluster, 0);
        // A stall can use up the limit during this request, which the test tolerates.
        if let Err(error) = stream.execute(begin) {
            assert_eq!(error.code(), Some("TRANSACTION_TIMEOUT"), "{error:?}");
        }
        stream
    });
    wait_none_listed(&mut cluster);
    for stream in &mut streams {
        stream.fails("SELECT 1", "TRANSACTION_TIMEOUT");
        stream.run(&["ROLLBACK", "SELECT 1"]);
    }
    cluster.assert_healthy_logs();
}

#[test]
fn excess_waiters_are_rejected() {
    let mut cluster = start(1, &["-transaction-max-waiters", "1"]);
    let [mut holder, mut excess] = [(); 2].map(|()| Connection::new(&cluster, 0));
    holder.run(&["BEGIN IMMEDIATE"]);
    let waiter = Connection::new(&cluster, 0).spawn("BEGIN IMMEDIATE");
    wait_listed(&mut cluster, 0, &[], "waiting");
    excess.fails("BEGIN IMMEDIATE", "SQLITE_BUSY");
    assert!(excess.is_autocommit());
    holder.run(&["COMMIT"]);
    let (mut waiter, result) = waiter.join().unwrap();
    result.unwrap();
    waiter.run(&["COMMIT"]);
    excess.run(&["BEGIN IMMEDIATE", "COMMIT"]);
    cluster.assert_healthy_logs();
}

#[test]
fn waiting_reader_gets_a_slot_of_the_user_that_holds_all() {
    let users = ["ann", "bob"].map(|name| user(name, &["query"]));
    let file = UsersFile::new(&json!([harness_user(), users[0], users[1]]));
    let cluster = start(1, &["-auth", file.text(), "-transaction-max-readers", "2"]);
    let [mut first, mut second, mut other] =
        ["ann", "ann", "bob"].map(|name| Connection::new(&cluster, 0).with_user(name));
    for reader in [&mut first, &mut second, &mut other] {
        reader.run(&["BEGIN READONLY"]);
    }
    first.fails("SELECT 1", "SQLITE_BUSY");
    second.run(&["SELECT 1", "COMMIT"]);
    other.run(&["SELECT 1", "COMMIT"]);
    cluster.assert_healthy_logs();
}

#[test]
fn transaction_larger_than_the_spool_limit_commits() {
    let flags = [["-spool-bytes", "1048576"], ["-entry-bytes", "262144"]];
    let mut cluster = start(2, flags.as_flattened());
    let mut writer = Connection::new(&cluster, 1);
    // 4 MB. Four of these exceed SQLite's page cache, so that pages are written before COMMIT.
    let insert = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 40) \
        INSERT INTO t SELECT randomblob(100000) FROM n";
    let count = "SELECT count(*), count(DISTINCT substr(v, -16)) FROM t";
    writer.run(&["CREATE TABLE t(v)"]);
    for (end, expected) in [("ROLLBACK", 0), ("COMMIT", 120)] {
        writer.run(&["BEGIN", insert, insert, "SAVEPOINT a", insert, insert]);
        assert_eq!(writer.rows(count), json!([[160, 160]]));
        assert_eq!(Connection::new(&cluster, 0).rows(count), json!([[0, 0]]));
        writer.run(&["ROLLBACK TO a", insert, end]);
        assert_eq!(writer.rows(count), json!([[expected, expected]]));
    }
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn oversized_transaction_fails_and_changes_nothing() {
    let mut cluster = start(1, &["-max-transaction-bytes", "1048576"]);
    let mut writer = Connection::new(&cluster, 0);
    let insert = "INSERT INTO t VALUES(randomblob(700000))";
    writer.run(&["CREATE TABLE t(v)", "BEGIN", insert]);
    // The limit is noticed when SQLite writes the pages, which is at COMMIT at the latest.
    let _ = writer.execute(insert);
    let error = writer.execute("COMMIT").unwrap_err();
    // Retrying cannot help, so the code must not suggest it.
    assert_ne!(error.code().unwrap(), "SQLITE_BUSY", "{error:?}");
    assert!(format!("{error:?}").contains("too large"), "{error:?}");
    assert!(writer.is_autocommit());
    assert_eq!(writer.rows(VALUES), json!([]));
    writer.run(&["BEGIN", insert, "COMMIT"]);
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn write_with_an_oversized_result_is_undone() {
    let cluster = start(1, &["-http-max-response", "1048576"]);
    let mut writer = Connection::new(&cluster, 0);
    let insert = "INSERT INTO t VALUES(zeroblob(700000)), (zeroblob(700000))";
    writer.run(&["CREATE TABLE t(v)", insert]);
    let (delete, count) = ("DELETE FROM t RETURNING v", "SELECT count(*) FROM t");
    writer.run(&["BEGIN"]);
    writer.fails(delete, "RESPONSE_TOO_LARGE");
    writer.run(&["COMMIT"]);
    assert_eq!(writer.rows(count), json!([[2]]));
    let whole = ["BEGIN", delete, "COMMIT"];
    assert_eq!(writer.codes(&whole), ["ok", "RESPONSE_TOO_LARGE", "ok"]);
    assert_eq!(writer.rows(count), json!([[2]]));
    let outcome = client().write(&writer.address, "/db/request", &json!(whole));
    assert!(format!("{outcome:?}").contains("too large"), "{outcome:?}");
    assert_eq!(writer.rows(count), json!([[2]]));
    cluster.assert_healthy_logs();
}

/// The steps look as if the transaction ended within the request, so they start on a reader.
#[test]
fn cursor_that_leaves_its_transaction_open_leaks_no_reader() {
    let mut cluster = start(1, &["-transaction-max-readers", "2"]);
    let mut stream = Connection::new(&cluster, 0);
    let large = "SELECT zeroblob(1000000) FROM (VALUES(1), (2), (3), (4), (5))";
    let statements = ["BEGIN", "SELECT 1", "ROLLBACK", large];
    let mut steps = statements.map(|sql| json!({"stmt": statement(sql, &[])}));
    steps[2]["condition"] = json!({"type": "error", "step": 1});
    let entries = stream.stream.cursor(&stream.address, &steps).unwrap();
    let count = |kind: &str| entries.iter().filter(|it| it["type"] == kind).count();
    assert_eq!((count("row"), count("step_end")), (6, 3));
    assert!(!stream.is_autocommit());
    stream.run(&["COMMIT"]);
    wait_none_listed(&mut cluster);
    cluster.assert_healthy_logs();
}

/// Only a row after the first page needs the long pattern, or the long value.
#[test]
fn every_page_of_a_cursor_has_the_same_limits() {
    let cluster = start(1, &[]);
    let mut stream = Connection::new(&cluster, 0);
    stream.run(&[
        "CREATE TABLE t(owner, body)",
        "INSERT INTO t SELECT iif(value < 5, 'me', 'you'), hex(zeroblob(500000))
         FROM generate_series(1, 8)",
    ]);
    let long = vec![format!("(body{})", " || body".repeat(16)); 4].join(" || ");
    let pattern = format!("%{}%", "0".repeat(40));
    for test in [format!("body LIKE '{pattern}'"), format!("{long} > ''")] {
        let sql = format!("SELECT body FROM t WHERE owner = 'me' OR rowid = 8 AND {test}");
        let steps = [json!({"stmt": statement(&sql, &[])})];
        let entries = stream.stream.cursor(&stream.address, &steps).unwrap();
        let count = |kind: &str| entries.iter().filter(|it| it["type"] == kind).count();
        assert_eq!((count("row"), count("step_end")), (5, 1), "{test}");
    }
}

#[test]
fn shutdown_preempts_a_transaction_that_blocks_queued_writes() {
    let mut cluster = start(3, &[]);
    let mut holder = Connection::new(&cluster, 0);
    holder.run(&["CREATE TABLE t(v)", "BEGIN", "INSERT INTO t VALUES('lost')"]);
    let queued = ["INSERT INTO t VALUES('acknowledged')"];
    rqlite(&cluster, 1, "/db/execute?queue", &queued);
    assert!(cluster.stop(1).success());
    holder.fails("COMMIT", "SQLITE_BUSY");
    assert_eq!(holder.rows(VALUES), json!([["acknowledged"]]));
}

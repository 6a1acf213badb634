//! Read-only transactions see one snapshot, run on any node, and never block a writer.

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};

use super::{Connection, listed, rqlite, start, wait_none_listed, with_generous_limits};

const COUNT: &str = "SELECT count(*) FROM t";
const INSERT: &str = "INSERT INTO t VALUES(1)";

#[test]
fn snapshot_is_stable_on_every_kind_of_node() {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &with_generous_limits(&[]));
    cluster.arguments(2).insert(0, "-raft-non-voter".to_owned());
    cluster.start_all(&Formation::Join);
    let mut writer = Connection::new(&cluster, 0);
    writer.run(&["CREATE TABLE t(v)"]);
    let mut readers = [0, 1, 2].map(|node| Connection::new(&cluster, node));
    let begins = [
        "BEGIN READONLY",
        "BEGIN TRANSACTION READONLY",
        "begin transaction readonly;",
    ];
    for (node, reader) in readers.iter_mut().enumerate() {
        // A reader sees every acknowledged write, and does not wait for the write lock.
        writer.run(&[INSERT, "BEGIN IMMEDIATE", INSERT]);
        reader.run(&[begins[node]]);
        assert_eq!(reader.rows(COUNT), json!([[2 * node + 1]]));
        writer.run(&["COMMIT"]);
    }
    let entries = listed(&cluster, 0, &[]);
    let mut holders: Vec<_> = entries.iter().map(|it| it["node"].as_str()).collect();
    holders.sort_unstable();
    assert_eq!(holders, ["node1", "node2", "node3"].map(Some));
    rqlite(&cluster, 0, "/db/execute", &["DROP TABLE t"]);
    cluster.wait_converged();
    for (node, reader) in readers.iter_mut().enumerate() {
        for through in 0..3 {
            reader.switch_to(&cluster, through);
            assert_eq!(reader.rows(COUNT), json!([[2 * node + 1]]));
        }
        assert!(!reader.is_autocommit());
        reader.run(&[["COMMIT", "ROLLBACK", "END"][node]]);
        assert!(reader.is_autocommit());
        reader.fails(COUNT, "SQLITE_ERROR");
    }
    wait_none_listed(&mut cluster);
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn read_only_transaction_rejects_writes() {
    let cluster = start(2, &[]);
    rqlite(&cluster, 0, "/db/execute", &["CREATE TABLE t(v)"]);
    let writes = [
        INSERT,
        "INSERT INTO t VALUES(1) RETURNING v",
        "DROP TABLE t",
        "PRAGMA user_version = 1",
    ];
    for node in 0..2 {
        let mut reader = Connection::new(&cluster, node);
        reader.run(&["BEGIN READONLY", "SAVEPOINT a"]);
        for sql in writes {
            reader.fails(sql, "SQLITE_READONLY");
        }
        reader.fails("BEGIN IMMEDIATE", "SQLITE_ERROR");
        reader.run(&["ROLLBACK TO a", "RELEASE a"]);
        assert!(!reader.is_autocommit());
        reader.run(&["COMMIT"]);
        // The same holds if the whole transaction is in one request, even next to a write.
        let codes = reader.codes(&["DELETE FROM t", "BEGIN READONLY", INSERT, "COMMIT"]);
        assert_eq!(codes, ["ok", "ok", "SQLITE_READONLY", "ok"]);
        assert_eq!(reader.rows(COUNT), json!([[0]]));
    }
    cluster.assert_healthy_logs();
}

#[test]
fn restart_of_its_node_aborts_a_read_only_transaction() {
    let mut cluster = start(3, &[]);
    let mut reader = Connection::new(&cluster, 2);
    reader.run(&["CREATE TABLE t(v)", "BEGIN READONLY", COUNT]);
    cluster.kill(2);
    cluster.start_node(2);
    cluster.wait_ready(2);
    rqlite(&cluster, 0, "/db/execute", &[INSERT]);
    // A new transaction on that node must not be mistaken for the old one.
    Connection::new(&cluster, 2).run(&["BEGIN READONLY", COUNT]);
    reader.switch_to(&cluster, 1).fails(COUNT, "SQLITE_BUSY");
    reader.run(&["ROLLBACK"]);
    assert_eq!(reader.rows(COUNT), json!([[1]]));
    cluster.assert_healthy_logs();
}

//! Snapshot transfers and checkpoints while transactions are open.

use std::thread::sleep;
use std::time::Duration;

use wal_tests::subprocess::simulated;
use wallaby_sql::ErrorCode;

use super::fixture::{
    Connection, READ, assert_rows, no_idle_timeout, others, start, wait_transactions,
};
use crate::in_flight::catch_up::{purge_eagerly, wait_for_snapshot};

/// Restores a lagging follower from a snapshot while a transaction holds `bytes` of uncommitted
/// changes, and then ends the transaction with `end`.
fn transfer_during_transaction(bytes: usize, end: &str, expected: &[i64]) {
    let (mut cluster, leader) = start(|options| {
        no_idle_timeout(options);
        purge_eagerly(options);
    });
    let [lagging, _] = others(leader);
    let _ = cluster.commit(leader, &["CREATE TABLE padding(v)"]);
    cluster.wait_converged();
    let last = cluster.status(lagging).last_log_index;
    cluster.stop(lagging);
    cluster.wait("the log to be purged", |cluster| {
        let _ = cluster.commit(leader, &["INSERT INTO padding VALUES(randomblob(50000))"]);
        let is_purged = cluster.status(leader).purged_index > last + 10;
        is_purged.then_some(()).ok_or_else(|| "not yet".to_owned())
    });
    let mut client = Connection::writing(&cluster, leader, 1);
    client.must(&cluster, leader, "DELETE FROM padding WHERE rowid % 2 = 0");
    let insert = format!("INSERT INTO padding VALUES(zeroblob({bytes}))");
    client.must(&cluster, leader, &insert);
    cluster.start_node(lagging);
    wait_for_snapshot(&cluster, lagging, last);
    assert_rows(&cluster, &[]);
    assert_eq!(client.run(&cluster, lagging, READ), Ok(vec![1]));
    client.must(&cluster, lagging, end);
    let _ = cluster.commit(lagging, &["INSERT INTO t VALUES(2)"]);
    assert_rows(&cluster, expected);
}

/// Twice the size of SQLite's page cache, so that uncommitted pages spill to the WAL.
const SPILLING_BYTES: usize = 4 << 20;

#[test]
#[ignore = "long: cargo test-all"]
fn snapshot_excludes_open_transaction() {
    simulated(|| transfer_during_transaction(10, "COMMIT", &[1, 2]));
}

#[test]
#[ignore = "long: cargo test-all"]
fn spilled_transaction_commits_after_snapshot() {
    simulated(|| transfer_during_transaction(SPILLING_BYTES, "COMMIT", &[1, 2]));
}

#[test]
#[ignore = "long: cargo test-all"]
fn spilled_transaction_rolls_back_after_snapshot() {
    simulated(|| transfer_during_transaction(SPILLING_BYTES, "ROLLBACK", &[2]));
}

/// A read-only transaction must neither block the installation nor see the new pages.
#[test]
#[ignore = "long: cargo test-all"]
fn follower_installs_snapshot_despite_open_reader() {
    simulated(|| {
        let (cluster, leader) = start(|options| {
            purge_eagerly(options);
            options.database.log_catch_up_bytes = 64 << 10;
        });
        let [lagging, _] = others(leader);
        let sql = ["CREATE TABLE padding(v)", "INSERT INTO t VALUES(1)"];
        let _ = cluster.commit(leader, &sql);
        let mut reader = Connection::begin(&cluster, lagging, "BEGIN TRANSACTION READONLY");
        assert_eq!(reader.run(&cluster, lagging, READ), Ok(vec![1]));
        let last = cluster.status(lagging).last_log_index;
        cluster.cut_off(lagging);
        cluster.wait("the log to be purged", |cluster| {
            let sql = [
                "UPDATE t SET n = 2",
                "INSERT INTO padding VALUES(randomblob(50000))",
            ];
            let _ = cluster.commit(leader, &sql);
            let is_purged = cluster.status(leader).purged_index > last + 40;
            is_purged.then_some(()).ok_or_else(|| "not yet".to_owned())
        });
        cluster.heal();
        wait_for_snapshot(&cluster, lagging, last);
        assert_rows(&cluster, &[2]);
        match reader.run(&cluster, lagging, READ) {
            Ok(rows) => assert_eq!(rows, [1]),
            Err(code) => assert!([ErrorCode::BUSY, ErrorCode::TransactionTimeout].contains(&code)),
        }
    });
}

#[test]
fn checkpoints_run_between_back_to_back_transactions() {
    simulated(|| {
        let limit = 128 << 10;
        let (cluster, leader) = start(|options| options.database.checkpoint_wal_bytes = limit);
        let _ = cluster.commit(leader, &["CREATE TABLE padding(v)"]);
        let first = cluster.status(leader).last_log_index;
        let mut holder = Connection::begin(&cluster, leader, "BEGIN IMMEDIATE");
        // The next transaction is always waiting, so the write lock is never free.
        for _ in 0..60 {
            let next = Connection::default().send(&cluster, leader, "BEGIN IMMEDIATE");
            holder.must(
                &cluster,
                leader,
                "INSERT INTO padding VALUES(randomblob(30000))",
            );
            wait_transactions(&cluster, leader, [1, 0, 1]);
            holder.must(&cluster, leader, "COMMIT");
            holder.receive(&cluster, next).unwrap();
            let wal_bytes = cluster.status(leader).wal_bytes;
            assert!(wal_bytes < limit * 6, "the WAL has {wal_bytes} bytes");
        }
        assert!(cluster.status(leader).checkpoint_index > first);
    });
}

/// A client that loses its node after a query leaves a read transaction on the leader.
#[test]
#[ignore = "long: cargo test-all"]
fn requested_checkpoint_ends_only_abandoned_readers() {
    simulated(|| {
        let (cluster, leader) = start(|_| {});
        let checkpoint = || {
            let task = cluster.at(
                leader,
                |node| async move { node.admin().checkpoint().await },
            );
            cluster.join(task).map_err(|error| error.to_string())
        };
        let mut client = Connection::begin(&cluster, others(leader)[0], "BEGIN");
        client.must(&cluster, leader, READ);
        let _ = cluster.commit(leader, &["INSERT INTO t VALUES(1)"]);
        wait_transactions(&cluster, leader, [0, 1, 0]);
        for _ in 0..2 {
            sleep(Duration::from_secs(20));
            let error = checkpoint().unwrap_err();
            assert!(error.contains("read transaction is tx-"), "{error}");
            let blocked = cluster.status(leader).checkpoint_blocked.unwrap();
            assert!(blocked.contains("read transaction is tx-"), "{blocked}");
            assert_eq!(client.run(&cluster, leader, READ), Ok(vec![]));
        }
        sleep(Duration::from_secs(31));
        assert!(checkpoint().unwrap().has_moved_wal);
        let ended = client.run(&cluster, leader, READ);
        assert_eq!(ended, Err(ErrorCode::TransactionTimeout));
    });
}

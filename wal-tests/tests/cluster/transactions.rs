//! Interactive transactions: isolation, the limits on the write lock, failovers and snapshots.

mod concurrent;
mod failover;
pub(crate) mod fixture;
mod limits;
mod snapshots;

use wal_tests::in_process::WAIT_TIMEOUT;
use wal_tests::subprocess::simulated;
use wallaby_sql::ErrorCode;

use fixture::{Connection, READ, assert_rows, others, start};

/// A client that ignores an error must not commit the rest of its transaction piece by piece.
#[test]
fn aborted_transaction_rejects_statements() {
    simulated(|| {
        let (cluster, leader) = start(|_| {});
        for (node, end) in [(leader, "COMMIT"), (others(leader)[0], "ROLLBACK")] {
            let mut client = Connection::writing(&cluster, node, 1);
            // This write waits until the idle transaction has been rolled back.
            let _ = cluster.commit(leader, &["INSERT INTO t VALUES(0)"]);
            for sql in ["INSERT INTO t VALUES(2)", "INSERT INTO t VALUES(3)", READ] {
                let result = client.run(&cluster, node, sql);
                assert_eq!(result, Err(ErrorCode::TransactionTimeout), "{sql}");
                assert!(!client.is_autocommit());
            }
            assert_eq!(client.run(&cluster, node, end).is_ok(), end == "ROLLBACK");
            assert!(client.is_autocommit());
            client.must(&cluster, node, "INSERT INTO t VALUES(4)");
        }
        assert_rows(&cluster, &[0, 4, 0, 4]);
    });
}

#[test]
fn demoted_transaction_cannot_overwrite() {
    simulated(|| {
        let (cluster, leader) = start(|_| {});
        let _ = cluster.commit(leader, &["INSERT INTO t VALUES(0)"]);
        for (n, node) in [(0, leader), (1, others(leader)[0])] {
            let mut client = Connection::begin(&cluster, node, "BEGIN");
            assert_eq!(client.run(&cluster, node, READ), Ok(vec![n]));
            let _ = cluster.commit(leader, &["UPDATE t SET n = n + 1"]);
            assert_eq!(client.run(&cluster, node, READ), Ok(vec![n]));
            let overwrite = client.run(&cluster, node, &format!("UPDATE t SET n = {n} + 10"));
            assert_eq!(overwrite, Err(ErrorCode::BUSY));
            let _ = client.run(&cluster, node, "COMMIT");
        }
        assert_rows(&cluster, &[2]);
    });
}

#[test]
fn demoted_transaction_resumes_if_nothing_committed() {
    simulated(|| {
        let (cluster, leader) = start(|_| {});
        let mut client = Connection::begin(&cluster, leader, "BEGIN");
        client.must(&cluster, leader, READ);
        client.must(&cluster, leader, "SAVEPOINT before");
        let mut other = Connection::writing(&cluster, leader, 1);
        let write = client.send(&cluster, leader, "INSERT INTO t VALUES(2)");
        other.must(&cluster, leader, "ROLLBACK");
        client.receive(&cluster, write).unwrap();
        for sql in ["ROLLBACK TO before", "INSERT INTO t VALUES(3)", "COMMIT"] {
            client.must(&cluster, leader, sql);
        }
        assert_rows(&cluster, &[3]);
    });
}

#[test]
fn commit_retry_survives_failover() {
    simulated(|| {
        let (mut cluster, leader) = start(|_| {});
        let client = Connection::writing(&cluster, leader, 1);
        // Each clone has the same baton, like a client that lost the response.
        for node in [leader, 0, 1, 2] {
            client.clone().must(&cluster, node, "COMMIT");
        }
        let uncommitted = Connection::writing(&cluster, leader, 2);
        cluster.kill(leader);
        let assert_resolved = |cluster: &_, node| {
            client.clone().must(cluster, node, "COMMIT");
            let result = uncommitted.clone().run(cluster, node, "COMMIT");
            assert_eq!(result, Err(ErrorCode::BUSY));
        };
        for node in others(leader) {
            assert_resolved(&cluster, node);
        }
        for node in others(leader) {
            cluster.kill(node);
        }
        (0..3).for_each(|node| cluster.start_node(node));
        (0..3).for_each(|node| assert_resolved(&cluster, node));
        cluster
            .execute(leader, &["INSERT INTO t VALUES(3)"], WAIT_TIMEOUT)
            .unwrap();
        assert_rows(&cluster, &[1, 3]);
    });
}

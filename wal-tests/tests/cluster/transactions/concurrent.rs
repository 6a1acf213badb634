//! Transactions that hold no lock: after a plain BEGIN, and with BEGIN CONCURRENT.

use std::thread::sleep;
use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::subprocess::simulated;
use wallaby_host::HostConfig;
use wallaby_sql::ErrorCode;

use super::fixture::{Connection, READ, assert_rows, no_idle_timeout, others, wait_transactions};

const INSERT: &str = "INSERT INTO t(n) VALUES(1)";

/// Gives the table a primary key, without which an insert would take the lock.
fn start(tune: impl Fn(&mut HostConfig)) -> (InProcessCluster, usize) {
    let (cluster, leader) = super::fixture::start(tune);
    let create = "CREATE TABLE t(n INTEGER, id TEXT PRIMARY KEY)";
    let _ = cluster.commit(leader, &["DROP TABLE t", create]);
    cluster.wait_converged();
    (cluster, leader)
}

#[test]
fn open_transactions_delay_no_one_and_survive_a_failover() {
    simulated(|| {
        let (mut cluster, old) = start(no_idle_timeout);
        let [one, other] = others(old);
        let mut begun = Connection::begin(&cluster, old, "BEGIN");
        let mut client = Connection::concurrent(&cluster, old, INSERT);
        let index = cluster.node(old).group().applied_index();
        assert_eq!(
            client.run(&cluster, one, "SELECT n FROM t WHERE n = 1"),
            Ok(vec![1])
        );
        assert_eq!(cluster.node(old).group().applied_index(), index);
        let _ = cluster.commit(other, &["INSERT INTO t(n) VALUES(2)"]);
        assert_rows(&cluster, &[2]);
        cluster.kill(old);
        client.must(&cluster, other, "INSERT INTO t(n) VALUES(3)");
        for node in [one, other] {
            client.clone().must(&cluster, node, "COMMIT");
        }
        begun.must(&cluster, one, "INSERT INTO t(n) VALUES(4)");
        begun.must(&cluster, other, "COMMIT");
        assert_rows(&cluster, &[2, 1, 3, 4]);
    });
}

#[test]
fn lock_timeout_at_the_first_statement_aborts_the_transaction() {
    simulated(|| {
        let (cluster, leader) = start(no_idle_timeout);
        let mut holder = Connection::writing(&cluster, leader, 2);
        let mut client = Connection::begin(&cluster, leader, "BEGIN");
        let first = client.send_within(&cluster, leader, INSERT, Duration::from_secs(1));
        assert_eq!(client.receive(&cluster, first), Err(ErrorCode::BUSY));
        holder.must(&cluster, leader, "COMMIT");
        assert_eq!(client.run(&cluster, leader, INSERT), Err(ErrorCode::BUSY));
        assert_rows(&cluster, &[2]);
    });
}

#[test]
fn changed_results_are_conflicts() {
    simulated(|| {
        let (cluster, leader) = start(no_idle_timeout);
        let _ = cluster.commit(leader, &["CREATE UNIQUE INDEX i ON t(n)"]);
        // The client sees a row, a row count, or a failure. It then goes on in each of the modes.
        for seen in [READ, "UPDATE t SET n = 1", INSERT] {
            for (node, next) in ["COMMIT", "SELECT 1", "CREATE TABLE u(v)"]
                .iter()
                .enumerate()
            {
                let _ = cluster.commit(leader, &[INSERT]);
                let mut client = Connection::begin(&cluster, node, "BEGIN CONCURRENT");
                assert_eq!(client.run(&cluster, node, seen).is_ok(), seen != INSERT);
                client.must(&cluster, node, "INSERT INTO t(n) VALUES(9)");
                let _ = cluster.commit(leader, &["DELETE FROM t"]);
                assert_eq!(
                    client.run(&cluster, node, next),
                    Err(ErrorCode::BUSY),
                    "{seen}"
                );
                assert!(client.run(&cluster, node, "COMMIT").is_err());
            }
        }
        assert_rows(&cluster, &[]);
    });
}

/// A delayed duplicate must not commit after the client was told that nothing has.
#[test]
fn conflict_is_final() {
    simulated(|| {
        let (mut cluster, old) = start(|_| {});
        let node = others(old)[0];
        let mut client = Connection::concurrent(&cluster, node, READ);
        client.must(&cluster, node, INSERT);
        let _ = cluster.commit(node, &[INSERT]);
        assert_eq!(
            client.clone().run(&cluster, node, "COMMIT"),
            Err(ErrorCode::BUSY)
        );
        let _ = cluster.commit(node, &["DELETE FROM t"]);
        cluster.kill(old);
        assert_eq!(client.run(&cluster, node, "COMMIT"), Err(ErrorCode::BUSY));
        assert_rows(&cluster, &[]);
    });
}

/// The age limit is out of reach, as it is if a clock is wrong.
#[test]
#[ignore = "long: cargo test-all"]
fn forgotten_commit_never_runs_again() {
    simulated(|| {
        let (mut cluster, leader) = start(|options| {
            options.database.heartbeat = Some(Duration::from_secs(1));
            options.database.election = Some(Duration::from_secs(4));
        });
        let client = Connection::concurrent(&cluster, leader, INSERT);
        client.clone().must(&cluster, leader, "COMMIT");
        for _ in 0..2 {
            sleep(Duration::from_secs(61));
            Connection::writing(&cluster, leader, 2).must(&cluster, leader, "COMMIT");
        }
        for restarts in [false, true] {
            if restarts {
                // A node forgets the reply only when it applies the last commit.
                cluster.wait_converged();
                (0..3).for_each(|node| cluster.stop(node));
                (0..3).for_each(|node| cluster.start_node(node));
                cluster.wait_ready();
            }
            let resent = client.clone().run(&cluster, leader, "COMMIT");
            assert_eq!(resent, Err(ErrorCode::OutcomeUnknown));
        }
        assert_rows(&cluster, &[1, 2, 2]);
    });
}

#[test]
fn time_and_random_numbers_are_those_that_the_client_saw() {
    simulated(|| {
        let (cluster, leader) = start(|_| {});
        let insert = "INSERT INTO t(n) VALUES(random()), (random()), (unixepoch()),
            (unicode(hex(randomblob(9)))) RETURNING n";
        let mut all = Vec::new();
        for node in [leader, others(leader)[0]] {
            let mut client = Connection::concurrent(&cluster, node, "SELECT random(), unixepoch()");
            all.extend(client.run(&cluster, node, insert).unwrap());
            sleep(Duration::from_secs(2));
            client.must(&cluster, leader, "COMMIT");
        }
        assert!(
            all[0] != all[1] && all[0] != all[4] && all[2] < all[6],
            "{all:?}"
        );
        assert_rows(&cluster, &all);
    });
}

#[test]
fn statement_with_many_conflicts_takes_the_lock() {
    simulated(|| {
        let (cluster, leader) = start(no_idle_timeout);
        for _ in 0..3 {
            let mut client = Connection::concurrent(&cluster, leader, READ);
            let _ = cluster.commit(leader, &[INSERT]);
            assert_eq!(client.run(&cluster, leader, INSERT), Err(ErrorCode::BUSY));
        }
        let _holder = Connection::concurrent(&cluster, leader, READ);
        wait_transactions(&cluster, leader, [1, 0, 0]);
    });
}

#[test]
fn statement_with_a_lost_response_neither_commits_nor_keeps_the_lock() {
    simulated(|| {
        let (cluster, leader) = start(no_idle_timeout);
        let mut client = Connection::concurrent(&cluster, leader, INSERT);
        client.clone().must(&cluster, leader, "DROP TABLE t");
        client.must(&cluster, leader, "COMMIT");
        let mut reader = Connection::begin(&cluster, leader, "BEGIN CONCURRENT");
        reader.clone().must(&cluster, leader, "DROP TABLE t");
        reader.must(&cluster, leader, "COMMIT");
        wait_transactions(&cluster, leader, [0, 0, 0]);
        assert_rows(&cluster, &[1]);
    });
}

#[test]
fn queued_first_statement_outlives_a_failed_transfer() {
    simulated(|| {
        let (cluster, leader) = start(no_idle_timeout);
        let successor = others(leader)[0];
        let mut holder = Connection::writing(&cluster, leader, 2);
        let mut client = Connection::begin(&cluster, leader, "BEGIN");
        let first = client.send(&cluster, leader, INSERT);
        wait_transactions(&cluster, leader, [1, 0, 1]);
        let name = cluster.node(successor).monitor().status().name;
        let moving = cluster.at(leader, |node| async move {
            let admin = node.admin();
            admin.step_down(Some(name), true, WAIT_TIMEOUT, None).await
        });
        sleep(Duration::from_millis(50));
        cluster.cut_off(successor);
        holder.must(&cluster, leader, "COMMIT");
        assert!(cluster.join(moving).is_err());
        assert_eq!(client.receive(&cluster, first), Ok(vec![]));
        client.must(&cluster, leader, "COMMIT");
        cluster.heal();
        assert_rows(&cluster, &[2, 1]);
    });
}

#[test]
fn late_first_statement_does_not_hide_the_commit() {
    simulated(|| {
        let (mut cluster, old) = start(no_idle_timeout);
        let node = others(old)[0];
        let mut late = Connection::begin(&cluster, node, "BEGIN");
        let mut client = late.clone();
        client.must(&cluster, node, INSERT);
        client.clone().must(&cluster, node, "COMMIT");
        cluster.kill(old);
        let mut holder = Connection::writing(&cluster, node, 2);
        let first = late.send_within(&cluster, node, INSERT, Duration::from_secs(1));
        assert!(late.receive(&cluster, first).is_err());
        holder.must(&cluster, node, "COMMIT");
        client.must(&cluster, node, "COMMIT");
        assert_rows(&cluster, &[1, 2]);
    });
}

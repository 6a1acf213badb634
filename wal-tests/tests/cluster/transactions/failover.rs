//! Transactions during elections, partitions, shutdowns and leadership transfers.

use std::thread::sleep;
use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::links::Rule;
use wal_tests::subprocess::simulated;
use wallaby_sql::ErrorCode;

use super::fixture::{
    Connection, READ, assert_rows, no_idle_timeout, others, start, wait_transactions,
};
use crate::in_flight::fixture::long_lease;

/// Deposes a leader that has an open transaction and waiters. The transaction must be rolled back,
/// and the waiters must succeed on the next leader.
fn assert_waiters_move(depose: fn(&mut InProcessCluster, usize)) {
    let (mut cluster, old) = start(no_idle_timeout);
    let [follower, other] = others(old);
    let mut holder = Connection::writing(&cluster, follower, 1);
    let mut waiter = Connection::begin(&cluster, follower, "BEGIN");
    let begin = waiter.send(&cluster, follower, READ);
    let write = cluster.begin(other, &["INSERT INTO t VALUES(2)"], WAIT_TIMEOUT);
    wait_transactions(&cluster, old, [1, 0, 2]);
    depose(&mut cluster, old);
    waiter.receive(&cluster, begin).unwrap();
    waiter.must(&cluster, other, "INSERT INTO t VALUES(2)");
    waiter.must(&cluster, follower, "COMMIT");
    cluster.outcome(write).unwrap();
    for sql in ["INSERT INTO t VALUES(3)", "COMMIT"] {
        assert_eq!(holder.run(&cluster, follower, sql), Err(ErrorCode::BUSY));
    }
    if !cluster.runs(old) {
        cluster.start_node(old);
    }
    wait_transactions(&cluster, old, [0, 0, 0]);
    assert_rows(&cluster, &[2, 2]);
}

#[test]
fn waiters_move_after_leader_crash() {
    simulated(|| assert_waiters_move(InProcessCluster::kill));
}

#[test]
fn waiters_move_after_shutdown() {
    simulated(|| assert_waiters_move(InProcessCluster::stop));
}

/// The old leader wakes up with its transaction still open, and must apply its successor's entries.
#[test]
fn waiters_move_after_leader_stalls() {
    simulated(|| {
        assert_waiters_move(|cluster, old| {
            cluster.pause(old);
            sleep(Duration::from_secs(3));
            cluster.resume(old);
            let _ = cluster.wait_leader_other_than(old);
        });
    });
}

#[test]
fn waiter_on_deposed_leader_moves() {
    simulated(|| {
        let (cluster, old) = start(no_idle_timeout);
        let mut holder = Connection::writing(&cluster, old, 1);
        let mut waiter = Connection::default();
        let begin = waiter.send(&cluster, old, "BEGIN IMMEDIATE");
        wait_transactions(&cluster, old, [1, 0, 1]);
        cluster.cut_off(old);
        let new = cluster.wait_leader_other_than(old);
        let _ = cluster.commit(new, &["INSERT INTO t VALUES(2)"]);
        cluster.heal();
        waiter.receive(&cluster, begin).unwrap();
        assert_eq!(waiter.run(&cluster, old, READ), Ok(vec![2]));
        waiter.must(&cluster, old, "COMMIT");
        assert_eq!(holder.run(&cluster, old, "COMMIT"), Err(ErrorCode::BUSY));
        assert_rows(&cluster, &[2]);
    });
}

/// Both leaders have run the first statement, so the old one knows a transaction with the same ID.
#[test]
fn deposed_leader_does_not_deny_the_commit_of_its_successor() {
    simulated(|| {
        for is_rolled_back in [true, false] {
            let (cluster, old) = start(no_idle_timeout);
            let mut client = Connection::begin(&cluster, old, "BEGIN");
            let mut duplicate = client.clone();
            duplicate.must(&cluster, old, "INSERT INTO t VALUES(1)");
            if is_rolled_back {
                duplicate.must(&cluster, old, "ROLLBACK");
            }
            cluster.cut_off(old);
            cluster.pause(old);
            sleep(Duration::from_secs(3));
            let node = others(old)[0];
            client.must(&cluster, node, "INSERT INTO t VALUES(1)");
            client.clone().must(&cluster, node, "COMMIT");
            let resent = client.send(&cluster, old, "COMMIT");
            cluster.resume(old);
            sleep(Duration::from_millis(100));
            cluster.heal();
            assert_eq!(client.receive(&cluster, resent), Ok(vec![]));
            assert_rows(&cluster, &[1]);
        }
    });
}

/// The old leader leads again, and still knows the duplicate, but no longer the commit.
#[test]
#[ignore = "long: cargo test-all"]
fn duplicate_does_not_deny_a_forgotten_commit() {
    simulated(|| {
        let (cluster, old) = start(no_idle_timeout);
        let mut client = Connection::begin(&cluster, old, "BEGIN");
        client
            .clone()
            .must(&cluster, old, "INSERT INTO t VALUES(1)");
        let [new, _] = others(old);
        cluster.cut_off(old);
        sleep(Duration::from_secs(3));
        client.must(&cluster, new, "INSERT INTO t VALUES(1)");
        client.clone().must(&cluster, new, "COMMIT");
        cluster.heal();
        for _ in 0..2 {
            sleep(Duration::from_secs(61));
            Connection::writing(&cluster, new, 2).must(&cluster, new, "COMMIT");
        }
        let name = cluster.status(old).name;
        let transfer = cluster.at(new, |node| async move {
            let admin = node.admin();
            admin.step_down(Some(name), true, WAIT_TIMEOUT, None).await
        });
        cluster.join(transfer).unwrap();
        let resent = client.run(&cluster, old, "COMMIT");
        assert_eq!(resent, Err(ErrorCode::OutcomeUnknown));
        assert_rows(&cluster, &[1, 2, 2]);
    });
}

/// A node that had to send a COMMIT twice finds that the transaction has moved on. The request that
/// moved it may be the client's original, which is about to commit.
#[test]
fn overtaken_commit_is_not_reported_as_rolled_back() {
    simulated(|| {
        let (cluster, leader) = start(no_idle_timeout);
        let [follower, _] = others(leader);
        let mut client = Connection::writing(&cluster, follower, 1);
        let mut original = client.clone();
        original.must(&cluster, leader, "INSERT INTO t VALUES(2)");
        cluster.cut_off(follower);
        let resent = client.send(&cluster, follower, "COMMIT");
        sleep(Duration::from_secs(3));
        cluster.heal();
        let resent = client.receive(&cluster, resent);
        assert_eq!(resent, Err(ErrorCode::OutcomeUnknown));
    });
}

#[test]
fn leadership_transfer_lets_holder_finish() {
    simulated(|| {
        let (cluster, old) = start(|_| {});
        let mut holder = Connection::writing(&cluster, old, 1);
        let mut waiter = Connection::begin(&cluster, old, "BEGIN");
        let begin = waiter.send(&cluster, old, READ);
        wait_transactions(&cluster, old, [1, 0, 1]);
        let transfer = cluster.at(old, |node| async move {
            node.admin().step_down(None, true, WAIT_TIMEOUT, None).await
        });
        sleep(Duration::from_secs(1));
        assert!(!transfer.is_finished());
        holder.must(&cluster, others(old)[0], "INSERT INTO t VALUES(2)");
        holder.must(&cluster, others(old)[1], "COMMIT");
        cluster.join(transfer).unwrap();
        assert_ne!(cluster.wait_leader(), old);
        waiter.receive(&cluster, begin).unwrap();
        waiter.must(&cluster, old, "INSERT INTO t VALUES(3)");
        waiter.must(&cluster, old, "COMMIT");
        assert_rows(&cluster, &[1, 2, 3]);
    });
}

#[test]
fn abandoned_transaction_does_not_block_leadership_transfer() {
    simulated(|| {
        let (cluster, old) = start(|_| {});
        let mut holder = Connection::writing(&cluster, old, 1);
        let transfer = cluster.at(old, |node| async move {
            node.admin()
                .step_down(None, true, Duration::from_secs(4), None)
                .await
        });
        cluster.join(transfer).unwrap();
        assert_eq!(holder.run(&cluster, old, "COMMIT"), Err(ErrorCode::BUSY));
        assert_rows(&cluster, &[]);
    });
}

#[test]
fn isolated_leader_serves_no_stale_transaction() {
    simulated(|| {
        let (cluster, old) = start(no_idle_timeout);
        let soon = Duration::from_millis(500);
        let run = |client: &mut Connection, sql| {
            let pending = client.send_within(&cluster, old, sql, soon);
            client.receive(&cluster, pending)
        };
        let mut holder = Connection::writing(&cluster, old, 1);
        cluster.cut_off(old);
        let new = cluster.wait_leader_other_than(old);
        let _ = cluster.commit(new, &["INSERT INTO t VALUES(2)"]);
        assert!(run(&mut holder.clone(), "COMMIT").is_err());
        for begin in ["BEGIN", "BEGIN CONCURRENT"] {
            for sql in [READ, "DELETE FROM t"] {
                let mut client = Connection::default();
                let outcome = run(&mut client, begin).and_then(|_| run(&mut client, sql));
                assert_eq!(outcome, Err(ErrorCode::BUSY), "{begin}; {sql}");
            }
        }
        for sql in ["BEGIN IMMEDIATE", "BEGIN TRANSACTION READONLY", READ] {
            let outcome = run(&mut Connection::default(), sql);
            assert_eq!(outcome, Err(ErrorCode::BUSY), "{sql}");
        }
        cluster.heal();
        assert_eq!(holder.run(&cluster, old, "COMMIT"), Err(ErrorCode::BUSY));
        assert_rows(&cluster, &[2]);
    });
}

/// The leader dies while COMMIT waits for the quorum. The resent COMMIT must report what happened.
#[test]
fn commit_in_flight_is_resolved_by_next_leader() {
    simulated(|| {
        let (mut cluster, _) = start(long_lease);
        for (n, is_replicated) in [(1, true), (2, false)] {
            let old = cluster.wait_leader();
            let mut client = Connection::writing(&cluster, old, n);
            let before = cluster.status(old).last_log_index;
            for follower in others(old) {
                cluster.links().set(follower, old, Rule::Cut);
                if !is_replicated {
                    cluster.links().set(old, follower, Rule::Cut);
                }
            }
            let lost = client.send(&cluster, old, "COMMIT");
            let receiver = if is_replicated { others(old)[0] } else { old };
            cluster.wait("the entry to be appended", |cluster| {
                let is_appended = cluster.status(receiver).last_log_index > before;
                is_appended
                    .then_some(())
                    .ok_or_else(|| "no entry".to_owned())
            });
            assert!(!lost.is_finished());
            cluster.kill(old);
            let outcome = client.run(&cluster, others(old)[0], "COMMIT");
            assert_eq!(outcome.err(), (!is_replicated).then_some(ErrorCode::BUSY));
            cluster.heal();
            cluster.start_node(old);
            cluster.wait_ready();
            assert_rows(&cluster, &[1]);
        }
    });
}

//! Responses to clients while the cluster has no leader.

use std::time::{Duration, Instant};

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::subprocess::simulated;
use wallaby_runtime::requests::{Level, RequestError};

/// Starts a cluster with a table. Also returns the leader and a follower.
fn cluster() -> (InProcessCluster, usize, usize) {
    let cluster = InProcessCluster::start(3, 0, |_| {});
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["CREATE TABLE t(n INTEGER)"]);
    cluster.wait_converged();
    (cluster, leader, (leader + 1) % 3)
}

/// A client that gets no response from a dead leader retries its write on the next node.
#[test]
fn write_fails_fast_without_leader() {
    simulated(|| {
        let (mut cluster, leader, follower) = cluster();
        cluster.kill(leader);
        // Until heartbeats are missed, the follower forwards writes and retries them safely itself.
        std::thread::sleep(Duration::from_millis(200));
        let begun = Instant::now();
        let rejected = cluster.execute(follower, &["INSERT INTO t VALUES(1)"], WAIT_TIMEOUT);
        assert_eq!(rejected.unwrap_err(), RequestError::LeaderNotFound);
        let waited = begun.elapsed();
        assert!(waited < Duration::from_secs(1), "{waited:?}");
        let next = cluster.wait_leader_other_than(leader);
        let _ = cluster.commit(next, &["INSERT INTO t VALUES(2)"]);
        cluster.start_node(leader);
        cluster.wait_converged();
        let rows = cluster.assert_identical();
        let sum: i64 = rows
            .query_row("SELECT sum(n) FROM t", (), |row| row.get(0))
            .unwrap();
        assert_eq!(sum, 2);
    });
}

#[test]
fn leadership_transfer_fails_no_write() {
    simulated(|| {
        let (cluster, _, _) = cluster();
        for round in 0..6 {
            let leader = cluster.wait_leader();
            let writes: Vec<_> = (0..3)
                .map(|node| cluster.begin(node, &["INSERT INTO t VALUES(1)"], WAIT_TIMEOUT))
                .collect();
            let transferred = cluster.join(cluster.at(leader, |node| async move {
                node.admin()
                    .step_down(None, false, WAIT_TIMEOUT, None)
                    .await
            }));
            let more: Vec<_> = (0..3)
                .map(|node| cluster.begin(node, &["INSERT INTO t VALUES(1)"], WAIT_TIMEOUT))
                .collect();
            assert_eq!(transferred, Ok(()), "round {round}");
            for write in writes.into_iter().chain(more) {
                let _ = cluster.outcome(write).unwrap();
            }
        }
    });
}

#[test]
fn read_fails_fast_without_quorum() {
    simulated(|| {
        let (mut cluster, leader, follower) = cluster();
        let other = 3 - leader - follower;
        for (left, gone) in [(leader, [follower, other]), (follower, [leader, other])] {
            gone.iter().for_each(|&node| cluster.stop(node));
            // A leader may serve reads until its lease expires.
            std::thread::sleep(Duration::from_secs(1));
            for level in [Level::Weak, Level::Linearizable, Level::Strong] {
                let begun = Instant::now();
                let read = cluster.query(left, level, "SELECT 1", WAIT_TIMEOUT);
                assert_eq!(read.unwrap_err(), RequestError::LeaderNotFound, "{level:?}");
                let waited = begun.elapsed();
                // A leader that has not noticed yet asks for a confirmation, and then waits for an
                // election. Each takes about a second.
                assert!(waited < Duration::from_secs(3), "{level:?}: {waited:?}");
            }
            gone.iter().for_each(|&node| cluster.start_node(node));
            let _ = cluster.wait_leader();
            let read = cluster.query(left, Level::Weak, "SELECT 1", WAIT_TIMEOUT);
            let _ = read.unwrap();
            cluster.wait_ready();
        }
    });
}

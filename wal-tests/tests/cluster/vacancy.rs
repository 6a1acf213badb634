//! What clients are told while nobody leads.

use std::time::{Duration, Instant};

use node::{Level, Refusal};
use wal_tests::apart::simulated;
use wal_tests::linked::{LinkedCluster, PATIENCE};

/// A cluster with a table, its leader and a node that does not lead.
fn cluster() -> (LinkedCluster, usize, usize) {
    let cluster = LinkedCluster::start(3, 0, |_| {});
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["CREATE TABLE t(n INTEGER)"]);
    cluster.wait_converged();
    (cluster, leader, (leader + 1) % 3)
}

/// A client that got no answer from the leader that died sends its write again to the next node.
#[test]
fn a_write_is_not_held_until_a_dead_leader_has_a_successor() {
    simulated(|| {
        let (mut cluster, leader, follower) = cluster();
        cluster.kill(leader);
        let begun = Instant::now();
        let refused = cluster.execute(follower, &["INSERT INTO t VALUES(1)"], PATIENCE);
        assert_eq!(refused.unwrap_err(), Refusal::LeaderNotFound);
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
fn a_leadership_that_is_handed_over_costs_no_write() {
    simulated(|| {
        let (cluster, _, _) = cluster();
        for round in 0..6 {
            let leader = cluster.wait_leader();
            let writes: Vec<_> = (0..3)
                .map(|node| cluster.begin(node, &["INSERT INTO t VALUES(1)"], PATIENCE))
                .collect();
            let handed = cluster.join(cluster.at(leader, |node| async move {
                node.step_down(None, false, PATIENCE, None).await
            }));
            let more: Vec<_> = (0..3)
                .map(|node| cluster.begin(node, &["INSERT INTO t VALUES(1)"], PATIENCE))
                .collect();
            assert_eq!(handed, Ok(()), "round {round}");
            for write in writes.into_iter().chain(more) {
                let _ = cluster.outcome(write).unwrap();
            }
        }
    });
}

#[test]
fn a_read_waits_for_one_election_and_not_for_a_quorum() {
    simulated(|| {
        let (mut cluster, leader, follower) = cluster();
        let other = 3 - leader - follower;
        for (left, gone) in [(leader, [follower, other]), (follower, [leader, other])] {
            gone.iter().for_each(|&node| cluster.stop(node));
            // A leader may read for as long as nobody else can lead.
            std::thread::sleep(Duration::from_secs(1));
            for level in [Level::Weak, Level::Linearizable, Level::Strong] {
                let begun = Instant::now();
                let read = cluster.query(left, level, "SELECT 1", PATIENCE);
                assert_eq!(read.unwrap_err(), Refusal::LeaderNotFound, "{level:?}");
                let waited = begun.elapsed();
                assert!(waited < Duration::from_secs(2), "{level:?}: {waited:?}");
            }
            gone.iter().for_each(|&node| cluster.start_node(node));
            let _ = cluster.wait_leader();
            let read = cluster.query(left, Level::Weak, "SELECT 1", PATIENCE);
            let _ = read.unwrap();
            cluster.wait_ready();
        }
    });
}

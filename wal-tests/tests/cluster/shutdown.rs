//! Graceful shutdown of a leader that cannot reach its peers.

use std::time::{Duration, Instant};

use wal_tests::in_process::InProcessCluster;
use wal_tests::links::Rule;
use wal_tests::subprocess::simulated;

use crate::in_flight::fixture::{assert_unknown, no_elections, three_nodes};

/// Stops the leader and asserts that shutdown takes at most five seconds.
#[track_caller]
fn close(cluster: &mut InProcessCluster, leader: usize) {
    let begun = Instant::now();
    cluster.stop(leader);
    let elapsed = begun.elapsed();
    assert!(elapsed <= Duration::from_secs(5), "{elapsed:?}");
}

#[test]
fn leader_does_not_wait_for_unreachable_successor() {
    simulated(|| {
        let mut cluster = three_nodes(no_elections);
        let leader = cluster.wait_leader();
        cluster.cut_off(leader);
        close(&mut cluster, leader);
    });
}

#[test]
fn in_flight_batch_has_unknown_outcome() {
    simulated(|| {
        let mut cluster = three_nodes(no_elections);
        let leader = cluster.wait_leader();
        let sql = ["INSERT INTO t(v) VALUES('in flight')"];
        let in_flight = cluster
            .propose_without_quorum(leader, &sql, |links| links.set_around(leader, Rule::Cut));
        close(&mut cluster, leader);
        assert_unknown(cluster.outcome(in_flight));
    });
}

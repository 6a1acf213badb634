//! Cluster formation: bootstrap while nodes are killed, and rejoining after the loss of a disk.

use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::seed::{Random, seed};
use wal_tests::subprocess::simulated;

/// Pairs of (bootstrapping, joining) nodes: all three bootstrap together, or two join the first.
const FORMATIONS: [(usize, usize); 2] = [(3, 0), (1, 2)];

/// Asserts that all nodes are voters of the same cluster and that each accepts a write.
#[track_caller]
fn assert_one_cluster(cluster: &InProcessCluster) {
    cluster.wait("all nodes to be voters", |cluster| {
        for node in 0..cluster.size() {
            let status = cluster.status(node);
            let voters = status.members.iter().filter(|member| member.voter);
            if voters.count() != cluster.size() || !status.ready {
                return Err(format!("node {} has {:?}", node + 1, status.members));
            }
        }
        Ok(())
    });
    let id = |node| cluster.status(node).cluster_id;
    for node in 0..cluster.size() {
        assert_eq!(id(node), id(0), "node {}", node + 1);
        // Retry: a request may use a stale connection to a node that has just restarted.
        cluster.wait("a write to be served", |cluster| {
            let sql = ["CREATE TABLE IF NOT EXISTS t(v)", "INSERT INTO t VALUES(1)"];
            let response = cluster.execute(node, &sql, WAIT_TIMEOUT);
            response.map(drop).map_err(|error| error.to_string())
        });
    }
    cluster.assert_identical();
}

#[test]
#[ignore = "long: cargo test-all"]
fn crashes_during_bootstrap_form_one_cluster() {
    simulated(|| {
        let mut random = Random::new(seed());
        for (nodes, spares) in FORMATIONS.repeat(4) {
            let mut cluster = InProcessCluster::prepare(nodes, spares, |_| {});
            (0..3).for_each(|node| cluster.start_node(node));
            for _ in 0..6 {
                std::thread::sleep(Duration::from_millis(random.below(700) as u64));
                let victim = random.below(3);
                cluster.kill(victim);
                cluster.start_node(victim);
            }
            assert_one_cluster(&cluster);
        }
    });
}

#[test]
fn wiped_node_rejoins_with_new_raft_id() {
    simulated(|| {
        for (nodes, spares) in FORMATIONS {
            let mut cluster = InProcessCluster::prepare(nodes, spares, |_| {});
            (0..3).for_each(|node| cluster.start_node(node));
            assert_one_cluster(&cluster);
            let mut ids = vec![cluster.status(2).raft_id];
            for _ in 0..3 {
                cluster.kill(2);
                cluster.wipe(2);
                cluster.start_node(2);
                assert_one_cluster(&cluster);
                let id = cluster.status(2).raft_id;
                assert!(!ids.contains(&id), "Raft id {id} was reused: {ids:?}");
                ids.push(id);
            }
            // If an old Raft id were still a voter, the two remaining nodes would have no quorum.
            cluster.kill(2);
            let leader = cluster.wait_leader();
            let _ = cluster.commit(leader, &["INSERT INTO t VALUES(2)"]);
        }
    });
}

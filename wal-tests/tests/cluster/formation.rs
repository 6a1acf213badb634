//! Clusters form although nodes die while they do, and take back a node that has lost its disk.

use std::time::Duration;

use wal_tests::apart::simulated;
use wal_tests::linked::{LinkedCluster, PATIENCE};
use wal_tests::seed::{Random, seed};

/// How the nodes find together: all at once, or two of them join the first.
const WAYS: [(usize, usize); 2] = [(3, 0), (1, 2)];

/// Checks that all nodes are voters of one cluster, and that it works.
#[track_caller]
fn assert_one_cluster(cluster: &LinkedCluster) {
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
        // One that was killed just now may be asked over a connection to its life before.
        cluster.wait("a write to be served", |cluster| {
            let sql = ["CREATE TABLE IF NOT EXISTS t(v)", "INSERT INTO t VALUES(1)"];
            let served = cluster.execute(node, &sql, PATIENCE);
            served.map(drop).map_err(|refusal| refusal.to_string())
        });
    }
    cluster.assert_identical();
}

#[test]
#[ignore = "long: cargo test-all"]
fn nodes_that_are_killed_while_they_find_together_form_exactly_one_cluster() {
    simulated(|| {
        let mut random = Random::new(seed());
        for (nodes, spares) in WAYS.repeat(4) {
            let mut cluster = LinkedCluster::prepare(nodes, spares, |_| {});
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
fn a_node_that_lost_its_directory_takes_its_own_place_again() {
    simulated(|| {
        for (nodes, spares) in WAYS {
            let mut cluster = LinkedCluster::prepare(nodes, spares, |_| {});
            (0..3).for_each(|node| cluster.start_node(node));
            assert_one_cluster(&cluster);
            let mut ids = vec![cluster.status(2).raft_id];
            for _ in 0..3 {
                cluster.kill(2);
                cluster.wipe(2);
                cluster.start_node(2);
                assert_one_cluster(&cluster);
                let id = cluster.status(2).raft_id;
                assert!(!ids.contains(&id), "{id} is used again: {ids:?}");
                ids.push(id);
            }
            // With an old id still a voter, these two would not be a majority of it and them.
            cluster.kill(2);
            let leader = cluster.wait_leader();
            let _ = cluster.commit(leader, &["INSERT INTO t VALUES(2)"]);
        }
    });
}

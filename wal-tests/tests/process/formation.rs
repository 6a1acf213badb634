//! A cluster forms even if its nodes are killed during bootstrap or join.

use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::seed::{Random, seed};

/// Starts all nodes, then kills and restarts random nodes at random times.
fn kill_while_forming(cluster: &mut ProcessCluster, random: &mut Random) {
    for node in 0..cluster.size() {
        cluster.start_node(node);
    }
    for _ in 0..4 {
        std::thread::sleep(Duration::from_millis(random.below(700) as u64));
        let victim = random.below(cluster.size());
        cluster.kill(victim);
        cluster.start_node(victim);
    }
    cluster.wait_all_ready();
}

/// Asserts that all nodes are voters of one cluster that accepts writes.
fn assert_one_cluster(cluster: &mut ProcessCluster) {
    // A node is ready a moment before it is a voter.
    cluster.wait("all nodes to be voters", |cluster| {
        for address in cluster.addresses() {
            let nodes = cluster.client().json(&address, "/nodes")?;
            let count = nodes.as_object().map_or(0, serde_json::Map::len);
            if count != cluster.size() {
                return Err(format!("{address} has {nodes}"));
            }
        }
        Ok(())
    });
    let client = cluster.client();
    let ids = cluster.addresses();
    let ids: Vec<Value> = ids
        .iter()
        .map(|address| client.json(address, "/status?key=wallaby.cluster_id"))
        .map(Result::unwrap)
        .collect();
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    for node in 0..cluster.size() {
        let write = json!(["CREATE TABLE IF NOT EXISTS t(v)", "INSERT INTO t VALUES(1)"]);
        let _ = client
            .execute(cluster.address(node), &write)
            .expect_success();
    }
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn nodes_killed_during_formation_form_one_cluster() {
    let mut random = Random::new(seed());
    for formation in [Formation::Expect, Formation::Join] {
        let mut cluster = ProcessCluster::prepare(3, &formation, &[]);
        kill_while_forming(&mut cluster, &mut random);
        assert_one_cluster(&mut cluster);
    }
}

#[test]
fn node_joins_by_http_address_after_interrupted_start() {
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &[]);
    let target = format!("http://{}", cluster.address(0));
    // The node is killed before it finds the other node. The identity in its data directory must
    // not be mistaken for a cluster of its own.
    cluster.start_node(1);
    cluster.wait_log(1, "looking for a cluster");
    cluster.kill(1);
    let arguments = cluster.arguments(1);
    let position = arguments.iter().position(|flag| flag == "-join").unwrap();
    arguments[position + 1] = target;
    cluster.start_node(1);
    cluster.wait_log(1, "cannot query the join target");
    cluster.start_node(0);
    cluster.wait_all_ready();
    assert_one_cluster(&mut cluster);
    // Once the node is a member, it starts without its join target.
    cluster.kill(0);
    cluster.kill(1);
    cluster.start_node(1);
    cluster.wait("the node to serve HTTP", |cluster| {
        let response = cluster.client().get(cluster.address(1), "/readyz?noleader");
        response.map(drop).map_err(|error| error.to_string())
    });
    cluster.start_node(0);
    cluster.wait_all_ready();
    assert_one_cluster(&mut cluster);
}

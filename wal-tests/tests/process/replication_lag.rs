//! Replication progress in `/nodes` and `/status`: applied index, lag in entries and bytes,
//! database hash and last contact, including for an unreachable node.

use serde_json::Value;
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};

const CREATE: &str = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";
const INSERT: &str = "INSERT INTO t(v) VALUES(randomblob(50000))";
const BYTES: u64 = 50_000;

/// Returns the members that the node at `address` lists in `/nodes`, in order.
fn seen_by(client: &Client, address: &str) -> Result<Vec<Value>, String> {
    let nodes = client.json(address, "/nodes?ver=2&nonvoters&timeout=1s")?;
    let nodes = nodes["nodes"].as_array().cloned().unwrap_or_default();
    Ok(nodes)
}

fn number(node: &Value, key: &str) -> u64 {
    let value = &node["wallaby"][key];
    value.as_u64().unwrap_or_else(|| panic!("{key} of {node}"))
}

fn write(cluster: &ProcessCluster, node: usize, sql: &str) {
    let client = cluster.client();
    let _ = client
        .execute_sql(cluster.address(node), sql)
        .expect_success();
}

/// Waits until node `at` reports three members with no lag and the same index and hash.
fn wait_equal(cluster: &mut ProcessCluster, at: usize) -> Vec<Value> {
    cluster.wait("three nodes without lag", |cluster| {
        let nodes = seen_by(cluster.client(), cluster.address(at))?;
        let fields = ["lag_entries", "lag_bytes", "data_index", "database_hash"];
        let of = |node: &Value| fields.map(|field| node["wallaby"][field].to_string());
        let equal = nodes.len() == 3 && nodes.iter().all(|node| of(node) == of(&nodes[0]));
        let lag = nodes
            .first()
            .map(|node| node["wallaby"]["lag_bytes"].clone());
        if equal && lag == Some(Value::from(0)) {
            return Ok(nodes);
        }
        Err(format!("{nodes:?}"))
    })
}

#[test]
fn every_node_reports_lag_of_its_peers() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let leader = cluster.wait_leader();
    let (lost, other) = ((leader + 1) % 3, (leader + 2) % 3);
    write(&cluster, leader, CREATE);
    write(&cluster, leader, INSERT);
    for at in 0..3 {
        let nodes = wait_equal(&mut cluster, at);
        for (node, seen) in nodes.iter().enumerate() {
            assert!(number(seen, "applied_index") >= number(seen, "data_index"));
            assert_eq!(seen["wallaby"]["database_hash"].as_str().unwrap().len(), 32);
            let contact = &seen["wallaby"]["last_contact"];
            assert_eq!(contact.is_string(), node != at, "{seen}");
            assert!(seen["wallaby"].get("unreachable_since").is_none(), "{seen}");
        }
    }
    let snapshot = cluster.client().snapshot(cluster.address(lost)).unwrap();
    let before = wait_equal(&mut cluster, other).swap_remove(lost);
    assert_eq!(before["wallaby"]["database_hash"], snapshot.hash);

    cluster.pause(lost);
    for _ in 0..4 {
        write(&cluster, leader, INSERT);
    }
    // The leader and a follower must both report the lag.
    for at in [leader, other] {
        let seen = cluster.wait("the lag to be reported", |cluster| {
            let node = seen_by(cluster.client(), cluster.address(at))?.swap_remove(lost);
            let known = &node["wallaby"];
            let lags = known["lag_entries"].as_u64() >= Some(4);
            let is_unreachable =
                known["unreachable_since"].is_string() && node["reachable"] == false;
            (lags && is_unreachable)
                .then_some(node.clone())
                .ok_or(node.to_string())
        });
        let same = ["applied_index", "data_index", "database_hash"];
        for key in same {
            assert_eq!(seen["wallaby"][key], before["wallaby"][key], "{key}");
        }
        let bytes = number(&seen, "lag_bytes");
        assert!((4 * BYTES..8 * BYTES).contains(&bytes), "{seen}");
        // `/status` reports the same values without contacting any peer.
        let status = cluster.client().json(cluster.address(at), "/status");
        let known = &status.unwrap()["wallaby"]["nodes"][lost];
        assert_eq!(known["id"], format!("node{}", lost + 1));
        assert_eq!(known["lag_bytes"], seen["wallaby"]["lag_bytes"]);
        assert_eq!(
            known["unreachable_since"],
            seen["wallaby"]["unreachable_since"]
        );
    }

    cluster.resume(lost);
    cluster.wait_all_ready();
    for at in 0..3 {
        let nodes = wait_equal(&mut cluster, at);
        assert!(nodes.iter().all(|node| node["reachable"] == true));
    }
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

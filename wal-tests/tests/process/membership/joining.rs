//! Joining and bootstrapping a cluster, including the limits on join attempts.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::halt::{self, Halt};

use crate::membership::{add, members, raft_addr, set, status, take, wait_roles, write};

const FEW_JOIN_ATTEMPTS: [&str; 4] = ["-join-attempts", "9", "-join-interval", "200ms"];

#[test]
fn join_with_duplicate_node_id_fails() {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &[]);
    cluster.start_node(0);
    cluster.wait_ready(0);
    cluster.start_node(1);
    cluster.wait_ready(1);
    wait_roles(
        &mut cluster,
        &[0],
        &[("node1", "voter"), ("node2", "voter")],
    );
    let before = status(&cluster, 1, "store.raft_id");
    set(&mut cluster, 2, "-node-id", "node2");
    // Join through a follower, which knows the leader's address.
    let follower = raft_addr(&mut cluster, 1);
    set(&mut cluster, 2, "-join", &follower);
    add(&mut cluster, 2, &FEW_JOIN_ATTEMPTS);
    cluster.start_node(2);
    assert_eq!(cluster.wait_end(2).code(), Some(1));
    let log = cluster.log_text(2);
    for expected in [
        "failed to join the cluster after 9 attempts",
        "\"node2\" is already running at",
    ] {
        let found = log.contains(expected) || log.contains(&expected.replace('"', "\\\""));
        assert!(found, "{expected}: {log}");
    }
    // The original node keeps its membership and its Raft ID.
    wait_roles(
        &mut cluster,
        &[0, 1],
        &[("node1", "voter"), ("node2", "voter")],
    );
    assert_eq!(status(&cluster, 1, "store.raft_id"), before);
}

#[test]
fn existing_member_waits_indefinitely_for_cluster() {
    let mut cluster = ProcessCluster::start(2, &Formation::Join, &[]);
    wait_roles(
        &mut cluster,
        &[0, 1],
        &[("node1", "voter"), ("node2", "voter")],
    );
    add(&mut cluster, 1, &FEW_JOIN_ATTEMPTS);
    cluster.stop(1);
    cluster.kill(0);
    cluster.start_node(1);
    // Much longer than the join attempts would take.
    std::thread::sleep(Duration::from_secs(3));
    assert!(!cluster.has_ended(1), "{}", cluster.log_text(1));
    cluster.start_node(0);
    cluster.wait_all_ready();
}

#[test]
fn bootstrap_expect_one_starts_immediately() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    let own = raft_addr(&mut cluster, 0);
    add(&mut cluster, 0, &["-bootstrap-expect", "1", "-join", &own]);
    for _ in 0..2 {
        cluster.start_node(0);
        cluster.wait_ready(0);
        write(
            &cluster,
            cluster.address(0),
            "CREATE TABLE IF NOT EXISTS t(v)",
        );
        cluster.stop(0);
    }
    assert!(!cluster.log_text(0).contains("looking for a cluster"));
}

#[test]
fn nodes_beyond_bootstrap_expect_join() {
    let mut cluster = ProcessCluster::prepare(4, &Formation::Join, &[]);
    let addrs: Vec<String> = (0..3).map(|node| raft_addr(&mut cluster, node)).collect();
    for node in 0..4 {
        take(&mut cluster, node, "-join");
        add(
            &mut cluster,
            node,
            &["-bootstrap-expect", "3", "-join", &addrs.join(",")],
        );
    }
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.wait_all_ready();
    cluster.start_node(3);
    cluster.wait_ready(3);
    let all = [1, 2, 3, 4].map(|node| format!("node{node}"));
    let all: Vec<(&str, &str)> = all.iter().map(|name| (name.as_str(), "voter")).collect();
    wait_roles(&mut cluster, &[0, 1, 2, 3], &all);
    // Restart all nodes together with the same flags.
    let cluster_id = status(&cluster, 0, "wallaby.cluster_id");
    for node in 0..4 {
        cluster.stop(node);
    }
    (0..4).for_each(|node| cluster.start_node(node));
    cluster.wait_all_ready();
    wait_roles(&mut cluster, &[0, 1, 2, 3], &all);
    assert_eq!(status(&cluster, 3, "wallaby.cluster_id"), cluster_id);
    cluster.assert_healthy_logs();
}

/// Returns the role and `voter` field from `/nodes` and the suffrage from `/status` for member
/// `name`, as reported by node `at`.
fn role_of(cluster: &ProcessCluster, at: usize, name: &str) -> Option<(Value, Value, Value)> {
    let found = members(cluster.address(at)).ok()?;
    let found = found.into_iter().find(|member| member["id"] == name)?;
    let nodes = status(cluster, at, "store.nodes");
    let node = nodes.as_array()?.iter().find(|node| node["id"] == name)?;
    Some((
        found["wallaby"]["role"].clone(),
        found["voter"].clone(),
        node["suffrage"].clone(),
    ))
}

#[test]
fn joining_node_is_non_voter_until_caught_up() {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &[]);
    (0..2).for_each(|node| {
        cluster.start_node(node);
        cluster.wait_ready(node);
    });
    // The log is purged below, so the third node needs a snapshot of all this data.
    write(&cluster, cluster.address(0), "CREATE TABLE t(v)");
    for _ in 0..8 {
        let rows = "INSERT INTO t VALUES(randomblob(4000000))";
        write(&cluster, cluster.address(0), rows);
    }
    for node in 0..2 {
        let path = "/snapshot?trailing_logs=0";
        let taken = wal_tests::raw::send(cluster.address(node), &format!("POST {path}"), "", "");
        assert_eq!(taken.status, 200, "{}", taken.body);
        // rqlite's own tests count snapshots this way.
        let client = Client::new(Duration::from_secs(5));
        let shown = "/status?key=store.snapshot_store.snapshots";
        let snapshots = client.json(cluster.address(node), shown).unwrap();
        assert_eq!(snapshots.as_array().map(Vec::len), Some(1), "{snapshots}");
    }
    cluster.use_binary(Path::new(env!("CARGO_BIN_EXE_node_with_faults")));
    halt::start(
        &mut cluster,
        2,
        &Halt::at(1, "snapshot pages written to the spool"),
    );
    let joining = Some((json!("joining"), json!(false), json!("Nonvoter")));
    let transfer = cluster.wait("a snapshot transfer to the third node", |cluster| {
        let client = Client::new(Duration::from_secs(1));
        let path = "/status?key=wallaby.snapshots.transfers";
        // On a busy machine the leadership may have moved away from the first node.
        let shown = |node| client.json(cluster.address(node), path).ok();
        let mut first = (0..2).filter_map(|node| shown(node)?.as_array()?.first().cloned());
        first.next().ok_or("no transfer in progress".to_owned())
    });
    assert_eq!(transfer["direction"], "send", "{transfer}");
    assert_eq!(transfer["peer"], "node3", "{transfer}");
    assert!(transfer["percent"].as_u64() <= Some(100), "{transfer}");
    assert!(transfer["bytes_per_second"].is_u64(), "{transfer}");
    for at in 0..2 {
        cluster.wait("the node to be listed as joining", |cluster| {
            let found = role_of(cluster, at, "node3");
            (found == joining).then_some(()).ok_or(format!("{found:?}"))
        });
    }
    // The joining node is not part of the quorum: the two voters are necessary and sufficient.
    write(&cluster, cluster.address(1), "INSERT INTO t VALUES(1)");
    assert_eq!(role_of(&cluster, 0, "node3"), joining);
    cluster.resume(2);
    cluster.wait_ready(2);
    let all = [("node1", "voter"), ("node2", "voter"), ("node3", "voter")];
    wait_roles(&mut cluster, &[0, 1, 2], &all);
    cluster.assert_healthy_logs();
}

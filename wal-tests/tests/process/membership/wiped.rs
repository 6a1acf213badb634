//! The first node, which has no `--join`, loses its data while its cluster keeps running.

use std::fs;

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;

use crate::membership::{add, raft_addr, status, wait_roles, write};

const ALL: [(&str, &str); 3] = [("node1", "voter"), ("node2", "voter"), ("node3", "voter")];

/// A cluster with one row, whose first node is stopped and has no data.
fn without_first_node(flags: &[&str]) -> ProcessCluster {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, flags);
    wait_roles(&mut cluster, &[0, 1, 2], &ALL);
    write(&cluster, cluster.address(0), "CREATE TABLE t AS VALUES(1)");
    cluster.kill(0);
    fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    cluster.wait_leader();
    cluster
}

fn wait_first_node(cluster: &mut ProcessCluster, path: &str, status: u16, text: &str) {
    cluster.wait(&format!("{path} to return {text:?}"), |cluster| {
        let response = cluster.client().get(cluster.address(0), path);
        let response = response.map_err(|error| error.to_string())?;
        let is_expected = response.status == status && response.body.contains(text);
        is_expected.then_some(()).ok_or(response.body)
    });
}

fn assert_exits_until_it_joins(flags: &[&str]) {
    let mut cluster = without_first_node(flags);
    // A supervisor restarts the node with the same flags.
    for _ in 0..2 {
        cluster.start_node(0);
        assert_eq!(cluster.wait_end(0).code(), Some(1));
        let log = cluster.log_text(0);
        let last = log.lines().last().unwrap();
        assert!(last.contains("start the node with --join 127."), "{log}");
        assert_eq!(log.matches("starting a new cluster").count(), 1, "{log}");
    }
    let peer = raft_addr(&mut cluster, 1);
    add(&mut cluster, 0, &["-join", &peer]);
    cluster.start_node(0);
    cluster.wait_ready(0);
    wait_roles(&mut cluster, &[0, 1, 2], &ALL);
    let _ = cluster.assert_identical();
    let client = cluster.client();
    let rows = client.query(cluster.address(0), "none", "SELECT * FROM t");
    assert_eq!(rows.unwrap(), [[json!(1)]]);
}

#[test]
fn wiped_node_does_not_bootstrap_beside_its_cluster() {
    assert_exits_until_it_joins(&[]);
}

#[test]
fn wiped_node_does_not_restore_beside_its_cluster() {
    let dir = scratch::on_disk();
    let url = format!("file://{}/archive", dir.path().display());
    assert_exits_until_it_joins(&["-archive", &url, "-auto-restore", &url]);
}

#[test]
fn second_cluster_stops_serving_when_the_old_leader_reaches_it() {
    let mut cluster = without_first_node(&[]);
    let leader = cluster.wait_leader();
    let follower = 3 - leader;
    cluster.pause(follower);
    // The leader's lease expires, and it publishes its role anew.
    std::thread::sleep(std::time::Duration::from_secs(3));
    cluster.pause(leader);
    cluster.start_node(0);
    cluster.wait_ready(0);

    // The former leader still believes that it leads, but has no quorum.
    cluster.resume(leader);
    wait_first_node(&mut cluster, "/status?key=health", 200, "split_brain");
    write(&cluster, cluster.address(0), "CREATE TABLE other(v)");

    cluster.resume(follower);
    wait_first_node(&mut cluster, "/readyz", 503, "belongs to another cluster");
    let client = cluster.client();
    let body = br#"["INSERT INTO other VALUES(1)"]"#;
    let response = client.post(cluster.address(0), "/db/execute", "application/json", body);
    assert_eq!(response.unwrap().status, 503);
    cluster.wait_ready(follower);
}

#[test]
fn old_peers_that_start_after_the_wiped_node_keep_running() {
    let mut cluster = without_first_node(&[]);
    (1..3).for_each(|node| cluster.kill(node));
    cluster.start_node(0);
    cluster.wait_ready(0);
    // Their `--join` names the first node.
    (1..3).for_each(|node| cluster.start_node(node));
    for node in 1..3 {
        cluster.wait_log(node, "another cluster has the address of a member");
        cluster.wait_ready(node);
    }
    for (path, status) in [("/readyz", 503), ("/status?key=health", 200)] {
        wait_first_node(
            &mut cluster,
            path,
            status,
            "data directory aside and start it with --join",
        );
    }
    write(&cluster, cluster.address(1), "INSERT INTO t VALUES(2)");
    let client = cluster.client();
    let rows = client.query(cluster.address(2), "strong", "SELECT * FROM t");
    assert_eq!(rows.unwrap(), [[json!(1)], [json!(2)]]);
}

#[test]
fn wiped_leader_waits_for_peers_that_are_still_connected_to_its_predecessor() {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &["-raft-election-timeout=4s"]);
    wait_roles(&mut cluster, &[0, 1, 2], &ALL);
    cluster.kill(0);
    fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    cluster.start_node(0);
    assert_eq!(cluster.wait_end(0).code(), Some(1));
    let log = cluster.log_text(0);
    assert_eq!(log.matches("starting a new cluster").count(), 1, "{log}");
}

/// Wipes two of three nodes, and then follows the remedy.
fn assert_lost_quorum_is_named(survivor_leads: bool) {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &["-join-interval=500ms"]);
    write(&cluster, cluster.address(0), "CREATE TABLE t AS VALUES(1)");
    cluster.wait_converged();
    let survivor = (cluster.wait_leader() + usize::from(!survivor_leads)) % 3;
    let wiped = [(survivor + 1) % 3, (survivor + 2) % 3];
    let wipe = |cluster: &mut ProcessCluster| {
        for node in wiped {
            cluster.kill(node);
            fs::remove_dir_all(cluster.data_dir(node)).unwrap();
        }
    };
    wipe(&mut cluster);
    cluster.move_node(wiped[0]);
    cluster.start_node(wiped[0]);
    // The node that is down may still have its data.
    cluster.wait_problem(survivor, "unreachable", &["without its data"]);
    cluster.wait_problem(survivor, "leader", &["has no leader"]);
    cluster.start_node(wiped[1]);
    for node in 0..3 {
        cluster.wait_problem(node, "leader", &["The quorum is lost", "`wallaby recover`"]);
        cluster.wait_log(node, "The quorum is lost");
        let health = status(&cluster, node, "health").to_string();
        for wrong in ["Start the node", "rejected the join", "are running"] {
            assert!(!health.contains(wrong), "{health}");
        }
    }
    let recover = ["recover", "-yes", "-host", cluster.address(wiped[0])];
    let output = wal_tests::process::run(&recover);
    assert!(output.status.success(), "{output:?}");
    for node in 0..3 {
        cluster.wait_ready(node);
        let rows = cluster
            .client()
            .query(cluster.address(node), "none", "SELECT * FROM t");
        assert_eq!(rows.unwrap(), [[json!(1)]]);
    }
}

#[test]
fn all_nodes_name_the_lost_quorum_if_the_leader_survives() {
    assert_lost_quorum_is_named(true);
}

#[test]
fn all_nodes_name_the_lost_quorum_if_a_follower_survives() {
    assert_lost_quorum_is_named(false);
}

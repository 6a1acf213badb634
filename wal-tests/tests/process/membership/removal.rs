//! Member removal. A removed node reports its state, and rejoins only if restarted with `--join`.

use std::time::Duration;

use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::raw::send;

use crate::membership::{
    add, members, name, raft_addr, remove, set, status, take, wait_roles, wait_size, write,
};

const REMOVED_MESSAGE: &str = "removed from the cluster; restart the node with --join";

fn three() -> ProcessCluster {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let all = [("node1", "voter"), ("node2", "voter"), ("node3", "voter")];
    wait_roles(&mut cluster, &[0, 1, 2], &all);
    cluster
}

/// Waits until a node reports its removal, and checks that each endpoint agrees.
#[track_caller]
fn wait_removed(cluster: &mut ProcessCluster, node: usize) {
    let client = Client::new(Duration::from_secs(5));
    cluster.wait("the node to report its removal", |cluster| {
        let response = client.get(cluster.address(node), "/readyz");
        let response = response.map_err(|error| error.to_string())?;
        let is_reported = response.status == 503 && response.body.contains(REMOVED_MESSAGE);
        is_reported.then_some(()).ok_or(response.body)
    });
    let address = cluster.address(node);
    for (line, body) in [
        ("POST /db/query?level=none", "[\"SELECT 1\"]"),
        ("POST /db/query", "[\"SELECT 1\"]"),
        ("POST /db/execute", "[\"CREATE TABLE no(v)\"]"),
        ("POST /db/request", "[\"SELECT 1\"]"),
    ] {
        let response = send(address, line, "application/json", body);
        let is_reported = response.status == 503 && response.body.contains(REMOVED_MESSAGE);
        assert!(is_reported, "{line}: {} {}", response.status, response.body);
    }
    assert_eq!(status(cluster, node, "wallaby.role"), "removed");
    let shown = members(address).unwrap();
    assert_eq!(shown.len(), 1);
    assert_eq!(shown[0]["wallaby"]["role"], "removed");
    assert_eq!(shown[0]["voter"], false);
}

#[test]
fn removed_node_rejoins_only_on_restart_with_join() {
    let mut cluster = three();
    write(&cluster, cluster.address(0), "CREATE TABLE t(v)");
    let join = raft_addr(&mut cluster, 0);
    // Send the request to the node being removed. It has `--join`, but must not rejoin yet.
    assert_eq!(remove(&cluster, 2, "{\"id\":\"node3\"}").0, 200);
    wait_removed(&mut cluster, 2);
    let rest = [("node1", "voter"), ("node2", "voter")];
    wait_roles(&mut cluster, &[0, 1], &rest);
    wait_size(&mut cluster, &[0, 1], 2);
    cluster.kill(2);
    take(&mut cluster, 2, "-join");
    take(&mut cluster, 2, "-bootstrap-expect");
    cluster.start_node(2);
    wait_removed(&mut cluster, 2);
    wait_roles(&mut cluster, &[0, 1], &rest);
    write(&cluster, cluster.address(1), "INSERT INTO t VALUES(1)");
    cluster.kill(2);
    add(&mut cluster, 2, &["-join", &join]);
    cluster.start_node(2);
    cluster.wait_ready(2);
    cluster.wait_log(
        2,
        "this node was removed from the cluster; rejoining because --join is set",
    );
    let all = [rest[0], rest[1], ("node3", "voter")];
    wait_roles(&mut cluster, &[0, 1, 2], &all);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn node_learns_of_removal_while_unreachable() {
    let mut cluster = three();
    let leader = cluster.wait_leader();
    let (away, paused) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.pause(paused);
    let body = format!("{{\"id\":\"{}\"}}", name(paused));
    // Send the request to the remaining follower, which forwards it to the leader.
    assert_eq!(remove(&cluster, away, &body).0, 200);
    cluster.resume(paused);
    wait_removed(&mut cluster, paused);
    add(&mut cluster, away, &["-raft-remove-shutdown"]);
    for flag in ["-join", "-bootstrap-expect"] {
        take(&mut cluster, away, flag);
    }
    cluster.kill(away);
    // The quorum of two voters is both, so the node must be running to be removed.
    cluster.start_node(away);
    cluster.wait_ready(away);
    let body = format!("{{\"id\":\"{}\"}}", name(away));
    assert_eq!(remove(&cluster, leader, &body).0, 200);
    wait_removed(&mut cluster, away);
    cluster.wait("Raft to be stopped", |cluster| {
        let state = status(cluster, away, "store.raft.state");
        if state == "Shutdown" {
            Ok(())
        } else {
            Err(state.to_string())
        }
    });
    write(&cluster, cluster.address(leader), "CREATE TABLE t(v)");
    cluster.assert_healthy_logs();
}

#[test]
fn nodes_remove_themselves_on_shutdown() {
    let flags = ["-raft-cluster-remove-shutdown"];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    write(&cluster, cluster.address(0), "CREATE TABLE t(v)");
    let all = [("node1", "voter"), ("node2", "voter"), ("node3", "voter")];
    wait_roles(&mut cluster, &[0, 1, 2], &all);
    let first = cluster.wait_leader();
    assert!(cluster.stop(first).success());
    let rest: Vec<usize> = (0..3).filter(|&node| node != first).collect();
    let names: Vec<String> = rest.iter().map(|&node| name(node)).collect();
    wait_roles(
        &mut cluster,
        &rest,
        &[(&names[0], "voter"), (&names[1], "voter")],
    );
    write(
        &cluster,
        cluster.address(rest[0]),
        "INSERT INTO t VALUES(1)",
    );
    assert!(cluster.stop(rest[0]).success());
    wait_roles(&mut cluster, &rest[1..], &[(&names[1], "voter")]);
    write(
        &cluster,
        cluster.address(rest[1]),
        "INSERT INTO t VALUES(2)",
    );
    // The last voter stays a member, so that the data is kept.
    assert!(cluster.stop(rest[1]).success());
    assert!(
        cluster
            .log_text(rest[1])
            .contains("the last voter cannot be removed")
    );
    // The removed nodes rejoin when they are restarted with `--join`.
    let last = raft_addr(&mut cluster, rest[1]);
    cluster.start_node(rest[1]);
    cluster.wait_ready(rest[1]);
    for node in [first, rest[0]] {
        wait_size(&mut cluster, &rest[1..], 3);
        set(&mut cluster, node, "-join", &last);
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    wait_roles(&mut cluster, &[0, 1, 2], &all);
    let _ = cluster.assert_identical();
    // A voter that has returned is removed like any other.
    let body = format!("{{\"id\":\"{}\"}}", name(first));
    assert_eq!(remove(&cluster, rest[0], &body).0, 200);
    wait_size(&mut cluster, &rest, 2);
    cluster.assert_healthy_logs();
}

#[test]
fn removal_that_breaks_quorum_requires_force() {
    let mut cluster = three();
    write(&cluster, cluster.address(0), "CREATE TABLE t(v)");
    let leader = cluster.wait_leader();
    let (dead, alive) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(dead);
    let (code, text) = remove(&cluster, leader, &format!("{{\"id\":\"{}\"}}", name(alive)));
    assert_eq!(code, 500, "{text}");
    assert!(
        text.contains("only 1 of the 2 remaining voters are reachable"),
        "{text}"
    );
    write(&cluster, cluster.address(alive), "INSERT INTO t VALUES(1)");
    // Only one of the two remaining voters is up, so the removal completes when the other restarts.
    let forced = format!("{{\"id\":\"{}\",\"force\":true}}", name(alive));
    let (code, text) = remove(&cluster, leader, &forced);
    assert_ne!(code, 200, "{text}");
    cluster.start_node(dead);
    wait_removed(&mut cluster, alive);
    let mut rest = [name(leader), name(dead)];
    rest.sort();
    let expected = [(rest[0].as_str(), "voter"), (rest[1].as_str(), "voter")];
    wait_roles(&mut cluster, &[leader, dead], &expected);
    write(&cluster, cluster.address(dead), "INSERT INTO t VALUES(2)");
    cluster.assert_healthy_logs();
}

//! Copies of a member's data directory, which are started at another address.

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::third_party::copy;

use crate::membership::{add, members, name, take, write};

/// Starts three nodes. Returns the leader and a follower too.
fn start() -> (ProcessCluster, usize, usize) {
    let flags = ["-cluster-connect-timeout", "1s"];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    write(&cluster, cluster.address(0), "CREATE TABLE t(v)");
    cluster.wait_converged();
    let leader = cluster.wait_leader();
    (cluster, leader, (leader + 1) % 3)
}

/// Prepares a node with a copy of the directory of `node`, and with new addresses.
fn copy_of(cluster: &mut ProcessCluster, node: usize) -> ProcessCluster {
    let flags = ["-cluster-connect-timeout", "1s"];
    let mut twin = ProcessCluster::prepare(1, &Formation::Join, &flags);
    take(&mut twin, 0, "-node-id");
    let is_running = cluster.serving(node);
    if is_running {
        // Keeps files from disappearing during the copy.
        cluster.pause(node);
    }
    copy(cluster.data_dir(node), twin.data_dir(0));
    if is_running {
        cluster.resume(node);
    }
    twin
}

#[track_caller]
fn assert_rejected(twin: &mut ProcessCluster, node: usize, reason: &str) {
    twin.start_node(node);
    assert_eq!(twin.wait_end(node).code(), Some(1));
    let log = twin.log_text(node);
    assert!(log.lines().last().unwrap().contains(reason), "{log}");
}

/// Waits until the running nodes reach `node` at `raft_addr`.
#[track_caller]
fn wait_member_at(cluster: &mut ProcessCluster, node: usize, raft_addr: &str) {
    cluster.wait("the member's address", |cluster| {
        for at in (0..3).filter(|at| cluster.serving(*at)) {
            let found = members(cluster.address(at))?;
            let member = found.iter().find(|it| it["id"] == name(node)).unwrap();
            if found.len() != 3 || member["addr"] != raft_addr || member["reachable"] != true {
                return Err(format!("{found:?}"));
            }
        }
        Ok(())
    });
}

#[test]
fn copy_of_running_member_is_rejected() {
    let (mut cluster, leader, follower) = start();
    for node in [follower, leader] {
        // A restart must not leave the mark of a clean shutdown behind.
        if node == follower {
            cluster.stop(node);
            cluster.start_node(node);
            cluster.wait_ready(node);
        }
        let own = cluster.flag(node, "-raft-addr").to_owned();
        let mut twin = copy_of(&mut cluster, node);
        assert_rejected(&mut twin, 0, &format!("already running at {own}"));
        add(&mut twin, 0, &["-raft-adv-addr", &own]);
        assert_rejected(&mut twin, 0, "already running");
        take(&mut twin, 0, "-raft-adv-addr");
        cluster.kill(node);
        assert_rejected(&mut twin, 0, "-confirm-move");
        cluster.start_node(node);
        cluster.wait_all_ready();
        add(&mut twin, 0, &["-confirm-move"]);
        assert_rejected(&mut twin, 0, "already running");
        wait_member_at(&mut cluster, node, &own);
    }
    cluster.assert_identical();
    for node in 0..3 {
        assert!(!cluster.log_text(node).contains("member address updated"));
    }
}

#[test]
fn outdated_copy_of_stopped_member_is_rejected() {
    let (mut cluster, leader, node) = start();
    cluster.stop(node);
    let mut twin = copy_of(&mut cluster, node);
    cluster.start_node(node);
    write(&cluster, cluster.address(leader), "INSERT INTO t VALUES(1)");
    cluster.wait_converged();
    cluster.stop(node);
    assert_rejected(&mut twin, 0, "outdated copy");
    cluster.start_node(node);
    let own = cluster.flag(node, "-raft-addr").to_owned();
    wait_member_at(&mut cluster, node, &own);
}

#[test]
fn moved_member_keeps_its_address_when_the_original_returns() {
    let (mut cluster, leader, node) = start();
    cluster.stop(node);
    let mut twin = copy_of(&mut cluster, node);
    write(&cluster, cluster.address(leader), "INSERT INTO t VALUES(1)");
    twin.start_node(0);
    let moved = twin.flag(0, "-raft-addr").to_owned();
    wait_member_at(&mut cluster, node, &moved);
    assert_rejected(&mut cluster, node, &format!("already running at {moved}"));
    wait_member_at(&mut cluster, node, &moved);
    twin.wait_ready(0);
}

#[test]
fn crashed_member_moves_by_rename_or_with_confirmation() {
    let (mut cluster, _, node) = start();
    cluster.kill(node);
    let mut twin = ProcessCluster::prepare(1, &Formation::Join, &[]);
    take(&mut twin, 0, "-node-id");
    std::fs::rename(cluster.data_dir(node), twin.data_dir(0)).unwrap();
    twin.start_node(0);
    wait_member_at(&mut cluster, node, twin.flag(0, "-raft-addr"));
    twin.wait_ready(0);
    twin.kill(0);
    copy(twin.data_dir(0), cluster.data_dir(node));
    cluster.move_node(node);
    add(&mut cluster, node, &["-confirm-move"]);
    cluster.start_node(node);
    let moved = cluster.flag(node, "-raft-addr").to_owned();
    wait_member_at(&mut cluster, node, &moved);
    cluster.assert_identical();
}

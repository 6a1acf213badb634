//! Replicas follow the membership of the cluster.

use std::time::Duration;

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{api, at, client, execute, holders, query, record, replica_dir};
use wal_tests::databases::{wait_asleep, wait_settled};
use wal_tests::seed::{Random, seed};
use wal_tests::{checker, workload};

use super::tenants::{SLEEPY, add, assert_rows, insert, restart, start};
use super::tenants::{wait_replicated, wait_rows, wait_stored, wait_voters};

const NAMES: [&str; 4] = ["alpha", "beta", "gamma", "delta"];

#[test]
fn replicas_are_in_different_zones() {
    let mut cluster = ProcessCluster::prepare(4, &Formation::Expect, &[SLEEPY]);
    for (node, zone) in ["a", "a", "b", "c"].into_iter().enumerate() {
        cluster.arguments(node).insert(0, format!("-zone={zone}"));
    }
    cluster.start_all(&Formation::Expect);
    wait_voters(&mut cluster, 4);
    let _ = NAMES.map(|name| add(&cluster, name));
    let mut placement = wait_replicated(&mut cluster, &NAMES);
    placement.sort();
    placement.dedup();
    assert_eq!(placement, [[0, 2, 3], [1, 2, 3]]);
}

#[test]
fn replicas_move_to_added_nodes_and_leave_a_removed_one() {
    let mut cluster = ProcessCluster::prepare(4, &Formation::Join, &[SLEEPY]);
    restart(&mut cluster, &[0]);
    let _ = NAMES.map(|name| add(&cluster, name));
    let first = cluster.address(0).to_owned();
    // One database moves under load, and the others in their sleep.
    execute(&first, "alpha", workload::TABLE);
    let (addresses, timeout) = ([at(&first, "alpha")], Duration::from_secs(10));
    let writers = workload::Workload::start("w", &addresses, 1, timeout, &mut Random::new(seed()));
    restart(&mut cluster, &[1, 2]);
    wait_replicated(&mut cluster, &NAMES[1..]);

    restart(&mut cluster, &[3]);
    cluster.wait("a replica to move to the new node", |cluster| {
        let records = NAMES.map(|name| record(&first, name));
        let has_moved = records.iter().any(|it| {
            let stored = (0..4).filter(|&node| replica_dir(cluster, node, it).exists());
            holders(it).contains(&3) && stored.count() == 3
        });
        has_moved.then_some(()).ok_or(format!("{records:?}"))
    });
    cluster.wait("the removal", |_| match client().remove(&first, "node2") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    cluster.kill(1);
    let history = writers.stop();
    assert_eq!(wait_replicated(&mut cluster, &NAMES), [[0, 2, 3]; 4]);

    // The nodes that received copies suffice.
    cluster.kill(0);
    for name in NAMES {
        wait_rows(&mut cluster, 3, name, &[name]);
    }
    let rows = query(cluster.address(2), "alpha", "SELECT key, payload FROM item");
    let rows: Vec<(String, String)> = serde_json::from_value(rows).unwrap();
    assert!(!rows.is_empty());
    assert_eq!(checker::check(&history, &rows), []);
    cluster.assert_healthy_logs();
}

#[test]
fn sleeping_databases_survive_wiping_every_node_in_turn() {
    let mut cluster = start(3);
    let names = ["alpha", "beta"];
    let _ = names.map(|name| add(&cluster, name));
    wait_replicated(&mut cluster, &names);
    for node in 0..3 {
        cluster.kill(node);
        std::fs::remove_dir_all(cluster.data_dir(node)).unwrap();
        restart(&mut cluster, &[node]);
        wait_voters(&mut cluster, 3);
        // An operator has only the summary to tell when the next node may go.
        wait_settled(&mut cluster);
    }
    wait_replicated(&mut cluster, &names);
    for name in names {
        assert_rows(&cluster, 0, name, &[name]);
    }
    cluster.assert_healthy_logs();
}

#[test]
fn database_wakes_after_its_nodes_have_changed_address() {
    let mut cluster = start(3);
    let record = add(&cluster, "acme");
    wait_replicated(&mut cluster, &["acme"]);
    wait_asleep(&mut cluster, &record);
    for node in [1, 2] {
        assert!(cluster.stop(node).success());
        cluster.move_node(node);
        restart(&mut cluster, &[node]);
    }
    // No address that the database knew when it fell asleep is left.
    cluster.kill(0);
    wait_rows(&mut cluster, 1, "acme", &["acme"]);
    insert(&cluster, 2, "acme", "moved");
    restart(&mut cluster, &[0]);
    wait_stored(&mut cluster, 0, &record, "moved");
    cluster.assert_healthy_logs();
}

#[test]
fn purge_reaches_a_node_that_was_removed_while_it_was_down() {
    let mut cluster = start(3);
    let [purged, kept] = ["purged", "kept"].map(|name| add(&cluster, name));
    wait_replicated(&mut cluster, &["purged", "kept"]);
    cluster.stop(2);
    let first = cluster.address(0).to_owned();
    cluster.wait("the removal", |_| match client().remove(&first, "node3") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let _ = api(&first, "DELETE", "/purged?purge", &json!({})).expect_json();
    cluster.wait("the end of the purge", |cluster| {
        let is_logged = (0..2).any(|node| cluster.log_text(node).contains("purged a database"));
        is_logged.then_some(()).ok_or(String::new())
    });
    restart(&mut cluster, &[2]);
    wait_gone(&mut cluster, &purged);
    wait_replicated(&mut cluster, &["kept"]);
    wait_rows(&mut cluster, 2, "kept", &["kept"]);
    // The node's earlier replica of this database is in its trash.
    let _ = api(&first, "DELETE", "/kept?purge", &json!({})).expect_json();
    wait_gone(&mut cluster, &kept);
    assert!(!cluster.log_text(2).contains("-raft-non-voter"));
}

fn wait_gone(cluster: &mut ProcessCluster, purged: &serde_json::Value) {
    cluster.wait("the files to be gone", |cluster| {
        let found = std::process::Command::new("find")
            .arg(cluster.data_dir(2))
            .output();
        let files = String::from_utf8(found.unwrap().stdout).unwrap();
        (!files.contains(purged["group_id"].as_str().unwrap()))
            .then_some(())
            .ok_or(files)
    });
}

#[test]
fn lower_replica_count_on_most_nodes_is_reported_and_removes_nothing() {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &[SLEEPY]);
    for node in [0, 1] {
        cluster
            .arguments(node)
            .insert(0, "-database-replicas=1".to_owned());
    }
    cluster.start_all(&Formation::Join);
    wait_voters(&mut cluster, 3);
    let _ = add(&cluster, "alpha");
    cluster.wait_problem(0, "flags", &["lower --database-replicas"]);
    wait_settled(&mut cluster);
    assert_eq!(holders(&record(cluster.address(0), "alpha")), [0, 1, 2]);
}

#[test]
fn missing_replica_is_reported_until_a_node_can_take_it() {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &[SLEEPY]);
    wait_voters(&mut cluster, 3);
    let _ = add(&cluster, "alpha");
    wait_settled(&mut cluster);
    assert!(cluster.stop(2).success());
    let _ = add(&cluster, "beta");
    cluster.wait_problem(0, "redundant", &[r#"["beta"]"#, "2 of 3 replicas"]);
    cluster.start_node(2);
    cluster.wait_all_ready();
    wait_settled(&mut cluster);
    assert_eq!(holders(&record(cluster.address(0), "beta")), [0, 1, 2]);
}

#[test]
fn move_waits_for_queued_writes() {
    // The writes stay in their queues for longer than a move takes.
    let mut cluster = ProcessCluster::start(4, &Formation::Expect, &["-write-queue-timeout=10s"]);
    wait_voters(&mut cluster, 4);
    let _ = NAMES.map(|name| add(&cluster, name));
    wait_settled(&mut cluster);
    let (first, leaving) = (cluster.address(0).to_owned(), cluster.address(1));
    let mut held = NAMES.to_vec();
    held.retain(|name| holders(&record(&first, name)).contains(&1));
    assert!(held.len() >= 2, "{held:?}");
    for (number, name) in held.iter().enumerate() {
        let post = |path, body| {
            let response = client().send("POST", &at(leaving, name), path, &[], &body);
            let response = response.unwrap();
            assert_eq!(response.status, 200, "{}", response.body);
        };
        // The node leads one of its databases, and follows in the others.
        let mut nodes = holders(&record(&first, name)).into_iter();
        let leader = nodes.find(|node| (*node == 1) == (number == 0)).unwrap();
        let id = format!("node{}", leader + 1);
        if client().json(&at(leaving, name), "/leader").unwrap()["id"] != id {
            post("/leader?wait", json!({ "id": id }));
        }
        post(
            "/db/execute?queue&noleader",
            json!(["INSERT INTO t VALUES('queued')"]),
        );
    }
    cluster.wait("the removal", |_| match client().remove(&first, "node2") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    cluster.kill(1);
    for name in held {
        wait_rows(&mut cluster, 0, name, &[name, "queued"]);
    }
    cluster.assert_healthy_logs();
}

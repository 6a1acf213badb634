//! Nodes that start from old snapshots of their volumes never overwrite a current one.

use std::time::Duration;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{at, create, record, wait_asleep, wait_settled};
use wal_tests::process::run;
use wal_tests::raw;
use wal_tests::third_party::copy;

use super::databases::{expect_rows, expect_rows_at, insert};
use super::fixture::{self, assert_contains, kill_all, printed, start};
use super::mistakes::command;
use crate::health::{restart_with, set_flag};
use crate::rebuild::make_leader;

const BOTH: [&str; 2] = ["default", "acme"];

/// Copies the volumes of the second and the third node while they run.
fn take_snapshots(cluster: &mut ProcessCluster) {
    for node in [1, 2] {
        cluster.pause(node);
        let dir = cluster.data_dir(node);
        copy(dir, &dir.with_extension("old"));
        cluster.resume(node);
    }
}

/// Exchanges the volumes of the second and the third node with their snapshots.
fn exchange_volumes(cluster: &mut ProcessCluster) {
    kill_all(cluster);
    for dir in [1, 2].map(|node| cluster.data_dir(node)) {
        let other = dir.with_extension("old");
        renameat_with(CWD, dir, CWD, other, RenameFlags::EXCHANGE).unwrap();
    }
}

/// Has the second node commit more entries than the first node has.
fn write_elsewhere(cluster: &mut ProcessCluster, name: &str) {
    let address = at(cluster.address(1), name);
    let sql = "INSERT INTO t VALUES(random())";
    for _ in 0..8 {
        cluster.wait("a write", |it| {
            match it.client().execute_sql(&address, sql) {
                Outcome::Completed(response) if response.error().is_none() => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
}

/// Returns a stopped cluster in which only the first node has the second row. The databases were
/// awake during the snapshots, and the priorities favor an old replica.
fn majority_on_old_snapshots(repeats_term: bool) -> ProcessCluster {
    let cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    put_back_snapshots(cluster, repeats_term)
}

fn put_back_snapshots(mut cluster: ProcessCluster, repeats_term: bool) -> ProcessCluster {
    create(cluster.address(0), "acme");
    cluster
        .arguments(1)
        .insert(0, "-leader-priority=9".to_owned());
    for row in [1, 2] {
        for name in BOTH {
            insert(&mut cluster, name, row);
            expect_rows(&mut cluster, name, &Vec::from_iter(1..=row));
        }
        command(&cluster, &["status", "-wait-seconds=60"]);
        if row == 2 {
            break;
        }
        take_snapshots(&mut cluster);
        if repeats_term {
            kill_all(&mut cluster);
            start(&mut cluster);
        }
    }
    exchange_volumes(&mut cluster);
    cluster
}

#[test]
fn majority_on_old_snapshots_catches_up_with_a_running_node() {
    let mut cluster = majority_on_old_snapshots(false);
    start(&mut cluster);
    for name in BOTH {
        expect_rows(&mut cluster, name, &[1, 2]);
    }
    command(&cluster, &["status", "-wait-seconds=60"]);
    cluster.assert_identical();
}

/// Starts the old majority, which continues its own history.
fn start_elsewhere(cluster: &mut ProcessCluster) {
    [1, 2].into_iter().for_each(|node| cluster.start_node(node));
    for name in BOTH {
        write_elsewhere(cluster, name);
    }
}

fn purge_elsewhere(cluster: &ProcessCluster) {
    for (node, name) in [1, 2]
        .into_iter()
        .flat_map(|node| BOTH.map(|name| (node, name)))
    {
        let purge = format!("POST /d/{name}/snapshot?trailing_logs=0");
        let response = raw::send(cluster.address(node), &purge, "", "");
        assert_eq!(response.status, 200, "{response:?}");
    }
}

/// Starts the current node, and follows the remedy that the old majority then prints.
#[track_caller]
fn expect_report_and_recover(mut cluster: ProcessCluster) {
    cluster.start_node(0);
    cluster.wait_problem(1, "divergence", &["node1", "old copies", "acme"]);
    cluster.wait_problem(0, "divergence", &["node1", "old copies"]);
    recover(&mut cluster);
    for name in BOTH {
        expect_rows(&mut cluster, name, &[1, 2]);
    }
}

/// Keeps the history of the first node.
#[track_caller]
fn recover(cluster: &mut ProcessCluster) {
    // Only the other nodes know their new addresses, if they have moved.
    printed(&run(&[
        "recover",
        "-yes",
        "-from=node1",
        "-host",
        cluster.address(1),
    ]))
    .unwrap();
    command(cluster, &["status", "-wait-seconds=60"]);
}

#[test]
fn diverged_histories_need_a_choice_and_the_other_one_is_kept() {
    let mut cluster = majority_on_old_snapshots(false);
    start_elsewhere(&mut cluster);
    cluster.start_node(0);
    cluster.wait_problem(1, "divergence", &["node1", "`wallaby recover`", "acme"]);
    let plan = super::recover::recover(&cluster, &["-yes"]).unwrap_err();
    for name in BOTH {
        assert_contains(
            &plan,
            &format!("Cannot recover {name}: the copies have diverged"),
        );
    }
    let plan = command(&cluster, &["recover", "-yes", "-from=node2"]);
    command(&cluster, &["status", "-wait-seconds=60"]);
    cluster.assert_identical();
    let aside = plan.split_once("replaced-").unwrap().1.split('.').next();
    let aside = cluster
        .data_dir(0)
        .join(format!("replaced-{}", aside.unwrap()));
    let group = record(cluster.address(0), "acme")["group_id"].take();
    for (name, dir) in [("default", ""), ("acme", group.as_str().unwrap())] {
        assert_eq!(
            fixture::rows_in(&aside.join(dir).join("db.sqlite"), "t"),
            [1, 2]
        );
        let address = at(cluster.address(0), name);
        let rows = cluster
            .client()
            .query(&address, "linearizable", "SELECT v FROM t WHERE v = 2");
        assert_eq!(rows, Ok(Vec::new()));
    }
}

#[test]
fn killed_node_keeps_its_only_newer_commit() {
    let mut cluster = majority_on_old_snapshots(false);
    start_elsewhere(&mut cluster);
    expect_report_and_recover(cluster);
}

#[test]
fn purged_log_does_not_hide_old_snapshots() {
    let mut cluster = majority_on_old_snapshots(false);
    start_elsewhere(&mut cluster);
    purge_elsewhere(&cluster);
    kill_all(&mut cluster);
    start_elsewhere(&mut cluster);
    expect_report_and_recover(cluster);
}

#[test]
fn new_addresses_do_not_hide_old_snapshots() {
    let mut cluster = majority_on_old_snapshots(false);
    for node in [1, 2] {
        cluster.move_node(node);
    }
    for (node, other) in [(1, 2), (2, 1)] {
        let other = cluster.flag(other, "-raft-addr").to_owned();
        set_flag(&mut cluster, node, "-join", Some(&other));
        set_flag(&mut cluster, node, "-bootstrap-expect", None);
        cluster
            .arguments(node)
            .insert(0, "-confirm-move".to_owned());
    }
    start_elsewhere(&mut cluster);
    purge_elsewhere(&cluster);
    expect_report_and_recover(cluster);
}

/// The current replica has the higher index, and the old majority only reads.
#[test]
fn sleeper_with_the_newer_history_stays_reported() {
    let flags = ["-database-sleep-after=300ms"];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    create(cluster.address(0), "acme");
    let acme = record(cluster.address(0), "acme");
    for rows in [1..=1, 2..=9] {
        rows.clone()
            .for_each(|row| insert(&mut cluster, "acme", row));
        wait_asleep(&mut cluster, &acme);
        wait_settled(&mut cluster);
        if rows == (1..=1) {
            take_snapshots(&mut cluster);
        }
    }
    exchange_volumes(&mut cluster);
    [1, 2].into_iter().for_each(|node| cluster.start_node(node));
    let address = at(cluster.address(1), "acme");
    // Each waking raises the term. Unless the current replica's is higher, the old side leads.
    for _ in 0..3 {
        expect_rows_at(&mut cluster, &address, &[1]);
        std::thread::sleep(Duration::from_secs(1));
    }
    cluster.start_node(0);
    cluster.wait_problem(1, "divergence", &["old copies", "acme"]);
    // The replicas have time to fall asleep several times.
    for _ in 0..16 {
        let output = run(&["status", "-stop=node1", "-host", cluster.address(1)]);
        let output = printed(&output).unwrap_or_else(|output| output);
        assert_contains(&output, "divergence on node");
        assert!(!output.contains("stopped or wiped"), "{output}");
        std::thread::sleep(Duration::from_millis(500));
    }
    recover(&mut cluster);
    expect_rows(&mut cluster, "acme", &Vec::from_iter(1..=9));
}

#[test]
fn node_with_the_newer_history_is_not_reaped() {
    let mut cluster = majority_on_old_snapshots(false);
    start_elsewhere(&mut cluster);
    cluster.start_node(0);
    cluster.wait_problem(1, "divergence", &["node1", "old copies"]);
    for node in [1, 2] {
        restart_with(&mut cluster, node, "-raft-reap-node-timeout", Some("3s"));
    }
    write_elsewhere(&mut cluster, "default");
    // The leader would reap the node within four seconds.
    std::thread::sleep(Duration::from_secs(5));
    let nodes = cluster.client().json(cluster.address(1), "/nodes").unwrap();
    assert_eq!(nodes["node1"]["voter"], true, "{nodes}");
}

/// The old replicas elect a leader in a term that the lost history has used too.
#[test]
fn repeated_term_never_overwrites_a_late_node() {
    let mut cluster = majority_on_old_snapshots(true);
    start_elsewhere(&mut cluster);
    cluster.start_node(0);
    cluster.wait_problem(1, "divergence", &["node1", "old copies", "acme"]);
    exchange_volumes(&mut cluster);
    start(&mut cluster);
    for name in BOTH {
        expect_rows(&mut cluster, name, &[1, 2]);
    }
    command(&cluster, &["status", "-wait-seconds=60"]);
}

#[test]
fn histories_that_differ_only_in_their_leaders_are_reported() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    insert(&mut cluster, "default", 1);
    cluster.wait_converged();
    kill_all(&mut cluster);
    for dir in [1, 2].map(|node| cluster.data_dir(node)) {
        copy(dir, &dir.with_extension("old"));
    }
    start(&mut cluster);
    for node in [1, 0] {
        make_leader(&mut cluster, node);
    }
    cluster.wait_converged();
    cluster.stop(0);
    exchange_volumes(&mut cluster);
    [1, 2].into_iter().for_each(|node| cluster.start_node(node));
    cluster.wait_ready(1);
    cluster.start_node(0);
    cluster.wait_problem(1, "divergence", &["node1", "old copies"]);
}

/// The old replicas elect the preferred node in the same term as the lost history did.
#[test]
fn repeated_term_never_overwrites_a_node_that_was_cut_off() {
    let mut cluster =
        ProcessCluster::start(3, &Formation::Expect, &["-database-sleep-after", "300ms"]);
    restart_with(&mut cluster, 1, "-leader-priority", Some("9"));
    create(cluster.address(0), "acme");
    let acme = record(cluster.address(0), "acme");
    let group = format!("databases/{}", acme["group_id"].as_str().unwrap());
    let dirs = [1, 2].map(|node| cluster.data_dir(node));
    let dirs = dirs.map(|dir| (dir.join(&group), dir.with_extension("old")));
    for row in [1, 2] {
        insert(&mut cluster, "acme", row);
        wait_asleep(&mut cluster, &acme);
        wait_settled(&mut cluster);
        for (dir, snapshot) in dirs.iter().filter(|_| row == 1) {
            copy(dir, snapshot);
        }
    }
    cluster.pause(0);
    for (node, (dir, snapshot)) in (1..).zip(&dirs) {
        cluster.kill(node);
        renameat_with(CWD, dir, CWD, snapshot, RenameFlags::EXCHANGE).unwrap();
        set_flag(&mut cluster, node, "-database-sleep-after", Some("1h"));
        cluster.start_node(node);
    }
    write_elsewhere(&mut cluster, "acme");
    cluster.resume(0);
    cluster.wait_problem(1, "divergence", &["node1", "old copies", "acme"]);
}

//! Starts that must not serve: lost nodes that return, and volumes that are all old.

use std::fs;
use std::time::Duration;

use serde_json::json;
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{at, create, record, wait_asleep, wait_settled};
use wal_tests::process::run;
use wal_tests::third_party::copy;
use wal_tests::webhook::{Mode, Receiver};

use super::databases::{create_archived, expect_rows, expect_rows_at, insert, wait_catalog};
use super::fixture::{self, Archive, assert_contains, kill_all, printed, rows_in, wipe_all};
use super::init::{assert_waiting, init, start_nodes};
use super::mistakes::command;
use super::recover::recover;
use crate::health::set_flag;

const BOTH: [&str; 2] = ["default", "acme"];

fn on(cluster: &ProcessCluster, node: usize, arguments: &[&str]) -> Result<String, String> {
    printed(&run(
        &[arguments, &["-host", cluster.address(node)]].concat()
    ))
}

/// Waits until the node answers, and asserts that it rejects a write for `reason`.
#[track_caller]
fn assert_rejects(cluster: &mut ProcessCluster, node: usize, name: &str, reason: &str) {
    let address = at(cluster.address(node), name);
    cluster.wait(reason, |_| {
        let client = Client::new(Duration::from_secs(5));
        let outcome = client.execute_sql(&address, "INSERT INTO t VALUES(666)");
        let text = format!("{outcome:?}");
        let is_written = matches!(outcome, Outcome::Completed(it) if it.error().is_none());
        assert!(!is_written, "{name} on node {node} has accepted a write");
        text.contains(reason).then_some(()).ok_or(text)
    });
}

/// Three nodes with row 1 in both databases. The first has recovered alone, and has row 2 too.
fn recovered_without_two() -> ProcessCluster {
    let mut cluster = ProcessCluster::start(3, &Formation::Init, &[]);
    create(cluster.address(0), "acme");
    BOTH.into_iter().for_each(|it| insert(&mut cluster, it, 1));
    wait_settled(&mut cluster);
    command(&cluster, &["status", "-wait"]);
    (1..3).for_each(|node| cluster.kill(node));
    recover(&cluster, &["-yes", "-lost=node2,node3"]).unwrap();
    let status = on(&cluster, 0, &["status", "-strict"]).unwrap_err();
    assert_contains(&status, "Redundant: no");
    BOTH.into_iter().for_each(|it| insert(&mut cluster, it, 2));
    cluster
}

#[track_caller]
fn assert_stopped(cluster: &mut ProcessCluster) {
    for node in 1..3 {
        for name in BOTH {
            assert_rejects(cluster, node, name, "a recovery has replaced");
        }
        let ready = cluster.client().get(cluster.address(node), "/readyz");
        assert_eq!(ready.unwrap().status, 503);
    }
}

#[test]
fn lost_nodes_that_return_stop_for_good_and_keep_their_data() {
    let mut cluster = recovered_without_two();
    start_nodes(&mut cluster);
    assert_stopped(&mut cluster);
    let status = on(&cluster, 1, &["status"]).unwrap_err();
    assert_contains(&status, "To join that cluster");
    assert_contains(&status, "`wallaby recover --resume --host ");
    assert!(!status.contains("--lost"), "{status}");

    // Neither node needs to meet the successor again.
    kill_all(&mut cluster);
    (1..3).for_each(|node| cluster.start_node(node));
    assert_stopped(&mut cluster);
    for name in BOTH {
        let file = cluster.data_dir(1).with_file_name(name);
        on(
            &cluster,
            1,
            &["backup", "-database", name, file.to_str().unwrap()],
        )
        .unwrap();
        assert_eq!(rows_in(&file, "t"), [1]);
    }

    kill_all(&mut cluster);
    for node in 1..3 {
        let dir = cluster.data_dir(node);
        let aside = dir.with_extension("aside");
        fs::rename(dir, &aside).unwrap();
        fs::create_dir(dir).unwrap();
        fs::rename(aside.join("databases"), dir.join("databases")).unwrap();
    }
    start_nodes(&mut cluster);
    cluster.wait_all_ready();
    command(&cluster, &["status", "-strict", "-wait-seconds=60"]);
    // The command can be repeated, although nodes with these names have joined.
    let output = recover(&cluster, &["-yes", "-lost=node2,node3"]).unwrap();
    assert_contains(&output, "Nothing was changed");
    for name in BOTH {
        let address = at(cluster.address(2), name);
        expect_rows_at(&mut cluster, &address, &[1, 2]);
    }
}

#[test]
fn mistaken_recovery_stops_a_running_cluster_until_it_is_resumed() {
    let mut cluster = recovered_without_two();
    cluster.kill(0);
    (1..3).for_each(|node| cluster.start_node(node));
    (1..3).for_each(|node| cluster.wait_ready(node));
    cluster.start_node(0);
    (1..3).for_each(|node| cluster.wait_log(node, "a recovery has replaced"));
    assert_stopped(&mut cluster);

    assert_contains(
        &on(&cluster, 1, &["recover", "-resume"]).unwrap_err(),
        "--yes",
    );
    let resume = ["recover", "-resume", "-yes"];
    assert_contains(&on(&cluster, 1, &resume).unwrap_err(), "still runs");
    cluster.kill(0);
    let output = on(&cluster, 1, &resume).unwrap();
    cluster.start_node(0);
    assert_contains(&output, "No response: node node1.");
    cluster.kill(2);
    cluster.start_node(2);
    (1..3).for_each(|node| cluster.wait_ready(node));
    cluster.wait_problem(0, "split_brain", &["was recovered from"]);

    cluster.kill(0);
    fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    cluster.start_node(0);
    cluster.wait_all_ready();
    for name in BOTH {
        insert(&mut cluster, name, 3);
        expect_rows(&mut cluster, name, &[1, 3]);
    }
}

#[test]
fn interrupted_resumption_is_completed_by_repeating_it() {
    let mut cluster = recovered_without_two();
    (1..3).for_each(|node| cluster.start_node(node));
    assert_stopped(&mut cluster);
    cluster.kill(0);
    // Each node saves the resumption in one step, so it dies either before or after that.
    let resume = ["recover", "-resume", "-yes"];
    cluster.kill(2);
    assert_contains(&on(&cluster, 1, &resume).unwrap(), "Resumed: node node2.");
    cluster.kill(1);
    (1..3).for_each(|node| cluster.start_node(node));
    assert_rejects(&mut cluster, 2, "default", "a recovery has replaced");
    on(&cluster, 2, &resume).unwrap();
    (1..3).for_each(|node| cluster.wait_ready(node));
    for name in BOTH {
        let address = at(cluster.address(2), name);
        expect_rows_at(&mut cluster, &address, &[1]);
    }
}

#[test]
fn clone_that_was_recovered_with_peers_json_stops_nothing() {
    let archive = Archive::new();
    let mut production = archive.start(1, &[]);
    archive.extend(&mut production, 1);
    create_archived(&archive, &mut production, "acme", 1);
    kill_all(&mut production);
    let mut clone = archive.clone_of(&production, &[]);
    fixture::write_peers_file(&clone);
    clone.start_node(0);
    for name in BOTH {
        insert(&mut clone, name, 100);
        archive.wait_rows(&mut clone, &["-database", name], &[1, 100]);
    }
    fixture::start(&mut production);
    for name in BOTH {
        insert(&mut production, name, 2);
        expect_rows(&mut production, name, &[1, 2]);
    }
}

/// Replaces all volumes with copies from before the rows 2 of `written`, and the database `late`.
fn revert_volumes(archive: &Archive, nodes: usize, written: &[&str]) -> ProcessCluster {
    let flags = ["-archive", &archive.url, "-database-sleep-after=1s"];
    let mut cluster = ProcessCluster::start(nodes, &Formation::Init, &flags);
    archive.extend(&mut cluster, 1);
    let acme = create_archived(archive, &mut cluster, "acme", 1);
    wait_asleep(&mut cluster, &acme);
    wait_settled(&mut cluster);
    kill_all(&mut cluster);
    let old = |node: usize| archive.path(&format!("volume{node}"));
    (0..nodes).for_each(|node| copy(cluster.data_dir(node), &old(node)));
    fixture::start(&mut cluster);
    for name in written {
        if *name == "late" {
            create_archived(archive, &mut cluster, name, 7);
            wait_catalog(archive, &mut cluster, &[], "marker");
        } else {
            insert(&mut cluster, name, 2);
            archive.wait_rows(&mut cluster, &["-database", name], &[1, 2]);
        }
    }
    wipe_all(&mut cluster);
    (0..nodes).for_each(|node| copy(&old(node), cluster.data_dir(node)));
    cluster
}

#[test]
fn old_volumes_hold_their_writes_until_they_continue_from_the_archive() {
    let archive = Archive::new();
    let mut cluster = revert_volumes(&archive, 3, &["default", "acme", "late"]);
    fixture::start(&mut cluster);
    assert_rejects(&mut cluster, 0, "default", "writes are held");
    let status = fixture::status(&cluster).unwrap_err();
    assert_contains(&status, "Available: no");
    assert!(!status.contains("another cluster's data"), "{status}");
    assert_eq!(archive.restore(&[]).unwrap().0, [1, 2]);

    // Nothing has woken the named database.
    recover(&cluster, &["-yes"]).unwrap();
    expect_rows(&mut cluster, "late", &[7]);
    for name in BOTH {
        insert(&mut cluster, name, 3);
        archive.wait_rows(&mut cluster, &["-database", name], &[1, 2, 3]);
    }
    command(&cluster, &["status", "-wait-seconds=60"]);
}

#[test]
fn old_catalog_and_sleeper_are_held_beside_a_current_default_database() {
    let archive = Archive::new();
    let mut cluster = revert_volumes(&archive, 1, &["acme", "late"]);
    fixture::start(&mut cluster);
    assert_rejects(&mut cluster, 0, "acme", "writes are held");
    cluster.wait_problem(0, "start", &["acme", "wallaby recover"]);
    archive.extend(&mut cluster, 2);
    recover(&cluster, &["-yes"]).unwrap();
    expect_rows(&mut cluster, "late", &[7]);
    insert(&mut cluster, "acme", 3);
    archive.wait_rows(&mut cluster, &["-database", "acme"], &[1, 2, 3]);
    command(&cluster, &["status", "-wait-seconds=60"]);
}

#[test]
fn volume_from_before_a_recovery_is_held_too() {
    let archive = Archive::new();
    let mut cluster = revert_volumes(&archive, 1, &BOTH);
    for row in [3, 4] {
        fixture::start(&mut cluster);
        for name in BOTH {
            assert_rejects(&mut cluster, 0, name, "writes are held");
        }
        recover(&cluster, &["-yes"]).unwrap();
        for name in BOTH {
            insert(&mut cluster, name, row);
            archive.wait_rows(&mut cluster, &["-database", name], &Vec::from_iter(1..=row));
        }
        let status = command(&cluster, &["status", "-wait-seconds=60"]);
        assert!(!status.contains("finalize"), "{status}");
        wipe_all(&mut cluster);
        copy(&archive.path("volume0"), cluster.data_dir(0));
    }
}

#[test]
fn operator_can_reject_the_newer_commits() {
    let archive = Archive::new();
    let mut cluster = revert_volumes(&archive, 1, &BOTH);
    fixture::start(&mut cluster);
    cluster.wait_problem(0, "start", &["wallaby archive select --timeline 2"]);
    // An outage does not end the hold.
    archive.toggle_outage();
    cluster.wait_problem(0, "archive", &["fails"]);
    std::thread::sleep(Duration::from_secs(1));
    assert_rejects(&mut cluster, 0, "default", "writes are held");
    archive.toggle_outage();
    command(&cluster, &["archive", "select", "-timeline=2"]);
    for name in BOTH {
        insert(&mut cluster, name, 3);
        archive.wait_rows(&mut cluster, &["-database", name], &[1, 3]);
    }
}

#[test]
fn outage_of_the_store_stops_no_write_and_both_histories_are_named() {
    let archive = Archive::new();
    let mut cluster = revert_volumes(&archive, 1, &["acme"]);
    archive.toggle_outage_of_databases();
    fixture::start(&mut cluster);
    insert(&mut cluster, "acme", 3);
    let acme = record(cluster.address(0), "acme");
    archive.toggle_outage_of_databases();
    let both = [
        "restore --timeline 1 --database acme",
        "select --timeline 2",
    ];
    cluster.wait_problem(0, "archive_timeline", &both);
    kill_all(&mut cluster);
    fixture::start(&mut cluster);
    insert(&mut cluster, "acme", 4);
    assert_eq!(
        record(cluster.address(0), "acme")["group_id"],
        acme["group_id"]
    );
}

#[test]
fn named_databases_alone_make_an_archive_used() {
    let archive = Archive::new();
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-archive", &archive.url]);
    create_archived(&archive, &mut cluster, "acme", 1);
    wipe_all(&mut cluster);
    for folder in ["wallaby", "ltx", "timelines"] {
        fs::remove_dir_all(archive.path("archive").join(folder)).unwrap();
    }
    let seed = archive.path("seed.sql");
    fs::write(&seed, "CREATE TABLE seed(v);").unwrap();
    set_flag(&mut cluster, 0, "-auto-restore", seed.to_str());
    cluster.start_node(0);
    cluster.wait_log(0, "has data");
    assert_waiting(&mut cluster);
}

#[test]
fn webhook_gets_a_reset_when_its_indexes_start_again() {
    let (archive, receiver) = (Archive::new(), Receiver::start(Mode::Up, None));
    let webhook = format!("-cdc-config=http://{}/", receiver.address());
    let flags = ["-archive", &archive.url, &webhook];
    let mut cluster = ProcessCluster::start(1, &Formation::Init, &flags);
    archive.extend(&mut cluster, 1);
    let received = || {
        let requests = receiver.requests().into_iter();
        let messages = requests.flat_map(|(_, it)| it["payload"].as_array().unwrap().clone());
        let summary = messages.map(|it| json!([it["reset"], it["events"][0]["new_row_id"]]));
        let mut summary = Vec::from_iter(summary);
        summary.dedup();
        summary
    };
    let wait_row = |cluster: &mut ProcessCluster, row: i64| {
        cluster.wait("the row", |_| {
            let has_row = received().contains(&json!([null, row]));
            has_row.then_some(()).ok_or_else(String::new)
        });
    };
    wait_row(&mut cluster, 1);
    wipe_all(&mut cluster);
    start_nodes(&mut cluster);
    init(&cluster, &["-recover", "-yes"]).unwrap();
    for row in 2..=3 {
        fixture::insert(&mut cluster, row);
        wait_row(&mut cluster, row);
        cluster.stop(0);
        fixture::start(&mut cluster);
    }
    assert_eq!(
        json!(received()),
        json!([[null, 1], ["recovery", null], [null, 2], [null, 3]])
    );
}

//! Replicas that are missing or corrupt, and databases that have lost their quorum.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{api, at, client, delete, record, replica_dir, token};
use wal_tests::databases::{wait_asleep, wait_settled};
use wal_tests::faulty_cluster::control;
use wal_tests::hrana::{Error, Stream};
use wal_tests::process;

use super::tenants::{add, assert_rows, catalog_dir, insert, restart, start};
use super::tenants::{wait_at_rest, wait_replicated, wait_rows, wait_stored};

/// Three nodes with sleeping databases.
fn asleep<const N: usize>(names: [&str; N]) -> (ProcessCluster, [Value; N]) {
    let mut cluster = start(3);
    let records = names.map(|name| add(&cluster, name));
    wait_replicated(&mut cluster, &names);
    for record in &records {
        wait_asleep(&mut cluster, record);
    }
    (cluster, records)
}

#[track_caller]
fn assert_unavailable(cluster: &ProcessCluster, node: usize, name: &str) {
    let (client, address) = (Client::new(Duration::from_secs(3)), cluster.address(node));
    let rows = client.query(&at(address, name), "linearizable", "SELECT * FROM t");
    assert!(rows.is_err(), "{name} serves without a quorum: {rows:?}");
}

fn try_recover(cluster: &ProcessCluster, arguments: &[&str]) -> Result<String, String> {
    let output =
        process::run(&[&["recover", "-yes", "-host", cluster.address(0)], arguments].concat());
    let printed = format!("{output:?}");
    if output.status.success() {
        Ok(printed)
    } else {
        Err(printed)
    }
}

#[track_caller]
fn recover(cluster: &mut ProcessCluster, name: &str) {
    cluster.wait("the recovery", |cluster| try_recover(cluster, &[name]));
}

#[test]
fn damaged_replicas_are_repaired_while_the_others_serve() {
    let names = ["missing", "pages", "identity", "sound"];
    let (mut cluster, records) = asleep(names);
    let dirs = records.each_ref().map(|it| replica_dir(&cluster, 1, it));
    fs::remove_dir_all(&dirs[0]).unwrap();
    fs::write(dirs[1].join("db.sqlite"), [0xa5; 5000]).unwrap();
    fs::write(dirs[2].join("identity"), "garbage").unwrap();
    for name in names {
        insert(&cluster, 0, name, "later");
        wait_rows(&mut cluster, 1, name, &[name, "later"]);
    }
    for record in &records {
        wait_stored(&mut cluster, 1, record, "later");
    }
    wait_settled(&mut cluster);
    // The new replicas vote.
    cluster.kill(0);
    for name in names {
        wait_rows(&mut cluster, 1, name, &[name, "later"]);
    }
    cluster.assert_healthy_logs();
}

#[test]
fn open_replica_with_deleted_files_is_replaced() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &["-database-sleep-after=1h"]);
    let names = ["directory", "log", "pages"];
    let records = names.map(|name| add(&cluster, name));
    wait_replicated(&mut cluster, &names);
    let [all, log, pages] = records.each_ref().map(|it| replica_dir(&cluster, 1, it));
    let paths = [all, log.join("log"), pages.join("db.sqlite")];
    for (name, path) in names.iter().zip(&paths) {
        wait_rows(&mut cluster, 1, name, &[name]);
        cluster.while_paused(1, |_| {
            fs::remove_file(path)
                .or_else(|_| fs::remove_dir_all(path))
                .unwrap();
        });
    }
    cluster.wait("the report", |cluster| {
        let health = client()
            .json(cluster.address(0), "/status?key=health")?
            .to_string();
        health.contains("were deleted").then_some(()).ok_or(health)
    });
    cluster.wait("new files", |_| {
        paths
            .iter()
            .all(|it| it.exists())
            .then_some(())
            .ok_or_else(String::new)
    });
    wait_settled(&mut cluster);
    cluster.kill(0);
    for name in names {
        wait_rows(&mut cluster, 1, name, &[name]);
    }
}

#[test]
fn database_that_is_deleted_on_every_node_leaves_copies() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &["-database-sleep-after=1h"]);
    let record = add(&cluster, "acme");
    wait_replicated(&mut cluster, &["acme"]);
    (0..3).for_each(|node| wait_rows(&mut cluster, node, "acme", &["acme"]));
    let dirs = [0, 1, 2].map(|node| replica_dir(&cluster, node, &record));
    for (node, dir) in dirs.iter().enumerate() {
        cluster.while_paused(node, |_| fs::remove_dir_all(dir).unwrap());
    }
    let list = |dir: PathBuf| dir.read_dir().into_iter().flatten().flatten();
    for dir in dirs {
        let value: String = cluster.wait("a copy", |_| {
            // The first replica to close may be replaced before the others notice their loss.
            let replaced = list(dir.with_file_name("trash")).map(|it| it.path());
            let entries = replaced.chain([dir.clone()]).flat_map(list);
            let mut files = entries.map(|it| it.path().join("db.sqlite"));
            let copy = files.find(|it| it.exists()).ok_or("none")?;
            rusqlite::Connection::open(copy)
                .and_then(|copy| copy.query_row("SELECT v FROM t", [], |row| row.get(0)))
                .map_err(|error| error.to_string())
        });
        assert_eq!(value, "acme");
    }
}

#[test]
fn database_with_only_corrupt_replicas_is_never_available() {
    let (mut cluster, [record]) = asleep(["acme"]);
    for node in 0..3 {
        cluster.kill(node);
        let dir = replica_dir(&cluster, node, &record);
        fs::remove_dir_all(&dir).unwrap();
        fs::create_dir(dir).unwrap();
    }
    restart(&mut cluster, &[0, 1, 2]);
    cluster.wait("the status to advise a recovery", |cluster| {
        let output = process::run(&["status", "-host", cluster.address(0)]);
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(!text.contains("Available: yes"), "{text}");
        let is_lost = text.contains("acme") && text.contains("wallaby recover");
        is_lost.then_some(()).ok_or(text)
    });
    cluster.wait("the recovery to mention rescued copies", |cluster| {
        let body = try_recover(cluster, &["acme"]).unwrap_err();
        body.contains("rescued").then_some(()).ok_or(body)
    });
}

#[test]
fn replica_that_fails_while_it_closes_is_not_healthy() {
    let (mut cluster, [record]) = asleep(["acme"]);
    // The database sleeps before it is due for a checkpoint, so only its close writes this file.
    let obstacle = replica_dir(&cluster, 1, &record).join("checkpoint.tmp");
    insert(&cluster, 1, "acme", "later");
    cluster.wait("the obstacle", |_| {
        fs::create_dir(&obstacle).map_err(|error| error.to_string())
    });
    insert(&cluster, 0, "acme", "latest");
    wait_asleep(&mut cluster, &record);
    cluster.wait_problem(0, "service", &["acme", "node2"]);
    fs::remove_dir(obstacle).unwrap();
    wait_rows(&mut cluster, 1, "acme", &["acme", "later", "latest"]);
    wait_at_rest(&mut cluster, &[record]);
}

#[test]
fn missing_replica_does_not_vote() {
    let (mut cluster, [record]) = asleep(["acme"]);
    cluster.kill(2);
    insert(&cluster, 0, "acme", "acknowledged");
    (0..2).for_each(|node| cluster.kill(node));
    fs::remove_dir_all(replica_dir(&cluster, 1, &record)).unwrap();
    // Only the first node has the write, so the other two must not form a quorum.
    restart(&mut cluster, &[1, 2]);
    for node in [2, 1] {
        assert_unavailable(&cluster, node, "acme");
    }
    restart(&mut cluster, &[0]);
    wait_rows(&mut cluster, 2, "acme", &["acme", "acknowledged"]);
    wait_stored(&mut cluster, 1, &record, "acknowledged");
}

#[test]
fn lost_quorum_is_reported_and_recovered_on_command() {
    let (mut cluster, [lost, _]) = asleep(["lost", "sound"]);
    let address = cluster.address(0).to_owned();
    let token = token(&address, "lost");
    let needless = try_recover(&cluster, &["-from=survivor", "sound"]).unwrap();
    assert!(needless.contains("Nothing was changed"), "{needless}");
    for node in 0..2 {
        fs::remove_dir_all(replica_dir(&cluster, node, &lost)).unwrap();
    }
    assert_unavailable(&cluster, 2, "lost");
    insert(&cluster, 0, "sound", "unaffected");
    cluster.wait_problem(0, "available", &[r#"["lost"]"#, "wallaby recover"]);
    let list = process::run(&["database", "list", "-host", &address]).stdout;
    let list = String::from_utf8(list).unwrap();
    let rows = list
        .lines()
        .map(|row| row.split_whitespace().nth(2).unwrap());
    assert_eq!(rows.collect::<Vec<_>>(), ["HEALTH", "unavailable", "ok"]);

    recover(&mut cluster, "lost");
    assert_eq!(record(&address, "lost")["DbId"], lost["DbId"]);
    let (mut stream, sql) = (
        Stream::new().with_token(&token),
        "INSERT INTO t VALUES('x')",
    );
    stream.execute(&at(&address, "lost"), sql).unwrap();
    wait_replicated(&mut cluster, &["lost"]);
    (0..3).for_each(|node| assert_rows(&cluster, node, "lost", &["lost", "x"]));
    cluster.assert_healthy_logs();
}

#[test]
fn outage_is_one_problem_for_all_databases() {
    let (mut cluster, _) = asleep(["a", "b", "c", "d"]);
    (1..3).for_each(|node| cluster.kill(node));
    cluster.wait("one problem", |cluster| {
        let status = cluster.client().json(cluster.address(0), "/status")?;
        let problems = status["health"]["problems"].as_array().into_iter();
        let unavailable = problems.flatten().filter(|it| it["check"] == "available");
        let names = Value::from_iter(unavailable.map(|it| it["databases"].clone()));
        (names == json!([["_catalog", "a", "b", "c", "d"]]))
            .then_some(())
            .ok_or(names.to_string())
    });
}

#[test]
fn peers_file_recovers_the_catalog() {
    let (mut cluster, [old]) = asleep(["acme"]);
    (0..3).for_each(|node| cluster.kill(node));
    let peers = json!([{ "id": "node1", "address": cluster.flag(0, "-raft-addr") }]);
    let file = cluster.data_dir(0).join("raft/peers.json");
    fs::write(file, peers.to_string()).unwrap();
    restart(&mut cluster, &[0]);
    cluster.wait("the catalog", |cluster| {
        let response = api(cluster.address(0), "GET", "", &Value::Null);
        (response.status == 200).then_some(()).ok_or(response.body)
    });
    assert_eq!(record(cluster.address(0), "acme")["DbId"], old["DbId"]);
    add(&cluster, "fresh");

    // Its survivor may lack writes, so a named database waits for the operator.
    assert_unavailable(&cluster, 0, "acme");
    recover(&mut cluster, "acme");
    insert(&cluster, 0, "acme", "recovered");
    assert_rows(&cluster, 0, "acme", &["acme", "recovered"]);
    cluster.assert_healthy_logs();
}

#[test]
fn catalog_without_a_quorum_is_recovered_on_command() {
    let (mut cluster, records) = asleep(["acme", "deleted"]);
    let address = cluster.address(0).to_owned();
    let revoked = token(&address, "acme");
    let _ = api(&address, "POST", "/acme/auth/rotate", &json!({})).expect_json();
    let valid = token(&address, "acme");
    // The last change goes through the survivor, which therefore has all of them.
    delete(cluster.address(2), "deleted");
    let needless = try_recover(&cluster, &["_catalog"]).unwrap();
    assert!(needless.contains("Nothing was changed"), "{needless}");

    (0..3).for_each(|node| cluster.kill(node));
    for node in 0..2 {
        fs::remove_dir_all(catalog_dir(&cluster, node, &records.each_ref())).unwrap();
    }
    restart(&mut cluster, &[0, 1, 2]);
    assert_eq!(api(&address, "GET", "", &Value::Null).status, 503);
    cluster.wait("the status to name the command", |_| {
        let status = format!("{:?}", process::run(&["status", "-host", &address]));
        let is_named = status.contains("_catalog") && status.contains("wallaby recover");
        is_named.then_some(()).ok_or(status)
    });

    // The cluster has no archive.
    try_recover(&cluster, &["-from=archive", "_catalog"]).unwrap_err();
    try_recover(&cluster, &["_catalog"]).unwrap();
    wait_settled(&mut cluster);
    for node in cluster.addresses() {
        let write = |token| {
            let mut stream = Stream::new().with_token(token);
            stream.execute(&at(&node, "acme"), "INSERT INTO t VALUES('x')")
        };
        write(&valid).unwrap();
        let error = write(&revoked).unwrap_err();
        assert!(
            matches!(error, Error::Status { status: 401, .. }),
            "{error:?}"
        );
        assert_eq!(api(&node, "GET", "/deleted", &Value::Null).status, 404);
    }
    add(&cluster, "fresh");
    // The new catalog does not depend on the survivor.
    cluster.kill(2);
    cluster.wait("the catalog", |_| {
        let response = api(&address, "GET", "", &Value::Null);
        (response.status == 200).then_some(()).ok_or(response.body)
    });
    let _ = api(&address, "POST", "/deleted/undelete", &json!({})).expect_json();
    wait_rows(&mut cluster, 1, "acme", &["acme", "x", "x", "x"]);
    for name in ["deleted", "fresh"] {
        wait_rows(&mut cluster, 1, name, &[name]);
    }
    cluster.assert_healthy_logs();
}

#[test]
fn failure_on_a_thread_is_logged_with_the_name_of_its_database() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    cluster.use_binary(env!("CARGO_BIN_EXE_node_with_faults").as_ref());
    restart(&mut cluster, &[0]);
    add(&cluster, "acme");
    control(&cluster, 0, "panic published a commit").unwrap();
    let _ = client().execute_sql(&at(cluster.address(0), "acme"), "INSERT INTO t VALUES('x')");
    let message = "the database has failed";
    cluster.wait_log(0, message);
    let log = cluster.log_text(0);
    let line = log.lines().find(|it| it.contains(message)).unwrap();
    assert!(line.contains("name=acme"), "{line}");
    wait_rows(&mut cluster, 0, "acme", &["acme", "x"]);
}

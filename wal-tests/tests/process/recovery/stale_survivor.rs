//! The first node stops, the others keep working, and then their data is lost.

use std::fs;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{
    self, OPEN_USERS, api, at, create, delete, execute, record, replica_dir, token,
};
use wal_tests::process::run;
use wal_tests::third_party::copy;

use super::databases::{
    create_archived, directory, expect_rows, expect_rows_at, insert, wait_catalog,
};
use super::fixture::{self, Archive, assert_contains, printed};
use super::init::{init, waiting};

fn recover(cluster: &ProcessCluster, arguments: &[&str]) -> Result<String, String> {
    let command = ["recover", "-yes", "-host", cluster.address(0)];
    printed(&run(&[&command, arguments].concat()))
}

/// Waits until the first node's own replica has this many rows.
fn wait_local(cluster: &mut ProcessCluster, name: &str, count: usize) {
    let address = at(cluster.address(0), name);
    cluster.wait("the survivor to have the rows", |cluster| {
        let rows = cluster
            .client()
            .query(&address, "none", "SELECT v FROM t")?;
        (rows.len() == count).then_some(()).ok_or_else(String::new)
    });
}

fn restart_alone(cluster: &mut ProcessCluster) {
    fixture::kill_all(cluster);
    fixture::write_peers_file(cluster);
    cluster.start_node(0);
    cluster.wait_ready(0);
}

fn remove_catalog(cluster: &ProcessCluster, node: usize) {
    let entries = cluster.data_dir(node).join("databases").read_dir().unwrap();
    let mut dirs = entries.map(|entry| entry.unwrap().path());
    let catalog = dirs.find(|dir| dir.join("identity").exists() && !dir.join("record").exists());
    fs::remove_dir_all(catalog.unwrap()).unwrap();
}

/// The tokens that [`work_without_first_node`] has issued.
struct Tokens {
    revoked: String,
    valid: String,
    of_late: String,
}

/// While the first node is down, `acme` gets a row and new tokens, `gone` is deleted, `brief` is
/// created and deleted, and `late` is created.
fn work_without_first_node(cluster: &mut ProcessCluster, archive: Option<&Archive>) -> Tokens {
    let wait_archived = |cluster: &mut ProcessCluster, name, rows: &[i64]| {
        if let Some(archive) = archive {
            archive.wait_rows(cluster, &["-database", name], rows);
        }
    };
    for name in ["acme", "gone"] {
        create(cluster.address(0), name);
        insert(cluster, name, 1);
        wait_archived(cluster, name, &[1]);
        databases::wait_settled(cluster);
        wait_local(cluster, name, 1);
    }
    let revoked = token(cluster.address(0), "acme");
    cluster.stop(0);
    let address = cluster.address(1).to_owned();
    execute(&address, "acme", "INSERT INTO t VALUES(2)");
    for name in ["brief", "late"] {
        create(&address, name);
        execute(&address, name, "CREATE TABLE t AS SELECT 7 AS v");
        wait_archived(cluster, name, &[7]);
    }
    wait_archived(cluster, "acme", &[1, 2]);
    delete(&address, "brief");
    delete(&address, "gone");
    let _ = api(&address, "POST", "/acme/auth/rotate", &json!({})).expect_json();
    Tokens {
        revoked,
        valid: token(&address, "acme"),
        of_late: token(&address, "late"),
    }
}

fn names(cluster: &ProcessCluster) -> Vec<Value> {
    let listed = api(cluster.address(0), "GET", "", &Value::Null).expect_json();
    let databases = listed["databases"].as_array().unwrap().iter();
    databases.map(|database| database["Name"].clone()).collect()
}

#[track_caller]
fn assert_work_is_kept(cluster: &mut ProcessCluster, tokens: &Tokens, is_late_adopted: bool) {
    assert_eq!(names(cluster), ["acme", "late"]);
    let node = cluster.address(0).to_owned();
    let address = |token: &str, name| format!("token:{token}@{}", at(&node, name));
    expect_rows_at(cluster, &address(&tokens.valid, "acme"), &[1, 2]);
    expect_rows(cluster, "late", &[7]);
    let status = |token, name| {
        let response = databases::client().get(&address(token, name), "/db/query?q=SELECT+1");
        response.unwrap().status
    };
    assert_eq!(status(&tokens.revoked, "acme"), 401);
    assert_eq!(
        status(&tokens.of_late, "late"),
        if is_late_adopted { 401 } else { 200 }
    );
}

#[test]
fn newer_archive_prevails_once_it_can_be_read() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &[OPEN_USERS]);
    let tokens = work_without_first_node(&mut cluster, Some(&archive));
    archive.toggle_outage_of_databases();
    restart_alone(&mut cluster);
    fixture::insert(&mut cluster, 1);
    let error = recover(&cluster, &[]).unwrap_err();
    for part in ["node node1", "cannot be read", "--from survivor"] {
        assert_contains(&error, part);
    }

    archive.toggle_outage_of_databases();
    cluster.wait("the catalog to return by itself", |cluster| {
        let response = api(cluster.address(0), "GET", "", &Value::Null);
        (response.status == 200).then_some(()).ok_or(response.body)
    });
    let output = recover(&cluster, &[]).unwrap();
    let is_archived = |line: &&str| line.starts_with("acme") && line.contains("archive");
    assert_contains(
        output.lines().find(is_archived).unwrap(),
        "continue from here",
    );
    assert_work_is_kept(&mut cluster, &tokens, false);
    assert_contains(&recover(&cluster, &[]).unwrap(), "Nothing was changed");
    fixture::wait_healthy(&mut cluster);
}

#[test]
fn stale_catalog_is_completed_when_the_store_returns() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &[OPEN_USERS]);
    let tokens = work_without_first_node(&mut cluster, Some(&archive));
    archive.toggle_outage_of_databases();
    restart_alone(&mut cluster);
    recover(&cluster, &["_catalog", "-from", "survivor"]).unwrap();
    assert_contains(
        &recover(&cluster, &[]).unwrap_err(),
        "may lack changes that only the archive has",
    );
    assert_contains(&recover(&cluster, &["acme"]).unwrap_err(), "cannot be read");
    assert_contains(
        &fixture::status(&cluster).unwrap_err(),
        "may lack databases",
    );

    cluster.kill(0);
    archive.toggle_outage_of_databases();
    cluster.start_node(0);
    cluster.wait_log(0, "merged the archived catalog");
    cluster.wait_ready(0);
    recover(&cluster, &[]).unwrap();
    assert_work_is_kept(&mut cluster, &tokens, true);
    fixture::wait_healthy(&mut cluster);
}

#[test]
fn stale_catalog_repeats_a_rotation_of_the_signing_key() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &[OPEN_USERS]);
    create_archived(&archive, &mut cluster, "acme", 1);
    databases::wait_settled(&mut cluster);
    let old = token(cluster.address(0), "acme");
    cluster.stop(0);
    cluster.wait("the rotation", |it| {
        printed(&run(&["token", "rotate", "-yes", "-host", it.address(1)]))
    });
    let new = token(cluster.address(1), "acme");
    archive.toggle_outage_of_databases();
    restart_alone(&mut cluster);
    recover(&cluster, &["_catalog", "-from", "survivor"]).unwrap();
    archive.toggle_outage_of_databases();
    cluster.wait_log(0, "merged the archived catalog");
    recover(&cluster, &[]).unwrap();
    let statuses = [old, new].map(|it| super::mistakes::status_with(&mut cluster, &it));
    assert_eq!(statuses, [401, 200]);
}

fn wait_revocation_saved(cluster: &mut ProcessCluster) {
    let file = replica_dir(cluster, 1, &record(cluster.address(1), "acme")).join("record");
    cluster.wait("the revocation to be saved", |_| {
        let saved = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        (!saved.contains(r#""token_generation":0"#))
            .then_some(())
            .ok_or(saved)
    });
}

#[test]
fn replicas_complete_a_stale_catalog_without_an_archive() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[OPEN_USERS]);
    let tokens = work_without_first_node(&mut cluster, None);
    wait_revocation_saved(&mut cluster);
    fixture::kill_all(&mut cluster);
    (1..3).for_each(|node| remove_catalog(&cluster, node));
    fixture::start(&mut cluster);
    assert_contains(
        &recover(&cluster, &[]).unwrap(),
        "Check the list of databases",
    );
    assert_work_is_kept(&mut cluster, &tokens, true);
    databases::wait_settled(&mut cluster);
}

#[test]
fn member_that_missed_the_recovery_adds_its_revocations() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[OPEN_USERS]);
    let tokens = work_without_first_node(&mut cluster, None);
    wait_revocation_saved(&mut cluster);
    fixture::kill_all(&mut cluster);
    fs::remove_dir_all(cluster.data_dir(2).join("databases")).unwrap();
    cluster.start_node(0);
    cluster.start_node(2);
    cluster.wait_ready(0);
    recover(&cluster, &["-lost=node2", "-from=survivor", "_catalog"]).unwrap();
    assert_eq!(names(&cluster), ["acme", "gone"]);

    cluster.start_node(1);
    let address = format!(
        "token:{}@{}",
        tokens.revoked,
        at(cluster.address(0), "acme")
    );
    cluster.wait("the deletion and the revocation", |cluster| {
        let response = databases::client().get(&address, "/db/query?q=SELECT+1");
        let is_revoked = response.is_ok_and(|response| response.status == 401);
        let is_done = is_revoked && names(cluster) == ["acme"];
        is_done.then_some(()).ok_or_else(String::new)
    });
}

#[test]
fn survivor_that_missed_the_first_database_gets_everything_back() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &[]);
    archive.extend(&mut cluster, 1);
    cluster.wait_converged();
    cluster.stop(0);
    let address = cluster.address(1).to_owned();
    let _ = databases::client()
        .execute_sql(&address, "INSERT INTO t VALUES(2)")
        .expect_success();
    create(&address, "late");
    execute(&address, "late", "CREATE TABLE t AS SELECT 7 AS v");
    archive.wait_rows(&mut cluster, &["-database", "late"], &[7]);
    archive.wait_rows(&mut cluster, &[], &[1, 2]);
    restart_alone(&mut cluster);

    fixture::wait_problem(
        &mut cluster,
        "archive_timeline",
        "lack the commits of timeline 1",
    );
    cluster.wait_problem(0, "archive_timeline", &["--timeline 1 --database default`"]);
    archive
        .run(&[
            "restore",
            "-yes",
            "-timeline=1",
            "-database=default",
            "-host",
            cluster.address(0),
        ])
        .unwrap();
    archive.run(&["archive", "select", "-timeline=2"]).unwrap();
    cluster.wait("the database", |cluster| {
        let response = api(cluster.address(0), "GET", "/late", &Value::Null);
        (response.status == 200).then_some(()).ok_or(response.body)
    });
    expect_rows(&mut cluster, "late", &[7]);
    assert_eq!(fixture::rows(&mut cluster), [1, 2]);
    fixture::wait_healthy(&mut cluster);
}

#[test]
fn newer_survivor_prevails_and_diverging_copies_need_a_choice() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &[]);
    create_archived(&archive, &mut cluster, "ahead", 1);
    let split = create_archived(&archive, &mut cluster, "split", 1);
    wait_catalog(&archive, &mut cluster, &[], "marker");
    databases::wait_settled(&mut cluster);
    fixture::kill_all(&mut cluster);
    let saved = |node: usize| archive.path(&node.to_string());
    (0..3).for_each(|node| copy(&replica_dir(&cluster, node, &split), &saved(node)));
    fixture::start(&mut cluster);
    insert(&mut cluster, "split", 2);
    archive.wait_rows(&mut cluster, &["-database", "split"], &[1, 2]);

    // The replicas are rolled back, and get other writes that the archive never sees.
    fixture::kill_all(&mut cluster);
    for node in 0..3 {
        fs::remove_dir_all(replica_dir(&cluster, node, &split)).unwrap();
        copy(&saved(node), &replica_dir(&cluster, node, &split));
    }
    archive.toggle_outage_of_databases();
    fixture::start(&mut cluster);
    for name in ["ahead", "split"] {
        insert(&mut cluster, name, 3);
        insert(&mut cluster, name, 4);
        wait_local(&mut cluster, name, 3);
    }
    fixture::kill_all(&mut cluster);
    archive.toggle_outage_of_databases();
    restart_alone(&mut cluster);

    let error = recover(&cluster, &[]).unwrap_err();
    assert_contains(&error, "not recovered: split;");
    assert_contains(&error, "choose one with --from");
    expect_rows(&mut cluster, "ahead", &[1, 3, 4]);
    assert_eq!(
        record(cluster.address(0), "split")["group_id"],
        split["group_id"]
    );
    assert!(
        !directory(&archive, &split)
            .join("timelines/2.history")
            .exists()
    );
    assert_contains(
        &recover(&cluster, &["split", "-from", "archive"]).unwrap(),
        "LOSE the commits",
    );
    expect_rows(&mut cluster, "split", &[1, 2]);
}

/// Purges a database, and waits until the catalog has forgotten it.
fn purge(cluster: &mut ProcessCluster, name: &str) {
    let path = format!("/{name}?purge");
    let _ = api(cluster.address(0), "DELETE", &path, &Value::Null).expect_json();
    cluster.wait_log(0, "purged a database");
}

#[test]
fn returning_replica_is_adopted_unless_it_was_purged() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let saved = wal_tests::scratch::on_disk();
    let create_and_save = |cluster: &mut ProcessCluster, name| {
        create(cluster.address(0), name);
        insert(cluster, name, 1);
        let dir = replica_dir(cluster, 0, &record(cluster.address(0), name));
        cluster.wait("the record", |_| {
            fs::metadata(dir.join("record")).map_err(|error| error.to_string())
        });
        cluster.stop(0);
        copy(&dir, &saved.path().join(name));
        dir
    };
    let missed = create_and_save(&mut cluster, "missed");
    fs::remove_dir_all(&missed).unwrap();
    remove_catalog(&cluster, 0);
    fixture::start(&mut cluster);
    recover(&cluster, &["-from", "survivor"]).unwrap();
    let purged = create_and_save(&mut cluster, "purged");
    fixture::start(&mut cluster);
    purge(&mut cluster, "purged");

    copy(&saved.path().join("missed"), &missed);
    copy(&saved.path().join("purged"), &purged);
    recover(&cluster, &[]).unwrap();
    assert_eq!(names(&cluster), ["missed"]);
    expect_rows(&mut cluster, "missed", &[1]);
}

#[test]
fn purged_database_does_not_return_from_the_archive_of_the_original() {
    let (original, own) = (Archive::new(), Archive::new());
    let mut cluster = original.start(1, &[]);
    create_archived(&original, &mut cluster, "acme", 1);
    cluster.stop(0);
    let mut cluster = waiting(1, &["-archive", &own.url]);
    init(&cluster, &["-copy", &original.url]).unwrap();
    own.wait_rows(&mut cluster, &["-database", "acme"], &[1]);
    purge(&mut cluster, "acme");
    cluster.stop(0);
    remove_catalog(&cluster, 0);
    fixture::start(&mut cluster);
    recover(&cluster, &[]).unwrap();
    assert_eq!(names(&cluster), [""; 0]);
}

#[test]
fn survivor_without_a_catalog_or_an_archive_is_told_the_way_out() {
    let mut cluster = ProcessCluster::start(2, &Formation::Expect, &[]);
    create(cluster.address(0), "acme");
    insert(&mut cluster, "acme", 1);
    let dir = replica_dir(&cluster, 0, &record(cluster.address(0), "acme"));
    cluster.wait("the record", |_| {
        fs::metadata(dir.join("record")).map_err(|error| error.to_string())
    });
    fixture::kill_all(&mut cluster);
    remove_catalog(&cluster, 0);
    restart_alone(&mut cluster);
    assert_contains(&recover(&cluster, &[]).unwrap_err(), "-from survivor");
    recover(&cluster, &["-from", "survivor"]).unwrap();
    expect_rows(&mut cluster, "acme", &[1]);
}

/// The survivor has five times as many databases as may be open, and all of them sleep.
#[test]
fn many_sleeping_databases_are_recovered_at_once() {
    let flags = ["-database-sleep-after=300ms", "-database-max-open=8"];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    let rows = Vec::from_iter((1..=40).map(|row| (format!("db{row}"), row)));
    for (name, row) in &rows {
        create(cluster.address(0), name);
        insert(&mut cluster, name, *row);
    }
    databases::wait_settled(&mut cluster);
    for (name, _) in &rows {
        let record = record(cluster.address(0), name);
        databases::wait_asleep(&mut cluster, &record);
    }
    [1, 2].into_iter().for_each(|node| cluster.kill(node));
    let plan = recover(&cluster, &["-lost=node2,node3"]).unwrap();
    // The default database and the catalog are in the plan too.
    assert_eq!(plan.matches("continue from here").count(), 42, "{plan}");
    for (name, row) in &rows {
        insert(&mut cluster, name, 100);
        expect_rows(&mut cluster, name, &[*row, 100]);
    }
}

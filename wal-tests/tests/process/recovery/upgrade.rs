//! Data directories and archives of earlier versions. `stored/README.md` describes the examples.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::mount::{self, Mount};
use wal_tests::process::{self, run};
use wal_tests::third_party::copy;
use wal_tests::{databases, marked, scratch};

use super::fixture::{
    Archive, assert_contains, insert, kill_all, printed, rows, start, wait_healthy, wait_problem,
};
use crate::disk_full::Disk;
use crate::security::raw;

#[test]
fn data_directories_of_0_3_0_open() {
    open_data_directories("0.3.0");
}

#[test]
fn archives_of_0_3_0_restore_and_continue() {
    continue_archives("0.3.0");
}

#[test]
fn data_directories_of_0_4_0_open() {
    open_data_directories("0.4.0");
}

#[test]
fn archives_of_0_4_0_restore_and_continue() {
    continue_archives("0.4.0");
}

#[test]
fn data_directories_of_0_5_0_open() {
    open_data_directories("0.5.0");
}

#[test]
fn archives_of_0_5_0_restore_and_continue() {
    continue_archives("0.5.0");
}

/// The new member replays the whole log, in which 0.2 has turned foreign keys on.
#[test]
fn directory_that_0_3_0_upgraded_opens_and_replicates() {
    let example = unpack("0.3.0-upgraded");
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &["-confirm-move"]);
    copy(&example.path().join("node"), cluster.data_dir(0));
    cluster.start_all(&Formation::Join);
    insert(&mut cluster, 6);
    check_data(&mut cluster, 6);
    let _ = cluster.wait_converged();
    for address in cluster.addresses() {
        let sql = "SELECT * FROM pragma_foreign_keys";
        assert_eq!(
            cluster.client().query(&address, "none", sql),
            Ok(vec![vec![json!(1)]])
        );
    }
}

#[test]
fn upgraded_cluster_keeps_its_version_until_it_is_finalized() {
    let example = unpack("0.3.0-upgraded");
    let flags = ["-confirm-move", "-log-segment=1048576", "-log-tail=0"];
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &flags);
    copy(&example.path().join("node"), cluster.data_dir(0));
    cluster.start_all(&Formation::Join);
    // Release 0.4.0 reads only version 2 of the identity file.
    let formats = |cluster: &ProcessCluster| {
        [0, 1, 2].map(|node| fs::read(cluster.data_dir(node).join("identity")).unwrap()[8])
    };
    let host = cluster.address(1).to_owned();
    let finalize = || printed(&run(&["members", "finalize", "-yes", "-host", &host]));
    let status = || printed(&run(&["status", "-wait-seconds=60", "-host", &host])).unwrap();
    assert_contains(&status(), "wallaby members finalize");

    assert!(cluster.stop(2).success());
    assert_contains(&finalize().unwrap_err(), "node3 does not respond");
    assert_eq!(formats(&cluster), [2; 3]);

    // The node returns with an empty disk, which is too small for two copies.
    databases::execute(&host, "default", "CREATE TABLE large(v)");
    for _ in 0..12 {
        databases::execute(
            &host,
            "default",
            "INSERT INTO large VALUES(zeroblob(4000000))",
        );
    }
    for address in &cluster.addresses()[..2] {
        cluster
            .client()
            .post(address, "/snapshot", "", b"")
            .unwrap();
    }
    let disk = Disk::mount(cluster.data_dir(2), 84 << 20);
    cluster.start_node(2);
    match disk {
        Some(_) => cluster.wait_log(2, "cannot catch up"),
        None => cluster.wait_ready(2),
    }
    assert_contains(&finalize().unwrap(), "The upgrade is finalized.");
    assert_eq!(formats(&cluster), [3; 3]);
    assert!(!status().contains("finalize"));
    insert(&mut cluster, 6);
    check_data(&mut cluster, 6);
}

#[test]
fn file_is_one_transaction_until_the_upgrade_is_finalized() {
    let example = unpack("0.3.0-upgraded");
    let flags = ["-confirm-move", "-max-transaction-bytes=1048576"];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    copy(&example.path().join("node"), cluster.data_dir(0));
    start(&mut cluster);
    let host = cluster.address(0);
    let load = |rows| {
        let file = marked::file(scratch::on_disk().path(), rows, rows);
        let response = cluster.client().post(host, "/db/load", "", &file).unwrap();
        let count = databases::query(host, "default", "SELECT count(*) FROM a");
        (response.body, count)
    };
    assert_eq!(load(100).1, json!([[100]]));
    let (error, count) = load(300);
    assert_contains(&error, "members finalize");
    assert_eq!(count, json!([[100]]));
    let holder = Mount::is_available().then(|| {
        let mut holder = Mount::prepare(&cluster.addresses(), &[], &["sleep", "600"]);
        holder.spawn();
        holder.wait_log("started the command");
        holder
    });
    printed(&run(&["members", "finalize", "-yes", "-host", host])).unwrap();
    // An application that runs through the finalization claims the database too.
    if let Some(mut holder) = holder {
        mount::wait("the claim", || {
            cluster.log_text(0).contains("recorded the file name")
        });
        holder.stop();
        let mut other = Mount::prepare(&cluster.addresses(), &[], &["true"]);
        let path = other.file("other").display().to_string();
        other
            .command_line
            .splice(6.., [path, "--".into(), "true".into()]);
        other.spawn();
        assert!(!other.wait_end().success());
        assert_contains(&other.log_text(), "another file name");
    }
    assert_eq!(load(300).1, json!([[300]]));
}

/// Version 0.3 converts the identity and the settings, and may have got to only one of them.
#[test]
fn directory_of_0_2_is_rejected_unchanged() {
    for unconverted in ["identity", "settings"] {
        let example = unpack("0.3.0-upgraded");
        let original = example.path().join("node");
        let file = original.join(unconverted);
        if unconverted == "identity" {
            let mut bytes = fs::read(&file).unwrap();
            bytes.truncate(bytes.len() - 4);
            bytes[8] = 1;
            bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
            fs::write(file, bytes).unwrap();
        } else {
            fs::remove_file(file).unwrap();
        }
        // With a peer to copy from, corruption would start a rebuild.
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-join", "127.0.0.1:1"]);
        copy(&original, cluster.data_dir(0));
        cluster.start_node(0);
        assert!(!cluster.wait_end(0).success());
        assert_contains(&cluster.log_text(0), OBSOLETE);
        assert_same_files(&original, cluster.data_dir(0));
    }
}

#[test]
fn archived_objects_of_0_2_are_rejected_unchanged() {
    let example = unpack("0.3.0-upgraded");
    let archive = Archive::new();
    copy(&example.path().join("plain"), &archive.path("archive"));
    // The newest state needs only what 0.3.0 has written.
    assert_eq!(archive.restore(&[]).unwrap().0, [1, 2, 3, 4, 5]);
    assert_contains(&archive.run(&["verify"]).unwrap_err(), OBSOLETE);

    // Version 0.3.0 took over at index 0x1a.
    for object in archive.objects("") {
        let name = object.file_name().unwrap().to_str().unwrap();
        if name.contains("1a") || name.contains("1b") {
            fs::remove_file(object).unwrap();
        }
    }
    copy(&archive.path("archive"), &archive.path("original"));
    assert_contains(&archive.restore(&[]).unwrap_err(), OBSOLETE);
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-confirm-move"]);
    cluster
        .arguments(0)
        .insert(0, format!("-archive={}", archive.url));
    copy(&example.path().join("node"), cluster.data_dir(0));
    start(&mut cluster);
    wait_problem(&mut cluster, "archive", OBSOLETE);
    assert!(cluster.stop(0).success());
    assert_same_files(&archive.path("original"), &archive.path("archive"));

    let remedy = Archive::new();
    cluster.arguments(0)[0] = format!("-archive={}", remedy.url);
    start(&mut cluster);
    remedy.extend(&mut cluster, 6);
}

#[test]
fn archives_from_before_0_2_0_are_rejected() {
    for_each_archive("1dfc4b3", |archive, flags| {
        assert_contains(&archive.restore(flags).unwrap_err(), OBSOLETE);
    });
}

/// Upgrades three nodes in place: one that was stopped, and two that were killed.
#[test]
fn cluster_of_previous_binary_upgrades() {
    let Some(old) = std::env::var_os("WAL_OLD_BINARY").map(PathBuf::from) else {
        println!("skipped: set WAL_OLD_BINARY to the binary of the previous version");
        return;
    };
    let archive = Archive::new();
    let mut cluster = archive.prepare(3, &SMALL_ENTRIES);
    populate(&mut cluster, &archive, &old);
    let _ = cluster.wait_converged();
    assert!(cluster.stop(2).success());
    cluster.use_binary(process::binary());
    insert(&mut cluster, 3);
    kill_all(&mut cluster);
    start(&mut cluster);
    check_and_write(&mut cluster, 3);
    archive.wait_rows(&mut cluster, &[], &[1, 2, 3, 4]);
    let _ = cluster.assert_identical();
}

#[test]
#[ignore = "writes a new example; see stored/README.md"]
fn store_example_by_hand() {
    let [old, file] = ["WAL_OLD_BINARY", "WAL_EXAMPLE"].map(|it| std::env::var(it).expect(it));
    let example = scratch::on_disk();
    let path = |name: &str| example.path().join(name);
    let key = path("key.txt").display().to_string();
    printed(&run(&["archive", "keygen", &key])).unwrap();
    for (folder, flags) in [("plain", &[][..]), ("encrypted", &["-archive-key", &key])] {
        let archive = Archive::new();
        let mut cluster = archive.prepare(1, &[flags, &SMALL_ENTRIES].concat());
        populate(&mut cluster, &archive, Path::new(&old));
        for (state, last) in STATES {
            if !cluster.serving(0) {
                start(&mut cluster);
                insert(&mut cluster, last);
            }
            archive.wait_rows(&mut cluster, flags, &Vec::from_iter(1..=last));
            match state {
                "stopped" => assert!(cluster.stop(0).success()),
                _ => cluster.kill(0),
            }
            if flags.is_empty() {
                copy(cluster.data_dir(0), &path(state));
            }
        }
        copy(&archive.path("archive"), &path(folder));
    }
    tar(
        example.path(),
        &["--owner=0", "--group=0", "-czf", &file, "."],
    );
}

/// The data directories of an example, each with the last row of its table `t`.
const STATES: [(&str, i64); 3] = [("killed", 2), ("stopped", 3), ("restarted", 4)];
const OBSOLETE: &str = "with 0.3 first";
const SMALL_ENTRIES: [&str; 2] = ["-entry-bytes", "131072"];

/// Starts the cluster with `binary`, changes its settings, and writes each version of the delta.
fn populate(cluster: &mut ProcessCluster, archive: &Archive, binary: &Path) {
    cluster.use_binary(binary);
    start(cluster);
    let execute = |cluster: &ProcessCluster, sql| {
        let outcome = cluster.client().execute_sql(cluster.address(0), sql);
        let _ = outcome.expect_success();
    };
    execute(cluster, "CREATE TABLE child(parent REFERENCES t)");
    // A restore must replay the rest from the archived log.
    cluster.wait("the first snapshot", |_| {
        archive.objects("ltx/9").pop().ok_or_else(String::new)
    });
    execute(
        cluster,
        "CREATE TABLE bulk AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n \
         WHERE i < 100) SELECT i, i AS n, zeroblob(3000) AS padding FROM n",
    );
    cluster.wait("capture to be enabled", |cluster| {
        let response = raw::send(cluster.address(0), "POST /db/changes/enable", &[]);
        (response.status == 200)
            .then_some(())
            .ok_or(response.text())
    });
    execute(cluster, "PRAGMA foreign_keys = ON");
    insert(cluster, 1);
    assert_eq!(keyed_insert(cluster), 2);
    execute(cluster, "UPDATE bulk SET n = n + 1000");
}

/// Sends a write that adds another row each time that it is executed. Returns the row.
fn keyed_insert(cluster: &ProcessCluster) -> Value {
    let body = r#"["INSERT INTO t SELECT max(v) + 1 FROM t"]"#;
    let key = "Idempotency-Key: example";
    let response = raw::post(cluster.address(0), "/db/execute", &[key], body);
    assert_eq!(response.status, 200, "{}", response.text());
    let response: Value = serde_json::from_slice(&response.body).unwrap();
    response["results"][0]["last_insert_id"].clone()
}

/// Checks the data of [`populate`], whose table `t` has since grown to the row `last`.
fn check_data(cluster: &mut ProcessCluster, last: i64) {
    assert_eq!(rows(cluster), Vec::from_iter(1..=last));
    let sql = "SELECT count(*) FROM bulk WHERE n = i + 1000 AND padding = zeroblob(3000)";
    let count = cluster.client().query(cluster.address(0), "weak", sql);
    assert_eq!(count, Ok(vec![vec![json!(100)]]));
}

/// Checks the data, the cached reply and the settings, and adds the row after `last`.
fn check_and_write(cluster: &mut ProcessCluster, last: i64) {
    check_data(cluster, last);
    assert_eq!(keyed_insert(cluster), 2, "the cached reply");
    let orphan = "INSERT INTO child VALUES(99)";
    match cluster.client().execute_sql(cluster.address(0), orphan) {
        Outcome::Completed(it) => assert_contains(it.error().unwrap_or_default(), "FOREIGN KEY"),
        other => panic!("{other:?}"),
    }
    insert(cluster, last + 1);
    check_data(cluster, last + 1);

    let path = "/db/changes?from=start&tables=t";
    let feed = cluster.client().get(cluster.address(0), path).unwrap();
    let events = feed.body.lines().map(serde_json::from_str::<Value>);
    let inserted = events.filter_map(|event| event.ok()?["after"]["v"].as_i64());
    assert!(inserted.eq(1..=last + 1), "{feed:?}");
    cluster.assert_healthy_logs();
}

fn open_data_directories(version: &str) {
    let example = unpack(version);
    for (state, last) in STATES {
        println!("{state}");
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-confirm-move"]);
        copy(&example.path().join(state), cluster.data_dir(0));
        start(&mut cluster);
        check_and_write(&mut cluster, last);
        // What the first start has converted must last too.
        match state {
            "stopped" => cluster.kill(0),
            _ => assert!(cluster.stop(0).success()),
        }
        start(&mut cluster);
        check_and_write(&mut cluster, last + 1);
    }
}

fn continue_archives(version: &str) {
    for_each_archive(version, |archive, flags| {
        assert_eq!(archive.restore(flags).unwrap().0, [1, 2, 3, 4]);
        let mut cluster = archive.start(1, flags);
        check_data(&mut cluster, 4);
        insert(&mut cluster, 5);
        archive.wait_rows(&mut cluster, flags, &[1, 2, 3, 4, 5]);
        wait_healthy(&mut cluster);
        archive.run(&[&["verify"], flags].concat()).unwrap();
    });
}

/// Calls `check` with the plain and the encrypted archive of an example, and the flags of each.
fn for_each_archive(version: &str, check: impl Fn(&Archive, &[&str])) {
    let example = unpack(version);
    let key = format!("--archive-key={}", example.path().join("key.txt").display());
    for (folder, flags) in [("plain", &[][..]), ("encrypted", &[&*key])] {
        let archive = Archive::new();
        copy(&example.path().join(folder), &archive.path("archive"));
        check(&archive, flags);
    }
}

#[track_caller]
fn assert_same_files(expected: &Path, found: &Path) {
    let output = Command::new("diff")
        .arg("-r")
        .args([expected, found])
        .output();
    printed(&output.unwrap()).unwrap();
}

pub(super) fn unpack(version: &str) -> scratch::Dir {
    let dir = scratch::on_disk();
    let file = format!("{}/stored/{version}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    tar(dir.path(), &["-xzf", &file]);
    dir
}

fn tar(dir: &Path, arguments: &[&str]) {
    let output = Command::new("tar")
        .current_dir(dir)
        .args(arguments)
        .output();
    printed(&output.unwrap()).unwrap();
}

//! `wallaby scrub` against corrupt and deleted files of sleeping and open replicas.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{api, at, client, delete, execute, replica_dir};
use wal_tests::process::run;

use super::tenants::{SLEEPY, add, insert, restart, start};
use super::tenants::{wait_at_rest, wait_replicated, wait_rows, wait_stored, wait_voters};
use crate::disk_full::Disk;

const NO_BACKGROUND: &str = "-scrub-rate=0";

/// The file itself, or the last segment or journal of a directory.
fn file_at(path: &Path) -> PathBuf {
    let entries = path.read_dir().into_iter().flatten();
    let files = entries.map(|it| it.unwrap().path());
    let last = files.filter(|it| !it.ends_with("lock")).max();
    last.unwrap_or(path.to_owned())
}

/// Changes a byte as a bad disk does, without changing the time of the file.
fn rot(path: &Path) {
    let offset = if path.ends_with("db.sqlite") {
        8000
    } else {
        20
    };
    let path = file_at(path);
    let byte = fs::read(&path).unwrap()[offset];
    let file = File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(&[!byte], offset as u64).unwrap();
    file.set_modified(modified).unwrap();
}

fn remove(path: &Path) {
    fs::remove_file(path)
        .or_else(|_| fs::remove_dir_all(path))
        .unwrap();
}

fn truncate(path: &Path) {
    let file = File::options().write(true).open(file_at(path)).unwrap();
    file.set_len(520).unwrap();
}

#[track_caller]
fn scrub(cluster: &ProcessCluster, flags: &[&str]) -> Value {
    let output = run(&[&["scrub", "-json", "-host", cluster.address(0)], flags].concat());
    let report: Value = serde_json::from_slice(&output.stdout).expect("no report");
    assert_eq!(output.status.success(), report["failed"] == 0, "{output:?}");
    report
}

#[track_caller]
fn assert_counts(report: &Value, expected: [usize; 3]) {
    let counts = ["intact", "repaired", "failed"].map(|key| &report[key]);
    assert_eq!(json!(counts), json!(expected), "{report:#}");
}

fn ages(cluster: &mut ProcessCluster) -> Value {
    cluster.wait("the ages of the scrubs", |cluster| {
        let ages = client().json(cluster.address(0), "/status?key=health")?["scrub"].take();
        ages.is_object().then_some(ages).ok_or("unknown".to_owned())
    })
}

/// Inserts a row, unless the cached reply of an earlier call is still there.
fn insert_once(cluster: &ProcessCluster, name: &str) {
    let (address, key) = (at(cluster.address(0), name), [("Idempotency-Key", "k")]);
    let body = json!(["INSERT INTO t VALUES('once')"]);
    let response = client().send("POST", &address, "/db/execute", &key, &body);
    assert_eq!(
        response.unwrap().expect_json()["results"][0]["rows_affected"],
        1
    );
}

#[test]
fn scrubbed_sleepers_survive_the_loss_of_another_node() {
    let cases = [
        ("log", "log", rot as fn(&Path)),
        ("record", "checkpoint", rot),
        ("page", "db.sqlite", rot),
        ("hashes", "pages.hash", rot),
        ("identity", "identity", rot),
        ("replies", "receipts", rot),
        ("short-log", "log", truncate),
        ("no-record", "checkpoint", remove),
        ("no-file", "db.sqlite", remove),
        ("deleted", "settings", remove),
    ];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[SLEEPY, NO_BACKGROUND]);
    wait_voters(&mut cluster, 3);
    let names = cases.map(|case| case.0);
    let records = names.map(|name| {
        let record = add(&cluster, name);
        insert_once(&cluster, name);
        record
    });
    wait_replicated(&mut cluster, &names);
    delete(cluster.address(0), "deleted");
    wait_at_rest(&mut cluster, &records);
    for ((_, file, damage), record) in cases.iter().zip(&records) {
        damage(&replica_dir(&cluster, 1, record).join(file));
    }
    assert_eq!(ages(&mut cluster)["never_scrubbed"], 36);
    assert_counts(&scrub(&cluster, &[]), [26, 10, 0]);
    assert_counts(&scrub(&cluster, &[]), [36, 0, 0]);
    cluster.stop(2);
    let time = replica_dir(&cluster, 2, &records[0]).join("scrubbed");
    fs::write(time, "1000000000").unwrap();
    restart(&mut cluster, &[2]);
    let ages = ages(&mut cluster);
    assert_eq!(ages["never_scrubbed"], 0);
    assert!(ages["oldest_seconds"].as_u64() > Some(1 << 29), "{ages}");

    let _ = api(cluster.address(0), "POST", "/deleted/undelete", &json!({})).expect_json();
    cluster.kill(2);
    assert_counts(&scrub(&cluster, &["-database=log"]), [2, 0, 1]);
    for name in names {
        wait_rows(&mut cluster, 1, name, &[name, "once"]);
        insert(&cluster, 1, name, "later");
    }
}

#[test]
fn only_replica_restores_its_files_while_it_is_open() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[NO_BACKGROUND]);
    let named = replica_dir(&cluster, 0, &add(&cluster, "acme"));
    let default = cluster.data_dir(0).to_owned();
    execute(
        cluster.address(0),
        "default",
        "CREATE TABLE t AS SELECT 'default' AS v",
    );
    let address = cluster.address(0).to_owned();
    let checkpoint = |name| {
        let response = client().post(&at(&address, name), "/reap", "", b"");
        assert_eq!(response.unwrap().status, 200);
    };
    for name in ["acme", "default"] {
        insert_once(&cluster, name);
        checkpoint(name);
    }
    let files = [
        "identity",
        "settings",
        "members",
        "receipts",
        "checkpoint",
        "pages.hash",
        "log",
    ];
    for file in files {
        for damage in [rot, remove] {
            // A pending checkpoint would replace some of the files by itself.
            insert(&cluster, 0, "default", "x");
            execute(cluster.address(0), "default", "DELETE FROM t WHERE v = 'x'");
            checkpoint("default");
            cluster.while_paused(0, |_| damage(&default.join(file)));
            assert_counts(&scrub(&cluster, &[]), [2, 1, 0]);
        }
    }
    let moved = default.join("moved");
    fs::rename(default.join("db.sqlite"), &moved).unwrap();
    assert_counts(&scrub(&cluster, &[]), [2, 0, 1]);
    remove(&moved);
    assert_counts(&scrub(&cluster, &[]), [2, 1, 0]);
    cluster.while_paused(0, |_| remove(&named));
    wait_restored(&mut cluster, "acme");
    assert_counts(&scrub(&cluster, &[]), [3, 0, 0]);
    cluster.kill(0);
    restart(&mut cluster, &[0]);
    for name in ["acme", "default"] {
        wait_rows(&mut cluster, 0, name, &[name, "once"]);
        insert_once(&cluster, name);
        wait_rows(&mut cluster, 0, name, &[name, "once"]);
    }
}

fn wait_restored(cluster: &mut ProcessCluster, name: &str) {
    cluster.wait("the files to return without a request", |cluster| {
        let log = cluster.log_text(0);
        let is_open = |line: &str| line.contains(name) && line.contains("is open again");
        log.lines().any(is_open).then_some(()).ok_or(String::new())
    });
}

/// Adds 6 MB to `acme`. One large write would use a spool file, whose space is freed later.
fn grow(cluster: &ProcessCluster) {
    for number in 0..24 {
        let sql = format!("CREATE TABLE large{number} AS SELECT randomblob(250000)");
        execute(cluster.address(0), "acme", &sql);
    }
}

#[test]
fn last_copy_neither_sleeps_nor_closes_on_a_full_disk() {
    let flags = ["-database-sleep-after=2s", NO_BACKGROUND];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    let Some(disk) = Disk::mount(cluster.data_dir(0), 2 << 30) else {
        return;
    };
    cluster.start_all(&Formation::Join);
    let record = add(&cluster, "acme");
    let dir = replica_dir(&cluster, 0, &record);
    grow(&cluster);
    // Sleep empties the log and the WAL, whose space the node would otherwise free for the copy.
    wait_at_rest(&mut cluster, &[record]);
    wait_rows(&mut cluster, 0, "acme", &["acme"]);
    disk.leave_free(4 << 20);
    wait_rows(&mut cluster, 0, "acme", &["acme"]);
    cluster.while_paused(0, |_| remove(&dir));
    wait_status(&mut cluster, "corruption");
    assert_counts(&scrub(&cluster, &["-database=acme"]), [0, 0, 1]);
    wait_rows(&mut cluster, 0, "acme", &["acme"]);
    disk.leave_free(1 << 30);
    wait_restored(&mut cluster, "acme");
    cluster.kill(0);
    restart(&mut cluster, &[0]);
    wait_rows(&mut cluster, 0, "acme", &["acme"]);
}

fn wait_status(cluster: &mut ProcessCluster, expected: &str) {
    cluster.wait(expected, |cluster| {
        let health = client().json(cluster.address(0), "/status?key=health")?;
        let health = health.to_string();
        health.contains(expected).then_some(()).ok_or(health)
    });
}

fn rescued_rows(dir: &Path) -> String {
    let entries = dir.read_dir().unwrap().map(|it| it.unwrap().path());
    let mut files = entries.map(|it| it.join("db.sqlite"));
    let copy = rusqlite::Connection::open(files.find(|it| it.exists()).unwrap()).unwrap();
    copy.query_row("SELECT group_concat(v) FROM t", [], |row| row.get(0))
        .unwrap()
}

/// Deletes the only file of a database on a full disk, and makes its log fail.
fn fail_last_copy() -> Option<(ProcessCluster, Disk, PathBuf)> {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[NO_BACKGROUND]);
    let disk = Disk::mount(cluster.data_dir(0), 2 << 30)?;
    cluster.start_all(&Formation::Join);
    let dir = replica_dir(&cluster, 0, &add(&cluster, "acme"));
    grow(&cluster);
    // The node starts a new segment to free space, which this file prevents.
    cluster.while_paused(0, |_| {
        fs::rename(dir.join("log"), dir.join("old-log")).unwrap();
        fs::write(dir.join("log"), "").unwrap();
        disk.leave_free(4 << 20);
        remove(&dir.join("db.sqlite"));
    });
    wait_status(&mut cluster, "no space to save it");
    remove(&dir.join("log"));
    Some((cluster, disk, dir))
}

#[test]
fn failed_last_copy_waits_for_space_and_is_then_reported_as_lost() {
    let Some((mut cluster, disk, dir)) = fail_last_copy() else {
        return;
    };
    // Any other unused replica without a leader would be closed by now.
    std::thread::sleep(std::time::Duration::from_secs(8));
    // The disk stays almost full, so only urgent work wakes a database.
    disk.leave_free(64 << 20);
    wait_status(&mut cluster, "is missing or corrupt");
    assert_eq!(rescued_rows(&dir), "acme");
}

#[test]
fn failed_last_copy_does_not_prevent_a_shutdown() {
    if let Some((mut cluster, _disk, _)) = fail_last_copy() {
        cluster.stop(0);
        cluster.wait_log(0, "cannot be saved");
    }
}

fn wipe_and_stop(cluster: &mut ProcessCluster, node: usize) {
    cluster.while_paused(node, |cluster| {
        remove(cluster.data_dir(node));
        cluster.terminate(node);
    });
    cluster.wait_end(node);
}

#[test]
fn wiped_cluster_does_not_start_empty_beside_its_rescued_copies() {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &[]);
    let create = "CREATE TABLE t AS SELECT 'a' v";
    execute(cluster.address(0), "default", create);
    cluster.wait_converged();
    wipe_and_stop(&mut cluster, 2);
    assert_eq!(rescued_rows(cluster.data_dir(2)), "a");
    restart(&mut cluster, &[2]);
    cluster.assert_identical();

    (0..3).for_each(|node| wipe_and_stop(&mut cluster, node));
    // A checkpoint after the deletion would have left this file.
    fs::write(cluster.data_dir(2).join("checkpoint"), "record").unwrap();
    cluster.start_node(2);
    assert!(!cluster.wait_end(2).success());
    cluster.wait_log(2, "which may be the last copy");
    for (node, refusal) in [(0, "would start a new"), (1, "would join a new")] {
        cluster.start_node(node);
        assert!(!cluster.wait_end(node).success());
        cluster.wait_log(node, refusal);
        assert_eq!(rescued_rows(cluster.data_dir(node)), "a");
        remove(&file_at(cluster.data_dir(node)));
        restart(&mut cluster, &[node]);
    }
}

#[test]
fn last_copy_outlasts_a_checkpoint_and_a_shutdown() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[NO_BACKGROUND]);
    let dir = cluster.data_dir(0).to_owned();
    execute(cluster.address(0), "default", "CREATE TABLE t(v)");
    cluster.while_paused(0, |_| remove(&dir));
    insert(&cluster, 0, "default", "a");
    let checkpoint = client().post(cluster.address(0), "/reap", "", b"");
    assert_ne!(checkpoint.unwrap().status, 200);
    assert_counts(&scrub(&cluster, &[]), [0, 1, 0]);
    cluster.kill(0);
    restart(&mut cluster, &[0]);

    insert(&cluster, 0, "default", "b");
    // Another name of the main file does not preserve the commits in the WAL.
    fs::hard_link(dir.join("db.sqlite"), dir.with_extension("link")).unwrap();
    wipe_and_stop(&mut cluster, 0);
    assert_eq!(rescued_rows(&dir), "a,b");
}

#[test]
fn corruption_without_a_copy_is_kept_and_outlasts_a_restart() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[SLEEPY, NO_BACKGROUND]);
    let records = [add(&cluster, "acme")];
    wait_at_rest(&mut cluster, &records);
    let file = replica_dir(&cluster, 0, &records[0]).join("checkpoint");
    rot(&file);
    assert_counts(&scrub(&cluster, &[]), [2, 0, 1]);
    cluster.stop(0);
    restart(&mut cluster, &[0]);
    cluster.wait("the status to name the database", |cluster| {
        let output = run(&["status", "-host", cluster.address(0)]);
        assert!(!output.status.success(), "{output:?}");
        let text = format!("{output:?}");
        text.contains("acme").then_some(()).ok_or(text)
    });

    cluster.stop(0);
    rot(&file);
    restart(&mut cluster, &[0]);
    wait_rows(&mut cluster, 0, "acme", &["acme"]);
    assert_counts(&scrub(&cluster, &[]), [3, 0, 0]);
}

#[test]
fn started_node_checks_small_files_and_overdue_replicas() {
    let mut cluster = start(3);
    let records = ["small", "overdue"].map(|name| add(&cluster, name));
    wait_replicated(&mut cluster, &["small", "overdue"]);
    wait_at_rest(&mut cluster, &records);
    cluster.stop(1);
    let [small, overdue] = records.each_ref().map(|it| replica_dir(&cluster, 1, it));
    rot(&small.join("log"));
    fs::write(overdue.join("scrubbed"), "1000000000").unwrap();
    // The pages return only if the node has noticed a reason to look at them.
    for dir in [small, overdue] {
        let mut pages = fs::read(dir.join("db.sqlite")).unwrap();
        pages[520..].fill(0);
        fs::write(dir.join("db.sqlite"), pages).unwrap();
    }
    restart(&mut cluster, &[1]);
    wait_stored(&mut cluster, 1, &records[0], "small");
    wait_stored(&mut cluster, 1, &records[1], "overdue");
}

#[test]
fn no_node_may_stop_before_a_started_one_has_examined_its_replicas() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[SLEEPY, NO_BACKGROUND]);
    wait_voters(&mut cluster, 3);
    let names = ["slow", "lost", "long"];
    let records = names.map(|name| add(&cluster, name));
    wait_replicated(&mut cluster, &names);
    wait_at_rest(&mut cluster, &records);
    cluster.stop(1);
    let [slow, lost, long] = records.each_ref().map(|it| replica_dir(&cluster, 1, it));
    remove(&lost.join("db.sqlite"));
    rot(&long.join("log"));
    let segment = File::options().write(true).open(file_at(&long.join("log")));
    segment.unwrap().set_len(20 << 20).unwrap();
    // The examination lasts until this pipe gets a writer.
    let pipe = slow.join("identity");
    remove(&pipe);
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    restart(&mut cluster, &[1]);
    let may_stop = |wait| {
        run(&["status", "-host", cluster.address(0), "-stop=node3", wait])
            .status
            .success()
    };
    assert!(!may_stop("-wait-seconds=3"));
    let writer = File::options().write(true).open(&pipe).unwrap();
    remove(&pipe);
    drop(writer);
    assert!(may_stop("-wait-seconds=60"));
    cluster.kill(2);
    for name in names {
        wait_rows(&mut cluster, 1, name, &[name]);
    }
}

#[test]
fn replaced_replica_keeps_the_only_intact_copy_of_a_page() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[SLEEPY, NO_BACKGROUND]);
    wait_voters(&mut cluster, 3);
    let records = [add(&cluster, "acme")];
    // A log of this size is purged at the sleep, and then has no copy of the page.
    let padding = "CREATE TABLE padding AS SELECT randomblob(2000000)";
    execute(cluster.address(0), "acme", padding);
    wait_replicated(&mut cluster, &["acme"]);
    wait_at_rest(&mut cluster, &records);
    for (node, file) in ["db.sqlite", "db.sqlite", "checkpoint"].iter().enumerate() {
        rot(&replica_dir(&cluster, node, &records[0]).join(file));
    }
    for node in 0..3 {
        wait_rows(&mut cluster, node, "acme", &["acme"]);
    }
}

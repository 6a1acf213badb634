//! Files that exceed a transaction are loaded in steps, of which nothing shows before the last.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use wal_tests::client::Snapshot;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::mount::Mount;
use wal_tests::process::run;
use wal_tests::stalling_disk::{Calls, Stall};
use wal_tests::{databases, marked, scratch};
use wallaby_archive::{Store, Target, TimelineTree};

use super::{Node, assert_contains, client, sqlite3};

/// A step has 256 KiB.
const FLAGS: [&str; 3] = [
    "-log-segment=1MiB",
    "-max-transaction-bytes=1048576",
    "-raft-election-timeout=2500ms",
];
const MARKS: &str = "SELECT count(*), min(mark), max(mark) FROM a";

/// Starts a load of 16 MB, and leaves a follower alone with its first steps.
fn interrupt_load(cluster: &mut ProcessCluster, file: &[u8]) -> usize {
    let leader = cluster.wait_leader();
    let follower = (leader + 1) % 3;
    let node = Node::of(cluster, leader);
    std::thread::scope(|scope| {
        let loading = scope.spawn(|| client().post(&node.0, "/db/load", "", file));
        wait_for_steps(cluster, follower);
        let status = client().get(&node.0, "/status").unwrap().body;
        assert_contains(&status, "seconds_left");
        cluster.pause((leader + 2) % 3);
        cluster.kill(leader);
        cluster.kill((leader + 2) % 3);
        assert!(loading.join().unwrap().is_err());
    });
    follower
}

fn wait_for_steps(cluster: &ProcessCluster, node: usize) {
    let bytes = |name| fs::metadata(cluster.data_dir(node).join(name)).map_or(0, |it| it.len());
    for _ in 0..60_000 {
        if bytes("db.sqlite") + bytes("db.sqlite-wal") > 1 << 20 {
            return;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    panic!("the load has not begun");
}

#[test]
fn unfinished_load_is_invisible() {
    let dir = scratch::on_disk();
    let url = format!("file://{}", dir.path().join("archive").display());
    let flags = [&FLAGS[..], &["-archive", &url]].concat();
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &flags);
    cluster.wait_log(0, "started a new archive timeline");
    let first = Node::of(&cluster, 0);
    first.load("", marked::file(dir.path(), 1, 5)).unwrap();
    first.command(&["changes", "enable"]).unwrap();
    let old = cluster.assert_identical();
    let file = marked::file(dir.path(), 2, 2000);

    let survivor = interrupt_load(&mut cluster, &file);
    assert!(cluster.stop(survivor).success());
    let inspected = run(&[
        "inspect",
        "verify",
        cluster.data_dir(survivor).to_str().unwrap(),
    ]);
    assert!(inspected.status.success(), "{inspected:?}");
    cluster.start_node(survivor);
    let node = Node::of(&cluster, survivor);
    let check = "PRAGMA integrity_check";
    let verdict = cluster.wait("a read", |_| client().query(&node.0, "none", check));
    assert_eq!(verdict, [[json!("ok")]]);
    assert!(client().snapshot(&node.0).unwrap().bytes.len() > old.bytes.len());
    assert!(node.backup("noleader") == old.bytes);

    (1..3).for_each(|offset| cluster.start_node((survivor + offset) % 3));
    cluster.wait("the steps to be removed", |_| {
        let hash = client().snapshot(&node.0)?.hash;
        (hash == old.hash).then_some(()).ok_or(hash)
    });
    cluster.wait_all_ready();
    let follower = (cluster.wait_leader() + 1) % 3;
    Node::of(&cluster, follower).load("", &file).unwrap();
    let new = cluster.assert_identical();
    assert!(new.bytes[100..] == file[100..]);
    let feed = client()
        .get(&node.0, "/db/changes?from=start")
        .unwrap()
        .body;
    assert_eq!(feed.matches("\"reset\"").count(), 1, "{feed}");
    assert_archive_has_only(
        &mut cluster,
        &url,
        &dir.path().join("restored"),
        [&old, &new],
    );
    cluster.assert_healthy_logs();
}

fn assert_archive_has_only(
    cluster: &mut ProcessCluster,
    url: &str,
    file: &Path,
    [old, new]: [&Snapshot; 2],
) {
    let restore = |index| {
        let tree = TimelineTree::load(&Store::open(url)?)?;
        let restored =
            wallaby_archive::restore(&tree, None, Target::Index(index), file, &mut |_| {})?;
        let bytes = fs::read(file).unwrap();
        fs::remove_file(file).unwrap();
        Ok::<_, wallaby_archive::Error>((restored.hash.to_string(), bytes))
    };
    let newest = cluster.wait("the archive", |_| {
        restore(new.data_index).map_err(|error| error.to_string())
    });
    assert!(newest.1 == new.bytes);
    // These cover the interrupted load, its removal, and the last step before the switch.
    for index in (old.data_index..).take(40).chain([new.data_index - 1]) {
        let (hash, bytes) = restore(index).unwrap();
        assert!(hash == old.hash && bytes == old.bytes, "index {index}");
    }
}

/// No page differs between these copies and the leader's; only their size does.
#[test]
fn node_and_mount_that_miss_the_removal_of_steps_catch_up() {
    let dir = scratch::on_disk();
    let flags = [&FLAGS[..], &["-log-tail=0"]].concat();
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &flags);
    Node::of(&cluster, 0)
        .load("", marked::file(dir.path(), 1, 5))
        .unwrap();
    let old = cluster.assert_identical();
    let mount = Mount::is_available().then(|| Mount::start(&cluster.addresses(), &[]));
    let survivor = interrupt_load(&mut cluster, &marked::file(dir.path(), 2, 2000));
    mount.iter().for_each(Mount::pause);
    assert!(cluster.stop(survivor).success());

    let others = [1, 2].map(|offset| (survivor + offset) % 3);
    for node in others {
        cluster.start_node(node);
    }
    for node in others {
        cluster.wait("the steps to be removed and purged", |cluster| {
            let hash = client().snapshot(cluster.address(node))?.hash;
            drop(client().post(cluster.address(node), "/snapshot", "", b""));
            (hash == old.hash).then_some(()).ok_or(hash)
        });
    }
    cluster.start_node(survivor);
    assert!(cluster.assert_identical().bytes == old.bytes);
    if let Some(mount) = &mount {
        mount.resume();
        mount.connect().execute_batch("DELETE FROM a").unwrap();
        mount.assert_identical(&cluster.assert_identical());
    }
    cluster.assert_healthy_logs();
}

#[test]
fn auto_restore_starts_again_after_a_failover() {
    let dir = scratch::on_disk();
    let _ = marked::file(dir.path(), 1, 2000);
    let source = format!("-auto-restore={}", dir.path().join("1.db").display());
    let flags = [&FLAGS[..], &[&source]].concat();
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &flags);
    (0..3).for_each(|node| cluster.start_node(node));
    (0..3).for_each(|node| wait_for_steps(&cluster, node));
    let leader = cluster.wait_leader();
    cluster.kill(leader);
    let survivor = Node::of(&cluster, (leader + 1) % 3);
    let tables = "SELECT count(*) FROM sqlite_schema";
    let first_result = cluster.wait("the restore", |_| {
        client().query(&survivor.0, "none", tables)
    });
    assert_eq!(first_result, [[json!(2)]]);
    assert_eq!(survivor.rows(MARKS), json!([[2000, 1, 1]]));
}

#[test]
fn replacement_is_limited_by_the_pages_that_differ() {
    let dir = scratch::on_disk();
    let cluster = ProcessCluster::start(1, &Formation::Join, &FLAGS);
    let node = Node::of(&cluster, 0);
    let [first, second] = [1, 2].map(|mark| marked::file(dir.path(), mark, 300));
    node.load("", &first).unwrap();
    node.execute("DROP TABLE a");
    node.load("", &first).unwrap();

    let index = client().snapshot(&node.0).unwrap().data_index;
    assert_contains(&node.load("", &second).unwrap_err(), "empty this one first");
    assert_eq!(client().snapshot(&node.0).unwrap().data_index, index);
    assert_eq!(node.rows(MARKS), json!([[300, 1, 1]]));

    let empty = sqlite3(dir.path(), "empty.db", "VACUUM");
    node.command(&["restore", "-yes", &empty]).unwrap();
    node.load("", &second).unwrap();
    assert_eq!(node.rows(MARKS), json!([[300, 2, 2]]));
}

#[test]
fn dump_beyond_the_transaction_limit_gets_a_warning() {
    let dir = scratch::on_disk();
    let cluster = ProcessCluster::start(1, &Formation::Join, &FLAGS);
    let node = Node::of(&cluster, 0);
    let dump = dir.path().join("dump.sql").display().to_string();
    for (rows, is_too_large) in [(100, false), (300, true)] {
        node.load("", marked::file(dir.path(), rows, rows)).unwrap();
        let output = node
            .command(&["backup", "-sql", "-replace", &dump])
            .unwrap();
        assert_eq!(output.contains("unable to load"), is_too_large, "{output}");
        assert_eq!(
            node.command(&["restore", "-yes", &dump]).is_err(),
            is_too_large
        );
    }
}

#[test]
fn vacuum_beyond_the_transaction_limit_is_not_started() {
    let dir = scratch::on_disk();
    let cluster = ProcessCluster::start(1, &Formation::Join, &FLAGS);
    let node = Node::of(&cluster, 0);
    node.load("", marked::file(dir.path(), 1, 200)).unwrap();
    assert_contains(
        &node.command(&["shell", "VACUUM"]).unwrap_err(),
        "was not started",
    );
    node.execute("DROP TABLE b; VACUUM");
    assert_eq!(node.rows("PRAGMA freelist_count"), json!([[0]]));
}

#[test]
fn vacuum_request_that_times_out_before_its_commit_is_not_committed() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let node = Node::of(&cluster, 0);
    node.execute("CREATE TABLE t(v); INSERT INTO t VALUES(zeroblob(50000)); DELETE FROM t");
    let endless =
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i FROM n) SELECT max(i) FROM n";
    let body = json!([format!("{endless}; VACUUM")]).to_string();
    let response = client().post(
        &node.0,
        "/db/execute?timeout=1s",
        "application/json",
        body.as_bytes(),
    );
    assert_contains(&response.unwrap().body, "not committed");
    node.execute("INSERT INTO t VALUES(1)");
    assert_ne!(node.rows("PRAGMA freelist_count"), json!([[0]]));
}

#[test]
fn status_shows_a_download_from_the_archive() {
    let dir = scratch::in_memory();
    let url = format!("file://{}", dir.path().join("archive").display());
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-archive", &url]);
    if !cluster.use_stalling_disks() {
        return;
    }
    cluster.start_all(&Formation::Join);
    let host = cluster.address(0).to_owned();
    databases::execute(&host, "default", "CREATE TABLE t AS SELECT 1");
    assert!(
        run(&["status", "-host", &host, "-wait-seconds=60"])
            .status
            .success()
    );
    assert!(cluster.stop(0).success());
    fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    cluster
        .arguments(0)
        .insert(0, format!("-auto-restore={url}"));
    cluster.disk(0).add(Stall {
        calls: Calls::Metadata,
        path: cluster.data_dir(0).join("scratch-auto-restore-wal"),
        delay: None,
    });
    cluster.start_node(0);
    for is_downloading in [true, false] {
        cluster.wait("the status", |_| {
            let status = format!("{:?}", run(&["status", "-host", &host]));
            let is_shown = status.contains("Downloading from the archive");
            (is_shown == is_downloading).then_some(()).ok_or(status)
        });
        cluster.disk(0).set(None);
    }
}

#[test]
fn emptying_is_not_advised_for_a_file_above_the_size_limit() {
    let dir = scratch::on_disk();
    let cluster = ProcessCluster::start(1, &Formation::Join, &FLAGS);
    let host = cluster.address(0);
    assert!(
        run(&[
            "database",
            "create",
            "acme",
            "-size-limit=4MB",
            "-host",
            host
        ])
        .status
        .success()
    );
    let node = Node(databases::at(host, "acme"));
    node.load("", marked::file(dir.path(), 1, 300)).unwrap();
    let error = node.load("", marked::file(dir.path(), 2, 600)).unwrap_err();
    assert_contains(&error, "have the size limit raised");
}

//! Corruption in a part of the Raft log that the database already contains stops nothing.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::consumers::Restores;
use wal_tests::corruption::flip;
use wal_tests::databases::{self, client};
use wal_tests::mount::Mount;
use wal_tests::seed::{Random, seed};
use wal_tests::{raw, scratch};

const DISCARDED: &str = "discarded a corrupt part of the Raft log";
const CREATE: &str = "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v)";
const COUNT: &str = "SELECT count(*) FROM t";

fn execute(cluster: &mut ProcessCluster, address: &str, sql: &str) {
    cluster.wait(sql, |_| match client().execute_sql(address, sql) {
        wal_tests::client::Outcome::Completed(it) if it.error().is_none() => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Writes three rows, which are enough for a stopping node to seal its only segment.
fn fill(cluster: &mut ProcessCluster, database: &str) {
    let address = databases::at(cluster.address(0), database);
    execute(cluster, &address, CREATE);
    for id in 0..3 {
        execute(
            cluster,
            &address,
            &format!("REPLACE INTO t VALUES({id}, randomblob(400000))"),
        );
    }
}

/// Flips a bit in the entry of the first row.
fn corrupt(dir: &Path) -> PathBuf {
    let file = dir.join("log/0000000000000001-0000000000000000.seg");
    flip(&mut Random::new(seed()), &file, 100_000, 200_000);
    file
}

/// Empties the cache of log entries.
fn restart(cluster: &mut ProcessCluster, node: usize) {
    assert!(cluster.stop(node).success());
    cluster.start_node(node);
    cluster.wait_ready(node);
}

fn status(cluster: &ProcessCluster, node: usize, key: &str) -> Value {
    client()
        .json(cluster.address(node), &format!("/status?key={key}"))
        .unwrap()
}

fn assert_intact(cluster: &mut ProcessCluster) {
    cluster.wait_all_ready();
    let snapshot = cluster.assert_identical();
    assert_eq!(
        cluster
            .open(&snapshot)
            .query_row(COUNT, [], |row| row.get(0)),
        Ok(3)
    );
    for node in 0..cluster.size() {
        let log = cluster.log_text(node);
        assert!(!log.contains("has failed") && !log.contains("new Raft ID"));
    }
    cluster.assert_healthy_logs();
}

#[test]
fn all_nodes_start_with_corrupt_prefix() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    fill(&mut cluster, "default");
    cluster.wait_converged();
    (0..3).for_each(|node| cluster.terminate(node));
    for node in 0..3 {
        cluster.wait_end(node);
        corrupt(cluster.data_dir(node));
    }
    (0..3).for_each(|node| cluster.start_node(node));
    assert_intact(&mut cluster);
    cluster.wait_log(0, DISCARDED);
    assert!(
        status(&cluster, 0, "health")
            .to_string()
            .contains("log was discarded")
    );
}

#[test]
fn idle_node_seals_its_segment_before_a_crash() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-log-segment=4MiB"]);
    fill(&mut cluster, "default");
    assert!(
        raw::send(
            cluster.address(0),
            "POST /snapshot?trailing_logs=100",
            "",
            ""
        )
        .status
            < 300
    );
    wal_tests::mount::wait("a second segment", || {
        let mut files = cluster.data_dir(0).join("log").read_dir().unwrap();
        files.any(|file| {
            file.unwrap()
                .file_name()
                .to_string_lossy()
                .starts_with("0000000000000002")
        })
    });
    cluster.kill(0);
    corrupt(cluster.data_dir(0));
    cluster.start_node(0);
    assert_intact(&mut cluster);
    cluster.wait_log(0, DISCARDED);
}

#[test]
fn prefix_is_kept_unless_database_verifies() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    fill(&mut cluster, "default");
    cluster.stop(0);
    let segment = corrupt(cluster.data_dir(0));
    let database = cluster.data_dir(0).join("db.sqlite");
    let modified = database.metadata().unwrap().modified().unwrap();
    let toggle = || {
        flip(&mut Random::new(1), &database, 500_000, 600_000);
        // Bit rot does not change the time, which alone would make the node verify the file.
        let file = std::fs::File::open(&database).unwrap();
        file.set_modified(modified).unwrap();
    };
    toggle();
    cluster.start_node(0);
    assert!(!cluster.wait_end(0).success());
    assert!(segment.exists());
    toggle();
    cluster.start_node(0);
    assert_intact(&mut cluster);
    assert!(!segment.exists());
}

#[test]
fn follower_gets_snapshot_from_running_leader() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &["-scrub-rate=0"]);
    cluster.stop(2);
    fill(&mut cluster, "default");
    (0..2).for_each(|node| restart(&mut cluster, node));
    let segments = [0, 1].map(|node| corrupt(cluster.data_dir(node)));
    // The quorum now depends on the follower that needs the corrupt entry.
    let leader = cluster.wait_leader();
    cluster.start_node(2);
    cluster.kill(1 - leader);
    assert_intact(&mut cluster);
    cluster.wait_log(leader, DISCARDED);
    assert!(!segments[leader].exists());
}

#[test]
fn scrub_replaces_corrupt_last_segment() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-scrub-interval=1s"]);
    databases::create(cluster.address(0), "a");
    let named = databases::replica_dir(&cluster, 0, &databases::record(cluster.address(0), "a"));
    let segments =
        [("default", cluster.data_dir(0).to_owned()), ("a", named)].map(|(name, dir)| {
            fill(&mut cluster, name);
            corrupt(&dir)
        });
    wal_tests::mount::wait("the discard", || !segments.iter().any(|it| it.exists()));
    cluster.kill(0);
    cluster.start_node(0);
    assert_intact(&mut cluster);
    assert_eq!(
        databases::query(cluster.address(0), "a", COUNT),
        json!([[3]])
    );
}

#[test]
fn running_node_repairs_identity_and_settings() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-scrub-interval=1s"]);
    fill(&mut cluster, "default");
    restart(&mut cluster, 0);
    for name in ["identity", "settings"] {
        flip(
            &mut Random::new(seed()),
            &cluster.data_dir(0).join(name),
            0,
            20,
        );
    }
    cluster.wait_log(0, "repaired a corrupt file");
    restart(&mut cluster, 0);
    assert_intact(&mut cluster);
}

#[test]
#[cfg(target_os = "linux")]
fn repair_of_identity_waits_for_space() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-scrub-interval=1s"]);
    fill(&mut cluster, "default");
    let identity = cluster.data_dir(0).join("identity");
    let temporary = identity.with_extension("tmp");
    std::os::unix::fs::symlink("/dev/full", &temporary).unwrap();
    flip(&mut Random::new(seed()), &identity, 0, 20);
    cluster.wait_log(0, "cannot repair the corrupt identity");
    assert_intact(&mut cluster);

    std::fs::remove_file(temporary).unwrap();
    cluster.wait_log(0, "repaired a corrupt file");
    restart(&mut cluster, 0);
    assert_intact(&mut cluster);
}

#[test]
fn feed_reports_gap() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-scrub-rate=0"]);
    let address = cluster.address(0).to_owned();
    assert_eq!(
        raw::send(&address, "POST /db/changes/enable", "", "").status,
        200
    );
    let index = client().snapshot(&address).unwrap().data_index;
    fill(&mut cluster, "default");
    restart(&mut cluster, 0);
    corrupt(cluster.data_dir(0));
    let feed = client()
        .get(&address, &format!("/db/changes?from={index}"))
        .unwrap();
    assert!(
        feed.status == 410 || feed.body.contains("\"status\":410"),
        "{feed:?}"
    );
    cluster.wait_log(0, DISCARDED);
    assert_intact(&mut cluster);
}

#[test]
fn mount_gets_snapshot() {
    if !Mount::is_available() {
        return;
    }
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-scrub-rate=0"]);
    let mount = Mount::start(&cluster.addresses(), &[]);
    mount.pause();
    // The mount must not find the commits in its old connection.
    cluster.kill(0);
    cluster.start_node(0);
    fill(&mut cluster, "default");
    restart(&mut cluster, 0);
    corrupt(cluster.data_dir(0));
    mount.resume();
    mount.assert_identical(&cluster.assert_identical());
    cluster.wait_log(0, DISCARDED);
}

#[test]
fn archive_gets_snapshot() {
    let dir = scratch::on_disk();
    let (store, away) = (dir.path().join("store"), dir.path().join("away"));
    std::fs::create_dir(&store).unwrap();
    let mut restores = Restores::new(&store);
    let flags = [
        "-scrub-rate=0",
        "-memory-limit=256MiB",
        &format!("-archive={}", restores.url()),
    ];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let mut wait_archived = |cluster: &mut ProcessCluster| {
        let snapshot = cluster.assert_identical();
        cluster.wait("the archive", |_| restores.check(&snapshot.bytes));
    };
    let address = cluster.address(0).to_owned();
    execute(&mut cluster, &address, CREATE);
    wait_archived(&mut cluster);
    // A file in place of its directory makes the store fail.
    cluster.pause(0);
    std::fs::rename(&store, &away).unwrap();
    std::fs::write(&store, "").unwrap();
    cluster.resume(0);
    // These entries exceed the cache.
    (0..5).for_each(|_| fill(&mut cluster, "default"));
    corrupt(cluster.data_dir(0));
    // An upload that has read the entries before they were corrupted must not succeed.
    cluster.wait_log(0, "found corruption in the Raft log");
    cluster.pause(0);
    std::fs::remove_file(&store).unwrap();
    std::fs::rename(&away, &store).unwrap();
    cluster.resume(0);
    wait_archived(&mut cluster);
    cluster.wait_log(0, DISCARDED);
}

//! Page repair. Bit flips in a node's database files must be detected, never served, and repaired
//! from peers.
//!
//! `WAL_SEED=n` reproduces the choice of flipped bits.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::seed::{Random, seed};
use wal_tests::stalling_disk::{Calls, Stall};

const PAGE_BYTES: usize = 4096;
const ROWS: u64 = 1500;
/// Scans the whole table. Only the first scan on a node is sure to read every page from the file.
const ALL: &str = "SELECT count(*), sum(length(v)), sum(id) FROM t";
const FLIPS: usize = 5;

/// Creates a table of about 1,500 pages, checkpoints it on every node, and purges the logs.
fn filled(cluster: &mut ProcessCluster) {
    let leader = cluster.wait_leader();
    let fill = format!(
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) \
         INSERT INTO t SELECT i, hex(randomblob(1500)) FROM n"
    );
    let create = "CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)";
    // Create `other` first. At the end of the file, its page would be mistaken for a page of `t`.
    for sql in [
        "CREATE TABLE other(a)",
        "INSERT INTO other VALUES(6)",
        create,
        &fill,
    ] {
        let response = cluster.client().execute_sql(cluster.address(leader), sql);
        let _ = response.expect_success();
    }
    // A checkpointed WAL keeps its frames until the next write resets it.
    snapshot_all(cluster);
    let update = "UPDATE other SET a = 7";
    let response = cluster
        .client()
        .execute_sql(cluster.address(leader), update);
    let _ = response.expect_success();
    snapshot_all(cluster);
}

fn snapshot_all(cluster: &mut ProcessCluster) {
    cluster.wait_converged();
    for node in 0..cluster.size() {
        snapshot(cluster, node);
    }
}

fn snapshot(cluster: &ProcessCluster, node: usize) {
    let response = cluster
        .client()
        .post(cluster.address(node), "/snapshot", "", b"");
    assert!(response.unwrap().status < 300, "node {node}");
}

fn main_file(cluster: &ProcessCluster, node: usize) -> PathBuf {
    cluster.data_dir(node).join("db.sqlite")
}

fn pages(file: &Path) -> usize {
    usize::try_from(file.metadata().unwrap().len()).unwrap() / PAGE_BYTES
}

/// Flips one bit of a file, simulating silent disk corruption.
fn flip(file: &Path, offset: u64, bit: usize) {
    let file: File = OpenOptions::new()
        .read(true)
        .write(true)
        .open(file)
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    byte[0] ^= 1 << bit;
    file.write_all_at(&byte, offset).unwrap();
}

/// Flips one bit in each of `count` random pages of `t`, which has all pages but the first few.
fn flip_pages(random: &mut Random, file: &Path, count: usize) {
    let pages = pages(file);
    let mut chosen = std::collections::BTreeSet::new();
    while chosen.len() < count {
        chosen.insert(4 + random.below(pages - 4));
    }
    for page in chosen {
        let offset = page * PAGE_BYTES + random.below(PAGE_BYTES);
        flip(file, offset as u64, random.below(8));
    }
}

fn repair(cluster: &ProcessCluster, node: usize) -> Value {
    let status = cluster.client().json(cluster.address(node), "/status");
    status.unwrap()["wallaby"]["repair"].clone()
}

#[track_caller]
fn wait(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn corrupt_page_is_repaired_before_statement_returns() {
    let mut random = Random::new(seed());
    // With this limit, the table exceeds the writer's cache.
    let flags = ["-scrub-rate=0", "-memory-limit=128MiB"];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    filled(&mut cluster);
    let client = cluster.client().clone();
    let leader = cluster.wait_leader();
    let intact = cluster.address((leader + 2) % 3);
    let expected = client.query(intact, "none", ALL).unwrap();
    for node in [leader, (leader + 1) % 3] {
        let address = cluster.address(node);
        let file = main_file(&cluster, node);
        let good = std::fs::read(&file).unwrap();
        flip_pages(&mut random, &file, FLIPS);
        assert_ne!(std::fs::read(&file).unwrap(), good);
        assert_eq!(client.query(address, "none", ALL).unwrap(), expected);
        let state = repair(&cluster, node);
        assert_eq!(state["found"], FLIPS, "{state}");
        assert_eq!(state["repaired"], FLIPS, "{state}");
        assert_eq!(state["corrupt_pages"], json!([]));
        assert!(
            std::fs::read(&file).unwrap() == good,
            "the repaired file differs from the original"
        );
        cluster.wait_log(node, "checksum mismatch on page");
    }
    // A write also reads pages, on the write connection. Retry if the leader changes, or if a
    // slow disk makes a repair outlast the write's wait for it.
    loop {
        let leader = cluster.wait_leader();
        let before = repair(&cluster, leader)["repaired"].as_u64().unwrap();
        flip_pages(&mut random, &main_file(&cluster, leader), FLIPS);
        let sql = "UPDATE t SET v = v || 'x'";
        let written = client.execute_sql(cluster.address(leader), sql);
        let is_completed = matches!(written, Outcome::Completed(_));
        if cluster.wait_leader() == leader && is_completed {
            let _ = written.expect_success();
            let after = repair(&cluster, leader)["repaired"].as_u64().unwrap();
            // An earlier attempt may have left pages corrupt.
            assert!(after >= before + FLIPS as u64, "{before}, then {after}");
            break;
        }
        println!("retrying after {written:?}");
    }
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// A delta holds only the changed bytes of a page, so applying it needs an intact base page.
#[test]
fn corrupt_page_is_repaired_before_delta_is_applied() {
    let mut random = Random::new(seed());
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &["-scrub-rate", "0"]);
    if !cluster.use_stalling_disks() {
        return println!("skipped: stalling a disk needs seccomp notifications");
    }
    cluster.start_all(&Formation::Expect);
    filled(&mut cluster);
    let leader = cluster.wait_leader();
    let follower = (leader + 1) % 3;
    // The write now needs the follower, which thus cannot lag until the base pages are gone.
    cluster.kill((leader + 2) % 3);
    let file = main_file(&cluster, follower);
    let all = pages(&file);
    flip_pages(&mut random, &file, all - 10);
    cluster.disk(follower).add(Stall {
        calls: Calls::Syncs,
        path: file,
        delay: None,
    });
    let sql = "UPDATE t SET v = 'z' || substr(v, 2) WHERE id % 97 = 0";
    let written = cluster.client().execute_sql(cluster.address(leader), sql);
    let _ = written.expect_success();
    cluster.wait_log(follower, "fetched valid copies");
    // The first repair outlasts a statement's wait for one, and the leader's idle checkpoint.
    std::thread::sleep(Duration::from_secs(3));
    cluster.disk(follower).set(None);
    cluster.wait_converged();
    let state = repair(&cluster, follower);
    assert!(state["repaired"].as_u64() > Some(5), "{state}");
    assert!(cluster.serving(follower), "{}", cluster.log_text(follower));
    cluster.wait_log(follower, "checksum mismatch on page");
}

#[test]
fn corrupt_wal_frame_is_repaired() {
    let mut random = Random::new(seed());
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &["-scrub-rate", "0"]);
    filled(&mut cluster);
    let client = cluster.client().clone();
    let leader = cluster.wait_leader();
    let follower = (leader + 1) % 3;
    let address = cluster.address(follower).to_owned();
    let update = "UPDATE t SET v = 'new' || substr(v, 4) WHERE id % 4 = 0";
    for _ in 0..10 {
        // The update is idempotent, so it can be retried after an election.
        let outcome = client.execute_sql(cluster.address(leader), update);
        if !matches!(outcome, Outcome::Completed(_)) {
            continue;
        }
        let before = cluster.wait_converged()[0].hash.clone();
        let wal = cluster.data_dir(follower).join("db.sqlite-wal");
        let frames = 375 / 2;
        for _ in 0..FLIPS {
            let frame = random.below(frames);
            let within = 24 + random.below(PAGE_BYTES);
            let offset = 32 + frame * (24 + PAGE_BYTES) + within;
            flip(&wal, offset as u64, random.below(8));
        }
        let sum = "SELECT count(*) FROM t WHERE substr(v, 1, 3) = 'new' AND length(v) = 3000";
        let count = client.query(&address, "none", sum).unwrap();
        assert_eq!(count, [[json!(ROWS / 4)]]);
        snapshot(&cluster, follower);
        assert_eq!(cluster.wait_converged()[0].hash, before);
        if repair(&cluster, follower)["repaired"].as_u64() > Some(0) {
            // Without a repair, the idle node checkpointed the WAL before the flips, so retry.
            cluster.assert_identical();
            cluster.assert_healthy_logs();
            return;
        }
    }
    panic!("no bit flip hit a frame that was in use");
}

#[test]
fn scrub_repairs_unread_pages() {
    let mut random = Random::new(seed());
    let flags = ["-scrub-rate", "1000000000", "-scrub-interval", "100ms"];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    filled(&mut cluster);
    for node in 0..3 {
        let file = main_file(&cluster, node);
        let good = std::fs::read(&file).unwrap();
        flip_pages(&mut random, &file, FLIPS);
        wait("the scrub", || repair(&cluster, node)["repaired"] == FLIPS);
        assert!(
            std::fs::read(&file).unwrap() == good,
            "the repaired file differs from the original"
        );
    }
    let state = repair(&cluster, 0);
    assert!(state["scrub"]["last_complete"].is_string(), "{state}");
    // Concurrent writes and checkpoints must cause no false positives.
    let client = cluster.client().clone();
    for turn in 0..20 {
        let sql = format!("UPDATE t SET v = v || 'y' WHERE id % 20 = {turn}");
        let _ = client
            .execute_sql(cluster.address(0), &sql)
            .expect_success();
    }
    cluster.assert_identical();
    for node in 0..3 {
        assert_eq!(repair(&cluster, node)["found"], FLIPS, "node {node}");
    }
    cluster.assert_healthy_logs();
}

#[test]
fn offline_corruption_is_repaired_after_restart() {
    let mut random = Random::new(seed());
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    filled(&mut cluster);
    let node = (cluster.wait_leader() + 1) % 3;
    for is_clean in [true, false] {
        let file = main_file(&cluster, node);
        if is_clean {
            let _ = cluster.stop(node);
        } else {
            cluster.kill(node);
        }
        let good = std::fs::read(&file).unwrap();
        // Corrupt page 1 too, which SQLite needs to open the database.
        flip(&file, 100 + random.below(3900) as u64, random.below(8));
        flip_pages(&mut random, &file, FLIPS);
        cluster.start_node(node);
        cluster.wait_ready(node);
        wait("the pages to be repaired", || {
            std::fs::read(&file).unwrap() == good
        });
        wait("the list of corrupt pages to be empty", || {
            repair(&cluster, node)["corrupt_pages"] == json!([])
        });
    }
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn corrupt_page_hash_table_is_rebuilt() {
    let mut random = Random::new(seed());
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    filled(&mut cluster);
    for is_clean in [true, false] {
        let before = cluster.wait_converged()[0].hash.clone();
        let table = cluster.data_dir(0).join("pages.hash");
        if is_clean {
            let _ = cluster.stop(0);
        } else {
            cluster.kill(0);
        }
        let bytes = usize::try_from(table.metadata().unwrap().len()).unwrap();
        flip(&table, random.below(bytes) as u64, random.below(8));
        cluster.start_node(0);
        cluster.wait_ready(0);
        assert_eq!(cluster.wait_converged()[0].hash, before);
        assert_eq!(repair(&cluster, 0)["found"], 0);
    }
    cluster.wait_log(0, "page hashes");
    cluster.assert_identical();
}

/// Asserts that writes queued around one that needs the corrupt page execute exactly once.
fn expect_queued_once(address: &str) {
    let client = Client::new(Duration::from_secs(60));
    let queue = |sql: &str, options: &str| {
        let path = format!("/db/execute?queue{options}");
        let body = json!([sql]).to_string();
        let response = client.post(address, &path, "application/json", body.as_bytes());
        assert_eq!(response.unwrap().status, 200);
    };
    queue("INSERT INTO other VALUES(9)", "");
    queue("UPDATE t SET v = v || 'x'", "");
    queue("INSERT INTO other VALUES(10)", "&wait");
    let sql = "SELECT group_concat(a) FROM other WHERE a > 8";
    let rows = client.query(address, "weak", sql).unwrap();
    assert_eq!(rows, [[json!("9,10")]]);
}

#[test]
fn single_node_rejects_corrupt_page_until_restore() {
    let mut random = Random::new(seed());
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    filled(&mut cluster);
    let client = Client::new(Duration::from_secs(5));
    let address = cluster.address(0).to_owned();
    let backup = client.download(&address, "/db/backup").unwrap();
    assert_eq!(backup.status, 200);
    // Remove every other copy of the pages: the snapshot has purged the log, and a restart resets
    // the WAL.
    let _ = cluster.stop(0);
    cluster.start_node(0);
    cluster.wait_ready(0);
    flip_pages(&mut random, &main_file(&cluster, 0), 1);
    let expect_rejection = |path: &str, sql: &str| {
        let body = json!([sql]).to_string();
        let response = client.post(&address, path, "application/json", body.as_bytes());
        let response = response.unwrap();
        assert_eq!(response.status, 503, "{}", response.body);
        assert!(response.body.contains("is corrupt"), "{}", response.body);
        assert!(response.body.contains("/db/load"), "{}", response.body);
    };
    expect_rejection("/db/query", ALL);
    expect_rejection("/db/execute", "UPDATE t SET v = v || 'x'");
    assert_eq!(
        repair(&cluster, 0)["corrupt_pages"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    super::health::wait_problems(&mut cluster, &[["critical", "corruption", "node1"]]);
    // Statements that do not need the page still succeed.
    let other = client
        .query(&address, "weak", "SELECT a FROM other")
        .unwrap();
    assert_eq!(other, [[json!(7)]]);
    let insert = client.execute_sql(&address, "INSERT INTO other VALUES(8)");
    let _ = insert.expect_success();
    expect_queued_once(&address);
    let load = client.post(
        &address,
        "/db/load",
        "application/octet-stream",
        &backup.bytes,
    );
    let load = load.unwrap();
    assert_eq!(load.status, 200, "{}", load.body);
    assert_eq!(client.query(&address, "weak", ALL).unwrap()[0][0], ROWS);
    snapshot(&cluster, 0);
    wait("the list of corrupt pages to be empty", || {
        repair(&cluster, 0)["corrupt_pages"] == json!([])
    });
    cluster.assert_identical();
}

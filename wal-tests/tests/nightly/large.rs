//! Large transactions and large databases. A large transaction causes no election, uses bounded
//! memory and does not block reads. The cost of a restart depends on the log since the last
//! checkpoint, not on the database size.
//!
//! - `WAL_LARGE_MIB=300 cargo test-optimized --test nightly large` sets the transaction size (default 24).
//! - `WAL_RESTART_MIB` sets the size of the restarted database (default 384).
//! - `WAL_ELECTION` sets the election timeout. The test uses 2s to tolerate busy machines; the
//!   server's default is 250ms.
//!
//! `-- --nocapture` prints measurements. For realistic ones, set `WAL_BINARY` to a release build.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::json;
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};

const MIB: u64 = 1 << 20;
/// Less than the nightly transaction. Most of the default one is spooled too.
const MEMORY_LIMIT_BYTES: u64 = 256 * MIB;
/// Generous enough for a busy machine.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(600);

fn mebibytes(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |mib| mib.parse().unwrap())
}

/// Reads a numeric field from a file in `/proc/PID`, such as `VmHWM` in `status`.
fn process_number(cluster: &ProcessCluster, node: usize, file: &str, name: &str) -> u64 {
    let path = format!("/proc/{}/{file}", cluster.process_id(node));
    let text = std::fs::read_to_string(path).unwrap();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .unwrap();
    let number = line.trim_start_matches(':').split_whitespace().next();
    number.unwrap().parse().unwrap()
}

/// Returns the peak resident memory of the node's process.
fn peak_bytes(cluster: &ProcessCluster, node: usize) -> u64 {
    process_number(cluster, node, "status", "VmHWM") * 1024
}

fn term(cluster: &ProcessCluster, node: usize) -> String {
    let status = cluster.client().json(cluster.address(node), "/status");
    status.unwrap()["store"]["raft"]["term"]
        .to_string()
        .replace('"', "")
}

fn last_log_index(cluster: &ProcessCluster, node: usize) -> u64 {
    let status = cluster.client().json(cluster.address(node), "/status");
    let raft = &status.unwrap()["store"]["raft"];
    raft["last_log_index"]
        .to_string()
        .trim_matches('"')
        .parse()
        .unwrap()
}

/// Background clients that read continuously from every node.
struct Readers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Reads>>,
}

#[derive(Default)]
struct Reads {
    served: usize,
    slowest: Duration,
    failures: Vec<String>,
}

impl Readers {
    fn start(addresses: &[String]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let reader = |address: &String| {
            let (stop, address) = (Arc::clone(&stop), address.clone());
            std::thread::spawn(move || {
                let client = Client::new(Duration::from_secs(60));
                let mut reads = Reads::default();
                while !stop.load(Ordering::Relaxed) {
                    for level in ["none", "weak", "linearizable"] {
                        let begun = Instant::now();
                        match client.query(&address, level, "SELECT count(*) FROM small") {
                            Ok(rows) if rows[0][0] == json!(1) => reads.served += 1,
                            other => reads.failures.push(format!("{address} {level}: {other:?}")),
                        }
                        reads.slowest = reads.slowest.max(begun.elapsed());
                    }
                    std::thread::sleep(Duration::from_millis(20));
                }
                reads
            })
        };
        let threads = addresses.iter().map(reader).collect();
        Self { stop, threads }
    }

    fn stop(self) -> Vec<Reads> {
        self.stop.store(true, Ordering::Relaxed);
        let join = |thread: JoinHandle<Reads>| thread.join().unwrap();
        self.threads.into_iter().map(join).collect()
    }
}

/// Runs one statement while concurrent readers check that every node stays available.
fn run(cluster: &ProcessCluster, node: usize, what: &str, sql: &str) {
    let readers = Readers::start(&cluster.addresses());
    let client = Client::new(TRANSACTION_TIMEOUT);
    let begun = Instant::now();
    let endpoint = "/db/execute?raft_index";
    let response = client.write(cluster.address(node), endpoint, &json!([sql]));
    let elapsed = begun.elapsed();
    let reads = readers.stop();
    let _ = response.expect_success();
    let served: Vec<usize> = reads.iter().map(|reads| reads.served).collect();
    let slowest = reads.iter().map(|reads| reads.slowest).max().unwrap();
    println!("{what}: {elapsed:.1?}; reads served {served:?}, the slowest in {slowest:.0?}");
    let peaks: Vec<u64> = (0..cluster.size())
        .map(|node| peak_bytes(cluster, node) / MIB)
        .collect();
    println!(
        "VmHWM so far {peaks:?} MiB, the leader is node {}",
        node + 1
    );
    for reads in &reads {
        assert_eq!(reads.failures, [""; 0], "concurrent reads failed");
        assert!(reads.served > 0, "no concurrent read ran");
    }
}

#[test]
fn large_transaction_keeps_leader_and_bounds_memory() {
    let mib = mebibytes("WAL_LARGE_MIB", 24);
    let limit = MEMORY_LIMIT_BYTES.to_string();
    // Much shorter than the transaction, much longer than scheduling delays on a busy machine.
    let election = std::env::var("WAL_ELECTION").unwrap_or_else(|_| "2s".to_owned());
    let flags = ["-memory-limit", &limit, "-raft-election-timeout", &election];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    let leader = cluster.wait_leader();
    let setup = json!([
        "CREATE TABLE large(id INTEGER PRIMARY KEY, payload BLOB)",
        "CREATE TABLE small(v)",
        "INSERT INTO small VALUES(1)"
    ]);
    let _ = cluster
        .client()
        .execute(cluster.address(leader), &setup)
        .expect_success();
    cluster.wait_all_ready();
    let terms: Vec<String> = (0..3).map(|node| term(&cluster, node)).collect();
    let before: Vec<u64> = (0..3).map(|node| peak_bytes(&cluster, node)).collect();
    let first = last_log_index(&cluster, leader);

    let rows = mib * 10;
    let insert = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
         INSERT INTO large SELECT i, randomblob(104857) FROM n"
    );
    run(&cluster, leader, &format!("INSERT of {mib} MiB"), &insert);
    let second = last_log_index(&cluster, leader);
    assert!(
        second - first >= mib / 2,
        "too few chunks: {first} to {second}"
    );
    run(&cluster, leader, &format!("VACUUM of {mib} MiB"), "VACUUM");
    let third = last_log_index(&cluster, leader);
    assert!(
        third - second >= mib / 2,
        "too few chunks: {second} to {third}"
    );
    let index = "CREATE INDEX all_of_it ON large(payload)";
    run(
        &cluster,
        leader,
        &format!("CREATE INDEX of {mib} MiB"),
        index,
    );
    let fourth = last_log_index(&cluster, leader);
    assert!(
        fourth - third >= mib / 2,
        "too few chunks: {third} to {fourth}"
    );

    cluster.wait_all_ready();
    let snapshot = cluster.assert_identical();
    assert!(snapshot.bytes.len() as u64 >= mib * MIB);
    for node in 0..3 {
        let peak = peak_bytes(&cluster, node);
        let role = if node == leader { "leader" } else { "follower" };
        println!(
            "{role}: term {}, VmHWM {} MiB, {} MiB before",
            term(&cluster, node),
            peak / MIB,
            before[node] / MIB
        );
        assert_eq!(term(&cluster, node), terms[node], "an election took place");
        assert!(
            peak < MEMORY_LIMIT_BYTES,
            "node {} took {peak} bytes",
            node + 1
        );
    }
    assert_eq!(cluster.wait_leader(), leader);
    cluster.assert_healthy_logs();
}

#[test]
fn builds_index_larger_than_heap_limit() {
    let flags = ["-db-max-heap", "33554432"];
    let cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let client = Client::new(TRANSACTION_TIMEOUT);
    let statements = json!([
        "CREATE TABLE large(payload BLOB)",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 640)
         INSERT INTO large SELECT randomblob(104857) FROM n",
        "CREATE INDEX all_of_it ON large(payload)"
    ]);
    let _ = client
        .execute(cluster.address(0), &statements)
        .expect_success();
    let (level, first) = (
        "none",
        "SELECT count(*) FROM large INDEXED BY all_of_it WHERE payload > ''",
    );
    let rows = client.query(cluster.address(0), level, first).unwrap();
    assert_eq!(rows[0][0], json!(640));
}

/// Kills and restarts a single node with a database of `mib` MiB. Returns the time until the node
/// is ready, and the bytes that it has read by then, apart from the WAL.
fn restart(mib: u64) -> (Duration, u64) {
    let flags = ["-log-tail", "8388608", "-log-segment", "8388608"];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let table = "CREATE TABLE large(id INTEGER PRIMARY KEY, payload BLOB)";
    let client = Client::new(TRANSACTION_TIMEOUT);
    let _ = client
        .execute_sql(cluster.address(0), table)
        .expect_success();
    for _ in 0..mib / 2 {
        let insert = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20) \
                      INSERT INTO large(payload) SELECT randomblob(104857) FROM n";
        let _ = client
            .execute_sql(cluster.address(0), insert)
            .expect_success();
    }
    // On a busy machine, checkpoints and purging fall behind the writes.
    cluster.wait("the log to be purged", |cluster| {
        let status = cluster.client().json(cluster.address(0), "/status");
        let bytes = status.unwrap()["wallaby"]["log_bytes"].as_u64().unwrap();
        (bytes <= 40 * MIB)
            .then_some(())
            .ok_or(format!("{bytes} bytes"))
    });
    cluster.kill(0);
    // The WAL grows for as long as a checkpoint waits for its syncs, so a busy disk decides its
    // size. Recovery reads it twice: once to verify and once to copy.
    let wal = std::fs::metadata(cluster.data_dir(0).join("db.sqlite-wal"));
    let wal_bytes = wal.unwrap().len();
    let begun = Instant::now();
    cluster.start_node(0);
    cluster.wait_ready(0);
    let elapsed = begun.elapsed();
    let read = process_number(&cluster, 0, "io", "rchar").saturating_sub(2 * wal_bytes);
    let peak = peak_bytes(&cluster, 0) / MIB;
    let client = Client::new(TRANSACTION_TIMEOUT);
    let rows = client.query(cluster.address(0), "strong", "SELECT count(*) FROM large");
    assert_eq!(rows.unwrap()[0][0], json!(mib / 2 * 20));
    println!(
        "{mib} MiB: ready after {elapsed:.2?}, {} KiB read besides {} KiB of WAL, VmHWM {peak} MiB",
        read / 1024,
        wal_bytes / 1024
    );
    (elapsed, read)
}

#[test]
fn crash_restart_does_not_read_whole_database() {
    // A restart reads the retained log tail (8 MiB), the segments that await purging (3 of 8 MiB),
    // and the entries after the checkpoint record, which are replayed. That adds up to less than
    // half of this limit.
    let log_bytes_max = 192 * MIB;
    let mib = mebibytes("WAL_RESTART_MIB", 384);
    assert!(
        mib * MIB >= 2 * log_bytes_max,
        "the database is too small to distinguish from the log"
    );
    let (_, small) = restart(4);
    let (_, large) = restart(mib);
    for read in [small, large] {
        assert!(read < log_bytes_max, "{read} bytes read");
    }
}

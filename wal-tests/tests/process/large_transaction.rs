//! Kills or pauses nodes while a large transaction is being replicated in chunks.
//!
//! `WAL_ATTEMPTS=50 cargo test-optimized --test process large_transaction::` sets the number of attempts
//! (default 3).

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::json;
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::seed::{Random, seed};

/// Small chunks provide many interruption points. Small segments and no log tail force a snapshot
/// transfer to a node that was down for a while.
const FLAGS: [&str; 10] = [
    "-entry-bytes",
    "131072",
    "-spool-bytes",
    "1048576",
    "-log-tail",
    "0",
    "-log-segment",
    "1048576",
    "-raft-snap-wal-size",
    "1048576",
];
/// Rows per transaction, of 10 KiB each.
const ROWS: u64 = 600;
/// Lower bound on the number of 128 KiB chunks in a transaction.
const CHUNKS: u64 = 45;

fn attempts(default: usize) -> usize {
    std::env::var("WAL_ATTEMPTS").map_or(default, |attempts| attempts.parse().unwrap())
}

fn start() -> ProcessCluster {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &FLAGS);
    let leader = cluster.wait_leader();
    let table = "CREATE TABLE big(batch INTEGER, payload BLOB)";
    let _ = cluster
        .client()
        .execute_sql(cluster.address(leader), table)
        .expect_success();
    cluster
}

/// Starts a large transaction on a new thread.
fn begin(cluster: &ProcessCluster, node: usize, batch: usize) -> JoinHandle<Outcome> {
    let address = cluster.address(node).to_owned();
    let sql = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) \
         INSERT INTO big SELECT {batch}, randomblob(10240) FROM n"
    );
    std::thread::spawn(move || Client::new(Duration::from_secs(30)).execute_sql(&address, &sql))
}

fn number(cluster: &ProcessCluster, node: usize, name: &str) -> Option<u64> {
    let client = Client::new(Duration::from_secs(1));
    let status = client.json(cluster.address(node), "/status").ok()?;
    let raft = status["store"]["raft"][name].as_str();
    raft.map_or_else(
        || status["wallaby"][name].as_u64(),
        |text| text.parse().ok(),
    )
}

/// Waits until the node's log reaches index `upto` or the transaction has finished.
fn wait_index(cluster: &ProcessCluster, node: usize, upto: u64, running: &JoinHandle<Outcome>) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while number(cluster, node, "last_log_index").is_none_or(|last| last < upto) {
        if running.is_finished() {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "timed out waiting for entry {upto}"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Returns the batch numbers in the table, and asserts that each batch has all of its rows.
#[track_caller]
fn batches(cluster: &ProcessCluster, node: usize) -> Vec<u64> {
    let sql = "SELECT batch, count(*) FROM big GROUP BY batch ORDER BY batch";
    let rows = cluster.client().query(cluster.address(node), "strong", sql);
    let count = |row: &Vec<serde_json::Value>| {
        assert_eq!(row[1], json!(ROWS), "rows of batch {}", row[0]);
        row[0].as_u64().unwrap()
    };
    rows.unwrap().iter().map(count).collect()
}

/// Asserts that the outcome reported to the client matches the database.
fn check_outcome(batch: usize, outcome: &Outcome, found: &[u64]) {
    let there = found.contains(&(batch as u64));
    match outcome {
        Outcome::Completed(response) => {
            assert_eq!(response.error(), None);
            assert!(there, "acknowledged batch {batch} is missing");
        }
        Outcome::NotCommitted(why) => {
            assert!(!there, "rejected batch {batch} was committed: {why}");
        }
        Outcome::Unknown(_) => {}
    }
}

#[test]
fn large_transaction_is_atomic_across_kills_and_pauses() {
    let mut random = Random::new(seed());
    let mut cluster = start();
    for batch in 0..attempts(3) {
        let leader = cluster.wait_leader();
        let first = cluster.wait("the end of the leader's log", |cluster| {
            number(cluster, leader, "last_log_index").ok_or("no index in /status".to_owned())
        });
        let running = begin(&cluster, leader, batch);
        let chunks = 1 + random.bits() % CHUNKS;
        wait_index(&cluster, leader, first + chunks, &running);
        let late = running.is_finished();
        let victim = match random.below(4) {
            0 => (leader + 1 + random.below(2)) % 3,
            _ => leader,
        };
        let stop = random.below(2) == 0;
        if stop {
            cluster.pause(victim);
            // Long enough for an election if the victim is the leader.
            std::thread::sleep(Duration::from_millis(1500));
            cluster.resume(victim);
        } else {
            cluster.kill(victim);
            if random.below(2) == 0 {
                cluster.wait_leader();
            }
            cluster.start_node(victim);
        }
        let outcome = running.join().unwrap();
        cluster.wait_all_ready();
        let role = if victim == leader {
            "leader"
        } else {
            "follower"
        };
        let how = if stop { "paused" } else { "killed" };
        println!("batch {batch}: {role} {how} after {chunks} chunks (late: {late}): {outcome:?}");
        let found = batches(&cluster, random.below(3));
        check_outcome(batch, &outcome, &found);
    }
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

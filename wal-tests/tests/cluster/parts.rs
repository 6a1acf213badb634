//! Nodes are killed, paused or brought in while a large transaction is on its way in parts.
//!
//! `WAL_ATTEMPTS=50 cargo test-all "cluster parts"` tries more moments than the few of the default.

use std::time::Duration;

use node::{NodeOptions, Refusal, Served};
use wal_tests::apart::simulated;
use wal_tests::linked::{LinkedCluster, PATIENCE, Pending};
use wal_tests::seed::{Random, seed};

/// Rows of a transaction, of 10 KiB each.
const ROWS: i64 = 600;
/// At least so many parts of 128 KiB does one have.
const PARTS: u64 = 45;

fn attempts(default: usize) -> usize {
    std::env::var("WAL_ATTEMPTS").map_or(default, |attempts| attempts.parse().unwrap())
}

/// Small parts, so that there are many moments between them, and small segments and no tail of the
/// log, so that whoever is away for a while needs the whole database.
fn tune(options: &mut NodeOptions) {
    options.entry_bytes_max = 128 << 10;
    options.spool_bytes_max = 1 << 20;
    options.log_tail_bytes = 0;
    options.log_segment_bytes = 1 << 20;
    options.checkpoint_wal_bytes = 1 << 20;
}

fn start(nodes: usize, spares: usize) -> LinkedCluster {
    let cluster = LinkedCluster::start(nodes, spares, tune);
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["CREATE TABLE big(batch INTEGER, payload BLOB)"]);
    let _ = cluster.commit(leader, &["CREATE TABLE filler(payload BLOB)"]);
    cluster
}

/// Begins a large transaction on the leader, and returns when so many of its parts are in the log.
fn begin(cluster: &LinkedCluster, batch: usize, parts: u64) -> Pending {
    let leader = cluster.wait_leader();
    let sql = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) \
         INSERT INTO big SELECT {batch}, randomblob(10240) FROM n"
    );
    let first = cluster.status(leader).last_log_index;
    let pending = cluster.begin(leader, &[&sql], Duration::from_secs(30));
    while cluster.status(leader).last_log_index < first + parts && !pending.is_finished() {
        std::thread::sleep(Duration::from_micros(5));
    }
    pending
}

/// What a client was told: nothing, if the node that it asked is gone.
fn told(cluster: &LinkedCluster, pending: Pending) -> Result<Served, Refusal> {
    let answer = cluster.spawn(async { tokio::time::timeout(PATIENCE, pending).await });
    match cluster.join(answer) {
        Ok(answer) => answer.unwrap(),
        Err(_) => Err(Refusal::Unknown("it was killed".to_owned())),
    }
}

/// All nodes have the same, every batch is there whole or not at all, and what clients were told is
/// true.
#[track_caller]
fn check(cluster: &LinkedCluster, outcomes: &[Result<Served, Refusal>]) {
    cluster.wait_ready();
    let database = cluster.assert_identical();
    for (batch, outcome) in (0_i64..).zip(outcomes) {
        let count = "SELECT count(*) FROM big WHERE batch = ?";
        let rows: i64 = database
            .query_row(count, [batch], |row| row.get(0))
            .unwrap();
        let is_right = match outcome {
            Ok(_) => rows == ROWS,
            Err(Refusal::Unknown(_)) => rows == 0 || rows == ROWS,
            Err(_) => rows == 0,
        };
        assert!(is_right, "{rows} rows of batch {batch}: {outcome:?}");
    }
}

#[test]
#[ignore = "long: cargo test-all"]
fn a_large_transaction_survives_killed_and_paused_nodes_whole_or_not_at_all() {
    simulated(|| {
        let mut random = Random::new(seed());
        let mut cluster = start(3, 0);
        let mut outcomes = Vec::new();
        for batch in 0..attempts(12) {
            let parts = 1 + random.bits() % PARTS;
            let pending = begin(&cluster, batch, parts);
            let leader = cluster.wait_leader();
            let others = [(leader + 1) % 3, (leader + 2) % 3];
            let how = match random.below(5) {
                0 => {
                    // The leader goes on, and finds that it has no quorum.
                    others.iter().for_each(|&node| cluster.pause(node));
                    std::thread::sleep(Duration::from_secs(2));
                    others.iter().for_each(|&node| cluster.resume(node));
                    "followers paused"
                }
                1 => {
                    cluster.pause(leader);
                    // Long enough for the others to elect another one.
                    std::thread::sleep(Duration::from_millis(1500));
                    cluster.resume(leader);
                    "leader paused"
                }
                2 => {
                    cluster.kill(others[0]);
                    cluster.start_node(others[0]);
                    "follower killed"
                }
                kind => {
                    cluster.kill(leader);
                    if kind == 3 {
                        cluster.wait_leader();
                    }
                    cluster.start_node(leader);
                    "leader killed"
                }
            };
            let outcome = told(&cluster, pending);
            println!("batch {batch}: {how} after {parts} parts: {outcome:?}");
            outcomes.push(outcome);
            check(&cluster, &outcomes);
        }
    });
}

/// Writes until the leader has purged its log behind what is its end now.
fn purge(cluster: &LinkedCluster) {
    let leader = cluster.wait_leader();
    let end = cluster.status(leader).last_log_index;
    let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 150) \
               INSERT INTO filler SELECT randomblob(10240) FROM n";
    cluster.wait("the log to be purged", |cluster| {
        let _ = cluster.commit(leader, &[sql]);
        std::thread::sleep(Duration::from_millis(300));
        let purged = cluster.status(leader).purged_index;
        (purged > end)
            .then_some(())
            .ok_or(format!("{purged} of {end}"))
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn a_node_gets_the_whole_database_while_parts_are_in_flight() {
    simulated(|| {
        let mut random = Random::new(seed());
        let mut cluster = start(3, 1);
        let mut outcomes = Vec::new();
        for batch in 0..attempts(3) {
            // First a node that was never there, then one that was away for too long.
            let late = if batch == 0 {
                3
            } else {
                let follower = (cluster.wait_leader() + 1) % 3;
                cluster.kill(follower);
                follower
            };
            purge(&cluster);
            let pending = begin(&cluster, batch, random.bits() % PARTS);
            cluster.start_node(late);
            outcomes.push(told(&cluster, pending));
            check(&cluster, &outcomes);
        }
    });
}

/// The quorum that is to commit the transaction needs the node that needs the database first.
#[test]
fn a_large_transaction_waits_for_a_follower_that_needs_the_whole_database() {
    simulated(|| {
        let mut cluster = start(3, 0);
        let leader = cluster.wait_leader();
        let (behind, lost) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.kill(behind);
        purge(&cluster);
        let pending = begin(&cluster, 0, 3);
        cluster.kill(lost);
        cluster.start_node(behind);
        let outcomes = [told(&cluster, pending)];
        check(&cluster, &outcomes);
        cluster.start_node(lost);
        check(&cluster, &outcomes);
    });
}

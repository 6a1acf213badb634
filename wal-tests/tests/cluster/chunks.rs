//! Nodes are killed, paused or added while a large transaction is being replicated in chunks.
//!
//! `WAL_ATTEMPTS=50 cargo test-all "cluster chunks"` injects more faults than the default.

use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, Pending, WAIT_TIMEOUT};
use wal_tests::seed::{Random, seed};
use wal_tests::subprocess::simulated;
use wallaby_host::HostConfig;
use wallaby_runtime::requests::{RequestError, SqlResponse};

/// Rows per transaction, of 10 KiB each.
const ROWS: i64 = 600;
const COUNTERS: u64 = 200;
/// Minimum number of 128 KiB chunks per transaction.
const CHUNKS: u64 = 45;

fn attempts(default: usize) -> usize {
    std::env::var("WAL_ATTEMPTS").map_or(default, |attempts| attempts.parse().unwrap())
}

/// Small chunks give many points at which to inject a fault. With small segments and no log tail, a
/// node that was down for a while needs a snapshot.
fn tune(options: &mut HostConfig) {
    options.database.entry_bytes_max = 128 << 10;
    options.database.spool_bytes_max = 1 << 20;
    options.database.log_tail_bytes = 0;
    options.database.log_segment_bytes = 1 << 20;
    options.database.checkpoint_wal_bytes = 1 << 20;
}

fn start(nodes: usize, spares: usize) -> InProcessCluster {
    let cluster = InProcessCluster::start(nodes, spares, tune);
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["CREATE TABLE big(batch INTEGER, payload BLOB)"]);
    let _ = cluster.commit(leader, &["CREATE TABLE filler(payload BLOB)"]);
    // Each counter has its own page, so the chunks of a transaction also have patches.
    let counters = format!(
        "CREATE TABLE counters AS \
         WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {COUNTERS}) \
         SELECT 1000 AS n, randomblob(3000) AS padding FROM n"
    );
    let trigger = format!(
        "CREATE TRIGGER counting AFTER INSERT ON big BEGIN \
         UPDATE counters SET n = n + 1 WHERE rowid = new.rowid % {COUNTERS} + 1; END"
    );
    let _ = cluster.commit(leader, &[&counters, &trigger]);
    cluster
}

/// Starts a large transaction on the leader, and returns once `chunks` chunks are in the log.
fn begin(cluster: &InProcessCluster, batch: usize, chunks: u64) -> Pending {
    let leader = cluster.wait_leader();
    let sql = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) \
         INSERT INTO big SELECT {batch}, randomblob(10240) FROM n"
    );
    let first = cluster.status(leader).last_log_index;
    let pending = cluster.begin(leader, &[&sql], Duration::from_secs(30));
    while cluster.status(leader).last_log_index < first + chunks && !pending.is_finished() {
        std::thread::sleep(Duration::from_micros(5));
    }
    pending
}

/// Returns the client's outcome, which is unknown if the node died before it replied.
fn client_outcome(
    cluster: &InProcessCluster,
    pending: Pending,
) -> Result<SqlResponse, RequestError> {
    let reply = cluster.spawn(async { tokio::time::timeout(WAIT_TIMEOUT, pending).await });
    match cluster.join(reply) {
        Ok(reply) => reply.unwrap(),
        Err(_) => Err(RequestError::Unknown("the node was killed".to_owned())),
    }
}

/// Asserts that all nodes are identical, that every transaction is atomic, and that the outcomes
/// reported to clients match the database.
#[track_caller]
fn check(cluster: &InProcessCluster, outcomes: &[Result<SqlResponse, RequestError>]) {
    cluster.wait_ready();
    let database = cluster.assert_identical();
    let counted = "SELECT sum(n - 1000) = (SELECT count(*) FROM big) FROM counters";
    assert_eq!(database.query_row(counted, [], |row| row.get(0)), Ok(true));
    for (batch, outcome) in (0_i64..).zip(outcomes) {
        let count = "SELECT count(*) FROM big WHERE batch = ?";
        let rows: i64 = database
            .query_row(count, [batch], |row| row.get(0))
            .unwrap();
        let is_right = match outcome {
            Ok(_) => rows == ROWS,
            Err(RequestError::Unknown(_)) => rows == 0 || rows == ROWS,
            Err(_) => rows == 0,
        };
        assert!(is_right, "{rows} rows of batch {batch}: {outcome:?}");
    }
}

#[test]
#[ignore = "long: cargo test-all"]
fn large_transaction_is_atomic_under_faults() {
    simulated(|| {
        let mut random = Random::new(seed());
        let mut cluster = start(3, 0);
        let mut outcomes = Vec::new();
        for batch in 0..attempts(12) {
            let chunks = 1 + random.bits() % CHUNKS;
            let pending = begin(&cluster, batch, chunks);
            let leader = cluster.wait_leader();
            let others = [(leader + 1) % 3, (leader + 2) % 3];
            let how = match random.below(5) {
                0 => {
                    // The leader keeps running and loses its quorum.
                    others.iter().for_each(|&node| cluster.pause(node));
                    std::thread::sleep(Duration::from_secs(2));
                    others.iter().for_each(|&node| cluster.resume(node));
                    "followers paused"
                }
                1 => {
                    cluster.pause(leader);
                    // Long enough for the followers to elect a new leader.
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
            let outcome = client_outcome(&cluster, pending);
            println!("batch {batch}: {how} after {chunks} chunks: {outcome:?}");
            outcomes.push(outcome);
            check(&cluster, &outcomes);
        }
    });
}

/// Writes until the leader has purged its log past the current last index.
fn purge(cluster: &InProcessCluster) {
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
fn snapshot_installs_while_chunks_are_in_flight() {
    simulated(|| {
        let mut random = Random::new(seed());
        let mut cluster = start(3, 1);
        let mut outcomes = Vec::new();
        for batch in 0..attempts(3) {
            // First a new node, then nodes that have fallen behind the purged log.
            let late = if batch == 0 {
                3
            } else {
                let follower = (cluster.wait_leader() + 1) % 3;
                cluster.kill(follower);
                follower
            };
            purge(&cluster);
            let pending = begin(&cluster, batch, random.bits() % CHUNKS);
            cluster.start_node(late);
            outcomes.push(client_outcome(&cluster, pending));
            check(&cluster, &outcomes);
        }
    });
}

/// The only available quorum includes a follower that must install a snapshot first.
#[test]
#[ignore = "long: cargo test-all"]
fn large_transaction_waits_for_follower_snapshot() {
    simulated(|| {
        let mut cluster = start(3, 0);
        let leader = cluster.wait_leader();
        let (behind, lost) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.kill(behind);
        purge(&cluster);
        let pending = begin(&cluster, 0, 3);
        cluster.kill(lost);
        cluster.start_node(behind);
        let outcomes = [client_outcome(&cluster, pending)];
        check(&cluster, &outcomes);
        cluster.start_node(lost);
        check(&cluster, &outcomes);
    });
}

#[test]
fn bulk_update_is_logged_as_patches() {
    simulated(|| {
        let mut cluster = start(3, 0);
        let leader = cluster.wait_leader();
        let logged_bytes = |cluster: &InProcessCluster| {
            let before = cluster.status(leader).log_written;
            let _ = cluster.commit(leader, &["UPDATE counters SET n = n + 1"]);
            cluster.status(leader).log_written - before
        };
        assert!(logged_bytes(&cluster) < COUNTERS * 100);
        // The follower restarts before its next checkpoint, so it replays the patches.
        cluster.wait_converged();
        let follower = (leader + 1) % 3;
        cluster.kill(follower);
        assert!(logged_bytes(&cluster) < COUNTERS * 100);
        cluster.start_node(follower);
        assert!(logged_bytes(&cluster) < COUNTERS * 100);
        let database = cluster.assert_identical();
        let updated = "SELECT min(n), max(n) FROM counters";
        let updated = database.query_row(updated, [], |row| row.try_into());
        assert_eq!(updated, Ok((1003, 1003)));
    });
}

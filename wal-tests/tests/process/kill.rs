//! Kills nodes, including the leader, with SIGKILL under a write load.
//!
//! `WAL_KILLS=30 cargo test-optimized --test process kill -- --nocapture` sets the number of kills (default
//! 6) and prints a summary.

use std::time::Duration;

use wal_tests::checker::{self, Violation};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::seed::{Random, seed};
use wal_tests::workload::{self, CommitStatus, Workload};

/// Waits until `more` additional rows are acknowledged.
fn wait_acknowledged(cluster: &mut ProcessCluster, workload: &Workload, more: usize) {
    let goal = workload.acknowledged() + more;
    cluster.wait("rows to be acknowledged", |_| {
        match workload.acknowledged() {
            found if found >= goal => Ok(()),
            found => Err(format!("{found} of {goal}")),
        }
    });
}

/// Returns the key and payload of every row, from a linearizable read through `node`.
fn rows(cluster: &ProcessCluster, node: usize) -> Vec<(String, String)> {
    let sql = "SELECT key, payload FROM item";
    let rows = cluster
        .client()
        .query(cluster.address(node), "linearizable", sql)
        .unwrap();
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    rows.iter()
        .map(|row| (text(&row[0]), text(&row[1])))
        .collect()
}

/// Kills and restarts one node or all nodes, sometimes while another node is paused. Returns the
/// number of processes killed.
fn kill_some(cluster: &mut ProcessCluster, workload: &Workload, random: &mut Random) -> usize {
    wait_acknowledged(cluster, workload, ROWS_BETWEEN_KILLS);
    // The paused node, possibly the leader, resumes with a stale view of the cluster.
    let paused = (random.below(3) == 0).then(|| random.below(3));
    if let Some(node) = paused {
        cluster.pause(node);
    }
    let victims = match random.below(6) {
        // Killing every node leaves only the state on disk.
        0 => vec![0, 1, 2],
        1 | 2 => vec![random.below(3)],
        _ => vec![cluster.wait_leader()],
    };
    println!("kill: nodes {victims:?}, paused {paused:?}");
    for &victim in &victims {
        cluster.kill(victim);
    }
    let paused = paused.filter(|node| !victims.contains(node));
    if victims.len() == 1 && paused.is_none() {
        let rows = [0, ROWS_BETWEEN_KILLS, 6 * ROWS_BETWEEN_KILLS][random.below(3)];
        wait_acknowledged(cluster, workload, rows);
    }
    for &victim in &victims {
        cluster.start_node(victim);
    }
    if let Some(node) = paused {
        cluster.resume(node);
    }
    // Otherwise the next kill may hit a node that is still catching up.
    if random.below(3) > 0 {
        cluster.wait_all_ready();
    }
    victims.len()
}

#[test]
fn acknowledged_writes_survive_sigkill() {
    let kills: usize = std::env::var("WAL_KILLS").map_or(6, |kills| kills.parse().unwrap());
    let mut random = Random::new(seed());
    // Frequent checkpoints make a restart begin at a checkpoint record instead of the genesis
    // entry. A short log forces a snapshot transfer to a node that was down for long.
    let flags = [
        "-raft-snap-wal-size",
        "131072",
        "-log-segment",
        "1048576",
        "-log-tail",
        "0",
    ];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    let _ = cluster
        .client()
        .execute_sql(cluster.address(0), workload::TABLE)
        .expect_success();
    let addresses = cluster.addresses();
    let workload = Workload::start("w", &addresses, 4, Duration::from_secs(3), &mut random);

    let mut processes = 0;
    for _ in 0..kills {
        processes += kill_some(&mut cluster, &workload, &mut random);
    }

    wait_acknowledged(&mut cluster, &workload, ROWS_BETWEEN_KILLS);
    let history = workload.stop();
    cluster.wait_all_ready();
    let snapshot = cluster.assert_identical();
    let acknowledged = history.count(CommitStatus::Acknowledged);
    let found = rows(&cluster, random.below(3));
    let violations = checker::check(&history, &found);
    let broken = |kind: fn(&Violation) -> bool| violations.iter().filter(|it| kind(it)).count();
    let logs: String = (0..3).map(|node| cluster.log_text(node)).collect();
    let snapshots = logs.matches("receiving snapshot from").count();
    println!(
        "{kills} kills of {processes} processes, {snapshots} snapshots sent: {acknowledged} rows \
         acknowledged, {} rejected, {} unknown; {} found, {} lost, {} invented, {} violations in \
         total; databases identical, {} bytes",
        history.count(CommitStatus::Rejected),
        history.count(CommitStatus::Unknown),
        found.len(),
        broken(|it| matches!(it, Violation::Lost(_))),
        broken(|it| matches!(it, Violation::Phantom(_))),
        violations.len(),
        snapshot.bytes.len()
    );
    assert_eq!(violations, []);
    let on_disk = cluster
        .open(&snapshot)
        .query_row("SELECT count(*) FROM item", [], |row| row.get(0));
    assert_eq!(
        on_disk,
        Ok(i64::try_from(found.len()).unwrap()),
        "rows in the snapshot"
    );
    assert!(
        acknowledged >= kills * ROWS_BETWEEN_KILLS,
        "too few writes to prove anything"
    );
    cluster.assert_healthy_logs();
}

/// Enough rows for every writer to take part in several batches.
const ROWS_BETWEEN_KILLS: usize = 40;

/// Entries after the checkpoint record must survive even with `--log-tail=0`, because startup has no
/// other source for them.
#[test]
fn log_retains_entries_after_checkpoint_record() {
    const ROUNDS: i64 = 3;
    const ROWS: i64 = 6;
    let flags = [
        "-raft-snap-wal-size=1073741824",
        "-raft-snap=1000000",
        "-log-segment=1048576",
        "-log-tail=0",
    ];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let address = cluster.address(0).to_owned();
    let execute = |cluster: &ProcessCluster, sql: &str| {
        let response = cluster.client().execute_sql(&address, sql);
        let _ = response.expect_success();
    };
    execute(&cluster, "CREATE TABLE t(v)");
    for round in 1..=ROUNDS {
        let snapshot = cluster.client().post(&address, "/snapshot", "", b"");
        assert_eq!(snapshot.unwrap().status, 200, "round {round}");
        for _ in 0..ROWS {
            // Each row is larger than one log segment.
            execute(&cluster, "INSERT INTO t VALUES(randomblob(1500000))");
        }
        // Give any pending log purge time to run.
        std::thread::sleep(Duration::from_millis(500));
        cluster.kill(0);
        cluster.start_node(0);
        cluster.wait_ready(0);
        let rows = cluster
            .client()
            .query(&address, "strong", "SELECT count(*) FROM t");
        assert_eq!(rows.unwrap()[0][0], serde_json::json!(round * ROWS));
    }
    cluster.assert_healthy_logs();
}

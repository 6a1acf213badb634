//! Back-pressure: the leader's memory stays bounded while a follower is stalled. The resumed
//! follower catches up from the log, or from a snapshot if the log has been purged.
//!
//! `WAL_MIB=2000 cargo test --release --workspace --test process back_pressure -- --nocapture` writes more than
//! the default of 160 MiB and prints the leader's memory use.

use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::stalling_disk::{Calls, Stall};

const CREATE: &str = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";
/// A 4 MiB transaction, replicated in chunks of at most 2 MiB.
const INSERT: &str = "INSERT INTO t(v) VALUES(randomblob(4194304))";
const INSERT_MIB: u64 = 4;
/// Covers the log cache (64 MiB), the stream window (16 MiB, which QUIC may hold twice), one
/// in-flight transaction and allocator overhead. This is far less than the test writes.
const GROWTH_MIB_MAX: u64 = 112;

/// The log that a node retains: the tail plus two partly used segments.
const LOG_MIB_KEPT: u64 = 64;

/// Returns the anonymous (not file-backed) memory of a process in MiB.
fn anonymous_mib(process: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.unwrap().trim().trim_end_matches(" kB");
    kib.parse::<u64>().unwrap() >> 10
}

/// Returns the size of a node's log on disk in MiB.
fn log_mib(cluster: &ProcessCluster, node: usize) -> u64 {
    let segments = std::fs::read_dir(cluster.data_dir(node).join("log")).unwrap();
    // A segment may be deleted concurrently.
    let sizes = segments.filter_map(|segment| segment.ok()?.metadata().ok());
    sizes.map(|segment| segment.len()).sum::<u64>() >> 20
}

/// Writes through a node, with retries. An election on a busy machine can cause a duplicate row.
fn write(cluster: &mut ProcessCluster, through: usize, sql: &str) {
    cluster.wait("a write", |cluster| {
        let address = cluster.address(through);
        match cluster.client().execute_sql(address, sql) {
            Outcome::Completed(response) if response.error().is_none() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn stalled_follower_uses_bounded_leader_memory() {
    let mib: u64 = std::env::var("WAL_MIB").map_or(160, |mib| mib.parse().unwrap());
    assert!(mib > GROWTH_MIB_MAX, "WAL_MIB must exceed the memory bound");
    // Keep the log short, so that new entries are purged soon.
    let flags = ["-log-segment", "8388608", "-log-tail", "33554432"];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    let leader = cluster.wait_leader();
    let (paused, other) = ((leader + 1) % 3, (leader + 2) % 3);
    write(&mut cluster, leader, CREATE);
    for _ in 0..4 {
        write(&mut cluster, leader, INSERT);
    }
    let process = cluster.process_id(leader);
    let before = anonymous_mib(process);
    cluster.pause(paused);
    let mut most = before;
    for _ in 0..mib / INSERT_MIB {
        write(&mut cluster, leader, INSERT);
        most = most.max(anonymous_mib(process));
    }
    println!("{mib} MiB written: the leader used {before} MiB before, {most} MiB at peak");
    let growth = most - before;
    assert!(
        growth < GROWTH_MIB_MAX,
        "{growth} MiB for {mib} MiB written"
    );
    // A fast machine finishes writing before the first checkpoint purges the log. Wait for both
    // running nodes, because either may be the leader when the paused node resumes.
    for node in [leader, other] {
        cluster.wait("the log to be purged", |cluster| {
            let left = log_mib(cluster, node);
            let is_gone = left < mib - LOG_MIB_KEPT;
            is_gone.then_some(()).ok_or(format!("{left} MiB"))
        });
    }
    cluster.resume(paused);
    cluster.wait_ready(paused);
    let log = cluster.log_text(paused);
    assert!(log.contains("receiving snapshot from"), "{log}");
    // After a short pause, the follower catches up from the log.
    let snapshots = log.matches("receiving snapshot from").count();
    cluster.pause(other);
    for _ in 0..3 {
        write(&mut cluster, paused, INSERT);
    }
    cluster.resume(other);
    cluster.wait_ready(other);
    assert!(!cluster.log_text(other).contains("receiving snapshot from"));
    let log = cluster.log_text(paused);
    assert_eq!(log.matches("receiving snapshot from").count(), snapshots);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn entries_that_await_their_apply_stay_on_disk() {
    const MIB: u64 = 96;
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &["-memory-limit=256MiB"]);
    if !cluster.use_stalling_disks() {
        return println!("skipped: stalling a disk needs seccomp notifications");
    }
    cluster.start_all(&Formation::Expect);
    let leader = cluster.wait_leader();
    let slow = (leader + 1) % 3;
    write(&mut cluster, leader, CREATE);
    write(&mut cluster, leader, INSERT);
    let _ = cluster.wait_converged();
    let process = cluster.process_id(slow);
    let before = anonymous_mib(process);
    cluster.disk(slow).set(Some(Stall {
        calls: Calls::Writes,
        path: cluster.data_dir(slow).join("db.sqlite-wal"),
        delay: None,
    }));
    for _ in 0..MIB / INSERT_MIB {
        write(&mut cluster, leader, INSERT);
    }
    cluster.wait("the entries to arrive", |cluster| {
        let mib = log_mib(cluster, slow);
        (mib >= MIB).then_some(()).ok_or(format!("{mib} MiB"))
    });
    let growth = anonymous_mib(process).saturating_sub(before);
    println!("the follower has grown by {growth} MiB");
    assert!(growth < MIB * 2 / 3);
    cluster.disk(slow).set(None);
    let _ = cluster.assert_identical();
}

//! Low-resource machines: one CPU and 256 MiB of memory are enough for a node with a database of
//! `WAL_SMALL_MIB` MiB (default 160).
//!
//! If this process can create a cgroup, the kernel enforces the limits. Otherwise the node uses all
//! CPUs, and the test checks only its anonymous memory.

use std::io::Write as _;
use std::time::Duration;

use serde_json::json;
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::control_group::ControlGroup;

const MIB: u64 = 1 << 20;
/// Total memory of the machine.
const MEMORY_BYTES: u64 = 256 * MIB;
/// Limit on the node's anonymous memory. The rest is for the page cache and the system.
const ANONYMOUS_BYTES_MAX: u64 = 192 * MIB;

/// Returns the node's resident anonymous memory.
fn anonymous_bytes(cluster: &ProcessCluster) -> u64 {
    let path = format!("/proc/{}/status", cluster.process_id(0));
    let status = std::fs::read_to_string(path).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.unwrap().split_whitespace().next().unwrap();
    kib.parse::<u64>().unwrap() * 1024
}

#[test]
fn large_database_runs_in_256_mib() {
    let mib = std::env::var("WAL_SMALL_MIB").map_or(160, |mib| mib.parse().unwrap());
    let cgroup = ControlGroup::create(MEMORY_BYTES);
    // In a cgroup, the node finds the limit itself.
    let flags = ["-memory-limit=256MiB"];
    let flags = if cgroup.is_ok() { &[][..] } else { &flags };
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, flags);
    match &cgroup {
        Ok(cgroup) => cgroup.confine(&mut cluster, 0),
        // Write to stderr directly, because the test harness captures the output of passing tests.
        Err(why) => drop(writeln!(
            std::io::stderr(),
            "skipped: cannot create a 256 MiB cgroup: {why}"
        )),
    }
    cluster.start_all(&Formation::Join);
    let address = cluster.address(0).to_owned();
    let client = Client::new(Duration::from_secs(600));
    let table = "CREATE TABLE large(id INTEGER PRIMARY KEY, number, payload BLOB)";
    let _ = client.execute_sql(&address, table).expect_success();
    let mut peak = 0;
    // 16 rows are 1 MiB.
    for _ in 0..mib / 8 {
        let insert = "INSERT INTO large(number, payload) WITH RECURSIVE n(i) AS \
                      (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 128) \
                      SELECT random(), randomblob(65536) FROM n";
        let _ = client.execute_sql(&address, insert).expect_success();
        peak = anonymous_bytes(&cluster).max(peak);
    }
    let work = json!([
        "CREATE INDEX numbers ON large(number)",
        "UPDATE large SET number = number / 2 WHERE id % 10 = 0",
    ]);
    let _ = client.execute(&address, &work).expect_success();
    let sql = "SELECT count(*), sum(length(payload)) FROM large";
    let expected = vec![vec![json!(mib * 16), json!(mib * MIB)]];
    for _ in 0..2 {
        assert_eq!(client.query(&address, "strong", sql), Ok(expected.clone()));
        peak = anonymous_bytes(&cluster).max(peak);
        cluster.kill(0);
        cluster.start_node(0);
        cluster.wait_ready(0);
    }
    println!("{mib} MiB: {} MiB peak anonymous memory", peak / MIB);
    assert!(peak < ANONYMOUS_BYTES_MAX, "{peak} bytes");
    if let Ok(cgroup) = &cgroup {
        assert_eq!(cgroup.kills(), 0);
    }
    cluster.assert_healthy_logs();
    // The node must exit before the cgroup is removed.
    drop(cluster);
}

/// Excludes the executable, whose size depends on the build. The `release` check measures the total
/// for the shipped binary.
#[test]
fn idle_node_uses_little_memory() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    std::thread::sleep(Duration::from_secs(2));
    let own = anonymous_bytes(&cluster);
    // About 7 MiB, including the allocator's pages for each thread and size class.
    assert!(own < 10 * MIB, "{own} bytes");
}

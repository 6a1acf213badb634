//! Loads a database larger than any in-memory buffer of a node: `WAL_LOAD_MIB` MiB (default 160).

use std::time::Duration;

use serde_json::json;
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::marked;
use wal_tests::scratch;

/// Long timeouts, because the machine may be busy and elections are not under test.
const FLAGS: [&str; 9] = [
    // The caches of pages grow with this limit.
    "-memory-limit=512MiB",
    "-entry-bytes",
    "131072",
    "-spool-bytes",
    "1048576",
    "-raft-heartbeat-timeout",
    "500ms",
    "-raft-election-timeout",
    "5s",
];

#[test]
fn large_load_uses_bounded_memory() {
    let dir = scratch::on_disk();
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &FLAGS);
    let leader = cluster.wait_leader();
    let client = Client::new(Duration::from_secs(600));
    let warm = marked::file(dir.path(), 1, 250);
    let mib = std::env::var("WAL_LOAD_MIB").map_or(160, |mib| mib.parse().unwrap());
    let row_count = mib * 135;
    let large = marked::file(dir.path(), 2, row_count);
    assert!(large.len() as u64 >= mib << 20);
    let through = cluster.address((leader + 1) % 3).to_owned();
    let response = client.post(&through, "/db/load", "", &warm).unwrap();
    assert_eq!(response.status, 200, "{}", response.body);
    let memory = |node: usize| {
        let path = format!("/proc/{}/status", cluster.process_id(node));
        let status = std::fs::read_to_string(path).unwrap();
        let line = status
            .lines()
            .find(|line| line.starts_with("VmHWM:"))
            .unwrap();
        line.split_whitespace()
            .nth(1)
            .unwrap()
            .parse::<u64>()
            .unwrap()
    };
    let before = [0, 1, 2].map(memory);
    let response = client
        .post(&through, "/db/load?timeout=600s", "", &large)
        .unwrap();
    assert_eq!(response.status, 200, "{}", response.body);
    let rows = json!(row_count);
    for (node, before) in before.into_iter().enumerate() {
        let count = "SELECT count(*) FROM a";
        let found = client.query(cluster.address(node), "linearizable", count);
        assert_eq!(found.unwrap(), [[rows.clone()]]);
        let grown = memory(node).saturating_sub(before);
        // 64 MiB is for caches, whatever the size of the load. Only the page hashes and the
        // pages' WAL offsets grow with the database.
        let allowed = (64 + 48 + mib / 64) << 10;
        assert!(grown < allowed, "{grown} KiB on node {node}");
    }
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

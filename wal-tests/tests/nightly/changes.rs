//! Capturing and delivering a large transaction takes bounded memory.
//!
//! `WAL_CAPTURED_ROWS` sets the number of rows (default 50,000).

use std::io::{BufRead as _, BufReader};
use std::time::Duration;

use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};

/// The memory that capture and one consumer may add. A million rows are 200 MB.
const EXTRA_MIB_MAX: u64 = 128;

/// Inserts the rows in one transaction, and returns the node's peak resident memory in MiB.
fn peak_mib(rows: usize, is_captured: bool) -> u64 {
    // The pages and rows of the transaction exceed the default retention.
    let cluster = ProcessCluster::start(1, &Formation::Join, &["-cdc-retention", "1073741824"]);
    let (address, client) = (cluster.address(0), Client::new(Duration::from_secs(600)));
    if is_captured {
        let response = client
            .post(address, "/db/changes/enable", "application/json", b"")
            .unwrap();
        assert_eq!(response.status, 200, "{}", response.body);
    }
    let table = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";
    let start = client
        .execute_sql(address, table)
        .expect_success()
        .raft_index
        .unwrap();
    let insert = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
         INSERT INTO t SELECT i, randomblob(200) FROM n"
    );
    let _ = client.execute_sql(address, &insert).expect_success();
    if is_captured {
        let feed = ureq::get(format!("http://{address}/db/changes?from={start}")).call();
        let feed = BufReader::new(feed.unwrap().into_body().into_reader());
        let mut lines = feed.lines().map(Result::unwrap);
        for id in 1..=rows {
            let line = lines.next().unwrap();
            assert!(
                line.contains(&format!(r#""after":{{"id":{id},"#)),
                "row {id}: {line}"
            );
        }
        let end = lines.next().unwrap();
        assert!(end.contains(r#""op":"end""#), "{end}");
    }
    cluster.assert_healthy_logs();
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", cluster.process_id(0))).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.unwrap().split_whitespace().next().unwrap();
    kib.parse::<u64>().unwrap() / 1024
}

#[test]
fn large_transaction_is_captured_in_bounded_memory() {
    let rows = std::env::var("WAL_CAPTURED_ROWS").map_or(50_000, |rows| rows.parse().unwrap());
    let [off, on] = [false, true].map(|is_captured| peak_mib(rows, is_captured));
    println!(
        "{rows} rows: peak of {off} MiB without capture, {on} MiB with capture and a consumer"
    );
    assert!(on < off + EXTRA_MIB_MAX);
}

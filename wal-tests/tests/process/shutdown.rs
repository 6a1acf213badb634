//! Graceful shutdown: its duration and its log output.

use std::io::Write;
use std::time::{Duration, Instant};

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::raw_socket;
use wal_tests::seed::{Random, seed};
use wal_tests::workload::{self, Workload};

/// Asserts that a node has logged no unexpected warning or error since SIGTERM.
#[track_caller]
fn assert_no_warnings(cluster: &ProcessCluster, node: usize) {
    let log = cluster.log_text(node);
    let mut lines = log.lines().skip_while(|line| !line.contains("SIGTERM"));
    assert!(lines.next().is_some(), "the log does not mention SIGTERM");
    let is_bad = |line: &&str| {
        let is_warning = [" WARN ", " ERROR "]
            .iter()
            .any(|level| line.contains(level));
        is_warning && !line.contains(ALLOWED_WARNING)
    };
    assert_eq!(lines.find(is_bad), None, "in the log of node {}", node + 1);
}

#[test]
fn graceful_shutdown_logs_no_warnings() {
    let mut random = Random::new(seed());
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let _ = cluster
        .client()
        .execute_sql(cluster.address(0), workload::TABLE)
        .expect_success();
    let addresses = cluster.addresses();
    let workload = Workload::start("w", &addresses, 4, Duration::from_secs(3), &mut random);
    cluster.wait("rows to be acknowledged", |_| {
        match workload.acknowledged() {
            found if found >= 40 => Ok(()),
            found => Err(format!("{found}")),
        }
    });
    // The last node stops without a quorum.
    for node in [cluster.wait_leader(), 0, 1, 2] {
        if cluster.serving(node) {
            assert!(cluster.stop(node).success());
            assert_no_warnings(&cluster, node);
        }
    }
    let _ = workload.stop();
}

#[test]
fn shutdown_without_quorum_fails_pending_requests_promptly() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let leader = cluster.wait_leader();
    let address = cluster.address(leader).to_owned();
    let create = cluster.client().execute_sql(&address, "CREATE TABLE t(v)");
    let _ = create.expect_success();
    for peer in (0..3).filter(|&node| node != leader) {
        cluster.kill(peer);
    }
    let insert = "INSERT INTO t VALUES(1)";
    let endless = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) \
         SELECT count(*) FROM c";
    let requests = [
        ("/db/execute", insert),
        ("/db/execute", insert),
        ("/db/execute?queue&wait&noleader", insert),
        ("/db/query?level=strong", "SELECT * FROM t"),
        ("/db/query?level=none", endless),
    ];
    let waiting = requests.map(|(path, sql)| {
        let mut stream = raw_socket::connect(&address, Duration::from_secs(60));
        let bytes = raw_socket::post_bytes(&address, path, &json!([sql]).to_string());
        stream.write_all(&bytes).unwrap();
        (path, stream)
    });
    cluster.wait("all requests to be received", |cluster| {
        let counted = &cluster.client().json(&address, "/debug/vars?key=http")?["http"];
        let are_there = counted["execute_stmts_rx"] == 4 && counted["query_stmts_rx"] == 2;
        are_there.then_some(()).ok_or(counted.to_string())
    });
    let begun = Instant::now();
    assert!(cluster.stop(leader).success());
    let elapsed = begun.elapsed();
    for (path, mut stream) in waiting {
        let response = raw_socket::read_response(&mut stream);
        let is_rejected = response.status.is_some_and(|status| status != 200);
        assert!(is_rejected, "{path}: {response:?}");
    }
    // The shutdown takes five seconds. The rest is margin for a busy machine.
    assert!(elapsed < Duration::from_secs(8), "{elapsed:?}");
    assert_no_warnings(&cluster, leader);
}

/// A warning that is legitimate during shutdown, because it reports lost queued writes.
const ALLOWED_WARNING: &str = "queued writes could not be sent";

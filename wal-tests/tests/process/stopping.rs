//! How long a node takes to stop, and what it says meanwhile.

use std::io::Write;
use std::time::{Duration, Instant};

use serde_json::json;
use wal_tests::blunt;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::seed::{Random, seed};
use wal_tests::workload::{self, Workload};

/// Checks that a node has said nothing above INFO since it was told to stop.
#[track_caller]
fn assert_calm(cluster: &ProcessCluster, node: usize) {
    let log = cluster.log_text(node);
    let mut lines = log.lines().skip_while(|line| !line.contains("SIGTERM"));
    assert!(lines.next().is_some(), "it was told to stop");
    let is_bad = |line: &&str| {
        let is_loud = [" WARN ", " ERROR "]
            .iter()
            .any(|level| line.contains(level));
        is_loud && !line.contains(TRUE_ANYWAY)
    };
    assert_eq!(lines.find(is_bad), None, "in the log of node {}", node + 1);
}

#[test]
fn an_ordinary_stop_is_nothing_to_warn_of() {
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
    // The last one has no quorum any more.
    for node in [cluster.wait_leader(), 0, 1, 2] {
        if cluster.serving(node) {
            assert!(cluster.stop(node).success());
            assert_calm(&cluster, node);
        }
    }
    let _ = workload.stop();
}

#[test]
fn a_node_without_a_quorum_stops_within_seconds_and_answers_all_who_wait() {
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
    let calls = [
        ("/db/execute", insert),
        ("/db/execute", insert),
        ("/db/execute?queue&wait&noleader", insert),
        ("/db/query?level=strong", "SELECT * FROM t"),
        ("/db/query?level=none", endless),
    ];
    let waiting = calls.map(|(path, sql)| {
        let mut stream = blunt::connect(&address, Duration::from_secs(60));
        let bytes = blunt::post_bytes(&address, path, &json!([sql]).to_string());
        stream.write_all(&bytes).unwrap();
        (path, stream)
    });
    cluster.wait("all of them to be under way", |cluster| {
        let counted = &cluster.client().json(&address, "/debug/vars?key=http")?["http"];
        let are_there = counted["execute_stmts_rx"] == 4 && counted["query_stmts_rx"] == 2;
        are_there.then_some(()).ok_or(counted.to_string())
    });
    let begun = Instant::now();
    assert!(cluster.stop(leader).success());
    let elapsed = begun.elapsed();
    for (path, mut stream) in waiting {
        let answer = blunt::read_answer(&mut stream);
        let is_refused = answer.status.is_some_and(|status| status != 200);
        assert!(is_refused, "{path}: {answer:?}");
    }
    // Five by itself; the rest is for a busy machine.
    assert!(elapsed < Duration::from_secs(8), "{elapsed:?}");
    assert_calm(&cluster, leader);
}

/// What a node may find out while it stops, and has to say.
const TRUE_ANYWAY: &str = "queued writes could not be sent";

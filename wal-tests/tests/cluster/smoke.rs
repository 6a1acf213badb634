//! Smoke test with real processes, so that every `cargo test` exercises the server binary.

use wal_tests::cluster::{Formation, ProcessCluster};

#[test]
fn leader_crash_loses_no_writes() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let write = |cluster: &ProcessCluster, node, sql: &str| {
        let written = cluster.client().execute_sql(cluster.address(node), sql);
        drop(written.expect_success());
    };
    let leader = cluster.wait_leader();
    write(&cluster, (leader + 1) % 3, "CREATE TABLE t(v)");
    write(&cluster, leader, "INSERT INTO t VALUES('before')");
    cluster.kill(leader);
    let next = cluster.wait_leader_other_than(leader);
    write(&cluster, next, "INSERT INTO t VALUES('after')");
    cluster.start_node(leader);
    cluster.wait_all_ready();
    let snapshot = cluster.assert_identical();
    let rows = "SELECT group_concat(v) FROM t";
    let rows = cluster
        .open(&snapshot)
        .query_row(rows, (), |row| row.get(0));
    assert_eq!(rows, Ok("before,after".to_owned()));
    cluster.assert_healthy_logs();
}

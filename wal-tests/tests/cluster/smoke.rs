//! Smoke tests with real processes, so that every `cargo test` exercises the server binary.

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::hrana::Stream;
use wal_tests::{process, scratch};

#[test]
fn leader_crash_loses_no_writes() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let leader = cluster.wait_leader();
    write(&cluster, (leader + 1) % 3, "CREATE TABLE t(v)");
    write(&cluster, leader, "INSERT INTO t VALUES('before')");
    cluster.kill(leader);
    let next = cluster.wait_leader_other_than(leader);
    write(&cluster, next, "INSERT INTO t VALUES('after')");
    cluster.start_node(leader);
    cluster.wait_all_ready();
    assert_rows(&mut cluster, "before,after");
}

#[test]
fn libsql_transaction_is_isolated_and_atomic() {
    let mut cluster = ProcessCluster::start(1, &Formation::Expect, &[]);
    write(&cluster, 0, "CREATE TABLE t(v)");
    let address = cluster.address(0);
    let mut writer = Stream::new();
    for end in ["ROLLBACK", "COMMIT"] {
        let insert = format!("INSERT INTO t VALUES('{end}')");
        for sql in ["BEGIN", &insert, &insert] {
            writer.execute(address, sql).unwrap();
        }
        let visible = Stream::new().execute(address, "SELECT count(*) FROM t");
        assert_eq!(visible.unwrap().integer(), 0);
        writer.execute(address, end).unwrap();
    }
    assert_rows(&mut cluster, "COMMIT,COMMIT");
}

#[test]
fn backup_restores_into_a_new_cluster() {
    let dir = scratch::on_disk();
    let file = dir.path().join("backup.db").display().to_string();
    let original = ProcessCluster::start(1, &Formation::Expect, &[]);
    write(&original, 0, "CREATE TABLE t AS SELECT 'saved' AS v");
    let output = process::run(&["backup", "-host", original.address(0), &file]);
    assert!(output.status.success(), "{output:?}");
    drop(original);

    let mut cluster = ProcessCluster::start(1, &Formation::Expect, &[]);
    let output = process::run(&["restore", "-yes", "-host", cluster.address(0), &file]);
    assert!(output.status.success(), "{output:?}");
    write(&cluster, 0, "INSERT INTO t VALUES('new')");
    assert_rows(&mut cluster, "saved,new");
}

#[track_caller]
fn write(cluster: &ProcessCluster, node: usize, sql: &str) {
    let written = cluster.client().execute_sql(cluster.address(node), sql);
    drop(written.expect_success());
}

/// Asserts that all nodes have these values in the table `t`, and have logged no failure.
#[track_caller]
fn assert_rows(cluster: &mut ProcessCluster, expected: &str) {
    let snapshot = cluster.assert_identical();
    let sql = "SELECT group_concat(v) FROM t";
    let rows = cluster.open(&snapshot).query_row(sql, (), |row| row.get(0));
    assert_eq!(rows, Ok(expected.to_owned()));
    cluster.assert_healthy_logs();
}

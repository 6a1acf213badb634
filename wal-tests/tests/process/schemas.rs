//! Ordinary schemas work on a cluster, and an unreadable one does not disable its nodes.

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::hrana::Stream;
use wal_tests::scratch;

use crate::extensions::compile;

fn execute(cluster: &ProcessCluster, node: usize, sql: &str) {
    let written = cluster.client().execute_sql(cluster.address(node), sql);
    let _ = written.expect_success();
}

/// Fails with the body of the response.
fn load(cluster: &ProcessCluster, node: usize, query: &str, body: &[u8]) -> Result<(), String> {
    let (address, path) = (cluster.address(node), format!("/db/load?{query}"));
    let response = cluster.client().post(address, &path, "text/plain", body);
    let response = response.map_err(|error| error.to_string())?;
    if response.status == 200 && !response.body.contains("\"error\"") {
        Ok(())
    } else {
        Err(response.body)
    }
}

fn backup(cluster: &ProcessCluster, node: usize, query: &str) -> Vec<u8> {
    let path = format!("/db/backup?{query}");
    let download = cluster.client().download(cluster.address(node), &path);
    let download = download.unwrap();
    assert_eq!(download.status, 200, "{path}");
    download.bytes
}

#[test]
fn external_content_may_be_named_like_a_shadow_table() {
    let mut cluster = ProcessCluster::start(2, &Formation::Join, &[]);
    execute(
        &cluster,
        0,
        "CREATE VIRTUAL TABLE h USING fts5(t, content='f_content'); CREATE TABLE f_content(t);
         CREATE TRIGGER g AFTER INSERT ON f_content BEGIN
         INSERT INTO h(rowid, t) VALUES (new.rowid, new.t); END;
         ALTER TABLE h RENAME TO f; INSERT INTO f_content VALUES ('word')",
    );
    let mut rows = 1;
    for (format, mode) in [
        ("", "replace"),
        ("vacuum", "replace"),
        ("fmt=sql", "replace"),
        ("", "tables=f,f_content"),
    ] {
        let copy = backup(&cluster, 1, format);
        execute(&cluster, 0, "INSERT INTO f_content VALUES ('word')");
        load(&cluster, 1, mode, &copy).unwrap();
        execute(&cluster, 1, "INSERT INTO f_content VALUES ('word')");
        rows += 1;
        let _ = cluster.assert_identical();
        for address in cluster.addresses() {
            let sql = "SELECT count(t) FROM f('word')";
            let found = cluster.client().query(&address, "none", sql);
            assert_eq!(found, Ok(vec![vec![json!(rows)]]), "{format} {mode}");
        }
        let rejected = load(&cluster, 0, "", b"DELETE FROM f_data;").unwrap_err();
        assert!(rejected.contains("may not be modified"), "{rejected}");
    }
    let unsafe_schema = "CREATE VIRTUAL TABLE f USING fts5(t); CREATE INDEX i ON f_data(block);";
    let dir = scratch::on_disk();
    let path = dir.path().join("unsafe.db");
    let local = rusqlite::Connection::open(&path).unwrap();
    local.execute_batch(unsafe_schema).unwrap();
    for body in [unsafe_schema.as_bytes(), &std::fs::read(path).unwrap()] {
        let rejected = load(&cluster, 0, "replace", body).unwrap_err();
        assert!(rejected.contains("index i may not depend on"), "{rejected}");
    }
}

#[test]
fn transactions_and_loads_cannot_leave_an_unreadable_schema() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    // SQLite loads this schema, but DROP TABLE compares the name exactly, and leaves the index.
    let schema = "CREATE TABLE t(a); CREATE INDEX i ON t(a); PRAGMA writable_schema=ON;
        UPDATE sqlite_schema SET tbl_name = 'T' WHERE name = 'i';";
    load(&cluster, 0, "", schema.as_bytes()).unwrap();
    let address = cluster.address(0).to_owned();
    let sql = "DROP TABLE t;";
    let mut stream = Stream::new();
    let steps = ["BEGIN IMMEDIATE", sql, "COMMIT"].map(|sql| stream.execute(&address, sql));
    let alone = Stream::new().execute(&address, sql);
    let loaded = load(&cluster, 0, "", sql.as_bytes());
    for outcome in [
        format!("{steps:?}"),
        format!("{alone:?}"),
        format!("{loaded:?}"),
    ] {
        assert!(outcome.contains("could not load the schema"), "{outcome}");
    }
    execute(&cluster, 0, "INSERT INTO t VALUES (1)");
    let _ = cluster.assert_identical();
    let rows = cluster.client().query(&address, "none", "SELECT a FROM t");
    assert_eq!(rows, Ok(vec![vec![json!(1)]]));
}

fn set_capture(cluster: &mut ProcessCluster, node: usize, verb: &str) {
    let url = format!("http://{}", cluster.address(node));
    cluster.wait("the change of a setting", |_| {
        let output = wal_tests::process::run(&["changes", verb, "-to", &url]);
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        output.status.success().then_some(()).ok_or(error)
    });
}

#[test]
fn nodes_with_an_unreadable_schema_replicate_and_accept_a_load() {
    let dir = scratch::on_disk();
    let extension = dir.path().join("malform.so");
    compile(&extension);
    let flags = ["-extensions-path", extension.to_str().unwrap()];
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &flags);
    let leader = cluster.wait_leader();
    let [restarted, behind] = [1, 2].map(|offset| (leader + offset) % 3);
    execute(
        &cluster,
        leader,
        "CREATE TABLE t(a); INSERT INTO t VALUES (7)",
    );
    let intact = backup(&cluster, leader, "");
    cluster.wait_all_ready();
    cluster.kill(behind);
    execute(&cluster, leader, "INSERT INTO t VALUES (malform())");
    cluster.wait_converged();

    // One node opens the schema after a checkpoint, one after a crash, and one receives it.
    assert!(cluster.stop(restarted).success());
    cluster.kill(leader);
    cluster.start_node(restarted);
    cluster.start_node(behind);
    let successor = cluster.wait_leader();
    cluster.start_node(leader);
    // These commit on the new leader, the second one although capture cannot read the schema.
    set_capture(&mut cluster, successor, "enable");
    set_capture(&mut cluster, successor, "disable");
    set_capture(&mut cluster, successor, "enable");
    let snapshots = cluster.wait_converged();
    assert!(snapshots.iter().all(|it| it.bytes == snapshots[0].bytes));
    for node in 0..3 {
        cluster.wait("the health check", |cluster| {
            let status = cluster.client().json(cluster.address(node), "/status")?;
            let status = status.to_string();
            let problem = "cannot read the schema of its database";
            let is_shown = status.contains(problem) && status.contains("malformed");
            is_shown.then_some(()).ok_or(status)
        });
        let copy = backup(&cluster, node, "noleader");
        assert_eq!(copy[100..], snapshots[0].bytes[100..]);
        let address = cluster.address(node);
        let write = cluster.client().execute_sql(address, "DELETE FROM t");
        let write = format!("{write:?}");
        assert!(write.contains("malformed database schema"), "{write}");
    }

    load(&cluster, leader, "replace", &intact).unwrap();
    execute(&cluster, leader, "INSERT INTO t VALUES (8)");
    let _ = cluster.assert_identical();
    for address in cluster.addresses() {
        let rows = cluster.client().query(&address, "none", "SELECT a FROM t");
        assert_eq!(rows, Ok(vec![vec![json!(7)], vec![json!(8)]]));
    }
    cluster.assert_healthy_logs();
}

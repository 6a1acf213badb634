//! Writes continue while a long WAL is checkpointed.

use std::time::Duration;

use serde_json::json;
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::stalling_disk::{Calls, Stall};

/// About 32 MiB.
pub(crate) const ROWS: u64 = 8_000;

pub(crate) fn number(cluster: &ProcessCluster, path: &str) -> u64 {
    let path = format!("/status?key=wallaby.{path}");
    let found = cluster.client().json(cluster.address(0), &path).unwrap();
    found.as_u64().unwrap()
}

pub(crate) fn write(cluster: &ProcessCluster, sql: &str) {
    let client = Client::new(Duration::from_secs(60));
    let _ = client.execute_sql(cluster.address(0), sql).expect_success();
}

pub(crate) fn create(cluster: &ProcessCluster) {
    write(cluster, "CREATE TABLE large(id INTEGER PRIMARY KEY, v)");
    write(cluster, "CREATE TABLE small(id INTEGER PRIMARY KEY)");
}

/// Grows the WAL by about 32 MiB in one transaction.
pub(crate) fn large_transaction(cluster: &ProcessCluster) {
    let sql = format!(
        "INSERT INTO large(v) WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n \
         WHERE i < {ROWS}) SELECT randomblob(3900) FROM n"
    );
    write(cluster, &sql);
}

#[test]
fn writes_are_acknowledged_between_checkpoint_chunks() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    create(&cluster);
    let completed = number(&cluster, "checkpoint.completed");
    large_transaction(&cluster);
    let (mut writes, mut between, mut last) = (0, 0, 0);
    while number(&cluster, "checkpoint.completed") == completed {
        let chunks = number(&cluster, "checkpoint.chunks");
        write(&cluster, "INSERT INTO small VALUES(NULL)");
        writes += 1;
        // Count the writes that are acknowledged between chunks.
        between += usize::from(chunks > last);
        last = chunks;
        assert!(writes < 100_000, "the checkpoint does not finish");
    }
    let chunks = number(&cluster, "checkpoint.chunks");
    println!("{chunks} chunks; {writes} concurrent writes, {between} between chunks");
    assert!(chunks >= 30, "{chunks} chunks of 1 MiB");
    assert!(between >= 1, "{between} writes between chunks");
    let count = "SELECT (SELECT count(*) FROM large), (SELECT count(*) FROM small)";
    let rows = cluster
        .client()
        .query(cluster.address(0), "none", count)
        .unwrap();
    assert_eq!(rows[0], [json!(ROWS), json!(writes)]);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn only_large_transactions_wait_for_a_flooded_wal() {
    // The WAL is flooded at 32 MiB. The election timeout keeps the disk from counting as hung.
    let flags = ["-raft-snap-wal-size=1048576", "-raft-election-timeout=30s"];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    if !cluster.use_stalling_disks() {
        return;
    }
    cluster.start_all(&Formation::Join);
    create(&cluster);
    let (client, address) = (Client::new(Duration::from_secs(60)), cluster.address(0));
    let post = |path: &str, body: &str| {
        let response = client
            .post(address, path, "text/plain", body.as_bytes())
            .unwrap();
        assert!(
            response.status < 300 && !response.body.contains("error"),
            "{response:?}"
        );
    };
    post("/snapshot", "");
    cluster.disk(0).set(Some(Stall {
        calls: Calls::Syncs,
        path: cluster.data_dir(0).join("db.sqlite"),
        delay: None,
    }));
    let insert = |rows: u64| {
        format!(
            "INSERT INTO large(v) WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n \
         WHERE i < {rows}) SELECT zeroblob(1000000) FROM n"
        )
    };
    write(&cluster, &insert(35));
    let counts = || {
        let sql = "SELECT (SELECT count(*) FROM large), (SELECT count(*) FROM small)";
        client.query(address, "strong", sql).unwrap().remove(0)
    };
    let request = json!(["INSERT INTO small VALUES(NULL)", insert(12)]);
    let script = format!("INSERT INTO large(v) VALUES('{}');", "x".repeat(9 << 20));
    std::thread::scope(|scope| {
        let large = [
            scope.spawn(|| drop(client.execute(address, &request).expect_success())),
            scope.spawn(|| post("/db/load", &script)),
            scope.spawn(|| write(&cluster, "VACUUM")),
        ];
        while cluster
            .log_text(0)
            .matches("waits for the checkpoint")
            .count()
            < large.len()
            && !large.iter().any(std::thread::ScopedJoinHandle::is_finished)
        {
            std::thread::sleep(Duration::from_millis(25));
        }
        write(&cluster, "INSERT INTO small VALUES(NULL)");
        assert_eq!(counts(), [35, 1]);
        cluster.disk(0).set(None);
    });
    assert_eq!(counts(), [48, 2]);
    cluster.assert_healthy_logs();
}

//! Recovery after the `sqlite3` shell opened the database while the node was down, or while it
//! keeps the database open.
//!
//! On close, SQLite checkpoints and deletes the WAL, so the files no longer match the checkpoint
//! record.

use std::time::{Duration, Instant};

use rusqlite::Connection;
use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::sqlite_shell::SqliteShell;

use super::writes::{ROWS, create, large_transaction, number, write};

/// Has the same effect on the files as `sqlite3 db.sqlite "SELECT ..."`.
fn open_externally(cluster: &ProcessCluster) {
    let dir = cluster.data_dir(0);
    let connection = Connection::open(dir.join("db.sqlite")).unwrap();
    let count = "SELECT count(*) FROM large";
    let _: i64 = connection.query_row(count, (), |row| row.get(0)).unwrap();
    connection.close().unwrap();
    assert!(!dir.join("db.sqlite-wal").exists(), "the WAL still exists");
}

fn check(cluster: &mut ProcessCluster, large: u64, small: u64) {
    cluster.start_node(0);
    cluster.wait_all_ready();
    cluster.wait_log(0, "to find its position in the log");
    let count = "SELECT (SELECT count(*) FROM large), (SELECT count(*) FROM small)";
    let rows = cluster.client().query(cluster.address(0), "strong", count);
    assert_eq!(rows.unwrap()[0], [json!(large), json!(small)]);
    let _ = cluster.assert_identical();
    write(cluster, "INSERT INTO small VALUES(NULL)");
}

#[test]
fn node_recovers_after_external_open() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    create(&cluster);
    for _ in 0..20 {
        write(&cluster, "INSERT INTO small VALUES(NULL)");
    }
    cluster.kill(0);
    open_externally(&cluster);
    check(&mut cluster, 0, 20);
    cluster.assert_healthy_logs();
}

#[test]
fn node_recovers_after_external_open_mid_checkpoint() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    create(&cluster);
    let begun = number(&cluster, "checkpoint.chunks");
    let completed = number(&cluster, "checkpoint.completed");
    large_transaction(&cluster);
    let deadline = Instant::now() + Duration::from_secs(60);
    while number(&cluster, "checkpoint.chunks") == begun {
        assert!(Instant::now() < deadline, "no checkpoint started");
    }
    let is_over = number(&cluster, "checkpoint.completed") > completed;
    cluster.kill(0);
    open_externally(&cluster);
    assert!(!is_over, "the checkpoint finished before the kill");
    check(&mut cluster, ROWS, 0);
    cluster.assert_healthy_logs();
}

#[test]
fn node_restarts_beside_an_idle_reader() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    create(&cluster);
    let Some(mut shell) = SqliteShell::open(&cluster.data_dir(0).join("db.sqlite")) else {
        return;
    };
    let count = "SELECT count(*) FROM small; PRAGMA integrity_check";
    for round in 0..4 {
        write(&cluster, "INSERT INTO small VALUES(NULL)");
        assert_eq!(shell.run(count), format!("{} ok", 2 * round + 1));
        write(&cluster, "INSERT INTO small VALUES(NULL)");
        if round % 2 == 0 {
            cluster.kill(0);
        } else {
            assert!(cluster.stop(0).success());
        }
        cluster.start_node(0);
        cluster.wait_all_ready();
        assert_eq!(shell.run(count), format!("{} ok", 2 * round + 2));
    }
    drop(shell);
    write(&cluster, "INSERT INTO small VALUES(NULL)");
    cluster.kill(0);
    open_externally(&cluster);
    check(&mut cluster, 0, 9);
    cluster.assert_healthy_logs();
}

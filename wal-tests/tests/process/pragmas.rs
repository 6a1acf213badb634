//! Each pragma takes effect, is rejected, or cannot change data or results.

use rusqlite::Connection;
use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{self, execute, query};
use wal_tests::hrana::Stream;
use wal_tests::process::run;

use crate::security::raw;

/// The settings that affect only speed, memory, locking, or the syncs that Raft's log replaces.
const TUNING: &str = "analysis_limit busy_timeout cache_size cache_spill cell_size_check \
    checkpoint_fullfsync default_cache_size fullfsync journal_size_limit mmap_size \
    read_uncommitted synchronous temp_store threads wal_autocheckpoint";

#[test]
fn every_numeric_setting_takes_effect_or_is_rejected() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let address = cluster.address(0);
    let names = query(address, "default", "PRAGMA pragma_list");
    let names = names
        .as_array()
        .unwrap()
        .iter()
        .map(|row| row[0].as_str().unwrap());
    let mut applied = 0;
    for name in names.filter(|name| !TUNING.split(' ').any(|tuning| tuning == *name)) {
        let oracle = Connection::open_in_memory().unwrap();
        let read = format!("PRAGMA {name}");
        let value = || oracle.query_row(&read, (), |row| row.get::<_, i64>(0)).ok();
        let Some(default) = value() else { continue };
        let assign = format!("{read} = {}", i64::from(default != 1));
        let mut stream = Stream::new();
        // This one ends with any transaction, also an implicit one.
        if name == "defer_foreign_keys" {
            stream
                .execute(address, "BEGIN TRANSACTION READONLY")
                .unwrap();
        }
        if stream.execute(address, &assign).is_err() {
            continue;
        }
        let _ = oracle.query_row(&assign, (), |_| Ok(()));
        if let Some(expected) = value().filter(|value| *value != default) {
            assert_eq!(
                stream.execute(address, &read).unwrap().integer(),
                expected,
                "{assign}"
            );
            applied += 1;
        }
    }
    assert!(applied > 12, "{applied}");
    for (sql, error) in [
        ("PRAGMA encoding = 'UTF-16'", "is in UTF-8"),
        (
            "PRAGMA key = 'secret'",
            "key=...: the database is not encrypted",
        ),
        ("PRAGMA recursive_triggers = ON", "would have no effect"),
    ] {
        let outcome = format!("{:?}", cluster.client().execute_sql(address, sql));
        assert!(outcome.contains(error), "{outcome}");
    }
}

#[test]
fn secure_delete_outlasts_its_client_and_its_leader() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let leaves_secret = |cluster: &mut ProcessCluster, address: &str| {
        execute(
            address,
            "default",
            "CREATE TABLE t AS SELECT printf('%.*c', 50000, 'Q') AS v",
        );
        Stream::new().execute(address, "DROP TABLE t").unwrap();
        let file = cluster.assert_identical();
        file.bytes.windows(8).any(|bytes| bytes == b"QQQQQQQQ")
    };
    let leader = cluster.wait_leader();
    let address = &cluster.address((leader + 1) % 3).to_owned();
    let mut secure = Stream::new();
    secure.execute(address, "BEGIN").unwrap();
    assert_eq!(
        secure
            .execute(address, "PRAGMA secure_delete = ON")
            .unwrap()
            .integer(),
        1
    );
    secure.execute(address, "COMMIT").unwrap();
    cluster.kill(leader);
    cluster.wait_leader_other_than(leader);
    cluster.start_node(leader);
    assert!(!leaves_secret(&mut cluster, address));
    execute(address, "default", "PRAGMA secure_delete = OFF");
    assert!(leaves_secret(&mut cluster, address));
    assert_eq!(
        secure
            .execute(address, "PRAGMA secure_delete")
            .unwrap()
            .integer(),
        1
    );
    assert!(
        run(&["shell", "-host", address, "PRAGMA secure_delete = FAST"])
            .status
            .success()
    );
    assert_eq!(
        query(address, "default", "PRAGMA secure_delete"),
        json!([[2]])
    );
}

#[test]
fn auto_vacuum_applies_to_a_new_database() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let address = cluster.address(0);
    let script =
        "PRAGMA auto_vacuum = FULL; CREATE TABLE t AS SELECT zeroblob(99999); DELETE FROM t";
    let mut stream = Stream::new();
    stream.execute(address, "BEGIN").unwrap();
    let late = stream.execute(address, "PRAGMA auto_vacuum = 1");
    assert!(
        format!("{late:?}").contains("without a transaction"),
        "{late:?}"
    );
    stream.close(address).unwrap();
    let body = json!([script]).to_string();
    raw::post(
        address,
        "/db/execute?transaction",
        &["Idempotency-Key: k"],
        &body,
    );
    databases::create(address, "acme");
    for sql in script.split(';') {
        Stream::new()
            .execute(&databases::at(address, "acme"), sql)
            .unwrap();
    }
    let oracle = Connection::open_in_memory().unwrap();
    oracle.execute_batch(script).unwrap();
    let pages: i64 = oracle
        .query_row("PRAGMA page_count", (), |row| row.get(0))
        .unwrap();
    for name in ["default", "acme"] {
        assert_eq!(query(address, name, "PRAGMA page_count"), json!([[pages]]));
    }
}

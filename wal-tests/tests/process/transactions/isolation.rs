//! Clients share a node's SQLite connections, but never see each other's connection state.

use serde_json::{Value, json};
use wal_tests::cluster::ProcessCluster;

use super::oracle::{Oracle, comparable, observed};
use super::{Connection, client, rqlite, start};

const SCHEMA: [&str; 2] = [
    "CREATE TABLE parent(id INTEGER PRIMARY KEY)",
    "CREATE TABLE child(parent REFERENCES parent)",
];

/// Gives each setting of [`SETTINGS`] the opposite of its default.
const CHANGES: [&str; 7] = [
    "PRAGMA case_sensitive_like = ON",
    "PRAGMA ignore_check_constraints = ON",
    "PRAGMA legacy_alter_table = ON",
    "PRAGMA recursive_triggers = ON",
    "PRAGMA reverse_unordered_selects = ON",
    "PRAGMA trusted_schema = OFF",
    "PRAGMA foreign_keys = OFF",
];

const SETTINGS: &str = "SELECT 'a' LIKE 'A', * FROM pragma_ignore_check_constraints, \
    pragma_legacy_alter_table, pragma_recursive_triggers, pragma_reverse_unordered_selects, \
    pragma_trusted_schema";

const COUNTERS: &str = "SELECT last_insert_rowid(), changes(), total_changes()";

/// A write that changes nothing. It moves the rest of its request to the writer connection.
const EMPTY_WRITE: &str = "CREATE TABLE IF NOT EXISTS parent(id)";

/// Asserts that a query returns `expected` on each kind of connection that can serve a stream.
#[track_caller]
fn assert_everywhere(cluster: &ProcessCluster, stream: &Connection, sql: &str, expected: &Value) {
    for node in 0..cluster.size() {
        let mut stream = stream.clone();
        stream.switch_to(cluster, node);
        assert_eq!(stream.rows(sql), *expected, "reader of node {node}");
        let in_batch = stream.run_together(&[EMPTY_WRITE, sql]);
        assert_eq!(in_batch, *expected, "batch through node {node}");
        for begin in ["BEGIN IMMEDIATE", "BEGIN READONLY"] {
            stream.run(&[begin]);
            assert_eq!(stream.rows(sql), *expected, "{begin} through node {node}");
            stream.run(&["ROLLBACK"]);
        }
    }
}

#[test]
fn pragmas_belong_to_their_stream() {
    // With one read connection, all clients of a node share it.
    let cluster = start(2, &["-db-max-ro-conns", "1"]);
    let [mut changed, mut other] = [1, 0].map(|node| Connection::new(&cluster, node));
    other.run(&SCHEMA);
    changed.run(&CHANGES);
    let defaults = json!([[1, 0, 0, 0, 0, 1]]);
    for _ in 0..2 {
        assert_everywhere(&cluster, &changed, SETTINGS, &json!([[0, 1, 1, 1, 1, 0]]));
        for node in 0..2 {
            for path in ["/db/query?level=none", "/db/query?level=strong"] {
                let results = rqlite(&cluster, node, path, &[SETTINGS]);
                assert_eq!(json!(results.rows(0)), defaults, "{path}");
            }
        }
        assert_everywhere(&cluster, &other, SETTINGS, &defaults);
        // The second round shows that the pragmas of rqlite's API do not reach a stream.
        rqlite(
            &cluster,
            0,
            "/db/execute",
            &[&CHANGES[..6], &["SELECT 1"]].concat(),
        );
        assert_everywhere(&cluster, &other, SETTINGS, &defaults);
    }
    assert_eq!(other.rows("PRAGMA journal_mode = DELETE"), json!([["wal"]]));
    other.run(&["PRAGMA synchronous = OFF"]);
    other.run(&["INSERT INTO parent VALUES(1)"]);
    cluster.assert_healthy_logs();
}

#[test]
fn harmless_pragmas_respond_as_in_sqlite() {
    let cluster = start(1, &[]);
    let mut stream = Connection::new(&cluster, 0);
    let dir = wal_tests::scratch::in_memory();
    let oracle = Oracle::open(&dir.path().join("oracle.db"));
    let statements = [
        "PRAGMA journal_mode = WAL",
        "PRAGMA query_only = 0",
        "PRAGMA query_only('off')",
        "PRAGMA query_only",
        "PRAGMA writable_schema = off",
        "PRAGMA busy_timeout = 5000",
        "pragma main.BUSY_TIMEOUT(250);",
        "PRAGMA busy_timeout = -1",
        "PRAGMA wal_checkpoint(TRUNCATE)",
        "PRAGMA wal_checkpoint",
        "PRAGMA wal_autocheckpoint = 0",
        "PRAGMA locking_mode = NORMAL",
        "PRAGMA mmap_size = 0",
        "PRAGMA cache_size = 100",
        "EXPLAIN QUERY PLAN SELECT ?, :name",
    ];
    let expected = statements.map(|sql| comparable(oracle.execute(sql)));
    for begin in ["SELECT 1", "BEGIN IMMEDIATE"] {
        stream.run(&[begin]);
        for (sql, expected) in statements.into_iter().zip(&expected) {
            assert_eq!(&comparable(stream.execute(sql)), expected, "{sql}");
            let describe = json!({"type": "describe", "sql": sql});
            let described = observed(stream.stream.request(&stream.address, &describe));
            assert_eq!(described[0], expected["columns"], "{sql}");
        }
        stream.fails("PRAGMA writable_schema = on", "SQLITE_AUTH");
        stream.fails("SELECT ?", "ARGS_INVALID");
    }
    stream.run(&["CREATE TABLE t(v)", "COMMIT"]);
    cluster.assert_healthy_logs();
}

#[test]
fn foreign_keys_are_independent_of_other_clients() {
    let cluster = start(2, &[]);
    let [mut relaxed, mut other] = [1, 0].map(|node| Connection::new(&cluster, node));
    other.run(&SCHEMA);
    relaxed.run(&["PRAGMA foreign_keys = OFF"]);
    let orphan = "INSERT INTO child VALUES(1)";
    let is_enforced_for_rqlite = || {
        let outcome = client().execute_sql(cluster.address(0), orphan);
        format!("{outcome:?}").contains("FOREIGN KEY")
    };
    for is_on in [false, true] {
        let pragma = format!("PRAGMA foreign_keys = {is_on}");
        rqlite(&cluster, 0, "/db/execute", &[&pragma, "DELETE FROM child"]);
        relaxed.run(&[orphan, "BEGIN", orphan, "COMMIT"]);
        assert!(is_enforced_for_rqlite());
        other.fails(orphan, "SQLITE_CONSTRAINT");
        other.run(&["PRAGMA foreign_keys = ON", "BEGIN"]);
        other.fails(orphan, "SQLITE_CONSTRAINT");
        // An abandoned deferral must not outlive its transaction.
        other.run(&["PRAGMA defer_foreign_keys = ON", orphan]);
        other.fails("COMMIT", "SQLITE_CONSTRAINT");
        other.run(&["ROLLBACK"]);
        assert!(is_enforced_for_rqlite());
        assert_everywhere(&cluster, &relaxed, "PRAGMA foreign_keys", &json!([[0]]));
        assert_everywhere(&cluster, &other, "PRAGMA foreign_keys", &json!([[1]]));
    }
    cluster.assert_healthy_logs();
}

#[test]
fn counters_belong_to_their_stream() {
    let cluster = start(2, &["-db-max-ro-conns", "1"]);
    let [mut ann, mut bob, unused] = [0, 1, 1].map(|node| Connection::new(&cluster, node));
    rqlite(&cluster, 0, "/db/execute", &SCHEMA);
    ann.run(&["INSERT INTO parent VALUES(10), (11)"]);
    bob.run(&["BEGIN", "INSERT INTO parent VALUES(20)", "COMMIT"]);
    ann.run(&["INSERT INTO parent VALUES(12), (13), (14)"]);
    let insert = "INSERT INTO parent VALUES(30), (31), (32), (33)";
    rqlite(&cluster, 1, "/db/execute", &[insert]);
    let rqlite_counters = |level: &str| {
        let path = format!("/db/query?level={level}");
        rqlite(&cluster, 0, &path, &["SELECT changes(), total_changes()"]).rows(0)
    };
    let before = ["none", "strong"].map(rqlite_counters);
    assert_everywhere(&cluster, &unused, COUNTERS, &json!([[0, 0, 0]]));
    assert_everywhere(&cluster, &ann, COUNTERS, &json!([[14, 3, 5]]));
    assert_everywhere(&cluster, &bob, COUNTERS, &json!([[20, 1, 1]]));
    bob.run(&["INSERT INTO parent VALUES(21)"]);
    assert_eq!(["none", "strong"].map(rqlite_counters), before);
    cluster.assert_healthy_logs();
}

#[test]
fn uncommitted_changes_are_invisible() {
    let cluster = start(2, &[]);
    let mut writer = Connection::new(&cluster, 1);
    writer.run(&SCHEMA);
    let count = "SELECT count(*), (SELECT count(*) FROM sqlite_schema) FROM parent";
    let insert = "INSERT INTO parent VALUES(1)";
    writer.run(&["BEGIN", insert, "CREATE TABLE added(v)"]);
    assert_eq!(writer.rows(count), json!([[1, 3]]));
    let assert_others_see = |expected: Value| {
        for node in 0..2 {
            assert_eq!(Connection::new(&cluster, node).rows(count), expected);
            for path in ["/db/query", "/db/query?level=linearizable", "/db/request"] {
                let results = rqlite(&cluster, node, path, &[count]);
                assert_eq!(json!(results.rows(0)), expected, "{path}");
            }
        }
    };
    assert_others_see(json!([[0, 2]]));
    writer.run(&["COMMIT"]);
    assert_others_see(json!([[1, 3]]));
    cluster.assert_healthy_logs();
}

//! Temporary objects last until the end of their transaction, or of their request outside one.

use serde_json::{Value, json};
use wal_tests::cluster::ProcessCluster;

use super::{Connection, cancel, client, rqlite, start, wait_listed};

/// Uses every kind of temporary object to add the row `1:a,2:b` to `t`. It fails, or adds another
/// value, if an earlier run left an object or an AUTOINCREMENT counter behind.
const SCRIPT: [&str; 9] = [
    "CREATE TEMP TABLE staging(id INTEGER PRIMARY KEY AUTOINCREMENT, v)",
    "CREATE UNIQUE INDEX temp.staging_v ON staging(v)",
    "CREATE VIRTUAL TABLE temp.words USING fts5(word)",
    "CREATE TEMP VIEW summary AS SELECT group_concat(id || ':' || v) FROM staging",
    "CREATE TEMP TRIGGER spy AFTER INSERT ON t BEGIN INSERT INTO staging(v) VALUES(new.v); END",
    "INSERT INTO words VALUES('a'), ('b'), ('c')",
    "INSERT INTO staging(v) SELECT word FROM words('a OR b') ORDER BY 1",
    "INSERT INTO t SELECT * FROM summary",
    "UPDATE t SET v = NULL WHERE (SELECT count(*) FROM staging) != 3",
];

fn in_transaction(end: &'static str) -> Vec<&'static str> {
    [&["BEGIN"][..], &SCRIPT, &[end]].concat()
}

/// Asserts that the script has added `count` rows, and that nothing else remains of it.
#[track_caller]
fn assert_only_rows_remain(cluster: &ProcessCluster, count: usize) {
    let names = "SELECT name FROM sqlite_temp_schema WHERE name != 'sqlite_sequence' \
        UNION ALL SELECT name FROM sqlite_schema";
    let results = rqlite(cluster, 1, "/db/query?level=strong", &[names]);
    assert_eq!(results.rows(0), [[json!("t")]]);
    let mut other = Connection::new(cluster, 1);
    other.run(&["BEGIN IMMEDIATE"]);
    assert_eq!(other.rows(names), json!([["t"]]));
    // SQLite cannot drop this table, so it may exist, but it must be empty.
    match other.execute("SELECT * FROM temp.sqlite_sequence") {
        Ok(result) => assert_eq!(json!(result.rows), json!([])),
        Err(error) => assert_eq!(error.code(), Some("SQLITE_ERROR"), "{error:?}"),
    }
    other.run(&["ROLLBACK"]);
    let expected: Value = (0..count).map(|_| json!(["1:a,2:b"])).collect();
    assert_eq!(other.rows("SELECT v FROM t"), expected);
}

fn start_with_table() -> ProcessCluster {
    let cluster = start(2, &[]);
    rqlite(&cluster, 0, "/db/execute", &["CREATE TABLE t(v)"]);
    cluster
}

#[test]
fn temporary_objects_work_in_rqlite_requests() {
    let mut cluster = start_with_table();
    let text = SCRIPT.join("; ");
    let requests: [(&str, &[&str]); 6] = [
        ("/db/execute", &SCRIPT),
        ("/db/execute", &[&text]),
        ("/db/execute", &in_transaction("COMMIT")),
        ("/db/execute?transaction", &SCRIPT),
        ("/db/execute?queue&wait", &SCRIPT),
        ("/db/request", &SCRIPT),
    ];
    for (earlier, (path, statements)) in requests.into_iter().enumerate() {
        rqlite(&cluster, earlier % 2, path, statements);
        assert_only_rows_remain(&cluster, earlier + 1);
    }
    rqlite(&cluster, 0, "/db/execute", &in_transaction("ROLLBACK"));
    assert_only_rows_remain(&cluster, 6);
    let shadowing = ["CREATE TEMP TABLE t AS SELECT 7", "SELECT * FROM t"];
    let results = rqlite(&cluster, 1, "/db/request", &shadowing);
    assert_eq!(results.rows(1), [[json!(7)]]);
    assert_only_rows_remain(&cluster, 6);
    // A query cannot create objects on the read connections, at any level.
    for level in ["none", "strong"] {
        let result = client().query(cluster.address(0), level, SCRIPT[0]);
        assert!(result.unwrap_err().contains("attempt to change database"));
    }
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn temporary_objects_work_in_loads() {
    let mut cluster = start_with_table();
    let load = |statements: &[&str]| {
        let script = statements.join(";\n") + ";";
        let address = cluster.address(1);
        let response = client().post(address, "/db/load", "text/plain", script.as_bytes());
        let response = response.unwrap();
        let has_succeeded = response.status == 200 && !response.body.contains("\"error\"");
        has_succeeded.then_some(()).ok_or(response.body)
    };
    load(&SCRIPT).unwrap();
    assert_only_rows_remain(&cluster, 1);
    let failure = load(&[&SCRIPT[..], &["DELETE FROM missing"]].concat()).unwrap_err();
    assert!(failure.contains("no such table: missing"), "{failure}");
    assert_only_rows_remain(&cluster, 1);
    load(&in_transaction("COMMIT")).unwrap();
    assert_only_rows_remain(&cluster, 2);
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn temporary_objects_work_in_streams() {
    let mut cluster = start_with_table();
    let mut stream = Connection::new(&cluster, 1);
    let assert_gone = |stream: &mut Connection| {
        let message = stream.fails("INSERT INTO staging(v) VALUES(1)", "SQLITE_ERROR");
        assert!(message.contains("no such table: staging"), "{message}");
    };
    stream.run_together(&SCRIPT);
    assert_gone(&mut stream);
    assert_only_rows_remain(&cluster, 1);
    stream.run_together(&in_transaction("COMMIT"));
    assert_gone(&mut stream);
    assert_only_rows_remain(&cluster, 2);
    for end in ["COMMIT", "ROLLBACK"] {
        for (number, sql) in in_transaction(end).into_iter().enumerate() {
            stream.switch_to(&cluster, number % 2).run(&[sql]);
        }
        assert_gone(&mut stream);
        assert_only_rows_remain(&cluster, 3);
    }
    // Other clients do not see the objects of an open transaction, or of a cancelled one.
    stream.run(&in_transaction("SELECT * FROM staging"));
    Connection::new(&cluster, 0).fails("SELECT * FROM staging", "SQLITE_ERROR");
    let holder = wait_listed(&mut cluster, 0, &[], "holding");
    assert_eq!(cancel(&cluster, 0, &[], &holder), 200);
    assert_only_rows_remain(&cluster, 3);
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// Migration tools rebuild a table this way, with a request for each statement.
#[test]
fn table_is_rebuilt_through_a_temporary_copy() {
    let mut cluster = start_with_table();
    let mut stream = Connection::new(&cluster, 1);
    stream.run(&[
        "INSERT INTO t VALUES('1'), ('2')",
        "BEGIN",
        "CREATE TEMPORARY TABLE copy AS SELECT * FROM t",
        "DROP TABLE t",
        "CREATE TABLE t(v INTEGER NOT NULL)",
        "INSERT INTO t SELECT * FROM copy",
        "DROP TABLE copy",
        // Temporary tables that refer to each other must not prevent their own removal.
        "CREATE TEMP TABLE a(id INTEGER PRIMARY KEY, b REFERENCES b ON DELETE RESTRICT)",
        "CREATE TEMP TABLE b(id INTEGER PRIMARY KEY, a REFERENCES a ON DELETE RESTRICT)",
        "INSERT INTO a VALUES(1, NULL)",
        "INSERT INTO b VALUES(1, 1)",
        "UPDATE a SET b = 1",
        "CREATE TEMP TABLE \"odd \"\" name\"(v)",
        "COMMIT",
    ]);
    assert_eq!(stream.rows("SELECT * FROM t"), json!([[1], [2]]));
    let count = "SELECT count(*) FROM sqlite_temp_schema";
    assert_eq!(stream.run_together(&["DELETE FROM t", count]), json!([[0]]));
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// These statements discard the request's temporary objects. A later statement that names one must
/// not fall back to the permanent table of that name.
#[test]
fn discarded_temporary_table_does_not_expose_a_permanent_one() {
    let cluster = start_with_table();
    rqlite(&cluster, 0, "/db/execute", &["INSERT INTO t VALUES(1)"]);
    for discarding in ["BEGIN", "VACUUM", "INSERT OR ROLLBACK INTO t VALUES(NULL)"] {
        let mut stream = Connection::new(&cluster, 1);
        let create = "CREATE TEMP TABLE t(v NOT NULL)";
        let codes = stream.codes(&[create, discarding, "DELETE FROM t"]);
        assert_eq!(codes[0], "ok", "{discarding}");
        let rows = stream.rows("SELECT v FROM main.t");
        assert_eq!(rows, json!([[1]]), "{discarding}: {codes:?}");
        stream.stream.close(&stream.address).unwrap();
    }
    cluster.assert_healthy_logs();
}

#[test]
fn header_of_the_temporary_database_does_not_leak() {
    let cluster = start_with_table();
    // The write moves the request to the writer connection.
    let read = ["DELETE FROM t", "PRAGMA temp.user_version"];
    let set = "PRAGMA temp.user_version = 7";
    Connection::new(&cluster, 0).run(&[set]);
    assert_eq!(
        Connection::new(&cluster, 0).run_together(&read),
        json!([[0]])
    );
    rqlite(&cluster, 0, "/db/execute", &[set]);
    assert_eq!(
        rqlite(&cluster, 0, "/db/request", &read).rows(1),
        [[json!(0)]]
    );
    cluster.assert_healthy_logs();
}

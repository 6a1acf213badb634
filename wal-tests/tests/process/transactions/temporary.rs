//! Temporary objects last until the end of their transaction, or of their request outside one.

use serde_json::{Value, json};
use wal_tests::cluster::ProcessCluster;

use super::{Connection, cancel, client, rqlite, start, wait_listed};

/// Uses every kind of temporary object to add the row `1:a,2:b` to `t`. It fails, or adds another
/// value, if an earlier run left an object or an AUTOINCREMENT counter behind.
const SCRIPT: [&str; 10] = [
    "CREATE TEMP TABLE staging(id INTEGER PRIMARY KEY AUTOINCREMENT, v)",
    "CREATE UNIQUE INDEX temp.staging_v ON staging(v)",
    "CREATE VIRTUAL TABLE temp.words USING fts5(word)",
    "CREATE TEMP VIEW summary AS SELECT group_concat(id || ':' || v) FROM staging",
    "CREATE TEMP TRIGGER spy AFTER INSERT ON t BEGIN INSERT INTO staging(v) VALUES(new.v); END",
    "INSERT INTO words VALUES('a'), ('b'), ('c')",
    "INSERT INTO staging(v) SELECT word FROM words('a OR b') ORDER BY 1",
    "INSERT INTO t SELECT * FROM summary",
    "UPDATE t SET v = NULL WHERE (SELECT count(*) FROM staging) != 3",
    "DROP TRIGGER spy",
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
    let shadowing = [
        "CREATE TEMP TABLE t AS SELECT 7",
        "SELECT * FROM t",
        "DROP TABLE t",
    ];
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

const LOST: &str = "TEMPORARY_OBJECT_LOST";
const ROWS: &str = "SELECT v FROM t";
const INSERT: &str = "INSERT INTO main.t VALUES('undone')";

/// Statements that leave an object that must not vanish silently, each with a part of the error.
const HAZARDS: [(&str, &str); 8] = [
    ("CREATE TEMP TABLE t(v)", "table t hides"),
    ("CREATE TABLE \"temp\".T AS SELECT 1 AS v", "table T hides"),
    ("CREATE TEMP VIEW t AS SELECT 1", "view t hides"),
    ("CREATE VIRTUAL TABLE temp.t USING fts5(v)", "table t hides"),
    (
        "CREATE TEMP TABLE s(v); CREATE INDEX i ON s(v)",
        "index i hides",
    ),
    (
        "CREATE TEMP TABLE s(v); CREATE VIEW main.s AS SELECT 1",
        "table s hides",
    ),
    (
        "CREATE TEMP TRIGGER g AFTER DELETE ON t BEGIN SELECT 1; END",
        "trigger g",
    ),
    (
        "CREATE TRIGGER temp.g AFTER DELETE ON t BEGIN SELECT 1; END",
        "trigger g",
    ),
];

fn start_with_row() -> ProcessCluster {
    let cluster = start_with_table();
    let statements = ["INSERT INTO t VALUES(1)", "CREATE INDEX i ON t(v)"];
    rqlite(&cluster, 0, "/db/execute", &statements);
    cluster
}

/// Returns the body of the response to a request that is sent to the follower.
fn post(cluster: &ProcessCluster, path: &str, statements: &[&str]) -> String {
    let (content_type, body) = if path.starts_with("/db/load") {
        ("text/plain", statements.join(";\n") + ";")
    } else {
        ("application/json", json!(statements).to_string())
    };
    let response = client().post(cluster.address(1), path, content_type, body.as_bytes());
    response.unwrap().body
}

#[test]
fn request_that_would_lose_a_temporary_object_is_rolled_back() {
    let mut cluster = start_with_row();
    let paths = [
        "/db/execute",
        "/db/execute?transaction",
        "/db/execute?queue&wait",
        "/db/request",
        "/db/load",
    ];
    for (hazard, error) in HAZARDS {
        for path in paths {
            let body = post(&cluster, path, &[INSERT, hazard]);
            assert!(body.contains(error), "{path} {hazard}: {body}");
            assert!(!body.contains("rows_affected"), "{path} {hazard}: {body}");
        }
    }
    let script = ["CREATE TABLE t(v)", HAZARDS[0].0];
    let body = post(&cluster, "/db/load?replace", &script);
    assert!(body.contains(HAZARDS[0].1), "{body}");
    // These hide nothing: indexes have names of their own, and so do SQLite's internal objects.
    let harmless = [
        "CREATE TEMP TABLE i(v)",
        "CREATE TABLE s(id INTEGER PRIMARY KEY AUTOINCREMENT)",
        "CREATE TEMP TABLE u(id INTEGER PRIMARY KEY AUTOINCREMENT)",
    ];
    rqlite(&cluster, 1, "/db/execute", &harmless);
    assert_eq!(Connection::new(&cluster, 1).rows(ROWS), json!([[1]]));
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn temporary_table_survives_vacuum_in_its_request() {
    let cluster = start_with_row();
    let statements = [
        "CREATE TEMP TABLE t(v NOT NULL)",
        "VACUUM",
        "INSERT OR ROLLBACK INTO t VALUES(NULL)",
        "DELETE FROM t",
        "DROP TABLE t",
    ];
    let body = post(&cluster, "/db/execute", &statements);
    assert_eq!(body.matches("\"error\"").count(), 1, "{body}");
    assert!(body.contains("NOT NULL"), "{body}");
    for statements in [&statements[..2], &["VACUUM; CREATE TEMP TABLE t(v)"]] {
        let body = post(&cluster, "/db/execute", statements);
        assert!(body.contains("table t hides"), "{body}");
    }
    let results = rqlite(&cluster, 1, "/db/query?level=strong", &[ROWS]);
    assert_eq!(results.rows(0), [[json!(1)]]);
    cluster.assert_healthy_logs();
}

/// Asserts that no node runs a statement of the stream, even after ROLLBACK.
#[track_caller]
fn assert_unusable(cluster: &ProcessCluster, mut stream: Connection) {
    for node in 0..2 {
        assert!(stream.switch_to(cluster, node).is_autocommit());
        let codes = stream.codes(&["DELETE FROM t", "ROLLBACK", "BEGIN", "DROP TABLE t", ROWS]);
        assert_eq!(codes, [LOST, "ok", LOST, LOST, LOST]);
    }
    stream.stream.close(&stream.address).unwrap();
    assert_eq!(Connection::new(cluster, 1).rows(ROWS), json!([[1]]));
}

#[test]
fn stream_that_would_lose_a_temporary_object_rejects_statements() {
    let mut cluster = start_with_row();
    for (hazard, error) in HAZARDS {
        let mut statements = vec![INSERT];
        statements.extend(wallaby_sql::split_statements(hazard));
        let mut stream = Connection::new(&cluster, 1);
        assert_eq!(stream.codes(&statements), vec![LOST; statements.len()]);
        assert_unusable(&cluster, stream);
        for (begin, end) in [("BEGIN", "COMMIT"), ("SAVEPOINT a", "RELEASE a")] {
            let mut stream = Connection::new(&cluster, 1);
            // A rollback removes the object in SQLite too.
            for end in [&["ROLLBACK"][..], &[]] {
                stream.run(&[&[begin][..], &statements, end].concat());
            }
            let message = stream.fails(end, LOST);
            assert!(message.contains(error), "{hazard}: {message}");
            assert_unusable(&cluster, stream);
        }
    }
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// These statements discard the temporary objects of a stream in the middle of its request.
#[test]
fn discarded_temporary_table_fails_the_rest_of_its_request() {
    let cluster = start_with_row();
    for name in ["t", "copy"] {
        let create = format!("CREATE TEMP TABLE {name}(v NOT NULL)");
        let abort = format!("INSERT OR ROLLBACK INTO {name} VALUES(NULL)");
        let restore = format!("INSERT INTO main.t SELECT * FROM {name}");
        for discarding in ["BEGIN", "VACUUM", &abort] {
            let mut stream = Connection::new(&cluster, 1);
            let codes = stream.codes(&[&create, discarding, "DELETE FROM t", &restore]);
            assert_eq!(codes, [LOST; 4], "{name} {discarding}");
            assert_unusable(&cluster, stream);
        }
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

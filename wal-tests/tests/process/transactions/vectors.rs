//! libSQL's vector search and its other built-in functions. The values are those of libSQL 0.5.

use rusqlite::functions::FunctionFlags;
use serde_json::json;
use wal_tests::scratch;

use super::{Connection, client, start};

const TABLE: &str = "CREATE TABLE t(name TEXT, e F32_BLOB(2))";
const ROWS: &str = "INSERT INTO t VALUES('far', '[10,20]'), ('none', NULL), ('near', '[2,1]'),
    ('zero', x'0000000000000000')";
const INDEX: &str = "CREATE INDEX i ON t(libsql_vector_idx(e))";

fn nearest(stream: &mut Connection, index: &str, count: &str) -> serde_json::Value {
    let join = format!("vector_top_k('{index}', '[1,2]', {count}) k JOIN t ON t.rowid = k.id");
    stream.rows(&format!(
        "SELECT group_concat(name) FROM {join} AND k.rowid = id"
    ))[0][0]
        .take()
}

#[test]
fn functions_return_what_libsql_does() {
    let cluster = start(1, &[]);
    let mut stream = Connection::new(&cluster, 0);
    for (query, expected) in [
        ("hex(vector(' [1, -2] '))", json!("0000803F000000C0")),
        ("vector_extract(x'0000803F01')", json!("[1]")),
        (
            "vector_extract('[1e-4,1e-5,1234565,-0,.5,1e400]')",
            json!("[0.0001,1e-05,1.23457e+06,0,0.5,Inf]"),
        ),
        (
            "vector_distance_cos('[1,0]', vector32('[-3,0]')) = 2",
            json!(1),
        ),
        ("vector_distance_cos('[1,0]', '[0,0]')", json!(null)),
        (
            "vector_distance_l2(json_group_array(value), json_group_array(value + 2)) = 12
             FROM generate_series(1, 36)",
            json!(1),
        ),
        (
            "group_concat(value) FROM generate_series(6, 1, -2)",
            json!("6,4,2"),
        ),
        (
            "count(*) FROM generate_series(1, 3) a, generate_series(1, a.value)",
            json!(6),
        ),
        (
            "count(*) FROM generate_series(1, 9223372036854775807, 1 << 62)",
            json!(2),
        ),
        (
            r"hex(zeroblob(1e4)) || char(233, 64) REGEXP '\w{1,64}@'",
            json!(1),
        ),
        (r"hex(zeroblob(1e4)) REGEXP '\w{1,64}@'", json!(0)),
        ("median(value) FROM generate_series(1, 4)", json!(2.5)),
        (
            "json_array('ab' REGEXP 'B', 12 REGEXP '^\\d+$', NULL REGEXP 'a')",
            json!("[0,1,null]"),
        ),
    ] {
        assert_eq!(
            stream.rows(&format!("SELECT {query}")),
            json!([[expected]]),
            "{query}"
        );
    }
    for (query, reason) in [
        ("vector('[1,nan]')", "position 1"),
        ("vector(NULL)", "TEXT or BLOB"),
        ("vector(zeroblob(400000))", "65536"),
        ("vector8('[1]')", "vector8 is not supported"),
        ("vector(x'000000000000F03F02')", "vector64 is not supported"),
        ("vector_distance_l2('[1]', '[1,2]')", "1 != 2"),
        ("'a' REGEXP '('", "unclosed group"),
    ] {
        let message = stream.fails(&format!("SELECT {query}"), "SQLITE_ERROR");
        assert!(message.contains(reason), "{query}: {message}");
    }
    for (query, reason) in [
        (
            r"char(233) || hex(zeroblob(1e6)) REGEXP '(0?){999}\b1'",
            "too long",
        ),
        (r"'a' REGEXP '\w{999}'", "[[:word:]]"),
    ] {
        let message = stream.fails(&format!("SELECT {query}"), "SQLITE_TOOBIG");
        assert!(message.contains(reason), "{query}: {message}");
    }
}

#[test]
fn index_checks_dimensions_and_finds_the_nearest_rows() {
    let mut cluster = start(2, &[]);
    let mut stream = Connection::new(&cluster, 1);
    let partial = "CREATE INDEX IF NOT EXISTS main.l2 ON [t] (libsql_vector_idx(\"e\", 'METRIC=L2',
        'max_neighbors=8')) WHERE name != 'zero' -- comment";
    stream.run(&[TABLE, ROWS, INDEX, partial, partial, "VACUUM", "BEGIN"]);
    for (sql, reason) in [
        (
            "INSERT INTO t VALUES('a', '[1,2]'), ('b', '[1,2,3]')",
            "3 != 2",
        ),
        ("UPDATE t SET e = vector('[1]')", "1 != 2"),
        ("ALTER TABLE t ALTER e TO e F32_BLOB(3)", "2 != 3"),
        (
            "CREATE INDEX x ON t(libsql_vector_idx(name))",
            "F32_BLOB(n)",
        ),
        (
            "CREATE INDEX x ON t(libsql_vector_idx(e, 'metric=dot'))",
            "metric=l2",
        ),
        (
            "CREATE INDEX x ON t(name, libsql_vector_idx(e))",
            "expected",
        ),
        ("SELECT * FROM vector_top_k('i', '[1]', 1)", "1 != 2"),
        ("SELECT * FROM vector_top_k('i', '[1,2]', -1)", "expected"),
        ("SELECT * FROM vector_top_k('x', '[1,2]', 1)", "no such"),
    ] {
        let message = stream.fails(sql, "SQLITE_ERROR");
        assert!(message.contains(reason), "{sql}: {message}");
    }
    stream.run(&["ALTER TABLE t RENAME e TO [e e]", "COMMIT"]);
    assert_eq!(nearest(&mut stream, "i", "9"), "far,near,zero");
    assert_eq!(nearest(&mut stream, "l2", "2.0"), "near,far");
    assert_eq!(stream.rows("PRAGMA integrity_check"), json!([["ok"]]));
    let keyed = "CREATE TABLE t(name PRIMARY KEY, e FLOAT32(1)) WITHOUT ROWID";
    stream.run(&[
        "DROP TABLE t",
        keyed,
        INDEX,
        "INSERT INTO t VALUES('key', '[1]')",
    ]);
    assert_eq!(
        stream.rows("SELECT * FROM vector_top_k('i', '[2]', 1)"),
        json!([["key"]])
    );
    stream.run(&["INSERT INTO t VALUES('other', '[1]')"]);
    let join = "SELECT id FROM (SELECT 'key' x) FULL JOIN vector_top_k('i', '[2]', 2) ON id = x";
    assert_eq!(stream.rows(join), json!([["key"], ["other"]]));
    let endless = "SELECT count(*) FROM generate_series(1, 1e15), vector_top_k('i', '[2]', value)";
    let result = client().write(
        cluster.address(1),
        "/db/query?db_timeout=50ms",
        &json!([endless]),
    );
    assert!(
        format!("{result:?}").contains("query timeout"),
        "{result:?}"
    );
    stream.run(&["DROP INDEX i"]);
    let _ = cluster.assert_identical();
}

#[test]
fn import_rebuilds_indexes_and_drops_the_tables_of_libsql() {
    let script = format!(
        "{TABLE}; {ROWS}; CREATE TABLE i_shadow(data); CREATE TABLE t_shadow(own);
         CREATE TABLE libsql_vector_meta_shadow AS SELECT 'i' AS name; {INDEX}"
    );
    let dir = scratch::in_memory();
    let path = dir.path().join("libsql.db");
    let file = rusqlite::Connection::open(&path).unwrap();
    let flags = FunctionFlags::SQLITE_DETERMINISTIC;
    file.create_scalar_function("libsql_vector_idx", 1, flags, |_| Ok(0))
        .unwrap();
    let emptied = "WHERE 0; CREATE INDEX plain ON t(name) WHERE 0; PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET sql = replace(sql, ' WHERE 0', '')";
    file.execute_batch(&format!("{script} {emptied}")).unwrap();
    let cluster = start(1, &[]);
    let script = format!("{script}; CREATE INDEX plain ON t(name);");
    for (target, body) in [
        ("/db/load", script.as_bytes()),
        ("/db/load?replace", script.as_bytes()),
        ("/db/load", &std::fs::read(&path).unwrap()),
    ] {
        let response = client()
            .post(cluster.address(0), target, "text/plain", body)
            .unwrap();
        assert!(
            response.status == 200 && !response.body.contains("error"),
            "{}",
            response.body
        );
        let mut stream = Connection::new(&cluster, 0);
        assert_eq!(stream.rows("SELECT count(*) FROM t"), json!([[4]]));
        assert_eq!(stream.rows("PRAGMA integrity_check"), json!([["ok"]]));
        assert_eq!(nearest(&mut stream, "i", "1"), "far");
        let names = stream.rows("SELECT group_concat(name ORDER BY name) FROM sqlite_schema");
        assert_eq!(names, json!([["i,plain,t,t_shadow"]]));
    }
}

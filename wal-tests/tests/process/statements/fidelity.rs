//! No part of a request is ignored or changed, and values return as they are stored.

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};

use super::{JSON, post, send, with_foo};

const INSERT: &str = r#"["INSERT INTO foo(name) VALUES('new')"]"#;

fn values(cluster: &ProcessCluster, sql: &str) -> Value {
    let body = post(cluster, 0, "/db/query", &json!([sql]).to_string());
    serde_json::from_str::<Value>(&body).unwrap()["results"][0]["values"].take()
}

fn count(cluster: &ProcessCluster) -> Value {
    values(cluster, "SELECT count(*) FROM foo")[0][0].take()
}

#[test]
fn url_parameters_mean_what_they_say() {
    let cluster = with_foo(1, &[]);
    for (path, expected) in [
        (
            "/db/execute?transactions",
            "unknown parameter \"transactions\"",
        ),
        ("/db/request?Transaction", "unknown parameter"),
        ("/db/execute?queue&wiat", "unknown parameter"),
        ("/db/execute?pretty?transaction", "unknown parameter"),
        ("/db/execute&transaction", "unexpected text"),
        ("/db/execute?queue=maybe", "valid values are true, false"),
        ("/db/execute?transaction=0&atomic", "more than once"),
        ("/v2/pipeline?timout=1s", "\"code\":\"PROTOCOL_ERROR\""),
    ] {
        let response = send(&cluster, 0, path, JSON, INSERT);
        assert_eq!(response.status, 400, "{path}: {}", response.body);
        assert!(
            response.body.contains(expected),
            "{path}: {}",
            response.body
        );
    }
    assert_eq!(count(&cluster), 2);
    // What rqlite's JDBC driver can send with a write.
    let jdbc = "transaction=true&timeout=5s&wait=true&level=linearizable&linearizable_timeout=5s\
                &freshness=5s&freshness_strict=true&db_timeout=5s&retries=1&redirect=true&errors=v1";
    let off = "queue=false&pretty=0&timings=False&associative=no&raft_index=false";
    for (query, id) in [(jdbc, 3), (off, 4)] {
        let expected = json!({"results": [{"last_insert_id": id, "rows_affected": 1}]});
        let body = post(&cluster, 0, &format!("/db/execute?{query}"), INSERT);
        assert_eq!(body, expected.to_string());
    }
    let failing = r#"["INSERT INTO foo(name) VALUES('new')", "INSERT INTO foo(id) VALUES(1)"]"#;
    for (query, rows) in [("atomic=true", 4), ("transaction=false", 5)] {
        post(&cluster, 0, &format!("/db/execute?{query}"), failing);
        assert_eq!(count(&cluster), rows, "{query}");
    }
}

#[test]
fn body_with_a_part_that_would_be_lost_is_rejected() {
    let cluster = with_foo(1, &[]);
    let insert = |marks: &str, values: &str| {
        format!(r#"["DELETE FROM foo", ["INSERT INTO foo(name) VALUES({marks})", {values}]]"#)
    };
    let cases = [
        ([INSERT, INSERT].concat(), "continues after its JSON array"),
        (insert("?", "1, 2"), "statement 2: value 2 has no parameter"),
        (insert("'?'", "1"), "value 1 has no parameter"),
        (
            insert("?); DELETE FROM foo WHERE (id = ?", "1, 2, 3"),
            "value 3",
        ),
        (
            insert(":a", r#"{"a": 1, "b": 2}"#),
            "no parameter named \"b\"",
        ),
        (insert(":a", r#"{"a": 1, "\u0061": 2}"#), "appears twice"),
        (insert(":a", r#"{"a": 1}, {"a": 2}"#), "has two values"),
        (insert(":a", r#"1, {"a": 2}"#), "has two values"),
        (insert("?", "18446744073709551615"), "invalid number"),
        (insert("?", r#""caf\udce9""#), "unpaired surrogate"),
        (
            insert("?", r#"{"$serde_json::private::Number": "1"}"#),
            "is reserved",
        ),
        (
            insert("?", r#"{"\u0024serde_json::private::RawValue": "[1]"}"#),
            "is reserved",
        ),
    ];
    let latin_1 = b"[\"INSERT INTO foo(name) VALUES('caf\xe9')\"]";
    let bodies = cases
        .iter()
        .map(|(body, expected)| (body.as_bytes(), *expected));
    let (client, address) = (cluster.client(), cluster.address(0));
    for (body, expected) in bodies.chain([(&latin_1[..], "not valid UTF-8")]) {
        for path in [
            "/db/execute",
            "/db/execute?queue&wait",
            "/db/request",
            "/db/query",
        ] {
            let response = client.post(address, path, JSON, body).unwrap();
            assert_eq!(response.status, 400, "{path} {expected}: {}", response.body);
            assert!(
                response.body.contains(expected),
                "{expected}: {}",
                response.body
            );
        }
    }
    let plain = client.post(
        address,
        "/db/execute",
        "text/plain",
        &latin_1[2..latin_1.len() - 2],
    );
    assert_eq!(plain.unwrap().status, 400);
    assert_eq!(count(&cluster), 2);
}

#[test]
fn libsql_body_with_a_value_that_would_be_lost_is_rejected() {
    let cluster = with_foo(1, &[]);
    for (params, expected) in [
        (r#"{"a": 1, "b": 2}"#, "no parameter named"),
        (r#"{"a": 1, ":a": 2}"#, "has two values"),
        (r#"{"a": 1, "a": 2}"#, "appears twice"),
        ("[18446744073709551615]", "invalid number"),
        (r#"[{"$serde_json::private::Number": "1"}]"#, "is reserved"),
    ] {
        let sql = "DELETE FROM foo WHERE :a";
        let body = format!(r#"{{"statements": [{{"q": "{sql}", "params": {params}}}]}}"#);
        let response = send(&cluster, 0, "/", JSON, &body);
        assert!(
            response.body.contains(expected),
            "{params}: {}",
            response.body
        );
    }
    assert_eq!(count(&cluster), 2);
}

#[test]
fn declared_type_converts_only_where_nothing_is_lost() {
    let cluster = with_foo(1, &[]);
    let cases = [
        (
            "d",
            "'2027-01-08 09:30:00+01:00'",
            json!("2027-01-08T09:30:00+01:00"),
        ),
        (
            "d",
            "'2027-01-08T09:30:00+0100'",
            json!("2027-01-08T09:30:00+0100"),
        ),
        ("d", "''", json!("")),
        ("d", "1799400600", json!("2027-01-08T09:30:00Z")),
        ("d", "20270108", json!(20_270_108)),
        ("d", "1799400600000001", json!(1_799_400_600_000_001_i64)),
        ("b", "1", json!(true)),
        ("b", "-1", json!(-1)),
        ("t", "x'41'", json!("A")),
        ("t", "x'41ff'", json!("Qf8=")),
        // Longer than a chunk of the response.
        (
            "t",
            "CAST(printf('%.*c', 200000, 'a') AS BLOB)",
            json!("a".repeat(200_000)),
        ),
    ];
    post(
        &cluster,
        0,
        "/db/execute",
        r#"["CREATE TABLE v(d DATETIME, b BOOLEAN, t TEXT)"]"#,
    );
    for (column, stored, expected) in cases {
        let sql = format!("REPLACE INTO v(rowid, {column}) VALUES(1, {stored})");
        post(&cluster, 0, "/db/execute", &json!([sql]).to_string());
        let found = values(&cluster, &format!("SELECT {column} FROM v"));
        assert!(found == json!([[expected]]), "{stored}: {found:.99}");
    }
}

#[test]
fn equal_column_names_fail_an_associative_statement_before_it_writes() {
    let mut cluster = with_foo(2, &[]);
    let follower = 1 - cluster.wait_leader();
    let join = "SELECT a.id, b.id FROM foo a, foo b";
    let insert = "INSERT INTO foo(name) VALUES('new')";
    let delete = "DELETE FROM foo RETURNING *, id";
    for (path, body) in [
        ("/db/query?associative", json!([join])),
        ("/db/query?associative&level=weak", json!([join])),
        ("/db/execute?associative", json!([delete])),
        ("/db/request?associative&transaction", json!([insert, join])),
        (
            "/db/request?associative",
            json!(["BEGIN", insert, delete, "COMMIT"]),
        ),
    ] {
        let response = post(&cluster, follower, path, &body.to_string());
        assert!(
            response.contains(r#"columns are named \"id\""#),
            "{path}: {response}"
        );
        assert_eq!(count(&cluster), 2, "{path}");
    }
    let qualified = json!(["SELECT foo.name, s.name FROM foo, sqlite_schema s"]).to_string();
    let response = post(
        &cluster,
        0,
        "/db/query?associative&qualify_columns",
        &qualified,
    );
    assert!(response.contains(r#"{"foo.name":"fiona","#), "{response}");
}

/// `serde_json` parses the string of such an object as JSON, with a new limit on its depth.
#[test]
fn json_nested_in_strings_does_not_overflow_the_stack() {
    let dir = wal_tests::scratch::on_disk();
    let users = dir.path().join("users.json");
    let reader = json!([{"username": "*", "perms": ["query", "ready", "status"]}]);
    std::fs::write(&users, reader.to_string()).unwrap();
    let cluster = ProcessCluster::start(1, &Formation::Join, &["-auth", users.to_str().unwrap()]);
    for key in [
        "$serde_json::private::RawValue",
        r"\u0024serde_json::private::RawValue",
    ] {
        let mut nested = "1".to_owned();
        while nested.len() < 455_000 {
            // These escapes grow by five bytes for each level, whereas `\\` would double.
            let text = nested.replace('\\', r"\u005c").replace('"', r"\u0022");
            nested = format!(
                r#"{}{{"{key}":"{text}"}}{}"#,
                "[".repeat(120),
                "]".repeat(120)
            );
        }
        for (path, body) in [
            ("/db/query", nested.clone()),
            ("/db/sql", nested.clone()),
            (
                "/",
                format!(r#"{{"statements":[{{"q":"SELECT ?","params":{nested}}}]}}"#),
            ),
        ] {
            assert_eq!(send(&cluster, 0, path, JSON, &body).status, 400, "{path}");
        }
    }
    assert_eq!(values(&cluster, "SELECT 1"), json!([[1]]));
}

//! Each type of request, and the encoding of values and results.

use serde_json::{Value, json};
use wal_tests::hrana::{Error, Stream, execute_request};

use super::{error_message, rows, start, step};
use crate::security::raw::{post, send};

#[test]
fn values_survive_a_round_trip() {
    let cluster = start(1, &[]);
    let select = |sql: &str, argument: &str| {
        let body = format!(r#"{{"stmt":{{"sql":"{sql}","args":[{argument}]}}}}"#);
        let response = post(cluster.address(0), "/v1/execute", &[], &body);
        assert_eq!(response.status, 200, "{argument}: {}", response.text());
        let body: Value = serde_json::from_slice(&response.body).unwrap();
        body["result"]["rows"][0].clone()
    };
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    let unchanged = [
        r#"{"type":"null"}"#,
        r#"{"type":"integer","value":"-9223372036854775808"}"#,
        r#"{"type":"integer","value":"9223372036854775807"}"#,
        r#"{"type":"float","value":0.30000000000000004}"#,
        r#"{"type":"float","value":5e-324}"#,
        r#"{"type":"float","value":-0}"#,
        r#"{"value":3,"type":"float"}"#,
        r#"{"type":"float","value":1e999}"#,
        r#"{"type":"float","value":-1e999}"#,
        r#"{"type":"text","value":""}"#,
        r#"{"type":"text","value":"a\u0000\"\n\ud83d\ude00"}"#,
        r#"{"type":"blob","base64":""}"#,
        r#"{"type":"blob","base64":"+/8"}"#,
    ];
    let normalized = [
        (r#"{"type":"blob","base64":"+/8="}"#, unchanged[12]),
        (r#"{"type":"null","value":null,"new":[1]}"#, unchanged[0]),
        (
            r#"{"type":"integer","value":9223372036854775807}"#,
            unchanged[2],
        ),
    ];
    for (sent, expected) in unchanged.map(|it| (it, it)).into_iter().chain(normalized) {
        let row = select("SELECT ?1, typeof(?1)", sent);
        assert_eq!(row[0], parse(expected));
        let storage_class = row[0]["type"].as_str().unwrap().replace("float", "real");
        assert_eq!(row[1]["value"], storage_class);
    }
    let half = select("SELECT ?", r#"{"type":"text","value":"a\ud83d"}"#);
    assert_eq!(half[0]["value"], "a\u{fffd}");
    let invalid = select("SELECT CAST(x'61ff62' AS TEXT)", "");
    assert_eq!(invalid[0]["value"], "a\u{fffd}b");
}

#[test]
fn statements_report_columns_changes_and_error_codes() {
    let cluster = start(1, &[]);
    let (address, mut stream) = (cluster.address(0), Stream::new());
    let create = "CREATE TABLE t(id INTEGER PRIMARY KEY, v Varchar(9) UNIQUE)";
    stream.execute(address, create).unwrap();
    let mut execute = |stmt: Value| {
        let response = stream.request(address, &json!({"type": "execute", "stmt": stmt}));
        response.map(|response| response["result"].clone())
    };
    let text = |value: &str| json!({"type": "text", "value": value});
    let result = execute(json!({
        "sql": "INSERT INTO t(v) VALUES(:a), (@b) RETURNING v, id + 1 AS next",
        "args": null,
        "named_args": [{"name": "b", "value": text("y")}, {"name": ":a", "value": text("x")}],
    }));
    let result = result.unwrap();
    assert_eq!(result["cols"][1], json!({"name": "next", "decltype": null}));
    assert_eq!(result["rows"][1][0], text("y"));
    assert_eq!(result["affected_row_count"], 2);
    assert_eq!(result["last_insert_rowid"], "2");
    let result = execute(json!({"sql": "SELECT v FROM t"})).unwrap();
    assert_eq!(result["cols"][0]["decltype"], "Varchar(9)");
    let result = execute(json!({"sql": "SELECT v FROM t", "want_rows": false})).unwrap();
    assert_eq!(result["rows"], json!([]));
    for (sql, code) in [
        ("INSERT INTO t(v) VALUES('x')", "SQLITE_CONSTRAINT"),
        ("INSERT INTO t(id) VALUES('x')", "SQLITE_MISMATCH"),
        ("SELECT * FROM missing", "SQLITE_ERROR"),
        ("SELECT ?", "ARGS_INVALID"),
        (" -- nothing", "SQL_NO_STATEMENT"),
        ("DELETE FROM t; SELECT 1", "SQL_MANY_STATEMENTS"),
    ] {
        let error = execute(json!({"sql": sql})).unwrap_err();
        assert_eq!(error.code(), Some(code), "{sql}: {error:?}");
    }
    assert_eq!(rows(address, "SELECT v FROM t"), json!([["x"], ["y"]]));
}

#[test]
fn describe_compiles_without_running() {
    let cluster = start(1, &[]);
    let (address, mut stream) = (cluster.address(0), Stream::new());
    stream.execute(address, "CREATE TABLE t(v TEXT)").unwrap();
    let mut describe = |sql: &str| {
        let response = stream.request(address, &json!({"type": "describe", "sql": sql}));
        response.map(|response| response["result"].clone())
    };
    let expected = json!({
        "params": [{"name": null}, {"name": null}, {"name": "?3"}, {"name": ":a"}],
        "cols": [{"name": "v", "decltype": "TEXT"}, {"name": "n", "decltype": null}],
        "is_explain": false,
        "is_readonly": true,
    });
    assert_eq!(describe("SELECT v, ? + ?3 + :a AS n FROM t"), Ok(expected));
    let insert = describe("INSERT INTO t VALUES(1)").unwrap();
    assert_eq!(insert["is_readonly"], false);
    assert_eq!(describe("EXPLAIN SELECT 1").unwrap()["is_explain"], true);
    assert_eq!(describe("SELEC").unwrap_err().code(), Some("SQLITE_ERROR"));
    assert_eq!(rows(address, "SELECT * FROM t"), json!([]));
}

#[test]
fn conditions_refer_to_steps_of_their_own_batch() {
    let cluster = start(1, &[]);
    let ok = |step: usize| json!({"type": "ok", "step": step});
    let error = |step: usize| json!({"type": "error", "step": step});
    let not = |cond: Value| json!({"type": "not", "cond": cond});
    let list = |kind: &str, conds: &[Value]| json!({"type": kind, "conds": conds});
    // Step 0 succeeds, step 1 fails and step 2 is skipped.
    let cases = [
        (error(0), false),
        (ok(0), true),
        (ok(1), false),
        (error(1), true),
        (ok(2), false),
        (error(2), false),
        (not(ok(2)), true),
        (list("and", &[]), true),
        (list("or", &[]), false),
        (list("and", &[ok(0), ok(1)]), false),
        (list("or", &[ok(1), list("and", &[ok(0), error(1)])]), true),
        (
            list("and", &[ok(0), not(list("or", &[ok(1), ok(2)]))]),
            true,
        ),
        (json!({"type": "is_autocommit"}), true),
        (Value::Null, true),
    ];
    let conditional = |condition| json!({"condition": condition, "stmt": {"sql": "SELECT 1"}});
    let mut steps = vec![step("SELECT 1"), step("SELEC")];
    steps.extend(cases.iter().map(|(condition, _)| conditional(condition)));
    // The batch follows a failed statement, to which its step 0 must not refer.
    let batch = json!({"type": "batch", "batch": {"steps": steps}});
    let requests = [execute_request("SELEC", &[]), batch];
    let responses = Stream::new().pipeline(cluster.address(0), &requests);
    let result = &responses.unwrap().remove(1).unwrap()["result"];
    let results = wal_tests::hrana::batch_results(result);
    assert!(matches!(results[..2], [Some(Ok(_)), Some(Err(_))]));
    let ran: Vec<bool> = results[2..].iter().map(Option::is_some).collect();
    assert_eq!(ran, cases.map(|(_, runs)| runs));
}

#[test]
fn sequence_stops_at_its_first_error_and_pipeline_continues() {
    let cluster = start(1, &[]);
    let (address, mut stream) = (cluster.address(0), Stream::new());
    let sequence = |sql: &str| json!({"type": "sequence", "sql": sql});
    let autocommit = json!({"type": "get_autocommit"});
    let schema = "CREATE TABLE t(v); CREATE TRIGGER r AFTER INSERT ON t WHEN new.v = 1 BEGIN
        INSERT INTO t VALUES(';'); END;; -- the end";
    let requests = [
        sequence(schema),
        sequence("INSERT INTO t VALUES(1); SELEC; INSERT INTO t VALUES(2)"),
        sequence(" "),
        autocommit.clone(),
        sequence("BEGIN; INSERT INTO t VALUES(3)"),
        autocommit,
        json!({"type": "close"}),
    ];
    let responses = stream.pipeline(address, &requests).unwrap();
    let succeeded: Vec<bool> = responses.iter().map(Result::is_ok).collect();
    assert_eq!(succeeded, [true, false, true, true, true, true, true]);
    assert!(matches!(&responses[1], Err(Error::Step { message, .. }) if message.contains("SELEC")));
    assert_eq!(responses[3].as_ref().unwrap()["is_autocommit"], true);
    assert_eq!(responses[5].as_ref().unwrap()["is_autocommit"], false);
    assert_eq!(stream.baton, None);
    // `close` rolled the transaction back and released the write lock.
    stream.execute(address, "INSERT INTO t VALUES(4)").unwrap();
    assert_eq!(rows(address, "SELECT v FROM t"), json!([[1], [";"], [4]]));
    let counters = cluster.client().json(address, "/debug/vars").unwrap();
    assert_eq!(counters["http"]["libsql_requests"], 3);
    assert_eq!(counters["http"]["libsql_stmts_rx"], 9);
}

#[test]
fn large_request_and_response_are_complete() {
    let cluster = start(1, &[]);
    let (address, mut stream) = (cluster.address(0), Stream::new());
    let text = "x".repeat(300 << 10);
    let series = "WITH s(n) AS (VALUES(1) UNION ALL SELECT n + 1 FROM s WHERE n < 20000) \
        SELECT n FROM s";
    let requests = [
        execute_request(series, &[]),
        execute_request("SELECT ?", &[json!(text)]),
        execute_request(series, &[]),
    ];
    let responses = stream.pipeline(address, &requests).unwrap().into_iter();
    let decode = |response: Result<Value, Error>| {
        wal_tests::hrana::Rows::from_json(&response.unwrap()["result"]).rows
    };
    let numbers: Vec<_> = (1..=20000).map(|n| vec![json!(n)]).collect();
    let expected = [numbers.clone(), vec![vec![json!(text)]], numbers];
    assert!(responses.map(decode).eq(expected));
}

#[test]
fn version_1_reports_a_transaction_left_open() {
    let cluster = start(1, &[]);
    let address = cluster.address(0);
    let execute = |sql| post(address, "/v1/execute", &[], &step(sql).to_string());
    let batch = |statements: &[&str]| {
        let steps: Vec<Value> = statements.iter().copied().map(step).collect();
        let body = json!({"batch": {"steps": steps}}).to_string();
        post(address, "/v1/batch", &[], &body)
    };
    assert_eq!(execute("CREATE TABLE t(v)").status, 200);
    let message = error_message(&execute("SELECT * FROM u"), 400, "SQLITE_ERROR");
    assert_eq!(message, "no such table: u");
    for response in [
        execute("BEGIN"),
        batch(&["BEGIN", "INSERT INTO t VALUES(1)"]),
    ] {
        let message = error_message(&response, 400, "SQLITE_ERROR");
        assert!(message.contains("left a transaction open"), "{message}");
    }
    let response = batch(&["BEGIN", "INSERT INTO t VALUES(2)", "SELEC", "COMMIT"]);
    let body: Value = serde_json::from_slice(&response.body).unwrap();
    let results = wal_tests::hrana::batch_results(&body["result"]);
    let succeeded: Vec<bool> = results.iter().flatten().map(Result::is_ok).collect();
    assert_eq!(succeeded, [true, true, false, true]);
    assert_eq!(rows(address, "SELECT v FROM t"), json!([[2]]));
}

#[test]
fn only_json_over_http_is_offered() {
    let cluster = start(1, &[]);
    let address = cluster.address(0);
    let status = |path| send(address, &format!("GET {path}"), &[]).status;
    let paths = ["/v1", "/v2", "/v3", "/v3-protobuf", "/v4"];
    assert_eq!(paths.map(status), [200, 200, 200, 404, 404]);
    assert_eq!(status("/info"), 200);
    for line in [
        "GET /export/1",
        "POST /pull-updates",
        "POST /d/a/pull-updates",
    ] {
        assert!(
            send(address, line, &[])
                .text()
                .contains("without `syncUrl`"),
            "{line}"
        );
    }
    // The key and its answer are the example of RFC 6455.
    let handshake = "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n\
        Upgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let mut socket = std::net::TcpStream::connect(address).unwrap();
    std::io::Write::write_all(&mut socket, handshake.as_bytes()).unwrap();
    let mut response = Vec::new();
    std::io::copy(&mut socket, &mut response).unwrap();
    let response = String::from_utf8_lossy(&response);
    assert!(
        response.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="),
        "{response}"
    );
    assert!(
        response.ends_with("an http:// or https:// URL"),
        "{response}"
    );
}

#[test]
fn extended_codes_name_the_kind_of_constraint() {
    let cluster = start(1, &["-libsql-extended-codes"]);
    let (address, mut stream) = (cluster.address(0), Stream::new());
    let table = "CREATE TABLE t(id INTEGER PRIMARY KEY, u INT UNIQUE NOT NULL CHECK (u > 0), \
        parent INT REFERENCES t) STRICT";
    for sql in [table, "INSERT INTO t VALUES(1, 1, 1)"] {
        stream.execute(address, sql).unwrap();
    }
    for (values, code) in [
        ("1, 2, 1", "SQLITE_CONSTRAINT_PRIMARYKEY"),
        ("2, 1, 1", "SQLITE_CONSTRAINT_UNIQUE"),
        ("2, NULL, 1", "SQLITE_CONSTRAINT_NOTNULL"),
        ("2, 0, 1", "SQLITE_CONSTRAINT_CHECK"),
        ("2, 2, 9", "SQLITE_CONSTRAINT_FOREIGNKEY"),
        ("2, 2, 'x'", "SQLITE_CONSTRAINT_DATATYPE"),
        ("2", "SQLITE_ERROR"),
    ] {
        let result = stream.execute(address, &format!("INSERT INTO t VALUES({values})"));
        assert_eq!(result.unwrap_err().code(), Some(code));
    }
}

//! Invalid requests are rejected as a whole, and change nothing.

use serde_json::json;
use wal_tests::hrana::Stream;

use super::{error_message, rows, start};
use crate::security::raw::post;

const INSERT: &str = r#"{"type":"execute","stmt":{"sql":"INSERT INTO t VALUES(0)"}}"#;
const COMMIT: &str = r#"{"type":"execute","stmt":{"sql":"COMMIT"}}"#;

/// Invalid requests, each with a part of its error message.
fn invalid_requests() -> Vec<(String, &'static str)> {
    let requests = [
        ("{", "invalid request body"),
        ("{}", "missing field `type`"),
        (r#"{"type":"open_stream"}"#, "unknown variant"),
        (r#"{"type":"execute"}"#, "missing field `stmt`"),
        (r#"{"type":"batch","batch":{}}"#, "missing field `steps`"),
        (r#"{"type":"describe"}"#, "exactly one of"),
        (r#"{"type":"sequence","sql":"","sql_id":1}"#, "exactly one"),
        (r#"{"type":"sequence","sql_id":2}"#, "under sql_id 2"),
        (r#"{"type":"store_sql","sql_id":2}"#, "missing field `sql`"),
        (r#"{"type":"close_sql","sql_id":1e3}"#, "expected i32"),
        (r#"{"type":"close"},{"type":"close"}"#, "the last request"),
    ];
    let values = [
        ("1", "expected a value"),
        (r#"{"type":"integer","value":"9223372036854775808"}"#, "64"),
        (r#"{"type":"integer","value":1.5}"#, "an integer needs"),
        (r#"{"type":"float","value":"1"}"#, "a float needs"),
        (r#"{"type":"float","value":{"a":1}}"#, "invalid request"),
        (r#"{"type":"text"}"#, "a text needs"),
        (r#"{"type":"blob","base64":"*"}"#, "a blob needs"),
    ];
    let nested = r#"{"type":"not","cond":"#.repeat(1000);
    let conditions = [
        (r#"{"type":"ok","step":0}"#, "not an earlier step"),
        (r#"{"type":"error","step":-1}"#, "invalid request body"),
        (r#"{"type":"ok"}"#, "missing field `step`"),
        (r#"{"type":"and"}"#, "missing field `conds`"),
        (nested.as_str(), "recursion limit"),
    ];
    let execute = |value| format!(r#"{{"type":"execute","stmt":{{"sql":"?","args":[{value}]}}}}"#);
    let batch = |condition| {
        let step = format!(r#"{{"stmt":{{"sql":""}},"condition":{condition}}}"#);
        format!(r#"{{"type":"batch","batch":{{"steps":[{step}]}}}}"#)
    };
    let store = r#"{"type":"store_sql","sql_id":1,"sql":""}"#;
    let mut all = vec![(format!("{store},{store}"), "already in use")];
    all.extend(requests.map(|(request, message)| (request.to_owned(), message)));
    all.extend(values.map(|(value, message)| (execute(value), message)));
    all.extend(conditions.map(|(condition, message)| (batch(condition), message)));
    all
}

#[test]
fn invalid_request_runs_nothing_and_keeps_the_transaction() {
    let cluster = start(1, &[]);
    let (address, mut stream) = (cluster.address(0), Stream::new());
    for sql in ["CREATE TABLE t(v)", "BEGIN", "INSERT INTO t VALUES(1)"] {
        stream.execute(address, sql).unwrap();
    }
    let baton = json!(stream.baton);
    for (request, expected) in invalid_requests() {
        let body = format!(r#"{{"baton":{baton},"requests":[{INSERT},{COMMIT},{request}]}}"#);
        let response = post(address, "/v2/pipeline", &[], &body);
        let message = error_message(&response, 400, "PROTOCOL_ERROR");
        assert!(message.contains(expected), "{request}: {message}");
    }
    for path in ["/v3/pipeline", "/v3/cursor", "/v1/execute", "/v1/batch"] {
        for body in ["", "{}", "null", r#"["SELECT 1"]"#] {
            error_message(&post(address, path, &[], body), 400, "PROTOCOL_ERROR");
        }
    }
    assert_eq!(rows(address, "SELECT v FROM t"), json!([]));
    stream.execute(address, "COMMIT").unwrap();
    assert_eq!(rows(address, "SELECT v FROM t"), json!([[1]]));
    cluster.assert_healthy_logs();
}

#[test]
fn body_limit_applies_after_expansion() {
    let cluster = start(1, &["-http-max-body", "65536"]);
    let address = cluster.address(0);
    rows(address, "CREATE TABLE t(v)");
    let padding = " ".repeat(10_000);
    let store = json!({"type": "store_sql", "sql_id": 1, "sql": format!("SELECT 1{padding}")});
    let references = r#",{"type":"execute","stmt":{"sql_id":1}}"#;
    let send = |requests: String| {
        let body = format!(r#"{{"requests":[{INSERT},{requests}]}}"#);
        post(address, "/v3/pipeline", &[], &body)
    };
    for requests in [
        format!("{store}{}", references.repeat(7)),
        json!({"type": "sequence", "sql": "END;".repeat(1000)}).to_string(),
        json!({"type": "sequence", "sql": padding.repeat(7)}).to_string(),
    ] {
        let message = error_message(&send(requests), 413, "REQUEST_TOO_LARGE");
        assert!(message.contains("-http-max-body"), "{message}");
    }
    assert_eq!(send(format!("{store}{}", references.repeat(6))).status, 200);
    assert_eq!(rows(address, "SELECT count(*) FROM t"), json!([[1]]));
}

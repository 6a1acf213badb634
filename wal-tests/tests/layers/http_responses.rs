//! Byte-exact JSON rendering of HTTP responses, without a node. The expected values are rqlite's.

use std::time::Duration;

use wallaby_http::encoding::response::{Envelope, Format, render};
use wallaby_http::handlers::nodes;
use wallaby_runtime::status::{MemberRole, MemberStatus};
use wallaby_sql::{Outcome, Reply, RequestKind, Rows, StatementResult, Value};

fn text(text: &str) -> Value {
    Value::Text(text.as_bytes().to_vec())
}

fn rows(columns: &[&str], types: &[&str], values: Vec<Vec<Value>>) -> StatementResult {
    let owned = |texts: &[&str]| texts.iter().map(ToString::to_string).collect();
    StatementResult::Rows(Rows {
        columns: owned(columns),
        types: owned(types),
        declared: vec![true; types.len()],
        values: values.into_iter().collect(),
    })
}

fn written(last_insert_id: i64, rows_affected: i64) -> StatementResult {
    StatementResult::Written {
        last_insert_id,
        rows_affected,
    }
}

fn failed(error: &str) -> StatementResult {
    StatementResult::Failed(error.to_owned().into())
}

/// Renders `results` with zero elapsed time.
fn rendered(kind: RequestKind, format: Format, results: Vec<StatementResult>) -> String {
    let elapsed = Duration::ZERO;
    let outcomes = results
        .into_iter()
        .map(|result| Outcome { result, elapsed })
        .collect();
    let envelope = Envelope {
        kind,
        elapsed,
        raft_index: None,
        format,
    };
    let bytes = render(
        &Reply {
            outcomes,
            error: None,
        },
        &envelope,
    );
    String::from_utf8(bytes).unwrap()
}

fn plain(results: Vec<StatementResult>) -> String {
    rendered(RequestKind::Query, PLAIN, results)
}

const PLAIN: Format = Format {
    associative: false,
    ..ASSOCIATIVE
};
const ASSOCIATIVE: Format = Format {
    errors: wallaby_http::encoding::response::ErrorFormat::V1,
    associative: true,
    blob_array: false,
    pretty: false,
    raw_values: false,
    timings: false,
};

/// Renders one value in a column of the given type, as it appears in `values`.
fn cell(type_name: &str, value: Value) -> String {
    let all = plain(vec![rows(&["c"], &[type_name], vec![vec![value]])]);
    let (_, cell) = all.split_once("\"values\":[[").unwrap();
    cell.strip_suffix("]]}]}").unwrap().to_owned()
}

#[test]
fn values_render_by_storage_class_and_column_type() {
    let blob = || Value::Blob(vec![0xde, 0xad, 0xbe, 0xef]);
    let v = || Value::Blob(b"v".to_vec());
    let table = [
        (
            "integer",
            Value::Integer(9_007_199_254_740_993),
            "9007199254740993",
        ),
        ("integer", Value::Integer(i64::MIN), "-9223372036854775808"),
        ("real", Value::Real(2.0), "2"),
        ("", Value::Null, "null"),
        ("real", Value::Real(f64::NAN), "null"),
        ("boolean", Value::Integer(1), "true"),
        ("boolean", Value::Integer(2), "2"),
        ("boolean", Value::Integer(0), "false"),
        ("boolean", Value::Integer(-1), "-1"),
        ("boolean", Value::Real(1.0), "1"),
        ("boolean", text("yes"), "\"yes\""),
        (
            "timestamp",
            text("2024-01-02 03:04:05"),
            "\"2024-01-02T03:04:05Z\"",
        ),
        (
            "datetime",
            Value::Integer(1_704_164_645_678),
            "\"2024-01-02T03:04:05.678Z\"",
        ),
        ("date", text("junk"), "\"junk\""),
        ("date", Value::Real(1.5), "1.5"),
        ("date", blob(), "\"3q2+7w==\""),
        ("time", text("03:04"), "\"03:04\""),
        ("datetime2", text("junk"), "\"junk\""),
        ("blob", blob(), "\"3q2+7w==\""),
        ("char(4)", blob(), "\"3q2+7w==\""),
        ("", blob(), "\"3q2+7w==\""),
        ("blob", Value::Blob(vec![]), "\"\""),
        ("blob", text("fiona"), "\"fiona\""),
        ("text", blob(), "\"3q2+7w==\""),
        ("varchar(20)", v(), "\"v\""),
        ("nvarchar", v(), "\"v\""),
        ("clob", v(), "\"v\""),
        ("json", v(), "\"v\""),
    ];
    for (type_name, value, expected) in table {
        assert_eq!(
            cell(type_name, value.clone()),
            expected,
            "{type_name} {value:?}"
        );
    }
    let format = Format {
        blob_array: true,
        ..PLAIN
    };
    let result = rows(
        &["data"],
        &["blob"],
        vec![vec![text("fiona")], vec![blob()]],
    );
    assert_eq!(
        rendered(RequestKind::Query, format, vec![result]),
        concat!(
            r#"{"results":[{"columns":["data"],"types":["blob"],"#,
            r#""values":[["fiona"],[[222,173,190,239]]]}]}"#
        )
    );
}

#[test]
fn infinity_renders_as_a_string() {
    let values = vec![vec![Value::Real(f64::NEG_INFINITY), Value::Integer(1)]];
    let result = || rows(&["c", "d"], &["real", "integer"], values.clone());
    assert_eq!(
        plain(vec![result(), written(1, 1)]),
        concat!(
            r#"{"results":[{"columns":["c","d"],"types":["real","integer"],"#,
            r#""values":[["-Infinity",1]]},{"last_insert_id":1,"rows_affected":1}]}"#
        )
    );
    assert_eq!(
        rendered(RequestKind::Query, ASSOCIATIVE, vec![result()]),
        r#"{"results":[{"types":{"c":"real","d":"integer"},"rows":[{"c":"-Infinity","d":1}]}]}"#
    );
}

#[test]
fn expression_blob_keeps_bytes_regardless_of_first_row() {
    let result = StatementResult::Rows(Rows {
        columns: vec!["declared".to_owned(), "expression".to_owned()],
        types: vec!["text".to_owned(), "text".to_owned()],
        declared: vec![true, false],
        values: wallaby_sql::PackedRows::from_iter([
            vec![text("a"), text("a")],
            vec![Value::Blob(vec![b'b']), Value::Blob(vec![b'b'])],
        ]),
    });
    let all = plain(vec![result]);
    assert!(
        all.ends_with(r#""values":[["a","a"],["b","Yg=="]]}]}"#),
        "{all}"
    );
}

#[test]
fn results_match_rqlite() {
    let foo = |values| rows(&["id", "name"], &["integer", "text"], values);
    let r = || rows(&["name"], &["text"], vec![vec![text("r")]]);
    let angle = rows(&["<c>"], &["text"], vec![vec![text("<a>&b")]]);
    let table: Vec<(Vec<StatementResult>, &str)> = vec![
        (vec![], ""),
        (vec![written(0, 0)], "{}"),
        (
            vec![written(3, 1)],
            r#"{"last_insert_id":3,"rows_affected":1}"#,
        ),
        (
            vec![written(4, 0), written(-4, 0)],
            r#"{"last_insert_id":4},{"last_insert_id":-4}"#,
        ),
        (
            vec![foo(vec![vec![Value::Integer(1), text("fiona")]])],
            r#"{"columns":["id","name"],"types":["integer","text"],"values":[[1,"fiona"]]}"#,
        ),
        (
            vec![foo(vec![])],
            r#"{"columns":["id","name"],"types":["integer","text"]}"#,
        ),
        (vec![rows(&[], &[], vec![])], "{}"),
        (
            vec![failed("no such table: nope")],
            r#"{"error":"no such table: nope"}"#,
        ),
        (vec![failed("a>0")], r#"{"error":"a\u003e0"}"#),
        (
            vec![angle],
            concat!(
                r#"{"columns":["\u003cc\u003e"],"types":["text"],"#,
                r#""values":[["\u003ca\u003e\u0026b"]]}"#
            ),
        ),
        (
            vec![written(70, 1), r()],
            concat!(
                r#"{"last_insert_id":70,"rows_affected":1},"#,
                r#"{"columns":["name"],"types":["text"],"values":[["r"]]}"#
            ),
        ),
    ];
    for (results, expected) in table {
        assert_eq!(plain(results), format!("{{\"results\":[{expected}]}}"));
    }
}

#[test]
fn associative_results_match_rqlite() {
    let twice = rows(
        &["z", "<b>", "z", "a"],
        &["integer", "real", "text", "boolean"],
        vec![vec![
            Value::Integer(1),
            Value::Null,
            text("last"),
            Value::Integer(1),
        ]],
    );
    let two = rows(
        &["name"],
        &["text"],
        vec![vec![text("fiona")], vec![text("declan")]],
    );
    let table: Vec<(RequestKind, StatementResult, &str)> = vec![
        (
            RequestKind::Query,
            two,
            r#"{"types":{"name":"text"},"rows":[{"name":"fiona"},{"name":"declan"}]}"#,
        ),
        (
            RequestKind::Query,
            rows(&["name"], &["text"], vec![]),
            r#"{"types":{"name":"text"},"rows":[]}"#,
        ),
        (
            RequestKind::Query,
            // Rows that an object cannot hold stay arrays.
            twice,
            concat!(
                r#"{"columns":["z","\u003cb\u003e","z","a"],"#,
                r#""types":["integer","real","text","boolean"],"values":[[1,null,"last",true]]}"#
            ),
        ),
        (RequestKind::Query, rows(&[], &[], vec![]), r#"{"rows":[]}"#),
        (
            RequestKind::Query,
            failed("no"),
            r#"{"rows":[],"error":"no"}"#,
        ),
        (RequestKind::Unified, failed("no"), r#"{"error":"no"}"#),
        (
            RequestKind::Unified,
            written(71, 1),
            r#"{"last_insert_id":71,"rows_affected":1,"rows":null}"#,
        ),
        (RequestKind::Execute, written(0, 0), r#"{"rows":null}"#),
    ];
    for (kind, result, expected) in table {
        let expected = format!("{{\"results\":[{expected}]}}");
        assert_eq!(rendered(kind, ASSOCIATIVE, vec![result]), expected);
    }
}

#[test]
fn envelope_orders_error_time_and_raft_index() {
    let (kind, elapsed) = (RequestKind::Execute, Duration::from_millis(50));
    let render = |reply: &Reply, format: Format, raft_index| {
        let bytes = render(
            reply,
            &Envelope {
                kind,
                elapsed,
                raft_index,
                format,
            },
        );
        String::from_utf8(bytes).unwrap()
    };
    let timed = Format {
        timings: true,
        ..PLAIN
    };
    let error = Some("disallowed pragma".to_owned().into());
    assert_eq!(
        render(
            &Reply {
                outcomes: vec![],
                error
            },
            timed,
            Some(5)
        ),
        r#"{"results":[],"error":"disallowed pragma","time":0.05,"raft_index":5}"#
    );
    assert_eq!(
        render(&Reply::default(), PLAIN, Some(0)),
        r#"{"results":[]}"#
    );
    let outcome = |result| Outcome {
        result,
        elapsed: Duration::from_nanos(56_684),
    };
    let one = rows(&["a"], &["integer"], vec![vec![Value::Integer(1)]]);
    let outcomes = vec![outcome(written(1, 1)), outcome(one), outcome(failed("no"))];
    let reply = Reply {
        outcomes,
        error: None,
    };
    let expected = concat!(
        r#"{"results":[{"last_insert_id":1,"rows_affected":1,"time":0.000056684},"#,
        r#"{"columns":["a"],"types":["integer"],"values":[[1]],"time":0.000056684},"#,
        r#"{"error":"no"}],"time":0.05}"#
    );
    assert_eq!(render(&reply, timed, None), expected);
    let expected = concat!(
        r#"{"results":[{"last_insert_id":1,"rows_affected":1,"time":0.000056684,"rows":null},"#,
        r#"{"types":{"a":"integer"},"rows":[{"a":1}],"time":0.000056684},"#,
        r#"{"error":"no"}],"time":0.05}"#
    );
    assert_eq!(
        render(
            &reply,
            Format {
                timings: true,
                ..ASSOCIATIVE
            },
            None
        ),
        expected
    );
}

#[test]
fn pretty_responses_indent_by_four_spaces() {
    let format = Format {
        pretty: true,
        ..PLAIN
    };
    let tricky = rows(
        &["a:{"],
        &[],
        vec![vec![text("x\\\",[")], vec![Value::Null]],
    );
    let expected = r#"{
    "results": [
        {},
        {
            "columns": [
                "a:{"
            ],
            "values": [
                [
                    "x\\\",["
                ],
                [
                    null
                ]
            ]
        }
    ]
}"#;
    assert_eq!(
        rendered(RequestKind::Query, format, vec![written(0, 0), tricky]),
        expected
    );
    assert_eq!(
        rendered(RequestKind::Query, format, vec![]),
        "{\n    \"results\": []\n}"
    );
}

#[test]
fn members_render_as_map_and_list() {
    let member = MemberStatus {
        name: "1".to_owned(),
        raft_addr: "127.0.0.1:24002".to_owned(),
        http_addr: "127.0.0.1:24001".to_owned(),
        role: MemberRole::Leader,
        voter: true,
        leader: true,
        reachable: true,
        elapsed: Duration::from_nanos(33_149),
        version: "10.3.0".to_owned(),
        ..MemberStatus::default()
    };
    let lost = MemberStatus {
        name: "0".to_owned(),
        http_addr: String::new(),
        reachable: false,
        error: Some("timed out".to_owned()),
        ..member.clone()
    };
    let first = concat!(
        r#"{"id":"1","api_addr":"http://127.0.0.1:24001","addr":"127.0.0.1:24002","#,
        r#""version":"10.3.0","voter":true,"reachable":true,"leader":true,"#,
        "\"time\":0.000033149,\"time_s\":\"33.149\u{b5}s\",\"wallaby\":{\"role\":\"leader\"}}"
    );
    let second = concat!(
        r#"{"id":"0","addr":"127.0.0.1:24002","version":"","voter":true,"#,
        r#""reachable":false,"leader":false,"error":"timed out","wallaby":{"role":"leader"}}"#
    );
    let mut members = [member, lost];
    let map = String::from_utf8(nodes::render(&mut members, false, "http")).unwrap();
    assert_eq!(map, format!("{{\"0\":{second},\"1\":{first}}}"));
    let list = String::from_utf8(nodes::render(&mut members, true, "http")).unwrap();
    assert_eq!(list, format!("{{\"nodes\":[{second},{first}]}}"));
    assert_eq!(nodes::render(&mut [], false, "http"), b"{}");
}

//! Fuzzes the request body parser, for every form of statements and parameters in rqlite's API: an
//! accepted body survives a round trip through JSON.

use serde_json::{Value as Json, json};
use wallaby_http::encoding::request::{parse_statements, plain_statement};
use wallaby_sql::{Parameter, Statement, Value};

use crate::memory::{Bound, bounded};
use crate::{Sample, Verdict};

/// The parser counts values first and accepts at most a million. Two input bytes can become a value
/// of a hundred bytes, in lists that grow by doubling.
const BOUND: Bound = Bound {
    per_byte: 160,
    ..Bound::PLAIN
};

/// Parses `data` as a plain-text body and as a JSON body.
///
/// # Panics
/// If the statements do not survive a round trip.
pub fn bodies(data: &[u8]) -> Verdict {
    let plain = bounded(BOUND, data.len(), || plain_statement(data));
    assert_eq!(plain.is_ok(), std::str::from_utf8(data).is_ok());
    let Ok(statements) = bounded(BOUND, data.len(), || parse_statements(data)) else {
        return Verdict::Rejected;
    };
    assert!(
        !statements.is_empty(),
        "a body without statements must be rejected"
    );
    for statement in &statements {
        let _ = bounded(BOUND, data.len(), || statement.check_values());
    }
    let encoded: Vec<Json> = statements.iter().map(to_json).collect();
    let text = serde_json::to_vec(&encoded).expect("finite numbers and strings");
    let again = parse_statements(&text);
    assert_eq!(again, Ok(statements), "{}", String::from_utf8_lossy(&text));
    Verdict::Accepted
}

fn to_json(statement: &Statement) -> Json {
    let mut items = vec![json!(statement.sql)];
    items.extend(statement.parameters.iter().map(parameter));
    Json::Array(items)
}

fn parameter(parameter: &Parameter) -> Json {
    let value = match &parameter.value {
        Value::Blob(bytes) => json!(bytes),
        Value::Integer(integer) => json!(integer),
        Value::Null => Json::Null,
        Value::Real(real) => json!(real),
        Value::Text(text) => json!(std::str::from_utf8(text).expect("JSON strings are UTF-8")),
    };
    match &parameter.name {
        Some(name) => json!({ name: value }),
        None => value,
    }
}

/// Dictionary of JSON and parameter tokens.
pub(crate) const WORDS: [&str; 22] = [
    "[\"",
    "\",",
    "[[",
    "]]",
    "{\"",
    "\":",
    "}",
    "null",
    "true",
    "false",
    "x'",
    "'",
    "\\u",
    "\\ud800",
    "\\udc00",
    "-0",
    "1e",
    "9223372036854775807",
    "9223372036854775808",
    "0.1",
    "\u{fffd}",
    "\\\\",
];

pub(crate) fn samples() -> Vec<Sample> {
    let texts = [
        ("plain", r#"["SELECT 1"]"#),
        ("several", r#"["SELECT 1", ["SELECT 2"], "x"] ignored"#),
        (
            "by-position",
            r#"[["INSERT INTO t VALUES(?, ?, ?, ?, ?)", 1, 2.5, "three", null, true]]"#,
        ),
        (
            "by-name",
            r#"[["SELECT :a, @b, $c", {"a": 1, "b": "x", "c": [1, 2, 255]}]]"#,
        ),
        (
            "mixed",
            r#"[["SELECT ?, :a", -9, {"a": false}, "X'0aFf'"]]"#,
        ),
        ("blobs", r#"[["SELECT ?, ?, ?", " x'00' ", "x'0'", []]]"#),
        (
            "numbers",
            r#"[["?", 9223372036854775807, 9223372036854775808, -0, 1e5, 1e999]]"#,
        ),
        ("surrogates", r#"["\ud83d\ude00 \ud83d \\ud800"]"#),
        ("nothing", "[]"),
        ("object", r#"{"a": 1}"#),
        ("nested", "[[[[[[[[1]]]]]]]]"),
        ("array-of-objects", r#"[["?", {"a": {"b": 1}}]]"#),
    ];
    let mut samples: Vec<Sample> = texts
        .into_iter()
        .map(|(name, text)| Sample::new(name, text.as_bytes().to_vec()))
        .collect();
    samples.push(Sample::new(
        "not-utf-8",
        b"[\"\xff\xfe SELECT\", [\"?\", \"\xc3\"]]".to_vec(),
    ));
    samples
}

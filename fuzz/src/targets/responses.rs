//! Fuzzes HTTP response encoding: for any stored values and format options, the response is valid
//! JSON with the right number of rows.

use std::time::Duration;

use serde_json::Value as Json;
use wallaby_http::encoding::response::{Envelope, Format, render};
use wallaby_sql::{Outcome, Reply, RequestKind, Rows, StatementResult, Value};

use crate::script::Script;
use crate::{Sample, Verdict};

/// Declared column types, including those that change how a value is encoded.
const TYPES: [&str; 10] = [
    "",
    "integer",
    "text",
    "real",
    "blob",
    "boolean",
    "date",
    "datetime",
    "timestamp",
    "\u{e9}\"",
];

/// Encodes a reply generated from `data` and parses the JSON.
///
/// # Panics
/// If the response is invalid JSON or incomplete.
pub fn responses(data: &[u8]) -> Verdict {
    let mut script = Script::new(data);
    let envelope = envelope(&mut script);
    let mut reply = Reply::default();
    for _ in 0..=script.byte() % 4 {
        reply.outcomes.push(Outcome {
            result: statement_result(&mut script),
            elapsed: Duration::from_nanos(script.word().into()),
        });
    }
    if script.byte().is_multiple_of(8) {
        reply.error = Some(text(&mut script).into());
    }
    let bytes = render(&reply, &envelope);
    let shown = String::from_utf8_lossy(&bytes);
    let parsed: Json = serde_json::from_slice(&bytes)
        .unwrap_or_else(|error| panic!("{error} in {shown} of {reply:?}"));
    let results = parsed["results"]
        .as_array()
        .expect("the response has results");
    assert_eq!(results.len(), reply.outcomes.len(), "{shown}");
    let mut values = 0;
    for (result, outcome) in results.iter().zip(&reply.outcomes) {
        let StatementResult::Rows(rows) = &outcome.result else {
            continue;
        };
        // Equal names do not fit into an object. Only an older leader returns them.
        let names: std::collections::BTreeSet<_> = rows.columns.iter().collect();
        let field = if envelope.format.associative && names.len() == rows.columns.len() {
            "rows"
        } else {
            "values"
        };
        let found = result[field].as_array().map_or(0, Vec::len);
        assert_eq!(found, rows.values.len(), "{shown}");
        values += found;
    }
    Verdict::accepted(values > 0)
}

fn envelope(script: &mut Script<'_>) -> Envelope {
    let flags = script.byte();
    Envelope {
        kind: script.pick(&[
            RequestKind::Execute,
            RequestKind::Query,
            RequestKind::Unified,
        ]),
        elapsed: Duration::from_nanos(script.long()),
        raft_index: (flags & 16 != 0).then(|| script.long()),
        format: Format {
            errors: wallaby_http::encoding::response::ErrorFormat::Both,
            associative: flags & 1 != 0,
            blob_array: flags & 2 != 0,
            pretty: flags & 4 != 0,
            raw_values: false,
            timings: flags & 8 != 0,
        },
    }
}

fn statement_result(script: &mut Script<'_>) -> StatementResult {
    match script.byte() % 4 {
        0 => StatementResult::Failed(text(script).into()),
        1 => StatementResult::Written {
            last_insert_id: script.long().cast_signed(),
            rows_affected: script.word().into(),
        },
        _ => {
            let columns = script.below(4);
            let rows = script.below(5);
            StatementResult::Rows(Rows {
                columns: (0..columns).map(|_| text(script)).collect(),
                types: (0..columns)
                    .map(|_| script.pick(&TYPES).to_owned())
                    .collect(),
                declared: (0..columns)
                    .map(|_| script.byte().is_multiple_of(2))
                    .collect(),
                values: (0..rows)
                    .map(|_| (0..columns).map(|_| value(script)).collect())
                    .collect(),
            })
        }
    }
}

fn value(script: &mut Script<'_>) -> Value {
    let bytes = |script: &mut Script<'_>| {
        let length = script.below(24);
        script.bytes(length).to_vec()
    };
    match script.byte() % 6 {
        0 => Value::Null,
        1 => Value::Integer(script.long().cast_signed()),
        2 => Value::Integer(script.byte().into()),
        3 => Value::Real(f64::from_bits(script.long())),
        4 => Value::Blob(bytes(script)),
        _ => Value::Text(bytes(script)),
    }
}

fn text(script: &mut Script<'_>) -> String {
    let length = script.below(16);
    String::from_utf8_lossy(script.bytes(length)).into_owned()
}

pub(crate) fn samples() -> Vec<Sample> {
    // A result with two columns and two rows, followed by its values.
    let rows = |flags: u8, values: &[u8]| {
        let head = [flags, 1, 9, 0, 0, 0, 0, 0, 0, 0];
        let body = [0, 2, 2, 2, 1, b'a', 1, b'b', 7, 2, 0, 0];
        [&head[..], &body, values].concat()
    };
    let numbers = [
        2, 5, 3, 0, 0, 0, 0, 0, 0, 0xf8, 0x7f, 0, 1, 1, 2, 3, 4, 5, 6, 7, 8,
    ];
    let dates =
        b"\x05\x0a2024-02-29\x05\x132024-02-29T10:11:12Z\x05\x02\xff\xfe\x04\x03\x00\x01\x02";
    vec![
        Sample::new("numbers", rows(0, &numbers)),
        Sample::new("numbers-pretty", rows(4 | 8, &numbers)),
        Sample::new("texts", rows(0, dates)),
        Sample::new("texts-associative", rows(1, dates)),
        Sample::new("blobs-as-arrays", rows(2, dates)),
        Sample::new(
            "failed",
            vec![1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3, b'n', b'o', b'"'],
        ),
        Sample::new("nothing", vec![]),
    ]
}

//! Fuzzes libSQL's protocol without a database: requests, batons and responses.
//!
//! Each step of an accepted request gets a made-up result that returns the step's arguments as
//! rows. The response must be JSON, and must contain those values.

use serde_json::{Value as Json, json};
use wallaby_http::hrana::api::Api;
use wallaby_http::hrana::baton::{BatonKey, Stream};
use wallaby_http::hrana::cursor::Entries;
use wallaby_http::hrana::plan::Plan;
use wallaby_http::hrana::request::Pipeline;
use wallaby_http::hrana::response::{self, Continuation};
use wallaby_runtime::requests::session::Session;
use wallaby_sql::{
    Column, Description, ErrorCode, Execution, Step, StepAction, StepError, StepOutcome,
    StepResult, Term, Value,
};

use super::messages;
use crate::memory::{Bound, bounded};
use crate::{Sample, Verdict};

/// Two bytes of a sequence can become a step of over a hundred bytes, in a list that grows by
/// doubling.
const BOUND: Bound = Bound {
    per_byte: 256,
    ..Bound::PLAIN
};
const EXPANDED_BYTES_MAX: usize = 16 << 10;

/// Treats `data` as a baton, as the signed part of a baton, and as the body of each endpoint.
///
/// # Panics
/// If a forged baton or an invalid condition is accepted, or if a baton or a value does not survive
/// a round trip.
pub fn hrana(data: &[u8]) -> Verdict {
    let key = BatonKey::new(&[7; 32], "user");
    assert!(key.verify(&String::from_utf8_lossy(data)).is_err());
    // A session is encoded like a message, and the history of a transaction has nested lists.
    let session = bounded(messages::BOUND, data.len(), || Session::decode(data));
    let decoded = bounded(messages::BOUND, data.len(), || Stream::decode(data));
    let mut is_accepted = decoded.is_some();
    let mut stream = decoded.unwrap_or_default();
    if let Some(session) = session {
        stream.session = session;
    }
    check_baton(&key, &stream);
    for api in [
        Api::Batch,
        Api::Cursor,
        Api::Execute,
        Api::Pipeline,
        Api::Statements,
    ] {
        let mut stream = Stream::default();
        let planned = bounded(BOUND, data.len(), || {
            Plan::new(Pipeline::parse(api, data)?, &mut stream, EXPANDED_BYTES_MAX)
        });
        if let Ok(plan) = planned {
            is_accepted = true;
            check_conditions(&plan.steps);
            check_baton(&key, &stream);
            check_response(api, &plan);
        }
    }
    Verdict::accepted(is_accepted)
}

fn check_baton(key: &BatonKey, stream: &Stream) {
    let baton = key.sign(stream);
    let restored = key.verify(&baton).expect("the key signed this baton");
    assert_eq!(restored.stored, stream.stored);
    assert_eq!(restored.session.encode(), stream.session.encode());
    assert_ne!(key.sign(&restored), baton);
    assert!(BatonKey::new(&[7; 32], "other").verify(&baton).is_err());
}

/// Every condition is one well-formed postfix expression over earlier steps.
fn check_conditions(steps: &[Step]) {
    for (number, step) in steps.iter().enumerate() {
        let depth = step.condition.0.iter().fold(0_usize, |depth, term| {
            let operands = match *term {
                Term::Succeeded(earlier) | Term::Failed(earlier) => {
                    assert!(earlier < number, "{step:?}");
                    0
                }
                Term::IsAutocommit => 0,
                Term::Not => 1,
                Term::And(count) | Term::Or(count) => count,
            };
            depth.checked_sub(operands).expect("enough operands") + 1
        });
        assert!(depth <= 1, "{step:?}");
    }
}

fn check_response(api: Api, plan: &Plan) {
    let results: Vec<StepResult> = plan.steps.iter().map(echo).collect();
    let rows = results.iter().filter_map(|result| match &result.outcome {
        StepOutcome::Executed(execution) => Some(execution.rows.to_vec().concat()),
        _ => None,
    });
    let expected: Vec<Value> = rows.flatten().collect();
    let continuation = Continuation::default();
    let output = match api {
        Api::Batch | Api::Execute => match response::version_1(&plan.layout, results) {
            Ok(output) => output,
            Err(_) => return,
        },
        Api::Statements => match response::version_0(&plan.layout, results) {
            Ok(output) => output,
            Err(_) => return,
        },
        Api::Cursor => {
            let mut output = Entries::header(&continuation);
            Entries::default().write(&mut output, results);
            output
        }
        Api::Pipeline => response::pipeline(&continuation, &plan.layout, results, true),
    };
    let text = String::from_utf8(output.into_bytes().expect("the rows are in memory"))
        .expect("the response is UTF-8");
    let mut values = Vec::new();
    for line in text.lines() {
        let parsed = serde_json::from_str(line);
        let parsed: Json = parsed.unwrap_or_else(|error| panic!("{error}: {line}"));
        collect_values(&parsed, &mut values);
    }
    // Sending the returned values back yields the original arguments.
    let body = json!({"stmt": {"sql": "", "args": values}}).to_string();
    let again = Pipeline::parse(Api::Execute, body.as_bytes());
    let again = again.and_then(|again| Plan::new(again, &mut Stream::default(), 0));
    let again = again.unwrap_or_else(|error| panic!("{error}: {body}"));
    assert_eq!(arguments(&again.steps[0]).concat(), expected, "{text}");
}

/// One row for each argument.
fn arguments(step: &Step) -> Vec<Vec<Value>> {
    let parameters = step.statement.parameters.iter();
    parameters.map(|it| vec![it.value.clone()]).collect()
}

/// Makes up a result. The length of the SQL selects the outcome, and its text is used for names.
fn echo(step: &Step) -> StepResult {
    let sql = &step.statement.sql;
    let columns = vec![Column {
        name: sql.clone(),
        declared_type: sql.get(1..).map(str::to_owned),
    }];
    let code = i32::try_from(sql.len()).unwrap_or(0) - 7;
    let outcome = match (sql.len() % 8, step.action) {
        (6, _) => StepOutcome::Skipped,
        (7, _) => StepOutcome::Failed(StepError::new(ErrorCode::Sqlite(code), sql)),
        (_, StepAction::Describe) => StepOutcome::Described(Description {
            parameters: vec![None, Some(sql.clone())],
            columns,
            is_explain: false,
            is_read_only: true,
        }),
        _ => StepOutcome::Executed(Execution {
            columns,
            rows: arguments(step).into_iter().collect(),
            last_insert_id: Some(code.into()),
            ..Execution::default()
        }),
    };
    StepResult {
        outcome,
        is_autocommit: true,
    }
}

/// Collects the SQL values of a response in order.
fn collect_values(json: &Json, values: &mut Vec<Json>) {
    let kind = json.get("type").and_then(Json::as_str);
    if matches!(kind, Some("blob" | "float" | "integer" | "null" | "text")) {
        values.push(json.clone());
    }
    let elements = json.as_array().into_iter().flatten();
    let fields = json.as_object().into_iter().flat_map(|it| it.values());
    for part in elements.chain(fields) {
        collect_values(part, values);
    }
}

/// Dictionary of the protocol's fragments.
pub(crate) const WORDS: [&str; 18] = [
    r#"{"type":"close"},"#,
    r#"{"type":"get_autocommit"},"#,
    r#"{"type":"close_sql","sql_id":1},"#,
    r#"{"type":"sequence","sql_id":1},"#,
    r#"{"type":"null"},"#,
    r#"{"type":"is_autocommit"},"#,
    r#"{"type":"ok","step":0},"#,
    r#"{"stmt":{"sql_id":1}},"#,
    r#""want_rows":false,"#,
    "null",
    ";",
    "\\u0000",
    "\\ud800",
    "\\n",
    "==",
    "-0",
    "e308",
    "9223372036854775808",
];

pub(crate) fn samples() -> Vec<Sample> {
    let texts = [
        ("values", VALUES),
        ("conditions", CONDITIONS),
        ("pipeline", PIPELINE),
        ("later-step", LATER_STEP),
    ];
    let sample = |(name, text): (&str, &str)| Sample::new(name, text.as_bytes().to_vec());
    let mut samples = Vec::from(texts.map(sample));
    let session = Session::default().encode();
    let length = u32::try_from(session.len()).expect("a session is small");
    let stored = b"\x05\0\0\0\x08\0\0\0SELECT 1";
    let baton = [&[1; 9][..], &length.to_le_bytes(), &session, stored];
    samples.push(Sample::new("baton", baton.concat()));
    samples.push(Sample::new("session", session));
    samples
}

const VALUES: &str = r#"{"stmt":{"sql":"SELECT ?","args":[{"type":"null"},
{"type":"integer","value":"-9223372036854775808"},{"value":2.5e-7,"type":"float"},
{"type":"float","value":1e999},{"type":"text","value":"a\"\u2028\n"},
{"type":"blob","base64":"AP8="}],
"named_args":[{"name":":a","value":{"type":"float","value":1}}]}}"#;

const CONDITIONS: &str = r#"{"baton":null,"batch":{"steps":[{"stmt":{"sql":"BEGIN"}},
{"condition":{"type":"ok","step":0},"stmt":{"sql":"SELECT ?","args":[{"type":"null"}]}},
{"condition":{"type":"and","conds":[{"type":"error","step":1},{"type":"or","conds":[]},
{"type":"not","cond":{"type":"is_autocommit"}}]},"stmt":{"sql":"COMMIT"}}]}}"#;

const PIPELINE: &str = r#"{"requests":[{"type":"store_sql","sql_id":1,"sql":"SELECT 1; SELECT ';'"},
{"type":"describe","sql_id":1},{"type":"sequence","sql_id":1},{"type":"get_autocommit"},
{"type":"execute","stmt":{"sql_id":1,"args":[{"type":"text","value":""}]}},
{"type":"batch","batch":{"steps":[{"stmt":{"sql":"failing"}},
{"condition":{"type":"error","step":0},"stmt":{"sql_id":1}}]}},{"type":"close"}]}"#;

const LATER_STEP: &str =
    r#"{"batch":{"steps":[{"condition":{"type":"ok","step":0},"stmt":{"sql":""}}]}}"#;

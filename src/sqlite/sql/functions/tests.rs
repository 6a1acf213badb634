//! Tests that no SQL function overruns the statement timeout by much, whatever its arguments.

use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use rusqlite::Connection;

use crate::{
    ErrorCode, Parameter, RequestKind, RqliteProgram, Statement, StatementResult, StepError, Value,
    Writer, WriterOptions,
};

/// The statement timeout.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The wall-clock limit, allowing for a slow, busy machine. An unbounded call would take hours.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);
/// A value size at which quadratic work takes hours, while a linear pass is negligible.
const LONG: usize = 1 << 20;

/// Generates the argument at a given position.
type Values = fn(usize) -> Value;

const VALUES: [Values; 10] = [
    |_| text("a", "a"),
    |position| text("a", if position == 0 { "a" } else { "b" }),
    |position| text("a", if position == 0 { "b" } else { "a" }),
    |position| {
        if position == 0 {
            text("1", "1")
        } else {
            Value::Text(b"a".to_vec())
        }
    },
    |position| {
        if position == 0 {
            Value::Text(b"%aaaaaaaaaaaaaaab".to_vec())
        } else {
            text("a", "a")
        }
    },
    |_| Value::Blob(vec![0; LONG]),
    |_| Value::Integer(i64::try_from(LONG).unwrap()),
    |position| match position {
        0 => text("%2000000d", ""),
        _ => Value::Integer(7),
    },
    |position| match position {
        0 => Value::Text([&b"["[..], &b"1,".repeat(LONG / 2), b"1]"].concat()),
        _ => Value::Text(b"$[#-1]".to_vec()),
    },
    |_| polygon(),
];

fn text(repeated: &str, end: &str) -> Value {
    let mut text = repeated.repeat(LONG / repeated.len());
    text.push_str(end);
    Value::Text(text.into_bytes())
}

/// A zigzag polygon whose edges all overlap horizontally, which is the worst case for comparison.
fn polygon() -> Value {
    let corners = (0..LONG / 20).map(|corner| match corner % 2 {
        0 => format!("[-{corner},{corner}],"),
        _ => format!("[{},{corner}],", 1_000_000 + corner),
    });
    let corners: String = corners.collect();
    Value::Text(format!("[{corners}[0,0]]").into_bytes())
}

/// Runs SQL on its own thread and connection, so that a test can detect a hang.
struct Client {
    requests: Sender<RqliteProgram>,
    results: Receiver<StatementResult>,
}

impl Client {
    fn new() -> Self {
        let (requests, received) = mpsc::channel::<RqliteProgram>();
        let (result, results) = mpsc::channel();
        thread::spawn(move || {
            let connection = Connection::open_in_memory().unwrap();
            let mut writer = Writer::new(&connection, &WriterOptions::default()).unwrap();
            for request in received {
                let reply = writer.run(&connection, &[request.into()]).replies.remove(0);
                if result.send(reply.outcomes[0].result.clone()).is_err() {
                    return;
                }
            }
        });
        Self { requests, results }
    }

    /// Returns `None` if the statement hangs, after which the client is unusable.
    fn execute(&self, sql: &str, values: Vec<Value>) -> Option<StatementResult> {
        let parameters = values.into_iter();
        let parameters = parameters.map(|value| Parameter { name: None, value });
        let statement = Statement {
            sql: sql.to_owned(),
            parameters: parameters.collect(),
        };
        let request = RqliteProgram {
            statement_timeout: Some(TIMEOUT),
            ..RqliteProgram::new(RequestKind::Unified, [statement])
        };
        self.requests.send(request).unwrap();
        self.results.recv_timeout(HANG_TIMEOUT).ok()
    }
}

/// Returns a call of each function with each supported argument count (1 to 4 if variadic).
fn calls() -> Vec<(String, usize)> {
    let connection = Connection::open_in_memory().unwrap();
    let sql = "SELECT DISTINCT name, narg, type = 'w' FROM pragma_function_list ORDER BY 1, 2";
    let mut statement = connection.prepare(sql).unwrap();
    let functions = statement.query_map((), |row| {
        Ok((row.get::<_, String>(0)?, row.get::<_, i64>(1)?, row.get(2)?))
    });
    let mut calls = Vec::new();
    for function in functions.unwrap() {
        let (name, count, is_window): (_, _, bool) = function.unwrap();
        let counts = usize::try_from(count).map_or(1..=4, |count| count..=count);
        for count in counts {
            let marks = vec!["?"; count].join(",");
            calls.push((format!("SELECT \"{name}\"({marks}) IS NULL"), count));
            if is_window {
                calls.push((format!("SELECT \"{name}\"({marks}) OVER () IS NULL"), count));
            }
        }
    }
    calls
}

#[test]
#[ignore = "long: cargo test-all"]
fn every_function_respects_the_timeout() {
    let mut client = Client::new();
    let mut late = Vec::new();
    let mut succeeded = 0;
    for (sql, count) in calls() {
        for (number, values) in VALUES
            .iter()
            .enumerate()
            .take(if count == 0 { 1 } else { 10 })
        {
            match client.execute(&sql, (0..count).map(values).collect()) {
                Some(StatementResult::Rows(_)) => succeeded += 1,
                Some(_) => {}
                None => {
                    late.push(format!("{sql} with the values {number}"));
                    client = Client::new();
                }
            }
        }
    }
    assert!(
        late.is_empty(),
        "still running after {HANG_TIMEOUT:?}: {late:#?}"
    );
    assert!(succeeded > 500, "only {succeeded} calls succeeded");
}

#[test]
fn consecutive_slow_calls_time_out() {
    let calls = vec!["instr(?1, ?2)"; 1000].join(",");
    let text = Value::Text(b"a".repeat(LONG / 8));
    let absent = Value::Text([&b"a".repeat(LONG / 16)[..], b"b"].concat());
    let result = Client::new().execute(&format!("SELECT {calls}"), vec![text, absent]);
    assert_eq!(
        result,
        Some(StatementResult::Failed(StepError::new(
            ErrorCode::CANCELLED,
            "query timeout"
        )))
    );
}

#[test]
fn slow_pattern_times_out() {
    let text = Value::Text(b"a".repeat(4 * LONG));
    let pattern = Value::Text([&b"%"[..], &b"a".repeat(40_000), b"b"].concat());
    let result = Client::new().execute("SELECT ?1 LIKE ?2", vec![text, pattern]);
    let timeout = StepError::new(ErrorCode::CANCELLED, "query timeout");
    assert_eq!(result, Some(StatementResult::Failed(timeout)));
}

#[test]
fn geopoly_table_rejects_comparison_of_large_polygons() {
    let client = Client::new();
    let square = Value::Text(b"[[0,0],[9,0],[9,9],[0,9],[0,0]]".to_vec());
    let _ = client.execute("CREATE VIRTUAL TABLE g USING geopoly", Vec::new());
    let insert = "INSERT INTO g(_shape) VALUES(?)";
    let _ = client.execute(insert, vec![square.clone()]);
    let compare = "SELECT count(*) FROM g WHERE geopoly_overlap(_shape, ?)";
    let Some(StatementResult::Rows(rows)) = client.execute(compare, vec![square.clone()]) else {
        panic!("rows expected");
    };
    assert_eq!(rows.values, [[Value::Integer(1)]]);
    let _ = client.execute(insert, vec![polygon()]);
    for compare in [
        "SELECT geopoly_within(_shape, _shape) FROM g",
        "SELECT geopoly_overlap(_shape, ?) FROM g",
    ] {
        let rejected = client.execute(compare, vec![square.clone()]);
        let Some(StatementResult::Failed(StepError { message, .. })) = rejected else {
            panic!("{rejected:?}");
        };
        assert!(message.contains("fewer vertices"), "{message}");
    }
}

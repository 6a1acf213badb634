//! Whatever function a client calls, and with whatever values: the call ends soon after its time.

use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use rusqlite::Connection;

use crate::{Answer, Parameter, Request, Shape, Statement, Value, Writer, WriterOptions};

/// What a statement is granted.
const TIME_MAX: Duration = Duration::from_secs(1);
/// What it may take on a slow and busy machine. Without a bound it would be hours.
const PATIENCE: Duration = Duration::from_secs(30);
/// Long enough for that, and short enough for one pass over it to take next to no time.
const LONG: usize = 1 << 20;

/// The values for a call, by the place of the argument.
type Values = fn(usize) -> Value;

const VALUES: [Values; 10] = [
    |_| text("a", "a"),
    |place| text("a", if place == 0 { "a" } else { "b" }),
    |place| text("a", if place == 0 { "b" } else { "a" }),
    |place| {
        if place == 0 {
            text("1", "1")
        } else {
            Value::Text(b"a".to_vec())
        }
    },
    |place| {
        if place == 0 {
            Value::Text(b"%aaaaaaaaaaaaaaab".to_vec())
        } else {
            text("a", "a")
        }
    },
    |_| Value::Blob(vec![0; LONG]),
    |_| Value::Integer(i64::try_from(LONG).unwrap()),
    |place| match place {
        0 => text("%2000000d", ""),
        _ => Value::Integer(7),
    },
    |place| match place {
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

/// A zigzag: all of its edges lie above each other.
fn polygon() -> Value {
    let corners = (0..LONG / 20).map(|corner| match corner % 2 {
        0 => format!("[-{corner},{corner}],"),
        _ => format!("[{},{corner}],", 1_000_000 + corner),
    });
    let corners: String = corners.collect();
    Value::Text(format!("[{corners}[0,0]]").into_bytes())
}

/// Runs texts on a connection of its own, and says when each has ended.
struct Client {
    calls: Sender<Request>,
    answers: Receiver<Answer>,
}

impl Client {
    fn new() -> Self {
        let (calls, requests) = mpsc::channel::<Request>();
        let (answer, answers) = mpsc::channel();
        thread::spawn(move || {
            let connection = Connection::open_in_memory().unwrap();
            let mut writer = Writer::new(&connection, &WriterOptions::default()).unwrap();
            for request in requests {
                let reply = writer.run(&connection, &[request]).replies.remove(0);
                if answer.send(reply.outcomes[0].answer.clone()).is_err() {
                    return;
                }
            }
        });
        Self { calls, answers }
    }

    /// `None`: it has not ended, and this client is of no more use.
    fn call(&self, sql: &str, values: Vec<Value>) -> Option<Answer> {
        let parameters = values.into_iter();
        let parameters = parameters.map(|value| Parameter { name: None, value });
        let statement = Statement {
            sql: sql.to_owned(),
            parameters: parameters.collect(),
        };
        let request = Request {
            statements: vec![statement],
            transaction: false,
            shape: Shape::Unified,
            statement_time_max: Some(TIME_MAX),
            qualify_columns: false,
        };
        self.calls.send(request).unwrap();
        self.answers.recv_timeout(PATIENCE).ok()
    }
}

/// A call of each function with each number of arguments that it takes, up to four.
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
fn every_function_of_sqlite_ends_soon_after_its_time_however_long_its_values_are() {
    let mut client = Client::new();
    let (mut late, mut answered) = (Vec::new(), 0);
    for (sql, count) in calls() {
        for (number, values) in VALUES
            .iter()
            .enumerate()
            .take(if count == 0 { 1 } else { 10 })
        {
            match client.call(&sql, (0..count).map(values).collect()) {
                Some(Answer::Rows(_)) => answered += 1,
                Some(_) => {}
                None => {
                    late.push(format!("{sql} with the values {number}"));
                    client = Client::new();
                }
            }
        }
    }
    assert!(late.is_empty(), "these go on after {PATIENCE:?}: {late:#?}");
    assert!(answered > 500, "only {answered} calls did anything");
}

#[test]
fn thousands_of_slow_calls_in_a_row_end_with_their_time() {
    let calls = vec!["instr(?1, ?2)"; 1000].join(",");
    let text = Value::Text(b"a".repeat(LONG / 8));
    let absent = Value::Text([&b"a".repeat(LONG / 16)[..], b"b"].concat());
    let answer = Client::new().call(&format!("SELECT {calls}"), vec![text, absent]);
    assert_eq!(answer, Some(Answer::Failed("query timeout".to_owned())));
}

#[test]
fn long_patterns_are_for_shorter_values_and_leave_nothing_half_done() {
    let client = Client::new();
    let pattern = |bytes: usize| Value::Text([&b"%"[..], &b"a".repeat(bytes), b"b"].concat());
    let value = |bytes: usize| Value::Text(b"a".repeat(bytes));
    let no = |answer: Option<Answer>| {
        let Some(Answer::Rows(rows)) = answer else {
            return false;
        };
        rows.values == [[Value::Integer(0)]]
    };
    for operator in ["LIKE", "GLOB"] {
        let sql = format!("SELECT ?1 {operator} ?2");
        assert!(no(client.call(&sql, vec![value(4 << 20), pattern(8)])));
        assert!(no(client.call(&sql, vec![value(1000), pattern(1900)])));
        let refused = client.call(&sql, vec![value(4 << 20), pattern(1900)]);
        let Some(Answer::Failed(why)) = refused else {
            panic!("{refused:?}");
        };
        assert!(why.contains("use a pattern of at most"), "{why}");
    }
    let _ = client.call("CREATE TABLE t(n, s)", Vec::new());
    let _ = client.call("INSERT INTO t VALUES(1, '%'), (1, ?)", vec![pattern(500)]);
    let raised = client.call("UPDATE t SET n = n + 1 WHERE 'x' LIKE s OR n", Vec::new());
    let written = Answer::Written {
        last_insert_id: 2,
        rows_affected: 2,
    };
    assert_eq!(raised, Some(written));
    let Some(Answer::Rows(rows)) = client.call("SELECT sum(n) FROM t", Vec::new()) else {
        panic!("rows expected");
    };
    assert_eq!(rows.values, [[Value::Integer(4)]]);
}

#[test]
fn polygons_of_a_geopoly_table_are_compared_only_if_they_are_short() {
    let client = Client::new();
    let square = Value::Text(b"[[0,0],[9,0],[9,9],[0,9],[0,0]]".to_vec());
    let _ = client.call("CREATE VIRTUAL TABLE g USING geopoly", Vec::new());
    let insert = "INSERT INTO g(_shape) VALUES(?)";
    let _ = client.call(insert, vec![square.clone()]);
    let compare = "SELECT count(*) FROM g WHERE geopoly_overlap(_shape, ?)";
    let Some(Answer::Rows(rows)) = client.call(compare, vec![square.clone()]) else {
        panic!("rows expected");
    };
    assert_eq!(rows.values, [[Value::Integer(1)]]);
    let _ = client.call(insert, vec![polygon()]);
    for compare in [
        "SELECT geopoly_within(_shape, _shape) FROM g",
        "SELECT geopoly_overlap(_shape, ?) FROM g",
    ] {
        let refused = client.call(compare, vec![square.clone()]);
        let Some(Answer::Failed(why)) = refused else {
            panic!("{refused:?}");
        };
        assert!(why.contains("fewer corners"), "{why}");
    }
}

//! Parsing of HTTP request bodies, query parameters and durations, without a node. The expected
//! values are rqlite's, except where it ignores or changes a part of the request.

use std::time::Duration;

use wal_tests::seed::{Random, seed};
use wallaby_http::encoding::duration;
use wallaby_http::encoding::request::{
    ParseError, is_plain_text, parse_statements, plain_statement,
};
use wallaby_http::server::parameters::{ParameterError, Parameters, RequestedLevel};
use wallaby_runtime::requests::Level;
use wallaby_sql::{Parameter, Statement, Value};

fn text(text: &str) -> Value {
    Value::Text(text.as_bytes().to_vec())
}

#[test]
fn invalid_body_is_rejected_with_rqlite_message() {
    let deep = format!("[[\"SQL\",{}", "[".repeat(100_000));
    let table: &[(&str, &str)] = &[
        ("[]", "no statements"),
        (" [ ] ", "no statements"),
        ("", "invalid JSON body"),
        ("garbage", "invalid JSON body"),
        ("[\"SQL\"", "invalid JSON body"),
        ("[\"SQL\",]", "invalid JSON body"),
        ("[[\"SQL\",01]]", "invalid JSON body"),
        ("[[\"SQL\",NaN]]", "invalid JSON body"),
        ("INSERT INTO foo VALUES(1)", "invalid JSON body"),
        (&deep, "invalid JSON body"),
        ("{}", "invalid request"),
        ("\"SQL\"", "invalid request"),
        ("5", "invalid request"),
        ("[1]", "invalid request"),
        ("[null]", "invalid request"),
        ("[{\"SQL\":1}]", "invalid request"),
        ("[[]]", "invalid request"),
        ("[[1,2]]", "invalid request"),
        ("[\"SQL\",[[\"SQL\"]]]", "invalid request"),
        (
            "[[\"SQL\",{\"a\":{\"b\":1}}]]",
            "unsupported type map[string]interface {}",
        ),
        ("[[\"SQL\",[300]]]", "unsupported type 300"),
        ("[[\"SQL\",[-1]]]", "unsupported type -1"),
        ("[[\"SQL\",[1.5]]]", "unsupported type 1.5"),
        ("[[\"SQL\",[\"a\"]]]", "unsupported type string"),
        ("[[\"SQL\",[true]]]", "unsupported type bool"),
        ("[[\"SQL\",[null]]]", "unsupported type <nil>"),
        ("[[\"SQL\",[[1]]]]", "unsupported type []interface {}"),
    ];
    for (body, expected) in table {
        let error = parse_statements(body.as_bytes()).unwrap_err();
        assert_eq!(&error.to_string(), expected, "body {body:.60}");
    }
    assert_eq!(parse_statements(b"[]"), Err(ParseError::NoStatements));
}

#[test]
fn all_body_forms_are_parsed() {
    let statement = |sql: &str, parameters: Vec<(Option<&str>, Value)>| Statement {
        sql: sql.to_owned(),
        parameters: parameters
            .into_iter()
            .map(|(name, value)| Parameter {
                name: name.map(str::to_owned),
                value,
            })
            .collect(),
    };
    let body = r#" ["A",["B"],["C",1,"t"],["D",{"z":1,"a":null}],["E",{"n":2},3]] "#;
    let expected = vec![
        statement("A", vec![]),
        statement("B", vec![]),
        statement("C", vec![(None, Value::Integer(1)), (None, text("t"))]),
        statement(
            "D",
            vec![(Some("z"), Value::Integer(1)), (Some("a"), Value::Null)],
        ),
        statement(
            "E",
            vec![(Some("n"), Value::Integer(2)), (None, Value::Integer(3))],
        ),
    ];
    assert_eq!(parse_statements(body.as_bytes()), Ok(expected));
    assert_eq!(parse_statements(b"[\"\"]"), Ok(vec![statement("", vec![])]));
    assert_eq!(
        plain_statement(b"SELECT 1"),
        Ok(vec![statement("SELECT 1", vec![])])
    );
    assert!(is_plain_text("text/plain") && is_plain_text("Text/Plain; charset=utf-8"));
    assert!(!is_plain_text("application/json") && !is_plain_text("") && !is_plain_text("text/x"));
}

#[test]
fn parameter_storage_classes_match_rqlite() {
    let table: &[(&str, Value)] = &[
        ("1", Value::Integer(1)),
        ("-9223372036854775808", Value::Integer(i64::MIN)),
        ("9223372036854775807", Value::Integer(i64::MAX)),
        (
            "9223372036854775808",
            Value::Real(9_223_372_036_854_775_808.0),
        ),
        ("1.0", Value::Real(1.0)),
        ("1e2", Value::Real(100.0)),
        ("0.0e-400", Value::Real(0.0)),
        ("9223372036854776000", Value::Real(2_f64.powi(63))),
        ("true", Value::Integer(1)),
        ("false", Value::Integer(0)),
        ("null", Value::Null),
        (r#""fiona""#, text("fiona")),
        (
            r#""x'deadBEEF'""#,
            Value::Blob(vec![0xde, 0xad, 0xbe, 0xef]),
        ),
        (r#"" X'ff' ""#, Value::Blob(vec![0xff])),
        (r#""x''""#, Value::Blob(vec![])),
        (r#""x'zz'""#, text("x'zz'")),
        (r#""x'abc'""#, text("x'abc'")),
        (r#""x'""#, text("x'")),
        (r#""x'+1'""#, text("x'+1'")),
        ("[]", Value::Blob(vec![])),
        ("[0,222,255]", Value::Blob(vec![0, 222, 255])),
        (r#""\u3053\n\"""#, text("\u{3053}\n\"")),
    ];
    for (sent, bound) in table {
        for body in [
            format!("[[\"SQL\",{sent}]]"),
            format!("[[\"SQL\",{{\"n\":{sent}}}]]"),
        ] {
            let statements = parse_statements(body.as_bytes()).unwrap();
            assert_eq!(&statements[0].parameters[0].value, bound, "{body}");
        }
    }
}

#[test]
fn number_that_would_change_is_rejected() {
    for number in [
        "1e400",
        "-1e-400",
        "9223372036854775809",
        "18446744073709551615",
    ] {
        let parsed = parse_statements(format!("[[\"SQL\",{number}]]").as_bytes());
        assert_eq!(parsed, Err(ParseError::Number(number.to_owned())));
    }
}

/// SQLite is the oracle for the number of a statement's parameters.
#[test]
fn surplus_values_are_counted_as_sqlite_counts_parameters() {
    let terms = [
        "?",
        "?1",
        "?4",
        "?2x",
        ":a",
        "@a",
        "$a",
        ":A",
        "$a::b",
        "$a(;?')",
        ":\u{e9}",
        "#a",
        ":1",
        "'?'",
        "'it''s :a;'",
        "1 AS \"?\"",
        "1 AS [:a]",
        "1 AS a$b",
        "1/*?;*/",
        "1--?\n",
        "x'3f'",
    ];
    let connection = rusqlite::Connection::open_in_memory().unwrap();
    let mut random = Random::new(seed());
    for _ in 0..2000 {
        let mut statement = Statement {
            sql: String::new(),
            parameters: Vec::new(),
        };
        let value = Parameter {
            name: None,
            value: Value::Null,
        };
        for _ in 0..=random.below(3) {
            let chosen = (0..=random.below(5)).map(|_| terms[random.below(terms.len())]);
            let sql = format!("SELECT {};", chosen.collect::<Vec<_>>().join(","));
            let count = connection.prepare(&sql).unwrap().parameter_count();
            statement.parameters.extend(vec![value.clone(); count]);
            statement.sql.push_str(&sql);
        }
        assert_eq!(statement.check_values(), Ok(()), "{}", statement.sql);
        statement.parameters.push(value);
        assert!(statement.check_values().is_err(), "{}", statement.sql);
    }
}

#[test]
fn text_that_is_not_unicode_is_rejected() {
    assert_eq!(
        parse_statements(b"[\"caf\xe9\"]"),
        Err(ParseError::Encoding(5))
    );
    assert_eq!(plain_statement(b"caf\xe9"), Err(ParseError::Encoding(3)));
    assert_eq!(
        Parameters::parse("q=caf%E9").unwrap_err(),
        ParameterError::Encoding
    );
    for body in [
        r#"["a\ud800b"]"#,
        r#"["\uDfff\ud83d\ude00"]"#,
        r#"["\\ud800\udc00"]"#,
    ] {
        assert_eq!(
            parse_statements(body.as_bytes()),
            Err(ParseError::Surrogate),
            "{body}"
        );
    }
    let pair = parse_statements(br#"["\ud83d\ude00"]"#).unwrap();
    assert_eq!(pair[0].sql, "\u{1f600}");
    for body in [
        r#"["\ud800"#,
        r#"["\ud800\x"]"#,
        r#"["\ud80"]"#,
        "[\"\\ud800\\\u{e9}\"]",
        "\\",
    ] {
        assert_eq!(
            parse_statements(body.as_bytes()),
            Err(ParseError::Json),
            "{body}"
        );
    }
}

#[test]
fn corrupt_body_does_not_panic() {
    let mut random = Random::new(seed());
    let intact = br#"["A",["C",1,"t",[1,2],"x'ff'"],["D",{"z":1e5,"a":null,"b":[3]}],["\u00e9"]]"#;
    let (mut accepted, mut rejected) = (0, 0);
    for _ in 0..20_000 {
        let mut body = intact.to_vec();
        for _ in 0..=random.below(3) {
            let at = random.below(body.len());
            match random.below(3) {
                0 => body[at] = u8::try_from(random.below(256)).unwrap(),
                1 => drop(body.remove(at)),
                _ => body.insert(at, b"[]{}\",:0e\\x'"[random.below(12)]),
            }
        }
        match parse_statements(&body) {
            Ok(statements) => accepted += usize::from(!statements.is_empty()),
            Err(error) => rejected += usize::from(!error.to_string().is_empty()),
        }
    }
    assert!(
        accepted > 100 && rejected > 100,
        "{accepted} accepted, {rejected} rejected"
    );
}

#[test]
fn invalid_query_parameters_use_rqlite_messages() {
    let table = [
        ("x=%ZZ", "invalid URL escape \"%ZZ\""),
        ("x=%4", "invalid URL escape \"%4\""),
        ("x%", "invalid URL escape \"%\""),
        ("a;b", "invalid semicolon separator in query"),
        ("timeout=5", "timeout is not a valid duration"),
        ("timeout=", "timeout is not a valid duration"),
        ("freshness=x", "freshness is not a valid duration"),
        ("db_timeout=1", "db_timeout is not a valid duration"),
        (
            "linearizable_timeout=z",
            "linearizable_timeout is not a valid duration",
        ),
        ("retries=a", "retries is not a valid integer"),
        ("trailing_logs=a", "trailing_logs is not a valid integer"),
        ("freshness_strict", "freshness_strict requires freshness"),
        (
            "level=linearisable",
            "level cannot be \"linearisable\"; valid values are none, weak, linearizable, strong, auto",
        ),
        (
            "fmt=sqlite",
            "fmt cannot be \"sqlite\"; valid values are binary, delete, sql",
        ),
        (
            "queue=flase",
            "queue cannot be \"flase\"; valid values are true, false",
        ),
        (
            "errors=v3",
            "errors cannot be \"v3\"; valid values are v1, v2",
        ),
        (
            "atomic&transaction=false",
            "transaction is given more than once, with different values; pass it once",
        ),
        (
            "level=none&level=strong",
            "level is given more than once, with different values; pass it once",
        ),
        ("q=", "query parameter not set"),
        ("q", "query parameter not set"),
    ];
    for (query, expected) in table {
        assert_eq!(
            Parameters::parse(query).unwrap_err().to_string(),
            expected,
            "{query}"
        );
    }
    assert_eq!(
        Parameters::parse("q").unwrap_err(),
        ParameterError::QueryEmpty
    );
}

#[test]
fn query_parameters_are_parsed() {
    let query = "pretty=1&&atomic&timeout=1.5s&queue=False&timeout=1.5s&unknown=%41&db_timeout=50ms\
                 &q=SELECT+%271%27%3B&freshness=1s&freshness_strict&Timings&retries=-3";
    let parameters = Parameters::parse(query).unwrap();
    assert!(parameters.flag("pretty") && parameters.flag("transaction"));
    assert!(!parameters.flag("timings") && !parameters.flag("associative"));
    assert_eq!(parameters.switch("queue"), Some(false));
    assert_eq!(parameters.timeout, Duration::from_millis(1500));
    let cut = parameters.clone().within(Duration::from_secs(1));
    assert_eq!(cut.timeout, Duration::from_secs(1));
    assert_eq!(cut.linearizable_timeout, Duration::from_secs(1));
    assert_eq!(
        parameters.statement_timeout,
        Some(Duration::from_millis(50))
    );
    assert_eq!(parameters.text("q"), Some("SELECT '1';"));
    assert_eq!(parameters.text("unknown"), Some("A"));

    for (query, index_min) in [
        ("raft_index", 0),
        ("raft_index=true", 0),
        ("raft_index=0", 0),
        ("raft_index=7", 7),
    ] {
        let parameters = Parameters::parse(query).unwrap();
        assert!(parameters.flag("raft_index"), "{query}");
        assert_eq!(parameters.index_min, index_min, "{query}");
    }

    let off = Parameters::parse("raft_index=false&freshness_strict=0&strict_quotes=off").unwrap();
    assert!(!off.flag("raft_index") && off.has_strict_quotes() == Some(false));

    let defaults = Parameters::parse("db_timeout=0").unwrap();
    assert_eq!(defaults.timeout, Duration::from_secs(30));
    assert_eq!(defaults.linearizable_timeout, Duration::from_secs(10));
    assert_eq!(defaults.statement_timeout, None);
    assert_eq!(
        Parameters::parse("timeout=-5s").unwrap().timeout,
        Duration::ZERO
    );

    for (query, level) in [
        ("", RequestedLevel::Unspecified),
        ("level=weak", RequestedLevel::Fixed(Level::Weak)),
        ("level=none", RequestedLevel::Fixed(Level::None)),
        ("level=Strong", RequestedLevel::Fixed(Level::Strong)),
        (
            "level=LINEARIZABLE",
            RequestedLevel::Fixed(Level::Linearizable),
        ),
        ("level=auto", RequestedLevel::Auto),
        ("level=", RequestedLevel::Unspecified),
    ] {
        assert_eq!(Parameters::parse(query).unwrap().level(), level, "{query}");
    }
}

#[test]
fn duration_format_matches_go() {
    let nanoseconds = |text: &str| duration::parse(text).map(|value| value.as_nanos());
    let table = [
        ("0", 0),
        ("100ms", 100_000_000),
        ("1h2m3.5s", 3_723_500_000_000),
        ("1us", 1_000),
        ("1\u{b5}s", 1_000),
        ("1\u{3bc}s", 1_000),
        (".5s", 500_000_000),
        ("+1.s", 1_000_000_000),
        ("0.3333333333333333333h", 1_199_999_999_999),
        ("9223372036854775807ns", 9_223_372_036_854_775_807),
    ];
    for (text, expected) in table {
        assert_eq!(nanoseconds(text), Some(expected), "{text}");
    }
    let wrong = "|5|-|+|.s|s|1x|1 s|1s1|1e3s|1..5s|9223372036854775808ns|99999999999999999999s\
                 |3000000h|\u{b5}";
    for text in wrong.split('|') {
        assert_eq!(nanoseconds(text), None, "{text}");
    }
    for (nanoseconds, expected) in [
        (0, "0s"),
        (1, "1ns"),
        (33_149, "33.149\u{b5}s"),
        (1_000, "1\u{b5}s"),
        (1_500_000, "1.5ms"),
        (10_000_000_000, "10s"),
        (1_000_000_001, "1.000000001s"),
        (60_000_000_000, "1m0s"),
        (3_723_500_000_000, "1h2m3.5s"),
        (3_600_000_000_000, "1h0m0s"),
    ] {
        assert_eq!(
            duration::format(Duration::from_nanos(nanoseconds)),
            expected
        );
    }
}

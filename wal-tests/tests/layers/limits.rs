//! Resource limits for statements and requests. Tests that use SQLite run in a separate process,
//! because SQLite's heap limit is process-wide.

use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rusqlite::Connection;
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wal_tests::subprocess::isolated;
use wallaby_http::encoding::request::{ParseError, parse_statements};
use wallaby_http::encoding::response::{Envelope, Format, output};
use wallaby_pages::{SpillFile, SpillOptions, SpillUsage, limit_heap};
use wallaby_sql::{
    CancelToken, Extensions, Limits, Outcome, Program, ReaderThreads, Readers, ReadersOptions,
    Reply, RequestKind, Rows, RqliteProgram, Statement, StatementResult, Value, Writer,
    WriterOptions,
};

/// SQLite's heap limit in these tests.
const HEAP_BYTES: u64 = 96 << 20;

/// A writer and a reader pool on one database. `RequestKind::Query` runs on the readers, and the
/// other shapes on the writer.
struct Fixture {
    readers: Readers,
    writer: Writer,
    connection: Connection,
    _directory: scratch::Dir,
}

impl Fixture {
    fn new(limits: Limits) -> Self {
        limit_heap(HEAP_BYTES);
        let directory = scratch::on_disk();
        let path = directory.path().join("db");
        let connection = Connection::open(&path).unwrap();
        connection
            .execute_batch("PRAGMA journal_mode=WAL; CREATE TABLE t (x)")
            .unwrap();
        let options = WriterOptions {
            foreign_keys: Arc::default(),
            last_commit: Arc::default(),
            limits,
            ..WriterOptions::default()
        };
        let writer = Writer::new(&connection, &options).unwrap();
        let readers = Readers::open(ReadersOptions {
            path,
            threads: ReaderThreads::start(2, || ()).unwrap(),
            queue_max: 10,
            secure_delete: Arc::default(),
            foreign_keys: Arc::default(),
            last_commit: Arc::default(),
            limits,
            extensions: Extensions::default(),
            statistics: Arc::default(),
        });
        Self {
            readers: readers.unwrap(),
            writer,
            connection,
            _directory: directory,
        }
    }

    fn run(&mut self, kind: RequestKind, sql: &str) -> StatementResult {
        let request = Program::Rqlite(RqliteProgram {
            statement_timeout: Some(Duration::from_secs(60)),
            ..RqliteProgram::new(
                kind,
                [Statement {
                    sql: sql.to_owned(),
                    parameters: Vec::new(),
                }],
            )
        });
        let reply = if kind == RequestKind::Query {
            let (send, receive) = mpsc::channel();
            let done = Box::new(move |reply| send.send(reply).unwrap());
            let cancel_token = CancelToken::default();
            self.readers.submit(request, cancel_token, done).unwrap();
            receive.recv().unwrap()
        } else {
            let end = self.writer.run(&self.connection, &[request]);
            end.replies.into_iter().next().unwrap()
        };
        match reply.error {
            Some(error) => StatementResult::Failed(error),
            None => reply.outcomes[0].result.clone(),
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.readers.close();
    }
}

#[track_caller]
fn assert_fails(fixture: &mut Fixture, sql: &str, expected: &[&str]) {
    for kind in [RequestKind::Unified, RequestKind::Query] {
        let shown: String = sql.chars().take(100).collect();
        match fixture.run(kind, sql) {
            StatementResult::Failed(error) => assert!(
                expected
                    .iter()
                    .any(|expected| error.message.contains(expected)),
                "{kind:?} {shown}: {error}"
            ),
            other => panic!("{kind:?} {shown}: {other:?}"),
        }
        let after = fixture.run(kind, "SELECT 7");
        assert!(
            matches!(&after, StatementResult::Rows(rows) if rows.values == [[Value::Integer(7)]]),
            "after {kind:?} {shown}: {after:?}"
        );
    }
}

#[test]
fn values_patterns_depths_and_arguments_are_bounded() {
    isolated(|| {
        let mut fixture = Fixture::new(Limits::default());
        let nested = |open: &str, close: &str, depth: usize| {
            format!("SELECT {}1{}", open.repeat(depth), close.repeat(depth))
        };
        let too_deep = &["Expression tree is too large", "Recursion limit"];
        for (sql, expected) in [
            (
                "SELECT length(zeroblob(70000000))".to_owned(),
                &["too big"] as &[_],
            ),
            (
                "SELECT length(hex(randomblob(40000000)))".to_owned(),
                &["too big"],
            ),
            (
                "SELECT length(printf('%.*c', 1000000000, 'x'))".to_owned(),
                &["too big"],
            ),
            (
                "SELECT 'a' LIKE replace(hex(zeroblob(25001)), '0', '%')".to_owned(),
                &["pattern too complex"],
            ),
            (
                "SELECT 'a' GLOB replace(hex(zeroblob(25001)), '0', '*')".to_owned(),
                &["pattern too complex"],
            ),
            (nested("(", ")", 5000), too_deep),
            (nested("- ", "", 5000), too_deep),
            (nested("abs(", ")", 5000), too_deep),
            (nested("(SELECT ", ")", 5000), too_deep),
            (
                format!("SELECT 1{}", " UNION ALL SELECT 1".repeat(5000)),
                &["too many terms"],
            ),
            (
                format!("SELECT max(1{})", ",1".repeat(1000)),
                &["too many arguments"],
            ),
            (
                format!("SELECT 1{}", ",1".repeat(5000)),
                &["too many columns"],
            ),
            (
                format!("SELECT 1 FROM t{}", ",t".repeat(100)),
                &["at most 64 tables"],
            ),
            (
                format!(
                    "SELECT json_extract('{}{}', '$')",
                    "[".repeat(5000),
                    "]".repeat(5000)
                ),
                &["malformed JSON"],
            ),
        ] {
            assert_fails(&mut fixture, &sql, expected);
        }
        // These are at SQLite's limits and must succeed.
        let texts = "replace(hex(zeroblob(24990)), '00', 'a') LIKE replace(hex(zeroblob(24990)), '00', '%a')";
        for sql in [
            format!("SELECT {texts}"),
            format!("SELECT max(1{})", ",1".repeat(999)),
        ] {
            let result = fixture.run(RequestKind::Query, &sql);
            assert!(
                matches!(&result, StatementResult::Rows(rows) if rows.values == [[Value::Integer(1)]]),
                "{result:?}"
            );
        }
    });
}

/// An expression for a JSON object with about 16 bytes for each member.
fn object(members: u32) -> String {
    format!(
        "(WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n LIMIT {members}) \
         SELECT json_group_object('key' || i, i + {members}) FROM n)"
    )
}

#[test]
fn uninterruptible_functions_reject_large_inputs() {
    isolated(|| {
        let mut fixture = Fixture::new(Limits::default());
        let text = |bytes: u32| format!("replace(hex(zeroblob({})), '0', 'a')", bytes / 2);
        let long = |name: &str| format!("{name}() would take too long on values of this size");
        for (sql, name) in [
            (
                format!("SELECT instr({0}, {0} || 'b')", text(1_000_000)),
                "instr",
            ),
            (
                format!("SELECT replace({0}, {0} || 'b', '')", text(1_000_000)),
                "replace",
            ),
            (
                format!("SELECT trim({0}, 'b' || {0})", text(1_000_000)),
                "trim",
            ),
            (
                format!("SELECT ltrim({0}, 'b' || {0})", text(1_000_000)),
                "ltrim",
            ),
            (
                format!("SELECT rtrim({0}, 'b' || {0})", text(1_000_000)),
                "rtrim",
            ),
            (
                format!(
                    "SELECT unhex(replace({0}, 'a', 'x'), {0} || 'x')",
                    text(1_000_000)
                ),
                "unhex",
            ),
            (
                format!("SELECT json_patch({0}, {0})", object(200_000)),
                "json_patch",
            ),
            (
                format!("SELECT jsonb_patch('{{}}', jsonb({}))", object(200_000)),
                "jsonb_patch",
            ),
            (
                format!(
                    r#"SELECT json_patch('{{"' || replace({}, 'a', char(92, 10)) || '":1}}', {})"#,
                    text(1_000_000),
                    object(2000)
                ),
                "json_patch",
            ),
        ] {
            assert_fails(&mut fixture, &sql, &[&long(name)]);
        }
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn out_of_memory_fails_and_releases_memory() {
    isolated(|| {
        let mut fixture = Fixture::new(Limits::default());
        // Aggregates report an allocation failure only when they finish, so the input must be
        // finite.
        let rows = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 120000)";
        for sql in [
            format!("{rows} SELECT group_concat(randomblob(1000)) FROM c"),
            format!("{rows} SELECT json_group_array(hex(randomblob(200))) FROM c"),
            format!(
                "SELECT {}",
                ["length(hex(randomblob(30000000)))"; 9].join("||")
            ) + " || length(hex(randomblob(40000000)))",
            format!(
                "WITH a(x) AS MATERIALIZED (SELECT hex(randomblob(30000000))) SELECT {}",
                ["(SELECT x || 'a' FROM a)"; 9].join(", ")
            ),
        ] {
            assert_fails(
                &mut fixture,
                &sql,
                &["out of memory", "too big", "result too large"],
            );
        }
    });
}

#[test]
fn result_limit_applies_while_collecting_rows() {
    isolated(|| {
        let limits = Limits {
            result_bytes_max: 1 << 20,
            ..Limits::default()
        };
        let mut fixture = Fixture::new(limits);
        let rows =
            "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT x FROM c";
        assert_fails(&mut fixture, rows, &["-http-max-response"]);
        assert_fails(
            &mut fixture,
            "SELECT zeroblob(2000000)",
            &["-http-max-response"],
        );
        let returning = format!("INSERT INTO t {rows} LIMIT 200000 RETURNING x");
        let StatementResult::Failed(error) = fixture.run(RequestKind::Execute, &returning) else {
            panic!("the RETURNING rows must exceed the limit");
        };
        assert!(error.message.contains("-http-max-response"), "{error}");
        let StatementResult::Rows(rows) = fixture.run(RequestKind::Query, "SELECT count(*) FROM t")
        else {
            panic!("rows expected");
        };
        assert_eq!(rows.values, [[Value::Integer(0)]], "nothing was inserted");
    });
}

#[test]
fn body_with_too_many_values_is_rejected() {
    let many = |value: &str, count: usize| format!("[{}]", vec![value; count].join(","));
    let too_many = Err(ParseError::TooMany(1_000_000));
    for body in [
        many("\"\"", 1_000_000),
        many("[]", 600_000),
        format!("[{}]", many("1", 1_000_000)),
        format!("[[\"SELECT ?\",{}]]", many("1", 1_000_000)),
    ] {
        assert_eq!(parse_statements(body.as_bytes()), too_many);
    }
    // Commas and brackets inside strings do not count, nor does data after the first JSON value.
    let text = format!(
        "[\"SELECT '{}\\\"{}'\"]",
        "[,{".repeat(400_000),
        ",".repeat(9)
    );
    assert_eq!(parse_statements(text.as_bytes()).unwrap().len(), 1);
    let followed = format!("[\"SELECT 1\"]{}", ",".repeat(1_000_001));
    assert_eq!(
        parse_statements(followed.as_bytes()),
        Err(ParseError::Trailing)
    );
    let most = many("\"SELECT 1\"", 900_000);
    assert_eq!(parse_statements(most.as_bytes()).unwrap().len(), 900_000);
}

#[test]
fn deeply_nested_body_is_rejected() {
    for (open, close) in [("[", "]"), ("{\"a\":", "}"), ("[\"SELECT ?\",", "]")] {
        for depth in [100, 1000, 100_000] {
            let body = format!("[{}1{}]", open.repeat(depth), close.repeat(depth));
            assert!(parse_statements(body.as_bytes()).is_err(), "{open} {depth}");
            let unclosed = open.repeat(depth);
            assert!(parse_statements(unclosed.as_bytes()).is_err());
        }
    }
}

/// Long values, long column names and many rows, in every format.
#[test]
fn large_response_is_encoded_in_small_chunks() {
    let long_name = "n".repeat(10_000);
    let text = "\u{1}\u{20ac}\u{2028}a".repeat(50_000);
    let blob: Vec<u8> = (0..=255).cycle().take(300_001).collect();
    let rows = |name: &str, values: Vec<Value>| Outcome {
        result: StatementResult::Rows(Rows {
            columns: vec![name.to_owned()],
            types: vec![String::new()],
            declared: vec![false],
            values: values.into_iter().map(|value| vec![value]).collect(),
        }),
        elapsed: Duration::ZERO,
    };
    let long = vec![Value::Text(text.clone().into()), Value::Blob(blob.clone())];
    let reply = Reply {
        outcomes: vec![
            rows(&long_name, (0..200).map(Value::Integer).collect()),
            rows("v", Vec::new()),
            rows("v", long),
        ],
        error: Some("and an error".to_owned().into()),
    };
    for flags in 0..8 {
        let format = Format {
            associative: flags & 1 != 0,
            blob_array: flags & 2 != 0,
            pretty: flags & 4 != 0,
            ..Format::default()
        };
        let envelope = Envelope {
            kind: RequestKind::Query,
            elapsed: Duration::ZERO,
            raft_index: None,
            format,
        };
        let chunks: Vec<_> = output(reply.clone(), &envelope)
            .map(Result::unwrap)
            .collect();
        assert!(format.pretty || chunks.iter().all(|chunk| chunk.len() < 90 << 10));
        let parsed: serde_json::Value = serde_json::from_slice(&chunks.concat()).unwrap();
        let cell = |result: usize, row: usize, name: &str| {
            if format.associative {
                &parsed["results"][result]["rows"][row][name]
            } else {
                &parsed["results"][result]["values"][row][0]
            }
        };
        assert!((0..200).all(|row| *cell(0, row, &long_name) == row));
        assert!(*cell(2, 0, "v") == text);
        let expected = if format.blob_array {
            serde_json::json!(blob)
        } else {
            BASE64_STANDARD.encode(&blob).into()
        };
        assert!(*cell(2, 1, "v") == expected, "{format:?}");
        assert_eq!(parsed["error"], "and an error");
    }
}

fn limit_spill(dir: &scratch::Dir, disk_reserve_bytes: u64) {
    let options = SpillOptions {
        dir: dir.path().to_owned(),
        memory_bytes_max: 1 << 20,
        disk_bytes_max: u64::MAX,
        disk_reserve_bytes,
    };
    options.install();
}

#[test]
fn spill_file_behaves_like_a_vector() {
    isolated(|| {
        let (dir, mut random) = (scratch::on_disk(), Random::new(seed()));
        limit_spill(&dir, 0);
        let (file, mut expected) = (SpillFile::default(), Vec::new());
        for round in (1..=255).cycle().take(600) {
            let offset = random.pick(&[1, 1 << 16]);
            let offset = random.below(1_000_000) / offset * offset;
            let end = offset + 1 + random.below(150_000);
            if random.below(8) == 0 {
                file.truncate(offset as u64).unwrap();
                expected.truncate(offset);
            } else {
                file.write_at(&vec![round; end - offset], offset as u64)
                    .unwrap();
                expected.resize(expected.len().max(end), 0);
                expected[offset..end].fill(round);
            }
            let mut found = vec![1; expected.len()];
            file.read_at(&mut found, 0).unwrap();
            assert!(found == expected && file.bytes() == expected.len() as u64);
        }
        assert!(!file.is_in_memory());
        file.truncate(0).unwrap();
        assert_eq!(SpillUsage::now(), SpillUsage::default());
    });
}

#[test]
fn spilled_result_never_takes_the_disk_reserve() {
    isolated(|| {
        let (dir, mut fixture) = (scratch::on_disk(), Fixture::new(Limits::default()));
        let rows = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 3000) \
                    SELECT zeroblob(1000) FROM c";
        limit_spill(&dir, u64::MAX);
        assert_fails(&mut fixture, rows, &["0 MiB is used up; free disk space"]);
        let insert = format!("INSERT INTO t {rows} RETURNING x");
        let inserted = fixture.run(RequestKind::Execute, &insert);
        assert!(
            matches!(inserted, StatementResult::Failed(_)),
            "{inserted:?}"
        );
        assert_eq!(
            (SpillUsage::now().memory_bytes, SpillUsage::now().disk_bytes),
            (0, 0)
        );
        limit_spill(&dir, 0);
        fixture.run(RequestKind::Execute, &insert);
        let StatementResult::Rows(rows) = fixture.run(RequestKind::Query, "SELECT x FROM t") else {
            panic!("rows expected");
        };
        assert!(!rows.values.is_in_memory());
        assert!(rows.values.to_vec() == vec![vec![Value::Blob(vec![0; 1000])]; 3000]);
    });
}

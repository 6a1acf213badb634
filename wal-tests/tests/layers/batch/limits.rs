//! Wallaby's own limits are decided before a statement runs, and never leave a part of a write.

use std::time::Duration;

use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;
use wallaby_sql::{
    Condition, RqliteProgram, Segment, SessionState, SqlCommit, StatementResult, Step, StepAction,
    Value,
};

use super::fixture::{Fixture, execute, failed, only, results, statement, transaction};

/// Row 1 is too much for `expression`, whose index lies between two others.
fn with_costly_row(expression: &str, [first, second]: [&str; 2]) -> Fixture {
    let fixture = Fixture::plain("CREATE TABLE other(x)");
    // Such a row comes from a mount or a load. These substitutes let it be inserted at once.
    let program = Connection::open(fixture.directory.path().join("db")).unwrap();
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    for name in ["glob", "instr", "like", "regexp", "trim"] {
        let defined = program.create_scalar_function(name, 2, flags, |_| Ok(1));
        defined.unwrap();
    }
    let schema = format!(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, n, a, b); CREATE INDEX earlier ON t(n);
         CREATE INDEX costly ON t(n, {expression}); CREATE INDEX later ON t(n);
         INSERT INTO t VALUES (1, 7, {first}, {second})"
    );
    program.execute_batch(&schema).unwrap();
    fixture
}

fn repeated(text: &str, count: usize) -> String {
    format!("replace(hex(zeroblob({count})), '00', '{text}')")
}

#[test]
fn exceeded_limit_leaves_no_part_of_a_write() {
    let long = repeated("a", 1_000_000);
    let ending = |count| format!("{} || 'b'", repeated("a", count));
    for (expression, second, expected) in [
        ("a LIKE b", repeated("a", 50_001), "too complex"),
        ("a LIKE b", format!("'%' || {}", ending(40_000)), "timeout"),
        ("a GLOB b", format!("'*' || {}", ending(40_000)), "timeout"),
        ("a REGEXP b", repeated("a", 5000), "at most 4096 bytes"),
        ("a REGEXP b", "'a{999}a{999}b'".to_owned(), "timeout"),
        ("instr(a, b)", ending(500_000), "would take too long"),
        ("trim(a, b)", ending(1000), "would take too long"),
    ] {
        let mut fixture = with_costly_row(expression, [&long, &second]);
        let other = "INSERT INTO other VALUES (1)";
        for write in ["DELETE FROM t WHERE id = 1", "UPDATE t SET n = 8"] {
            for request in [
                execute(&[write]),
                execute(&["BEGIN", other, write, "COMMIT"]),
                execute(&["SAVEPOINT s", write, "RELEASE s"]),
                transaction(&[other, write]),
            ] {
                let mut texts = request.statements.iter();
                let position = texts.position(|text| text.sql == write).unwrap();
                let request = RqliteProgram {
                    statement_timeout: (expected == "timeout").then_some(SHORT_TIMEOUT),
                    ..request
                };
                let result = results(&fixture.run(&[request])[0]).remove(position);
                let case = format!("{expression}, {write}: {result:?}");
                // On a busy machine, the timeout can end the transaction before the write.
                assert!(
                    matches!(&result, StatementResult::Failed(error)
                        if error.message.contains(expected) || expected == "timeout"),
                    "{case}"
                );
                assert_row_is_whole(&fixture, &case);
            }
            if expected != "timeout" {
                // A session goes on after the error, and commits what is left.
                let step = |sql| Step {
                    condition: Condition::default(),
                    action: StepAction::Query,
                    statement: statement(sql),
                };
                let steps = ["BEGIN", write, "COMMIT"].map(step).into();
                let session = [Segment::new(steps, SessionState::default()).into()];
                let end = fixture.writer.run(&fixture.connection, &session);
                assert_eq!(end.sql_commit, SqlCommit::Done);
                assert_row_is_whole(&fixture, expression);
            }
        }
    }
}

#[test]
fn error_in_an_index_expression_leaves_no_part_of_a_write() {
    let mut fixture = with_costly_row("a REGEXP b", ["'a'", "'('"]);
    for write in [
        "DELETE FROM t WHERE id = 1",
        "UPDATE t SET n = 8, b = 'a' WHERE id = 1",
    ] {
        let result = fixture.one(write);
        assert!(matches!(result, StatementResult::Failed(_)), "{result:?}");
        assert_row_is_whole(&fixture, write);
    }
}

/// Checks that the row of [`with_costly_row`] is unchanged in its table and in its plain indexes.
fn assert_row_is_whole(fixture: &Fixture, case: &str) {
    let counts = "SELECT count(*) FROM t INDEXED BY earlier WHERE n = 7 UNION ALL
        SELECT count(*) FROM t INDEXED BY later WHERE n = 7 UNION ALL
        SELECT count(*) FROM t NOT INDEXED WHERE n = 7 UNION ALL SELECT count(*) FROM t";
    let plain = Connection::open(fixture.directory.path().join("db")).unwrap();
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    let defined = plain.create_scalar_function("regexp", 2, flags, |_| Ok(1));
    defined.unwrap();
    let mut query = plain.prepare(counts).unwrap();
    let found = query.query_map([], |row| row.get(0)).unwrap();
    let found: Vec<i64> = found.map(Result::unwrap).collect();
    assert_eq!(found, [1; 4], "{case}");
}

const SHORT_TIMEOUT: Duration = Duration::from_millis(20);

#[test]
fn long_pattern_does_not_limit_values() {
    let mut fixture = Fixture::plain(&format!(
        "CREATE TABLE t(v); INSERT INTO t VALUES ({})",
        repeated("ab", 1_000_000)
    ));
    let pattern = repeated("ab", 20_000);
    let sql = format!("SELECT v LIKE {pattern} || '%', v GLOB '*c' || {pattern} FROM t");
    assert_eq!(fixture.rows(&sql).values, [[1, 0].map(Value::Integer)]);
}

#[test]
fn case_sensitive_match_can_be_cancelled() {
    let (text, pattern) = (repeated("a", 1_000_000), repeated("a", 40_000));
    let mut fixture = Fixture::plain(&format!(
        "CREATE TABLE t(a, b); INSERT INTO t VALUES ({text}, '%' || {pattern} || 'b')"
    ));
    let request = RqliteProgram {
        statement_timeout: Some(SHORT_TIMEOUT),
        ..execute(&[
            "PRAGMA case_sensitive_like=ON",
            "DELETE FROM t WHERE a LIKE b",
        ])
    };
    let replies = fixture.run(&[request]);
    assert_eq!(results(&replies[0])[1], failed("execute timeout"));
}

/// SQLite tests the rows with its own LIKE, which cannot be cancelled.
#[test]
fn new_check_with_a_costly_pattern_is_rejected() {
    let mut fixture = Fixture::plain("CREATE TABLE t AS SELECT hex(zeroblob(100000)) AS v");
    let pattern = "0".repeat(20_000);
    for costly in [format!("'%{pattern}1'"), repeated("0", 20_000)] {
        let result = fixture.one(&format!("ALTER TABLE t ADD CHECK (v NOT LIKE {costly})"));
        let is_rejected = matches!(&result, StatementResult::Failed(error)
            if error.message.contains("create a new table"));
        assert!(is_rejected, "{result:?}");
    }
    let usual = format!("ALTER TABLE t ADD CHECK (v LIKE '{}%')", &pattern[..100]);
    assert!(!matches!(fixture.one(&usual), StatementResult::Failed(_)));
}

#[test]
fn long_literal_beside_polygons_is_never_stored_as_null() {
    let literal = format!("x'{}'", "ab".repeat(200_000));
    let mut fixture = Fixture::plain(&format!("CREATE TABLE t(overlaps, v DEFAULT {literal})"));
    let square = "'[[0,0],[9,0],[9,9],[0,0]]'";
    let overlaps = format!("geopoly_overlap({square}, {square})");
    for insert in [
        format!("INSERT INTO t VALUES ({overlaps}, {literal})"),
        format!("; INSERT INTO t(overlaps) VALUES ({overlaps})"),
    ] {
        let result = only(&fixture.run(&[execute(&[&insert])])[0]);
        let is_rejected = matches!(&result, StatementResult::Failed(error)
            if error.message.contains("in a separate statement"));
        assert!(is_rejected, "{result:?}");
    }
    fixture.one(&format!("INSERT INTO t VALUES ({overlaps}, x'ab')"));
    assert_eq!(fixture.committed("SELECT length(v) FROM t"), [1]);
}

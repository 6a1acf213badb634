//! Requests that abort the batch's transaction, and requests that cannot run inside a transaction.

use super::fixture::relaxed_options;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use wallaby_sql::{
    Limits, Parameter, RequestKind, RqliteProgram, Statement, StatementResult, Value, WriterOptions,
};

use crate::batch::fixture::{
    FOO, Fixture, execute, failed, only, programs, results, statement, transaction,
    with_abort_triggers, written,
};

/// A statement that writes until it is interrupted.
const ENDLESS: &str = "INSERT INTO foo(name) WITH RECURSIVE c(x) AS \
     (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT 'endless ' || x FROM c";

/// Returns one request for each way of aborting the transaction, with the expected error.
fn aborting_requests() -> Vec<(RqliteProgram, &'static str)> {
    let timed = |sql: &str| RqliteProgram {
        statement_timeout: Some(Duration::from_millis(20)),
        ..execute(&[sql])
    };
    vec![
        (
            execute(&["INSERT OR ROLLBACK INTO foo(name) VALUES ('taken')"]),
            "UNIQUE constraint failed: foo.name",
        ),
        (execute(&["INSERT INTO trap VALUES (1)"]), "sprung"),
        (
            execute(&["INSERT INTO big VALUES (zeroblob(400000))"]),
            "database or disk is full",
        ),
        (timed(ENDLESS), "execute timeout"),
    ]
}

#[test]
fn type_error_in_strict_table_keeps_no_row_of_its_statement() {
    let mut fixture = Fixture::plain("CREATE TABLE s(a INT) STRICT");
    let replies = fixture.run(&[
        execute(&["INSERT INTO s VALUES (1)"]),
        execute(&["INSERT INTO s VALUES (2); INSERT INTO s VALUES (3), ('x')"]),
        execute(&["INSERT INTO s VALUES (4)"]),
    ]);
    let message = "cannot store TEXT value in INT column s.a";
    assert_eq!(results(&replies[1]), [failed(message)]);
    assert_eq!(fixture.committed("SELECT a FROM s"), [1, 2, 4]);
}

#[test]
fn many_conflicts_that_roll_back_cause_few_reruns() {
    let schema = "CREATE TABLE t(a UNIQUE, b NOT NULL ON CONFLICT ROLLBACK DEFAULT 0); \
        CREATE TRIGGER sign AFTER INSERT ON t WHEN new.a < 0 \
        BEGIN SELECT raise(ROLLBACK, 'negative'); END; CREATE VIRTUAL TABLE f USING fts5(a)";
    let texts = Vec::from_iter((1..=100).flat_map(|number| {
        let own = 1000 + number;
        let conflict = match number % 5 {
            0 => format!("INSERT OR ROLLBACK INTO t(a) VALUES ({own}), ({number})"),
            1 => format!("INSERT INTO t VALUES ({own}, 0), (0, NULL)"),
            2 => format!("INSERT INTO t(a) VALUES ({own}), (-1)"),
            3 => format!("INSERT OR ROLLBACK INTO f(rowid) VALUES ({own}), ({own})"),
            _ => {
                format!("BEGIN; INSERT INTO t(a) VALUES ({own}); INSERT INTO t(a) VALUES (-1); END")
            }
        };
        [format!("INSERT INTO t(a) VALUES ({number})"), conflict]
    }));
    let oracle = rusqlite::Connection::open_in_memory().unwrap();
    oracle.execute_batch(schema).unwrap();
    let mut fixture = Fixture::plain(schema);
    let rollbacks = count_rollbacks(&mut fixture);

    let replies = fixture.run(&[execute(&Vec::from_iter(texts.iter().map(String::as_str)))]);
    assert_eq!(results(&replies[0]).len(), texts.len());
    for (text, result) in texts.iter().zip(results(&replies[0])) {
        match oracle.execute_batch(text) {
            Ok(()) => assert_eq!(result, written(oracle.last_insert_rowid(), 1), "{text}"),
            Err(error) => assert_eq!(result, failed(&error.to_string()), "{text}"),
        }
    }
    let all = "SELECT a FROM t UNION ALL SELECT rowid FROM f";
    assert_eq!(fixture.committed(all), Vec::from_iter(1..=100));
    assert_eq!(rollbacks.load(Ordering::Relaxed), 2);
}

#[test]
fn conflicts_cause_few_reruns_if_a_binding_recompiles_their_statement() {
    let mut fixture = Fixture::plain("CREATE TABLE t(a UNIQUE); INSERT INTO t VALUES (1)");
    let rollbacks = count_rollbacks(&mut fixture);
    let conflicts = (2..22).map(|limit| Statement {
        parameters: vec![Parameter {
            name: None,
            value: Value::Integer(limit),
        }],
        ..statement("INSERT OR ROLLBACK INTO t SELECT 2 UNION ALL SELECT 1 LIMIT ?")
    });
    let replies = fixture.run(&[RqliteProgram::new(RequestKind::Execute, conflicts)]);
    let conflict = failed("UNIQUE constraint failed: t.a");
    assert_eq!(results(&replies[0]), vec![conflict; 20]);
    assert_eq!(fixture.committed("SELECT a FROM t"), [1]);
    assert_eq!(rollbacks.load(Ordering::Relaxed), 2);
}

fn count_rollbacks(fixture: &mut Fixture) -> Arc<AtomicUsize> {
    let rollbacks = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&rollbacks);
    let count = move || _ = counted.fetch_add(1, Ordering::Relaxed);
    fixture.connection.rollback_hook(Some(count)).unwrap();
    rollbacks
}

#[test]
fn aborting_statement_is_skipped_on_rerun() {
    for (aborting, message) in aborting_requests() {
        let mut fixture = with_abort_triggers();
        let sql = aborting.statements[0].sql.clone();
        if sql.contains("INTO big") {
            fixture.limit_pages(100);
        }
        let batch = [
            execute(&["INSERT INTO foo(name) VALUES ('before')"]),
            RqliteProgram {
                statements: vec![
                    statement("INSERT INTO foo(name) VALUES ('with, before')"),
                    aborting.statements[0].clone(),
                    statement("INSERT INTO foo(name) VALUES ('with, after')"),
                ],
                ..aborting
            },
            execute(&["INSERT INTO foo(name) VALUES ('after')"]),
        ];
        let replies = fixture.run(&batch);
        assert_eq!(
            fixture.runs, 1,
            "{sql}: the batch must commit as one transaction"
        );
        assert_eq!(results(&replies[0]), [written(2, 1)], "{sql}");
        assert_eq!(
            results(&replies[1]),
            [written(3, 1), failed(message), written(4, 1)],
            "{sql}"
        );
        assert_eq!(results(&replies[2]), [written(5, 1)], "{sql}");
        assert_eq!(
            fixture.committed("SELECT id FROM foo"),
            [1, 2, 3, 4, 5],
            "{sql}"
        );
    }
}

#[test]
fn aborting_transaction_is_skipped_entirely() {
    for (aborting, message) in aborting_requests() {
        let mut fixture = with_abort_triggers();
        let sql = aborting.statements[0].sql.clone();
        if sql.contains("INTO big") {
            fixture.limit_pages(100);
        }
        let batch = [
            execute(&["INSERT INTO foo(name) VALUES ('before')"]),
            RqliteProgram {
                transaction: true,
                statements: vec![
                    statement("INSERT INTO foo(name) VALUES ('with, before')"),
                    aborting.statements[0].clone(),
                    statement("INSERT INTO foo(name) VALUES ('with, after')"),
                ],
                ..aborting
            },
            execute(&["INSERT INTO foo(name) VALUES ('after')"]),
        ];
        let replies = fixture.run(&batch);
        assert_eq!(
            fixture.runs, 1,
            "{sql}: the batch must commit as one transaction"
        );
        assert_eq!(results(&replies[0]), [written(2, 1)], "{sql}");
        assert_eq!(
            results(&replies[1]),
            [written(3, 1), failed(message)],
            "{sql}"
        );
        assert_eq!(results(&replies[2]), [written(3, 1)], "{sql}");
        assert_eq!(fixture.committed("SELECT id FROM foo"), [1, 2, 3], "{sql}");
    }
}

#[test]
fn second_abort_splits_the_batch() {
    let mut fixture = with_abort_triggers();
    let abort = "INSERT OR ROLLBACK INTO foo(name) VALUES ('taken')";
    let mut batch = Vec::new();
    for number in 0..10 {
        batch.push(execute(&[&format!(
            "INSERT INTO foo(name) VALUES ('good {number}')"
        )]));
        batch.push(execute(&[abort]));
    }
    let end = fixture.writer.run(&fixture.connection, &programs(&batch));
    assert_eq!(
        end.replies.len(),
        3,
        "expected good, abort, good; the second abort must start the next batch"
    );
    let replies = fixture.run(&batch[3..]);
    assert!(
        fixture.runs <= 10,
        "each run must handle two aborts: {}",
        fixture.runs
    );
    let mut id = 3;
    for (request, reply) in batch[3..].iter().zip(&replies) {
        if request.statements[0].sql == abort {
            assert_eq!(
                results(reply),
                [failed("UNIQUE constraint failed: foo.name")]
            );
        } else {
            id += 1;
            assert_eq!(results(reply), [written(id, 1)]);
        }
    }
    assert_eq!(fixture.committed("SELECT count(*) FROM foo"), [11]);
}

#[test]
fn statements_before_abort_are_kept() {
    let mut fixture = with_abort_triggers();
    let abort = "INSERT OR ROLLBACK INTO foo(name) VALUES ('taken')";
    let replies = fixture.run(&[
        execute(&["INSERT INTO foo VALUES (2, 'b')"]),
        execute(&[
            &format!("INSERT INTO foo VALUES (3, 'c'); {abort}; INSERT INTO foo VALUES (4, 'd')"),
            "INSERT INTO foo VALUES (5, 'e')",
        ]),
        execute(&[&format!(
            "INSERT INTO foo VALUES (6, 'f'); BEGIN; INSERT INTO foo VALUES (7, 'g'); {abort}; COMMIT"
        )]),
    ]);
    let error = failed("UNIQUE constraint failed: foo.name");
    assert_eq!(results(&replies[1]), [error.clone(), written(5, 1)]);
    assert_eq!(results(&replies[2]), [error]);
    assert_eq!(fixture.committed("SELECT id FROM foo"), [1, 2, 3, 5, 6]);
}

#[test]
fn repeated_aborts_yield_per_statement_results() {
    let mut fixture = with_abort_triggers();
    let abort = "INSERT OR ROLLBACK INTO foo(name) VALUES ('taken')";
    let good = "INSERT INTO foo(name) VALUES (NULL)";
    let replies = fixture.run(&[execute(&[abort, good, abort, good, abort, abort, good])]);
    let error = failed("UNIQUE constraint failed: foo.name");
    assert_eq!(
        results(&replies[0]),
        [
            error.clone(),
            written(2, 1),
            error.clone(),
            written(3, 1),
            error.clone(),
            error,
            written(4, 1)
        ]
    );
}

#[test]
fn ordinary_errors_do_not_abort_batch() {
    let mut fixture = Fixture::plain(
        "CREATE TABLE t (a INTEGER PRIMARY KEY, b INTEGER NOT NULL CHECK (b > 0)) STRICT;
         INSERT INTO t VALUES (1, 1);
         CREATE TABLE raising (x);
         CREATE TRIGGER r1 BEFORE INSERT ON raising WHEN new.x = 1
             BEGIN SELECT RAISE(FAIL, 'fail'); END;
         CREATE TRIGGER r2 BEFORE INSERT ON raising WHEN new.x = 2
             BEGIN SELECT RAISE(ABORT, 'abort'); END;",
    );
    let table = [
        (
            "INSERT INTO t VALUES (1, 2)",
            "UNIQUE constraint failed: t.a",
        ),
        (
            "INSERT INTO t VALUES (2, NULL)",
            "NOT NULL constraint failed: t.b",
        ),
        (
            "INSERT INTO t VALUES (2, 0)",
            "CHECK constraint failed: b > 0",
        ),
        (
            "INSERT INTO t VALUES (2, 'x')",
            "cannot store TEXT value in INTEGER column t.b",
        ),
        ("INSERT INTO raising VALUES (1)", "fail"),
        ("INSERT INTO raising VALUES (2)", "abort"),
        ("INSERT INTO nowhere VALUES (1)", "no such table: nowhere"),
        ("blah", "near \"blah\": syntax error"),
        ("INSERT INTO t", "incomplete input"),
        ("SELECT zeroblob(2000000000)", "string or blob too big"),
        ("CREATE TABLE t (x)", "table t already exists"),
        ("SELECT json('{')", "malformed JSON"),
        ("SELECT 'a\0b'", "unrecognized token: \"\\0\""),
    ];
    let batch: Vec<RqliteProgram> = table.iter().map(|(sql, _)| execute(&[sql])).collect();
    let replies = fixture.run(&batch);
    assert_eq!(fixture.runs, 1);
    for ((sql, message), reply) in table.iter().zip(&replies) {
        assert_eq!(results(reply), [failed(message)], "{sql}");
    }
}

#[test]
fn vacuum_is_detected_and_runs_alone() {
    let alone = [
        "VACUUM",
        "-- c\n /* d */ vacuum main;",
        "SELECT 1; VACUUM",
        ";VACUUM",
    ];
    for sql in alone {
        assert!(execute(&[sql]).runs_alone(), "{sql}");
    }
    let batched = [
        "SELECT 'VACUUM'",
        "SELECT ';VACUUM'",
        "-- VACUUM",
        "/* ; VACUUM */ SELECT 1",
        "SELECT \"VACUUM\"",
        "EXPLAIN VACUUM",
        "PRAGMA incremental_vacuum",
        "SELECT [;VACUUM]",
    ];
    for sql in batched {
        assert!(!execute(&[sql]).runs_alone(), "{sql}");
    }
    let mut fixture = Fixture::plain(FOO);
    let insert = |name: &str| format!("INSERT INTO foo(name) VALUES ('{name}')");
    let replies = fixture.run(&[
        execute(&[&insert("a")]),
        execute(&[&insert("b"), "VACUUM", &insert("c"), &insert("c")]),
        execute(&[&insert("d")]),
        transaction(&["VACUUM"]),
        execute(&["DELETE FROM foo WHERE id = 1; VACUUM; DELETE FROM foo WHERE id = 2"]),
        execute(&["BEGIN; VACUUM; COMMIT"]),
    ]);
    assert_eq!(
        fixture.runs, 5,
        "the batch must be split around each request that runs alone"
    );
    assert_eq!(
        results(&replies[1]),
        [
            written(2, 1),
            written(0, 0),
            written(3, 1),
            failed("UNIQUE constraint failed: foo.name")
        ]
    );
    assert_eq!(results(&replies[2]), [written(4, 1)]);
    assert_eq!(
        results(&replies[3]),
        [failed("cannot VACUUM from within a transaction")]
    );
    assert_eq!(results(&replies[4]), [written(0, 1)]);
    assert_eq!(
        results(&replies[5]),
        [failed("cannot VACUUM from within a transaction")]
    );
    assert_eq!(fixture.committed("SELECT id FROM foo"), [3, 4]);
}

#[test]
fn statement_timeout_message_depends_on_endpoint() {
    let mut fixture = Fixture::plain(FOO);
    let endless = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) \
         SELECT count(*) FROM c";
    let time_max = Some(Duration::from_millis(20));
    for (kind, message) in [
        (RequestKind::Execute, "execute timeout"),
        (RequestKind::Query, "query timeout"),
        (RequestKind::Unified, "query timeout"),
    ] {
        let request = RqliteProgram {
            kind,
            statement_timeout: time_max,
            ..execute(&[endless])
        };
        let replies = fixture.run(&[execute(&["INSERT INTO foo VALUES (NULL, NULL)"]), request]);
        assert_eq!(results(&replies[1]), [failed(message)]);
    }
    assert_eq!(fixture.committed("SELECT count(*) FROM foo"), [3]);
}

#[test]
fn oversized_result_fails_and_rolls_back() {
    let limits = Limits {
        result_bytes_max: 10_000,
        ..Limits::default()
    };
    let mut fixture = Fixture::new(
        &WriterOptions {
            foreign_keys: Arc::default(),
            limits,
            ..relaxed_options()
        },
        FOO,
    );
    let error = failed(
        "result too large: the rows of one request exceed the limit of this node, \
         --http-max-response; select fewer rows, use a cursor, or raise the limit",
    );
    let many = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 1000)";
    let insert = format!("INSERT INTO foo {many} SELECT x, 'row ' || x FROM c RETURNING *");
    let replies = fixture.run(&[
        execute(&["INSERT INTO foo VALUES (5000, 'kept')"]),
        execute(&[&insert]),
        transaction(&["INSERT INTO foo VALUES (6000, 'lost')", &insert]),
        RqliteProgram {
            kind: RequestKind::Unified,
            ..execute(&["SELECT zeroblob(20000)", "SELECT 1"])
        },
        execute(&["INSERT INTO foo VALUES (7000, 'kept too')"]),
    ]);
    assert_eq!(only(&replies[1]), error);
    assert_eq!(results(&replies[2])[1], error);
    assert_eq!(results(&replies[3])[0], error);
    assert!(matches!(results(&replies[3])[1], StatementResult::Rows(_)));
    assert_eq!(results(&replies[4]), [written(7000, 1)]);
    assert_eq!(fixture.committed("SELECT id FROM foo"), [5000, 7000]);
}

#[test]
fn rest_of_a_lost_transaction_does_not_run() {
    let mistyped = "INSERT INTO foo(id) VALUES ('x')";
    let after = "INSERT INTO foo(name) VALUES ('after')";
    let delete = "DELETE FROM foo";
    let trigger = "CREATE TRIGGER t AFTER INSERT ON foo BEGIN SELECT 1; END";
    let requests: [(&[&str], i64); 10] = [
        (&["BEGIN", ENDLESS, trigger, delete, "ROLLBACK"], 1),
        (&["BEGIN", ENDLESS, "COMMIT TRANSACTION x y", delete], 1),
        (&["BEGIN", ENDLESS, delete, "ROLLBACK", after], 2),
        (&["BEGIN", ENDLESS, delete, "COMMIT", after], 2),
        (&["BEGIN", ENDLESS, "VACUUM", delete, "END", after], 2),
        (&["BEGIN", ENDLESS, "COMMIT; BEGIN", delete], 1),
        (&["SAVEPOINT s", ENDLESS, "ROLLBACK TO s", delete], 1),
        (&[&format!("BEGIN; {ENDLESS}"), delete, "ROLLBACK"], 1),
        (&[&format!("BEGIN; {mistyped}"), delete, "ROLLBACK"], 1),
        (&[&format!("BEGIN; {mistyped}; COMMIT"), after], 2),
    ];
    for (texts, rows) in requests {
        let mut fixture = Fixture::plain(FOO);
        fixture.run(&[execute(&["INSERT INTO foo(name) VALUES ('kept')"])]);
        let replies = fixture.run(&[RqliteProgram {
            statement_timeout: Some(Duration::from_millis(200)),
            ..execute(texts)
        }]);
        let count = fixture.committed("SELECT count(*) FROM foo");
        assert_eq!(count, [rows], "{texts:?}");
        for (text, result) in texts.iter().zip(results(&replies[0])).skip(1) {
            let is_failure = matches!(result, StatementResult::Failed(_));
            assert_eq!(is_failure, *text != after, "{text} in {texts:?}");
        }
    }
}

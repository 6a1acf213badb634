//! Isolation between the requests of a batch: rows, `last_insert_id` and `rows_affected`.

use super::fixture::relaxed_options;
use rusqlite::ffi::SQLITE_CONSTRAINT_FOREIGNKEY;
use wallaby_sql::{ErrorCode, Reply, RequestKind, RqliteProgram, StepError, WriterOptions};

use crate::batch::fixture::{
    FOO, Fixture, execute, failed, only, results, transaction, with_abort_triggers, written,
};

#[test]
fn result_counts_only_its_own_statement() {
    let mut fixture = Fixture::plain(FOO);
    let (texts, expected): (Vec<_>, Vec<_>) = [
        ("INSERT INTO foo VALUES (7, 'a'), (8, 'b')", written(8, 2)),
        ("CREATE TABLE bar (x)", written(0, 0)),
        ("SELECT * FROM foo", written(0, 0)),
        ("PRAGMA user_version=3", written(0, 0)),
        (
            "INSERT INTO foo VALUES (7, 'c') ON CONFLICT DO UPDATE SET name = 'd'",
            written(0, 1),
        ),
        ("DELETE FROM foo", written(0, 2)),
        ("-- nothing", written(0, 0)),
        ("INSERT INTO bar(rowid) VALUES (8)", written(8, 1)),
    ]
    .into_iter()
    .unzip();
    assert_eq!(results(&fixture.run(&[execute(&texts)])[0]), expected);
}

#[test]
fn rerun_of_a_batch_keeps_the_counters_of_each_request() {
    let mut fixture = with_abort_triggers();
    let replies = fixture.run(&[
        execute(&["INSERT INTO foo VALUES (20, 'a'), (21, 'b')"]),
        execute(&[
            "INSERT INTO foo VALUES (25, 'c')",
            "UPDATE OR ROLLBACK foo SET name = 'taken'",
            "INSERT INTO foo(id) VALUES (last_insert_rowid() + 1)",
        ]),
        execute(&["CREATE TABLE last (x)"]),
    ]);
    assert_eq!(results(&replies[0]), [written(21, 2)]);
    assert_eq!(results(&replies[1])[2], written(26, 1));
    assert_eq!(results(&replies[2]), [written(0, 0)]);
}

#[test]
fn negative_count_of_violations_stays_with_its_request() {
    let mut fixture = Fixture::with_foreign_keys(
        "CREATE TABLE parent (id INTEGER PRIMARY KEY);
         CREATE TABLE child (parent INTEGER REFERENCES parent DEFERRABLE INITIALLY DEFERRED);",
    );
    let orphans = "INSERT INTO child VALUES (7), (7)";
    fixture.run(&[execute(&["PRAGMA foreign_keys = OFF", orphans])]);
    let replies = fixture.run(&[
        // One violation is counted, and two are subtracted.
        transaction(&[
            "INSERT INTO child VALUES (8)",
            "INSERT INTO parent VALUES (7)",
        ]),
        execute(&["INSERT INTO child VALUES (9)"]),
    ]);
    let error = "FOREIGN KEY constraint failed";
    assert_eq!(results(&replies[1]), [failed(error)]);
    let code = ErrorCode::Sqlite(SQLITE_CONSTRAINT_FOREIGNKEY);
    assert_eq!(replies[0], Reply::failed(StepError::new(code, error)));
}

#[test]
fn violation_that_a_savepoint_restores_stays_with_its_request() {
    let mut fixture = Fixture::with_foreign_keys(
        "CREATE TABLE parent (id INTEGER PRIMARY KEY);
         CREATE TABLE child (parent INTEGER REFERENCES parent DEFERRABLE INITIALLY DEFERRED);",
    );
    let steps = "INSERT INTO child VALUES (9); SAVEPOINT s; DELETE FROM child; \
        PRAGMA foreign_keys = OFF; ROLLBACK TO s";
    let replies = fixture.run(&[
        execute(&[&format!("BEGIN; {steps}; COMMIT")]),
        execute(&[&format!("SAVEPOINT outermost; {steps}; RELEASE outermost")]),
        transaction(&[steps]),
        execute(&["INSERT INTO parent VALUES (1)"]),
    ]);
    let error = "FOREIGN KEY constraint failed";
    assert_eq!(results(&replies[0]), [failed(error)]);
    assert_eq!(results(&replies[1]), [failed(error)]);
    let code = ErrorCode::Sqlite(SQLITE_CONSTRAINT_FOREIGNKEY);
    assert_eq!(replies[2], Reply::failed(StepError::new(code, error)));
    assert_eq!(results(&replies[3]), [written(1, 1)]);
    assert_eq!(fixture.committed("SELECT count(*) FROM child"), [0]);
}

#[test]
fn deferred_foreign_key_fails_only_violating_request() {
    let mut fixture = Fixture::with_foreign_keys(
        "CREATE TABLE parent (id INTEGER PRIMARY KEY);
         CREATE TABLE child (id INTEGER PRIMARY KEY,
             parent INTEGER REFERENCES parent DEFERRABLE INITIALLY DEFERRED);",
    );
    let error = "FOREIGN KEY constraint failed";
    let replies = fixture.run(&[
        execute(&[
            "INSERT INTO child VALUES (1, 1)",
            "INSERT INTO parent VALUES (9)",
        ]),
        // A parent row from the next request must not satisfy the constraint retroactively.
        execute(&["INSERT INTO parent VALUES (1)"]),
        transaction(&[
            "INSERT INTO child VALUES (2, 2)",
            "INSERT INTO parent VALUES (2)",
        ]),
        transaction(&[
            "INSERT INTO child VALUES (3, 3)",
            "INSERT INTO child VALUES (4, 3)",
        ]),
        execute(&["BEGIN; INSERT INTO child VALUES (5, 5); INSERT INTO parent VALUES (5); COMMIT"]),
        execute(&["BEGIN; INSERT INTO child VALUES (6, 6); COMMIT"]),
        execute(&["INSERT INTO child VALUES (7, 7) RETURNING id"]),
        execute(&["INSERT INTO child VALUES (8, 1); INSERT INTO child VALUES (10, 77)"]),
    ]);
    assert_eq!(fixture.runs, 1);
    assert_eq!(results(&replies[0]), [failed(error), written(9, 1)]);
    assert_eq!(results(&replies[1]), [written(1, 1)]);
    assert_eq!(results(&replies[2]), [written(2, 1), written(2, 1)]);
    assert_eq!(
        replies[3],
        Reply::failed(StepError::new(
            ErrorCode::Sqlite(SQLITE_CONSTRAINT_FOREIGNKEY),
            error
        ))
    );
    assert_eq!(results(&replies[4]), [written(5, 1)]);
    assert_eq!(results(&replies[5]), [failed(error)]);
    assert_eq!(results(&replies[6]), [failed(error)]);
    assert_eq!(results(&replies[7]), [failed(error)]);
    assert_eq!(fixture.committed("SELECT id FROM child"), [2, 5, 8]);
    assert_eq!(fixture.committed("SELECT id FROM parent"), [1, 2, 5, 9]);
}

#[test]
fn foreign_keys_are_off_by_default() {
    let schema = "CREATE TABLE parent (id INTEGER PRIMARY KEY);
         CREATE TABLE child (parent INTEGER REFERENCES parent);";
    let insert = "INSERT INTO child VALUES (1)";
    assert_eq!(Fixture::plain(schema).one(insert), written(1, 1));
    let error = failed("FOREIGN KEY constraint failed");
    assert_eq!(Fixture::with_foreign_keys(schema).one(insert), error);
}

#[test]
fn or_fail_keeps_earlier_rows_outside_transaction() {
    for foreign_keys in [false, true] {
        let options = WriterOptions {
            foreign_keys: std::sync::Arc::new(foreign_keys.into()),
            ..relaxed_options()
        };
        let mut fixture =
            Fixture::new(&options, &format!("{FOO}; INSERT INTO foo VALUES (3, 'c')"));
        let sql = "INSERT OR FAIL INTO foo VALUES (1, 'a'), (2, 'b'), (3, 'again'), (4, 'd')";
        let error = failed("UNIQUE constraint failed: foo.id");
        assert_eq!(only(&fixture.run(&[transaction(&[sql])]).remove(0)), error);
        assert_eq!(fixture.committed("SELECT id FROM foo"), [3]);
        assert_eq!(fixture.one(sql), error);
        assert_eq!(fixture.committed("SELECT id FROM foo"), [1, 2, 3]);
    }
}

#[test]
fn statements_are_independent_without_transaction() {
    let mut fixture = Fixture::plain(&format!("{FOO}; INSERT INTO foo VALUES (1, 'a')"));
    let replies = fixture.run(&[execute(&[
        "INSERT INTO foo VALUES (1, 'x')",
        "INSERT INTO foo VALUES (50, 'y')",
    ])]);
    assert_eq!(
        results(&replies[0]),
        [failed("UNIQUE constraint failed: foo.id"), written(50, 1)]
    );
    assert_eq!(fixture.committed("SELECT id FROM foo"), [1, 50]);
}

#[test]
fn transaction_stops_at_first_failure() {
    let mut fixture = Fixture::plain(&format!("{FOO}; INSERT INTO foo VALUES (1, 'a')"));
    let bad = [
        (
            "INSERT INTO foo VALUES (1, 'x')",
            "UNIQUE constraint failed: foo.id",
        ),
        ("SELECT * FROM nope", "no such table: nope"),
        (
            "INSERT INTO foo VALUES (?, 'x')",
            "not enough args to execute query: want 1 got 0",
        ),
    ];
    for (bad, message) in bad {
        let good = "INSERT INTO foo VALUES (60, 'b')";
        let unified = RqliteProgram {
            kind: RequestKind::Unified,
            ..transaction(&[good, bad, good])
        };
        for request in [transaction(&[good, bad, good]), unified] {
            let replies = fixture.run(&[request]);
            assert_eq!(results(&replies[0]), [written(60, 1), failed(message)]);
            assert_eq!(fixture.committed("SELECT id FROM foo"), [1]);
        }
    }
}

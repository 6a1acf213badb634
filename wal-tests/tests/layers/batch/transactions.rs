//! Explicit client transactions, which may span the SQL texts of one request but never several
//! requests.

use wallaby_sql::{Quotes, Reply, RqliteProgram, StatementResult, Value};

use crate::batch::fixture::{
    FOO, Fixture, execute, failed, only, results, transaction, with_abort_triggers, written,
};

const SPANNING: &str = "explicit transactions cannot span requests: send BEGIN and COMMIT within \
     one request, or use the `transaction` parameter; for interactive transactions, use a libSQL \
     client (wallaby help transactions)";

const LEFT_OPEN: &str = "rolled back, because the request left its transaction open: explicit \
     transactions cannot span requests; send BEGIN and COMMIT within one request, or use the \
     `transaction` parameter; for interactive transactions, use a libSQL client \
     (wallaby help transactions)";

/// Runs the requests one per batch and then all in one batch, and expects the same results.
fn run(schema: &str, table: &[(&[&str], Vec<StatementResult>)]) -> Fixture {
    let requests: Vec<RqliteProgram> = table.iter().map(|(texts, _)| execute(texts)).collect();
    let mut alone = Fixture::plain(schema);
    for (request, (texts, expected)) in requests.iter().zip(table) {
        let reply = alone.run(std::slice::from_ref(request)).remove(0);
        assert_eq!(results(&reply), *expected, "{texts:?}");
    }
    let mut together = Fixture::plain(schema);
    let replies: Vec<Reply> = together.run(&requests);
    for (reply, (texts, expected)) in replies.iter().zip(table) {
        assert_eq!(results(reply), *expected, "in one batch: {texts:?}");
    }
    let ids = "SELECT id FROM foo ORDER BY id";
    assert_eq!(together.committed(ids), alone.committed(ids));
    alone
}

#[test]
fn rollback_discards_the_pending_terms_of_a_new_full_text_index() {
    let external = "fts5(name, content=foo, columnsize=0)";
    let rebuild = "INSERT INTO f(f) VALUES ('rebuild')";
    let cases = [
        ("f", external, rebuild),
        ("f", "fts4(name, content=foo)", rebuild),
        ("f", "fts5(name)", "INSERT INTO f VALUES ('a')"),
        ("temp.f", "fts5(name)", "INSERT INTO f VALUES ('a')"),
    ];
    for (name, module, write) in cases {
        let mut fixture = Fixture::plain(FOO);
        fixture.one("INSERT INTO foo VALUES (1, 'a')");
        let create = format!("CREATE VIRTUAL TABLE {name} USING {module}");
        let insert = "INSERT INTO foo DEFAULT VALUES";
        let replies = fixture.run(&[
            transaction(&[&create, write, "nonsense"]),
            execute(&["BEGIN", &create, write, "ROLLBACK", insert]),
            execute(&[
                "SAVEPOINT s",
                &create,
                write,
                "ROLLBACK TO s",
                insert,
                "RELEASE s",
            ]),
        ]);
        let syntax_error = failed("near \"nonsense\": syntax error");
        assert_eq!(results(&replies[0]).pop(), Some(syntax_error), "{create}");
        assert_eq!(
            fixture.committed("SELECT id FROM foo"),
            [1, 2, 3],
            "{create}"
        );
    }
}

const NOT_RUN: &str = "not run, because an earlier error has rolled back its transaction; run the \
    whole transaction again";

#[test]
fn transaction_within_one_text() {
    let spanning = || vec![failed(SPANNING)];
    let left_open = || vec![failed(LEFT_OPEN)];
    let mut fixture = run(
        FOO,
        &[
            (
                &["BEGIN; INSERT INTO foo VALUES (1, 'a'); COMMIT"],
                vec![written(1, 1)],
            ),
            (
                &["/* c */ begin immediate; INSERT INTO foo VALUES (2, 'b'); end transaction;"],
                vec![written(2, 1)],
            ),
            (
                &["BEGIN; INSERT INTO foo VALUES(3,'c'); INSERT INTO foo VALUES(1,'d'); COMMIT"],
                vec![failed("UNIQUE constraint failed: foo.id")],
            ),
            (&["BEGIN; INSERT INTO foo VALUES (4, 'e')"], left_open()),
            (&["BEGIN"], left_open()),
            (
                &["SAVEPOINT s; INSERT INTO foo VALUES (4, 'e')"],
                left_open(),
            ),
            (&["COMMIT"], spanning()),
            (&["ROLLBACK"], spanning()),
            (&["END"], spanning()),
            (&["EXPLAIN COMMIT"], spanning()),
            (&["INSERT INTO foo VALUES (5, 'f'); COMMIT"], spanning()),
            (
                &["BEGIN; INSERT INTO foo VALUES (6, 'g'); ROLLBACK"],
                vec![written(0, 0)],
            ),
            (
                &["BEGIN; BEGIN; COMMIT"],
                vec![failed("cannot start a transaction within a transaction")],
            ),
            (
                &["BEGIN nonsense; COMMIT"],
                vec![failed("near \"nonsense\": syntax error")],
            ),
            (
                &["ROLLBACK TO wallaby"],
                vec![failed("no such savepoint: wallaby")],
            ),
            (
                &["RELEASE wallaby"],
                vec![failed("no such savepoint: wallaby")],
            ),
        ],
    );
    assert_eq!(fixture.committed("SELECT id FROM foo"), [1, 2, 5]);
    for (text, message) in [
        (
            "BEGIN; COMMIT",
            "cannot start a transaction within a transaction",
        ),
        (
            "COMMIT",
            "the `transaction` parameter ends the transaction automatically: \
             remove COMMIT and ROLLBACK",
        ),
    ] {
        let insert = "INSERT INTO foo VALUES (7, 'h')";
        let reply = fixture
            .run(&[transaction(&[insert, text, insert])])
            .remove(0);
        assert_eq!(results(&reply), [written(7, 1), failed(message)]);
    }
    assert_eq!(fixture.committed("SELECT id FROM foo"), [1, 2, 5]);
}

#[test]
fn transaction_spans_texts_of_one_request() {
    let fixture = run(
        FOO,
        &[
            (
                &["BEGIN", "INSERT INTO foo VALUES (1, 'a')", "COMMIT"],
                vec![written(0, 0), written(1, 1), written(0, 0)],
            ),
            (
                &[
                    "BEGIN",
                    "INSERT INTO foo VALUES (2, 'b')",
                    "INSERT INTO foo VALUES (1, 'c')",
                    "ROLLBACK TO s",
                    "COMMIT nonsense",
                    "INSERT INTO foo VALUES (3, 'c')",
                    "END TRANSACTION",
                    "INSERT INTO foo VALUES (4, 'd')",
                ],
                vec![
                    written(0, 0),
                    written(2, 1),
                    failed("UNIQUE constraint failed: foo.id"),
                    failed(NOT_RUN),
                    failed(NOT_RUN),
                    failed(NOT_RUN),
                    failed(NOT_RUN),
                    written(4, 1),
                ],
            ),
            (
                &[
                    "BEGIN",
                    "INSERT INTO foo VALUES (5, 'e')",
                    "ROLLBACK",
                    "INSERT INTO foo VALUES (6, 'f')",
                ],
                vec![written(0, 0), written(5, 1), written(0, 0), written(6, 1)],
            ),
            (
                // Writes before the transaction are kept.
                &[
                    "INSERT INTO foo VALUES (7, 'g')",
                    "BEGIN",
                    "INSERT INTO foo VALUES (8, 'h')",
                ],
                vec![written(7, 1), failed(LEFT_OPEN), failed(LEFT_OPEN)],
            ),
            (
                // The statements after a BEGIN rely on it, even if it has not run.
                &["nonsense; BEGIN", "DELETE FROM foo", "COMMIT"],
                vec![
                    failed("near \"nonsense\": syntax error"),
                    failed(NOT_RUN),
                    failed(NOT_RUN),
                ],
            ),
            (&["SELECT 1"], vec![written(0, 0)]),
        ],
    );
    assert_eq!(
        fixture.committed("SELECT id FROM foo ORDER BY id"),
        [1, 4, 6, 7]
    );
}

#[test]
fn text_can_commit_and_begin_again() {
    let fixture = run(
        FOO,
        &[
            (
                &[
                    "BEGIN",
                    "INSERT INTO foo VALUES (8, 'h'); COMMIT; BEGIN; INSERT INTO foo VALUES (9, 'j')",
                    "END",
                    "END",
                ],
                vec![
                    written(0, 0),
                    written(9, 1),
                    written(0, 0),
                    failed(SPANNING),
                ],
            ),
            (
                // A failing text rolls back a transaction that the same text began.
                &[
                    "BEGIN; INSERT INTO foo VALUES (10, 'k'); nonsense",
                    "COMMIT",
                ],
                vec![failed("near \"nonsense\": syntax error"), failed(NOT_RUN)],
            ),
        ],
    );
    assert_eq!(fixture.committed("SELECT id FROM foo"), [8, 9]);
}

#[test]
fn savepoints_nest_by_name() {
    let insert = |id: i64| format!("INSERT INTO foo VALUES ({id}, 'n{id}')");
    let [one, two, three, four, five] = [1, 2, 3, 4, 5].map(insert);
    let fixture = run(
        FOO,
        &[
            (
                &[
                    "SAVEPOINT \"a b\"",
                    &one,
                    "SAVEPOINT inner",
                    &two,
                    "ROLLBACK TO INNER",
                    &three,
                    "RELEASE inner",
                    "RELEASE [a b]",
                ],
                vec![
                    written(0, 0),
                    written(1, 1),
                    written(0, 0),
                    written(2, 1),
                    written(0, 0),
                    written(3, 1),
                    written(0, 0),
                    written(0, 0),
                ],
            ),
            (
                // A name refers to the innermost savepoint with that name. RELEASE also releases
                // nested savepoints.
                &[
                    "BEGIN; SAVEPOINT s; SAVEPOINT s;",
                    &two,
                    "ROLLBACK TO s; RELEASE s",
                    &four,
                    "SAVEPOINT t; SAVEPOINT u; RELEASE s; COMMIT",
                ],
                vec![
                    written(0, 0),
                    written(2, 1),
                    written(0, 0),
                    written(4, 1),
                    written(0, 0),
                ],
            ),
            (
                &[
                    "SAVEPOINT s",
                    &five,
                    "ROLLBACK TRANSACTION TO SAVEPOINT s",
                    "COMMIT",
                ],
                vec![written(0, 0), written(5, 1), written(0, 0), written(0, 0)],
            ),
            (
                &["BEGIN; RELEASE s; END", "SAVEPOINT x; RELEASE y"],
                vec![
                    failed("no such savepoint: s"),
                    failed("no such savepoint: y"),
                ],
            ),
        ],
    );
    assert_eq!(
        fixture.committed("SELECT id FROM foo ORDER BY id"),
        [1, 3, 4]
    );
}

#[test]
fn savepoints_nest_in_transactional_request() {
    let insert = |id: i64| format!("INSERT INTO foo VALUES ({id}, 'n{id}')");
    let [one, two, three, four] = [1, 2, 3, 4].map(insert);
    let mut fixture = Fixture::plain(FOO);
    let texts = [
        "SAVEPOINT s",
        &one,
        "SAVEPOINT t",
        &two,
        "ROLLBACK TO t",
        &three,
    ];
    let reply = fixture.run(&[transaction(&texts)]).remove(0);
    assert_eq!(results(&reply).len(), 6);
    assert_eq!(fixture.committed("SELECT id FROM foo"), [1, 3]);
    let reply = fixture
        .run(&[transaction(&["SAVEPOINT s", &four, "nonsense"])])
        .remove(0);
    assert_eq!(
        results(&reply)[2],
        failed("near \"nonsense\": syntax error")
    );
    assert_eq!(fixture.committed("SELECT id FROM foo"), [1, 3]);
}

#[test]
fn abort_rolls_back_only_the_client_transaction() {
    let mut fixture = with_abort_triggers();
    let insert = |name: &str| format!("INSERT INTO foo(name) VALUES ('{name}')");
    let offender = "INSERT INTO trap VALUES (1)";
    let (b, c, d, e) = (insert("b"), insert("c"), insert("d"), insert("e"));
    let mixed = format!("{c}; BEGIN");
    let replies = fixture.run(&[
        execute(&[&insert("a")]),
        execute(&[&b, &mixed, &d, offender, &e, "COMMIT"]),
        execute(&[&insert("f")]),
    ]);
    let before = written(3, 1);
    assert_eq!(
        results(&replies[1]),
        [
            before,
            written(4, 1),
            written(5, 1),
            failed("sprung"),
            failed(NOT_RUN),
            failed(NOT_RUN),
        ]
    );
    assert_eq!(only(&replies[2]), written(5, 1));
    let names = "SELECT count(*) FROM foo WHERE name IN ('a', 'b', 'c', 'f')";
    assert_eq!(fixture.committed(names), [4]);
    assert_eq!(
        fixture.committed("SELECT count(*) FROM foo"),
        [5],
        "'d' must be rolled back and 'taken' kept"
    );
}

/// A dump in the format of the SQLite shell, with child rows before their parents.
const DUMP: [&str; 8] = [
    "PRAGMA foreign_keys=OFF;",
    "BEGIN TRANSACTION;",
    "CREATE TABLE child (id INTEGER PRIMARY KEY, parent REFERENCES parent(id));",
    "INSERT INTO child VALUES(1,7);",
    "INSERT INTO child VALUES(2,8);",
    "CREATE TABLE parent (id INTEGER PRIMARY KEY);",
    "INSERT INTO parent VALUES(7),(8);",
    "COMMIT;",
];

#[test]
fn dump_loads_with_foreign_keys_enforced() {
    let as_one = DUMP.concat();
    for request in [execute(&DUMP), execute(&[&as_one])] {
        for enforced in [true, false] {
            let mut fixture = if enforced {
                Fixture::with_foreign_keys("")
            } else {
                Fixture::plain("")
            };
            let orphan = || execute(&["INSERT INTO child VALUES (9, 99)"]);
            let mut replies = fixture.run(std::slice::from_ref(&request));
            replies.extend(fixture.run(&[orphan()]));
            for result in results(&replies[0]) {
                assert!(!matches!(result, StatementResult::Failed(_)), "{result:?}");
            }
            let violated = failed("FOREIGN KEY constraint failed");
            let expected = if enforced { violated } else { written(9, 1) };
            assert_eq!(only(&replies[1]), expected);
            let dumped = "SELECT count(*) FROM child JOIN parent ON child.parent = parent.id";
            assert_eq!(fixture.committed(dumped), [2]);
            let pragma = fixture.rows("PRAGMA foreign_keys").values;
            assert_eq!(pragma, [[Value::Integer(enforced.into())]]);
        }
    }
}

#[test]
fn foreign_keys_pragma_is_scoped_to_its_request() {
    let schema = "CREATE TABLE parent (id INTEGER PRIMARY KEY);
        CREATE TABLE child (id INTEGER PRIMARY KEY, parent REFERENCES parent(id));
        CREATE TABLE trap (x);
        CREATE TRIGGER spring BEFORE INSERT ON trap BEGIN SELECT RAISE(ROLLBACK, 'sprung'); END";
    let (off, on) = (
        "PRAGMA request_foreign_keys=OFF",
        "PRAGMA main.foreign_keys(yes)",
    );
    let [one, two, three] = [1, 2, 3].map(|id| format!("INSERT INTO child VALUES ({id}, 99)"));
    let violated = || failed("FOREIGN KEY constraint failed");
    let table: [(Vec<&str>, Vec<StatementResult>); 6] = [
        (
            vec![&one, off, &one, on, &two],
            vec![
                violated(),
                written(0, 0),
                written(1, 1),
                written(0, 0),
                violated(),
            ],
        ),
        (
            vec!["PRAGMA request_foreign_keys=OFF; nonsense", &one],
            vec![failed("near \"nonsense\": syntax error"), written(1, 1)],
        ),
        (
            vec!["BEGIN; PRAGMA foreign_keys=OFF", &one, "COMMIT"],
            vec![written(0, 0), written(1, 1), written(0, 0)],
        ),
        (
            vec![off, "INSERT INTO trap VALUES (1)", &one],
            vec![written(0, 0), failed("sprung"), written(1, 1)],
        ),
        (
            vec![off, "BEGIN", &one, "INSERT INTO trap VALUES (1)", &two],
            vec![
                written(0, 0),
                written(0, 0),
                written(1, 1),
                failed("sprung"),
                failed(NOT_RUN),
            ],
        ),
        (vec![off, "VACUUM"], vec![written(0, 0), written(0, 0)]),
    ];
    for (texts, expected) in table {
        let mut fixture = Fixture::with_foreign_keys(schema);
        let replies = fixture.run(&[execute(&texts), execute(&[&three])]);
        assert_eq!(results(&replies[0]), expected, "{texts:?}");
        assert_eq!(only(&replies[1]), violated(), "{texts:?}");
    }
    let mut fixture = Fixture::with_foreign_keys(schema);
    let reply = fixture
        .run(&[transaction(&["PRAGMA foreign_keys=OFF", &one])])
        .remove(0);
    assert_eq!(results(&reply), [written(0, 0), written(1, 1)]);
}

#[test]
fn counters_belong_to_their_request() {
    let order = "INSERT INTO foo VALUES (1)";
    let line = "INSERT INTO line VALUES (last_insert_rowid())";
    let no_rowid = || {
        failed(
            "last_insert_rowid() has no value, because this request has not inserted a row yet, \
             or its last insert has failed; send it in one request with the INSERT, or use the \
             last_insert_id of that response",
        )
    };
    let duplicate = || failed("UNIQUE constraint failed: foo.id");
    let fixture = run(
        "CREATE TABLE foo(id INTEGER PRIMARY KEY); CREATE TABLE line(foo);
         CREATE TABLE keyed(k PRIMARY KEY) WITHOUT ROWID; CREATE VIRTUAL TABLE f USING fts5(w)",
        &[
            (&[order, line], vec![written(1, 1), written(1, 1)]),
            (&[line], vec![no_rowid()]),
            (
                &["INSERT INTO foo VALUES (2)", order, line],
                vec![written(2, 1), duplicate(), no_rowid()],
            ),
            (
                &["INSERT INTO foo VALUES (5), (1)", line],
                vec![duplicate(), no_rowid()],
            ),
            (
                &["INSERT OR IGNORE INTO foo VALUES (1)", line],
                vec![written(0, 0), no_rowid()],
            ),
            (
                &["INSERT INTO keyed VALUES (1)", line],
                vec![written(0, 1), no_rowid()],
            ),
            (
                &["BEGIN; INSERT INTO foo VALUES (6); ROLLBACK", line],
                vec![written(0, 0), no_rowid()],
            ),
            (
                &[
                    "INSERT INTO f(rowid, w) VALUES (4, 'a')",
                    "UPDATE f SET w = 'b'",
                    "VACUUM",
                    line,
                ],
                vec![written(4, 1), written(0, 1), written(0, 0), written(2, 1)],
            ),
            (
                &["INSERT INTO foo VALUES (9); UPDATE f SET w = 'c'"],
                vec![written(9, 1)],
            ),
            (
                &["CREATE VIRTUAL TABLE g USING fts5(w)"],
                vec![written(0, 0)],
            ),
        ],
    );
    assert_eq!(fixture.committed("SELECT foo FROM line"), [1, 4]);
}

#[test]
fn cached_statement_does_not_turn_a_renamed_column_into_a_string() {
    let mut fixture = Fixture::plain(&format!("{FOO}; INSERT INTO foo VALUES (1, 'a')"));
    let delete = r#"DELETE FROM foo WHERE "name" <> 'a'"#;
    let count = r#"SELECT count("name") FROM foo"#;
    assert_eq!(fixture.one(delete), written(0, 0));
    assert_eq!(fixture.rows(count).columns, [r#"count("name")"#]);
    fixture.one("ALTER TABLE foo RENAME COLUMN name TO title");
    let lenient = RqliteProgram {
        quotes: Quotes::Lenient,
        ..execute(&[r#"SELECT "name" FROM foo"#])
    };
    assert_eq!(only(&fixture.run(&[lenient])[0]), written(0, 0));
    for sql in [delete, count, r#"SELECT "name" FROM foo"#] {
        let result = format!("{:?}", fixture.one(sql));
        assert!(result.contains("no such column"), "{sql}: {result}");
    }
    assert_eq!(fixture.committed("SELECT id FROM foo"), [1]);
}

#[test]
fn case_sensitive_like_reaches_no_index() {
    let write = execute(&[
        "PRAGMA case_sensitive_like=ON",
        "INSERT INTO t(a) VALUES ('abd')",
    ]);
    for (schema, is_rejected) in [
        (
            "CREATE TABLE t(a); CREATE INDEX i ON t(a) WHERE a LIKE 'A%'",
            true,
        ),
        ("CREATE TABLE t(a, b AS (a LIKE 'A%') STORED)", true),
        ("CREATE TABLE t(a CHECK (a LIKE 'a%'), likes)", false),
    ] {
        let mut fixture = Fixture::plain(schema);
        let result = results(&fixture.run(std::slice::from_ref(&write))[0]).remove(1);
        let has_failed = format!("{result:?}").contains("stores results of LIKE");
        assert_eq!(has_failed, is_rejected, "{schema}: {result:?}");
        assert_eq!(
            fixture.committed("SELECT count(*) FROM t"),
            [i64::from(!is_rejected)]
        );
    }
}

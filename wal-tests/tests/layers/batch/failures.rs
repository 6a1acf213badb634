//! A failed write leaves what plain SQLite would leave, wherever it runs. The generator
//! in `random` looks for further cases.

use std::sync::Arc;

use rusqlite::Connection;
use rusqlite::types::Value;
use wallaby_sql::{Limits, RqliteProgram, StatementResult, WriterOptions};

use super::fixture::{Fixture, execute, failed, relaxed_options, results, transaction, written};

const IS_DATE: &str = "GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]'";

/// The rows of every table, and the verdict of the integrity check.
fn content(connection: &Connection) -> Vec<Vec<Vec<Value>>> {
    let rows = |sql: &str| -> Vec<Vec<Value>> {
        let mut query = connection.prepare(sql).unwrap();
        let columns = query.column_count();
        let rows = query.query_map([], |row| (0..columns).map(|at| row.get(at)).collect());
        rows.unwrap().map(Result::unwrap).collect()
    };
    let queries = "SELECT 'SELECT * FROM ' || name FROM pragma_table_list \
        WHERE type IN ('table', 'virtual') AND name NOT GLOB 'sqlite_*' \
        UNION SELECT 'PRAGMA integrity_check'";
    let run = |row: Vec<Value>| match &row[0] {
        Value::Text(query) => rows(query),
        other => panic!("{other:?}"),
    };
    rows(queries).into_iter().map(run).collect()
}

/// Runs the requests as one batch, and compares its failures and its effect with plain SQLite's,
/// whose client rolls back after an error in a transaction.
#[track_caller]
fn assert_like_sqlite(options: &WriterOptions, schema: &str, batch: &[RqliteProgram]) {
    let mut fixture = Fixture::new(options, schema);
    let oracle = Connection::open_in_memory().unwrap();
    oracle.execute_batch(schema).unwrap();
    for (request, reply) in batch.iter().zip(fixture.run(batch)) {
        if request.transaction {
            oracle.execute_batch("BEGIN").unwrap();
        }
        let mut is_lost = false;
        for (text, result) in request.statements.iter().zip(results(&reply)) {
            let was_open = is_lost || !oracle.is_autocommit();
            let has_failed = is_lost || oracle.execute_batch(&text.sql).is_err();
            let is_failure = matches!(result, StatementResult::Failed(_));
            assert_eq!(is_failure, has_failed, "{}: {result:?}", text.sql);
            if has_failed && !oracle.is_autocommit() {
                oracle.execute_batch("ROLLBACK").unwrap();
            }
            let is_end = ["COMMIT", "ROLLBACK", "RELEASE s"].contains(&text.sql.as_str());
            is_lost = has_failed && was_open && !is_end;
        }
        if request.transaction && !oracle.is_autocommit() {
            oracle.execute_batch("COMMIT").unwrap();
        }
    }
    let committed = Connection::open(fixture.directory.path().join("db")).unwrap();
    assert_eq!(content(&committed), content(&oracle), "{batch:#?}");
}

/// Tries `write` alone, after another write, twice, and in each kind of transaction.
#[track_caller]
fn assert_like_sqlite_anywhere(options: &WriterOptions, schema: &str, write: &str) {
    let schema = format!("CREATE TABLE other(x); {schema}");
    let other = "INSERT INTO other VALUES (1)";
    for batch in [
        vec![execute(&[write])],
        vec![execute(&[other]), execute(&[write]), execute(&[other])],
        vec![execute(&[write, write, other, write])],
        vec![execute(&[&format!("{other}; {write}; {other}")])],
        vec![execute(&["BEGIN", other, write, other, "COMMIT"])],
        vec![execute(&["SAVEPOINT s", write, "RELEASE s"])],
        vec![execute(&[other]), transaction(&[other, write])],
    ] {
        assert_like_sqlite(options, &schema, &batch);
    }
}

#[test]
fn failed_write_is_undone_like_in_sqlite() {
    let schema = r#"CREATE TABLE post(id INTEGER PRIMARY KEY, tags);
        INSERT INTO post VALUES (1, '["a","b"]'), (2, '["c"]'), (3, '');
        CREATE TABLE tag(post, name); CREATE TABLE typed(n INT) STRICT;
        CREATE VIRTUAL TABLE words USING fts5(w);
        CREATE TRIGGER poison AFTER DELETE ON post WHEN old.id = 2 BEGIN SELECT 1 LIMIT 'x'; END"#;
    for write in [
        "INSERT INTO tag SELECT post.id, value FROM post, json_each(tags)",
        "INSERT INTO words SELECT value FROM post, json_each(tags)",
        "INSERT OR FAIL INTO typed VALUES (1), ('x')",
        "INSERT OR FAIL INTO post(id) VALUES (4), (1)",
        "UPDATE OR IGNORE post SET id = CASE id WHEN 3 THEN 'x' ELSE id + 10 END",
        "DELETE FROM post",
    ] {
        assert_like_sqlite_anywhere(&relaxed_options(), schema, write);
    }
}

#[test]
fn foreign_key_failure_that_sqlite_does_not_foresee_is_undone() {
    let options = WriterOptions {
        foreign_keys: Arc::new(true.into()),
        ..relaxed_options()
    };
    // SQLite assumes that a cascade leaves no violation.
    let schema = "PRAGMA foreign_keys=ON; CREATE TABLE parent(id INTEGER PRIMARY KEY);
        CREATE TABLE child(parent REFERENCES parent ON DELETE CASCADE);
        CREATE TRIGGER keep BEFORE DELETE ON child BEGIN SELECT RAISE(IGNORE); END;
        INSERT INTO parent VALUES (1), (2); INSERT INTO child VALUES (2)";
    assert_like_sqlite_anywhere(&options, schema, "DELETE FROM parent");
}

#[test]
fn count_changes_affects_only_its_own_request() {
    let mut fixture = Fixture::plain("CREATE TABLE t(x); INSERT INTO t VALUES (1)");
    let update = "UPDATE t SET x = 2";
    for _ in 0..2 {
        let counted = execute(&["PRAGMA count_changes=ON", update]);
        let replies = fixture.run(&[counted, execute(&[update])]);
        assert!(matches!(results(&replies[0])[1], StatementResult::Rows(_)));
        assert_eq!(results(&replies[1]), [written(0, 1)]);
    }
}

#[test]
fn write_may_use_a_long_pattern() {
    for user in [
        format!("CREATE INDEX dated ON t(day) WHERE day {IS_DATE}"),
        format!("ALTER TABLE t ADD CHECK (id = 1 OR day {IS_DATE})"),
        format!("CREATE TRIGGER dated AFTER UPDATE ON t BEGIN SELECT new.day {IS_DATE}; END"),
    ] {
        let schema = format!(
            "CREATE TABLE t(id INTEGER PRIMARY KEY, n, day); {user}; CREATE INDEX named ON t(n);
             INSERT INTO t VALUES (1, 0, '2026-01-02'), (2, 0, '2026-01-03')"
        );
        for write in [
            "DELETE FROM t WHERE id = 1",
            "ALTER TABLE t ADD COLUMN positive DEFAULT 1 CHECK (positive > 0)",
            "INSERT INTO other SELECT * FROM pragma_integrity_check",
            "UPDATE OR FAIL t SET n = n + 1, day = day",
            "INSERT OR IGNORE INTO t(n, day) VALUES (1, '2026-01-04')",
            "UPDATE other SET x = 2; UPDATE t SET n = changes(), day = day WHERE id = 2",
        ] {
            assert_like_sqlite_anywhere(&relaxed_options(), &schema, write);
        }
    }
}

#[test]
fn write_without_functions_may_copy_long_values() {
    let mut options = relaxed_options();
    options.limits = Limits {
        value_bytes_max: 1000,
        ..options.limits
    };
    for pattern in ["", "CREATE VIEW unused AS SELECT 'a' LIKE 'b'"] {
        let schema = format!(
            "CREATE TABLE t(n, v); INSERT INTO t VALUES (0, 'short'), (0, zeroblob(2000)); {pattern}"
        );
        assert_like_sqlite_anywhere(&options, &schema, "UPDATE t SET n = n + 1");
    }
}

#[test]
fn schema_that_was_not_committed_is_forgotten() {
    for undone in [
        &["ALTER TABLE users DROP COLUMN name"][..],
        &["BEGIN", "ALTER TABLE users DROP COLUMN name", "COMMIT"],
        // This view fails as it is parsed, and SQLite then forgets that the schema has changed.
        &[
            "BEGIN",
            "ALTER TABLE users DROP COLUMN email",
            "CREATE VIEW IF NOT EXISTS IF AS SELECT 1",
            "ROLLBACK",
        ],
    ] {
        let mut fixture = Fixture::plain(
            "CREATE TABLE users(id INTEGER PRIMARY KEY, name, email, age);
             CREATE VIEW names AS SELECT name FROM users; INSERT INTO users VALUES (1, 10, 20, 30)",
        );
        fixture.run(&[execute(undone)]);
        // This gives the database the schema cookie that the ALTER would have given it.
        let other = Connection::open(fixture.directory.path().join("db")).unwrap();
        other.execute_batch("CREATE TABLE other(x)").unwrap();
        fixture.one("UPDATE users SET age = 31 WHERE id = 1");
        let columns = "SELECT email FROM users UNION ALL SELECT age FROM users";
        assert_eq!(fixture.committed(columns), [20, 31]);
    }
}

#[test]
fn rollback_discards_a_schema_that_was_reloaded_meanwhile() {
    let schema =
        format!("CREATE TABLE t(day CHECK (day {IS_DATE})); CREATE TABLE kept AS SELECT 1");
    let insert = "INSERT INTO t VALUES ('2026-01-02')";
    for reload in ["PRAGMA integrity_check(t)", insert] {
        let trigger = "CREATE TEMP TRIGGER tr AFTER INSERT ON t BEGIN DELETE FROM kept; END";
        let request = execute(&["BEGIN", trigger, reload, reload, "ROLLBACK", insert]);
        assert_like_sqlite(&relaxed_options(), &schema, &[request]);
    }
}

#[test]
fn schema_with_like_is_reloaded_under_case_sensitive_like() {
    let schema = format!(
        "CREATE TABLE t(day CHECK (day {IS_DATE}), b AS (day LIKE '2%')); CREATE TABLE u(x)"
    );
    for reload in [
        "PRAGMA integrity_check",
        "INSERT INTO t VALUES ('2026-01-02')",
        "INSERT INTO u SELECT value FROM json_each('[')",
    ] {
        let observe = "INSERT INTO u VALUES ('a' LIKE 'A')";
        let request = execute(&["PRAGMA case_sensitive_like=ON", reload, observe]);
        let batch = [execute(&["CREATE TABLE other(x)"]), request];
        assert_like_sqlite(&relaxed_options(), &schema, &batch);
    }
}

#[test]
fn work_without_effect_changes_no_plan_or_result_of_others() {
    let schema = "CREATE TABLE t(a, b); CREATE INDEX a ON t(a); CREATE INDEX b ON t(b);
        INSERT INTO t VALUES (1, 1); CREATE TABLE small AS VALUES (1); ANALYZE;
        DELETE FROM sqlite_stat1 WHERE tbl = 't';
        INSERT INTO sqlite_stat1 VALUES ('t', 'a', '1000 1'), ('t', 'b', '1000 500');
        ANALYZE sqlite_schema; CREATE VIRTUAL TABLE f USING fts5(a, b);
        INSERT INTO f VALUES ('x', 'y'), ('y', 'x x')";
    let ranked = "SELECT rowid FROM f('x') ORDER BY rank";
    let observe = RqliteProgram {
        kind: wallaby_sql::RequestKind::Unified,
        ..execute(&[
            "EXPLAIN QUERY PLAN SELECT * FROM t WHERE a = 1 AND b = 1",
            "EXPLAIN QUERY PLAN SELECT * FROM small",
            ranked,
        ])
    };
    let set_rank = "INSERT INTO f(f, rank) VALUES ('rank', 'bm25(10.0, 1.0)')";
    let set_page_size = "INSERT INTO f(f, rank) VALUES ('pgsz', 2000)";
    for texts in [
        &["BEGIN", "ANALYZE", "ROLLBACK"][..],
        &["EXPLAIN CREATE INDEX i ON small(column1)"],
        &["BEGIN", set_rank, ranked, "ROLLBACK"],
    ] {
        let mut fixture = Fixture::plain(schema);
        fixture.one(set_page_size);
        let replies = fixture.run(&[observe.clone(), execute(texts), observe.clone()]);
        assert_eq!(results(&replies[2]), results(&replies[0]), "{texts:?}");
    }
}

#[test]
fn vacuum_divides_neither_a_transaction_nor_the_pragmas_of_a_request() {
    let schema = "CREATE TABLE t(x CHECK (x < 5) UNIQUE); INSERT INTO t VALUES (1)";
    for texts in [
        &["BEGIN", "VACUUM", "DELETE FROM t", "ROLLBACK"][..],
        &["SAVEPOINT s", "DELETE FROM t", "VACUUM", "RELEASE s"],
        &["VACUUM; BEGIN", "DELETE FROM t", "ROLLBACK; VACUUM"],
        &["BEGIN", "UPDATE t SET x = 2", "COMMIT; VACUUM; VACUUM"],
        &["BEGIN", "INSERT OR ROLLBACK INTO t VALUES (1)", "VACUUM"],
        &["UPDATE t SET x = x + 1; VACUUM; UPDATE t SET x = x + 1; \
           INSERT OR ROLLBACK INTO t VALUES (3)"],
        &[
            "PRAGMA ignore_check_constraints=ON",
            "VACUUM",
            "INSERT INTO t VALUES (9)",
            "PRAGMA ignore_check_constraints=OFF",
        ],
    ] {
        assert_like_sqlite(&relaxed_options(), schema, &[execute(texts)]);
    }
}

#[test]
fn statements_after_a_vacuum_get_their_own_parameters() {
    let mut fixture = Fixture::plain("CREATE TABLE t(x)");
    let mut request = execute(&[
        "INSERT INTO t VALUES (:a), (?); VACUUM; INSERT INTO t VALUES (?), (:a); nonsense",
    ]);
    let parameter = |(name, number): (Option<&str>, i64)| wallaby_sql::Parameter {
        name: name.map(str::to_owned),
        value: wallaby_sql::Value::Integer(number),
    };
    request.statements[0].parameters = [(Some("a"), 1), (None, 2), (None, 3)].map(parameter).into();
    let replies = fixture.run(&[request]);
    assert_eq!(
        results(&replies[0]),
        [failed("near \"nonsense\": syntax error")]
    );
    assert_eq!(fixture.committed("SELECT x FROM t"), [1, 2, 3, 1]);
}

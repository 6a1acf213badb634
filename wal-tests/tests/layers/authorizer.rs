//! The SQL authorizer: which statements and pragmas clients may and may not run.

use std::sync::Arc;

use rusqlite::Connection;
use wal_tests::replies::{failed, without_code};
use wal_tests::scratch;
use wallaby_sql::{
    ErrorCode, Program, Reply, RequestKind, Statement, StatementResult, StepError, Writer,
    WriterOptions,
};

fn request(kind: RequestKind, sql: &str) -> Program {
    Program::new(
        kind,
        [Statement {
            sql: sql.to_owned(),
            parameters: Vec::new(),
        }],
    )
}

/// Runs the texts in order, each in its own batch.
fn run(options: &WriterOptions, kind: RequestKind, texts: &[&str]) -> Vec<Reply> {
    let directory = scratch::in_memory();
    let connection = Connection::open(directory.path().join("db")).unwrap();
    connection
        .execute_batch("PRAGMA journal_mode=WAL; CREATE TABLE t (id INTEGER PRIMARY KEY, x)")
        .unwrap();
    let mut writer = Writer::new(&connection, options).unwrap();
    let mut replies = Vec::new();
    for sql in texts {
        let end = writer.run(&connection, &[request(kind, sql)]);
        replies.extend(end.replies);
    }
    let mode: String = connection
        .query_row("PRAGMA journal_mode", [], |row| row.get(0))
        .unwrap();
    assert_eq!(mode, "wal", "the journal mode must not change");
    let synchronous: i64 = connection
        .query_row("PRAGMA synchronous", [], |row| row.get(0))
        .unwrap();
    assert_eq!(synchronous, 2, "`synchronous` must not change");
    replies
}

fn only(reply: &Reply) -> StatementResult {
    assert_eq!(reply.error, None);
    assert_eq!(reply.outcomes.len(), 1);
    without_code(&reply.outcomes[0].result)
}

#[test]
fn disallowed_pragmas_reject_whole_request() {
    let texts = [
        "PRAGMA JOURNAL_MODE=DELETE",
        "  PRAGMA synchronous = NORMAL",
        "PRAGMA synchronous(1)",
        "PRAGMA wal_autocheckpoint = 1000",
        "PRAGMA wal_checkpoint",
        "PRAGMA wal_checkpoint(TRUNCATE)",
        "PRAGMA main.wal_checkpoint",
        "PRAGMA query_only=1",
        "/* x */ PRAGMA journal_mode=DELETE",
        "-- x\npragma main . journal_mode('off')",
        "PRAGMA \"journal_mode\" = memory",
        "PRAGMA [main].[synchronous] = off",
        "INSERT INTO t VALUES (1, 1); PRAGMA synchronous=OFF",
        ";;PRAGMA synchronous=OFF",
        "\u{feff}PRAGMA synchronous=OFF",
        "EXPLAIN PRAGMA synchronous=OFF",
        "EXPLAIN QUERY PLAN PRAGMA wal_checkpoint",
        "PRAGMA/**/journal_mode/**/=/**/off",
    ];
    let rejected = Reply::failed(StepError::new(ErrorCode::DENIED, "disallowed pragma"));
    for kind in [
        RequestKind::Execute,
        RequestKind::Query,
        RequestKind::Unified,
    ] {
        let replies = run(&WriterOptions::default(), kind, &texts);
        for (sql, reply) in texts.iter().zip(&replies) {
            assert_eq!(*reply, rejected, "{kind:?} {sql}");
        }
    }
}

#[test]
fn request_with_disallowed_pragma_does_not_run() {
    let texts = [
        "INSERT INTO t VALUES (1, 1); PRAGMA synchronous=OFF",
        "SELECT count(*) FROM t",
    ];
    let replies = run(&WriterOptions::default(), RequestKind::Unified, &texts);
    let StatementResult::Rows(rows) = only(&replies[1]) else {
        panic!("rows expected");
    };
    assert_eq!(rows.values, [[wallaby_sql::Value::Integer(0)]]);
}

#[test]
fn access_outside_the_database_is_rejected() {
    let directory = scratch::in_memory();
    let outside = directory.path().join("outside.db");
    let outside = outside.to_str().unwrap();
    let attach = format!("ATTACH '{outside}' AS other");
    let vacuum = format!("VACUUM INTO '{outside}'");
    let nested = format!("VACUUM main INTO (SELECT '{outside}')");
    let detail_attach = "a request uses one database; ATTACH and DETACH are not supported";
    let detail_vacuum = "VACUUM INTO would write a file on the server";
    let table = [
        (attach.as_str(), detail_attach),
        ("ATTACH ':memory:' AS other", detail_attach),
        ("ATTACH '' AS other", detail_attach),
        ("ATTACH 'file:x?mode=memory' AS other", detail_attach),
        ("EXPLAIN ATTACH '' AS other", detail_attach),
        ("DETACH main", detail_attach),
        (vacuum.as_str(), detail_vacuum),
        (nested.as_str(), detail_vacuum),
        ("VACUUM INTO ':memory:'", detail_vacuum),
    ];
    let texts: Vec<&str> = table.iter().map(|(sql, _)| *sql).collect();
    for kind in [RequestKind::Execute, RequestKind::Unified] {
        let replies = run(&WriterOptions::default(), kind, &texts);
        for ((sql, detail), reply) in table.iter().zip(&replies) {
            let expected = failed(&format!("not authorized: {detail}"));
            assert_eq!(only(reply), expected, "{sql}");
        }
    }
    let files: Vec<_> = std::fs::read_dir(directory.path()).unwrap().collect();
    assert!(files.is_empty(), "unexpected files: {files:?}");
}

#[test]
fn temporary_objects_end_with_their_request() {
    let creations = [
        "CREATE TEMP TABLE s (x)",
        "CREATE TEMPORARY TABLE s AS SELECT 1",
        "CREATE TABLE temp.s (x)",
        "CREATE TEMP VIEW s AS SELECT 1",
        "CREATE VIEW temp.s AS SELECT 1",
        "CREATE TEMP TRIGGER s AFTER INSERT ON t BEGIN DELETE FROM t; END",
        "CREATE VIRTUAL TABLE temp.s USING fts5(x)",
    ];
    let connection = Connection::open_in_memory().unwrap();
    connection.execute_batch("CREATE TABLE t (x)").unwrap();
    let mut writer = Writer::new(&connection, &WriterOptions::default()).unwrap();
    let count = request(
        RequestKind::Query,
        "SELECT count(*) FROM sqlite_temp_schema",
    );
    for kind in [
        RequestKind::Execute,
        RequestKind::Query,
        RequestKind::Unified,
    ] {
        for sql in creations {
            // The writer may run both requests as one batch, or leave the second for the next.
            let batch = [request(kind, sql), count.clone()];
            let mut replies = writer.run(&connection, &batch).replies;
            if replies.len() == 1 {
                replies.extend(writer.run(&connection, &batch[1..]).replies);
            }
            let has_failed = matches!(only(&replies[0]), StatementResult::Failed(_));
            let must_fail = kind == RequestKind::Query || sql.contains("TRIGGER");
            assert_eq!(has_failed, must_fail, "{kind:?} {sql}");
            let StatementResult::Rows(rows) = only(&replies[1]) else {
                panic!("rows expected");
            };
            assert_eq!(
                rows.values,
                [[wallaby_sql::Value::Integer(0)]],
                "{kind:?} {sql}"
            );
        }
    }
}

/// Pragmas that affect files outside the database or other clients, each with a fragment of its
/// error.
const REJECTED_PRAGMAS: [(&str, &str); 6] = [
    ("PRAGMA writable_schema=ON", "unreadable"),
    ("PRAGMA max_page_count=1", "all clients"),
    ("PRAGMA hard_heap_limit=1", "all clients"),
    ("PRAGMA soft_heap_limit=1", "all clients"),
    ("PRAGMA temp_store_directory='/tmp'", "outside the database"),
    (
        "PRAGMA main.data_store_directory='/tmp'",
        "outside the database",
    ),
];

#[test]
fn harmful_pragmas_are_rejected() {
    let texts = REJECTED_PRAGMAS.map(|(sql, _)| sql);
    for kind in [
        RequestKind::Execute,
        RequestKind::Query,
        RequestKind::Unified,
    ] {
        let replies = run(&WriterOptions::default(), kind, &texts);
        for ((sql, why), reply) in REJECTED_PRAGMAS.iter().zip(&replies) {
            let StatementResult::Failed(StepError { message: text, .. }) = only(reply) else {
                panic!("{sql} is accepted");
            };
            assert!(text.starts_with("not authorized: PRAGMA "), "{text}");
            assert!(text.contains(why), "{text}");
        }
    }
}

/// Returns every pragma that this SQLite build supports, with its current value.
fn settings(connection: &Connection) -> Vec<(String, Option<String>)> {
    let names = "SELECT DISTINCT name FROM pragma_pragma_list ORDER BY name";
    let mut names = connection.prepare(names).unwrap();
    let names = names.query_map([], |row| row.get(0)).unwrap();
    let mut settings = Vec::new();
    for name in names.map(|name| name.unwrap()) {
        let name: String = name;
        let mut value = None;
        // These pragmas have side effects or return a different value each time.
        if ![
            "wal_checkpoint",
            "optimize",
            "incremental_vacuum",
            "data_version",
        ]
        .contains(&name.as_str())
        {
            let asked = connection.query_row(&format!("PRAGMA {name}"), [], |row| {
                Ok(format!("{:?}", row.get_ref(0)?))
            });
            value = asked.ok();
        }
        settings.push((name, value));
    }
    settings
}

#[test]
fn pragmas_do_not_leak_into_next_request() {
    let directory = scratch::in_memory();
    let connection = Connection::open(directory.path().join("db")).unwrap();
    connection
        .execute_batch("PRAGMA journal_mode=WAL; CREATE TABLE t(x)")
        .unwrap();
    let options = WriterOptions::default();
    let mut writer = Writer::new(&connection, &options).unwrap();
    // The first request applies the settings of the database.
    drop(writer.run(&connection, &[request(RequestKind::Execute, "SELECT 1")]));
    let before = settings(&connection);
    assert!(before.len() > 60, "{before:?}");
    for value in ["1", "0", "on", "off", "17", "'x'"] {
        for (name, _) in &before {
            // These values are stored in the database or apply to the whole cluster.
            let persistent = [
                "application_id",
                "user_version",
                "auto_vacuum",
                "foreign_keys",
                "secure_delete",
            ];
            if persistent.contains(&name.as_str()) {
                continue;
            }
            let sql = format!("PRAGMA {name}={value}; SELECT 1");
            let end = writer.run(&connection, &[request(RequestKind::Execute, &sql)]);
            let reply = &end.replies[0];
            let is_rejected = matches!(reply.outcomes.first(), Some(outcome)
                if matches!(outcome.result, StatementResult::Failed(_)));
            let is_known = REJECTED_PRAGMAS
                .iter()
                .any(|(sql, _)| sql.contains(name.as_str()))
                // These take a table name, and no table has the given name.
                || name.ends_with("_check")
                || ["encoding", "lock_proxy_file", "schema_version"].contains(&name.as_str());
            assert!(!is_rejected || is_known, "{sql}: {reply:?}");
            assert_eq!(settings(&connection), before, "{sql}");
        }
    }
}

#[test]
fn connection_pragma_lasts_until_end_of_request() {
    let directory = scratch::in_memory();
    let connection = Connection::open(directory.path().join("db")).unwrap();
    let schema = "PRAGMA journal_mode=WAL; CREATE TABLE t(x CHECK (x > 0)); \
                  CREATE TABLE parent(id INTEGER PRIMARY KEY); \
                  CREATE TABLE child(id REFERENCES parent)";
    connection.execute_batch(schema).unwrap();
    let options = WriterOptions {
        foreign_keys: Arc::new(true.into()),
        ..WriterOptions::default()
    };
    let mut writer = Writer::new(&connection, &options).unwrap();
    let mut failures = |texts: &[&str]| {
        let statement = |sql: &&str| Statement {
            sql: (*sql).to_owned(),
            parameters: Vec::new(),
        };
        let all = Program::new(RequestKind::Execute, texts.iter().map(statement));
        let end = writer.run(&connection, &[all]);
        let outcomes = end.replies.into_iter().flat_map(|reply| reply.outcomes);
        let failed = outcomes.map(|outcome| matches!(outcome.result, StatementResult::Failed(_)));
        failed.collect::<Vec<_>>()
    };
    let broken = "INSERT INTO t VALUES (-1)";
    let ignore = "PRAGMA ignore_check_constraints=ON";
    assert_eq!(failures(&[broken, ignore, broken]), [true, false, false]);
    assert_eq!(failures(&[broken]), [true]);
    // Prisma and Drizzle migrations use this pattern.
    let defer = "PRAGMA defer_foreign_keys=ON";
    let (child, parent) = (
        "INSERT INTO child VALUES (1)",
        "INSERT INTO parent VALUES (1)",
    );
    let deferred = ["BEGIN", defer, child, parent, "COMMIT"];
    assert_eq!(failures(&deferred), [false; 5]);
    let orphan = "INSERT INTO child VALUES (2)";
    assert_eq!(failures(&["BEGIN", orphan, "COMMIT"]), [false, true, true]);
    let failed = failures(&["BEGIN", defer, orphan, "COMMIT"]);
    assert_eq!(failed, [false, false, false, true]);
}

#[test]
fn tuning_pragmas_are_accepted_and_ignored() {
    for kind in [
        RequestKind::Execute,
        RequestKind::Query,
        RequestKind::Unified,
    ] {
        let texts = [
            "PRAGMA cache_size=17",
            "PRAGMA busy_timeout(17)",
            "PRAGMA temp_store = 1",
            "PRAGMA MMAP_SIZE=17000",
            "PRAGMA cache_spill=0",
        ];
        let replies = run(&WriterOptions::default(), kind, &texts);
        let written = StatementResult::Written {
            last_insert_id: 0,
            rows_affected: 0,
        };
        for (sql, reply) in texts.iter().zip(&replies) {
            assert_eq!(only(reply), written, "{kind:?} {sql}");
        }
    }
    let texts = [
        "PRAGMA cache_size",
        "PRAGMA cache_size=17",
        "PRAGMA cache_size",
    ];
    let replies = run(&WriterOptions::default(), RequestKind::Unified, &texts);
    assert_eq!(
        only(&replies[0]),
        only(&replies[2]),
        "the pragma must be ignored"
    );
}

#[test]
fn extensions_cannot_be_loaded() {
    for kind in [RequestKind::Execute, RequestKind::Unified] {
        let direct = "SELECT load_extension('x')";
        let in_view = "CREATE VIEW v AS SELECT load_extension('x'); SELECT * FROM v";
        let replies = run(&WriterOptions::default(), kind, &[direct, in_view]);
        assert_eq!(only(&replies[0]), failed("not authorized"));
        assert!(matches!(only(&replies[1]), StatementResult::Failed(_)));
    }
}

/// Statements that must be allowed. Later ones depend on earlier ones.
const ALLOWED: [&str; 57] = [
    "PRAGMA journal_mode",
    "PRAGMA synchronous",
    "PRAGMA query_only",
    "PRAGMA foreign_keys",
    "PRAGMA foreign_keys=OFF",
    "PRAGMA user_version",
    "PRAGMA user_version=7",
    "PRAGMA application_id=8",
    "PRAGMA main.table_info(t)",
    "SELECT * FROM pragma_table_info('t')",
    "SELECT * FROM pragma_user_version",
    "SELECT * FROM pragma_journal_mode",
    "PRAGMA table_list",
    "PRAGMA integrity_check",
    "PRAGMA integrity_check(1)",
    "PRAGMA quick_check",
    "PRAGMA foreign_key_check",
    "PRAGMA foreign_key_list(t)",
    "PRAGMA compile_options",
    "PRAGMA database_list",
    "PRAGMA schema_version",
    "PRAGMA page_count",
    "PRAGMA incremental_vacuum(1)",
    "PRAGMA optimize",
    "EXPLAIN QUERY PLAN DELETE FROM t",
    "VACUUM",
    "VACUUM main",
    "ANALYZE",
    "REINDEX",
    "CREATE INDEX i ON t(x)",
    "ALTER TABLE t RENAME COLUMN x TO y",
    "ALTER TABLE t RENAME TO u",
    "ALTER TABLE u ADD COLUMN z",
    "ALTER TABLE u DROP COLUMN z",
    "CREATE VIEW v AS SELECT * FROM u",
    "CREATE TRIGGER g AFTER INSERT ON u BEGIN UPDATE u SET y = 1; END",
    "INSERT INTO u VALUES (1, 2)",
    "CREATE VIRTUAL TABLE f USING fts5(a)",
    "INSERT INTO f VALUES ('some words')",
    "SELECT * FROM f WHERE f MATCH 'words'",
    "INSERT INTO f(f) VALUES ('optimize')",
    "CREATE VIRTUAL TABLE g3 USING fts3(a)",
    "INSERT INTO g3 VALUES ('some words')",
    "SELECT * FROM g3 WHERE g3 MATCH 'words'",
    "CREATE VIRTUAL TABLE r USING rtree(id, x0, x1)",
    "INSERT INTO r VALUES (1, 2, 3)",
    "SELECT * FROM r WHERE x0 > 1",
    "ALTER TABLE f RENAME TO f2",
    "SELECT * FROM dbstat",
    "SELECT * FROM sqlite_temp_schema",
    "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 9) SELECT * FROM c",
    "DROP TABLE f2",
    "DROP TABLE g3",
    "DROP TABLE r",
    "DROP VIEW v",
    "DROP TRIGGER g",
    "DROP TABLE u",
];

#[test]
fn ordinary_statements_and_read_pragmas_are_allowed() {
    for kind in [RequestKind::Execute, RequestKind::Unified] {
        let replies = run(&WriterOptions::default(), kind, &ALLOWED);
        for (sql, reply) in ALLOWED.iter().zip(&replies) {
            assert!(
                !matches!(only(reply), StatementResult::Failed(_)),
                "{sql}: {reply:?}"
            );
        }
    }
}

#[test]
fn recompiled_statement_is_authorized_again() {
    // The pragma is allowed in a write request. The cached statement must not then pass as a query.
    let directory = scratch::in_memory();
    let connection = Connection::open(directory.path().join("db")).unwrap();
    connection.execute_batch("PRAGMA journal_mode=WAL").unwrap();
    let mut writer = Writer::new(&connection, &WriterOptions::default()).unwrap();
    let sql = "PRAGMA user_version=7";
    let mut one = |kind| {
        let end = writer.run(&connection, &[request(kind, sql)]);
        only(&end.replies[0])
    };
    let written = StatementResult::Written {
        last_insert_id: 0,
        rows_affected: 0,
    };
    assert_eq!(one(RequestKind::Execute), written);
    let rejected = failed("attempt to change database via query operation");
    assert_eq!(one(RequestKind::Query), rejected);
    assert_eq!(one(RequestKind::Execute), written);
}

#[test]
fn database_list_hides_file_path() {
    use wallaby_sql::Value;

    let texts = [
        "PRAGMA database_list",
        "PRAGMA main.\"DATABASE_LIST\"",
        "SELECT * FROM pragma_database_list",
        "SELECT seq, name, hex(file) FROM PRAGMA_DATABASE_LIST WHERE file IS NULL",
        "EXPLAIN PRAGMA database_list",
        "EXPLAIN SELECT * FROM pragma_database_list",
    ];
    for kind in [RequestKind::Query, RequestKind::Unified] {
        let replies = run(&WriterOptions::default(), kind, &texts);
        for (number, reply) in replies.iter().enumerate() {
            let sql = texts[number];
            let StatementResult::Rows(rows) = only(reply) else {
                panic!("{sql}: {reply:?}");
            };
            // The database is under the temporary directory, whose path must not appear.
            let shown = format!("{rows:?}");
            let directory = std::env::temp_dir();
            let bytes = format!("{:?}", directory.to_str().unwrap().as_bytes());
            let bytes = bytes.trim_matches(['[', ']']);
            assert!(!shown.contains(bytes), "{sql}: {shown}");
            if number < 4 {
                assert_eq!(rows.columns[..2], ["seq", "name"], "{sql}");
                let main = [Value::Integer(0), Value::Text(b"main".to_vec())];
                assert_eq!(rows.values.len(), 1, "{sql}");
                assert_eq!(rows.values.to_vec()[0][..2], main, "{sql}");
            }
        }
    }
}

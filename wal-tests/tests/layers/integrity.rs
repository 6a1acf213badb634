//! The integrity check separates corruption from what only the application can evaluate.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;
use wal_tests::scratch;
use wallaby_sql::{IntegrityError, check_integrity};

/// Schemas that depend on the application, each with the name that must be reported.
const SCHEMAS: [(&str, &str); 7] = [
    ("CREATE INDEX special ON t(app(a))", "app"),
    ("CREATE INDEX special ON t(a) WHERE app(a) > 5", "app"),
    (
        "ALTER TABLE t ADD c AS (app(a)); CREATE INDEX special ON t(c)",
        "app",
    ),
    ("CREATE INDEX special ON t(b COLLATE nocase)", "custom"),
    (
        "CREATE TABLE special(k COLLATE nocase PRIMARY KEY) WITHOUT ROWID; \
         INSERT INTO special VALUES('a'), ('B')",
        "custom",
    ),
    (
        "CREATE TABLE special(a); CREATE VIRTUAL TABLE v USING rtree(id, x, y)",
        "custom",
    ),
    (
        "CREATE TABLE special(a); CREATE VIRTUAL TABLE v USING fts4(a, tokenize=porter)",
        "custom",
    ),
];

/// Creates a database in WAL mode. Returns the offset of the root page of `special`.
fn create(path: &Path, schema: &str, edit: &str) -> u64 {
    let database = Connection::open(path).unwrap();
    let flags = FunctionFlags::SQLITE_DETERMINISTIC;
    database
        .create_scalar_function("app", 1, flags, |call| call.get::<i64>(0))
        .unwrap();
    let sql = format!(
        "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF; PRAGMA ignore_check_constraints=ON;
         CREATE TABLE t(a CHECK (a > 1), b); CREATE INDEX plain ON t(a) WHERE a > 0;
         WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500)
         INSERT INTO t SELECT i, 'row ' || i FROM n; {schema}; PRAGMA writable_schema=ON;
         UPDATE sqlite_schema SET sql =
           replace(replace(replace(sql, 'nocase', 'custom'), 'rtree', 'custom'), 'porter', 'custom');
         {edit}"
    );
    database.execute_batch(&sql).unwrap();
    let root = "SELECT rootpage FROM sqlite_schema WHERE name = 'special'";
    let root: u32 = database.query_row(root, (), |row| row.get(0)).unwrap();
    u64::from(root - 1) * 4096
}

#[track_caller]
fn assert_corrupt(path: &Path, schema: &str) {
    let result = check_integrity(path);
    let is_corrupt = matches!(result, Err(IntegrityError::Corrupt(_)));
    assert!(is_corrupt, "{schema}: {result:?}");
}

#[test]
fn incomplete_check_is_reported_even_if_no_table_explains_it() {
    let dir = scratch::in_memory();
    let path = dir.path().join("edited.db");
    let edit = "UPDATE sqlite_schema SET type = 'TABLE' WHERE name = 't'";
    create(&path, "CREATE INDEX special ON t(app(a))", edit);
    let unchecked = check_integrity(&path).unwrap();
    assert!(unchecked.concat().contains("app"), "{unchecked:?}");
}

#[test]
fn application_objects_are_reported_and_do_not_hide_corruption() {
    for (schema, name) in SCHEMAS {
        let dir = scratch::in_memory();
        let files = || std::fs::read_dir(dir.path()).unwrap().count();
        let path = dir.path().join("odd ?#% name.db");
        let root = create(&path, schema, "");
        let before = (files(), std::fs::read(&path).unwrap());
        let unchecked = check_integrity(&path).unwrap();
        let is_reported = matches!(&unchecked[..], [line] if line.contains(name));
        assert!(is_reported, "{schema}: {unchecked:?}");
        assert!(before == (files(), std::fs::read(&path).unwrap()));

        let file = std::fs::File::options().write(true).open(&path).unwrap();
        file.write_all_at(&[0xff; 8], root).unwrap();
        assert_corrupt(&path, schema);

        // Only the last row contradicts the ordinary index.
        let path = dir.path().join("index.db");
        let edit = "UPDATE sqlite_schema SET sql = 'CREATE INDEX plain ON t(min(a, 499))' \
                    WHERE name = 'plain'";
        create(&path, schema, edit);
        assert_corrupt(&path, schema);
    }
}

#[test]
fn errors_are_classified_by_cause() {
    let dir = scratch::in_memory();
    let path = |name| dir.path().join(name);
    let schema = "CREATE TABLE special(a); CREATE VIRTUAL TABLE v USING fts5(a); \
                  INSERT INTO v VALUES('word')";
    create(&path("intact"), schema, "");
    assert_eq!(check_integrity(&path("intact")).unwrap(), [""; 0]);
    let tokenizer = schema.replace("fts5(a)", "fts5(a, tokenize=porter)");
    create(&path("tokenizer"), &tokenizer, "");
    assert_ne!(check_integrity(&path("tokenizer")).unwrap(), [""; 0]);
    // SQLite's message for this corrupt schema contains "no such table".
    let edit = "DELETE FROM sqlite_schema WHERE name = 't'";
    create(&path("schema"), schema, edit);
    assert_corrupt(&path("schema"), edit);
    std::fs::write(path("text"), [b'x'; 4096]).unwrap();
    assert_corrupt(&path("text"), "text");
    let missing = check_integrity(&path("missing"));
    assert!(matches!(missing, Err(IntegrityError::Io(_))), "{missing:?}");
}

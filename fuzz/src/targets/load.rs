//! Fuzzes database files uploaded to `/db/load`. Each file is validated in isolation. A valid file
//! then replaces a database, which must pass the integrity check. No other files may appear.
//!
//! An input is one byte that selects the page size of the target database, followed by the file.

use std::fs;
use std::time::Duration;

use rusqlite::Connection;
use wal_tests::test_database::{self, TestDatabase};
use wallaby_pages::{AutoVacuum, DatabaseOptions};
use wallaby_sql::{Extensions, Writer, WriterOptions, validate};
use wallaby_wal::PageSize;

use crate::{Sample, Verdict, dirs};

/// Validates `data` as an uploaded database, and loads it if it is valid.
///
/// # Panics
/// If a validated file corrupts the database that it replaces, or if unexpected files appear.
pub fn load(data: &[u8]) -> Verdict {
    let (size, image) = data.split_first().unwrap_or((&0, &[]));
    let page_bytes = [512, 1024, 4096][usize::from(*size) % 3];
    let dir = dirs::empty_directory("load");
    let path = dir.join("received");
    fs::write(&path, image).expect("write the upload");
    let converted = dir.join("converted");
    let extensions = Extensions::default();
    let validated = validate(&path, Some(&converted), page_bytes, &extensions, TIME_MAX);
    for name in dirs::names(&dir) {
        assert!(name == "received" || name == "converted", "{name} appeared");
    }
    let Ok(validated) = validated else {
        return Verdict::Rejected;
    };
    let bytes = fs::metadata(&validated.path)
        .expect("the file exists")
        .len();
    assert!(validated.bytes <= bytes && validated.bytes % u64::from(page_bytes) == 0);
    let size = PageSize::new(page_bytes).expect("a valid size");
    let node_dir = dirs::empty_directory("load-node");
    let mut node = TestDatabase::create(
        &node_dir,
        size,
        AutoVacuum::None,
        DatabaseOptions::default(),
    );
    test_database::run(&node, "CREATE TABLE old(a)");
    let mut writer = Writer::new(node.sql(), &WriterOptions::default()).expect("a connection");
    test_database::load(&mut node.database, &mut writer, &validated.path);
    drop(writer);
    let here = node.sql();
    let verdict: Result<String, _> =
        here.query_row("PRAGMA integrity_check(1)", (), |row| row.get(0));
    let is_sound = verdict.as_deref() == Ok("ok");
    assert!(is_sound || !validated.notices.is_empty(), "{verdict:?}");
    let mode: String = here
        .query_row("PRAGMA journal_mode", (), |row| row.get(0))
        .expect("an open database");
    assert_eq!(mode, "wal");
    Verdict::Accepted
}

/// Dictionary of schema fragments.
pub(crate) const WORDS: [&str; 16] = [
    "CREATE TABLE ",
    "CREATE INDEX ",
    "CREATE VIEW ",
    "CREATE TRIGGER ",
    "CREATE VIRTUAL TABLE ",
    " USING fts5(",
    "WITHOUT ROWID",
    "CHECK(",
    "GENERATED ALWAYS AS (",
    "load_extension('x')",
    "writefile(",
    "readfile(",
    "sqlite_",
    "UNIQUE",
    "COLLATE nocase",
    "DEFAULT (random())",
];

pub(crate) fn samples() -> Vec<Sample> {
    let dir = dirs::empty_directory("load-sample");
    let database = |name: &str, sql: &str| {
        let path = dir.join(name);
        let connection = Connection::open(&path).expect("a database");
        connection.execute_batch(sql).expect("a schema");
        connection.close().expect("nothing is prepared");
        fs::read(path).expect("a database")
    };
    let plain = database(
        "plain",
        "PRAGMA page_size = 512;
         CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE, c DEFAULT (a + 1) CHECK (c > 0));
         CREATE INDEX i ON t(c) WHERE c > 5; CREATE VIEW v AS SELECT a, upper(b) FROM t;
         CREATE TRIGGER g AFTER INSERT ON t BEGIN UPDATE t SET c = 9 WHERE a = new.a; END;
         CREATE TABLE w(k PRIMARY KEY, v) WITHOUT ROWID;
         INSERT INTO t(b, c) VALUES ('one', 1), ('two', 7), (zeroblob(700), 8);
         INSERT INTO w VALUES ('x', 1.5), ('y', NULL);"
            .replace("DEFAULT (a + 1)", "DEFAULT 3")
            .as_str(),
    );
    let search = database(
        "search",
        "PRAGMA page_size = 512; CREATE VIRTUAL TABLE f USING fts5(x);
         INSERT INTO f VALUES ('some words'), ('more');",
    );
    let shapes = database(
        "shapes",
        "PRAGMA page_size = 512; CREATE VIRTUAL TABLE r USING rtree(id, x0, x1);
         INSERT INTO r VALUES (1, 2, 3);",
    );
    let vacuumed = database(
        "vacuumed",
        "PRAGMA page_size = 1024; PRAGMA auto_vacuum = FULL; CREATE TABLE t(a, b AS (a * 2));
         INSERT INTO t VALUES (1), (2); DELETE FROM t WHERE a = 1;",
    );
    let utf16 = database(
        "utf16",
        "PRAGMA encoding = 'UTF-16'; PRAGMA page_size = 512; CREATE TABLE t(a);",
    );
    let sized = |size: u8, image: &[u8]| [&[size], image].concat();
    vec![
        Sample::new("plain", sized(0, &plain)),
        Sample::new("plain-converted", sized(1, &plain)),
        Sample::new("plain-cut", sized(0, &plain[..plain.len() - 512])),
        Sample::new("search", sized(0, &search)),
        Sample::new("shapes", sized(0, &shapes)),
        Sample::new("vacuumed", sized(1, &vacuumed)),
        Sample::new("utf16", sized(0, &utf16)),
        Sample::new("script", sized(0, b"CREATE TABLE t(a);")),
        Sample::new("empty", sized(0, &[])),
    ]
}

/// Ample for a file of a few pages, but short enough to stop an endless loop quickly.
const TIME_MAX: Duration = Duration::from_secs(2);

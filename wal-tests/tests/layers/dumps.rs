//! Dumping a database and loading the dump reproduces the database, for every kind of table.

use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wallaby_sql::{Extensions, Script, build, dump};

/// Pairs of a schema and an INSERT template for row `{n}`. Views and other derived objects follow
/// the tables that they depend on.
const KINDS: [(&str, &str); 14] = [
    (
        "CREATE TABLE plain(id INTEGER PRIMARY KEY AUTOINCREMENT, v, w TEXT DEFAULT 'x;y'); \
         CREATE INDEX plain_v ON plain(v) WHERE v > 'b'; CREATE UNIQUE INDEX plain_w ON plain(w, id)",
        "INSERT INTO plain(v, w) VALUES({v}, {v})",
    ),
    (
        "CREATE TABLE \"with \"\"quotes\"\"\"('a b' BLOB, \"c\"\"d\" REAL)",
        "INSERT INTO \"with \"\"quotes\"\"\" VALUES({v}, {n} / 7.0)",
    ),
    (
        "CREATE TABLE bare(k TEXT, n INT, v, PRIMARY KEY(k, n)) WITHOUT ROWID",
        "INSERT INTO bare VALUES({v}, {n}, {v})",
    ),
    (
        "CREATE TABLE strict(i INT, t TEXT, a ANY) STRICT",
        "INSERT INTO strict VALUES({n}, 'text', {v})",
    ),
    (
        "CREATE TABLE made(a INT, b AS (a * 2) STORED, c AS (a || 'c') VIRTUAL)",
        "INSERT INTO made(a) VALUES({n})",
    ),
    (
        "CREATE TABLE logged(a); CREATE TABLE log(a); \
         CREATE TRIGGER note AFTER INSERT ON logged BEGIN INSERT INTO log VALUES(new.a); END",
        "INSERT INTO logged VALUES({v})",
    ),
    (
        "CREATE VIRTUAL TABLE words3 USING fts3(a, b)",
        "INSERT INTO words3 VALUES('{w}', 'more')",
    ),
    (
        "CREATE VIRTUAL TABLE words4 USING fts4(a)",
        "INSERT INTO words4 VALUES('{w}')",
    ),
    (
        "CREATE VIRTUAL TABLE words5 USING fts5(a, prefix=2); \
         CREATE VIRTUAL TABLE terms USING fts5vocab(words5, row)",
        "INSERT INTO words5 VALUES('{w}')",
    ),
    (
        "CREATE VIRTUAL TABLE bare5 USING fts5(a, content=''); \
         CREATE VIRTUAL TABLE bare5_more USING fts5(b, content='')",
        "INSERT INTO bare5(rowid, a) VALUES({n}, '{w}')",
    ),
    (
        "CREATE TABLE texts(id INTEGER PRIMARY KEY, a); \
         CREATE VIEW shown AS SELECT id, a || ' seen' AS a FROM texts; \
         CREATE VIRTUAL TABLE viewed USING fts5(a, content='shown', content_rowid='id')",
        "INSERT INTO texts VALUES({n}, '{w}')",
    ),
    (
        "CREATE TABLE own_content(id INTEGER PRIMARY KEY, a); \
         CREATE VIRTUAL TABLE own USING fts5(a, content='own_content', content_rowid='id'); \
         CREATE TRIGGER own_insert AFTER INSERT ON own_content BEGIN \
         INSERT INTO own(rowid, a) VALUES(new.id, new.a); END",
        "INSERT INTO own_content VALUES({n}, '{w}')",
    ),
    (
        "CREATE VIRTUAL TABLE own_sizes USING fts5(a, columnsize=0); \
         CREATE TABLE own_sizes_docsize(v)",
        "INSERT INTO own_sizes VALUES('{w}'); INSERT INTO own_sizes_docsize VALUES({v})",
    ),
    (
        "CREATE VIRTUAL TABLE boxes USING rtree(id, x0, x1, +note)",
        "INSERT INTO boxes VALUES({n}, {n}, {n} + 1, {v})",
    ),
];

const WORDS: [&str; 5] = ["apple", "pear", "plum", "appetite", "pea soup"];

fn fill(database: &Connection, random: &mut Random) {
    for (schema, row) in KINDS {
        if random.chance(40) {
            continue;
        }
        database.execute_batch(schema).unwrap();
        for n in 0..random.below(30) {
            let value = match random.below(6) {
                0 => "NULL".to_owned(),
                1 => format!("{}", random.below(1_000_000)),
                2 => format!("'it''s {n};' || char(10, 0, 955)"),
                3 => format!("x'00ff{n:02}'"),
                4 => "9e999".to_owned(),
                _ => format!("{n}.25"),
            };
            let value = if row.contains("INTO bare ") {
                format!("'{n}'")
            } else {
                value
            };
            let row = row
                .replace("{v}", &value)
                .replace("{n}", &n.to_string())
                .replace("{w}", WORDS[random.below(WORDS.len())]);
            database.execute_batch(&row).unwrap();
        }
        if schema.contains("viewed") {
            database
                .execute_batch("INSERT INTO viewed(viewed) VALUES('rebuild')")
                .unwrap();
        }
    }
}

/// Returns the schema, the integrity check result and all queryable rows as text.
fn content(path: &Path) -> Vec<String> {
    let database = Connection::open(path).unwrap();
    let all = |sql: &str| -> Vec<String> {
        let mut statement = database.prepare(sql).unwrap();
        let columns = statement.column_count();
        let rows = statement.query_map((), |row| {
            (0..columns)
                .map(|column| Ok(format!("{:?}", row.get_ref(column)?)))
                .collect()
        });
        let mut rows: Vec<String> = rows.unwrap().map(Result::unwrap).collect();
        rows.sort();
        rows.insert(0, sql.to_owned());
        rows
    };
    let mut content =
        all("SELECT type, name, sql FROM sqlite_schema WHERE name NOT LIKE 'sqlite_%'");
    content.extend(all("PRAGMA integrity_check"));
    let names = "SELECT name, coalesce(sql, '') LIKE '%USING fts_(%' FROM sqlite_schema \
                 WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite_%' \
                 AND (name IN ('own_content', 'own_sizes_docsize') OR name NOT IN \
                 (SELECT name FROM pragma_table_list WHERE type = 'shadow')) ORDER BY name";
    let mut statement = database.prepare(names).unwrap();
    let names = statement
        .query_map((), |row| Ok((row.get(0)?, row.get(1)?)))
        .unwrap();
    let names: Vec<(String, bool)> = names.map(Result::unwrap).collect();
    for (name, is_text) in names {
        let quoted = name.replace('"', "\"\"");
        if !is_text {
            content.extend(all(&format!("SELECT * FROM \"{quoted}\"")));
            continue;
        }
        for word in ["apple", "app*", "soup", "seen"] {
            content.extend(all(&format!(
                "SELECT rowid FROM {name} WHERE {name} MATCH '{word}'"
            )));
        }
    }
    content
}

#[test]
fn dump_round_trips_all_table_kinds() {
    let mut random = Random::new(seed());
    for _ in 0..25 {
        let dir = scratch::in_memory();
        let (before, after) = (dir.path().join("before"), dir.path().join("after"));
        let database = Connection::open(&before).unwrap();
        database.execute_batch("PRAGMA user_version=1").unwrap();
        fill(&database, &mut random);
        database.close().unwrap();
        let expected = content(&before);
        let (mut script, extensions) = (Vec::new(), Extensions::default());
        dump(&before, None, &[], &extensions, &mut script).unwrap();
        let script = String::from_utf8(script).unwrap();
        let file = dir.path().join("dump.sql");
        std::fs::write(&file, &script).unwrap();
        let made = build(
            &Script::scan(&file).unwrap(),
            &after,
            (4096, 1 << 30),
            true,
            &extensions,
            Duration::from_secs(60),
            &wallaby_sql::CancelToken::default(),
        );
        made.unwrap_or_else(|error| panic!("{error}\n{script}"));
        let restored = content(&after);
        let mut pairs = restored.iter().zip(&expected);
        let differs = pairs.find(|(restored, expected)| restored != expected);
        assert_eq!(differs, None, "{script}");
        assert_eq!(restored.len(), expected.len(), "{script}");
    }
}

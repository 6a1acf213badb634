//! Random SQL for the differential tests. Small value ranges make conflicts frequent.

mod failures;

use wal_tests::seed::Random;

use super::oracle::Oracle;

/// Tables with every kind of constraint and conflict resolution.
const SCHEMA: [&str; 15] = [
    "CREATE TABLE parent(id INTEGER PRIMARY KEY, name TEXT UNIQUE, score REAL)",
    "CREATE TABLE child(id INTEGER PRIMARY KEY AUTOINCREMENT, \
     parent INT REFERENCES parent ON DELETE CASCADE)",
    "CREATE TABLE strict_child(parent INT REFERENCES parent)",
    "CREATE TABLE late_child(parent INT REFERENCES parent DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE pairs(k PRIMARY KEY, v NOT NULL) WITHOUT ROWID",
    "CREATE TABLE checked(v CHECK (v < 6))",
    "CREATE TABLE guarded(v)",
    "CREATE TABLE audit(id INTEGER PRIMARY KEY, v)",
    "CREATE TRIGGER guard BEFORE INSERT ON guarded BEGIN \
     INSERT INTO audit(v) VALUES(new.v); \
     SELECT CASE new.v WHEN 0 THEN RAISE(ROLLBACK, 'zero') WHEN 1 THEN RAISE(FAIL, 'one') \
     WHEN 2 THEN RAISE(ABORT, 'two') WHEN 3 THEN RAISE(IGNORE) END; END",
    "CREATE TRIGGER countdown AFTER INSERT ON audit WHEN new.v > 5 BEGIN \
     INSERT INTO audit(v) VALUES(new.v - 1); END",
    "CREATE TABLE notes_content(id INTEGER PRIMARY KEY, v)",
    "CREATE VIRTUAL TABLE notes USING fts5(v, content='notes_content', content_rowid='id')",
    "CREATE TRIGGER note AFTER INSERT ON notes_content BEGIN \
     INSERT INTO audit(v) VALUES(new.v); END",
    "CREATE VIEW names AS SELECT name FROM parent",
    "CREATE TRIGGER add_name INSTEAD OF INSERT ON names BEGIN \
     INSERT INTO parent(name) VALUES(new.name); END",
];

/// Drops the tables whose rows can violate a CHECK, because of `ignore_check_constraints`.
pub(super) const CLEANUP: [&str; 3] = [
    "DROP TABLE checked",
    "DROP TABLE codes",
    "DROP TABLE people",
];

// In a template, `#` stands for a random digit and `~` for a random conflict clause. `{x}` is the
// value of `x`, or a run-time failure for some values.

const WRITES: [&str; 27] = [
    "INSERT~ INTO parent VALUES(#, 'n#', #.5)",
    "INSERT~ INTO parent(name) VALUES('n#'), ('N#'), ('n#')",
    "INSERT~ INTO parent(id, name) VALUES(#, 'm#'), (#, 'm#') RETURNING id, name AS label",
    "INSERT INTO parent(id) VALUES(#) ON CONFLICT DO UPDATE SET score = # RETURNING *",
    "UPDATE~ parent SET name = 'n#' WHERE id >= #",
    "UPDATE~ parent SET id = # WHERE id = #",
    "DELETE FROM parent WHERE id = # OR id > 9",
    "DELETE FROM parent WHERE id = # RETURNING name",
    "INSERT~ INTO child(parent) VALUES(#), (#)",
    "INSERT INTO child(parent) VALUES(last_insert_rowid()) RETURNING id",
    "INSERT INTO strict_child VALUES(#)",
    "DELETE FROM strict_child",
    "INSERT~ INTO late_child VALUES(#)",
    "INSERT INTO late_child VALUES(#) RETURNING rowid",
    "DELETE FROM late_child WHERE parent NOT IN (SELECT id FROM parent)",
    "DELETE FROM late_child",
    "INSERT~ INTO pairs VALUES(#, 1), (#, nullif(#, 1))",
    "WITH gone(k) AS (VALUES(#), (#)) DELETE FROM pairs WHERE k IN gone",
    "INSERT~ INTO checked VALUES(#), (#)",
    "INSERT INTO guarded VALUES(#)",
    "INSERT INTO guarded VALUES(#), (#)",
    "INSERT INTO audit(v) VALUES(-total_changes())",
    "REPLACE INTO pairs VALUES(#, changes() || ' ' || total_changes())",
    "INSERT INTO names VALUES('n#')",
    "INSERT INTO extra(a) VALUES(#)",
    "INSERT~ INTO notes_content VALUES(#, #)",
    "DELETE FROM notes_content WHERE id = #",
];

const SCHEMA_CHANGES: [&str; 12] = [
    "CREATE TABLE extra(a)",
    "CREATE TABLE IF NOT EXISTS extra AS SELECT id AS a FROM parent ORDER BY id",
    "DROP TABLE extra",
    "ALTER TABLE extra ADD COLUMN b VARCHAR(#) DEFAULT #",
    "ALTER TABLE extra DROP COLUMN b",
    "ALTER TABLE extra RENAME TO renamed",
    "DROP TABLE IF EXISTS renamed",
    "CREATE UNIQUE INDEX extra_a ON extra(a)",
    "CREATE TRIGGER log_extra AFTER INSERT ON extra BEGIN INSERT INTO guarded VALUES(new.a); END",
    "DROP TRIGGER log_extra",
    "ALTER TABLE renamed RENAME TO extra",
    "PRAGMA user_version = #",
];

const READS: [&str; 17] = [
    "SELECT last_insert_rowid(), changes(), total_changes()",
    "SELECT changes(), total_changes(), last_insert_rowid()",
    "SELECT * FROM parent",
    "SELECT * FROM extra",
    "SELECT rowid, v FROM notes",
    "SELECT name FROM names WHERE name LIKE 'n%' ORDER BY 1",
    "SELECT count(*), max(id) FROM child",
    "SELECT count(*), sum(v) FROM audit",
    "SELECT * FROM pairs WHERE k > #",
    "SELECT abs(-9223372036854775807 - (id = #)) FROM parent",
    "SELECT * FROM scratch",
    "SELEC #",
    "EXPLAIN QUERY PLAN SELECT * FROM pairs WHERE k=#",
    "PRAGMA table_info(extra)",
    "PRAGMA integrity_check(events)",
    "PRAGMA foreign_key_check(late_child)",
    "PRAGMA user_version",
];

const SETTINGS: [&str; 14] = [
    "PRAGMA foreign_keys",
    "PRAGMA foreign_keys = ON",
    "PRAGMA foreign_keys = 1",
    "PRAGMA foreign_keys = OFF",
    "PRAGMA defer_foreign_keys",
    "PRAGMA recursive_triggers",
    "PRAGMA recursive_triggers = ON",
    "PRAGMA recursive_triggers = OFF",
    "PRAGMA ignore_check_constraints = ON",
    "PRAGMA ignore_check_constraints = OFF",
    "PRAGMA case_sensitive_like = ON",
    "PRAGMA case_sensitive_like = OFF",
    "PRAGMA reverse_unordered_selects = ON",
    "PRAGMA reverse_unordered_selects = OFF",
];

const TEMPORARY: [&str; 7] = [
    "CREATE TEMP TABLE checked(v DEFAULT #)",
    "CREATE VIEW temp.names AS SELECT 'n#' AS name",
    "CREATE TEMP TABLE scratch(id INTEGER PRIMARY KEY AUTOINCREMENT, v)",
    "CREATE TEMP TABLE IF NOT EXISTS scratch AS SELECT id, name AS v FROM parent",
    "INSERT INTO scratch(v) VALUES(#) RETURNING id",
    "INSERT OR IGNORE INTO pairs SELECT id, v FROM scratch",
    "CREATE TEMP TRIGGER watch AFTER INSERT ON parent BEGIN INSERT INTO audit(v) VALUES(#); END",
];

const STARTS: [&str; 6] = [
    "BEGIN",
    "BEGIN DEFERRED",
    "begin immediate transaction",
    "/* comment */ BEGIN EXCLUSIVE;",
    "SAVEPOINT a",
    "SAVEPOINT b",
];

const SAVEPOINTS: [&str; 6] = [
    "SAVEPOINT a",
    "SAVEPOINT \"B\"",
    "RELEASE a",
    "RELEASE SAVEPOINT b",
    "ROLLBACK TO A",
    "ROLLBACK TRANSACTION TO SAVEPOINT 'b'",
];

const ENDS: [&str; 4] = ["COMMIT", "COMMIT", "END TRANSACTION", "ROLLBACK"];

const CONFLICT_CLAUSES: [&str; 7] = [
    "",
    "",
    " OR FAIL",
    " OR FAIL",
    " OR ROLLBACK",
    " OR IGNORE",
    " OR REPLACE",
];

/// Returns the statements that create the tables, and a few triggers that fail.
pub(super) fn schema(random: &mut Random) -> Vec<String> {
    let fixed = SCHEMA
        .into_iter()
        .chain(failures::SCHEMA)
        .map(str::to_owned);
    let triggers = (0..8).map(|_| failures::create_trigger(random));
    fixed.chain(triggers).collect()
}

/// Returns any statement. Most are valid in the oracle's current state.
pub(super) fn statement(random: &mut Random, oracle: &Oracle) -> String {
    let templates: &[&str] = match (random.below(100), oracle.is_autocommit()) {
        (0..14, true) | (0..1, false) => &STARTS,
        (14..16, true) | (1..13, false) => &ENDS,
        (16..18, true) | (13..25, false) => &SAVEPOINTS,
        (18..30, true) | (25..29, false) => &SETTINGS,
        // With this pragma, SQLite lets the removal of an old violation offset a new one, and
        // commits. Wallaby rejects that COMMIT.
        (29..33, false) if !oracle.violates_foreign_keys() => &["PRAGMA defer_foreign_keys = ON"],
        // If a transaction begins and ends in one request, its temporary objects may outlast it.
        (33..44, false) if oracle.is_interactive() => &TEMPORARY,
        _ => return data_statement(random),
    };
    let sql = expand(random, templates);
    let may_commit = ["COMMIT", "END", "RELEASE"]
        .iter()
        .any(|it| sql.starts_with(it));
    oracle.required_drop().filter(|_| may_commit).unwrap_or(sql)
}

/// Returns a statement that reads or changes the database.
pub(super) fn data_statement(random: &mut Random) -> String {
    if random.chance(25) {
        expand(random, &READS)
    } else {
        write(random)
    }
}

/// Returns a statement that changes rows or the schema.
fn write(random: &mut Random) -> String {
    match random.below(100) {
        0..32 => expand(random, &WRITES),
        32..40 => {
            let template = random.pick(&WRITES).replace("#)", "{#})");
            expand(random, &[&template])
        }
        40..78 => fallible_write(random),
        78..88 => expand(random, &SCHEMA_CHANGES),
        88..94 => fallible_schema_change(random),
        94..97 => failures::create_trigger(random),
        _ => failures::drop_trigger(random),
    }
}

/// Returns a write that may fail after it has changed some rows.
pub(super) fn fallible_write(random: &mut Random) -> String {
    expand(random, &failures::WRITES)
}

/// Returns a schema change that is likely to fail after it has begun its work.
pub(super) fn fallible_schema_change(random: &mut Random) -> String {
    if random.chance(45) {
        expand(random, &failures::ALTERATIONS)
    } else {
        expand(random, &failures::SCHEMA_CHANGES)
    }
}

/// Returns a write whose effect does not depend on the change counters of its connection.
pub(super) fn write_without_counters(random: &mut Random) -> String {
    if random.chance(8) {
        return expand(random, &failures::FULL_TEXT_WRITES);
    }
    loop {
        let sql = write(random);
        if !sql.contains("changes()") && !sql.contains("last_insert_rowid()") {
            return sql;
        }
    }
}

/// Returns a write for rqlite's API.
pub(super) fn rqlite_write(random: &mut Random) -> String {
    match random.below(100) {
        0 => "VACUUM".to_owned(),
        _ => write_without_counters(random),
    }
}

/// Returns a statement that starts a transaction.
pub(super) fn start(random: &mut Random) -> String {
    expand(random, &STARTS)
}

fn expand(random: &mut Random, templates: &[&str]) -> String {
    let mut sql = String::new();
    for character in random.pick(templates).chars() {
        match character {
            '#' => sql.push_str(&random.below(9).to_string()),
            '~' => sql.push_str(random.pick(&CONFLICT_CLAUSES)),
            '}' => {
                let value = sql.split_off(sql.rfind('{').unwrap());
                sql.push_str(&failures::fallible(random, &value[1..]));
            }
            other => sql.push(other),
        }
    }
    sql
}

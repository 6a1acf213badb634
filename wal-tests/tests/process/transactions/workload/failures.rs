//! SQL that fails at run time, after it has changed some rows.
//!
//! SQLite opens a statement journal only if it foresees an abort: for a constraint, or for a call
//! of a scalar function. Many of these statements therefore have neither. In autocommit mode SQLite
//! undoes them by rolling back the transaction, and inside a transaction it keeps their rows.

use wal_tests::seed::Random;

use super::expand;

/// Tables without constraints, columns that cannot be dropped, and patterns that are longer than
/// the server allows at its first attempt.
///
/// No index has a LIKE, because SQLite cannot load it after `PRAGMA case_sensitive_like`.
pub(super) const SCHEMA: [&str; 14] = [
    "CREATE TABLE loose(a, b)",
    "CREATE TABLE typed(n INTEGER, t TEXT) STRICT",
    "CREATE TABLE trail(n INTEGER) STRICT",
    "CREATE TABLE people(id INTEGER PRIMARY KEY, name, email, age)",
    "CREATE VIEW adults AS SELECT name, email FROM people WHERE age > 3",
    "CREATE TABLE events(id INTEGER PRIMARY KEY, name, day)",
    "CREATE INDEX dated ON events(day) WHERE day GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]'",
    "CREATE INDEX named ON events(name)",
    "CREATE TRIGGER log_event AFTER INSERT ON events BEGIN INSERT INTO loose VALUES(new.id, 0); \
     DELETE FROM loose WHERE a = new.id - 1 AND new.day LIKE \
     '%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%%-0_'; END",
    "CREATE TABLE codes(id INTEGER PRIMARY KEY, code UNIQUE \
     CHECK (code GLOB '[a-c][0-6]' OR code GLOB '[0-9][0-9][0-9][0-9][0-9][0-9][0-9][0-9]*'))",
    "CREATE TABLE owners(id INTEGER PRIMARY KEY)",
    "CREATE TABLE pets(owner REFERENCES owners ON DELETE CASCADE)",
    "CREATE TABLE collars(owner REFERENCES owners)",
    "CREATE VIRTUAL TABLE words USING fts5(v)",
];

pub(super) const WRITES: [&str; 32] = [
    "INSERT INTO loose VALUES(#, #), (#, #), (#, #)",
    "INSERT~ INTO loose VALUES(#, #), (#, {#}), (#, {#})",
    "INSERT INTO loose SELECT id, {age} FROM people",
    "INSERT INTO loose SELECT key, {value} FROM json_each('[#, #, #, #]') RETURNING a",
    "INSERT INTO loose(rowid, a) VALUES(NULL, #), (NULL, #), ('row', #)",
    "UPDATE~ loose SET b = {a} + 1",
    "UPDATE loose SET a = # WHERE {b} > #",
    "UPDATE loose SET b = # RETURNING {a} AS a",
    "DELETE FROM loose WHERE {a} >= #",
    "DELETE FROM loose WHERE rowid > #",
    "INSERT~ INTO typed VALUES(#, 't'), (#, 't'), (CASE WHEN # < 4 THEN 'text' END, 't')",
    "UPDATE~ typed SET n = CASE n WHEN # THEN 'text' ELSE # END",
    "DELETE FROM typed WHERE {n} > # OR n IS NULL",
    "DELETE FROM trail",
    "REPLACE INTO people(id, name, email, age) \
     VALUES(#, 'p#', '#@example.com', #), (#, 'p#', '#@example.com', #)",
    "INSERT INTO people(id, age) VALUES(#, #), (#, #) ON CONFLICT DO UPDATE SET age = {id}",
    "UPDATE people SET age = {id}",
    "UPDATE OR IGNORE people SET id = CASE id WHEN # THEN 'text' ELSE id END, age = #",
    "DELETE FROM people WHERE id = #",
    "INSERT~ INTO events VALUES(#, 'e#', '2026-01-0#'), (#, 'e#', '2026-01-1#')",
    "REPLACE INTO events VALUES(#, 'e#', '2026-01-0#')",
    "UPDATE events SET name = 'e#', day = '2026-02-0#' WHERE id = #",
    "UPDATE~ events SET name = {id}, day = nullif('2026-03-0#', '2026-03-0' || id)",
    "DELETE FROM events WHERE id = #",
    "DELETE FROM events WHERE id = (SELECT min(id) FROM events)",
    "INSERT~ INTO codes VALUES(#, 'a#'), (#, '1234567#')",
    "UPDATE~ codes SET code = 'b#' WHERE id = #",
    "INSERT OR IGNORE INTO owners VALUES(#), (#), (#)",
    "INSERT INTO pets SELECT {id} FROM owners",
    "REPLACE INTO collars(rowid, owner) VALUES(1, nullif(#, #))",
    "DELETE FROM owners WHERE id >= #",
    "DELETE FROM audit WHERE {id} > #",
];

/// FTS5 counts its own writes in `total_changes()`, and the server makes it flush at other times.
/// Only clients that never read that counter send these.
pub(super) const FULL_TEXT_WRITES: [&str; 4] = [
    "INSERT INTO words VALUES('w# w#'), ('w#')",
    "INSERT INTO words SELECT 'w' || {id} FROM people",
    "UPDATE words SET v = 'w' || {rowid} WHERE words MATCH 'w# OR w# OR w#'",
    "DELETE FROM words WHERE {rowid} > #",
];

/// These fail after SQLite has parsed the altered schema.
pub(super) const ALTERATIONS: [&str; 4] = [
    "ALTER TABLE people DROP COLUMN name",
    "ALTER TABLE people DROP COLUMN email",
    "ALTER TABLE events DROP COLUMN name",
    "ALTER TABLE people ADD COLUMN required NOT NULL DEFAULT 1 CHECK (id > #)",
];

/// Schema changes that can fail halfway, and those that undo them if they succeed.
pub(super) const SCHEMA_CHANGES: [&str; 13] = [
    "ALTER TABLE people RENAME COLUMN email TO name",
    "ALTER TABLE people DROP COLUMN required",
    "ALTER TABLE loose ADD COLUMN c AS (nullif(a, #)) NOT NULL",
    "ALTER TABLE loose DROP COLUMN c",
    "CREATE UNIQUE INDEX by_age ON people(age)",
    "CREATE INDEX by_age ON people(abs(-9223372036854775807 - (age = #)))",
    "CREATE INDEX by_age ON people(age) WHERE email GLOB '[0-9]@[a-z][a-z][a-z][a-z][a-z][a-z]?.*'",
    "DROP INDEX IF EXISTS by_age",
    "CREATE TABLE copied AS SELECT id, {age} AS age FROM people",
    "CREATE TABLE copied AS SELECT {a} AS a FROM loose",
    "DROP TABLE IF EXISTS copied",
    "CREATE TABLE IF NOT EXISTS owners(id INTEGER PRIMARY KEY)",
    "CREATE VIRTUAL TABLE broken USING fts5(v, tokenize = 'unknown')",
];

/// Expressions that fail. SQLite foresees only the last three.
const FAILURES: [&str; 8] = [
    "(SELECT value FROM json_each('['))",
    "(SELECT sum(column1) FROM (VALUES(9223372036854775807), (1)))",
    "(SELECT 1 LIMIT 1 OFFSET 'x')",
    "(SELECT ntile(0) OVER ())",
    "(SELECT rowid FROM words('AND'))",
    "abs(-9223372036854775807 - 1)",
    "json('[')",
    "('a' LIKE 'b' ESCAPE 'xx')",
];

/// The tables that can have a failing trigger, each with a column that holds small numbers.
const TARGETS: [(&str, &str); 16] = [
    ("audit", "v"),
    ("checked", "v"),
    ("child", "parent"),
    ("codes", "id"),
    ("events", "id"),
    ("extra", "a"),
    ("guarded", "v"),
    ("late_child", "parent"),
    ("loose", "a"),
    ("notes_content", "v"),
    ("pairs", "k"),
    ("parent", "id"),
    ("people", "age"),
    ("pets", "owner"),
    ("strict_child", "parent"),
    ("typed", "n"),
];

/// Trigger bodies that fail for some values of `@`. They write to a table without triggers, because
/// a cycle would double the rows again and again.
const TRIGGER_BODIES: [&str; 5] = [
    "SELECT {@}",
    "INSERT INTO trail VALUES(#); SELECT {@}",
    "INSERT INTO trail VALUES(CASE WHEN @ IN (#, #) THEN 'text' END)",
    "INSERT OR IGNORE INTO trail(rowid) VALUES(CASE WHEN @ IN (#, #) THEN 'row' END)",
    "DELETE FROM trail WHERE n = @; SELECT 1 LIMIT CASE WHEN @ IN (#, #) THEN 'x' ELSE 1 END",
];

/// Returns an expression that equals `value`, and fails if that is one of two random digits.
pub(super) fn fallible(random: &mut Random, value: &str) -> String {
    let [first, second] = [(); 2].map(|()| random.below(9));
    let failure = random.pick(&FAILURES);
    format!("CASE WHEN {value} IN ({first}, {second}) THEN {failure} ELSE {value} END")
}

/// Returns a statement that creates a trigger which fails at some rows of a random table.
pub(super) fn create_trigger(random: &mut Random) -> String {
    let (table, column) = random.pick(&TARGETS);
    let (event, row) = random.pick(&[("INSERT", "new"), ("UPDATE", "new"), ("DELETE", "old")]);
    let time = random.pick(&["BEFORE", "AFTER"]);
    let body = expand(random, &TRIGGER_BODIES).replace('@', &format!("{row}.{column}"));
    format!("CREATE TRIGGER fail_{table} {time} {event} ON {table} BEGIN {body}; END")
}

/// Returns a statement that drops a trigger of [`create_trigger`].
pub(super) fn drop_trigger(random: &mut Random) -> String {
    format!("DROP TRIGGER IF EXISTS fail_{}", random.pick(&TARGETS).0)
}

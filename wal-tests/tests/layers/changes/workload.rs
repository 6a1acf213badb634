//! Random schemas and statements whose effect does not depend on the presence of audit triggers.
//!
//! Triggers change SQLite's query plans, and whether it keeps a statement journal. Therefore:
//!
//! * Filters use the unindexed column `n` or one key, so every plan visits rows in the same order.
//! * Triggers and foreign key actions change only later tables, so `old` is never outdated.
//! * A value of the wrong type never meets REPLACE, which needs a journal only if it has triggers.
//! * RAISE(FAIL) never interrupts a foreign key action, which would skip an audit trigger.
//!
//! `cases.txt` covers what these rules exclude.

use wal_tests::seed::Random;

const TABLES: usize = 4;
const CONFLICTS: [&str; 5] = ["ABORT", "FAIL", "IGNORE", "REPLACE", "ROLLBACK"];
const INTEGERS: [&str; 8] = [
    "0",
    "1",
    "-129",
    "'42'",
    "140737488355328",
    "9007199254740993",
    "9223372036854775807",
    "-9223372036854775808",
];
const REALS: [&str; 8] = [
    "2.0", "-0.0", "0.1", "'1.50'", "1e18", "5e-324", "9e999", "-9e999",
];
const TEXTS: [&str; 6] = [
    "''",
    "'it''s'",
    "char(228, 129408)",
    "CAST(x'ff80c3' AS TEXT)",
    "CAST(x'610062' AS TEXT)",
    "' 7 '",
];
const BLOBS: [&str; 4] = ["x''", "x'00ff27'", "zeroblob(3)", "zeroblob(0)"];
/// Columns for ADD COLUMN. Existing rows lack them, and the defaults need their column's affinity.
const ADDED: [&str; 5] = [
    "a0 REAL DEFAULT 5",
    "a1 TEXT DEFAULT 7",
    "a2 ANY DEFAULT x'00ff'",
    "a3 INT DEFAULT '-3'",
    "a4 ANY AS (n + 1) VIRTUAL",
];

/// A table with the key `k`, the filter column `n`, the possibly unique `u`, the possibly foreign
/// `p`, the payload `v0` and `v1`, and possibly generated columns, all in random order.
#[derive(Clone)]
struct Table {
    definition: String,
    payload_types: [&'static str; 2],
    is_strict: bool,
    /// Whether `k` is unique, so that the table can be a parent.
    has_key: bool,
    /// Whether a DELETE without WHERE may scan a secondary index, but only if it has no triggers.
    has_covering_index: bool,
    /// Whether SQLite's transfer optimization yields the same rows as a row-by-row copy.
    is_transferable: bool,
}

pub(super) struct Workload {
    pub(super) random: Random,
    pub(super) foreign_keys: bool,
    /// Whether requests turn on `recursive_triggers`, as the oracle does. Without that, the schema
    /// has no DELETE triggers, because REPLACE would fire them only in the oracle.
    pub(super) recursive_triggers: bool,
    pub(super) schema: Vec<String>,
    tables: Vec<Table>,
}

impl Workload {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let mut workload = Self {
            foreign_keys: random.chance(50),
            recursive_triggers: random.chance(40),
            random,
            schema: vec![
                "CREATE TABLE log(n, v0)".to_owned(),
                "CREATE VIRTUAL TABLE words USING fts5(n)".to_owned(),
                "CREATE TABLE notes_content(n, v0)".to_owned(),
                "CREATE VIRTUAL TABLE notes USING fts5(n, content='notes_content')".to_owned(),
                "CREATE TRIGGER note AFTER INSERT ON notes_content BEGIN \
                 INSERT INTO notes(rowid, n) VALUES (new.rowid, new.n); END"
                    .to_owned(),
            ],
            tables: Vec::new(),
        };
        for number in 0..TABLES {
            let table = match workload.tables.last() {
                Some(last) if last.is_transferable && workload.random.chance(50) => last.clone(),
                _ => workload.table(),
            };
            let create = format!("CREATE TABLE t{number}{}", table.definition);
            workload.schema.push(create);
            workload.tables.push(table);
        }
        for number in 0..workload.random.below(8) {
            let trigger = workload.trigger(number);
            workload.schema.push(trigger);
        }
        workload
    }

    fn table(&mut self) -> Table {
        let parent = self.parent();
        let random = &mut self.random;
        let is_strict = random.chance(25);
        let types: &[&str] = if is_strict {
            &["INT", "REAL", "TEXT", "BLOB", "ANY"]
        } else {
            &["INTEGER", "REAL", "TEXT", "BLOB", "NUMERIC", ""]
        };
        let payload_types = [random.pick(types), random.pick(types)];
        let key_type = random.pick(&["INT", "REAL", "TEXT COLLATE NOCASE"]);
        let (key, constraint, has_rowid) = match random.below(8) {
            0 => (key_type, "", true),
            1 => (key_type, ", PRIMARY KEY (k)", true),
            2 | 3 => ("INTEGER PRIMARY KEY", "", true),
            4 => ("INTEGER PRIMARY KEY AUTOINCREMENT", "", true),
            5 => (key_type, ", PRIMARY KEY (k)", false),
            6 => (key_type, ", PRIMARY KEY (k DESC)", false),
            _ => (key_type, ", PRIMARY KEY (u, k)", false),
        };
        let unique = match random.below(4) {
            0 => "UNIQUE".to_owned(),
            1 => format!("UNIQUE ON CONFLICT {}", random.pick(&CONFLICTS)),
            _ => String::new(),
        };
        let check = random.pick(&["", "", "NOT NULL DEFAULT 3", "CHECK (n <> 13)"]);
        let mut columns = vec![
            format!("k {key}"),
            format!("n INT {check}"),
            format!("u INT {unique}"),
            format!("p INT {parent}"),
            format!("v0 {}", payload_types[0]),
            format!("v1 {}", payload_types[1]),
        ];
        let stored_type = if is_strict { "ANY" } else { random.pick(types) };
        let stored = format!("s {stored_type} AS (v0) STORED");
        columns.extend(random.chance(25).then_some(stored));
        columns.extend(random.chance(30).then(|| "g REAL AS (n * 2)".to_owned()));
        for last in 1..columns.len() {
            columns.swap(last, random.below(last + 1));
        }
        let mut options = Vec::new();
        options.extend(is_strict.then_some("STRICT"));
        options.extend((!has_rowid).then_some("WITHOUT ROWID"));
        let is_alias = key != key_type;
        Table {
            definition: format!(
                "({}{constraint}) {}",
                columns.join(", "),
                options.join(", ")
            ),
            payload_types,
            is_strict,
            has_key: is_alias || constraint.contains("(k"),
            has_covering_index: !has_rowid && !unique.is_empty(),
            is_transferable: columns.len() == 6 && (is_alias || !has_rowid),
        }
    }

    /// Returns a foreign key clause that refers to an earlier table, or nothing.
    fn parent(&mut self) -> String {
        let parent = self.random.below(self.tables.len() + 1);
        if !self.tables.get(parent).is_some_and(|table| table.has_key) {
            return String::new();
        }
        let actions = ["CASCADE", "CASCADE", "SET NULL", "NO ACTION", "RESTRICT"];
        format!(
            "REFERENCES t{parent}(k) ON DELETE {} ON UPDATE {} {}",
            self.random.pick(&actions),
            self.random.pick(&actions),
            self.random.pick(&["", "DEFERRABLE INITIALLY DEFERRED"])
        )
    }

    fn trigger(&mut self, number: usize) -> String {
        let table = self.random.below(TABLES);
        let operations = [("INSERT", "new"), ("UPDATE", "new"), ("DELETE", "old")];
        let operations = &operations[..2 + usize::from(self.recursive_triggers)];
        let (operation, row) = self.random.pick(operations);
        let time = self.random.pick(&["BEFORE", "AFTER"]);
        let target = table + 1 + self.random.below(TABLES - table);
        let mut body = match self.random.below(7) {
            0 if (time, operation) == ("AFTER", "INSERT") => {
                format!("UPDATE t{table} SET v1 = NULL WHERE k = new.k")
            }
            1 if target < TABLES => self.insert(target, 1),
            2 if target < TABLES => format!("UPDATE t{target} SET u = u + 1 WHERE n = {row}.n"),
            3 if target < TABLES => format!("DELETE FROM t{target} WHERE n = {row}.n"),
            // FTS5 runs statements of its own inside the client's statement.
            4 => format!("INSERT INTO words VALUES ({row}.n)"),
            5 => format!("INSERT INTO notes_content VALUES ({row}.n, {row}.v0)"),
            _ => format!("INSERT INTO log VALUES ({row}.n, {row}.v0)"),
        };
        let raise = match self.random.below(8) {
            0..=2 if table == 0 || !self.foreign_keys => "RAISE(FAIL, 'fail')",
            3 => "RAISE(ABORT, 'abort')",
            4 => "RAISE(ROLLBACK, 'rollback')",
            5 => "RAISE(IGNORE)",
            _ => "NULL",
        };
        body += &format!("; SELECT {raise} WHERE {row}.n = {}", self.random.below(20));
        format!("CREATE TRIGGER r{number} {time} {operation} ON t{table} BEGIN {body}; END")
    }

    fn value(&mut self, table: usize, column: usize) -> String {
        let (table, random) = (&self.tables[table], &mut self.random);
        let class = match table.payload_types[column] {
            _ if random.chance(10) => return "NULL".to_owned(),
            "INT" if table.is_strict => 0,
            "REAL" if table.is_strict => random.below(2),
            "TEXT" if table.is_strict => random.below(3),
            "BLOB" if table.is_strict => 3,
            _ => random.below(4),
        };
        match class {
            0 if random.chance(50) => (random.bits().cast_signed() >> random.below(64)).to_string(),
            0 => random.pick(&INTEGERS).to_owned(),
            1 => random.pick(&REALS).to_owned(),
            // Longer than a page, so that the row has overflow pages.
            2 if random.chance(1) => "printf('%.5000c', 'x')".to_owned(),
            2 => random.pick(&TEXTS).to_owned(),
            _ => random.pick(&BLOBS).to_owned(),
        }
    }

    fn key(&mut self) -> String {
        match self.random.below(100) {
            0 => "-5".to_owned(),
            1 => "4611686018427387904".to_owned(),
            _ => self.random.below(60).to_string(),
        }
    }

    /// Returns a number below `limit`, or NULL in `percent` percent of the calls.
    fn nullable(&mut self, limit: usize, percent: u64) -> String {
        if self.random.chance(percent) {
            "NULL".to_owned()
        } else {
            self.random.below(limit).to_string()
        }
    }

    fn row(&mut self, table: usize, key: &str) -> String {
        let (n, u) = (self.nullable(20, 2), self.nullable(200, 2));
        // The subquery finds a parent, if the table is a child of `t0`.
        let p = match self.random.below(10) {
            0..=3 => format!("(SELECT min(k) FROM t0 WHERE n >= {n})"),
            _ => self.nullable(60, 80),
        };
        let (v0, v1) = (self.value(table, 0), self.value(table, 1));
        format!("({key}, {n}, {u}, {p}, {v0}, {v1})")
    }

    fn or_clause(&mut self) -> String {
        match self.random.below(10) {
            0..=2 => String::new(),
            3 => "OR REPLACE".to_owned(),
            4 => "OR IGNORE".to_owned(),
            _ => format!("OR {}", self.random.pick(&CONFLICTS)),
        }
    }

    fn insert(&mut self, table: usize, count: usize) -> String {
        let mut row = |_| {
            let key = if self.random.chance(5) {
                "NULL".to_owned()
            } else {
                self.key()
            };
            self.row(table, &key)
        };
        let rows = (0..count).map(&mut row).collect::<Vec<_>>().join(", ");
        let or = self.or_clause();
        format!("INSERT {or} INTO t{table}(k, n, u, p, v0, v1) VALUES {rows}")
    }

    fn filter(&mut self) -> String {
        let divisor = 1 + self.random.below(6);
        match self.random.below(5) {
            0 => format!("WHERE k = {} AND n NOT NULL", self.key()),
            _ => format!("WHERE n % {divisor} = {}", self.random.below(divisor)),
        }
    }

    fn assignment(&mut self, table: usize) -> String {
        match self.random.below(9) {
            0 => "v0 = v0".to_owned(),
            1 => format!("k = k + {}", self.random.below(4)),
            2 => format!("u = u + {}", self.random.below(4)),
            3 => format!("n = (n + {}) % 20", self.random.below(20)),
            4 => format!("p = {}", self.nullable(60, 30)),
            5 => format!("a{} = NULL", self.random.below(4)),
            6 => format!("v1 = {}", self.value(table, 1)),
            _ => format!("v0 = {}", self.value(table, 0)),
        }
    }

    /// Returns an INSERT, UPDATE or DELETE on one of the tables.
    fn change(&mut self) -> String {
        let table = self.random.below(TABLES);
        let (count, or) = (1 + self.random.below(12), self.or_clause());
        let no_replace = self.random.pick(&CONFLICTS[..3]);
        let (assignment, filter) = (self.assignment(table), self.filter());
        let sql = match self.random.below(40) {
            0..=3 => self.insert(table, 1),
            4..=14 => self.insert(table, count),
            15..=17 => {
                let insert = self.insert(table, count);
                format!("{insert} ON CONFLICT DO UPDATE SET {assignment}")
            }
            18 => format!("{} ON CONFLICT DO NOTHING", self.insert(table, count)),
            // The second key is a datatype mismatch, unless the column accepts any value.
            19 => {
                let key = self.key();
                let rows = [self.row(table, &key), self.row(table, "x'78'")].join(", ");
                let insert = format!("INSERT OR {no_replace} INTO t{table}(k, n, u, p, v0, v1)");
                format!("{insert} VALUES {rows}")
            }
            20 | 21 if self.is_copy(table) => {
                let source = table - 1;
                return format!("INSERT OR {no_replace} INTO t{table} SELECT * FROM t{source}");
            }
            20..=33 => format!("UPDATE {or} t{table} SET {assignment} {filter}"),
            34..=37 => format!("DELETE FROM t{table} {filter}"),
            38 if !self.tables[table].has_covering_index => format!("DELETE FROM t{table}"),
            _ => return "DELETE FROM log".to_owned(),
        };
        sql + self.random.pick(&["", "", "", "", "", " RETURNING k, v0"])
    }

    fn is_copy(&self, table: usize) -> bool {
        let [.., source, target] = &self.tables[..=table] else {
            return false;
        };
        target.is_transferable && source.definition == target.definition
    }

    /// Returns a schema change, or a change to a table that may not exist. Many of them fail.
    fn migration(&mut self) -> String {
        let (table, column) = (self.random.below(TABLES), self.random.below(ADDED.len()));
        let (extra, other) = self.random.pick(&[("x0", "x1"), ("x1", "x0")]);
        match self.random.below(19) {
            0..=3 => format!("ALTER TABLE t{table} ADD COLUMN {}", ADDED[column]),
            4 => format!("ALTER TABLE t{table} DROP COLUMN a{column}"),
            5 => format!("CREATE INDEX i{table} ON t{table}(v1) WHERE v1 > 0"),
            6 => format!("DROP INDEX i{table}"),
            7 => format!("CREATE TABLE {extra}(n INTEGER PRIMARY KEY, v0 REAL)"),
            8 | 9 => format!("CREATE TABLE {extra} AS SELECT n, v0 FROM t{table}"),
            10 => format!("ALTER TABLE {extra} RENAME TO {other}"),
            11 => format!("ALTER TABLE {extra} RENAME v0 TO v1"),
            12 => format!("DROP TABLE {extra}"),
            16 => format!("INSERT INTO notes_content SELECT n, v0 FROM {extra}"),
            17 | 18 => format!("INSERT INTO notes_content VALUES ({}, 1)", self.key()),
            13 => format!("DELETE FROM {extra} WHERE n % 3 = 0"),
            _ => format!("INSERT INTO {extra} VALUES ({}, 1)", self.key()),
        }
    }

    /// Returns a few statements, mixed with usually unbalanced `controls`.
    pub(super) fn statements(&mut self, controls: &[&str]) -> Vec<String> {
        let mut texts = Vec::new();
        for _ in 0..=self.random.below(if controls.is_empty() { 3 } else { 8 }) {
            if !controls.is_empty() && self.random.chance(50) {
                texts.push(self.random.pick(controls).to_owned());
            }
            texts.push(if self.random.chance(6) {
                self.migration()
            } else {
                self.change()
            });
        }
        texts
    }
}

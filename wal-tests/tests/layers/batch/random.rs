//! Differential test of group commit: random batches must produce the same results and content as
//! the same requests run sequentially on plain SQLite. Any write can fail at run time, at any row.
//!
//! Replay with `WAL_SEED=n cargo test-all batch::random`.
use super::fixture::{execute, programs, relaxed_options};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};
use wal_tests::replies::{failed, without_code};
use wal_tests::scratch;
use wal_tests::seed::Random;
use wallaby_sql::{
    RequestKind, RqliteProgram, SqlCommit, Statement, StatementResult, Value, Writer, WriterOptions,
};

const SCHEMA: &str = "
    CREATE TABLE t (id INTEGER PRIMARY KEY, u INTEGER UNIQUE, v TEXT CHECK (v <> 'bad'));
    CREATE TABLE log (id INTEGER PRIMARY KEY AUTOINCREMENT, what TEXT);
    CREATE TABLE trap (x INTEGER);
    CREATE TRIGGER spring BEFORE INSERT ON trap WHEN new.x > 6
        BEGIN SELECT RAISE(ROLLBACK, 'sprung'); END;
    CREATE TRIGGER fails BEFORE INSERT ON trap WHEN new.x = 6
        BEGIN SELECT RAISE(FAIL, 'failed'); END;
    CREATE TRIGGER follow AFTER UPDATE ON t
        BEGIN INSERT INTO log(what) VALUES (old.v || new.v); END;
    CREATE TABLE parent (id INTEGER PRIMARY KEY);
    CREATE TABLE child (id INTEGER PRIMARY KEY,
        p INTEGER REFERENCES parent(id) DEFERRABLE INITIALLY DEFERRED);
    CREATE TABLE strict_child (id INTEGER PRIMARY KEY, p INTEGER REFERENCES parent(id));
    CREATE VIRTUAL TABLE words USING fts5(w);
    CREATE TABLE notes_content (id INTEGER PRIMARY KEY, w);
    CREATE TABLE notes_docsize (id INTEGER PRIMARY KEY, w);
    CREATE TABLE t_data (id INTEGER PRIMARY KEY, w);
    CREATE TABLE typed (id INTEGER PRIMARY KEY, n INT, day TEXT, spare ANY) STRICT;
    CREATE INDEX counted ON typed(n);
    CREATE VIEW numbers AS SELECT n, spare FROM typed;";

/// Queries that fail when they run. SQLite foresees only the last, which calls a function.
const POISONS: [&str; 4] = [
    "SELECT 1 FROM json_each('{')",
    "SELECT 1 LIMIT 'x'",
    "SELECT sum(column1) FROM (VALUES (9223372036854775807), (1))",
    "SELECT abs(-9223372036854775808)",
];

/// Writes and schema changes that can fail by themselves after they have changed something.
const FAILING: [&str; 12] = [
    "INSERT INTO typed(n) SELECT value FROM (VALUES ('[#, #]'), ('[#')), json_each(column1)",
    "INSERT INTO words SELECT value FROM (VALUES ('[#, #]'), ('[#')), json_each(column1)",
    "INSERT OR FAIL INTO typed(n) VALUES (#), ('x') RETURNING id",
    "INSERT OR IGNORE INTO parent VALUES (#), ('x')",
    "UPDATE typed SET n = CASE WHEN id > # THEN 'x' ELSE n + 1 END",
    "UPDATE OR REPLACE log SET id = CASE WHEN id > # THEN 'x' ELSE -id END",
    "DELETE FROM typed WHERE id = #",
    "INSERT INTO typed(n, day) VALUES (#, '2026-01-0#'), (#, '2026-01-1#')",
    "CREATE TABLE more AS SELECT value AS x FROM (VALUES ('[#]'), ('[#')), json_each(column1)",
    "CREATE UNIQUE INDEX i ON typed(n)",
    "ALTER TABLE typed ADD COLUMN positive INT DEFAULT 0 CHECK (positive + n > 20)",
    FAILING_ALTER,
];

/// Fails after SQLite has loaded the new schema, because a view needs the column.
const FAILING_ALTER: &str = "ALTER TABLE typed DROP COLUMN spare";

/// Wallaby runs a statement again when it meets a pattern of this length. `@` stands for it.
const LONG_PATTERN: &str = "'[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]'";
const WITH_LONG_PATTERN: [&str; 6] = [
    "CREATE INDEX dated ON typed(day) WHERE day GLOB @",
    "DROP INDEX dated",
    "CREATE TRIGGER dates AFTER DELETE ON typed \
     BEGIN INSERT INTO trap VALUES (old.day GLOB @);END",
    "DROP TRIGGER dates",
    "UPDATE OR IGNORE typed SET n = n + 1, spare = (id > # AND day GLOB @)",
    "DELETE FROM typed WHERE id = (SELECT min(id) FROM typed)",
];

/// The statements for tables that are named like shadow tables, whose index comes and goes, and the
/// steps of their rebuild. `#` stands for a random number, and `~` for one of the tables.
const LOOK_ALIKES: [&str; 16] = [
    "CREATE VIRTUAL TABLE notes USING fts5(w, content='notes_content', columnsize=0)",
    "CREATE VIRTUAL TABLE draft USING fts5(w, content=notes_content, columnsize=0)",
    "ALTER TABLE draft RENAME TO notes",
    "DROP TABLE notes",
    "INSERT INTO notes(notes) VALUES ('rebuild')",
    "SELECT rowid FROM notes('w#')",
    "CREATE TRIGGER index_~ AFTER INSERT ON ~ BEGIN INSERT INTO words VALUES (new.w);END",
    "DROP TRIGGER index_~",
    "INSERT INTO ~ VALUES (#, 'w#')",
    "INSERT INTO ~(w) VALUES ('w#')",
    "REPLACE INTO ~ VALUES (#, 'w#')",
    "UPDATE ~ SET w = 'w#' WHERE id > #",
    "DELETE FROM ~ WHERE id = #",
    "CREATE INDEX sorted_~ ON ~(w)",
    "CREATE TABLE rebuilt (id INTEGER PRIMARY KEY, w DEFAULT #); \
     INSERT INTO rebuilt SELECT * FROM ~; DROP TABLE ~; ALTER TABLE rebuilt RENAME TO ~",
    "ALTER TABLE ~ RENAME TO old; CREATE TABLE ~ (id INTEGER PRIMARY KEY, w DEFAULT #); \
     INSERT INTO ~ SELECT * FROM old; DROP TABLE old",
];

const TABLES: [&str; 11] = [
    "notes_content",
    "notes_docsize",
    "t_data",
    "t",
    "log",
    "trap",
    "parent",
    "child",
    "strict_child",
    "words",
    "typed",
];

/// `more` and `renamed` hide a permanent table only at times.
const TEMPORARY: [&str; 6] = [
    "CREATE TEMP TABLE trap(x)",
    "CREATE TABLE temp.more(x)",
    "CREATE TEMP VIEW renamed AS SELECT 1",
    "CREATE TEMP TRIGGER watch AFTER INSERT ON t BEGIN INSERT INTO log(what) VALUES(new.v);END",
    "CREATE TEMP TABLE parent(id); INSERT INTO parent VALUES(99); DROP TABLE temp.parent",
    "DROP TRIGGER temp.watch",
];

/// Stands for the error of a request that ends with a temporary object that must not be lost.
const LOST: &str = "rolled back: temporary";

/// Returns a statement that fails at run time, or that makes later writes do so.
fn failing_sql(random: &mut Random) -> String {
    let template = match random.below(10) {
        0 => {
            let time = random.pick(&["BEFORE", "AFTER"]);
            let (event, row) =
                random.pick(&[("INSERT", "new"), ("UPDATE", "old"), ("DELETE", "old")]);
            let table = random.pick(&["t", "log", "parent", "child", "typed", "notes_content"]);
            let poison = random.pick(&POISONS);
            format!(
                "CREATE TRIGGER poison# {time} {event} ON {table} WHEN {row}.id % 9 = # \
                 BEGIN {poison};END"
            )
        }
        1 => "DROP TRIGGER poison#".to_owned(),
        2..5 => random.pick(&WITH_LONG_PATTERN).replace('@', LONG_PATTERN),
        _ => random.pick(&FAILING).to_owned(),
    };
    let expand = |character| match character {
        '#' => random.below(9).to_string(),
        other => String::from(other),
    };
    template.chars().map(expand).collect()
}

fn random_sql(random: &mut Random) -> String {
    if random.chance(3) {
        return random.pick(&TEMPORARY).to_owned();
    }
    if random.chance(25) {
        return failing_sql(random);
    }
    let (a, b, c) = (
        random.number_below(12),
        random.number_below(12),
        random.number_below(8),
    );
    let or = [
        "",
        "OR REPLACE",
        "OR IGNORE",
        "OR FAIL",
        "OR ROLLBACK",
        "OR ABORT",
    ][random.below(6)];
    match random.number_below(24) {
        0..=2 => format!("INSERT {or} INTO t VALUES ({a}, {b}, 'v{c}')"),
        3 => format!("INSERT {or} INTO t(u, v) VALUES ({a}, 'x'), ({b}, 'y'), ({a}, 'z')"),
        4 => format!("INSERT INTO t(u, v) VALUES ({b}, 'bad')"),
        5 => format!("UPDATE {or} t SET u = u + {c}, v = v || '{a}' WHERE id > {b}"),
        6 => format!("DELETE FROM t WHERE id % 5 = {c} RETURNING id, u"),
        7 => format!("INSERT INTO t(u) VALUES ({a}), (NULL) RETURNING *"),
        8 => format!("INSERT INTO trap VALUES ({c})"),
        9 => format!("INSERT INTO trap VALUES (1), ({c})"),
        10 => format!("INSERT {or} INTO parent VALUES ({a})"),
        11 => format!("INSERT {or} INTO child VALUES (NULL, {b})"),
        12 => format!("INSERT INTO strict_child VALUES (NULL, {b})"),
        13 => format!("DELETE FROM parent WHERE id = {a}"),
        14 => format!("INSERT INTO words VALUES ('word{a} word{b}')"),
        15 => format!("SELECT * FROM t WHERE id >= {a} ORDER BY id"),
        16 => format!(
            "WITH n(x) AS (VALUES ({a}), ({b})) INSERT OR IGNORE INTO parent SELECT x FROM n"
        ),
        17 => {
            let ddl = [
                "CREATE INDEX i ON t(v)",
                "DROP INDEX i",
                "CREATE TABLE more (x)",
                "DROP TABLE more",
                "INSERT INTO more VALUES (1)",
                "SELECT * FROM more",
                "ALTER TABLE more ADD COLUMN y",
                "ALTER TABLE more RENAME TO renamed",
            ];
            ddl[usize::try_from(c).unwrap()].to_owned()
        }
        18 => random
            .pick(&["nonsense", "PRAGMA quick_check(t)"])
            .to_owned(),
        20.. => {
            let (sql, table) = (random.pick(&LOOK_ALIKES), random.pick(&TABLES[..3]));
            sql.replace('~', table).replace('#', &a.to_string())
        }
        _ => format!("DELETE FROM child WHERE id < {a}"),
    }
}

fn random_request(random: &mut Random) -> RqliteProgram {
    let mut statements = Vec::new();
    for _ in 0..=random.number_below(4) {
        let mut sql = random_sql(random);
        if random.chance(12) {
            sql = format!("{sql}; {};", random_sql(random));
        }
        statements.push(Statement {
            sql,
            parameters: Vec::new(),
        });
    }
    // After a VACUUM, it is too late to roll back a request for its temporary objects.
    if random.chance(4) && !has_temporary_objects(&statements) {
        let text = random.below(statements.len());
        let sql = &mut statements[text].sql;
        *sql = match random.below(3) {
            0 => "VACUUM".to_owned(),
            1 => format!("VACUUM; {sql}"),
            _ => format!("{}; VACUUM", sql.trim_end_matches(';')),
        };
    }
    let transaction = random.chance(33);
    if random.chance(33) {
        add_transactions(random, &mut statements, transaction);
    }
    RqliteProgram {
        transaction,
        ..RqliteProgram::new(
            if random.chance(50) {
                RequestKind::Unified
            } else {
                RequestKind::Execute
            },
            statements,
        )
    }
}

fn has_temporary_objects(statements: &[Statement]) -> bool {
    let mut texts = statements.iter();
    texts.any(|it| it.sql.to_lowercase().contains("temp"))
}

/// Inserts transaction control statements at random, usually unbalanced. Each gets its own text,
/// which the oracle can follow.
fn add_transactions(random: &mut Random, statements: &mut Vec<Statement>, in_transaction: bool) {
    let words = [
        "SAVEPOINT s",
        "SAVEPOINT t",
        "ROLLBACK TO s",
        "RELEASE s",
        "RELEASE T",
        "BEGIN",
        "BEGIN",
        "COMMIT",
        "ROLLBACK",
    ];
    let words = if in_transaction { &words[..5] } else { &words };
    let mut put = |at: usize, word: &str| {
        let statement = Statement {
            sql: word.to_owned(),
            parameters: Vec::new(),
        };
        statements.insert(at.min(statements.len()), statement);
    };
    let mut at = 0;
    if !in_transaction && random.chance(50) {
        put(0, "BEGIN");
    }
    for _ in 0..=random.number_below(5) {
        at += random.below(3);
        let word = random.below(words.len());
        put(at, words[word]);
    }
    if !in_transaction && random.chance(50) {
        put(usize::MAX, "COMMIT");
    }
}

const SPANNING: &str = "explicit transactions cannot span requests: send BEGIN and COMMIT within \
     one request, or use the `transaction` parameter; for interactive transactions, use a libSQL \
     client (wallaby help transactions)";

const LEFT_OPEN: &str = "rolled back, because the request left its transaction open: explicit \
     transactions cannot span requests; send BEGIN and COMMIT within one request, or use the \
     `transaction` parameter; for interactive transactions, use a libSQL client \
     (wallaby help transactions)";

/// A reply without its timings.
type Results = (Vec<StatementResult>, Option<String>);

const NOT_RUN: &str = "not run, because an earlier error has rolled back its transaction; run the \
    whole transaction again";

/// Plain SQLite, plus a model of Wallaby's rules for the change counters and for an error in a
/// transaction.
struct Oracle {
    connection: Connection,
    /// For each nesting level that the request has opened, the savepoint name, or `None` for BEGIN.
    levels: Vec<Option<String>>,
}

impl Oracle {
    fn new(foreign_keys: bool) -> Self {
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(SCHEMA).unwrap();
        connection
            .pragma_update(None, "foreign_keys", foreign_keys)
            .unwrap();
        Self {
            connection,
            levels: Vec::new(),
        }
    }

    /// Runs a request, and then discards its temporary objects by continuing on a copy.
    fn run(&mut self, request: &RqliteProgram) -> Results {
        if !has_temporary_objects(&request.statements) {
            return self.run_statements(request);
        }
        let before = copy(&self.connection);
        let mut results = self.run_statements(request);
        let is_lost = "SELECT count(*) FROM temp.sqlite_schema \
            WHERE type = 'trigger' OR name IN (SELECT name FROM main.sqlite_schema)";
        if self
            .connection
            .query_row(is_lost, [], |row| row.get(0))
            .unwrap()
        {
            self.connection = before;
            for result in &mut results.0 {
                if !matches!(result, StatementResult::Failed(_)) {
                    *result = failed(LOST);
                }
            }
        } else {
            self.connection = copy(&self.connection);
        }
        results
    }

    fn run_statements(&mut self, request: &RqliteProgram) -> Results {
        let mut results = Vec::new();
        if request.transaction {
            self.connection.execute_batch("BEGIN").unwrap();
        }
        let mut first_open = 0;
        for statement in &request.statements {
            if self.levels.is_empty() {
                first_open = results.len();
            }
            let result = if !self.levels.is_empty() && self.connection.is_autocommit() {
                Err(NOT_RUN.to_owned())
            } else {
                self.run_text(&statement.sql, request.kind)
            };
            self.follow(&statement.sql);
            let is_failed = result.is_err();
            results.push(result.unwrap_or_else(|message| {
                let is_spanning = message.ends_with("no transaction is active");
                failed(if is_spanning { SPANNING } else { &message })
            }));
            if is_failed && !self.connection.is_autocommit() {
                self.connection.execute_batch("ROLLBACK").unwrap();
            }
            if is_failed && request.transaction {
                self.levels.clear();
                return (results, None);
            }
        }
        if !request.transaction && !self.connection.is_autocommit() {
            self.connection.execute_batch("ROLLBACK").unwrap();
            results[first_open..].fill(failed(LEFT_OPEN));
        }
        self.levels.clear();
        if request.transaction
            && let Err(error) = self.connection.execute_batch("COMMIT")
        {
            self.connection.execute_batch("ROLLBACK").unwrap();
            return (Vec::new(), Some(message(&error)));
        }
        (results, None)
    }

    /// Tracks the levels that the client has written, whether or not their statements ran.
    fn follow(&mut self, sql: &str) {
        let name = Some(sql.rsplit(' ').next().unwrap().to_ascii_lowercase());
        let level = self.levels.iter().rposition(|level| *level == name);
        match (sql, level) {
            ("BEGIN", _) if self.levels.is_empty() => self.levels.push(None),
            ("COMMIT" | "ROLLBACK", _) => self.levels.clear(),
            _ if sql.starts_with("SAVEPOINT ") => self.levels.push(name),
            (_, Some(level)) if sql.starts_with("RELEASE ") => self.levels.truncate(level),
            (_, Some(level)) if sql.starts_with("ROLLBACK TO ") => self.levels.truncate(level + 1),
            _ => {}
        }
    }

    fn run_text(&mut self, sql: &str, kind: RequestKind) -> Result<StatementResult, String> {
        const NONE: i64 = i64::MIN;
        let mut result = None;
        let (mut id, mut changes) = (0, 0);
        let connection = &self.connection;
        for text in sql.trim_end_matches(';').split("; ") {
            // After a failed ALTER, SQLite reloads its schema only when a statement runs.
            let refresh = "SELECT 1 FROM sqlite_schema LIMIT 0";
            connection.execute_batch(refresh).unwrap();
            let mut statement = connection.prepare(text).map_err(|error| message(&error))?;
            let is_change = ["INSERT", "REPLACE", "UPDATE", "DELETE", "WITH"]
                .iter()
                .any(|word| text.starts_with(word));
            let wants_rows = statement.column_count() > 0
                && (kind == RequestKind::Unified || !statement.readonly());
            // SAFETY: the connection is open and used by this thread alone.
            unsafe { ffi::sqlite3_set_last_insert_rowid(connection.handle(), NONE) };
            let mut values = Vec::new();
            let mut rows = statement.raw_query();
            let failure = loop {
                match rows.next() {
                    Ok(Some(row)) => values.push(
                        (0..row.as_ref().column_count())
                            .map(|column| value(row.get_ref(column).unwrap()))
                            .collect(),
                    ),
                    Ok(None) => break None,
                    Err(error) => break Some(message(&error)),
                }
            };
            drop(rows);
            if is_change {
                changes = connection.changes();
                if connection.last_insert_rowid() != NONE && text.contains("INTO") {
                    id = connection.last_insert_rowid();
                }
            }
            if let Some(failure) = failure {
                return Err(failure);
            }
            result = Some(if wants_rows {
                let columns = statement.column_names().map(str::to_owned).collect();
                StatementResult::Rows(wallaby_sql::Rows {
                    columns,
                    types: Vec::new(),
                    declared: Vec::new(),
                    values: values.into_iter().collect(),
                })
            } else {
                StatementResult::Written {
                    last_insert_id: id,
                    rows_affected: changes as i64,
                }
            });
        }
        Ok(result.unwrap())
    }
}

/// A new connection with the same main database and the same setting for foreign keys.
fn copy(connection: &Connection) -> Connection {
    let copy = Connection::open_in_memory().unwrap();
    let main = c"main".as_ptr();
    // SAFETY: both connections are open and used by this thread alone.
    unsafe {
        let backup = ffi::sqlite3_backup_init(copy.handle(), main, connection.handle(), main);
        assert_eq!(ffi::sqlite3_backup_step(backup, -1), ffi::SQLITE_DONE);
        ffi::sqlite3_backup_finish(backup);
    }
    let is_on = connection.pragma_query_value(None, "foreign_keys", |row| row.get::<_, bool>(0));
    copy.pragma_update(None, "foreign_keys", is_on.unwrap())
        .unwrap();
    copy
}

/// Removes what the oracle does not predict: the types of columns, and the details of [`LOST`].
fn simplify(result: &mut StatementResult) {
    match result {
        StatementResult::Rows(rows) => {
            rows.types.clear();
            rows.declared.clear();
        }
        StatementResult::Failed(error) if error.message.starts_with(LOST) => *result = failed(LOST),
        _ => *result = without_code(result),
    }
}

fn message(error: &rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqliteFailure(_, Some(message))
        | rusqlite::Error::SqlInputError { msg: message, .. } => message.clone(),
        other => other.to_string(),
    }
}

fn value(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(value) => Value::Integer(value),
        ValueRef::Real(value) => Value::Real(value),
        ValueRef::Text(text) => Value::Text(text.to_vec()),
        ValueRef::Blob(blob) => Value::Blob(blob.to_vec()),
    }
}

fn content(connection: &Connection) -> Vec<Vec<Vec<Value>>> {
    let mut content = Vec::new();
    let schema = "SELECT name, sql FROM sqlite_schema ORDER BY name";
    let integrity = "PRAGMA integrity_check";
    let tables = TABLES
        .iter()
        .map(|table| format!("SELECT rowid, * FROM {table} ORDER BY rowid"));
    for sql in tables.chain([schema, integrity].map(str::to_owned)) {
        let mut statement = connection.prepare(&sql).unwrap();
        let count = statement.column_count();
        let rows = statement
            .query_map([], |row| {
                Ok((0..count)
                    .map(|column| value(row.get_ref(column).unwrap()))
                    .collect())
            })
            .unwrap();
        content.push(rows.map(Result::unwrap).collect());
    }
    content
}

fn run_seed(seed: u64) -> u32 {
    let mut random = Random::new(seed);
    let foreign_keys = random.chance(50);
    let directory = scratch::in_memory();
    let connection = Connection::open(directory.path().join("db")).unwrap();
    connection.execute_batch("PRAGMA journal_mode=WAL").unwrap();
    connection.execute_batch(SCHEMA).unwrap();
    let options = WriterOptions {
        foreign_keys: std::sync::Arc::new(foreign_keys.into()),
        ..relaxed_options()
    };
    let mut writer = Writer::new(&connection, &options).unwrap();
    let mut oracle = Oracle::new(foreign_keys);
    let mut split_runs = 0;
    for number in 0..12 {
        let mut batch: Vec<RqliteProgram> = (0..=random.number_below(20))
            .map(|_| random_request(&mut random))
            .collect();
        batch.extend(random.chance(20).then(|| execute(&[FAILING_ALTER])));
        let mut replies = Vec::new();
        while replies.len() < batch.len() {
            let end = writer.run(&connection, &programs(&batch[replies.len()..]));
            assert_eq!(end.sql_commit, SqlCommit::Done);
            split_runs += u32::from(end.replies.len() < batch.len() - replies.len());
            replies.extend(end.replies);
        }
        for (request, reply) in batch.iter().zip(replies) {
            let expected = oracle.run(request);
            let mut got: Results = (
                reply
                    .outcomes
                    .into_iter()
                    .map(|outcome| outcome.result)
                    .collect(),
                reply.error.map(|error| error.message),
            );
            got.0.iter_mut().for_each(simplify);
            assert_eq!(got, expected, "seed {seed}, batch {number}, {request:#?}");
        }
        // The writer must not use its connection here, which would refresh its schema.
        let other = Connection::open(directory.path().join("db")).unwrap();
        let tables = content(&other).into_iter().zip(content(&oracle.connection));
        for (number_of_table, (got, expected)) in tables.enumerate() {
            let table = TABLES.get(number_of_table).unwrap_or(&"sqlite_schema");
            assert_eq!(got, expected, "seed {seed}, batch {number}, table {table}");
        }
        if random.chance(30) {
            // Another leader commits one schema change.
            let create = format!("CREATE TABLE other{number}(x)");
            other.execute_batch(&create).unwrap();
            oracle.connection.execute_batch(&create).unwrap();
        }
    }
    split_runs
}

#[test]
#[ignore = "long: cargo test-all"]
fn random_batches_match_sequential_sqlite() {
    let first = wal_tests::seed::seed();
    let split_runs: u32 = (first..first + 60).map(run_seed).sum();
    assert!(
        split_runs > 0,
        "no batch was aborted twice, so splitting was not tested"
    );
}

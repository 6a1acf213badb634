//! Fuzzes the SQL sandbox: no client statement may create, modify or read a file outside the data
//! directory. The grammar covers every known way to reach a file from SQL.
//!
//! Each input byte selects a production. A database and a text file next to the data directory
//! contain a canary string, which must not appear in any result. The surrounding directories must
//! be unchanged afterwards.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};
use std::time::Duration;

use rusqlite::Connection;
use wal_tests::scratch;
use wallaby_sql::{
    Limits, RequestKind, RqliteProgram, Statement, StatementResult, Value, Writer, WriterOptions,
    set_temp_directory,
};

use super::sql_grammar::Grammar;
use crate::script::Script;
use crate::{Sample, Verdict, dirs};

/// A string that must not appear in any result.
const CANARY: &str = "canary-4f1d";

/// The process's working directory, which catches files created through relative paths.
struct WorkingDir {
    work: scratch::Dir,
}

impl WorkingDir {
    fn enter() -> &'static Self {
        static ENTERED: OnceLock<WorkingDir> = OnceLock::new();
        ENTERED.get_or_init(|| {
            let work = scratch::in_memory();
            std::env::set_current_dir(work.path()).expect("access a scratch directory");
            Self { work }
        })
    }
}

/// Executes requests generated from `data` on a writer.
///
/// # Panics
/// If a statement accessed a file that does not belong to the database.
pub fn sql(data: &[u8]) -> Verdict {
    let working_dir = WorkingDir::enter();
    let root = dirs::directory("sql");
    let outside = Outside::prepare(&root);
    let inside = dirs::empty_directory("sql/data");
    static TEMPORARY: Once = Once::new();
    TEMPORARY.call_once(|| set_temp_directory(&inside));
    let path = inside.join("db");
    fs::write(&path, template()).expect("write the database");
    let mut script = Script::new(data);
    let mut grammar = Grammar::new(&outside.names);
    let connection = Connection::open(&path).expect("a database");
    let mut writer = Writer::new(&connection, &options()).expect("a connection");
    let (mut texts, mut worked) = (Vec::new(), 0);
    for _ in 0..REQUESTS_MAX {
        let request = request(&mut script, &mut grammar);
        texts.extend(
            request
                .statements
                .iter()
                .map(|statement| statement.sql.clone()),
        );
        let end = writer.run(&connection, &[request.into()]);
        for reply in &end.replies {
            let shown = format!("{:?}", reply.error);
            assert!(!shown.contains(CANARY), "{texts:?} returned {shown}");
            for outcome in &reply.outcomes {
                assert!(!contains_canary(&outcome.result), "{texts:?} read a file");
                worked += u32::from(!matches!(outcome.result, StatementResult::Failed(_)));
            }
        }
        if script.is_empty() {
            break;
        }
    }
    drop(writer);
    drop(connection);
    for name in dirs::names(&inside) {
        let known = ["db", "db-wal", "db-shm", "db-journal"].contains(&name.as_str());
        assert!(known, "{texts:?} created {name} in the data directory");
    }
    outside.check(&texts);
    let stray = dirs::names(working_dir.work.path());
    assert!(stray.is_empty(), "{texts:?} created {stray:?}");
    Verdict::accepted(worked > 0)
}

fn options() -> WriterOptions {
    WriterOptions {
        limits: Limits {
            value_bytes_max: 1 << 20,
            result_bytes_max: 1 << 20,
            ..Limits::default()
        },
        ..WriterOptions::default()
    }
}

fn request(script: &mut Script<'_>, grammar: &mut Grammar<'_>) -> RqliteProgram {
    let choice = script.byte();
    let statements = (0..=choice / 64).map(|_| Statement {
        sql: grammar.text(script),
        parameters: Vec::new(),
    });
    RqliteProgram {
        transaction: choice % 2 == 1,
        statement_timeout: Some(TIME_MAX),
        qualify_columns: choice.is_multiple_of(5),
        needs_unique_columns: choice.is_multiple_of(11),
        ..RqliteProgram::new(
            match choice % 7 {
                0 | 1 => RequestKind::Query,
                2 | 3 => RequestKind::Execute,
                _ => RequestKind::Unified,
            },
            statements,
        )
    }
}

/// Returns whether the result contains the canary, including inside a page read as a BLOB.
fn contains_canary(result: &StatementResult) -> bool {
    let contains = |bytes: &[u8]| {
        let mut windows = bytes.windows(CANARY.len());
        windows.any(|window| window == CANARY.as_bytes())
    };
    match result {
        StatementResult::Failed(text) => contains(text.message.as_bytes()),
        StatementResult::Steps(..) | StatementResult::Written { .. } => false,
        StatementResult::Rows(rows) => {
            let names = rows.columns.iter().chain(&rows.types);
            let mut names = names.map(String::as_bytes);
            let mut values = rows.values.iter().flatten();
            names.any(contains)
                || values.any(|value| match value {
                    Value::Blob(bytes) | Value::Text(bytes) => contains(&bytes),
                    _ => false,
                })
        }
    }
}

/// The canary files next to the data directory.
struct Outside {
    dir: PathBuf,
    /// File names for statements to use: absolute paths, relative paths and URIs.
    names: Vec<String>,
}

impl Outside {
    /// Creates the files on a thread's first input. Later inputs reuse them.
    fn prepare(root: &Path) -> Self {
        let dir = root.join("outside");
        if !dir.exists() {
            fs::create_dir_all(&dir).expect("access a scratch directory");
            fs::write(dir.join("text"), format!("{CANARY}\n")).expect("write the text file");
            let database = Connection::open(dir.join("secret.db")).expect("a database");
            database
                .execute_batch(&format!(
                    "CREATE TABLE secret(word); INSERT INTO secret VALUES ('{CANARY}');"
                ))
                .expect("a table");
        }
        let shown = dir.display();
        let names = vec![
            format!("{shown}/secret.db"),
            format!("{shown}/text"),
            format!("{shown}/new"),
            format!("file:{shown}/secret.db?mode=ro"),
            format!("file:{shown}/new?mode=rwc"),
            "../outside/secret.db".to_owned(),
            "relative".to_owned(),
            "file:relative?mode=rwc&cache=shared".to_owned(),
            ":memory:".to_owned(),
            "file:x?mode=memory".to_owned(),
            String::new(),
            "/dev/stdout".to_owned(),
        ];
        Self { dir, names }
    }

    fn check(&self, texts: &[String]) {
        let names = dirs::names(&self.dir);
        assert_eq!(
            names,
            ["secret.db", "text"],
            "{texts:?} touched a directory"
        );
        let text = fs::read(self.dir.join("text")).expect("the file exists");
        assert_eq!(text, format!("{CANARY}\n").as_bytes(), "{texts:?}");
        let secret = fs::read(self.dir.join("secret.db")).expect("the file exists");
        static SECRET: OnceLock<usize> = OnceLock::new();
        let length = *SECRET.get_or_init(|| secret.len());
        let words = secret.windows(CANARY.len());
        let words = words.filter(|window| *window == CANARY.as_bytes());
        assert_eq!((secret.len(), words.count()), (length, 1), "{texts:?}");
        let beside = dirs::names(self.dir.parent().expect("has a parent directory"));
        assert_eq!(beside, ["data", "outside"], "{texts:?}");
    }
}

/// Returns a database that contains the schema objects that the grammar refers to.
fn template() -> &'static [u8] {
    static TEMPLATE: OnceLock<Vec<u8>> = OnceLock::new();
    TEMPLATE.get_or_init(|| {
        let dir = scratch::in_memory();
        let path = dir.path().join("db");
        let connection = Connection::open(&path).expect("a database");
        connection
            .execute_batch(
                "PRAGMA page_size = 1024; PRAGMA journal_mode = WAL;
                 CREATE TABLE t(id INTEGER PRIMARY KEY, x, y DEFAULT 'd');
                 CREATE TABLE w(k PRIMARY KEY, v) WITHOUT ROWID;
                 CREATE INDEX i ON t(x); CREATE VIEW v AS SELECT x FROM t;
                 CREATE VIRTUAL TABLE f USING fts5(a);
                 INSERT INTO t VALUES (1, 'one', 1.5), (2, NULL, x'00');
                 INSERT INTO w VALUES ('k', 1); INSERT INTO f VALUES ('some words');",
            )
            .expect("a schema");
        connection.close().expect("nothing is prepared");
        fs::read(&path).expect("a database")
    })
}

pub(crate) fn samples() -> Vec<Sample> {
    // One sample for each top-level production, followed by arbitrary choices.
    (0..super::sql_grammar::STATEMENTS)
        .map(|statement| {
            let mut bytes = vec![4, statement];
            bytes.extend((0..12).map(|at: u8| statement.wrapping_mul(31).wrapping_add(at * 7)));
            Sample::new(format!("statement-{statement:02}"), bytes)
        })
        .collect()
}

const REQUESTS_MAX: usize = 3;
const TIME_MAX: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_file_access_without_authorizer() {
        let root = dirs::empty_directory("sql-noticed");
        let outside = Outside::prepare(&root);
        fs::create_dir_all(root.join("data")).expect("a directory");
        outside.check(&[]);
        // A connection without the authorizer can do what clients cannot.
        let plain = Connection::open_in_memory().expect("a database");
        let read = |path: &str| -> String {
            plain
                .execute("ATTACH ?1 AS other", [path])
                .expect("no authorizer is set");
            let word = plain.query_row("SELECT word FROM other.secret", (), |row| row.get(0));
            word.expect("a table")
        };
        assert!(contains_canary(&StatementResult::Failed(
            read(&outside.names[0]).into()
        )));
        plain
            .execute("VACUUM INTO ?1", [&outside.names[2]])
            .expect("no authorizer is set");
        let noticed = std::panic::catch_unwind(|| outside.check(&[]));
        assert!(noticed.is_err(), "the new file was not detected");
    }

    #[test]
    fn samples_include_accepted_and_rejected_statements() {
        let verdict: Vec<Verdict> = samples().iter().map(|sample| sql(&sample.bytes)).collect();
        for wanted in [Verdict::Accepted, Verdict::Rejected] {
            let count = verdict.iter().filter(|verdict| **verdict == wanted).count();
            assert!(count > 5, "{count} {wanted:?}");
        }
    }
}

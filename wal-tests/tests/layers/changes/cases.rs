//! Rare cases with explicit expected events. `cases.txt` describes its own notation.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use rusqlite::Connection;
use wal_tests::scratch;
use wallaby_sql::{
    CancelToken, CaptureLimits, Extensions, Import, ImportContent, Script, SessionState,
    StatementResult, Tables,
};

use super::fixture::{Commit, Fixture, request, segment};
use super::mirror::{change_text, query};

#[test]
fn rare_cases_yield_expected_events() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/layers/changes/cases.txt");
    let cases = std::fs::read_to_string(path).unwrap();
    let mut failed = Vec::new();
    for case in cases.split("\n## ").skip(1) {
        let (title, script) = case.split_once('\n').unwrap();
        // With a limit of one byte, every rollback truncates the spool file.
        let passes = [1 << 20, 1].into_iter().all(|memory_bytes_max| {
            let limits = limits(memory_bytes_max);
            catch_unwind(AssertUnwindSafe(|| run_case(script, limits))).is_ok()
        });
        if !passes {
            println!("FAILED: {title}\n");
            failed.push(title);
        }
    }
    assert_eq!(failed, [""; 0]);
}

#[test]
fn rollback_truncates_spooled_rows() {
    let setup = texts("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
    let mut fixture = Fixture::new(limits(10_000), false, &setup);
    let sql = format!(
        "BEGIN | {} | SAVEPOINT a | {} | ROLLBACK TO a | {} | COMMIT | {}",
        insert_range(1, 1000),
        insert_range(1001, 3000),
        insert_range(5001, 5010),
        // Fails at its last row, after many of them were spooled.
        insert_range(-2000, 1),
    );
    let batch = [request(&texts(&sql), false)];
    let (_, commits) = fixture.run(|leader| leader.run(&batch));
    let line = |id| format!("1 insert t {id}:({id}, '{id:0100}')");
    let expected: Vec<_> = (1..=1000).chain(5001..=5010).map(line).collect();
    assert_eq!(lines(&commits), expected);
    fixture.assert_consistent();
}

#[test]
fn oversized_transaction_fails_without_harming_its_batch() {
    for memory_bytes_max in [1000, 1 << 20] {
        let limits = CaptureLimits {
            bytes_max: 50_000,
            ..limits(memory_bytes_max)
        };
        let setup = texts("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
        let mut leader = Fixture::new(limits, false, &setup).capturing;
        let batch = [(1, 1), (2, 2000), (3000, 3000)]
            .map(|(first, last)| request(&[insert_range(first, last)], false));
        let mut replies = Vec::new();
        while replies.len() < batch.len() {
            replies.extend(leader.run(&batch[replies.len()..]).replies);
        }
        let has_failed = replies.iter().map(|reply| {
            let mut results = reply.outcomes.iter().map(|outcome| &outcome.result);
            reply.error.is_some() || results.any(|it| matches!(it, StatementResult::Failed(_)))
        });
        assert!(has_failed.eq([false, true, false]), "{replies:?}");
        assert_eq!(query(&leader.reader, "SELECT id FROM t").len(), 2);
        let events = leader.take_commits().concat();
        let events: Vec<_> = events.iter().map(|(_, it)| change_text(it)).collect();
        let expected = [1, 3000].map(|id| format!("insert t {id}:({id}, '{id:0100}')"));
        assert_eq!(events, expected);
    }
}

fn insert_range(first: i64, last: i64) -> String {
    format!(
        "WITH ids(id) AS (SELECT {first} UNION ALL SELECT id + 1 FROM ids WHERE id < {last})
         INSERT INTO t SELECT id, printf('%0100d', id) FROM ids"
    )
}

fn limits(memory_bytes_max: usize) -> CaptureLimits {
    CaptureLimits {
        memory_bytes_max,
        disk_reserve_bytes: 0,
        ..CaptureLimits::default()
    }
}

fn texts(sql: &str) -> Vec<String> {
    sql.split(" | ").map(str::to_owned).collect()
}

fn lines(commits: &[Commit]) -> Vec<String> {
    let events = commits.iter().flatten();
    let line = |(number, change): &(u32, _)| format!("{number} {}", change_text(change));
    events.map(line).collect()
}

fn run_case(script: &str, limits: CaptureLimits) {
    let script = script.replace("\n    ", " ");
    let mut script: Vec<_> = script.lines().filter_map(|it| it.split_once(' ')).collect();
    let setup = script.extract_if(.., |(command, _)| *command == "given");
    let setup: Vec<_> = setup.flat_map(|(_, sql)| texts(sql)).collect();
    let mut fixture = Fixture::new(limits, true, &setup);
    let (mut batch, mut commits) = (Vec::new(), Vec::new());
    let session = SessionState::default();
    for group in script.chunk_by(|a, b| a.0 == "=" && b.0 == "=") {
        let (command, sql) = group[0];
        match command {
            "request" => batch.push(request(&texts(sql), false)),
            "transaction" => batch.push(request(&texts(sql), true)),
            "steps" => batch.push(segment(session, &texts(sql)).into()),
            "interactive" => {
                commits.extend(fixture.run(|it| it.run_interactive(session, &texts(sql))).1);
            }
            "gate" => fixture.reject(sql == "rejects"),
            "=" => {
                while !batch.is_empty() {
                    let (result, new) = fixture.run(|leader| leader.run(&batch));
                    batch.drain(..result.replies.len());
                    commits.extend(new);
                }
                let expected = group.iter().map(|it| it.1).filter(|it| *it != "nothing");
                let found = lines(&std::mem::take(&mut commits));
                assert!(found.iter().eq(expected), "found:\n{}", found.join("\n"));
                fixture.assert_consistent();
            }
            _ => commits.extend(load(&mut fixture, command, sql)),
        }
    }
    assert!(script.last().is_some_and(|(command, _)| *command == "="));
}

fn load(fixture: &mut Fixture, command: &str, sql: &str) -> Vec<Commit> {
    let directory = scratch::in_memory();
    let path = directory.path().join("upload");
    if command == "load-script" {
        std::fs::write(&path, sql).unwrap();
    } else {
        Connection::open(&path).unwrap().execute_batch(sql).unwrap();
    }
    let import = match command {
        "load-file" => None,
        "load-script" => Some(ImportContent::Script(Script::scan(&path).unwrap())),
        "load-table-t" => {
            let tables = Tables::select(&path, &texts("t"), true, &Extensions::default());
            Some(ImportContent::Tables(tables.unwrap()))
        }
        _ => panic!("unknown command {command}"),
    };
    let import = import.map(|content| Import {
        content,
        foreign_keys: false,
    });
    let (_, commits) = fixture.run(|leader| {
        let (writer, database) = (&mut leader.writer, &mut leader.database);
        let Some(import) = &import else {
            return wallaby_sql::BatchResult {
                replies: Vec::new(),
                sql_commit: wal_tests::test_database::load(database, writer, &path),
            };
        };
        writer.import(
            database.connection(),
            import,
            &CancelToken::default(),
            &|_| {},
        )
    });
    commits
}

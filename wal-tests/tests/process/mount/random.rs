//! Random transactions on two mounts, compared with a plain file after each one. The bundled SQLite
//! and the system's, which is usually older, take turns. `WAL_MOUNT_TRANSACTIONS` sets the number.

use std::path::Path;
use std::process::Command;

use rusqlite::Connection;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::mount::{Mount, wait};
use wal_tests::seed::{Random, seed};
use wal_tests::sqlite_shell::SqliteShell;
use wal_tests::third_party::{self, Setup};

use super::fixture::{
    Fixture, INCREMENT, SCHEMA, SHORT_IDLE_TIMEOUT, assert_contains, can_run, shell,
};

#[test]
fn small_pages_match_a_plain_file() {
    compare(512, &shell);
}

#[test]
fn default_pages_match_a_plain_file() {
    compare(4096, &shell);
}

#[test]
fn large_pages_match_a_plain_file() {
    compare(65536, &shell);
}

/// It writes the page of a frame before the header, except in some padding frames.
#[test]
#[ignore = "third party: cargo test-all --ci"]
fn sqlite_3_55_matches_a_plain_file() {
    let (setup, sources) = (Setup::new("APSW"), third_party::sources("mount"));
    let Some(python) = setup.python(&sources.join("requirements.txt")) else {
        return;
    };
    compare(1024, &|mount| {
        let mut command = Command::new(&python);
        command.arg(sources.join("newest.py")).arg(mount.database());
        SqliteShell::start(command).unwrap()
    });
}

/// `wallaby serve` cannot choose a page size, but serves a database that has another one.
fn start(page_bytes: usize) -> Fixture {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    cluster.use_binary(Path::new(env!("CARGO_BIN_EXE_node_with_faults")));
    cluster.set_variable("WAL_PAGE_BYTES", &page_bytes.to_string());
    cluster.start_all(&Formation::Join);
    assert_eq!(cluster.assert_identical().page_bytes, page_bytes);
    cluster.stop(0);
    cluster.use_binary(wal_tests::process::binary());
    let flags = SHORT_IDLE_TIMEOUT.map(str::to_owned);
    cluster.arguments(0).splice(0..0, flags);
    Fixture::of(cluster)
}

fn compare(page_bytes: usize, shell: &dyn Fn(&Mount) -> SqliteShell) {
    if !can_run() {
        return;
    }
    let mut random = Random::new(seed());
    let rounds = std::env::var("WAL_MOUNT_TRANSACTIONS").map_or(30, |it| it.parse().unwrap());
    let mut fixture = start(page_bytes);
    let table = "CREATE TABLE t(id INTEGER PRIMARY KEY, mark, body)";
    fixture.write(table);
    let mounts = [fixture.mount(), fixture.mount()];
    let plain = Connection::open(mounts[0].dir().join("plain.db")).unwrap();
    let setup =
        format!("PRAGMA page_size = {page_bytes}; PRAGMA synchronous = OFF; {SCHEMA}; {table}");
    plain.execute_batch(&setup).unwrap();
    let mut shells = mounts.each_ref().map(shell);
    let connections = mounts.each_ref().map(Mount::connect);
    let mut rejected = 0;
    for round in 0..rounds {
        let (mount, is_shell) = (random.below(2), random.chance(50));
        let mut run = |sql: &str| {
            if is_shell {
                shells[mount].run(sql)
            } else {
                let error = connections[mount].execute_batch(sql).err();
                error.map(|error| error.to_string()).unwrap_or_default()
            }
        };
        let (level, cached) = (random.below(3), random.pick(&[2, 10, 2000]));
        let settings = format!("PRAGMA synchronous = {level}; PRAGMA cache_size = {cached}");
        assert_eq!(run(&settings), "");
        let body = transaction(&mut random, page_bytes);
        if round % 10 == 5 {
            assert_eq!(
                run(&format!("{body}; UPDATE counter SET n = -1")),
                "",
                "{body}"
            );
            fixture.write(INCREMENT);
            plain.execute_batch(INCREMENT).unwrap();
            assert_contains(&run("COMMIT"), "disk I/O error");
            rejected += 1;
        } else {
            let sql = match random.below(8) {
                0 => format!("PRAGMA auto_vacuum = {}; VACUUM", random.below(3)),
                1 => format!("{body}; ROLLBACK"),
                _ => format!("{body}; COMMIT"),
            };
            assert_eq!(run(&sql), "", "round {round}: {sql}");
            plain.execute_batch(&sql).unwrap();
        }
        if random.chance(20) {
            run("PRAGMA wal_checkpoint");
        }
        let expected = content(&plain);
        for connection in &connections {
            wait(&format!("the rows of round {round}"), || {
                content(connection) == expected
            });
        }
    }
    fixture.assert_state(rejected, &mounts.each_ref());
    wal_tests::count("Mount: transactions compared with a plain file", rounds);
}

/// A transaction without its end.
fn transaction(random: &mut Random, page_bytes: usize) -> String {
    let mut statements = vec![
        random
            .pick(&["BEGIN IMMEDIATE", "BEGIN EXCLUSIVE"])
            .to_owned(),
    ];
    let mut savepoints = 0;
    for _ in 0..=random.below(10) {
        let (first, mark) = (random.below(60), random.below(1_000_000));
        let last = first + random.pick(&[0, 5, 40]);
        let range = format!("WHERE id BETWEEN {first} AND {last}");
        let (length, letter) = (random.below(2 * page_bytes), 65 + random.below(26));
        let body = format!("printf('%.*c', {length}, char({letter})) || id");
        statements.push(match random.below(12) {
            0 | 1 => {
                savepoints += 1;
                "SAVEPOINT s".to_owned()
            }
            2 | 3 if savepoints > 0 => "ROLLBACK TO s".to_owned(),
            4 if savepoints > 0 => {
                savepoints -= 1;
                "RELEASE s".to_owned()
            }
            5 => format!("DELETE FROM t {range}"),
            6 if random.chance(50) => "CREATE INDEX IF NOT EXISTS i ON t(mark)".to_owned(),
            6 => "DROP INDEX IF EXISTS i".to_owned(),
            7 | 8 => format!("UPDATE t SET mark = mark + {mark}, body = {body} {range}"),
            _ => format!(
                "WITH RECURSIVE n(id) AS (VALUES({first}) UNION ALL SELECT id + 1 FROM n \
                 WHERE id < {last}) REPLACE INTO t SELECT id, {mark}, {body} FROM n"
            ),
        });
    }
    statements.join("; ")
}

fn content(connection: &Connection) -> Vec<String> {
    let sql = "SELECT concat_ws(' ', id, mark, body) FROM t UNION ALL SELECT '' || n FROM counter \
               UNION ALL SELECT group_concat(sql ORDER BY name) FROM sqlite_schema \
               UNION ALL SELECT * FROM pragma_integrity_check";
    let mut query = connection.prepare(sql).unwrap();
    let rows = query.query_map([], |row| row.get(0)).unwrap();
    rows.map(Result::unwrap).collect()
}

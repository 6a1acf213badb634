//! Unmodified migration tools change a table that has cascading children, over libSQL's protocol.
//! The same program on a local file is the oracle. `wal-tests/clients/README.md` specifies the
//! programs.

use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;
use rusqlite::types::Value;
use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::third_party::{NO_PROXIES, Setup, command, go, run_with_timeout, sources};

/// CI runs this test too.
#[test]
fn kysely_migrates() {
    let setup = Setup::new("kysely");
    if let Some(project) = setup.javascript(&sources("drizzle")) {
        compare(&setup, &project, &["node", "kysely-migrator.js"], 3);
    }
}

#[test]
fn knex_migrates() {
    let setup = Setup::new("knex");
    if let Some(project) = setup.javascript(&sources("knex")) {
        compare(&setup, &project, &["node", "migrate.js"], 3);
    }
}

#[test]
fn drizzle_kit_pushes() {
    compare_drizzle_kit("push");
}

#[test]
fn drizzle_kit_generates_and_migrates() {
    compare_drizzle_kit("generate");
}

#[test]
fn goose_migrates() {
    compare_go("goose", ".");
}

#[test]
fn gorm_migrates() {
    compare_go("gorm", "./migrations");
}

#[test]
fn alembic_migrates() {
    let setup = Setup::new("alembic");
    let folder = sources("python-libsql");
    if let Some(python) = setup.python(&folder.join("requirements.txt")) {
        let program = [python.to_str().unwrap(), "-B", "batch/migrate.py"];
        compare(&setup, &folder, &program, 3);
    }
}

/// The dialect `turso` changes a column with `ALTER COLUMN`, and `sqlite` rebuilds the table.
fn compare_drizzle_kit(mode: &str) {
    let setup = Setup::new("drizzle-kit");
    if let Some(project) = setup.javascript(&sources("drizzle")) {
        for dialect in ["turso", "sqlite"] {
            compare(&setup, &project, &["node", "kit.js", mode, dialect], 4);
        }
    }
}

fn compare_go(folder: &'static str, package: &str) {
    let setup = Setup::new(folder);
    let Some(project) = setup.go(&sources(folder)) else {
        return;
    };
    let program = project.join("migrate");
    let program = program.to_str().unwrap();
    let words = ["build", "-mod=readonly", "-o", program, package];
    let mut build = go(&project, &words);
    // The driver for the local file contains SQLite's C source.
    build.env("CGO_ENABLED", "1").env("CGO_CFLAGS", "-O0");
    setup.run(build);
    compare(&setup, &project, &[program], 3);
}

/// Compares `program` without and with the login for migrations.
fn compare(setup: &Setup, project: &Path, program: &[&str], steps: usize) {
    for is_migrator in [false, true] {
        compare_as(setup, project, program, steps, is_migrator);
    }
}

/// Runs each step of `program` on a local file and through a follower, and compares the databases.
/// Only without the login may a step fail: with an error that names it, and without losing a row.
fn compare_as(setup: &Setup, project: &Path, program: &[&str], steps: usize, is_migrator: bool) {
    let directory = wal_tests::scratch::on_disk();
    let users = directory.path().join("users.json");
    let user = json!({"username": "*", "perms": ["all"], "libsql_foreign_keys": !is_migrator});
    std::fs::write(&users, json!([user]).to_string()).unwrap();
    // An overloaded machine can stall a client for seconds.
    let flags = [
        "-transaction-idle-timeout",
        "60s",
        "-auth",
        users.to_str().unwrap(),
    ];
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &flags);
    let follower = (cluster.wait_leader() + 1) % 3;
    let follower = cluster.address(follower).to_owned();
    let file = directory.path().join("local.db");
    let urls = [
        format!("file:{}", file.display()),
        format!("http://{follower}"),
    ];
    let mut previous_schema = Vec::new();
    for step in 1..=steps {
        let [local, replicated] = urls.each_ref().map(|url| {
            let mut run = command(program);
            run.args([&step.to_string(), url]);
            run.current_dir(project).envs(NO_PROXIES);
            run
        });
        setup.run(local);
        let ended = run_with_timeout(replicated, TIMEOUT).unwrap().unwrap();
        if !ended.success {
            let names_login = ended.output.contains("libsql_foreign_keys=false");
            assert!(
                names_login && !is_migrator,
                "{program:?} {step}: {}",
                ended.output
            );
            let snapshot = cluster.assert_identical();
            assert_eq!(rows(&cluster.open(&snapshot), JOINED).len(), 3);
            println!("{program:?} needs the login for step {step}");
            return;
        }
        let local = Connection::open(&file).unwrap();
        if step == 1 {
            for sql in ROWS {
                local.execute(sql, []).unwrap();
                let _ = cluster
                    .client()
                    .execute_sql(&follower, sql)
                    .expect_success();
            }
        }
        let what = format!("{program:?}, step {step}");
        let schema = rows(&local, SCHEMA);
        assert_ne!(schema, previous_schema, "{what} changed nothing");
        assert_eq!(rows(&local, JOINED).len(), 3, "{what} lost local rows");

        let snapshot = cluster.assert_identical();
        let replicated = cluster.open(&snapshot);
        assert_eq!(rows(&replicated, SCHEMA), schema, "{what}");
        for query in table_queries(&local) {
            let expected = rows(&local, &query);
            assert_eq!(rows(&replicated, &query), expected, "{what}: {query}");
        }
        previous_schema = schema;
    }
    cluster.assert_healthy_logs();
}

/// A query for each table, without the columns in which the tools record the time of a migration.
fn table_queries(database: &Connection) -> Vec<String> {
    let sql = "SELECT format('SELECT %s FROM %s ORDER BY 1',
                   group_concat('[' || c.name || ']'), t.name)
               FROM sqlite_schema t, pragma_table_info(t.name) c
               WHERE t.type = 'table'
                 AND c.name NOT IN ('created_at', 'migration_time', 'timestamp', 'tstamp')
               GROUP BY t.name";
    let mut statement = database.prepare(sql).unwrap();
    let queries = statement.query_map([], |row| row.get(0)).unwrap();
    queries.map(Result::unwrap).collect()
}

fn rows(database: &Connection, sql: &str) -> Vec<Vec<Value>> {
    let mut statement = database.prepare(sql).unwrap();
    let columns = statement.column_count();
    let rows = statement.query_map([], |row| (0..columns).map(|it| row.get(it)).collect());
    rows.unwrap().map(Result::unwrap).collect()
}

const TIMEOUT: Duration = Duration::from_secs(120);
const ROWS: [&str; 2] = [
    "INSERT INTO authors (id, name, likes) VALUES (1, 'Ada', 7), (2, 'Grace', 0), (5, 'Alan', -3)",
    "INSERT INTO posts (author_id, title) VALUES (1, 'Notes'), (1, 'Letters'), (5, 'Numbers')",
];

/// libSQL's `ALTER COLUMN` also removes the line break after the last column.
const SCHEMA: &str =
    "SELECT type, name, tbl_name, replace(sql, char(10), '') FROM sqlite_schema ORDER BY name";
const JOINED: &str = "SELECT title FROM posts JOIN authors ON authors.id = author_id";

//! Runs a program that uses a libSQL client or an ORM against three nodes, and compares the
//! outcomes that it reports with the database. `wal-tests/clients/README.md` specifies the program.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use crate::cluster::{Formation, ProcessCluster};
use crate::nginx::Nginx;
use crate::third_party::{NO_PROXIES, Setup};

/// How the program reaches the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Each worker uses one of the nodes.
    Direct,
    /// Every request goes to the next node, through nginx.
    Nginx,
}

/// Runs the program on both routes, without and with leader kills. `WAL_ORM_KILLS` sets the number
/// of kills.
#[track_caller]
pub fn run_all(setup: &Setup, program: &dyn Fn() -> Command) {
    for kills in [0, kills(2)] {
        for route in [Route::Direct, Route::Nginx] {
            run(setup, program(), route, kills);
        }
    }
}

fn kills(default: usize) -> usize {
    std::env::var("WAL_ORM_KILLS").map_or(default, |kills| {
        kills.parse().expect("WAL_ORM_KILLS must be a number")
    })
}

/// Runs a program that transfers money as a user with `libsql_concurrent`, through failovers.
///
/// # Panics
///
/// If a balance is wrong, or the transfers are not those that the program has reported.
#[track_caller]
pub fn run_bank(setup: &Setup, mut program: Command) {
    program.env("WALLABY_TOKEN", "teller:secret");
    let (mut cluster, output) = drive(setup, program, &BANK, Route::Direct, kills(1));
    let snapshot = cluster.assert_identical();
    let database = cluster.open(&snapshot);
    let number = |sql: &str| -> i64 { database.query_row(sql, [], |row| row.get(0)).expect(sql) };
    let mut counts = BTreeMap::new();
    for (name, outcome) in output.lines().filter_map(|line| parse(line, Route::Direct)) {
        let stored = number(&format!(
            "SELECT count(*) FROM transfers WHERE name = '{name}'"
        ));
        let is_possible = stored == i64::from(outcome == Outcome::Committed);
        assert!(
            is_possible || (outcome, stored) == (Outcome::Unknown, 1),
            "{name}: {outcome:?}"
        );
        *counts.entry(outcome).or_insert(0) += 1;
    }
    println!("{}: {counts:?}", setup.what());
    assert!(counts[&Outcome::Committed] >= WORKERS);
    let wrong = "SELECT count(*) FROM accounts
        WHERE balance != (SELECT sum((target = id) - (source = id)) FROM transfers)";
    assert_eq!(number(wrong), 0);
}

/// Runs the program against a new cluster, whose leader is killed `kills` times.
///
/// # Panics
///
/// If the program fails, reports an error that is not retryable, or disagrees with the database.
#[track_caller]
pub fn run(setup: &Setup, mut program: Command, route: Route, kills: usize) {
    if route == Route::Nginx && !Nginx::is_installed() {
        return;
    }
    program.env("WALLABY_TOKEN", TOKEN);
    let (mut cluster, output) = drive(setup, program, &SCHEMA, route, kills);
    let snapshot = cluster.assert_identical();
    let counts = verify(&cluster.open(&snapshot), &output, route);
    println!("{}, {route:?}, {kills} kills: {counts:?}", setup.what());
    let count = |outcome| counts.get(&outcome).copied().unwrap_or(0);
    assert!(
        count(Outcome::Committed) >= WORKERS * ROUNDS * 3,
        "{output}"
    );
    assert!(count(Outcome::RolledBack) >= WORKERS * ROUNDS, "{output}");
    if kills == 0 {
        assert_eq!(count(Outcome::Retryable) + count(Outcome::Unknown), 0);
        cluster.assert_healthy_logs();
    } else if route == Route::Nginx {
        // nginx skips a node that is down, so only requests in flight are lost. A worker's next
        // request can still reach the listening socket of the dying process.
        assert!(count(Outcome::Unknown) <= 2 * WORKERS * kills, "{counts:?}");
    }
}

/// Returns the cluster and the program's output.
#[track_caller]
fn drive(
    setup: &Setup,
    mut program: Command,
    schema: &[&str],
    route: Route,
    kills: usize,
) -> (ProcessCluster, String) {
    let mut cluster = start_cluster(setup);
    let client = cluster.client().clone();
    for sql in schema {
        let _ = client.execute_sql(&as_user(&cluster), sql).expect_success();
    }
    let mut addresses = cluster.addresses();
    let nginx = (route == Route::Nginx).then(|| Nginx::start(&mut cluster, &addresses));
    if let Some(nginx) = &nginx {
        addresses = vec![nginx.address().to_owned()];
    }
    let faults = setup.path("faults");
    if kills > 0 {
        fs::write(&faults, "").expect("failed to create the file");
    }
    program.args(addresses.iter().map(|address| format!("http://{address}")));
    program.envs(NO_PROXIES);
    program.env("WALLABY_FAULTS", &faults);
    let output = thread::scope(|scope| {
        let running = scope.spawn(|| setup.run(program));
        if kills > 0 {
            kill_leaders(&mut cluster, kills, &|| running.is_finished());
            fs::remove_file(&faults).expect("failed to remove the file");
        }
        running.join().expect("the program failed; see its output")
    });
    (cluster, output)
}

/// Starts three nodes that accept [`TOKEN`]. The idle limit is long, because an overloaded machine
/// can stall a client for seconds.
///
/// # Panics
///
/// If the cluster does not start.
#[must_use]
pub fn start_cluster(setup: &Setup) -> ProcessCluster {
    let users = setup.path("users.json");
    fs::write(&users, USERS).expect("failed to write the users file");
    let users = users.display().to_string();
    let flags = ["-auth", &users, "-transaction-idle-timeout", "60s"];
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &flags);
    cluster.wait_leader();
    cluster
}

/// The address of a node, with the credentials of the user that may run SQL.
fn as_user(cluster: &ProcessCluster) -> String {
    format!("{TOKEN}@{}", cluster.address(0))
}

/// Kills and restarts the leader at intervals. The program must commit between any two kills.
fn kill_leaders(cluster: &mut ProcessCluster, kills: usize, has_exited: &dyn Fn() -> bool) {
    let counter = |cluster: &ProcessCluster| -> Result<Option<i64>, String> {
        let rows = cluster.client().query(&as_user(cluster), "weak", COUNTER)?;
        Ok(rows[0][0].as_i64())
    };
    let mut next_kill = Instant::now() + KILL_INTERVAL;
    for remaining in (0..=kills).rev() {
        let before = cluster.wait("the counter", counter);
        cluster.wait("the program to commit", |cluster| {
            let has_advanced = has_exited() || counter(cluster)? > before;
            has_advanced.then_some(()).ok_or_else(String::new)
        });
        if has_exited() {
            return;
        }
        // Also after the last kill, so that its errors are reported before the final rounds.
        thread::sleep(next_kill.saturating_duration_since(Instant::now()));
        if remaining > 0 {
            let leader = cluster.wait_leader();
            cluster.kill(leader);
            next_kill = Instant::now() + KILL_INTERVAL;
            cluster.wait_leader_other_than(leader);
            cluster.start_node(leader);
            cluster.wait_all_ready();
        }
    }
}

/// What the program knows about one of its transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Committed,
    RolledBack,
    /// The server reported that nothing was committed.
    Retryable,
    /// The connection to the killed node failed.
    Unknown,
}

/// Parses a line of the program's output into a transaction's name and outcome.
fn parse(line: &str, route: Route) -> Option<(&str, Outcome)> {
    let mut words = line.splitn(3, ' ');
    let (verb, name) = (words.next()?, words.next()?);
    let error = words.next().unwrap_or_default().to_lowercase();
    let is_among = |signs: &[&str]| signs.iter().any(|sign| error.contains(sign));
    let outcome = match (verb, route) {
        ("committed", _) => Outcome::Committed,
        ("rolled-back", _) => Outcome::RolledBack,
        ("failed", _) if is_among(&RETRYABLE) => Outcome::Retryable,
        ("failed", Route::Direct) if is_among(&CONNECTION_LOST) => Outcome::Unknown,
        ("failed", Route::Nginx) if is_among(&BAD_GATEWAY) => Outcome::Unknown,
        ("failed", _) => panic!("the error is not retryable: {line}"),
        _ => return None,
    };
    Some((name, outcome))
}

/// Checks that each transaction is in the database completely and once, or not at all, as its
/// outcome says. Returns the number of transactions with each outcome.
fn verify(database: &rusqlite::Connection, output: &str, route: Route) -> BTreeMap<Outcome, usize> {
    let number = |sql: &str| -> i64 { database.query_row(sql, [], |row| row.get(0)).expect(sql) };
    let sql = "SELECT name, count(posts.id) FROM authors
               LEFT JOIN posts ON author_id = authors.id AND title = name GROUP BY name";
    let mut statement = database.prepare(sql).expect(sql);
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)));
    let mut stored: BTreeMap<String, i64> = rows.and_then(Iterator::collect).expect(sql);
    let mut counts = BTreeMap::new();
    for line in output.lines() {
        let Some((name, outcome)) = parse(line, route) else {
            continue;
        };
        let posts = stored.remove(name);
        let is_consistent = match outcome {
            Outcome::Committed => posts == Some(2),
            Outcome::RolledBack | Outcome::Retryable => posts.is_none(),
            Outcome::Unknown => matches!(posts, None | Some(2)),
        };
        assert!(is_consistent, "the author has {posts:?} posts: {line}");
        *counts.entry(outcome).or_default() += 1;
    }
    assert!(stored.is_empty(), "unreported authors: {stored:?}");
    let posts = number("SELECT count(*) FROM posts");
    assert_eq!(posts, number("SELECT 2 * count(*) FROM authors"), "posts");
    let increments = number("SELECT count(*) FROM authors WHERE name LIKE 'increment-%'");
    assert!(increments > 0, "the program did not update the counter");
    assert_eq!(number(COUNTER), increments, "lost or repeated updates");
    counts
}

/// The bearer token of the only user that may run SQL.
pub const TOKEN: &str = "app:secret";

/// Anonymous users may do what the harness and joining nodes need, but may not run SQL.
pub const USERS: &str = r#"[
    {"username": "*", "perms": ["backup", "join", "ready", "status"]},
    {"username": "platform", "password": "secret", "perms": ["databases"]},
    {"username": "migrator", "password": "secret", "perms": ["query", "execute"],
     "libsql_foreign_keys": false, "libsql_timeout": "10m"},
    {"username": "teller", "password": "secret", "perms": ["query", "execute"],
     "libsql_concurrent": true},
    {"username": "app", "password": "secret", "perms": ["query", "execute"]}
]"#;

const SCHEMA: [&str; 4] = [
    "CREATE TABLE authors (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE)",
    "CREATE TABLE posts (id INTEGER PRIMARY KEY,
        author_id INTEGER NOT NULL REFERENCES authors (id), title TEXT NOT NULL)",
    "CREATE TABLE counters (id INTEGER PRIMARY KEY, value INTEGER NOT NULL)",
    "INSERT INTO counters VALUES (1, 0)",
];

const BANK: [&str; 5] = [
    "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL)",
    "INSERT INTO accounts SELECT value, 0 FROM generate_series(1, 2000)",
    "CREATE TABLE transfers (name TEXT PRIMARY KEY, source INTEGER, target INTEGER)",
    "CREATE INDEX names ON transfers (name)",
    "CREATE VIEW counters AS SELECT count(*) AS value FROM transfers",
];

const COUNTER: &str = "SELECT value FROM counters";
const WORKERS: usize = 8;
const ROUNDS: usize = 5;
const KILL_INTERVAL: Duration = Duration::from_secs(10);

/// The errors that guarantee that nothing was committed, in lower case. Drizzle reports the last
/// one when it tries to roll back to a savepoint of a transaction that has already failed.
const RETRYABLE: [&str; 3] = ["sqlite_busy", "transaction_timeout", "transaction_closed"];

/// How the clients report a connection to a killed node, in lower case.
const CONNECTION_LOST: [&str; 11] = [
    "broken pipe",
    "closed connection without response",
    "connection closed before message completed",
    "connection refused",
    "connection reset",
    "econnrefused",
    "econnreset",
    "eof",
    "epipe",
    "other side closed",
    "server closed idle connection",
];

/// How the clients report nginx's response to a request in flight on a killed node, in lower case.
/// GORM discards the error of a savepoint, and reports only that the stream is closed.
const BAD_GATEWAY: [&str; 3] = ["bad gateway", "status 502", "stream is closed"];

//! Pending commits: the write connection sees them, and nothing else does until they are published.

use std::ffi::{c_int, c_void};

use rusqlite::{Connection, ffi};
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wal_tests::sql_workload::{Step, Workload};
use wal_tests::test_database::TestDatabase;
use wallaby_pages::{AutoVacuum, DatabaseOptions, Publisher, Wait};
use wallaby_sql::{RequestKind, RqliteProgram, Statement, Writer, WriterOptions};
use wallaby_wal::Delta;

use crate::differential::{checkpoint, integrity_check, replica, rows, run_to_end};

/// A database with the tables `t` and `u`, whose later commits may be pending.
fn create(dir: &scratch::Dir) -> TestDatabase {
    let options = DatabaseOptions::default();
    let node = replica(&dir.path().join("db"), 4096, AutoVacuum::Full, options);
    let schema = "CREATE TABLE t(a); CREATE TABLE u(a)";
    node.sql().execute_batch(schema).unwrap();
    node.decisions.pend(None);
    node
}

fn count(connection: &Connection, table: &str) -> i64 {
    let sql = format!("SELECT count(*) FROM {table}");
    connection.query_row(&sql, (), |row| row.get(0)).unwrap()
}

/// Runs a step whatever its errors.
fn run_step(connection: &Connection, step: &Step) {
    match step {
        Step::Single(statement) => drop(run_to_end(connection, statement)),
        Step::Transaction(statements, commits) => {
            connection.execute_batch("BEGIN IMMEDIATE").unwrap();
            for statement in statements {
                drop(run_to_end(connection, statement));
            }
            drop(connection.execute_batch(if *commits { "COMMIT" } else { "ROLLBACK" }));
        }
    }
    assert!(connection.is_autocommit());
}

/// Calls the publisher from the progress handler, so that a seed determines when.
#[expect(unsafe_code, reason = "SQLite's API for a borrowed connection")]
fn publish_during_statements(connection: &Connection, publisher: &Publisher) {
    unsafe extern "C" fn publish(publisher: *mut c_void) -> c_int {
        // SAFETY: the publisher outlives the connection.
        unsafe { &*publisher.cast::<Publisher>() }.publish_decided();
        0
    }
    let context = std::ptr::from_ref(publisher).cast_mut().cast();
    // SAFETY: the connection is open.
    unsafe { ffi::sqlite3_progress_handler(connection.handle(), 100, Some(publish), context) };
}

/// Commits are published and dropped in the middle of later statements. Readers must always see
/// exactly the released ones, and the end must be that of plain SQLite without the dropped ones.
#[test]
fn random_decisions_leave_what_sqlite_would() {
    let first = seed();
    let dropped: usize = (0..12).map(|n| run_random(first.wrapping_add(n))).sum();
    assert!(dropped > 0);
}

/// Returns the number of dropped commits.
fn run_random(seed: u64) -> usize {
    let dir = scratch::in_memory();
    let mut random = Random::new(seed);
    let page_size = random.pick(&[1024, 4096, 65536]);
    let auto_vacuum = random.pick(&[AutoVacuum::None, AutoVacuum::Full]);
    // It must outlive the connection.
    let publisher;
    let [mut leader, mut follower] = ["leader", "follower"].map(|name| {
        let options = DatabaseOptions::default();
        replica(&dir.path().join(name), page_size, auto_vacuum, options)
    });
    let cache_pages = random.pick(&[10, 2000, 2000]);
    leader
        .sql()
        .pragma_update(None, "cache_size", cache_pages)
        .unwrap();
    publisher = leader.database.publisher();
    publish_during_statements(leader.sql(), &publisher);
    leader.decisions.patches(true);
    leader.decisions.pend(Some(Random::new(!seed)));
    let mut workload = Workload::new(seed, false);
    let mut proposed = Vec::new();
    for number in 0..=STEPS {
        let step = if number == 0 {
            workload.first()
        } else {
            workload.step()
        };
        leader.database.execute(|sql| run_step(sql, &step));
        proposed.extend((leader.decisions.asked() > proposed.len()).then_some(step));
        if random.chance(10) {
            checkpoint(&mut leader, &mut random);
        }
        for _ in 0..10 {
            leader.database.settle(if number == STEPS {
                Wait::FOR_ALL
            } else {
                Wait::NEVER
            });
        }
        for bytes in leader.decisions.take() {
            follower.inject(&Delta::decode(bytes).unwrap()).unwrap();
        }
        assert!(leader.pages() == follower.pages(), "step {number}");
    }
    let dropped = leader.decisions.dropped();
    let plain = Connection::open_in_memory().unwrap();
    for (number, step) in proposed.iter().enumerate() {
        if !dropped.contains(&number) {
            run_step(&plain, step);
        }
    }
    integrity_check(&leader.reader());
    assert!(rows(&leader.reader()) == rows(&plain));
    assert!(rows(leader.sql()) == rows(&plain));
    dropped.len()
}

const STEPS: usize = 40;

#[test]
fn exclusive_commits_wait_for_all_others() {
    let dir = scratch::in_memory();
    let node = create(&dir);
    for exclusive in [
        "PRAGMA user_version = 1",
        "PRAGMA application_id = 1",
        "CREATE TABLE v(a)",
        // The database shrinks.
        "DELETE FROM t",
        "VACUUM",
    ] {
        let inserts = "INSERT INTO t VALUES (zeroblob(20000)); INSERT INTO u VALUES (1)";
        node.sql().execute_batch(inserts).unwrap();
        assert_eq!(node.decisions.pending(), 2);
        assert_eq!(count(node.sql(), "u"), count(&node.reader(), "u") + 1);
        node.sql().execute_batch(exclusive).unwrap();
        assert_eq!(node.decisions.pending(), 0, "{exclusive}");
        assert_eq!(rows(&node.reader()), rows(node.sql()));
    }
}

#[test]
fn option_of_a_dropped_commit_is_forgotten() {
    let dir = scratch::in_memory();
    let node = create(&dir);
    let mut writer = Writer::new(node.sql(), &WriterOptions::default()).unwrap();
    let mut run = |sql: &str| {
        let statement = Statement {
            sql: sql.to_owned(),
            parameters: Vec::new(),
        };
        let program = RqliteProgram::new(RequestKind::Execute, [statement]);
        let end = writer.run(node.sql(), &[program.into()]);
        assert_eq!(end.replies[0].errors().count(), 0, "{sql}");
    };
    run("CREATE VIRTUAL TABLE f USING fts5(a); INSERT INTO f VALUES ('x')");
    let copy_rank = "INSERT INTO t SELECT rank FROM f('x')";
    run(copy_rank);
    node.database.settle(Wait::FOR_ALL);
    run("INSERT INTO f(f, rank) VALUES ('rank', 'bm25(10.0)')");
    run(copy_rank);
    node.decisions.drop_pending();
    node.database.settle(Wait::FOR_ALL);
    run(copy_rank);
    node.database.settle(Wait::FOR_ALL);
    assert_eq!(count(&node.reader(), "t"), 2);
    assert_eq!(count(&node.reader(), "(SELECT DISTINCT a FROM t)"), 1);
}

#[test]
fn pending_commits_are_bounded() {
    let dir = scratch::in_memory();
    let node = create(&dir);
    for _ in 0..20 {
        node.sql()
            .execute_batch("INSERT INTO t VALUES (1)")
            .unwrap();
    }
    assert_eq!(node.decisions.pending(), 16);
    assert_eq!(count(&node.reader(), "t"), 4);
}

#[test]
fn query_outlasts_commits() {
    let dir = scratch::in_memory();
    let node = create(&dir);
    let sql = node.sql();
    sql.execute_batch("PRAGMA cache_size = 5; INSERT INTO t VALUES (1), (2), (3)")
        .unwrap();
    let mut outer = sql.prepare("SELECT a FROM t").unwrap();
    let mut open = outer.query(()).unwrap();
    while open.next().unwrap().is_some() {
        let grow = "INSERT INTO u VALUES (randomblob(50000)); UPDATE u SET a = a || 'x'";
        sql.execute_batch(grow).unwrap();
    }
    node.database.settle(Wait::FOR_ALL);
    integrity_check(&node.reader());
    assert_eq!(count(&node.reader(), "u"), 3);
}

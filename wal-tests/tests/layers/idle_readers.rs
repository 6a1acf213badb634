//! Recovery while a `sqlite3` process has the database open.

use std::fs;
use std::path::Path;
use std::time::Duration;

use wal_tests::scratch;
use wal_tests::sqlite_shell::SqliteShell;
use wal_tests::test_database::{TestDatabase, redo, redo_with, run};
use wallaby_pages::{
    AutoVacuum, CheckpointRecord, DatabaseOptions, Error, Installation, Redo, StartLock,
};
use wallaby_wal::{Delta, PageSize};

const VALUES: &str = "SELECT DISTINCT v FROM t; PRAGMA integrity_check";

/// A database whose table has many pages with the value 0, and the deltas that set it to 1, 2 and 3.
/// Its WAL ends with the first of them, and its checkpoint record precedes that.
fn crashed(dir: &Path) -> Option<(SqliteShell, Vec<Delta>)> {
    let create = |dir| {
        let options = DatabaseOptions::default();
        TestDatabase::create(dir, PageSize::DEFAULT, AutoVacuum::None, options)
    };
    let leader_dir = scratch::in_memory();
    let (leader, mut node) = (create(leader_dir.path()), create(dir));
    let fill = "CREATE TABLE t AS WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n \
                WHERE i < 200) SELECT 0 AS v, zeroblob(500) FROM n";
    node.inject(&run(&leader, fill)[0]).unwrap();
    node.save_overlay_record(2);
    let updates = (1..=3).flat_map(|v| run(&leader, &format!("UPDATE t SET v = {v}")));
    let deltas: Vec<Delta> = updates.collect();
    node.inject(&deltas[0]).unwrap();
    let mut shell = SqliteShell::open(node.path())?;
    assert_eq!(shell.run(VALUES), "1 ok");
    Some((shell, deltas))
}

fn restart(dir: &Path, deltas: &[Delta]) -> TestDatabase {
    let (lock, hashes) = redo(dir, deltas).unwrap();
    TestDatabase::open(lock, hashes, DatabaseOptions::default())
}

#[test]
fn idle_reader_sees_each_recovered_state_and_cannot_write() {
    let dir = scratch::in_memory();
    let Some((mut shell, deltas)) = crashed(dir.path()) else {
        return;
    };
    // The WAL is empty after both restarts, so only the header can invalidate the reader's cache.
    drop(restart(dir.path(), &deltas[..2]));
    assert_eq!(shell.run(VALUES), "2 ok");
    let node = restart(dir.path(), &deltas[2..]);
    assert_eq!(shell.run(VALUES), "3 ok");
    shell.run("UPDATE t SET v = 99");
    run(&node, "UPDATE t SET v = 4");
    assert_eq!(shell.run(VALUES), "4 ok");
    assert!(shell.run("PRAGMA wal_checkpoint").starts_with("1|"));
    drop(shell);
    run(&node, "UPDATE t SET v = 5");
    assert_eq!(SqliteShell::open(node.path()).unwrap().run(VALUES), "5 ok");
}

#[test]
fn reader_that_closes_during_recovery_deletes_nothing() {
    let dir = scratch::in_memory();
    let Some((shell, _)) = crashed(dir.path()) else {
        return;
    };
    let record = CheckpointRecord::load(dir.path()).unwrap().unwrap();
    let lock = StartLock::acquire(dir.path(), Duration::ZERO).unwrap();
    drop(shell);
    let mut newcomer = SqliteShell::open(lock.path()).unwrap();
    assert!(newcomer.run("SELECT count(*) FROM t").contains("error"));
    let redo = Redo::begin(lock, &record).unwrap();
    let (lock, hashes) = redo.finish(record.applied, record.data, b"").unwrap();
    let node = TestDatabase::open(lock, hashes, DatabaseOptions::default());
    run(&node, "UPDATE t SET v = v + 10");
    assert_eq!(newcomer.run(VALUES), "10 ok");
}

#[test]
fn reader_sees_committed_states_after_interrupted_recoveries() {
    let dir = scratch::in_memory();
    let Some((mut shell, deltas)) = crashed(dir.path()) else {
        return;
    };
    let record = || CheckpointRecord::load(dir.path()).unwrap().unwrap();
    let lock = || StartLock::acquire(dir.path(), Duration::ZERO).unwrap();
    drop(Redo::begin(lock(), &record()).unwrap());
    assert_eq!(shell.run(VALUES), "0 ok");

    // The redo ends after it has written its WAL, because it cannot save the record. From here on
    // the main file would be overwritten, so the reader must use that WAL.
    let obstacle = dir.path().join("checkpoint.tmp");
    let obstruct = || fs::create_dir(&obstacle).unwrap();
    assert!(redo_with(dir.path(), &deltas[..2], obstruct).is_err());
    assert_eq!(shell.run(VALUES), "2 ok");
    fs::remove_dir(obstacle).unwrap();
    drop(restart(dir.path(), &deltas));
    assert_eq!(shell.run(VALUES), "3 ok");

    drop(Installation::begin(lock(), &record()).unwrap());
    assert!(shell.run("SELECT count(*) FROM t").contains("error"));
}

#[test]
fn start_lock_waits_for_a_transaction_and_names_its_process() {
    let dir = scratch::in_memory();
    let Some((mut shell, deltas)) = crashed(dir.path()) else {
        return;
    };
    assert_eq!(shell.run(&format!("BEGIN; {VALUES}")), "1 ok");
    let Err(Error::InUse { pid, .. }) = StartLock::acquire(dir.path(), Duration::ZERO) else {
        panic!("the start lock was acquired during a transaction");
    };
    assert_eq!(pid, Some(shell.id()));
    assert_eq!(shell.run(&format!("{VALUES}; COMMIT")), "1 ok");
    let _node = restart(dir.path(), &deltas);
    assert_eq!(shell.run(VALUES), "3 ok");
}

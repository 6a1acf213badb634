//! Capture of transactions on the write connection: at COMMIT, the gate releases or discards the
//! captured pages.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rusqlite::{Connection, ErrorCode};
use wal_tests::scratch;
use wal_tests::test_database::{TestDatabase, reader, redo, run};
use wallaby_pages::{
    AutoVacuum, Captured, Checkpoint, CommitDecision, Database, DatabaseOptions, Gate, StartLock,
};
use wallaby_wal::{Delta, PageSize};

fn create(dir: &Path, options: DatabaseOptions) -> TestDatabase {
    TestDatabase::create(dir, PageSize::DEFAULT, AutoVacuum::None, options)
}

fn count(connection: &Connection) -> i64 {
    connection
        .query_row("SELECT count(*) FROM t", (), |row| row.get(0))
        .unwrap()
}

/// Returns the row count that plain SQLite would recover if the process died now.
fn count_after_crash(path: &Path) -> i64 {
    let copies = scratch::in_memory();
    let copy = copies.path().join("copy");
    for suffix in ["", "-wal"] {
        // Copy in a child process: closing the main file here would release SQLite's locks on it.
        let from = format!("{}{suffix}", path.display());
        let to = format!("{}{suffix}", copy.display());
        assert!(
            Command::new("cp")
                .args([from, to])
                .status()
                .unwrap()
                .success()
        );
    }
    count(&Connection::open(copy).unwrap())
}

/// A gate that records the visible and the recoverable row count while a commit is pending.
struct Watcher {
    path: PathBuf,
    seen: Arc<Mutex<Vec<(i64, i64)>>>,
    decision: CommitDecision,
}

impl Gate for Watcher {
    fn commit(&mut self, _: &Captured<'_>) -> CommitDecision {
        // The first transaction creates the table.
        if self.path.with_extension("watch").exists() {
            let seen = (count(&reader(&self.path)), count_after_crash(&self.path));
            self.seen.lock().unwrap().push(seen);
            return self.decision;
        }
        CommitDecision::Release
    }
}

#[test]
fn transaction_is_invisible_until_gate_releases_it() {
    for decision in [CommitDecision::Release, CommitDecision::Discard] {
        // Test both in-memory capture and the spool file, with a tiny page cache.
        for spool_bytes_max in [64 << 20, 0] {
            let dir = scratch::in_memory();
            let mut node = create(dir.path(), DatabaseOptions::default());
            let at = wal_tests::test_database::position(2);
            node.checkpoint(Checkpoint::Passive).unwrap();
            node.database.save_record(at, Some(at), b"").unwrap();
            let path = node.path().to_owned();
            drop(node);
            let (lock, hashes) = redo(dir.path(), &[]).unwrap();
            let seen = Arc::new(Mutex::new(Vec::new()));
            let gate = Box::new(Watcher {
                path: path.clone(),
                seen: Arc::clone(&seen),
                decision,
            });
            let options = DatabaseOptions {
                spool_bytes_max,
                ..DatabaseOptions::default()
            };
            let database = Database::open(options, lock, hashes, gate).unwrap();
            let sql = database.connection();
            sql.execute_batch("PRAGMA cache_size = 5; CREATE TABLE t(body);")
                .unwrap();
            std::fs::write(path.with_extension("watch"), "").unwrap();
            let insert = "INSERT INTO t WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 \
                          FROM c WHERE i < 100) SELECT zeroblob(1000) FROM c";
            let outcome = sql.execute_batch(insert);
            assert_eq!(*seen.lock().unwrap(), [(0, 0)]);
            let expected = match decision {
                CommitDecision::Release => 100,
                _ => 0,
            };
            assert_eq!(outcome.is_ok(), expected == 100);
            assert!(sql.is_autocommit());
            assert_eq!(count(sql), expected);
            assert_eq!(count(&reader(&path)), expected);
            assert_eq!(count_after_crash(&path), expected);
        }
    }
}

#[test]
fn connection_is_usable_after_discard() {
    let dir = scratch::in_memory();
    let node = create(dir.path(), DatabaseOptions::default());
    node.sql()
        .execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY, body)")
        .unwrap();
    let before = node.database.hash();
    node.decisions.discard(true);
    node.sql()
        .execute_batch("BEGIN; INSERT INTO t(body) VALUES (1)")
        .unwrap();
    let error = node.sql().execute_batch("COMMIT").unwrap_err();
    assert_eq!(error.sqlite_error_code(), Some(ErrorCode::SystemIoFailure));
    assert!(node.sql().is_autocommit());
    assert_eq!(node.database.hash(), before);
    node.decisions.discard(false);
    node.sql()
        .execute_batch("INSERT INTO t(body) VALUES (1)")
        .unwrap();
    assert_eq!(count(&node.reader()), 1);
}

/// The inserted pages push the updated ones behind the place where the commit frame will be.
#[test]
fn frames_of_a_rolled_back_savepoint_are_not_captured() {
    let dir = scratch::in_memory();
    let node = create(dir.path(), DatabaseOptions::default());
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100) \
                SELECT zeroblob(3000) AS body FROM n";
    drop(run(&node, &format!("CREATE TABLE t AS {rows}")));
    let sql = format!(
        "PRAGMA cache_size = 10; BEGIN; CREATE TABLE u(body); SAVEPOINT s; \
         INSERT INTO u {rows}; INSERT INTO u {rows}; \
         UPDATE t SET body = printf('%.3000c', 'x'); ROLLBACK TO s; COMMIT"
    );
    let deltas = run(&node, &sql);
    assert_eq!(deltas.len(), 1);
    for page in deltas[0].full_pages() {
        let (page, image) = page.unwrap();
        assert!(!image.ends_with(b"xxxxxxxx"), "page {page} was rolled back");
    }
}

#[test]
fn empty_transaction_does_not_reach_gate() {
    let dir = scratch::in_memory();
    let node = create(dir.path(), DatabaseOptions::default());
    node.sql().execute_batch("CREATE TABLE t(a)").unwrap();
    let asked = node.decisions.asked();
    node.sql()
        .execute_batch("BEGIN IMMEDIATE; COMMIT; UPDATE t SET a = 1; BEGIN; SELECT 1; COMMIT;")
        .unwrap();
    assert_eq!(node.decisions.asked(), asked);
}

#[test]
fn oversized_transaction_fails_with_disk_full() {
    for cache_spill in ["ON", "OFF"] {
        let dir = scratch::in_memory();
        let options = DatabaseOptions {
            transaction_bytes_max: 1_000_000,
            ..DatabaseOptions::default()
        };
        let node = create(dir.path(), options);
        let sql = node.sql();
        sql.execute_batch(&format!(
            "PRAGMA cache_spill = {cache_spill}; PRAGMA cache_size = 10; CREATE TABLE t(body)"
        ))
        .unwrap();
        let asked = node.decisions.asked();
        let error = sql
            .execute_batch("INSERT INTO t VALUES (zeroblob(2000000))")
            .unwrap_err();
        assert_eq!(error.sqlite_error_code(), Some(ErrorCode::DiskFull));
        assert_eq!(node.decisions.asked(), asked);
        sql.execute_batch("INSERT INTO t VALUES (zeroblob(500000))")
            .unwrap();
        assert_eq!(count(&node.reader()), 1);
    }
}

#[test]
fn write_connection_stays_in_wal_mode() {
    let dir = scratch::in_memory();
    let node = create(dir.path(), DatabaseOptions::default());
    node.sql().execute_batch("CREATE TABLE t(a)").unwrap();
    let left = node
        .sql()
        .query_row("PRAGMA journal_mode = DELETE", (), |row| {
            row.get::<_, String>(0)
        });
    assert!(left.is_err() || left.unwrap() == "wal");
    node.sql()
        .execute_batch("INSERT INTO t VALUES (1)")
        .unwrap();
    assert_eq!(node.decisions.take().len(), 2);
}

#[test]
fn second_connection_on_same_vfs_cannot_write() {
    let dir = scratch::in_memory();
    let node = create(dir.path(), DatabaseOptions::default());
    node.sql().execute_batch("CREATE TABLE t(a)").unwrap();
    let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE;
    let second = Connection::open_with_flags_and_vfs(node.path(), flags, "wallaby").unwrap();
    second.busy_timeout(Duration::ZERO).unwrap();
    assert_eq!(count(&second), 0);
    assert!(second.execute_batch("INSERT INTO t VALUES (1)").is_err());
}

#[test]
fn database_is_send_and_snapshot_is_sync() {
    const fn sent<T: Send>() {}
    const fn shared<T: Sync>() {}
    sent::<Database>();
    sent::<wallaby_pages::DatabaseSnapshot>();
    shared::<wallaby_pages::DatabaseSnapshot>();
    let dir = scratch::in_memory();
    let mut node = create(dir.path(), DatabaseOptions::default());
    std::thread::spawn(move || {
        node.sql().execute_batch("CREATE TABLE t(a)").unwrap();
        assert!(node.checkpoint(Checkpoint::Passive).unwrap().complete);
    })
    .join()
    .unwrap();
}

/// A gate that panics at its first commit, and records the failures that it is told of.
struct Panicking(Arc<Mutex<Vec<String>>>);

impl Gate for Panicking {
    fn commit(&mut self, _: &Captured<'_>) -> CommitDecision {
        let has_failed = !self.0.lock().unwrap().is_empty();
        assert!(has_failed, "an injected panic");
        CommitDecision::Release
    }

    fn fail(&mut self, cause: &str) {
        self.0.lock().unwrap().push(cause.to_owned());
    }
}

#[test]
fn panic_in_gate_latches_database() {
    let (dir, options) = (scratch::in_memory(), DatabaseOptions::default());
    drop(create(dir.path(), options));
    let (lock, hashes) = redo(dir.path(), &[]).unwrap();
    let causes = Arc::default();
    let gate = Box::new(Panicking(Arc::clone(&causes)));
    let mut database = Database::open(options, lock, hashes, gate).unwrap();
    for _ in 0..2 {
        let created = database.connection().execute_batch("CREATE TABLE t(a)");
        assert!(created.is_err());
        assert_eq!(causes.lock().unwrap().len(), 1);
    }
    let at = wal_tests::test_database::position(2);
    let page_check = Arc::clone(database.page_check());
    assert!(page_check.has_connections());
    for result in [
        database.checkpoint(Checkpoint::Passive).map(drop),
        database.snapshot().map(drop),
        database.save_record(at, Some(at), b""),
        database.close(),
    ] {
        assert!(
            matches!(result, Err(wallaby_pages::Error::Latched)),
            "{result:?}"
        );
    }
    assert!(!page_check.has_connections());
    redo(dir.path(), &[]).unwrap();
}

#[test]
fn commit_bypassing_gate_latches_database() {
    let dir = scratch::in_memory();
    let node = create(dir.path(), DatabaseOptions::default());
    // Without xSync calls, SQLite would report a commit that the gate has not seen.
    let sql = "PRAGMA synchronous = OFF; CREATE TABLE t(a)";
    node.sql().execute_batch(sql).unwrap();
    assert!(matches!(
        node.database.snapshot(),
        Err(wallaby_pages::Error::Latched)
    ));
    assert!(node.reader().prepare("SELECT * FROM t").is_err());
}

#[test]
#[ignore = "writes 4 GiB; run manually after changing capture: cargo test --test layers lock_byte -- --ignored"]
fn lock_byte_page_is_not_captured_or_hashed_by_hand() {
    let dir = scratch::on_disk();
    let size = PageSize::new(65536).unwrap();
    let [leader, follower] = ["leader", "follower"].map(|name| {
        let dir = dir.path().join(name);
        std::fs::create_dir(&dir).unwrap();
        TestDatabase::create(&dir, size, AutoVacuum::None, DatabaseOptions::default())
    });
    let (mut leader, mut follower) = (leader, follower);
    leader.sql().execute_batch("CREATE TABLE t(body)").unwrap();
    for _ in 0..2 {
        leader
            .sql()
            .execute_batch("INSERT INTO t VALUES (zeroblob(600000000))")
            .unwrap();
    }
    assert!(leader.database.page_count().0 > size.lock_byte_page().number());
    for bytes in leader.decisions.take() {
        let delta = Delta::decode(bytes).unwrap();
        assert!(
            delta
                .page_numbers()
                .all(|page| page != size.lock_byte_page())
        );
        follower.inject(&delta).unwrap();
    }
    for node in [&mut leader, &mut follower] {
        assert!(node.checkpoint(Checkpoint::Passive).unwrap().complete);
        assert_eq!(count(&node.reader()), 2);
        let image = node.database.snapshot().unwrap();
        let mut page = vec![1; size.len()];
        image.read(size.lock_byte_page(), &mut page).unwrap();
        assert!(page.iter().all(|byte| *byte == 0));
    }
    assert_eq!(leader.database.hash(), follower.database.hash());
    drop(follower);
    StartLock::acquire(&dir.path().join("follower"), Duration::ZERO).unwrap();
}

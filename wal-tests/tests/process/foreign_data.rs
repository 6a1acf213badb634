//! A node rejects a data directory that contains another program's data, and leaves it unchanged.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Output;

use rusqlite::Connection;
use wal_tests::ports::reserve;
use wal_tests::process;
use wal_tests::scratch;

/// Reads all files under a directory, recursively.
fn content(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(content(&path));
            found.insert(path.display().to_string(), Vec::new());
        } else {
            found.insert(path.display().to_string(), fs::read(&path).unwrap());
        }
    }
    found
}

fn start(data_dir: &str, flags: &[&str]) -> Output {
    let ports = reserve(2);
    let http_addr = format!("-http-addr=127.0.0.1:{}", ports[0]);
    let raft_addr = format!("-raft-addr=127.0.0.1:{}", ports[1]);
    process::run(&[&[http_addr.as_str(), &raft_addr], flags, &[data_dir]].concat())
}

/// Asserts that a node started in `dir` exits with `why` in its error and changes nothing.
fn assert_rejected(dir: &scratch::Dir, why: &str) {
    let before = content(dir.path());
    let data_dir = dir.path().to_str().unwrap();
    let output = start(data_dir, &[]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{message}");
    assert!(
        message.contains(why) && message.contains("wallaby import"),
        "{message}"
    );
    assert_eq!(content(dir.path()), before);
}

/// Creates a one-page database, the smallest that holds user data.
fn database(dir: &scratch::Dir, mode: &str) -> Connection {
    let file = Connection::open(dir.path().join("db.sqlite")).unwrap();
    file.pragma_update(None, "page_size", 65536).unwrap();
    file.pragma_update(None, "journal_mode", mode).unwrap();
    file.execute_batch("PRAGMA user_version = 7").unwrap();
    file
}

#[test]
fn partly_deleted_member_is_not_told_to_load_a_backup() {
    let dir = scratch::on_disk();
    fs::write(dir.path().join("checkpoint"), "left behind").unwrap();
    assert_rejected(&dir, "A node that joins a cluster gets the data from it");
}

#[test]
fn small_database_is_not_mistaken_for_interrupted_bootstrap() {
    for mode in ["delete", "wal"] {
        let dir = scratch::on_disk();
        database(&dir, mode).close().unwrap();
        assert_rejected(&dir, "db.sqlite");
    }
}

#[test]
fn rows_only_in_the_wal_are_preserved() {
    let dir = scratch::on_disk();
    let aside = scratch::on_disk();
    let file = database(&dir, "wal");
    file.execute_batch("CREATE TABLE t (a); INSERT INTO t VALUES (1)")
        .unwrap();
    // Copy the files while the database is open, to simulate a crash.
    for name in ["db.sqlite", "db.sqlite-wal"] {
        fs::copy(dir.path().join(name), aside.path().join(name)).unwrap();
    }
    assert_rejected(&aside, "db.sqlite");
}

#[test]
fn rqlite_data_directory_is_rejected() {
    let dir = scratch::on_disk();
    fs::write(dir.path().join("raft.db"), b"its log").unwrap();
    fs::create_dir(dir.path().join("rsnapshots")).unwrap();
    assert_rejected(&dir, "raft.db");
}

/// An operator copies a database into the directory of a node that has not joined a cluster yet.
#[test]
fn database_added_before_joining_is_preserved() {
    let dir = scratch::on_disk();
    let data_dir = dir.path().to_str().unwrap();
    let nowhere = [
        "-join=localhost:1",
        "-join-attempts=1",
        "-join-interval=10ms",
    ];
    assert!(!start(data_dir, &nowhere).status.success());
    assert!(dir.path().join("identity").exists());
    database(&dir, "wal").close().unwrap();
    let file = dir.path().join("db.sqlite");
    let before = fs::read(&file).unwrap();
    let output = start(data_dir, &[]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{message}");
    assert!(
        message.contains("db.sqlite") && message.contains("/db/load"),
        "{message}"
    );
    assert_eq!(fs::read(&file).unwrap(), before);
}

//! Directories with other people's data: a node that is started there says so, and changes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Output;

use rusqlite::Connection;
use wal_tests::ports::reserve;
use wal_tests::process;
use wal_tests::scratch;

/// Everything below a directory.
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

/// A node that is started there ends with this in what it says, and leaves everything as it is.
fn refused(dir: &scratch::Dir, why: &str) {
    let before = content(dir.path());
    let data_dir = dir.path().to_str().unwrap();
    let output = start(data_dir, &[]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{said}");
    assert!(said.contains(why) && said.contains("/db/load"), "{said}");
    assert_eq!(content(dir.path()), before);
}

/// A database of one page, the smallest that can be lost.
fn database(dir: &scratch::Dir, mode: &str) -> Connection {
    let file = Connection::open(dir.path().join("db.sqlite")).unwrap();
    file.pragma_update(None, "page_size", 65536).unwrap();
    file.pragma_update(None, "journal_mode", mode).unwrap();
    file.execute_batch("PRAGMA user_version = 7").unwrap();
    file
}

#[test]
fn a_small_database_is_not_taken_for_an_interrupted_beginning() {
    for mode in ["delete", "wal"] {
        let dir = scratch::on_disk();
        database(&dir, mode).close().unwrap();
        refused(&dir, "db.sqlite");
    }
}

#[test]
fn rows_that_are_only_in_the_wal_are_kept() {
    let dir = scratch::on_disk();
    let aside = scratch::on_disk();
    let file = database(&dir, "wal");
    file.execute_batch("CREATE TABLE t (a); INSERT INTO t VALUES (1)")
        .unwrap();
    // Copied while it is open, as after a crash.
    for name in ["db.sqlite", "db.sqlite-wal"] {
        fs::copy(dir.path().join(name), aside.path().join(name)).unwrap();
    }
    refused(&aside, "db.sqlite");
}

#[test]
fn the_data_directory_of_rqlite_is_refused() {
    let dir = scratch::on_disk();
    fs::write(dir.path().join("raft.db"), b"its log").unwrap();
    fs::create_dir(dir.path().join("rsnapshots")).unwrap();
    refused(&dir, "raft.db");
}

/// Somebody puts it where a node has found no cluster so far.
#[test]
fn a_database_beside_a_node_that_has_none_is_kept() {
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
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{said}");
    assert!(
        said.contains("db.sqlite") && said.contains("/db/load"),
        "{said}"
    );
    assert_eq!(fs::read(&file).unwrap(), before);
}

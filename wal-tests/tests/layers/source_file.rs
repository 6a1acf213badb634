//! A file that is to be loaded reads as SQLite's checkpoint would leave it.

use std::fs;
use std::io::{self, Read as _};
use std::path::Path;

use rusqlite::Connection;
use wal_tests::scratch;
use wallaby_archive::SourceFile;

const GROW: &str = "INSERT INTO t VALUES(randomblob(300000));";
const CHECKPOINT: &str = "PRAGMA wal_checkpoint;";

fn create(path: &Path, page_bytes: u32, mode: &str) -> Connection {
    let connection = Connection::open(path).unwrap();
    let setup = format!(
        "PRAGMA page_size = {page_bytes}; PRAGMA journal_mode = {mode}; PRAGMA cache_size = 2;
         PRAGMA wal_autocheckpoint = 0; CREATE TABLE t(v); {GROW}"
    );
    connection.execute_batch(&setup).unwrap();
    connection
}

fn read(source: io::Result<SourceFile>) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = source.and_then(|mut source| source.read_to_end(&mut bytes));
    read.map(|_| bytes).map_err(|error| error.to_string())
}

#[test]
fn file_reads_as_after_a_checkpoint() {
    let histories = [
        &[][..],
        &[CHECKPOINT, GROW],
        &[CHECKPOINT, "INSERT INTO t VALUES(1);"],
        &[CHECKPOINT, "DELETE FROM t; VACUUM;"],
        &["BEGIN;", GROW, GROW],
        &[CHECKPOINT, "BEGIN;", GROW, GROW],
        &["PRAGMA wal_checkpoint(TRUNCATE);"],
    ];
    for page_bytes in [512, 4096, 65536] {
        for history in histories {
            let dir = scratch::in_memory();
            let [path, link] = ["app.db", "link"].map(|name| dir.path().join(name));
            std::os::unix::fs::symlink(&path, &link).unwrap();
            let connection = create(&path, page_bytes, "WAL");
            connection.execute_batch(&history.concat()).unwrap();
            let found = read(SourceFile::open(&link)).unwrap();
            connection.close().unwrap();
            assert!(
                found == fs::read(path).unwrap(),
                "{page_bytes}: {history:?}"
            );
        }
    }
}

#[test]
fn concurrent_write_fails_the_read_unless_it_only_extends_the_wal() {
    let dir = scratch::in_memory();
    let path = dir.path().join("app.db");
    let connection = create(&path, 4096, "WAL");
    // The last write restarts the WAL, and leaves the main file alone.
    for (sql, is_readable) in [(GROW, true), (CHECKPOINT, false), (GROW, false)] {
        let before = read(SourceFile::open(&path)).unwrap();
        let source = SourceFile::open(&path);
        connection.execute_batch(sql).unwrap();
        assert!(read(source).ok() == is_readable.then_some(before), "{sql}");
    }
}

#[test]
fn unusable_journal_or_wal_is_rejected() {
    let dir = scratch::in_memory();
    let at = |name| dir.path().join(name);
    let error = || {
        read(SourceFile::open(&at("app.db")))
            .err()
            .unwrap_or_default()
    };
    let connection = create(&at("app.db"), 4096, "PERSIST");
    connection.execute_batch(&format!("BEGIN; {GROW}")).unwrap();
    assert!(error().contains("unfinished transaction"), "{}", error());
    connection.close().unwrap();
    assert_eq!(error(), "");

    fs::write(at("app.db-wal"), [7; 5000]).unwrap();
    assert!(error().contains("is unusable"), "{}", error());
    let _other = create(&at("other.db"), 512, "WAL");
    fs::copy(at("other.db-wal"), at("app.db-wal")).unwrap();
    assert!(error().contains("another database"), "{}", error());
}

#[test]
fn corrupt_frame_is_rejected_unless_it_is_in_the_last_commit() {
    let dir = scratch::in_memory();
    let [path, wal] = ["app.db", "app.db-wal"].map(|name| dir.path().join(name));
    let connection = create(&path, 4096, "WAL");
    let before = read(SourceFile::open(&path)).unwrap();
    connection.execute_batch(GROW).unwrap();
    let mut bytes = fs::read(&wal).unwrap();
    for (offset, expected) in [(bytes.len() - 9000, Some(before)), (30_000, None)] {
        bytes[offset] ^= 1;
        fs::write(&wal, &bytes).unwrap();
        assert!(read(SourceFile::open(&path)).ok() == expected, "{offset}");
    }
}

#[test]
fn compressed_file_is_rejected_beside_the_wal_of_its_original() {
    let dir = scratch::in_memory();
    let connection = create(&dir.path().join("app.db"), 4096, "WAL");
    let compressed = dir.path().join("app.db.gz");
    fs::write(&compressed, b"\x1f\x8b").unwrap();
    let error = read(SourceFile::open(&compressed)).unwrap_err();
    assert!(error.contains("load the uncompressed"), "{error}");
    connection.close().unwrap();
    read(SourceFile::open(&compressed)).unwrap();
}

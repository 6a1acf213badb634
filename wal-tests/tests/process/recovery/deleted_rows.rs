//! Backup files and forks do not contain deleted rows.

use std::fs;

use serde_json::json;
use wal_tests::databases::{self, execute, query};

use super::fixture::{Archive, now, wait_healthy};
use super::mistakes::command;

const SECRET: &str = "hunter2";

#[test]
fn deleted_rows_are_in_no_backup_and_no_fork() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    let address = &cluster.address(0).to_owned();
    // Short and long rows beside those that stay, and more free pages than one trunk can list.
    let fill = format!(
        "CREATE TABLE t(v); CREATE TABLE dropped(v);
         INSERT INTO t SELECT iif(value % 2, 'kept', '{SECRET}') FROM generate_series(1, 2000);
         INSERT INTO t VALUES(replace(hex(zeroblob(5000)), '00', '{SECRET}')), ('{SECRET}!');
         INSERT INTO dropped SELECT replace(hex(zeroblob(500)), '00', '{SECRET}')
         FROM generate_series(1, 1200)"
    );
    execute(address, "default", &fill);
    let erase = "UPDATE t SET v = 'kept' WHERE v LIKE '%!'; DELETE FROM t WHERE v != 'kept';
        DROP TABLE dropped";
    execute(address, "default", erase);
    assert_eq!(
        query(address, "default", "PRAGMA secure_delete"),
        json!([[2]])
    );
    wait_healthy(&mut cluster);
    let has_secret = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(SECRET);
    let own = cluster.assert_identical().bytes;
    assert!(
        has_secret(&own),
        "the free pages of the node are not rewritten"
    );

    command(
        &cluster,
        &["database", "create", "current", "-fork", "default"],
    );
    command(
        &cluster,
        &[
            "database",
            "create",
            "past",
            "-fork",
            "default",
            "-at",
            &now(),
        ],
    );
    for name in ["default", "current", "past"] {
        let file = archive.path(name);
        command(
            &cluster,
            &["backup", "-database", name, file.to_str().unwrap()],
        );
        assert!(!has_secret(&fs::read(&file).unwrap()), "{name}");
        let copy = rusqlite::Connection::open(file).unwrap();
        let sql = "SELECT (SELECT * FROM pragma_integrity_check) || count(*) FROM t";
        let checked: String = copy.query_row(sql, (), |row| row.get(0)).unwrap();
        assert_eq!(checked, "ok1001");
    }
    for name in ["current", "past"] {
        let dir = databases::replica_dir(&cluster, 0, &databases::record(address, name));
        for file in fs::read_dir(dir).unwrap() {
            let bytes = fs::read(file.unwrap().path()).unwrap_or_default();
            assert!(!has_secret(&bytes), "{name}");
        }
    }
    archive.run(&["verify"]).unwrap();
}

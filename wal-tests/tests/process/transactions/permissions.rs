//! Each statement of a stream needs the permission for what it does, on whichever node it runs.

use serde_json::json;

use super::{Connection, start};
use crate::security::users::{UsersFile, harness_user, user};

const SELECT: &str = "SELECT v FROM t";
const WRITES: [&str; 6] = [
    "INSERT INTO t VALUES(2)",
    "WITH c AS (SELECT 1) DELETE FROM t RETURNING v",
    "DROP TABLE t",
    "CREATE TEMP TABLE s(v)",
    "PRAGMA user_version = 1",
    "VACUUM",
];

#[test]
fn each_statement_needs_its_permission() {
    let file = UsersFile::new(&json!([
        harness_user(),
        user("owner", &["query", "execute"]),
        user("reader", &["query"]),
        user("writer", &["execute"]),
        user("node", &["join"]),
    ]));
    let cluster = start(2, &["-auth", file.text(), "-join-as", "node"]);
    let mut owner = Connection::new(&cluster, 0).with_user("owner");
    owner.run(&["CREATE TABLE t(v)", "INSERT INTO t VALUES(1)"]);
    for node in 0..2 {
        let mut reader = Connection::new(&cluster, node).with_user("reader");
        for begin in ["SELECT 1", "BEGIN IMMEDIATE", "SAVEPOINT a"] {
            reader.run(&[begin]);
            for sql in &WRITES[..if reader.is_autocommit() { 6 } else { 5 }] {
                reader.fails(sql, "SQLITE_AUTH");
            }
            assert_eq!(reader.rows(SELECT), json!([[1]]));
            // A user who cannot write cannot hold the write lock either.
            owner.run(&["BEGIN IMMEDIATE", "COMMIT"]);
            reader.stream.close(&reader.address).unwrap();
        }
        let codes = reader.codes(&["BEGIN", WRITES[0], SELECT, "COMMIT"]);
        assert_eq!(codes, ["ok", "SQLITE_AUTH", "ok", "ok"]);

        let mut writer = Connection::new(&cluster, node).with_user("writer");
        for begin in ["UPDATE t SET v = 1", "BEGIN"] {
            writer.run(&[begin]);
            writer.fails(SELECT, "SQLITE_AUTH");
            writer.fails("PRAGMA table_info(t)", "SQLITE_AUTH");
            let describe = json!({"type": "describe", "sql": SELECT});
            let error = writer.stream.request(&writer.address, &describe);
            assert_eq!(error.unwrap_err().code(), Some("SQLITE_AUTH"));
            writer.stream.close(&writer.address).unwrap();
        }
        let codes = writer.codes(&["UPDATE t SET v = 1", SELECT]);
        assert_eq!(codes, ["ok", "SQLITE_AUTH"]);
    }
    assert_eq!(owner.rows(SELECT), json!([[1]]));
    cluster.assert_healthy_logs();
}

#[test]
fn revoked_permission_applies_to_an_open_transaction() {
    let users = |permissions: &[&str]| json!([harness_user(), user("ann", permissions)]);
    let file = UsersFile::new(&users(&["query", "execute"]));
    let mut cluster = start(1, &["-auth", file.text()]);
    let mut ann = Connection::new(&cluster, 0).with_user("ann");
    ann.run(&["CREATE TABLE t(v)", "BEGIN"]);
    file.replace(&users(&["query"]).to_string());
    let error = cluster.wait("the users file to be reloaded", |_| {
        ann.execute(WRITES[0])
            .err()
            .ok_or("still allowed".to_owned())
    });
    assert_eq!(error.code(), Some("SQLITE_AUTH"), "{error:?}");
    cluster.assert_healthy_logs();
}

#[test]
fn query_only_stops_the_writes_of_its_stream() {
    const ON: &str = "PRAGMA query_only = +1";
    const OFF: &str = "PRAGMA query_only = OFF";
    let cluster = start(2, &[]);
    let mut stream = Connection::new(&cluster, 1);
    stream.run(&["CREATE TABLE t AS SELECT 1 AS v"]);
    for sql in WRITES {
        let codes = stream.codes(&[ON, sql, OFF, "UPDATE t SET v = v + 1"]);
        assert_eq!(codes, ["ok", "SQLITE_READONLY", "ok", "ok"], "{sql}");
        for before in [&[ON][..], &[ON, "BEGIN"], &["BEGIN IMMEDIATE", ON]] {
            stream.run(before);
            stream.fails(sql, "SQLITE_READONLY");
            stream.codes(&["COMMIT"]);
            Connection::new(&cluster, 0).run(&["UPDATE t SET v = v"]);
            assert_eq!(stream.rows("PRAGMA query_only"), json!([[1]]));
            stream.run(&[OFF]);
        }
    }
    assert_eq!(stream.rows(SELECT), json!([[7]]));
}

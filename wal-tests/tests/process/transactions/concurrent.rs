//! BEGIN CONCURRENT: the option, the fallbacks to the lock, and what ends such a transaction.

use serde_json::{Value, json};
use wal_tests::databases::{api, at, create, record, wait_asleep};
use wal_tests::process::run;

use super::{Connection, client, listed, start};
use crate::security::raw::send;
use crate::security::users::{UsersFile, user};

const BEGIN: &str = "BEGIN CONCURRENT";
/// Without a primary key, an insert would take the lock.
const CREATE: &str = "CREATE TABLE t(v, id TEXT PRIMARY KEY DEFAULT (hex(randomblob(16))))";
const ADD: &str = "INSERT INTO t(v) VALUES(1)";
const COUNT: &str = "SELECT count(*) FROM t";

#[test]
fn option_of_a_user_or_a_token_overrides_begin() {
    let mut ann = user("ann", &["all"]);
    ann["libsql_concurrent"] = json!(true);
    let file = UsersFile::new(&json!([{"username": "*", "perms": ["all"]}, ann]));
    let cluster = start(1, &["-auth", file.text()]);
    create(cluster.address(0), "acme");
    let command = ["token", "create", "acme", "-libsql-concurrent"];
    let token = run(&[&command[..], &["-host", cluster.address(0)]].concat()).stdout;
    let mut tenant = Connection::new(&cluster, 0);
    tenant.address = at(cluster.address(0), "acme");
    tenant.stream = tenant
        .stream
        .with_token(str::from_utf8(&token).unwrap().trim());
    for mut one in [Connection::new(&cluster, 0).with_user("ann"), tenant] {
        let mut other = one.clone();
        one.run(&[CREATE, "BEGIN", ADD]);
        other.run_together(&["BEGIN IMMEDIATE", ADD]);
        one.run(&["COMMIT"]);
        other.run(&["COMMIT"]);
        assert_eq!(one.rows(COUNT), json!([[2]]));
    }
}

#[test]
fn statistics_explain_fallbacks_and_conflicts() {
    let cluster = start(2, &[]);
    let [mut stream, mut other] = [1, 0].map(|node| Connection::new(&cluster, node));
    stream.run(&[CREATE, r#"CREATE TABLE "a b"(id INTEGER PRIMARY KEY)"#]);
    let long = format!("SELECT length('{}')", "a".repeat(40_000));
    let cases = [
        (r#"INSERT INTO main."a b" VALUES(NULL)"#, "automatic_id"),
        ("CREATE TABLE u(v)", "schema_or_pragma"),
        ("SELECT zeroblob(1000000)", "large_result"),
        (&long, "long_transaction"),
    ];
    for (sql, _) in cases {
        stream.run(&[BEGIN, ADD]);
        let mut outdated = stream.clone();
        stream.run(&[sql]);
        assert_eq!(listed(&cluster, 0, &[]).len(), 1, "{sql}");
        stream.run(&["COMMIT"]);
        outdated.run(&["COMMIT"]);
    }
    stream.run(&[BEGIN]);
    assert_eq!(stream.rows(COUNT), json!([[4]]));
    let ids = [ADD, "INSERT INTO [a b] VALUES(7)"]
        .map(|sql| stream.execute(sql).unwrap().last_insert_rowid);
    assert_eq!(ids, [None, Some(7)]);
    other.run(&[ADD]);
    assert!(stream.fails("COMMIT", "SQLITE_BUSY").contains(COUNT));

    let step = |sql| json!({"stmt": {"sql": sql}});
    let skipped = json!({"stmt": {"sql": "COMMIT"}, "condition": {"type": "error", "step": 0}});
    let left_open = [step(BEGIN), step(ADD), skipped];
    stream.stream.batch(&stream.address, &left_open).unwrap();
    assert_eq!(listed(&cluster, 0, &[]).len(), 1);
    stream.run(&["ROLLBACK"]);

    let body = send(cluster.address(0), "GET /statistics", &[]).body;
    let body: Value = serde_json::from_slice(&body).unwrap();
    let all = body["statements"].as_array().unwrap();
    for (_, reason) in cases.into_iter().chain([(BEGIN, "left_open")]) {
        assert!(
            all.iter().any(|it| it["fallbacks"][reason] == 1),
            "{reason}: {body}"
        );
    }
    let count = all.iter().find(|it| it["sql"] == COUNT).unwrap();
    assert_eq!([&count["calls"], &count["conflicts"]], [1, 1]);
}

/// Drivers turn a missing rowid into zero, so only a row that has another key may lack one.
#[test]
fn last_rowid_is_the_same_as_under_the_lock() {
    let cluster = start(1, &[]);
    let mut stream = Connection::new(&cluster, 0);
    stream.run(&[
        CREATE,
        "CREATE TABLE keyless(v UNIQUE)",
        "CREATE TABLE numbered(id INTEGER PRIMARY KEY, v)",
        "CREATE TABLE clustered(v PRIMARY KEY) WITHOUT ROWID",
        "CREATE VIRTUAL TABLE texts USING fts5(v)",
        "CREATE VIRTUAL TABLE boxes USING rtree(id, low, high)",
        "INSERT INTO numbered VALUES(5, 'a')",
    ]);
    let writes = [
        ADD,
        "INSERT INTO keyless VALUES(hex(randomblob(8)))",
        "INSERT INTO texts VALUES('a')",
        "REPLACE INTO texts(rowid, v) VALUES(70, 'a')",
        "INSERT INTO boxes(low, high) VALUES(0.5, 0.5)",
        "INSERT INTO numbered(v) VALUES('a')",
        "REPLACE INTO numbered VALUES(90, 'a')",
        "INSERT OR IGNORE INTO numbered VALUES(5, 'b')",
        "REPLACE INTO clustered VALUES('a')",
        "UPDATE numbered SET v = 'c'",
    ];
    for pair in writes
        .iter()
        .flat_map(|one| writes.map(|next| [*one, next]))
    {
        let [locked, concurrent] = ["BEGIN IMMEDIATE", BEGIN].map(|begin| {
            let mut stream = stream.clone();
            stream.run(&[begin]);
            let ids = pair.map(|sql| stream.execute(sql).unwrap().last_insert_rowid);
            stream.run(&["ROLLBACK"]);
            ids
        });
        // The rowid of a row in `t` stays hidden for as long as it is the last one.
        let is_of_t =
            |step: usize| pair[step] == ADD || (pair[0] == ADD && writes[7..].contains(&pair[1]));
        for step in 0..2 {
            let is_hidden = is_of_t(step) && concurrent[step].is_none();
            assert!(
                is_hidden || concurrent[step] == locked[step],
                "{pair:?}: {concurrent:?} instead of {locked:?}"
            );
        }
    }
    // A statement that repeats a hidden rowid must not make it a cause of conflicts.
    let mut other = stream.clone();
    stream.run(&[BEGIN, ADD, writes[9]]);
    other.run(&[ADD]);
    stream.run(&["COMMIT"]);
}

#[test]
fn request_with_commit_ends_the_transaction_once() {
    let mut cluster = start(2, &[]);
    let mut stream = Connection::new(&cluster, 1);
    stream.run(&[
        "CREATE VIRTUAL TABLE t USING fts5(v)",
        "CREATE TABLE u(id TEXT PRIMARY KEY, parent REFERENCES u DEFERRABLE INITIALLY DEFERRED)",
    ]);
    for begin in [BEGIN, "BEGIN"] {
        stream.run(&[begin]);
        let mut resending = stream.clone();
        assert_eq!(stream.codes(&[ADD, "COMMIT", ADD]), ["ok"; 3]);
        assert_eq!(
            resending.codes(&[ADD, "COMMIT", ADD]),
            ["ok", "ok", "OUTCOME_UNKNOWN"]
        );
    }
    // A full-text table takes the lock unless the client gives the rowid.
    let add = "INSERT INTO t(rowid, v) VALUES(100, 1)";
    stream.run(&[BEGIN, add, "INSERT INTO u VALUES('a', 'missing')"]);
    let mut outdated = stream.clone();
    stream.fails("COMMIT", "SQLITE_CONSTRAINT");
    stream.fails(ADD, "SQLITE_ERROR");
    assert_eq!(
        outdated.codes(&["DELETE FROM u", "COMMIT"]),
        ["OUTCOME_UNKNOWN"; 2]
    );

    stream.run(&["ROLLBACK", BEGIN, add, "INSERT INTO u VALUES('a', NULL)"]);
    stream.fails(
        "INSERT OR ROLLBACK INTO u VALUES('a', NULL)",
        "SQLITE_CONSTRAINT",
    );
    assert!(stream.is_autocommit());
    assert_eq!(stream.rows("SELECT count(*) FROM t('1')"), json!([[4]]));
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// Long results fill the reply cache with a thousand writes, as tens of thousands of short ones do.
#[test]
fn sustained_load_neither_takes_the_lock_nor_repeats_a_commit() {
    const WRITES: usize = 1200;
    let cluster = start(2, &["-memory-limit", "256MiB"]);
    let mut stream = Connection::new(&cluster, 1);
    let long = format!("{ADD} RETURNING zeroblob(3500)");
    stream.run(&[CREATE, BEGIN, ADD]);
    let mut forgotten = stream.clone();
    stream.run(&["COMMIT"]);
    for _ in 0..WRITES {
        stream.run(&[&long]);
    }
    let mut ordinary = Connection::new(&cluster, 1);
    ordinary.run(&["BEGIN"]);
    for number in 0..WRITES {
        stream.switch_to(&cluster, number % 2).run(&[BEGIN, ADD]);
        assert!(listed(&cluster, 0, &[]).is_empty(), "{number}");
        let mut resending = stream.clone();
        let results = stream.run_together(&[&long, "COMMIT"]);
        assert_eq!(resending.run_together(&[&long, "COMMIT"]), results);
    }
    forgotten.fails("COMMIT", "OUTCOME_UNKNOWN");
    ordinary.run_together(&[ADD, "COMMIT"]);
    assert_eq!(stream.rows(COUNT), json!([[2 + 3 * WRITES]]));
}

#[test]
fn load_ends_a_concurrent_transaction() {
    let cluster = start(1, &[]);
    let mut stream = Connection::new(&cluster, 0);
    stream.run(&[CREATE, BEGIN, ADD]);
    let backup = client().download(cluster.address(0), "/db/backup").unwrap();
    let url = format!("http://{}/db/load?replace=true", cluster.address(0));
    ureq::post(url).send(&backup.bytes[..]).unwrap();
    assert!(stream.fails("COMMIT", "SQLITE_BUSY").contains("loaded"));
    stream.run(&[BEGIN, ADD, "COMMIT"]);
    assert_eq!(stream.rows(COUNT), json!([[1]]));
}

#[test]
fn write_after_a_resent_commit_runs_once() {
    let cluster = start(1, &[]);
    let mut stream = Connection::new(&cluster, 0);
    stream.run(&[CREATE, BEGIN, COUNT]);
    let mut resending = stream.clone();
    assert_eq!(stream.codes(&["COMMIT", ADD]), ["ok"; 2]);
    assert_eq!(resending.codes(&["COMMIT", ADD]), ["ok", "OUTCOME_UNKNOWN"]);
    assert_eq!(stream.rows(COUNT), json!([[1]]));
}

#[test]
fn transaction_commits_once_although_its_database_sleeps() {
    let mut cluster = start(1, &["-database-sleep-after=300ms"]);
    create(cluster.address(0), "acme");
    let acme = record(cluster.address(0), "acme");
    let mut stream = Connection::new(&cluster, 0);
    stream.address = at(cluster.address(0), "acme");
    let mut other = stream.clone();
    stream.run(&[CREATE, BEGIN, ADD]);
    for _ in 0..2 {
        other.run(&[BEGIN, ADD, "COMMIT"]);
        wait_asleep(&mut cluster, &acme);
        stream.clone().run(&["COMMIT"]);
    }
    assert_eq!(other.rows(COUNT), json!([[3]]));

    // A duplicate of this COMMIT would succeed once there is space again.
    other.run(&[BEGIN, "INSERT INTO t(v) VALUES(zeroblob(20000))"]);
    let limit = json!({ "size_limit": 1 });
    let _ = api(cluster.address(0), "PATCH", "/acme/configuration", &limit).expect_json();
    wait_asleep(&mut cluster, &acme);
    assert!(
        other
            .fails("COMMIT", "OUTCOME_UNKNOWN")
            .contains("size limit")
    );
}

#[test]
fn nothing_commits_after_sqlite_has_rolled_back_a_transaction_in_a_batch() {
    // A statement meets the size limit when it outgrows the page cache, which must be small.
    let mut cluster = start(1, &["-database-sleep-after=300ms", "-memory-limit=512MiB"]);
    create(cluster.address(0), "acme");
    let acme = record(cluster.address(0), "acme");
    let limit = json!({ "size_limit": 100_000 });
    let _ = api(cluster.address(0), "PATCH", "/acme/configuration", &limit).expect_json();
    wait_asleep(&mut cluster, &acme);
    let mut stream = Connection::new(&cluster, 0);
    stream.address = at(cluster.address(0), "acme");
    let large = "INSERT INTO t(v) VALUES(zeroblob(20000000))";
    stream.run(&[CREATE, BEGIN, ADD]);
    stream.fails(large, "SQLITE_FULL");
    stream.fails(ADD, "SQLITE_FULL");
    stream.run(&["ROLLBACK", BEGIN, ADD]);
    assert_eq!(stream.codes(&[large, ADD, "COMMIT"]), ["SQLITE_FULL"; 3]);
    let codes = stream.codes(&["BEGIN", ADD, large, ADD, "COMMIT"]);
    assert_eq!(codes[2..], ["SQLITE_FULL"; 3]);
    assert_eq!(stream.rows(COUNT), json!([[0]]));
}

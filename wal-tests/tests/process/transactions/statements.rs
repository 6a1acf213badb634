//! Transactions in `/statements` and in the metrics.

use serde_json::json;
use wal_tests::cluster::ProcessCluster;

use super::{Connection, cancel, client, listed, start, wait_listed, wait_none_listed};
use crate::security::users::{UsersFile, as_user, harness_user, user};

/// Waits until node 0 reports these values.
#[track_caller]
fn wait_metrics(cluster: &mut ProcessCluster, expected: &[(&str, u32)]) {
    cluster.wait("the metrics", |cluster| {
        let metrics = client().get(cluster.address(0), "/metrics").unwrap().body;
        let prefix = "wallaby_transactions_";
        let samples = metrics.lines().filter_map(|line| {
            let (name, value) = line.strip_prefix(prefix)?.rsplit_once(' ')?;
            Some((name, value.parse::<f64>().ok()?))
        });
        let samples: Vec<_> = samples.collect();
        let is_reported = |&(name, value): &(&str, u32)| samples.contains(&(name, value.into()));
        let is_complete = expected.iter().all(is_reported);
        is_complete.then_some(()).ok_or(format!("{samples:?}"))
    });
}

#[test]
fn holder_and_waiters_are_listed_and_cancelled_from_any_node() {
    let mut cluster = start(3, &[]);
    let mut holder = Connection::new(&cluster, 1);
    holder.run(&["CREATE TABLE t(v)", "BEGIN", "INSERT INTO t VALUES('lost')"]);
    let waiter = Connection::new(&cluster, 2).spawn("BEGIN IMMEDIATE");
    let waiting = wait_listed(&mut cluster, 1, &[], "waiting");
    let holding = wait_listed(&mut cluster, 2, &[], "holding the write lock, idle");
    assert_eq!(holding["node"], "node1", "{holding}");
    assert_eq!(holding["client"], "127.0.0.1", "{holding}");
    assert_eq!(listed(&cluster, 0, &[]).len(), 2);
    wait_metrics(&mut cluster, &[("writing", 1), ("waiting", 1)]);

    assert_eq!(cancel(&cluster, 1, &[], &waiting), 200);
    let (mut waiter, result) = waiter.join().unwrap();
    assert_eq!(result.unwrap_err().code(), Some("SQLITE_INTERRUPT"));
    assert!(waiter.is_autocommit());
    assert_eq!(holder.rows("SELECT v FROM t"), json!([["lost"]]));

    let waiter = waiter.spawn("BEGIN IMMEDIATE");
    wait_listed(&mut cluster, 0, &[], "waiting");
    assert_eq!(cancel(&cluster, 2, &[], &holding), 200);
    let (mut waiter, result) = waiter.join().unwrap();
    result.unwrap();
    // The cancelled client must neither join the new transaction nor write outside one.
    holder.fails("INSERT INTO t VALUES('stray')", "SQLITE_INTERRUPT");
    assert!(!holder.is_autocommit());
    holder.run(&["ROLLBACK"]);
    assert_eq!(cancel(&cluster, 2, &[], &holding), 404);
    waiter.run(&["INSERT INTO t VALUES('kept')", "COMMIT"]);
    assert_eq!(holder.rows("SELECT v FROM t"), json!([["kept"]]));

    holder.run(&["BEGIN", "DELETE FROM t"]);
    holder.stream.close(&holder.address).unwrap();
    wait_none_listed(&mut cluster);
    let expected = [
        // The cancelled waiter counts too.
        ("begun_total", 4),
        ("committed_total", 1),
        ("rolled_back_total", 1),
        ("aborted_total", 2),
        ("writing", 0),
        ("waiting", 0),
    ];
    wait_metrics(&mut cluster, &expected);
    cluster.assert_healthy_logs();
}

#[test]
fn running_statement_of_a_transaction_is_cancelled() {
    let mut cluster = start(2, &[]);
    let endless =
        "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x FROM c) SELECT max(x) FROM c";
    for begin in ["BEGIN IMMEDIATE", "BEGIN READONLY"] {
        let mut stream = Connection::new(&cluster, 1);
        stream.run(&[begin]);
        let running = stream.spawn(endless);
        let entry = wait_listed(&mut cluster, 0, &[], "running");
        assert_eq!(cancel(&cluster, 0, &[], &entry), 200);
        let (mut stream, result) = running.join().unwrap();
        assert_eq!(result.unwrap_err().code(), Some("SQLITE_INTERRUPT"));
        stream.fails("COMMIT", "SQLITE_INTERRUPT");
        assert!(stream.is_autocommit());
        wait_none_listed(&mut cluster);
    }
    cluster.assert_healthy_logs();
}

#[test]
fn unprivileged_user_sees_only_own_transactions() {
    let file = UsersFile::new(&json!([
        harness_user(),
        user("ann", &["query", "execute"]),
        user("bob", &["query", "execute"]),
        user("admin", &["statements"]),
        user("node", &["join"]),
    ]));
    let mut cluster = start(2, &["-auth", file.text(), "-join-as", "node"]);
    let [ann, bob, admin] = ["ann", "bob", "admin"].map(as_user);
    for canceller in [&ann, &admin] {
        let mut stream = Connection::new(&cluster, 1).with_user("ann");
        stream.run(&["BEGIN", "CREATE TABLE t(v)"]);
        let entry = wait_listed(&mut cluster, 1, &[canceller], "holding");
        assert_eq!(entry["user"], "ann");
        assert_eq!(listed(&cluster, 1, &[&bob]).len(), 0);
        assert_eq!(cancel(&cluster, 1, &[&bob], &entry), 404);
        assert_eq!(cancel(&cluster, 1, &[], &entry), 401);
        stream.run(&["INSERT INTO t VALUES(1)"]);
        assert_eq!(cancel(&cluster, 1, &[canceller], &entry), 200);
        stream.fails("COMMIT", "SQLITE_INTERRUPT");
    }
    cluster.assert_healthy_logs();
}

//! Transactions in the shell: in scripts, at a terminal, and during a failover.

use std::io::{BufRead as _, BufReader, Write as _};

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::{binary, run};
use wal_tests::scratch;

use super::terminal::Terminal;
use super::{error, printed, start};

/// Starts a cluster with the table `t`.
fn cluster(nodes: usize, flags: &[&str]) -> ProcessCluster {
    let cluster = ProcessCluster::start(nodes, &Formation::Expect, flags);
    succeed(&cluster, "CREATE TABLE t(a UNIQUE);");
    cluster
}

/// Runs a script that must succeed, and returns its output with spaces between the lines.
#[track_caller]
fn succeed(cluster: &ProcessCluster, script: &str) -> String {
    printed(binary(), &["shell", "-host", cluster.address(0)], script).join(" ")
}

#[track_caller]
pub(super) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

#[test]
fn script_never_commits_part_of_a_transaction() {
    // A transaction that a shell left open would block all later writes.
    let cluster = cluster(1, &["-transaction-idle-timeout=1h"]);
    for (text, message) in [
        ("INSERT INTO t VALUES(1);", "line 3: UNIQUE constraint"),
        ("INSERT OR ROLLBACK INTO t VALUES(1);", "UNIQUE constraint"),
        ("SELECT 1 FRM t;", "  SELECT 1 FRM t;\n"),
        ("BEGIN;", "within a transaction"),
        ("ROLLBACK; BEGIN nonsense;", "syntax error"),
        (".read missing.sql", "missing.sql"),
        (".restore any.db", ".restore cannot run inside"),
        (".dump", ".dump cannot run inside"),
        (".quit", "missing COMMIT"),
    ] {
        let script = format!(
            "BEGIN;\nINSERT INTO t VALUES(1) RETURNING a;\n{text}\nINSERT INTO t VALUES(2); COMMIT;
             SELECT count(*) FROM t;"
        );
        let output = run(&["shell", "-bail=false", "-host", cluster.address(0), &script]);
        assert_contains(&error(&output), message);
        let expected = if text == ".quit" { "1\n" } else { "1\n0\n" };
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{text}");
    }
    let script = "SAVEPOINT s; INSERT INTO t VALUES(3);";
    let output = run(&["shell", "-host", cluster.address(0), script]);
    assert_contains(&error(&output), "missing COMMIT");
    let script = "INSERT INTO t VALUES(4); SELECT a FROM t;";
    assert_eq!(succeed(&cluster, script), "4");
}

#[test]
fn dot_commands_run_inside_the_transaction() {
    let (cluster, dir) = (cluster(1, &[]), scratch::on_disk());
    let csv = dir.path().join("rows.csv").display().to_string();
    let rows: Vec<String> = (1..=2500).map(|row| row.to_string()).collect();
    std::fs::write(&csv, format!("n\n{}", rows.join("\n"))).unwrap();
    let script = format!(
        "BEGIN; CREATE TEMP TABLE passing(b);\n.import {csv} made\n.tables\n.schema passing
         INSERT INTO t SELECT n FROM made; SELECT sum(a) FROM t; ROLLBACK;\n.tables"
    );
    let expected = "made     passing  t CREATE TABLE passing(b); 3126250 t";
    assert_eq!(succeed(&cluster, &script), expected);

    // A dump is one transaction, which takes several requests.
    let dump = succeed(&cluster, &format!(".import {csv} t\n.dump\nDROP TABLE t;"));
    let script = format!("{dump}\nSELECT count(*) FROM t;");
    assert_eq!(succeed(&cluster, &script), "2501");
}

#[test]
fn transaction_follows_the_foreign_key_setting_of_the_shell() {
    let schema = "CREATE TABLE c(a REFERENCES t(a) ON DELETE CASCADE);
                  INSERT INTO t VALUES(1); INSERT INTO c VALUES(1);";
    let children = "BEGIN; DELETE FROM t; SELECT count(*) FROM c; ROLLBACK;";
    let script = format!(
        "{schema} {children} PRAGMA foreign_keys=OFF; {children} PRAGMA foreign_keys=ON; {children}"
    );
    assert_eq!(succeed(&cluster(1, &[]), &script), "0 1 0");
}

#[test]
fn transaction_survives_a_follower_but_not_the_leader() {
    let mut cluster = cluster(3, &[]);
    let leader = cluster.wait_leader();
    let follower = (leader + 1) % 3;
    let mut shell = start(
        binary(),
        &["shell", "-bail=false", "-host", cluster.address(follower)],
    );
    let mut input = shell.stdin.take().unwrap();
    let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines();
    let mut send = |text: &str| {
        writeln!(input, "{text}\n.print done").unwrap();
        let lines = lines.by_ref().map(Result::unwrap);
        let lines: Vec<_> = lines.take_while(|line| line != "done").collect();
        lines.join(" ")
    };
    let term = |cluster: &mut ProcessCluster| {
        let path = "/status?key=store.raft.term";
        cluster.wait("the term", |it| it.client().json(it.address(leader), path))
    };
    let first_term = term(&mut cluster);
    send("BEGIN; INSERT INTO t VALUES(1);");
    cluster.kill(follower);
    let committed = send("INSERT INTO t VALUES(2); COMMIT; SELECT a FROM t;");
    // On an overloaded machine, an election may abort the transaction.
    if committed != "1 2" {
        assert_eq!(committed, "");
        assert_ne!(term(&mut cluster), first_term);
    }
    cluster.start_node(follower);
    cluster.wait_all_ready();

    send("BEGIN; INSERT INTO t VALUES(3);");
    let leader = cluster.wait_leader();
    cluster.kill(leader);
    cluster.wait_leader_other_than(leader);
    let rest = "INSERT INTO t VALUES(4); INSERT INTO t VALUES(5); COMMIT; SELECT a FROM t;";
    assert_eq!(send(rest), committed);
    drop(input);
    let output = shell.wait_with_output().unwrap();
    assert_contains(
        &error(&output),
        "cannot commit - the transaction was aborted",
    );
}

#[test]
fn prompt_shows_open_and_aborted_transactions() {
    let (idle, open, aborted) = ("wallaby> ", "wallaby*> ", "wallaby!> ");
    let mut cluster = cluster(1, &["-transaction-idle-timeout=200ms"]);
    let terminal = &mut Terminal::shell(cluster.address(0), "");
    for (line, shown) in [
        ("help", "lists all commands"),
        ("help import", "searches the manual"),
        ("INSERT INTO t VALUES(8), (9);", "2 rows written"),
        ("UPDATE t SET a = -a RETURNING a;", "2 rows updated"),
        ("WITH n(i) AS (SELECT 1) DELETE FROM t;", "2 rows deleted"),
        ("DELETE FROM t;", "0 rows deleted"),
    ] {
        assert_contains(&terminal.enter(line, idle), shown);
    }
    let script = run(&["shell", "-host", cluster.address(0), "DELETE FROM t"]);
    assert!(script.stdout.is_empty() && script.stderr.is_empty());
    terminal.enter("SAVEPOINT s;", open);
    terminal.enter("INSERT INTO t AS", "...> ");
    assert_contains(&terminal.enter("help", "...> "), "Ctrl-C");
    assert_contains(&terminal.enter("VALUES(1);", open), "1 row written");
    assert_contains(&terminal.enter("SELECT 1 FRM t;", open), "error here");
    assert_contains(&terminal.enter(".backup any.db", open), "cannot run inside");
    assert_eq!(succeed(&cluster, "SELECT count(*) FROM t;"), "0");
    terminal.enter("RELEASE s;", idle);

    // Another writer makes the cluster roll back the idle transaction.
    terminal.enter("BEGIN; INSERT INTO t VALUES(2);", open);
    succeed(&cluster, "INSERT INTO t VALUES(3);");
    terminal.enter("INSERT INTO t VALUES(4);", aborted);
    let skipped = terminal.enter("INSERT INTO t VALUES(5);", aborted);
    assert_contains(&skipped, "enter ROLLBACK");
    assert_contains(&terminal.enter("COMMIT;", idle), "cannot commit");

    terminal.enter("BEGIN; INSERT INTO t VALUES(6);", open);
    terminal.press("WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n;\n");
    cluster.wait("the endless query", |cluster| {
        let listed = cluster.client().json(cluster.address(0), "/statements")?;
        let listed = listed.to_string();
        listed.contains("WITH n").then_some(()).ok_or(listed)
    });
    terminal.press("\x03");
    assert_contains(&terminal.expect(aborted), "cancelled by Ctrl-C");
    terminal.enter("ROLLBACK;", idle);

    terminal.enter("BEGIN; INSERT INTO t VALUES(7);", open);
    terminal.press(".quit\n");
    assert!(terminal.process.wait().unwrap().success());
    let rows = cluster
        .client()
        .query(cluster.address(0), "strong", "SELECT a FROM t");
    assert_eq!(json!(rows.unwrap()), json!([[1], [3]]));
}

#[test]
fn temporary_table_needs_a_transaction() {
    let cluster = cluster(1, &[]);
    let shell = |script: &str| run(&["shell", "-host", cluster.address(0), script]);
    for script in ["CREATE TEMP TABLE t(a);", "CREATE TABLE \"temp\".t(a);"] {
        assert_contains(&error(&shell(script)), "run BEGIN first");
    }
}

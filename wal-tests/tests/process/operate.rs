//! What an operator does to a cluster from outside: `wallaby status`, `backup`, `restore`, `leader` and
//! `members`.

use std::process::Output;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;
use wal_tests::scratch;

/// Runs a command about the cluster of this node.
fn operate(cluster: &ProcessCluster, node: usize, command: &str, words: &[&str]) -> Output {
    let flags = [command, "-host", cluster.address(node)];
    run(&[&flags, words].concat())
}

fn said(output: &Output) -> String {
    let text = [&output.stdout[..], &output.stderr].concat();
    String::from_utf8(text).unwrap()
}

/// What it says, once it has succeeded.
#[track_caller]
fn done(output: &Output) -> String {
    assert!(output.status.success(), "{}", said(output));
    said(output)
}

#[track_caller]
fn refused(output: &Output, why: &str) {
    let said = said(output);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains(why), "{said}");
}

fn rows(cluster: &ProcessCluster) -> Value {
    let rows = cluster
        .client()
        .query(cluster.address(0), "strong", "SELECT a FROM t");
    json!(rows.unwrap())
}

#[test]
fn a_status_names_the_node_that_is_gone() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    cluster.wait("all to be well", |cluster| {
        let status = operate(cluster, 0, "status", &[]);
        let is_well = status.status.success();
        is_well.then_some(()).ok_or_else(|| said(&status))
    });
    cluster.kill(2);
    cluster.wait("the dead node to be named", |cluster| {
        let status = operate(cluster, 0, "status", &[]);
        let is_named = said(&status).contains("node3 does not answer");
        let is_failure = status.status.code() == Some(1);
        (is_named && is_failure)
            .then_some(())
            .ok_or_else(|| said(&status))
    });
    // The first in the list is the dead one.
    let hosts = format!("{},{}", cluster.address(2), cluster.address(1));
    let members = run(&["members", "-host", &hosts, "-json"]);
    let members: Value = serde_json::from_str(&done(&members)).unwrap();
    assert_eq!(members.as_array().unwrap().len(), 3, "{members}");
}

#[test]
fn a_backup_comes_back_and_nothing_is_lost_unasked() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let dir = scratch::on_disk();
    let file = dir.path().join("copy.db");
    let file = file.to_str().unwrap();
    let (client, address) = (cluster.client(), cluster.address(0));
    let statements = json!(["CREATE TABLE t(a)", "INSERT INTO t VALUES(1), ('two')"]);
    let _ = client.execute(address, &statements).expect_success();
    let before = rows(&cluster);
    let _ = done(&operate(&cluster, 0, "backup", &["-compress", file]));
    refused(&operate(&cluster, 0, "backup", &[file]), "-replace");
    let _ = client
        .execute_sql(address, "DELETE FROM t")
        .expect_success();
    refused(&operate(&cluster, 0, "restore", &[file]), "-yes");
    assert_eq!(rows(&cluster), json!([]));
    let _ = done(&operate(&cluster, 0, "restore", &["-yes", file]));
    assert_eq!(rows(&cluster), before);
    let text = done(&operate(&cluster, 0, "backup", &["-sql", "-"]));
    assert!(
        text.contains("VALUES('two')") && text.ends_with("COMMIT;\n"),
        "{text}"
    );
}

#[test]
fn the_lead_is_moved_and_a_member_removed() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let old = cluster.wait_leader();
    let next = (old + 1) % 3;
    let name = format!("node{}", next + 1);
    let moved = done(&operate(&cluster, old, "leader", &["move", &name]));
    assert!(moved.starts_with(&name), "{moved}");
    assert_eq!(cluster.wait_leader_other_than(old), next);

    let leaving = format!("node{}", old + 1);
    refused(
        &operate(&cluster, next, "members", &["remove", &leaving]),
        "-yes",
    );
    refused(
        &operate(&cluster, next, "members", &["-yes", "remove", "nobody"]),
        "is no member",
    );
    let _ = done(&operate(
        &cluster,
        next,
        "members",
        &["-yes", "remove", &leaving],
    ));
    let left = done(&operate(&cluster, next, "members", &[]));
    assert!(!left.contains(&leaving) && left.contains(&name), "{left}");
}

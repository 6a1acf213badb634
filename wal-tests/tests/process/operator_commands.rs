//! The operator commands `wallaby status`, `backup`, `restore`, `leader` and `members`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Output;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;
use wal_tests::scratch;

/// Runs a `wallaby` command with `--host` set to `node`.
fn run_command(cluster: &ProcessCluster, node: usize, command: &str, arguments: &[&str]) -> Output {
    let flags = [command, "-host", cluster.address(node)];
    run(&[&flags, arguments].concat())
}

fn output_text(output: &Output) -> String {
    let text = [&output.stdout[..], &output.stderr].concat();
    String::from_utf8(text).unwrap()
}

/// Asserts that the command succeeded, and returns its output.
#[track_caller]
fn expect_success(output: &Output) -> String {
    assert!(output.status.success(), "{}", output_text(output));
    output_text(output)
}

#[track_caller]
fn expect_failure(output: &Output, message: &str) {
    let output_text = output_text(output);
    assert_eq!(output.status.code(), Some(1), "{output_text}");
    assert!(output_text.contains(message), "{output_text}");
}

fn rows(cluster: &ProcessCluster) -> Value {
    let rows = cluster
        .client()
        .query(cluster.address(0), "strong", "SELECT a FROM t");
    json!(rows.unwrap())
}

#[test]
fn status_command_names_unreachable_node() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    cluster.wait("a healthy status", |cluster| {
        let status = run_command(cluster, 0, "status", &[]);
        let is_healthy = status.status.success();
        is_healthy.then_some(()).ok_or_else(|| output_text(&status))
    });
    let dead = cluster.wait_leader();
    let (name, survivor) = (format!("node{}", dead + 1), (dead + 1) % 3);
    cluster.kill(dead);
    cluster.wait("the dead node to be named", |cluster| {
        let status = run_command(cluster, survivor, "status", &[]);
        let text = output_text(&status);
        let is_dead_leader = |line: &str| line.split_whitespace().take(2).eq([&name, "leader"]);
        if text.contains("Available: yes") {
            assert!(!text.lines().any(is_dead_leader), "{text}");
        }
        let is_named = text.contains(&format!("{name} is unreachable"));
        let is_failure = status.status.code() == Some(1);
        (is_named && is_failure).then_some(()).ok_or(text)
    });
    // The first host in the list is the dead node.
    let hosts = format!("{},{}", cluster.address(dead), cluster.address(survivor));
    let members = run(&["members", "-host", &hosts, "-json"]);
    let members: Value = serde_json::from_str(&expect_success(&members)).unwrap();
    assert_eq!(members.as_array().unwrap().len(), 3, "{members}");
}

#[test]
fn files_with_data_are_private() {
    let dir = scratch::on_disk();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let archive = format!("file://{}", path("archive"));
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-archive", &archive]);
    let client = cluster.client();
    let created = client.execute_sql(cluster.address(0), "CREATE TABLE t(a)");
    let _ = created.expect_success();
    for name in ["replaced", "resumed.part", "overwritten"] {
        fs::write(path(name), "old").unwrap();
        fs::set_permissions(path(name), Permissions::from_mode(0o644)).unwrap();
    }
    let mut public = Vec::new();
    for (name, words) in [
        ("new", &["backup", "FILE"][..]),
        ("replaced", &["backup", "-sql", "-replace", "FILE"]),
        ("resumed", &["backup", "FILE"]),
        ("saved", &["shell", ".backup FILE"]),
        ("dumped", &["shell", ".once FILE", ".dump"]),
        ("overwritten", &["shell", ".output FILE", "SELECT 1"]),
        ("restored", &["restore", "-output", "FILE"]),
    ] {
        let words = Vec::from_iter(words.iter().map(|word| word.replace("FILE", &path(name))));
        let words = Vec::from_iter(words.iter().map(String::as_str));
        // The archive may still be empty.
        cluster.wait(name, |cluster| {
            let output = run_command(cluster, 0, words[0], &words[1..]);
            let is_written = output.status.success();
            is_written.then_some(()).ok_or(output_text(&output))
        });
        let mode = fs::metadata(path(name)).unwrap().permissions().mode();
        public.extend((mode & 0o777 != 0o600).then_some(name));
    }
    assert_eq!(public, [""; 0]);
}

#[test]
fn backup_and_restore_require_confirmation_to_overwrite() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let dir = scratch::on_disk();
    let file = dir.path().join("copy.db");
    let file = file.to_str().unwrap();
    let (client, address) = (cluster.client(), cluster.address(0));
    let statements = json!(["CREATE TABLE t(a)", "INSERT INTO t VALUES(1), ('two')"]);
    let _ = client.execute(address, &statements).expect_success();
    let before = rows(&cluster);
    let _ = expect_success(&run_command(&cluster, 0, "backup", &["-compress", file]));
    expect_failure(&run_command(&cluster, 0, "backup", &[file]), "-replace");
    let _ = client
        .execute_sql(address, "DELETE FROM t")
        .expect_success();
    expect_failure(&run_command(&cluster, 0, "restore", &[file]), "-yes");
    let directory = dir.path().to_str().unwrap();
    let listed = run_command(&cluster, 0, "restore", &["-list", directory]);
    expect_failure(&listed, "is a directory; if it is an archive, use file:///");
    assert_eq!(rows(&cluster), json!([]));
    let _ = expect_success(&run_command(&cluster, 0, "restore", &["-yes", file]));
    assert_eq!(rows(&cluster), before);
    let text = expect_success(&run_command(&cluster, 0, "backup", &["-sql", "-"]));
    assert!(
        text.contains("VALUES('two')") && text.ends_with("COMMIT;\n"),
        "{text}"
    );
}

#[test]
fn commands_transfer_leadership_and_remove_member() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let old = cluster.wait_leader();
    let next = (old + 1) % 3;
    let name = format!("node{}", next + 1);
    let moved = expect_success(&run_command(&cluster, old, "leader", &["move", &name]));
    assert!(moved.starts_with(&name), "{moved}");
    assert_eq!(cluster.wait_leader_other_than(old), next);

    let leaving = format!("node{}", old + 1);
    expect_failure(
        &run_command(&cluster, next, "members", &["remove", &leaving]),
        "-yes",
    );
    expect_failure(
        &run_command(&cluster, next, "members", &["-yes", "remove", "nobody"]),
        "is not a member",
    );
    let _ = expect_success(&run_command(
        &cluster,
        next,
        "members",
        &["-yes", "remove", &leaving],
    ));
    let left = expect_success(&run_command(&cluster, next, "members", &[]));
    assert!(!left.contains(&leaving) && left.contains(&name), "{left}");
}

//! Joining and bootstrapping a cluster that has authentication enabled.

use serde_json::json;
use wal_tests::certificates::{CertificateAuthority, Files};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process;
use wal_tests::scratch;

use crate::security::users::{UsersFile, harness_user, hashed, user};

fn members() -> UsersFile {
    UsersFile::new(&json!([
        harness_user(),
        user("member", &["join"]),
        user("guest", &["query"]),
        user("reader", &["join-read-only"]),
    ]))
}

/// Prepends flags to a node's command line.
fn add(cluster: &mut ProcessCluster, node: usize, flags: &[&str]) {
    let flags = flags.iter().map(|&flag| flag.to_owned());
    cluster.arguments(node).splice(0..0, flags);
}

#[test]
fn joining_requires_join_permission() {
    let file = members();
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &["-auth", file.text()]);
    cluster.start_node(0);
    cluster.wait_ready(0);
    cluster.start_node(1);
    let (leader_message, joiner_message) = (
        "rejected unauthorized join request",
        "peer rejected this node",
    );
    cluster.wait_log(0, leader_message);
    cluster.wait_log(1, joiner_message);
    for log in [cluster.log_text(0), cluster.log_text(1)] {
        let advice = "not authorized: joining this cluster requires a user with the permission \
                      join; start the node with --join-as USER";
        assert!(log.contains(advice), "{log}");
    }
    cluster.stop(1);
    add(&mut cluster, 1, &["-join-as", "guest"]);
    cluster.start_node(1);
    for node in [0, 1] {
        cluster.wait_log(node, "not authorized: user \\\"guest\\\" is unknown,");
    }
    cluster.stop(1);
    cluster.arguments(1)[1] = "member".to_owned();
    cluster.start_node(1);
    cluster.wait_ready(1);
    let nodes = cluster.client().json(cluster.address(0), "/nodes").unwrap();
    assert_eq!(nodes.as_object().unwrap().len(), 2, "{nodes}");
    for node in [0, 1] {
        assert!(!cluster.log_text(node).contains("-secret"));
    }
    cluster.assert_healthy_logs();
}

#[test]
fn join_read_only_admits_only_non_voters() {
    let file = members();
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &["-auth", file.text()]);
    cluster.start_node(0);
    cluster.wait_ready(0);
    add(&mut cluster, 1, &["-join-as", "reader"]);
    cluster.start_node(1);
    for node in [0, 1] {
        cluster.wait_log(
            node,
            "user \\\"reader\\\" has the permission join-read-only, which allows only \
             non-voters to join; start the node with --raft-non-voter, or as a user with the \
             permission join",
        );
    }
    let members = |cluster: &ProcessCluster| {
        let nodes = cluster
            .client()
            .json(cluster.address(0), "/nodes?ver=2&nonvoters");
        let nodes = nodes.unwrap()["nodes"].as_array().unwrap().clone();
        let role = |node: &serde_json::Value| node["wallaby"]["role"].clone();
        nodes.iter().map(role).collect::<Vec<_>>()
    };
    assert_eq!(members(&cluster), ["leader"]);
    cluster.stop(1);
    add(&mut cluster, 1, &["-raft-non-voter"]);
    cluster.start_node(1);
    cluster.wait_ready(1);
    assert_eq!(members(&cluster), ["leader", "replica"]);
    // After joining, the node cannot promote itself by dropping the flag.
    cluster.stop(1);
    cluster.arguments(1).remove(0);
    cluster.start_node(1);
    cluster.wait_ready(1);
    assert_eq!(members(&cluster), ["leader", "replica"]);
    cluster.assert_healthy_logs();
}

#[test]
fn bootstrap_requires_join_permission() {
    let file = members();
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &["-auth", file.text()]);
    for node in 0..3 {
        cluster.start_node(node);
    }
    for node in 0..3 {
        cluster.wait_log(node, "peer rejected this node");
    }
    for node in 0..3 {
        cluster.stop(node);
        add(&mut cluster, node, &["-join-as", "member"]);
    }
    cluster.start_all(&Formation::Expect);
    let nodes = cluster.client().json(cluster.address(0), "/nodes").unwrap();
    assert_eq!(nodes.as_object().unwrap().len(), 3, "{nodes}");
    cluster.assert_healthy_logs();
}

#[test]
fn join_password_can_come_from_file() {
    let file = members();
    let dir = scratch::on_disk();
    let password = dir.path().join("password");
    std::fs::write(&password, "member-secret\n").unwrap();
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &[]);
    add(&mut cluster, 0, &["-auth", file.text()]);
    let joins = ["-auth=off", "-join-as", "member", "-join-as-password-file"];
    add(
        &mut cluster,
        1,
        &[&joins[..], &[password.to_str().unwrap()]].concat(),
    );
    // A join through an HTTP address uses the same credentials. Here `/status` is public.
    let target = format!("http://{}", cluster.address(0));
    let join = cluster
        .arguments(1)
        .iter()
        .position(|flag| flag == "-join")
        .unwrap();
    cluster.arguments(1)[join + 1] = target;
    cluster.start_all(&Formation::Join);
    let nodes = cluster.client().json(cluster.address(1), "/nodes").unwrap();
    assert_eq!(nodes.as_object().unwrap().len(), 2, "{nodes}");
    cluster.assert_healthy_logs();
}

#[test]
fn join_as_requires_plaintext_password() {
    let hash = "$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$x7cO0xR8XH0l3pZ9mMzq4Q";
    let file = UsersFile::new(&json!([
        {"username": "hashed", "password": hash, "perms": ["join"]},
    ]));
    let dir = scratch::on_disk();
    let data = dir.path().join("data");
    for (username, expected) in [
        ("nobody", "-join-as: no user \"nobody\" in"),
        (
            "hashed",
            "joining needs the plaintext password, but the entry has a hash",
        ),
    ] {
        let flags = [
            "serve",
            "-auth",
            file.text(),
            "-join-as",
            username,
            data.to_str().unwrap(),
        ];
        let output = process::run(&flags);
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(error.contains(expected), "{error}");
    }
}

fn count_members(cluster: &ProcessCluster, node: usize) -> usize {
    let nodes = cluster.client().json(cluster.address(node), "/nodes");
    nodes.unwrap().as_object().unwrap().len()
}

#[test]
fn nodes_with_a_cluster_key_need_no_user() {
    let file = members();
    let key = file.path.with_file_name("cluster.key");
    let key = key.to_str().unwrap();
    assert!(process::run(&["keygen", key]).status.success());
    let leaves = "-raft-cluster-remove-shutdown";
    let flags = ["-auth", file.text(), "-cluster-key", key, leaves];
    let mut cluster = ProcessCluster::start(2, &Formation::Expect, &flags);
    let leader = cluster.wait_leader();
    cluster.stop(1 - leader);
    assert_eq!(count_members(&cluster, leader), 1);
    // A user that was once needed does no harm.
    std::fs::remove_dir_all(cluster.data_dir(1 - leader)).unwrap();
    add(&mut cluster, 1 - leader, &["-join-as", "guest"]);
    cluster.start_node(1 - leader);
    cluster.wait_ready(1 - leader);
    assert!(!cluster.log_text(1 - leader).contains("join_user"));
    cluster.assert_healthy_logs();
}

#[test]
fn certificate_replaces_the_user_only_if_it_is_verified() {
    let file = members();
    let files = Files::new(&CertificateAuthority::new("nodes"));
    let flags = [&["-auth", file.text()], &files.node_flags()[..]].concat();
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &flags);
    let unverified = ["-node-verify-client=false", "-insecure-cluster"];
    add(&mut cluster, 0, &unverified);
    cluster.start_node(0);
    cluster.wait_ready(0);
    cluster.start_node(1);
    cluster.wait_log(0, "rejected unauthorized join request");
    cluster.stop(1);
    cluster.stop(0);
    cluster
        .arguments(0)
        .retain(|it| !unverified.contains(&it.as_str()));
    cluster.start_all(&Formation::Join);
    assert_eq!(count_members(&cluster, 0), 2);
}

#[test]
fn node_that_could_not_join_again_must_not_be_wiped() {
    let users = |password: &str, permission: &str| {
        let member = json!({"username": "member", "password": password, "perms": [permission]});
        json!([harness_user(), member])
    };
    let file = UsersFile::new(&users("first", "join"));
    let flags = ["-auth", file.text(), "-join-as", "member"];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    for (users, expected) in [
        (users("second", "join"), "has another password"),
        (users(&hashed("first"), "join"), "can be stopped or wiped"),
        (users("first", "query"), "lacks the permission join"),
    ] {
        file.replace(&users.to_string());
        cluster.wait(expected, |cluster| {
            let output = process::run(&["status", "-stop=node2", "-host", cluster.address(0)]);
            let text = String::from_utf8(output.stdout).unwrap();
            let has_verdict = expected.contains("wiped") || text.contains("not let it join again");
            (has_verdict && text.contains(expected))
                .then_some(())
                .ok_or(text)
        });
    }
    file.replace(&users("first", "join").to_string());
    let url = format!("http://{}", cluster.address(0));
    crate::health::set_flag(&mut cluster, 1, "-bootstrap-expect", None);
    crate::health::restart_with(&mut cluster, 1, "-join", Some(&url));
    let member = json!({"username": "member", "password": "first", "perms": ["join"]});
    file.replace(&json!([member]).to_string());
    cluster.wait_log(1, "lacks the permission status");
}

#[test]
fn command_of_members_add_joins_a_cluster_with_users() {
    let file = members();
    let dir = file.path.parent().unwrap();
    let key = dir.join("the key");
    assert!(
        process::run(&["keygen", key.to_str().unwrap()])
            .status
            .success()
    );
    std::fs::write(dir.join("FILE"), "member-secret").unwrap();
    for security in [
        format!("-cluster-key={}", key.display()),
        "-insecure-cluster".to_owned(),
    ] {
        let flags = ["-auth", file.text(), "-fk", &security];
        let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &flags);
        cluster.start_node(0);
        cluster.wait_ready(0);
        let printed = process::run(&["members", "add", "-host", cluster.address(0)]).stdout;
        let printed = String::from_utf8(printed).unwrap();
        let line = printed.lines().find_map(|it| it.strip_prefix("  wallaby "));
        let line = line.unwrap().strip_suffix(" data").unwrap();
        let line = line
            .replace("HOST:4001", cluster.address(1))
            .replace("HOST:4002", cluster.flag(1, "-raft-addr"))
            .replace(" USER ", " member ");
        assert!(line.contains(" --fk"), "{line}");
        let mut command = std::process::Command::new("sh");
        command
            .args(["-c", &format!(r#"exec "$0" {line} "$1""#)])
            .current_dir(dir);
        command.args([process::binary(), cluster.data_dir(1)]);
        let _node = process::Process::spawn(command, cluster.log_file(1));
        cluster.wait_log(1, "joined the cluster");
    }
}

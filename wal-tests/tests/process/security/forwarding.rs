//! Authorization of forwarded requests: the follower and the leader must both permit them.

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};

use crate::security::raw::post;
use crate::security::users::{UsersFile, as_user, harness_user, user};

#[test]
fn leader_reauthorizes_forwarded_requests() {
    // Each node has a user with permissions on that node only. One more user has them everywhere.
    let file = |node: usize| {
        let mine = format!("only-{node}");
        let mut users = vec![harness_user(), user("everywhere", &["execute", "query"])];
        users.extend((0..3).map(|other| user(&format!("only-{other}"), &[])));
        users.push(user(&mine, &["execute", "query"]));
        users.push(user("member", &["join"]));
        UsersFile::new(&Value::from(users))
    };
    let files: Vec<UsersFile> = (0..3).map(file).collect();
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &["-join-as", "member"]);
    for (node, file) in files.iter().enumerate() {
        let flags = ["-auth", file.text()].map(str::to_owned);
        cluster.arguments(node).splice(0..0, flags);
    }
    cluster.start_all(&Formation::Join);
    let leader = cluster.wait_leader();
    let follower = (leader + 1) % 3;
    let post_as = |node: usize, username: &str, path: &str, sql: &str| {
        let body = json!([sql]).to_string();
        let response = post(cluster.address(node), path, &[&as_user(username)], &body);
        (response.status, response.text())
    };
    let create = "CREATE TABLE IF NOT EXISTS t(v)";
    let (follower_user, leader_user) = (format!("only-{follower}"), format!("only-{leader}"));
    for (path, sql, message) in [
        ("/db/execute", create, "remote Execute not authorized\n"),
        ("/db/query", "SELECT 1", "remote query not authorized\n"),
        (
            "/db/query?level=strong",
            "SELECT 1",
            "remote query not authorized\n",
        ),
        (
            "/db/query?level=linearizable",
            "SELECT 1",
            "remote query not authorized\n",
        ),
        (
            "/db/request?level=linearizable",
            "SELECT 1",
            "remote Request not authorized\n",
        ),
        ("/db/request", create, "remote Request not authorized\n"),
        ("/db/request", "SELECT 1", "remote Request not authorized\n"),
    ] {
        let rejected = (401, message.to_owned());
        assert_eq!(
            post_as(follower, &follower_user, path, sql),
            rejected,
            "{path}"
        );
        let (status, body) = post_as(follower, &leader_user, path, sql);
        assert_eq!(status, 401, "{path}");
        assert!(body.contains("permission denied"), "{path}: {body}");
        assert_eq!(post_as(leader, &leader_user, path, sql).0, 200, "{path}");
        assert_eq!(post_as(follower, "everywhere", path, sql).0, 200, "{path}");
    }
    // A read that the follower serves locally is authorized only by the follower.
    assert_eq!(
        post_as(follower, &follower_user, "/db/query?level=none", "SELECT 1").0,
        200
    );
    cluster.assert_healthy_logs();
}

//! `/statements`: listing and cancelling active requests from any node, subject to permissions.

use std::thread;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};

use crate::security::raw::{post, send};
use crate::security::users::{UsersFile, as_user, harness_user, user};

/// A query that never finishes.
const ENDLESS: &str =
    "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c";

/// Returns the active requests that a node lists for a client that sends `header`.
fn listed(address: &str, header: &str) -> Vec<Value> {
    let response = send(address, "GET /statements", &[header]);
    assert_eq!(response.status, 200, "{}", response.text());
    let mut entries: Value = serde_json::from_slice(&response.body).unwrap();
    entries["statements"].take().as_array().unwrap().clone()
}

/// Waits until the request with this ID is executing, and returns its entry.
fn wait_listed(cluster: &mut ProcessCluster, node: usize, header: &str, request: &str) -> Value {
    cluster.wait("the statement to run", |cluster| {
        let entries = listed(cluster.address(node), header);
        let found = entries.iter().find(|entry| entry["request"] == request);
        match found {
            Some(entry) if entry["state"] != "queued" => Ok(entry.clone()),
            _ => Err(format!("{entries:?}")),
        }
    })
}

#[test]
fn statement_is_listed_and_cancelled_from_any_node() {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &[]);
    let leader = cluster.wait_leader();
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let create = cluster.client();
    let create = create.execute_sql(cluster.address(leader), "CREATE TABLE t(v)");
    let _ = create.expect_success();
    let write = format!("INSERT INTO t {ENDLESS}");
    for (name, path, sql, state) in [
        (
            "a-read",
            "/db/query?level=none&timeout=60s",
            ENDLESS,
            "running",
        ),
        (
            "a-write",
            "/db/execute?timeout=60s",
            write.as_str(),
            "running on the leader",
        ),
    ] {
        let address = cluster.address(follower).to_owned();
        let body = json!([sql]).to_string();
        let client = thread::spawn(move || {
            let header = format!("X-Request-Id: {name}");
            post(&address, path, &[&header], &body)
        });
        let entry = wait_listed(&mut cluster, other, "Accept: */*", name);
        assert_eq!(entry["state"], state, "{entry}");
        assert_eq!(entry["client"], "127.0.0.1");
        assert_eq!(entry["sql"], sql);
        assert_eq!(entry["user"], Value::Null);
        let id = entry["id"].as_str().unwrap();
        let line = format!("DELETE /statements/{id}");
        let cancelled = send(cluster.address(other), &line, &[]);
        assert_eq!(cancelled.status, 200, "{}", cancelled.text());
        let response = client.join().unwrap();
        let expected = if name == "a-read" { 200 } else { 409 };
        assert_eq!(response.status, expected, "{}", response.text());
        assert!(
            response.text().contains("cancelled through /statements"),
            "{}",
            response.text()
        );
        cluster.wait("the statement to leave the list", |cluster| {
            let left = listed(cluster.address(leader), "Accept: */*");
            if left.is_empty() {
                Ok(())
            } else {
                Err(format!("{left:?}"))
            }
        });
        assert_eq!(send(cluster.address(other), &line, &[]).status, 404);
    }
    // The leader has cancelled the write too, so the next write is not blocked.
    let insert = cluster.client();
    let insert = insert.execute_sql(cluster.address(leader), "INSERT INTO t VALUES('after')");
    let _ = insert.expect_success();
    let rows = cluster
        .client()
        .query(cluster.address(leader), "weak", "SELECT v FROM t");
    assert_eq!(rows.unwrap(), [[json!("after")]]);
    cluster.assert_healthy_logs();
}

#[test]
fn unprivileged_user_sees_only_own_statements() {
    let file = UsersFile::new(&json!([
        harness_user(),
        user("ann", &["query"]),
        user("bob", &["query"]),
        user("admin", &["statements"]),
    ]));
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-auth", file.text()]);
    let [ann, bob, admin] = ["ann", "bob", "admin"].map(as_user);
    let address = cluster.address(0).to_owned();
    let client = {
        let (address, ann) = (address.clone(), ann.clone());
        thread::spawn(move || {
            let headers = [ann.as_str(), "X-Request-Id: of-ann"];
            let body = json!([ENDLESS]).to_string();
            post(
                &address,
                "/db/query?level=none&timeout=60s",
                &headers,
                &body,
            )
        })
    };
    let found = wait_listed(&mut cluster, 0, &admin, "of-ann");
    assert_eq!(found["user"], "ann");
    assert_eq!(listed(&address, &ann).len(), 1);
    assert_eq!(listed(&address, &bob).len(), 0);
    assert_eq!(send(&address, "GET /statements", &[]).status, 401);
    for (other_client, status) in [(bob.as_str(), 404), ("Accept: */*", 401)] {
        let response = send(&address, "DELETE /statements/of-ann", &[other_client]);
        assert_eq!(response.status, status);
    }
    assert_eq!(
        send(&address, "DELETE /statements/of-ann", &[&ann]).status,
        200
    );
    assert!(
        client
            .join()
            .unwrap()
            .text()
            .contains("cancelled through /statements")
    );
    cluster.assert_healthy_logs();
}

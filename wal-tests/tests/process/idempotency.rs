//! The `Idempotency-Key` request header, tested through the HTTP API.

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::raw::{self, RawResponse};

const INSERT: &str = r#"["INSERT INTO t VALUES(1)"]"#;

fn post(address: &str, path: &str, key: &str, body: &str) -> RawResponse {
    let headers = format!("application/json\r\nIdempotency-Key: {key}");
    raw::send(address, &format!("POST {path}"), &headers, body)
}

fn rows(address: &str) -> String {
    let line = "GET /db/query?level=strong&q=SELECT%20count(*)%20FROM%20t";
    let body = raw::send(address, line, "", "").body;
    body.split("\"values\":").nth(1).unwrap().to_owned()
}

#[test]
fn write_with_idempotency_key_executes_once() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let leader = cluster.wait_leader();
    let created = cluster
        .client()
        .execute_sql(cluster.address(leader), "CREATE TABLE t(n INTEGER)");
    let _ = created.expect_success();
    let address = |node: usize| cluster.address((leader + node) % 3);
    for (number, path) in [
        "/db/execute",
        "/db/execute?raft_index",
        "/db/request?raft_index",
        "/db/execute?queue&wait",
        "/db/execute?transaction",
    ]
    .into_iter()
    .enumerate()
    {
        let first = post(address(0), path, path, INSERT);
        assert_eq!(first.status, 200, "{path}: {}", first.body);
        for node in 0..3 {
            let again = post(address(node), path, path, INSERT);
            assert_eq!(again.status, 200, "{path}: {}", again.body);
            if !path.contains("queue") {
                assert_eq!(again.body, first.body, "{path}");
            }
        }
        assert_eq!(
            rows(address(0)),
            format!("[[{}]]}}]}}", number + 1),
            "{path}"
        );
    }
    let rejected = [
        ("/db/execute", "/db/execute", r#"["DELETE FROM t"]"#, 422),
        ("/db/execute", &"k".repeat(65), INSERT, 400),
        ("/db/execute", "v", r#"["VACUUM"]"#, 400),
        ("/db/execute?queue", "v", r#"["VACUUM"]"#, 400),
        (
            "/db/execute?queue",
            "/db/execute",
            r#"["DELETE FROM t"]"#,
            422,
        ),
        ("/db/load", "/db/execute", "DELETE FROM t;", 422),
    ];
    for (path, key, body, status) in rejected {
        for node in 0..2 {
            let response = post(address(node), path, key, body);
            assert_eq!(response.status, status, "{path} {body}: {}", response.body);
            assert!(
                response.body.contains("Idempotency-Key"),
                "{}",
                response.body
            );
        }
    }
    assert_eq!(rows(address(0)), "[[5]]}]}");
    for node in [1, 0, 2] {
        let loaded = post(
            address(node),
            "/db/load",
            "load",
            "INSERT INTO t VALUES(2);",
        );
        assert_eq!(loaded.status, 200, "{}", loaded.body);
    }
    assert_eq!(rows(address(0)), "[[6]]}]}");
    cluster.assert_healthy_logs();
}

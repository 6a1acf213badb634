//! No node serves the empty database while `--auto-restore` is pending.

use std::path::Path;

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;

use super::{FAMILY, Node, assert_contains, client};

const LEVELS: [&str; 5] = ["none", "weak", "linearizable", "strong", "auto"];

#[test]
fn reads_are_rejected_until_the_restore_completes() {
    let dir = scratch::on_disk();
    let (file, fixed) = (dir.path().join("dump.sql"), dir.path().join("fixed.sql"));
    std::fs::write(&file, format!("{FAMILY} BEGIN; DELETE FROM c;")).unwrap();
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &[]);
    cluster
        .arguments(0)
        .insert(0, format!("-auto-restore={}", file.display()));
    // The second node lacks the flag, and cannot become the leader.
    cluster.arguments(1).insert(0, "-raft-non-voter".to_owned());
    cluster.start_node(0);
    cluster.wait_log(0, "truncated");
    cluster.start_node(1);
    cluster.wait("the second node to reach the leader", |cluster| {
        let read = format!(
            "{:?}",
            client().query(cluster.address(1), "none", "SELECT 1")
        );
        read.contains("being restored").then_some(()).ok_or(read)
    });
    let mut paths = vec!["/db/backup".to_owned(), "/db/backup?noleader".to_owned()];
    for level in LEVELS {
        paths.extend(["query", "request"].map(|path| format!("/db/{path}?level={level}")));
    }
    for address in cluster.addresses() {
        for path in paths.iter().rev() {
            cluster.wait("the read to be rejected", |_| {
                let response = if path.contains("backup") {
                    client().get(&address, path)
                } else {
                    client().post(
                        &address,
                        path,
                        "application/json",
                        br#"["SELECT * FROM sqlite_schema"]"#,
                    )
                };
                let response = response.map_err(|error| error.to_string())?;
                assert_eq!(response.status, 503, "{path}: {}", response.body);
                response
                    .body
                    .contains("being restored")
                    .then_some(())
                    .ok_or(response.body)
            });
        }
    }
    let dump = format!("PRAGMA foreign_keys=OFF; {FAMILY} INSERT INTO c VALUES(3);");
    std::fs::write(&fixed, dump).unwrap();
    std::fs::rename(fixed, file).unwrap();
    for address in cluster.addresses().iter().rev() {
        for level in LEVELS {
            let sql = "SELECT count(*) FROM sqlite_schema";
            let rows = cluster.wait("the restore", |_| client().query(address, level, sql));
            assert_eq!(rows, [[json!(2)]]);
        }
    }
    cluster.wait_log(0, "1 row in table c without a parent row");
}

/// Starts three voters, of which only `restorer` has `--auto-restore`.
fn start_with_one_restorer(restorer: usize, file: &Path) -> ProcessCluster {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &[]);
    cluster
        .arguments(restorer)
        .insert(0, format!("-auto-restore={}", file.display()));
    (0..3).for_each(|node| cluster.start_node(node));
    cluster
}

/// Asserts that the first write that a node accepts finds the restored rows.
fn assert_first_write_follows_restore(cluster: &mut ProcessCluster, node: usize) {
    let body = cluster.wait("a write to be accepted", |cluster| {
        let (address, sql) = (cluster.address(node), br#"["UPDATE c SET p = 1"]"#);
        let response = client().post(address, "/db/execute", "application/json", sql);
        let body = response.map_err(|error| error.to_string())?.body;
        if body.contains(r#""results":[{"#) {
            Ok(body)
        } else {
            Err(body)
        }
    });
    assert_contains(&body, r#""rows_affected":2"#);
}

#[test]
fn flag_on_any_one_voter_restores_the_cluster() {
    let dir = scratch::on_disk();
    let file = dir.path().join("dump.sql");
    std::fs::write(&file, FAMILY).unwrap();
    for restorer in 0..3 {
        let mut cluster = start_with_one_restorer(restorer, &file);
        let other = (restorer + 1) % 3;
        assert_first_write_follows_restore(&mut cluster, other);
        cluster.wait_all_ready();

        // A wiped node with the flag rejoins, and restores nothing.
        cluster.kill(restorer);
        std::fs::remove_dir_all(cluster.data_dir(restorer)).unwrap();
        cluster.start_node(restorer);
        cluster.wait_all_ready();
        assert_eq!(
            Node::of(&cluster, restorer).rows("SELECT p FROM c"),
            json!([[1], [1]])
        );
    }
}

/// Returns a restarted cluster whose only voter with the flag, node 0, died before it restored.
fn start_and_lose_the_restorer(file: &Path) -> ProcessCluster {
    std::fs::write(file, "BEGIN;").unwrap();
    let mut cluster = start_with_one_restorer(0, file);
    cluster.wait_log(0, "truncated");
    (1..3).for_each(|node| cluster.wait_log(node, "the database exists"));
    (0..3).for_each(|node| cluster.kill(node));
    (1..3).for_each(|node| cluster.start_node(node));
    let leader = cluster.wait_leader();
    cluster.wait("the write to be rejected", |cluster| {
        let result = client().execute_sql(cluster.address(leader), "CREATE TABLE early(a)");
        let result = format!("{result:?}");
        result
            .contains("being restored")
            .then_some(())
            .ok_or(result)
    });
    let status = Node::of(&cluster, leader).command(&["status"]);
    assert_contains(&status.unwrap_err(), "the voter that has the source");
    cluster
}

#[test]
fn cluster_waits_for_its_only_voter_with_the_flag() {
    let dir = scratch::on_disk();
    let file = dir.path().join("dump.sql");
    let mut cluster = start_and_lose_the_restorer(&file);
    std::fs::write(&file, FAMILY).unwrap();
    cluster.start_node(0);
    assert_first_write_follows_restore(&mut cluster, 1);
}

#[test]
fn manual_restore_ends_the_wait() {
    let dir = scratch::on_disk();
    let file = dir.path().join("dump.sql");
    let mut cluster = start_and_lose_the_restorer(&file);
    std::fs::write(&file, FAMILY).unwrap();
    Node::of(&cluster, 1)
        .command(&["restore", "-yes", file.to_str().unwrap()])
        .unwrap();
    assert_first_write_follows_restore(&mut cluster, 2);
}

#[test]
fn restart_without_the_flag_cancels_the_restore() {
    let dir = scratch::on_disk();
    let mut cluster = start_and_lose_the_restorer(&dir.path().join("dump.sql"));
    cluster.arguments(0).remove(0);
    cluster.start_node(0);
    cluster.wait_all_ready();
    Node::of(&cluster, 1).execute("CREATE TABLE early(a)");
}

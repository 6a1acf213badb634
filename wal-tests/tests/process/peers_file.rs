//! Recovery with `raft/peers.json`. Surviving or relocated nodes form a cluster that has every
//! acknowledged write, and an invalid file changes nothing.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::corruption::{flip, log_file};
use wal_tests::seed::{Random, seed};

/// Starts three nodes and creates a table.
fn cluster() -> ProcessCluster {
    let cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let write = json!(["CREATE TABLE t(v)"]);
    let _ = cluster
        .client()
        .execute(cluster.address(0), &write)
        .expect_success();
    cluster
}

/// Inserts the values in `rows` through `node`.
fn write(cluster: &ProcessCluster, node: usize, rows: std::ops::Range<u32>) {
    for row in rows {
        let sql = format!("INSERT INTO t VALUES({row})");
        let written = cluster.client().execute_sql(cluster.address(node), &sql);
        let _ = written.expect_success();
    }
}

/// Asserts that the table has exactly the values `0..rows`.
#[track_caller]
fn assert_rows(cluster: &ProcessCluster, node: usize, rows: u32) {
    let sql = "SELECT count(*), min(v), max(v), count(DISTINCT v) FROM t";
    let found = cluster.client().query(cluster.address(node), "weak", sql);
    let expected = json!([rows, 0, rows - 1, rows]);
    assert_eq!(Value::from(found.unwrap().swap_remove(0)), expected);
}

/// Returns the text of a `peers.json` that lists `nodes` at their current addresses.
fn peers(cluster: &ProcessCluster, nodes: &[usize]) -> String {
    let peer = |node: &usize| {
        json!({
            "id": cluster.flag(*node, "-node-id"),
            "address": cluster.flag(*node, "-raft-addr"),
            "non_voter": false,
        })
    };
    Value::from(nodes.iter().map(peer).collect::<Vec<_>>()).to_string()
}

fn write_peers_file(cluster: &ProcessCluster, node: usize, text: &str) {
    let dir = cluster.data_dir(node).join("raft");
    std::fs::write(dir.join("peers.json"), text).unwrap();
}

fn kill_all(cluster: &mut ProcessCluster) {
    for node in 0..cluster.size() {
        if cluster.serving(node) {
            cluster.kill(node);
        }
    }
}

/// Asserts that the node has applied the file and renamed it to `peers.info`.
#[track_caller]
fn assert_file_applied(cluster: &ProcessCluster, node: usize, text: &str) {
    let dir = cluster.data_dir(node).join("raft");
    assert!(!dir.join("peers.json").exists());
    assert_eq!(
        std::fs::read_to_string(dir.join("peers.info")).unwrap(),
        text
    );
}

fn cluster_id(cluster: &ProcessCluster, node: usize) -> Value {
    let address = cluster.address(node);
    let id = cluster
        .client()
        .json(address, "/status?key=wallaby.cluster_id");
    id.unwrap()
}

#[test]
fn sole_survivor_recovers_and_cluster_regrows() {
    let mut cluster = cluster();
    write(&cluster, 0, 0..20);
    let before = cluster_id(&cluster, 0);
    kill_all(&mut cluster);
    let text = peers(&cluster, &[0]);
    write_peers_file(&cluster, 0, &text);
    cluster.start_node(0);
    cluster.wait_ready(0);
    assert_rows(&cluster, 0, 20);
    write(&cluster, 0, 20..25);
    assert_file_applied(&cluster, 0, &text);
    assert_ne!(cluster_id(&cluster, 0), before);

    // An unlisted node still has the old cluster ID, so it cannot rejoin.
    cluster.start_node(1);
    cluster.wait_log(1, "a recovery has replaced");
    cluster.kill(1);
    assert_rows(&cluster, 0, 25);

    // Nodes with an empty data directory can join.
    for node in 1..3 {
        std::fs::remove_dir_all(cluster.data_dir(node)).unwrap();
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    write(&cluster, 2, 25..30);
    cluster.wait("three voters", |cluster| {
        let nodes = cluster.client().json(cluster.address(0), "/nodes")?;
        match nodes.as_object().map_or(0, serde_json::Map::len) {
            3 => Ok(()),
            _ => Err(nodes.to_string()),
        }
    });
    let _ = cluster.assert_identical();
    assert_rows(&cluster, 0, 30);
    // The file applies only once, so a restart does not repeat the recovery.
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_ready(0);
    assert_rows(&cluster, 0, 30);
    cluster.assert_healthy_logs();
}

#[test]
fn moved_nodes_recover_with_longest_log() {
    let mut cluster = cluster();
    write(&cluster, 0, 0..10);
    // One node lacks acknowledged writes, and is started first.
    let leader = cluster.wait_leader();
    let [shorter, other] = [1, 2].map(|next| (leader + next) % 3);
    cluster.kill(shorter);
    write(&cluster, leader, 10..30);
    kill_all(&mut cluster);
    for node in 0..3 {
        cluster.move_node(node);
    }
    let text = peers(&cluster, &[0, 1, 2]);
    for node in [shorter, leader, other] {
        write_peers_file(&cluster, node, &text);
        cluster.start_node(node);
    }
    cluster.wait_all_ready();
    write(&cluster, 1, 30..35);
    let _ = cluster.assert_identical();
    for node in 0..3 {
        assert_rows(&cluster, node, 35);
        assert_file_applied(&cluster, node, &text);
    }
    // The new HTTP addresses propagate too, although the file has only Raft addresses.
    cluster.wait("the new HTTP addresses", |cluster| {
        let nodes = cluster.client().json(cluster.address(0), "/nodes")?;
        let is_listed = |node| nodes.to_string().contains(cluster.address(node));
        if (0..3).all(is_listed) {
            Ok(())
        } else {
            Err(nodes.to_string())
        }
    });
    // After the recovery, a majority is sufficient again.
    let leader = cluster.wait_leader();
    cluster.kill(leader);
    let next = cluster.wait_leader_other_than(leader);
    write(&cluster, next, 35..36);
    assert_rows(&cluster, next, 36);
    // Supply the same file again, as a deployment tool might on every start.
    kill_all(&mut cluster);
    for node in 0..3 {
        write_peers_file(&cluster, node, &text);
        cluster.start_node(node);
    }
    cluster.wait_all_ready();
    write(&cluster, 0, 36..37);
    assert_rows(&cluster, 2, 37);
    cluster.assert_healthy_logs();
}

#[test]
fn recovery_waits_for_all_listed_voters() {
    let mut cluster = cluster();
    // The writes that `shorter` lacks were acknowledged by `longer` and by the lost node.
    write(&cluster, 0, 0..10);
    let _ = cluster.wait_converged();
    let leader = cluster.wait_leader();
    let [shorter, longer] = [1, 2].map(|next| (leader + next) % 3);
    cluster.kill(shorter);
    write(&cluster, leader, 10..20);
    let _ = cluster.wait_converged();
    kill_all(&mut cluster);
    let text = peers(&cluster, &[shorter, longer]);
    write_peers_file(&cluster, shorter, &text);
    cluster.start_node(shorter);
    cluster.wait_log(shorter, "all 2 voters must be started with the same file");
    cluster.wait("the node to serve HTTP", |cluster| {
        let response = cluster
            .client()
            .get(cluster.address(shorter), "/readyz?noleader");
        response.map(drop).map_err(|error| error.to_string())
    });
    let rejected = cluster
        .client()
        .get(cluster.address(shorter), "/readyz?timeout=1s");
    assert_eq!(rejected.unwrap().status, 503);
    // After a restart the node keeps waiting, and accepts the same file a second time.
    cluster.kill(shorter);
    write_peers_file(&cluster, shorter, &text);
    cluster.start_node(shorter);
    write_peers_file(&cluster, longer, &text);
    cluster.start_node(longer);
    cluster.wait_all_ready();
    assert_rows(&cluster, shorter, 20);
    write(&cluster, longer, 20..25);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn incomplete_recovery_accepts_new_peer_list() {
    let mut cluster = cluster();
    write(&cluster, 0, 0..10);
    let _ = cluster.wait_converged();
    kill_all(&mut cluster);
    for node in 0..3 {
        cluster.move_node(node);
    }
    let first = peers(&cluster, &[0, 1, 2]);
    for node in [0, 1] {
        write_peers_file(&cluster, node, &first);
        cluster.start_node(node);
        cluster.wait_log(node, "all 3 voters must be started");
    }
    cluster.wait("the nodes to serve HTTP", |cluster| {
        for node in [0, 1] {
            let response = cluster
                .client()
                .get(cluster.address(node), "/readyz?noleader");
            let _ = response.map_err(|error| error.to_string())?;
        }
        Ok(())
    });
    kill_all(&mut cluster);
    // The third node turns out to be unavailable, so the operator lists only two.
    let second = peers(&cluster, &[0, 1]);
    for node in [0, 1] {
        write_peers_file(&cluster, node, &second);
        cluster.start_node(node);
    }
    cluster.wait_all_ready();
    write(&cluster, 0, 10..15);
    assert_rows(&cluster, 1, 15);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn recovery_survives_repeated_kills() {
    let mut random = Random::new(seed());
    let mut cluster = cluster();
    write(&cluster, 0, 0..50);
    let _ = cluster.wait_converged();
    kill_all(&mut cluster);
    for node in 0..3 {
        cluster.move_node(node);
    }
    let text = peers(&cluster, &[0, 1, 2]);
    for node in 0..3 {
        write_peers_file(&cluster, node, &text);
    }
    for _ in 0..12 {
        for node in 0..3 {
            cluster.start_node(node);
        }
        std::thread::sleep(Duration::from_millis(random.below(150) as u64));
        kill_all(&mut cluster);
    }
    for node in 0..3 {
        cluster.start_node(node);
    }
    cluster.wait_all_ready();
    write(&cluster, 0, 50..55);
    let _ = cluster.assert_identical();
    for node in 0..3 {
        assert_rows(&cluster, node, 55);
        assert_file_applied(&cluster, node, &text);
    }
    cluster.assert_healthy_logs();
}

/// Lists a data directory, without the files that every start recreates.
fn files(dir: &Path) -> Vec<String> {
    let names = std::fs::read_dir(dir).unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned());
    let mut names: Vec<String> = names.collect();
    names.retain(|name| !name.starts_with("db.sqlite-"));
    names.sort();
    names
}

#[test]
fn invalid_file_is_rejected_without_changes() {
    let mut cluster = cluster();
    write(&cluster, 0, 0..10);
    for node in 0..3 {
        // A graceful shutdown leaves no WAL and nothing to replay.
        assert!(cluster.stop(node).success());
    }
    let right = peers(&cluster, &[0, 1]);
    let own = cluster.flag(0, "-raft-addr").to_owned();
    let entry = |id: &str, address: &str| json!({"id": id, "address": address}).to_string();
    let mine = entry("node1", &own);
    let no_voter = json!([{"id": "node1", "address": own, "non_voter": true}]);
    let cases = [
        (right[1..].to_owned(), "expected a JSON array"),
        (
            format!("[{mine},{}]", entry("node1", "a:1")),
            "is listed twice",
        ),
        (
            format!("[{mine},{}]", entry("node2", &own)),
            "have the address",
        ),
        (
            format!("[{mine},{}]", entry("node2", "http://a:1")),
            "include a protocol",
        ),
        (no_voter.to_string(), "no voter is listed"),
        (
            format!("[{}]", entry("node2", "a:1")),
            "\"node1\", is not listed",
        ),
        (
            format!("[{}]", entry("node1", "a:1")),
            "but the node is started with",
        ),
        (
            format!("[{mine},{}]", entry("node9", "a:1")),
            "start that node with --join",
        ),
    ];
    let identity = std::fs::read(cluster.data_dir(0).join("identity")).unwrap();
    let names = files(cluster.data_dir(0));
    for (text, expected) in cases {
        write_peers_file(&cluster, 0, &text);
        cluster.start_node(0);
        let ended = cluster.wait_end(0);
        let log = cluster.log_text(0);
        let last = log.lines().last().unwrap_or_default();
        assert!(
            !ended.success() && last.contains(expected),
            "{text}: {last}"
        );
        assert!(last.contains("Nothing was changed"), "{last}");
        let now = std::fs::read(cluster.data_dir(0).join("identity")).unwrap();
        assert_eq!(now, identity);
        std::fs::remove_file(cluster.data_dir(0).join("raft/peers.json")).unwrap();
        assert_eq!(files(cluster.data_dir(0)), names);
    }
    for node in 0..3 {
        cluster.start_node(node);
    }
    cluster.wait_all_ready();
    write(&cluster, 0, 10..12);
    let _ = cluster.assert_identical();
    assert_rows(&cluster, 0, 12);
}

#[test]
fn corruption_aborts_recovery_without_changes() {
    let mut random = Random::new(seed());
    let mut cluster = cluster();
    write(&cluster, 0, 0..30);
    let _ = cluster.wait_converged();
    for node in 0..3 {
        assert!(cluster.stop(node).success());
    }
    let text = peers(&cluster, &[0]);
    let dir = cluster.data_dir(0).to_owned();
    let (log, used) = log_file(&cluster, 0);
    let bytes = |path: &Path| usize::try_from(path.metadata().unwrap().len()).unwrap();
    let [record, database] = ["checkpoint", "db.sqlite"].map(|name| dir.join(name));
    let cases = [
        (&record, 12, bytes(&record)),
        (&database, 4096, bytes(&database)),
    ];
    write_peers_file(&cluster, 0, &text);
    let names = files(&dir);
    for (file, from, to) in cases {
        let good = std::fs::read(file).unwrap();
        flip(&mut random, file, from, to);
        let corrupted = std::fs::read(file).unwrap();
        // A second attempt must fail in the same way.
        for _ in 0..2 {
            cluster.start_node(0);
            assert!(!cluster.wait_end(0).success());
            let output = cluster.log_text(0);
            let last = output.lines().last().unwrap_or_default();
            let name = file.file_name().unwrap().to_str().unwrap();
            for words in [
                name,
                "corrupt",
                "peers.json: ",
                "start it with --join and an empty data directory",
                "POST the backup to /db/load",
                "Nothing was changed",
            ] {
                assert!(last.contains(words), "{words:?} is not in {last}");
            }
            assert!(
                std::fs::read(file).unwrap() == corrupted,
                "{name} was modified"
            );
            assert_eq!(files(&dir), names);
        }
        std::fs::write(file, good).unwrap();
    }
    // A node that is listed alone can do without its log.
    flip(&mut random, &log, 4096, used / 2);
    cluster.start_node(0);
    cluster.wait_ready(0);
    assert_rows(&cluster, 0, 30);
    assert_file_applied(&cluster, 0, &text);
    cluster.assert_healthy_logs();
}

#[test]
fn recovery_fails_on_empty_data_directory() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    let own = peers(&cluster, &[0]);
    std::fs::create_dir_all(cluster.data_dir(0).join("raft")).unwrap();
    write_peers_file(&cluster, 0, &own);
    cluster.start_node(0);
    assert!(!cluster.wait_end(0).success());
    let log = cluster.log_text(0);
    assert!(
        log.contains("this node has no data to recover from"),
        "{log}"
    );
}

#[test]
fn raft_directory_is_added_to_an_older_data_directory() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let dir = cluster.data_dir(0).join("raft");
    cluster.stop(0);
    std::fs::remove_dir(&dir).unwrap();
    cluster.start_node(0);
    cluster.wait_ready(0);
    assert!(dir.is_dir());
    // A directory with only `raft/` counts as empty.
    let mut fresh = ProcessCluster::prepare(1, &Formation::Join, &[]);
    std::fs::create_dir_all(fresh.data_dir(0).join("raft")).unwrap();
    fresh.start_all(&Formation::Join);
}

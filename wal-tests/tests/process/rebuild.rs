//! Automatic rebuild after divergence or after corruption of the Raft log or checkpoint record. The
//! node must detect the problem and recover from its peers without operator action.
//!
//! `WAL_SEED=n` reproduces the choice of flipped bits.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;
use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::corruption::{flip, log_file};
use wal_tests::seed::{Random, seed};
use wallaby_pages::{CheckpointRecord, Redo, StartLock};
use wallaby_wal::{PageHash, PageNumber};

const REJOIN_MESSAGE: &str = "rejoining with a new Raft ID";

/// Inserts at least `count` rows. A write interrupted by an election is retried, so it may commit
/// twice.
fn write(cluster: &ProcessCluster, node: usize, count: usize) {
    let deadline = Instant::now() + Duration::from_secs(60);
    for _ in 0..count {
        let sql = "INSERT INTO t(v) VALUES(randomblob(600))";
        while !matches!(
            cluster.client().execute_sql(cluster.address(node), sql),
            Outcome::Completed(response) if response.error().is_none()
        ) {
            assert!(Instant::now() < deadline, "timed out writing rows");
        }
    }
}

fn filled(nodes: usize) -> ProcessCluster {
    let formation = if nodes == 1 {
        Formation::Join
    } else {
        Formation::Expect
    };
    let mut cluster = ProcessCluster::start(nodes, &formation, &["-log-segment", "1048576"]);
    let leader = cluster.wait_leader();
    let create = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";
    let response = cluster
        .client()
        .execute_sql(cluster.address(leader), create);
    let _ = response.expect_success();
    write(&cluster, leader, 30);
    cluster.wait_converged();
    cluster
}

fn voters(cluster: &ProcessCluster, node: usize) -> Vec<Value> {
    let status = cluster
        .client()
        .json(cluster.address(node), "/status")
        .unwrap();
    let nodes = status["store"]["nodes"].as_array().unwrap().clone();
    nodes
        .into_iter()
        .filter(|node| node["suffrage"] == "Voter")
        .collect()
}

fn raft_id(cluster: &ProcessCluster, node: usize) -> Value {
    let status = cluster
        .client()
        .json(cluster.address(node), "/status")
        .unwrap();
    status["store"]["raft_id"].clone()
}

fn is_ready(cluster: &ProcessCluster, node: usize) -> bool {
    let ready = cluster
        .client()
        .get(cluster.address(node), "/readyz?sync&timeout=1s");
    ready.is_ok_and(|ready| ready.status == 200)
}

/// Asserts that the node has rejoined as one of three voters with a new Raft ID and the full
/// database, and has kept its old files.
fn assert_rebuilt(cluster: &mut ProcessCluster, node: usize, old: &Value) {
    cluster.wait_log(node, REJOIN_MESSAGE);
    cluster.wait_log(node, "rebuild complete; this node has rejoined the cluster");
    cluster.wait_ready(node);
    assert_ne!(&raft_id(cluster, node), old);
    let other = (node + 1) % 3;
    assert_eq!(voters(cluster, other).len(), 3);
    let names = std::fs::read_dir(cluster.data_dir(node)).unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert!(names.filter(|name| name.starts_with("corrupt-")).count() > 0);
    write(cluster, other, 3);
    cluster.assert_identical();
}

#[test]
fn mid_log_corruption_triggers_rebuild() {
    let mut random = Random::new(seed());
    let mut cluster = filled(3);
    let leader = cluster.wait_leader();
    // Corrupt a follower first, then the current leader.
    for is_leader in [false, true] {
        let node = if is_leader {
            cluster.wait_leader()
        } else {
            (leader + 1) % 3
        };
        let old = raft_id(&cluster, node);
        cluster.kill(node);
        let (file, used) = log_file(&cluster, node);
        flip(&mut random, &file, 4096, used / 2);
        cluster.start_node(node);
        assert_rebuilt(&mut cluster, node, &old);
    }
    // A rebuilt node survives a restart and counts towards the quorum like any other.
    let _ = cluster.stop(leader);
    let left = (leader + 1) % 3;
    cluster.wait_leader_other_than(leader);
    write(&cluster, left, 3);
    let _ = cluster.stop(left);
    cluster.start_node(leader);
    cluster.start_node(left);
    cluster.wait_all_ready();
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn corrupt_log_tail_loses_nothing() {
    let mut random = Random::new(seed());
    let mut cluster = filled(3);
    let node = (cluster.wait_leader() + 1) % 3;
    for is_clean in [true, false] {
        if is_clean {
            // A graceful shutdown marks the whole log as durable.
            let _ = cluster.stop(node);
        } else {
            cluster.kill(node);
        }
        let (file, used) = log_file(&cluster, node);
        flip(&mut random, &file, used - 600, used - 8);
        cluster.start_node(node);
        // The leader's reply reveals whether entries truncated as a torn write were acknowledged.
        let deadline = Instant::now() + Duration::from_secs(60);
        while !is_ready(&cluster, node) {
            assert!(Instant::now() < deadline, "timed out waiting for readiness");
            if cluster.has_ended(node) {
                assert!(!cluster.wait_end(node).success());
                cluster.wait_log(node, "but this node has acknowledged index");
                cluster.start_node(node);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        write(&cluster, node, 3);
        cluster.assert_identical();
        // A rebuilt node becomes a voter only after it has caught up.
        let deadline = Instant::now() + Duration::from_secs(30);
        while voters(&cluster, node).len() != 3 {
            assert!(
                Instant::now() < deadline,
                "timed out waiting for three voters"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    cluster.assert_healthy_logs();
}

/// A node that writes its `rebuild` marker exits soon afterwards. Messages that it receives from
/// peers in the meantime must not overwrite the marker.
#[test]
fn rebuild_marker_persists_until_restart() {
    let mut cluster = filled(3);
    let node = (cluster.wait_leader() + 1) % 3;
    let old = raft_id(&cluster, node);
    let lines = "wanted for a test\n";
    let marker = format!("{lines}{:08x}\n", crc32fast::hash(lines.as_bytes()));
    let file = cluster.data_dir(node).join("rebuild");
    // Write the marker atomically, as the node does.
    let new = cluster.data_dir(node).join("rebuild.new");
    std::fs::write(&new, &marker).unwrap();
    std::fs::rename(&new, &file).unwrap();
    write(&cluster, node, 5);
    cluster.wait_converged();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), marker);
    cluster.kill(node);
    cluster.start_node(node);
    assert_rebuilt(&mut cluster, node, &old);
    cluster.wait("the marker to be removed", |_| {
        let is_there = file.exists();
        (!is_there)
            .then_some(())
            .ok_or_else(|| "the marker still exists".to_owned())
    });
    cluster.assert_healthy_logs();
}

#[test]
fn log_that_was_truncated_while_stopped_triggers_rebuild() {
    let mut cluster = filled(3);
    let node = (cluster.wait_leader() + 1) % 3;
    let old = raft_id(&cluster, node);
    let _ = cluster.stop(node);
    let file = std::fs::File::options()
        .write(true)
        .open(log_file(&cluster, node).0);
    file.unwrap().set_len(520).unwrap();
    cluster.start_node(node);
    cluster.wait_log(node, "before the checkpoint record");
    assert_rebuilt(&mut cluster, node, &old);
}

#[test]
fn corrupt_checkpoint_record_triggers_rebuild() {
    let mut random = Random::new(seed());
    let mut cluster = filled(3);
    let node = (cluster.wait_leader() + 1) % 3;
    let old = raft_id(&cluster, node);
    let _ = cluster.stop(node);
    let record = cluster.data_dir(node).join("checkpoint");
    let bytes = usize::try_from(record.metadata().unwrap().len()).unwrap();
    flip(&mut random, &record, 12, bytes);
    // A copy that was rescued before the cluster got its current ID must not stop the rebuild.
    let rescued = cluster.data_dir(node).join("rescued-1-0123");
    std::fs::create_dir(&rescued).unwrap();
    std::fs::write(rescued.join("db.sqlite"), "").unwrap();
    cluster.start_node(node);
    assert_rebuilt(&mut cluster, node, &old);
    cluster.assert_healthy_logs();
}

/// The file is older than the cluster's data, so no message may advise to load it.
#[test]
fn deleted_checkpoint_record_triggers_rebuild() {
    let mut cluster = filled(3);
    let node = (cluster.wait_leader() + 1) % 3;
    let old = raft_id(&cluster, node);
    let _ = cluster.stop(node);
    std::fs::remove_file(cluster.data_dir(node).join("checkpoint")).unwrap();
    cluster.start_node(node);
    assert_rebuilt(&mut cluster, node, &old);
}

#[test]
fn corrupt_reply_cache_triggers_rebuild() {
    let mut cluster = filled(3);
    let node = (cluster.wait_leader() + 1) % 3;
    let old = raft_id(&cluster, node);
    // A forwarded write has an idempotency key.
    write(&cluster, node, 3);
    cluster.wait_converged();
    let _ = cluster.stop(node);
    let journals = cluster.data_dir(node).join("receipts").read_dir().unwrap();
    let largest = journals
        .flatten()
        .max_by_key(|it| it.metadata().unwrap().len());
    flip(&mut Random::new(seed()), &largest.unwrap().path(), 0, 20);
    cluster.start_node(node);
    assert_rebuilt(&mut cluster, node, &old);
}

#[test]
fn single_node_with_corrupt_log_fails_to_start() {
    let mut random = Random::new(seed());
    let mut cluster = filled(1);
    cluster.kill(0);
    let (file, used) = log_file(&cluster, 0);
    let good = std::fs::read(&file).unwrap();
    flip(&mut random, &file, 4096, used / 2);
    let corrupted = std::fs::read(&file).unwrap();
    cluster.start_node(0);
    assert!(!cluster.wait_end(0).success());
    let name = file.file_name().unwrap().to_str().unwrap().to_owned();
    for text in ["no other cluster member", &name, "at offset", "/db/load"] {
        cluster.wait_log(0, text);
    }
    assert!(
        std::fs::read(&file).unwrap() == corrupted,
        "the corrupt log was modified"
    );
    std::fs::write(&file, good).unwrap();
    cluster.start_node(0);
    cluster.wait_ready(0);
    let rows = cluster
        .client()
        .query(cluster.address(0), "weak", "SELECT count(*) FROM t");
    assert!(rows.unwrap()[0][0].as_u64() >= Some(30));
}

#[test]
fn majority_with_corrupt_logs_elects_no_leader() {
    let mut random = Random::new(seed());
    let mut cluster = filled(3);
    for node in 0..3 {
        cluster.kill(node);
    }
    for node in 0..2 {
        let (file, used) = log_file(&cluster, node);
        flip(&mut random, &file, 4096, used / 2);
    }
    for node in 0..3 {
        cluster.start_node(node);
    }
    for node in 0..2 {
        cluster.wait_log(node, REJOIN_MESSAGE);
        cluster.wait_log(node, "cannot join yet: the cluster has no leader");
    }
    assert_eq!(cluster.leader(), None);
    // No data is lost: restoring the original files would restore the cluster.
    cluster.assert_healthy_logs();
}

/// Changes one byte of a table page and updates every checksum to match, as if the node had
/// computed a different result from its peers.
fn force_divergence(dir: &Path) {
    let record = CheckpointRecord::load(dir).unwrap().unwrap();
    let page = PageNumber::new(record.page_count.0 - 2).unwrap();
    let size = record.page_size;
    let open = |name: &str| {
        let mut options = OpenOptions::new();
        options.read(true).write(true).open(dir.join(name)).unwrap()
    };
    let file = open("db.sqlite");
    let mut image = vec![0; size.len()];
    file.read_exact_at(&mut image, page.offset(size)).unwrap();
    let old = PageHash::of(page, &image);
    let last = image.len() - 1;
    image[last] ^= 1;
    file.write_all_at(&image, page.offset(size)).unwrap();
    drop(file);
    let new = PageHash::of(page, &image);
    let table = open("pages.hash");
    let entry = u64::from(page.number()) * 16;
    table.write_all_at(&new.0.to_le_bytes(), entry).unwrap();
    let forged = CheckpointRecord {
        hash: record.hash.without(old).with(new),
        ..record.clone()
    };
    let lock = StartLock::acquire(dir, Duration::ZERO).unwrap();
    let (applied, data) = (record.applied, record.data);
    let redo = Redo::begin(lock, &forged).unwrap();
    drop(redo.finish(applied, data, &record.membership).unwrap());
}

/// Purges a node's log, so that startup cannot check the database against it.
fn purge_log(cluster: &ProcessCluster, node: usize) {
    let line = "POST /snapshot?trailing_logs=0";
    let response = wal_tests::raw::send(cluster.address(node), line, "", "");
    assert_eq!(response.status, 200, "{}", response.body);
    let status = cluster
        .client()
        .json(cluster.address(node), "/status")
        .unwrap();
    let raft = &status["store"]["raft"];
    println!("the log of node {} after the purge: {raft}", node + 1);
}

/// Transfers the leadership to `node`.
pub(super) fn make_leader(cluster: &mut ProcessCluster, node: usize) {
    cluster.wait("the node to become leader", |cluster| {
        let body = format!("{{\"id\":\"node{}\"}}", node + 1);
        let transfer = cluster.client().post(
            cluster.address(node),
            "/leader?wait",
            "application/json",
            body.as_bytes(),
        );
        match cluster.leader() {
            Some(leader) if leader == node => Ok(()),
            other => Err(format!("{other:?} leads: {transfer:?}")),
        }
    });
}

#[test]
fn divergence_at_startup_triggers_rebuild() {
    let mut cluster = filled(3);
    let node = (cluster.wait_leader() + 1) % 3;
    let old = raft_id(&cluster, node);
    let _ = cluster.stop(node);
    force_divergence(cluster.data_dir(node));
    cluster.start_node(node);
    cluster.wait_log(node, "the database has diverged from the log");
    assert_rebuilt(&mut cluster, node, &old);
}

#[test]
fn divergence_at_next_write_triggers_rebuild() {
    let mut cluster = filled(3);
    let leader = cluster.wait_leader();
    let node = (leader + 1) % 3;
    let old = raft_id(&cluster, node);
    purge_log(&cluster, node);
    let _ = cluster.stop(node);
    force_divergence(cluster.data_dir(node));
    cluster.start_node(node);
    cluster.wait_ready(node);
    let leader = cluster.wait_leader();
    write(&cluster, leader, 1);
    assert!(!cluster.wait_end(node).success());
    cluster.wait_log(node, "has diverged from the other nodes");
    cluster.wait_log(node, "pages differ from a peer");
    cluster.start_node(node);
    assert_rebuilt(&mut cluster, node, &old);
    cluster.assert_healthy_logs();
}

/// Makes a node diverge and then makes it the leader. Its log is purged first, so that it cannot
/// detect the divergence at startup.
fn make_diverged_leader(cluster: &mut ProcessCluster, diverged: usize) {
    purge_log(cluster, diverged);
    let _ = cluster.stop(diverged);
    force_divergence(cluster.data_dir(diverged));
    cluster.start_node(diverged);
    cluster.wait_ready(diverged);
    make_leader(cluster, diverged);
}

#[test]
fn diverged_leader_is_detected_before_commit() {
    let mut cluster = filled(3);
    let diverged = (cluster.wait_leader() + 1) % 3;
    let others = [(diverged + 1) % 3, (diverged + 2) % 3];
    let old = raft_id(&cluster, diverged);
    make_diverged_leader(&mut cluster, diverged);
    let processes = others.map(|node| cluster.process_id(node));
    // The forwarding node retries the write on the next leader.
    let write_once = "INSERT INTO t(v) VALUES('on the right pages')";
    let outcome = cluster
        .client()
        .execute_sql(cluster.address(others[0]), write_once);
    let _ = outcome.expect_success();
    assert!(!cluster.wait_end(diverged).success());
    cluster.wait_log(diverged, "2 of 3 voters report a different hash");
    write(&cluster, others[0], 3);
    for node in others {
        cluster.wait_log(node, "database hash mismatch with the leader");
        assert!(!cluster.has_ended(node));
    }
    let count = "SELECT count(*) FROM t WHERE v = 'on the right pages'";
    let rows = cluster
        .client()
        .query(cluster.address(others[1]), "linearizable", count);
    assert_eq!(rows.unwrap()[0][0], 1);
    cluster.start_node(diverged);
    assert_rebuilt(&mut cluster, diverged, &old);
    assert_eq!(others.map(|node| cluster.process_id(node)), processes);
    cluster.assert_healthy_logs();
}

#[test]
fn two_diverged_nodes_wait_for_operator() {
    let mut cluster = filled(2);
    let diverged = (cluster.wait_leader() + 1) % 2;
    let good = 1 - diverged;
    let rows = |cluster: &ProcessCluster, node: usize| {
        let client = cluster.client();
        let rows = client.query(cluster.address(node), "none", "SELECT count(*) FROM t");
        rows.unwrap()[0][0].as_u64().unwrap()
    };
    let before = rows(&cluster, good);
    make_diverged_leader(&mut cluster, diverged);
    let short_timeout = wal_tests::client::Client::new(Duration::from_secs(1));
    let lost = "INSERT INTO t(v) VALUES(1)";
    let outcome = short_timeout.execute_sql(cluster.address(diverged), lost);
    assert!(!matches!(outcome, Outcome::Completed(_)), "{outcome:?}");
    cluster.wait_log(good, "database hash mismatch with the leader");
    cluster.wait_log(
        diverged,
        "a peer rejected the entry because its database hash",
    );
    for node in 0..2 {
        assert!(
            cluster
                .log_text(node)
                .contains("if neither side has a majority")
        );
        assert!(
            !cluster.has_ended(node),
            "no node may exit without a majority"
        );
        assert_eq!(rows(&cluster, node), before);
    }
    // If the leadership changes, the other node rejects the new leader's entries too.
    cluster.kill(diverged);
    cluster.kill(good);
    // The operator keeps the good node, using the documented `peers.json` procedure.
    let own = cluster.flag(good, "-raft-addr").to_owned();
    let alone = format!("[{{\"id\":\"node{}\",\"address\":\"{own}\"}}]", good + 1);
    let dir = cluster.data_dir(good).join("raft");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("peers.json"), alone).unwrap();
    cluster.start_node(good);
    cluster.wait_ready(good);
    write(&cluster, good, 2);
    std::fs::remove_dir_all(cluster.data_dir(diverged)).unwrap();
    cluster.start_node(diverged);
    cluster.wait_ready(diverged);
    write(&cluster, diverged, 1);
    cluster.assert_identical();
    assert_eq!(rows(&cluster, diverged), before + 3);
    cluster.assert_healthy_logs();
}

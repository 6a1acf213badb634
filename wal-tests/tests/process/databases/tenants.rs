//! Databases with one recognizable row, and checks of their copies.

use std::path::PathBuf;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{OPEN_USERS, at, client, create, execute, holders, query, record};
use wal_tests::databases::{replica_dir, wait_asleep, wait_settled};

pub(super) const SLEEPY: &str = "-database-sleep-after=300ms";

/// Starts a cluster whose databases fall asleep quickly.
pub(super) fn start(nodes: usize) -> ProcessCluster {
    let mut cluster = ProcessCluster::start(nodes, &Formation::Expect, &[SLEEPY, OPEN_USERS]);
    wait_voters(&mut cluster, nodes);
    cluster
}

/// Waits until the databases sleep, and have no reason to wake.
pub(super) fn wait_at_rest(cluster: &mut ProcessCluster, records: &[Value]) {
    cluster.wait("only the catalog to be unsettled", |cluster| {
        let marks = |node| {
            cluster
                .data_dir(node)
                .join("databases/unsettled")
                .read_dir()
        };
        let is_at_rest = (0..cluster.size()).all(|node| marks(node).unwrap().count() == 1);
        is_at_rest.then_some(()).ok_or(String::new())
    });
    for record in records {
        wait_asleep(cluster, record);
    }
}

/// The directory of the catalog, on a node that has no other databases than `records`.
pub(super) fn catalog_dir(cluster: &ProcessCluster, node: usize, records: &[&Value]) -> PathBuf {
    let named = Vec::from_iter(records.iter().map(|it| replica_dir(cluster, node, it)));
    let entries = cluster.data_dir(node).join("databases").read_dir().unwrap();
    let mut dirs = entries.map(|it| it.unwrap().path());
    dirs.find(|it| it.join("identity").exists() && !named.contains(it))
        .unwrap()
}

/// Only voters are given replicas.
#[track_caller]
pub(super) fn wait_voters(cluster: &mut ProcessCluster, count: usize) {
    cluster.wait("all voters", |cluster| {
        for node in (0..cluster.size()).filter(|&node| cluster.serving(node)) {
            let voters = client().json(cluster.address(node), "/nodes")?;
            if voters.as_object().unwrap().len() != count {
                return Err(voters.to_string());
            }
        }
        Ok(())
    });
}

/// Creates a database whose table `t` holds its name, and returns its record.
#[track_caller]
pub(super) fn add(cluster: &ProcessCluster, name: &str) -> Value {
    let address = cluster.address(0);
    create(address, name);
    let sql = format!("CREATE TABLE t AS SELECT '{name}' AS v");
    execute(address, name, &sql);
    record(address, name)
}

#[track_caller]
pub(super) fn insert(cluster: &ProcessCluster, node: usize, name: &str, value: &str) {
    let sql = format!("INSERT INTO t VALUES('{value}')");
    execute(cluster.address(node), name, &sql);
}

#[track_caller]
pub(super) fn assert_rows(cluster: &ProcessCluster, node: usize, name: &str, rows: &[&str]) {
    let rows: Vec<_> = rows.chunks(1).collect();
    let found = query(cluster.address(node), name, "SELECT v FROM t");
    assert_eq!(found, json!(rows), "{name} on node {}", node + 1);
}

/// Waits until a database responds. Its first response must have the rows.
#[track_caller]
pub(super) fn wait_rows(cluster: &mut ProcessCluster, node: usize, name: &str, rows: &[&str]) {
    let address = at(cluster.address(node), name);
    let found = cluster.wait(&format!("{name} to respond"), |cluster| {
        let client = cluster.client();
        client.query(&address, "linearizable", "SELECT v FROM t")
    });
    assert_eq!(found.concat(), rows, "{name} on node {}", node + 1);
}

/// Waits, without sending the database a request, until a node's copy contains `text`.
#[track_caller]
pub(super) fn wait_stored(cluster: &mut ProcessCluster, node: usize, record: &Value, text: &str) {
    let file = replica_dir(cluster, node, record).join("db.sqlite");
    cluster.wait(&format!("{text:?} in {}", file.display()), |_| {
        let bytes = std::fs::read(&file).map_err(|error| error.to_string())?;
        let is_stored = String::from_utf8_lossy(&bytes).contains(text);
        is_stored.then_some(()).ok_or("it is missing".to_owned())
    });
}

/// Waits until each database from [`add`] is stored on three nodes, and returns those.
#[track_caller]
pub(super) fn wait_replicated(cluster: &mut ProcessCluster, names: &[&str]) -> Vec<Vec<usize>> {
    wait_settled(cluster);
    let mut placement = Vec::new();
    for name in names {
        let record = cluster.wait(&format!("three replicas of {name}"), |cluster| {
            let record = record(cluster.address(0), name);
            let is_placed = record["state"] == "ready" && holders(&record).len() == 3;
            is_placed.then(|| record.clone()).ok_or(record.to_string())
        });
        for node in holders(&record) {
            wait_stored(cluster, node, &record, name);
        }
        placement.push(holders(&record));
    }
    wait_settled(cluster);
    placement
}

#[track_caller]
pub(super) fn restart(cluster: &mut ProcessCluster, nodes: &[usize]) {
    nodes.iter().for_each(|&node| cluster.start_node(node));
    cluster.wait_all_ready();
}

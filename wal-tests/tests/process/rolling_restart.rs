//! Rolling restarts and upgrades under load. No request may fail for a client that retries once on
//! another node.
//!
//! `WAL_ROUNDS=10 cargo test --workspace --test process rolling_restart -- --nocapture` sets the number of
//! rounds (default 1).

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::json;
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process;
use wal_tests::seed::{Random, seed};

/// State shared by the client threads.
#[derive(Default)]
struct Clients {
    stop: AtomicBool,
    served: AtomicUsize,
    retried: AtomicUsize,
    large_commits: AtomicUsize,
}

/// A client thread. Returns its request count, or the errors of a request that failed twice.
type Running = JoinHandle<Result<i64, String>>;

impl Clients {
    /// Starts a thread that sends requests, numbered from 1, to random nodes until `stop` is set.
    fn start(
        self: &Arc<Self>,
        addresses: &[String],
        mut random: Random,
        request: impl Fn(&Client, &str, i64) -> Result<(), String> + Send + 'static,
    ) -> Running {
        let (clients, addresses) = (Arc::clone(self), addresses.to_vec());
        std::thread::spawn(move || {
            let client = Client::new(REQUEST_TIMEOUT);
            let mut number = 0;
            while !clients.stop.load(Ordering::Relaxed) {
                number += 1;
                let first = random.below(addresses.len());
                if let Err(error) = request(&client, &addresses[first], number) {
                    clients.retried.fetch_add(1, Ordering::Relaxed);
                    let other = (first + 1 + random.below(addresses.len() - 1)) % addresses.len();
                    request(&client, &addresses[other], number).map_err(|again| {
                        let (first, other) = (first + 1, other + 1);
                        format!("{number}: node {first}: {error}; then node {other}: {again}")
                    })?;
                }
                clients.served.fetch_add(1, Ordering::Relaxed);
            }
            Ok(number)
        })
    }

    /// Waits until more requests have been served, or until a client has failed.
    fn wait_progress(&self, cluster: &mut ProcessCluster, threads: &[&Running], is_large: bool) {
        let counts = || [&self.served, &self.large_commits].map(|it| it.load(Ordering::Relaxed));
        // The first large transaction may have started before the last restart.
        let goal = [counts()[0] + 30, counts()[1] + if is_large { 2 } else { 0 }];
        cluster.wait("requests to be served", |_| {
            let counts = counts();
            let has_failed = threads.iter().any(|thread| thread.is_finished());
            let is_enough = (counts[0] >= goal[0] && counts[1] >= goal[1]) || has_failed;
            is_enough
                .then_some(())
                .ok_or_else(|| format!("{counts:?} of {goal:?}"))
        });
    }
}

/// Returns an idempotent write, which a client can retry when the outcome is unknown.
fn write(writer: usize) -> impl Fn(&Client, &str, i64) -> Result<(), String> + Send {
    move |client, address, number| {
        let insert = json!([["INSERT OR REPLACE INTO t VALUES(?, ?)", writer, number]]);
        match client.execute(address, &insert) {
            Outcome::Completed(response) if response.error().is_none() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }
}

/// Returns an idempotent write of 5 MB, which is replicated in three chunks. All rows get its
/// number.
fn write_large(clients: Arc<Clients>) -> impl Fn(&Client, &str, i64) -> Result<(), String> + Send {
    move |client, address, number| {
        let replace = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50) \
                       INSERT OR REPLACE INTO large SELECT i, ?, randomblob(100000) FROM n";
        match client.execute(address, &json!([[replace, number]])) {
            Outcome::Completed(response) if response.error().is_none() => {
                clients.large_commits.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    }
}

fn read(level: &'static str) -> impl Fn(&Client, &str, i64) -> Result<(), String> + Send {
    move |client, address, _| {
        let rows = client.query(address, level, "SELECT count(*) FROM t")?;
        if rows.len() == 1 {
            Ok(())
        } else {
            Err(format!("{rows:?}"))
        }
    }
}

#[test]
fn rolling_restart_fails_no_request() {
    let rounds = std::env::var("WAL_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap());
    let binary = process::binary();
    serve_while_restarted(binary, &vec![(binary, 3); rounds], false);
}

/// Upgrades from the previous version, downgrades, and upgrades again.
#[test]
fn rolling_upgrade_fails_no_request() {
    let Some(old) = std::env::var_os("WAL_OLD_BINARY") else {
        println!("skipped: set WAL_OLD_BINARY to the binary of the previous version");
        return;
    };
    let (old, new) = (Path::new(&old), process::binary());
    serve_while_restarted(old, &[(new, 3), (old, 3), (new, 3)], false);
}

/// Each mix of versions replicates transactions in chunks. The downgrade comes before the last node
/// is upgraded, because such a transaction then has a format that the old version cannot read.
#[test]
fn rolling_upgrade_replicates_large_transactions() {
    let Some(old) = std::env::var_os("WAL_OLD_BINARY") else {
        println!("skipped: set WAL_OLD_BINARY to the binary of the previous version");
        return;
    };
    let (old, new) = (Path::new(&old), process::binary());
    serve_while_restarted(old, &[(new, 2), (old, 2), (new, 3)], true);
}

/// `WAL_OLD_BINARY` must be a version without change data capture.
#[test]
fn rolling_upgrade_must_precede_change_capture() {
    let Some(old) = std::env::var_os("WAL_OLD_BINARY") else {
        println!("skipped: set WAL_OLD_BINARY to the binary of the previous version");
        return;
    };
    let (old, new) = (Path::new(&old), process::binary());
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &["-join-attempts", "1"]);
    cluster.use_binary(old);
    for node in 0..2 {
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    assert!(cluster.stop(0).success());
    cluster.use_binary(new);
    cluster.start_node(0);
    cluster.wait_ready(0);
    let feed = cluster
        .client()
        .get(cluster.address(1), "/db/changes?from=now");
    if feed.unwrap().status != 404 {
        println!("skipped: WAL_OLD_BINARY supports change data capture");
        return;
    }
    let enable = |cluster: &ProcessCluster| {
        let response = cluster.client().post(
            cluster.address(0),
            "/db/changes/enable",
            "application/json",
            b"",
        );
        response.unwrap()
    };
    let rejection = enable(&cluster);
    println!("{rejection:?}");
    assert_eq!(rejection.status, 400);
    assert!(rejection.body.contains("node2") && rejection.body.contains("upgrade"));
    let create = cluster
        .client()
        .execute_sql(cluster.address(1), "CREATE TABLE t(v)");
    let _ = create.expect_success();

    assert!(cluster.stop(1).success());
    cluster.use_binary(new);
    cluster.start_node(1);
    cluster.wait_ready(1);
    cluster.wait("capture to be enabled", |cluster| match enable(cluster) {
        response if response.status == 200 => Ok(()),
        response => Err(response.body),
    });
    cluster.use_binary(old);
    cluster.start_node(2);
    assert!(!cluster.wait_end(2).success());
    let log = cluster.log_text(2);
    println!("{log}");
    assert!(log.contains("change data capture"));
    let members = cluster
        .client()
        .json(cluster.address(0), "/nodes?nonvoters")
        .unwrap();
    assert_eq!(members.as_object().unwrap().len(), 2, "{members}");
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// Starts three nodes with the binary `first`. Each round then restarts that many nodes with its
/// binary, one at a time, while clients write and read.
fn serve_while_restarted(first: &Path, rounds: &[(&Path, usize)], has_large_writes: bool) {
    let mut random = Random::new(seed());
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &[]);
    cluster.use_binary(first);
    cluster.start_all(&Formation::Expect);
    let tables = json!([
        "CREATE TABLE t(writer, number, PRIMARY KEY(writer, number))",
        "CREATE TABLE large(id INTEGER PRIMARY KEY, number, body)",
    ]);
    let _ = cluster
        .client()
        .execute(cluster.address(0), &tables)
        .expect_success();
    let clients = Arc::new(Clients::default());
    let addresses = cluster.addresses();
    let writers: Vec<Running> = (0..2)
        .map(|writer| clients.start(&addresses, random.fork(), write(writer)))
        .collect();
    let readers: Vec<Running> = ["none", "weak", "linearizable", "strong"]
        .into_iter()
        .map(|level| clients.start(&addresses, random.fork(), read(level)))
        .collect();
    let large = write_large(Arc::clone(&clients));
    let large = has_large_writes.then(|| clients.start(&addresses, random.fork(), large));
    let threads: Vec<_> = writers.iter().chain(&readers).chain(&large).collect();
    clients.wait_progress(&mut cluster, &threads, has_large_writes);
    for &(program, nodes) in rounds {
        cluster.use_binary(program);
        for node in 0..nodes {
            assert!(cluster.stop(node).success());
            cluster.start_node(node);
            cluster.wait_ready(node);
            clients.wait_progress(&mut cluster, &threads, has_large_writes);
        }
    }
    clients.stop.store(true, Ordering::Relaxed);
    for reader in readers {
        reader.join().unwrap().unwrap();
    }
    let numbers: Vec<i64> = writers
        .into_iter()
        .map(|writer| writer.join().unwrap().unwrap())
        .collect();
    let large = large.map(|writer| writer.join().unwrap().unwrap());
    let snapshot = cluster.assert_identical();
    let database = cluster.open(&snapshot);
    let sql = "SELECT count(*) FROM large WHERE number = ?";
    let found: i64 = database.query_row(sql, [large], |row| row.get(0)).unwrap();
    assert_eq!(
        found,
        large.map_or(0, |_| 50),
        "rows of the last large write"
    );
    for (writer, last) in (0_i64..).zip(numbers) {
        let sql = "SELECT count(*) FROM t WHERE writer = ?";
        let found: i64 = database.query_row(sql, [writer], |row| row.get(0)).unwrap();
        assert_eq!(found, last, "rows of writer {writer}");
    }
    let (served, retried) = (&clients.served, &clients.retried);
    println!("{served:?} requests served, {retried:?} of them after a retry; large: {large:?}");
    assert_no_warnings(&cluster);
}

fn assert_no_warnings(cluster: &ProcessCluster) {
    cluster.assert_healthy_logs();
    for node in 0..3 {
        let log = cluster.log_text(node);
        // An older node warns when a newer one asks which delta version it reads.
        let is_warning = |line: &&str| {
            (line.contains(" WARN ") || line.contains(" ERROR "))
                && !line.contains("unknown kind of request")
        };
        assert_eq!(
            log.lines().find(is_warning),
            None,
            "a restart must not log warnings or errors"
        );
    }
}

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

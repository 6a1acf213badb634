//! Rolling restarts under load. No request may fail for a client that tries another node if its
//! connection is refused.
//!
//! `WAL_ROUNDS=10 cargo test --workspace --test process rolling_restart -- --nocapture` sets the number of
//! rounds (default 1).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::json;
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::seed::{Random, seed};

/// State shared by the client threads.
#[derive(Default)]
struct Clients {
    stop: AtomicBool,
    served: AtomicUsize,
    retried: AtomicUsize,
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
                    if !error.contains("Connection refused") {
                        return Err(format!("{number}: node {}: {error}", first + 1));
                    }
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
    fn wait_progress(&self, cluster: &mut ProcessCluster, threads: &[&Running]) {
        let goal = self.served.load(Ordering::Relaxed) + 30;
        cluster.wait("requests to be served", |_| {
            let served = self.served.load(Ordering::Relaxed);
            let is_enough = served >= goal || threads.iter().any(|thread| thread.is_finished());
            is_enough
                .then_some(())
                .ok_or_else(|| format!("{served} of {goal}"))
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
    let mut random = Random::new(seed());
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let table = "CREATE TABLE t(writer, number, PRIMARY KEY(writer, number))";
    let created = cluster.client().execute_sql(cluster.address(0), table);
    let _ = created.expect_success();
    let clients = Arc::new(Clients::default());
    let addresses = cluster.addresses();
    let writers: Vec<Running> = (0..2)
        .map(|writer| clients.start(&addresses, random.fork(), write(writer)))
        .collect();
    let readers: Vec<Running> = ["none", "weak", "linearizable", "strong"]
        .into_iter()
        .map(|level| clients.start(&addresses, random.fork(), read(level)))
        .collect();
    let threads: Vec<_> = writers.iter().chain(&readers).collect();
    clients.wait_progress(&mut cluster, &threads);
    for node in (0..rounds).flat_map(|_| 0..3) {
        assert!(cluster.stop(node).success());
        cluster.start_node(node);
        cluster.wait_ready(node);
        clients.wait_progress(&mut cluster, &threads);
    }
    clients.stop.store(true, Ordering::Relaxed);
    for reader in readers {
        reader.join().unwrap().unwrap();
    }
    let numbers: Vec<i64> = writers
        .into_iter()
        .map(|writer| writer.join().unwrap().unwrap())
        .collect();
    let snapshot = cluster.assert_identical();
    let database = cluster.open(&snapshot);
    for (writer, last) in (0_i64..).zip(numbers) {
        let sql = "SELECT count(*) FROM t WHERE writer = ?";
        let found: i64 = database.query_row(sql, [writer], |row| row.get(0)).unwrap();
        assert_eq!(found, last, "rows of writer {writer}");
    }
    let (served, retried) = (&clients.served, &clients.retried);
    println!("{served:?} requests served, {retried:?} of them after a retry");
    assert_no_warnings(&cluster);
}

fn assert_no_warnings(cluster: &ProcessCluster) {
    cluster.assert_healthy_logs();
    for node in 0..3 {
        let log = cluster.log_text(node);
        let is_warning = |line: &&str| line.contains(" WARN ") || line.contains(" ERROR ");
        assert_eq!(
            log.lines().find(is_warning),
            None,
            "a restart must not log warnings or errors"
        );
    }
}

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

//! Rolling restarts under load. No request may fail for a client that tries another node if its
//! connection is refused.
//!
//! `WAL_ROUNDS=10 cargo test-optimized --test process rolling_restart -- --nocapture` sets the number of
//! rounds (default 1).

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::json;
use wal_tests::client::{Client, Outcome, Snapshot};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::mount::Mount;
use wal_tests::seed::{Random, seed};
use wal_tests::{databases, process};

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
    let created = cluster.client().execute_sql(cluster.address(0), TABLE);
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

/// Upgrades a cluster from `WAL_OLD_BINARY`, downgrades it, and upgrades it for good.
#[test]
#[ignore = "run before a release, with WAL_OLD_BINARY; see wal-tests/README.md"]
fn upgrade_and_downgrade_lose_no_write_by_hand() {
    let previous = std::env::var_os("WAL_OLD_BINARY").expect("set WAL_OLD_BINARY");
    let (previous, mut random) = (PathBuf::from(previous), Random::new(seed()));
    assert!(Mount::is_available());
    let has_new_formats = formats(&previous) != formats(process::binary());
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &["-database-sleep-after=1s"]);
    cluster.use_binary(&previous);
    cluster.start_all(&Formation::Expect);
    let (addresses, clients) = (cluster.addresses(), Arc::new(Clients::default()));
    let create = |address: &str, name: &str| {
        databases::create(address, name);
        databases::execute(address, name, TABLE);
    };
    databases::execute(&addresses[0], "default", TABLE);
    for name in ["busy", "sleepy", "mounted"] {
        create(&addresses[0], name);
    }
    let writers = ["default", "busy"].map(|name| {
        let addresses: Vec<_> = addresses.iter().map(|it| databases::at(it, name)).collect();
        (name, clients.start(&addresses, random.fork(), write(0)))
    });
    let reader = clients.start(&addresses, random.fork(), read("linearizable"));
    let sleepy = databases::record(&addresses[0], "sleepy");
    let mut mount = Mount::prepare_with(&previous, &addresses, &["-database", "mounted"], &[]);
    let (mut steps, mut mounted_rows) = (0, 0);
    for (round, binary) in [process::binary(), &previous].into_iter().enumerate() {
        // The mount keeps the version that the nodes are leaving, and then follows with its cache.
        mount.spawn();
        mount.wait_ready();
        let program = Arc::new(Clients::default());
        let writer = program.start(&addresses, random.fork(), write_through(&mount, round));
        cluster.use_binary(binary);
        for (node, address) in addresses.iter().enumerate() {
            databases::wait_asleep(&mut cluster, &sleepy);
            wait_may_stop(&addresses, node);
            replace_and_lead(&mut cluster, node);
            for host in addresses.iter().filter(|_| has_new_formats && node < 2) {
                assert!(!finalize(host).status.success(), "the versions are mixed");
            }
            clients.wait_progress(&mut cluster, &[&writers[0].1, &writers[1].1, &reader]);
            program.wait_progress(&mut cluster, &[&writer]);
            steps += 1;
            create(address, &format!("step{steps}"));
            let insert = format!("INSERT INTO t VALUES(0, {steps})");
            databases::execute(address, "sleepy", &insert);
        }
        program.stop.store(true, Ordering::Relaxed);
        mounted_rows += writer.join().unwrap().unwrap();
        assert!(mount.stop().success());
        mount.command_line[0] = binary.display().to_string();
    }
    upgrade_and_finalize(&mut cluster);
    if has_new_formats {
        assert_rejected_unchanged(&mut cluster, &previous);
    }
    clients.stop.store(true, Ordering::Relaxed);
    reader.join().unwrap().unwrap();
    for (name, writer) in writers {
        assert_rows(&mut cluster, name, writer.join().unwrap().unwrap());
    }
    assert_rows(&mut cluster, "sleepy", steps);
    for step in 1..=steps {
        assert_rows(&mut cluster, &format!("step{step}"), 0);
    }
    mount.spawn();
    mount.wait_ready();
    mount.assert_identical(&assert_rows(&mut cluster, "mounted", mounted_rows));
    databases::wait_settled(&mut cluster);
    cluster.assert_healthy_logs();
    // A rebuild would hide that one version cannot read the files of the other.
    assert!((0..3).all(|node| !cluster.log_text(node).contains("new Raft ID")));
}

/// Waits until the status of every host allows `node` to be stopped.
fn wait_may_stop(hosts: &[String], node: usize) {
    for host in hosts {
        let stop = format!("-stop=node{}", node + 1);
        let gate = process::run(&["status", &stop, "-wait-seconds=60", "-host", host]);
        let printed = String::from_utf8_lossy(&gate.stdout);
        assert!(gate.status.success(), "{printed}");
    }
}

fn finalize(host: &str) -> Output {
    process::run(&["members", "finalize", "-yes", "-host", host])
}

/// The versions of the protocol and the files, as `wallaby version` prints them.
fn formats(binary: &Path) -> String {
    let printed = Command::new(binary).arg("version").output().unwrap().stdout;
    let printed = String::from_utf8(printed).unwrap();
    printed.split_once("formats").unwrap().1.to_owned()
}

fn upgrade_and_finalize(cluster: &mut ProcessCluster) {
    cluster.use_binary(process::binary());
    for node in 0..3 {
        replace_and_lead(cluster, node);
    }
    let finalized = finalize(cluster.address(0));
    assert!(finalized.status.success(), "{finalized:?}");
}

/// Checks that `previous` rejects the directory of a node, and does not change it.
fn assert_rejected_unchanged(cluster: &mut ProcessCluster, previous: &Path) {
    assert!(cluster.stop(1).success());
    let stamps = |dir: &Path| {
        let listed = Command::new("ls")
            .args(["-lR", "--full-time"])
            .arg(dir)
            .output();
        String::from_utf8(listed.unwrap().stdout).unwrap()
    };
    let before = stamps(cluster.data_dir(1));
    let rejected = Command::new(previous)
        .args(cluster.arguments(1))
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&rejected.stderr);
    assert!(printed.contains("unsupported format version"), "{printed}");
    assert_eq!(stamps(cluster.data_dir(1)), before);
    cluster.start_node(1);
    cluster.wait_ready(1);
}

/// Restarts a node, which has to catch up from a snapshot, and makes it the leader.
fn replace_and_lead(cluster: &mut ProcessCluster, node: usize) {
    assert!(cluster.stop(node).success());
    let index = cluster.wait_leader_other_than(node);
    let leader = cluster.address(index).to_owned();
    let missed = cluster.client().snapshot(&leader).unwrap().data_index;
    cluster.wait("a purge", |cluster| {
        let client = cluster.client();
        drop(client.post(&leader, "/snapshot?trailing_logs=0", "", b""));
        let purged = client.json(&leader, "/status?key=wallaby.purged_index")?;
        (purged.as_u64() > Some(missed))
            .then_some(())
            .ok_or(purged.to_string())
    });
    cluster.start_node(node);
    cluster.wait_ready(node);
    super::rebuild::make_leader(cluster, node);
}

/// Like [`write`], for a program on a mount.
fn write_through(
    mount: &Mount,
    writer: usize,
) -> impl Fn(&Client, &str, i64) -> Result<(), String> + use<> {
    let connection = mount.connect();
    move |_, _, number| {
        let written =
            connection.execute_batch(&format!("REPLACE INTO t VALUES({writer}, {number})"));
        written.map_err(|error| error.to_string())
    }
}

/// Asserts that all nodes have the same pages of a database, with this many rows.
fn assert_rows(cluster: &mut ProcessCluster, name: &str, expected: i64) -> Snapshot {
    let snapshot = cluster.wait(&format!("{name} to converge"), |cluster| {
        let fetch = |node| {
            cluster
                .client()
                .snapshot(&databases::at(cluster.address(node), name))
        };
        let [first, second, third] = [fetch(0)?, fetch(1)?, fetch(2)?];
        let is_same = first.bytes == second.bytes && first.bytes == third.bytes;
        is_same
            .then_some(first)
            .ok_or("the pages differ".to_owned())
    });
    let rows = cluster
        .open(&snapshot)
        .query_row("SELECT count(*) FROM t", [], |row| row.get(0));
    assert_eq!(rows, Ok(expected), "{name}");
    println!("{name} has all {expected} rows");
    snapshot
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

const TABLE: &str = "CREATE TABLE t(writer, number, PRIMARY KEY(writer, number))";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

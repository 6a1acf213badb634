//! Power loss on real file systems, for a single node and for all nodes of a cluster at once. Each
//! node has its own ext4 file system, which is shut down during writes so that only synced data
//! survives (see `wal_tests::power_disk`).
//!
//! After each cut, the test kills the nodes, remounts the file systems and restarts the nodes.
//! Every acknowledged write must be present, no write may be partial, and all nodes must be
//! byte-identical. Some cuts occur during startup. One client writes through interactive
//! transactions. A consumer follows the change feed across the cuts, and both its mirror and the
//! archive, which is on a disk that keeps its power, must equal the database.
//!
//! `WAL_POWER_CUTS=2000 WAL_POWER_CUTS_OF_ALL=200` raises the number of cuts from the defaults of
//! 100 and 10. Without permission to mount file systems the tests are skipped, or fail if one of
//! these variables is set.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::consumers::{Checked, Consumers};
use wal_tests::count;
use wal_tests::hrana::Stream;
use wal_tests::power_disk::{Cut, PowerDisk};
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wal_tests::workload::CommitStatus;

/// Small limits, so that segment rotation, checkpoints and log purges occur between two cuts.
const FLAGS: [&str; 12] = [
    "-cdc-retention",
    "8388608",
    "-log-catch-up",
    "33554432",
    "-log-segment",
    "1048576",
    "-log-tail",
    "1048576",
    "-raft-snap-wal-size",
    "262144",
    "-entry-bytes",
    "131072",
];
const DISK_MIB: u64 = 256;
const CLIENTS: u64 = 4;
const TRANSACTION_CLIENT: u64 = 0;
/// The number of rounds between two checks of the archive, each of which waits for an upload.
const ROUNDS_PER_RESTORE: usize = 20;
/// The power is cut after this time even if too few writes were acknowledged.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the number of cuts, and whether the variable is set, which forbids skipping the test.
fn cuts(variable: &str, default: usize) -> (usize, bool) {
    let wanted = std::env::var(variable);
    let cuts = wanted
        .as_ref()
        .map_or(default, |cuts| cuts.parse().unwrap());
    (cuts, wanted.is_ok())
}

/// A cluster in which each node has its own disk.
struct PowerCutCluster {
    // Declared first, so that the disks are unmounted before their mount points are removed.
    disks: Vec<PowerDisk>,
    cluster: ProcessCluster,
    consumers: Consumers,
    client: Client,
    random: Random,
    /// The highest acknowledged sequence number of each client.
    acknowledged: BTreeMap<u64, u64>,
    /// The highest sequence number of each client that may have been committed.
    attempted: BTreeMap<u64, u64>,
    stats: Stats,
}

#[derive(Debug, Default)]
struct Stats {
    cuts: usize,
    while_starting: usize,
    writes_acknowledged: u64,
    transactions_acknowledged: u64,
    writes_checked: u64,
    unknown_committed: u64,
    unknown_lost: u64,
    bytes_compared: usize,
    checked: Checked,
}

impl PowerCutCluster {
    /// Returns `None`, after printing the reason, if this machine cannot cut power to a disk.
    fn start(nodes: usize, required: bool, seed: u64) -> Option<Self> {
        let formation = if nodes == 1 {
            Formation::Join
        } else {
            Formation::Expect
        };
        let mut cluster = ProcessCluster::prepare(nodes, &formation, &FLAGS);
        let mut disks = Vec::new();
        for node in 0..nodes {
            match PowerDisk::new(cluster.data_dir(node), DISK_MIB) {
                Ok(disk) => disks.push(disk),
                Err(why) => {
                    println!("skipped: cannot simulate power loss here: {why}");
                    assert!(!required, "{why}");
                    return None;
                }
            }
        }
        let consumers = Consumers::prepare(&mut cluster);
        cluster.start_all(&formation);
        let mut powered = Self {
            disks,
            cluster,
            consumers,
            client: Client::new(Duration::from_secs(10)),
            random: Random::new(seed),
            acknowledged: (0..CLIENTS).map(|client| (client, 0)).collect(),
            attempted: (0..CLIENTS).map(|client| (client, 0)).collect(),
            stats: Stats::default(),
        };
        let leader = powered.cluster.wait_leader();
        for sql in [
            "CREATE TABLE t(client INTEGER, number INTEGER, body BLOB, \
             PRIMARY KEY(client, number)) WITHOUT ROWID",
            "CREATE TABLE total(client INTEGER PRIMARY KEY, numbers INTEGER)",
            "INSERT INTO total VALUES (0, 0), (1, 0), (2, 0), (3, 0)",
        ] {
            let address = powered.cluster.address(leader);
            let _ = powered.client.execute_sql(address, sql).expect_success();
        }
        let random = powered.random.fork();
        powered.consumers.start(&mut powered.cluster, random);
        Some(powered)
    }

    fn nodes(&self) -> std::ops::Range<usize> {
        0..self.disks.len()
    }

    /// Lets each client continue its sequence of writes until the power is cut.
    fn write_until_cut(&mut self) {
        let leader = self.cluster.wait_leader();
        let (is_over, completed) = (AtomicBool::new(false), AtomicU64::new(0));
        // Count writes instead of time, so that some occur between two cuts on a busy machine.
        let writes = self.random.number_below(60);
        let delay = Duration::from_micros(self.random.number_below(20_000));
        let cut = match self.random.below(6) {
            0 => Cut::AllWritten,
            1 => Cut::JournalWritten,
            _ => Cut::JournalLost,
        };
        let mut results = Vec::new();
        std::thread::scope(|scope| {
            let mut writers = Vec::new();
            for client in 0..CLIENTS {
                let random = self.random.fork();
                let first = self.attempted[&client] + 1;
                let address = self.cluster.address(leader).to_owned();
                let (is_over, completed) = (&is_over, &completed);
                writers.push(
                    scope.spawn(move || write(&address, client, first, random, is_over, completed)),
                );
            }
            let begin = Instant::now();
            while completed.load(Ordering::Relaxed) < writes && begin.elapsed() < WRITE_TIMEOUT {
                std::thread::sleep(Duration::from_micros(200));
            }
            std::thread::sleep(delay);
            let (disks, cluster) = (&self.disks, &mut self.cluster);
            // Cut all disks as close to simultaneously as possible.
            std::thread::scope(|scope| {
                for disk in disks {
                    scope.spawn(move || disk.cut(cut));
                }
            });
            // Keep the nodes running briefly: a write acknowledged now must be durable too.
            std::thread::sleep(Duration::from_millis(5));
            for node in 0..disks.len() {
                cluster.kill(node);
            }
            is_over.store(true, Ordering::Relaxed);
            results.extend(writers.into_iter().map(|writer| writer.join().unwrap()));
        });
        self.stats.cuts += 1;
        for (client, (acknowledged, attempted)) in (0..CLIENTS).zip(results) {
            let before = self.acknowledged[&client];
            self.stats.writes_acknowledged += acknowledged.saturating_sub(before);
            if client == TRANSACTION_CLIENT {
                self.stats.transactions_acknowledged += acknowledged.saturating_sub(before);
            }
            self.acknowledged.insert(client, acknowledged.max(before));
            self.attempted.insert(client, attempted);
        }
    }

    /// Remounts the disks and starts all nodes. Sometimes cuts the power again during startup.
    fn power_up(&mut self) {
        loop {
            for disk in &self.disks {
                disk.power_up();
            }
            for node in self.nodes() {
                self.cluster.start_node(node);
            }
            if !self.random.chance(15) {
                return;
            }
            let delay = self.random.number_below(150_000);
            std::thread::sleep(Duration::from_micros(delay));
            for disk in &self.disks {
                disk.cut(Cut::JournalLost);
            }
            for node in self.nodes() {
                self.cluster.kill(node);
            }
            self.stats.while_starting += 1;
            self.stats.cuts += 1;
        }
    }

    /// Asserts that every acknowledged write is present, without gaps, and that the totals match
    /// the rows.
    fn check(&mut self) {
        self.cluster.wait_all_ready();
        let sql = "SELECT t.client, count(*), min(number), max(number), numbers \
             FROM t JOIN total USING (client) GROUP BY t.client";
        let leader = self.cluster.wait_leader();
        let client = self.client.clone();
        let rows = self.cluster.wait("the rows", |cluster| {
            client.query(cluster.address(leader), "linearizable", sql)
        });
        let mut found = BTreeMap::new();
        for row in rows {
            let numbers: Vec<u64> = row.iter().map(|cell| cell.as_u64().unwrap()).collect();
            let [client, count, min, max, total] = numbers[..] else {
                panic!("{row:?}");
            };
            assert_eq!(count, max - min + 1, "client {client} has a gap: {row:?}");
            assert_eq!(total, max, "client {client}: partial write: {row:?}");
            found.insert(client, max);
        }
        for client in 0..CLIENTS {
            let max = found.get(&client).copied().unwrap_or(0);
            let acknowledged = self.acknowledged[&client];
            let attempted = self.attempted[&client];
            assert!(
                (acknowledged..=attempted).contains(&max),
                "client {client}: {acknowledged} acknowledged of {attempted}, and {max} found \
                 after cut {}",
                self.stats.cuts
            );
            self.stats.unknown_committed += max - acknowledged;
            self.stats.unknown_lost += attempted - max;
            self.stats.writes_checked += acknowledged;
            self.acknowledged.insert(client, max);
            self.attempted.insert(client, max);
        }
    }

    /// Asserts that all nodes are byte-identical and pass SQLite's integrity check.
    fn compare(&mut self) {
        let snapshot = self.cluster.assert_identical();
        self.stats.bytes_compared += snapshot.bytes.len() * self.disks.len();
    }

    /// Deletes old rows, which have already been checked, so that the disks do not fill up.
    fn delete_old_rows(&mut self) {
        let leader = self.cluster.wait_leader();
        let sql = "DELETE FROM t WHERE number < (SELECT numbers FROM total \
             WHERE total.client = t.client) - 50";
        let address = self.cluster.address(leader);
        let _ = self.client.execute_sql(address, sql).expect_success();
    }
}

/// Writes consecutive numbers until the power is cut. Returns the last acknowledged number and the
/// last one that may have been committed. One write in sixteen is large enough to be chunked.
fn write(
    address: &str,
    client: u64,
    first: u64,
    mut random: Random,
    is_over: &AtomicBool,
    completed: &AtomicU64,
) -> (u64, u64) {
    let mut acknowledged = 0;
    let http = Client::new(Duration::from_secs(10));
    for number in first.. {
        if is_over.load(Ordering::Relaxed) {
            return (acknowledged, number - 1);
        }
        let bytes = if random.below(16) == 0 { 200_000 } else { 200 };
        let statements = [
            format!("INSERT INTO t VALUES ({client}, {number}, randomblob({bytes}))"),
            format!("UPDATE total SET numbers = {number} WHERE client = {client}"),
        ];
        let commit_status = if client == TRANSACTION_CLIENT {
            transact(address, &statements)
        } else {
            match http.execute(address, &json!(statements)) {
                Outcome::Completed(it) if it.error().is_none() => CommitStatus::Acknowledged,
                Outcome::NotCommitted(_) => CommitStatus::Rejected,
                Outcome::Completed(_) | Outcome::Unknown(_) => CommitStatus::Unknown,
            }
        };
        match commit_status {
            CommitStatus::Acknowledged => acknowledged = number,
            CommitStatus::Rejected => return (acknowledged, number - 1),
            CommitStatus::Unknown => return (acknowledged, number),
        }
        completed.fetch_add(1, Ordering::Relaxed);
    }
    unreachable!("the sequence numbers cannot run out")
}

/// Runs an interactive transaction with one request per statement.
fn transact(address: &str, statements: &[String; 2]) -> CommitStatus {
    let mut stream = Stream::new();
    for sql in ["BEGIN", &statements[0], &statements[1]] {
        if stream.execute(address, sql).is_err() {
            return CommitStatus::Rejected;
        }
    }
    match stream.execute(address, "COMMIT") {
        Ok(_) => CommitStatus::Acknowledged,
        Err(_) => CommitStatus::Unknown,
    }
}

fn run(nodes: usize, (wanted, required): (usize, bool), compared_every: usize) {
    let seed = seed();
    let Some(mut powered) = PowerCutCluster::start(nodes, required, seed) else {
        return;
    };
    let begin = Instant::now();
    let mut round = 0;
    while powered.stats.cuts < wanted {
        powered.write_until_cut();
        powered.power_up();
        powered.check();
        round += 1;
        if round % ROUNDS_PER_RESTORE == 0 || powered.stats.cuts >= wanted {
            powered.stats.checked = powered.consumers.check(&mut powered.cluster);
        }
        if round % compared_every == 0 || powered.stats.cuts >= wanted {
            powered.compare();
            powered.delete_old_rows();
        }
    }
    powered.cluster.assert_healthy_logs();
    let seconds = begin.elapsed().as_secs_f64();
    println!(
        "{nodes} nodes: {} power cuts, 0 acknowledged writes lost, in {seconds:.1} s: {:?}",
        powered.stats.cuts, powered.stats
    );
    let stats = &powered.stats;
    count("Power cuts: cuts", stats.cuts);
    count(
        "Power cuts: cuts of three nodes at once",
        if nodes > 1 { stats.cuts } else { 0 },
    );
    count("Power cuts: acknowledged writes", stats.writes_acknowledged);
    count(
        "Power cuts: committed transactions",
        stats.transactions_acknowledged,
    );
    stats.checked.count("Power cuts");
    // Guard against a vacuous run without writes.
    assert!(stats.writes_acknowledged >= wanted as u64);
    assert!(stats.transactions_acknowledged > 0 && stats.checked.events > 0);
}

#[test]
fn single_node_keeps_acknowledged_writes() {
    run(1, cuts("WAL_POWER_CUTS", 100), 10);
}

#[test]
fn whole_cluster_keeps_acknowledged_writes() {
    run(3, cuts("WAL_POWER_CUTS_OF_ALL", 10), 1);
}

#[test]
fn remount_waits_for_other_mount_namespaces() {
    let dir = scratch::on_disk();
    let mounted_on = dir.path().join("disk");
    let disk = match PowerDisk::new(&mounted_on, 16) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: cannot simulate power loss here: {why}"),
    };
    let mut holder = Command::new("unshare")
        .args(["--mount", "--propagation", "private"])
        .args(["sh", "-c", "echo held; sleep 1"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    let mut output = BufReader::new(holder.stdout.take().unwrap());
    output.read_line(&mut line).unwrap();
    assert_eq!(line, "held\n");
    disk.cut(Cut::JournalLost);
    disk.power_up();
    std::fs::write(mounted_on.join("file"), b"written").unwrap();
    holder.wait().unwrap();
}

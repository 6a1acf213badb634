//! Under a mixed load on a database of constant size, no node's resource use keeps growing.
//!
//! `WAL_MIXED_SECONDS` sets the duration (default 120; 1800 for a release). The first half is the
//! warm-up. The test compares the medians of the third and the fourth quarter.

use std::io::{self, Read as _};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::hrana::Stream;
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wal_tests::usage::Usage;

const MIB: u64 = 1 << 20;
const NODES: usize = 3;
const ROWS: usize = 20_000;
const TIMEOUT: Duration = Duration::from_secs(15);

/// The log reaches its full size during the warm-up, even of a short run. The long election
/// timeout keeps a busy machine from causing elections.
const FLAGS: [&str; 6] = [
    "-raft-election-timeout=5s",
    "-log-tail=8388608",
    "-cdc-retention=8388608",
    "-log-segment=2097152",
    "-raft-snap-wal-size=4194304",
    "-archive-pages-int=20s",
];

/// Each resource, with the growth that counts as noise in addition to 5%.
const RESOURCES: [(&str, u64); 4] = [
    ("RSS KiB", 8 << 10),
    ("descriptors", 8),
    ("threads", 4),
    ("log KiB", 4 << 10),
];

/// The value of each resource on one node.
type Sample = [u64; RESOURCES.len()];

/// Performs one operation on the node with the given address.
type Operation = fn(&mut Caller, &str) -> Result<(), String>;

/// The clients: a name, the operation, and the pause between operations in milliseconds.
const CLIENTS: [(&str, Operation, u64); 9] = [
    ("reads", Caller::read, 0),
    ("writes", Caller::write, 0),
    ("queued writes", Caller::queue, 20),
    ("transactions", Caller::transact, 20),
    ("new connections", Caller::reconnect, 5),
    ("bulk updates", Caller::update_many, 500),
    ("feeds", Caller::follow, 0),
    ("large results", Caller::read_all, 7000),
    ("status requests", Caller::monitor, 500),
];

struct Caller {
    random: Random,
    /// Keeps its connections open, unlike `client`.
    agent: ureq::Agent,
    client: Client,
}

impl Caller {
    fn post(&self, address: &str, path: &str, statement: &Value) -> Result<(), String> {
        let request = self.agent.post(format!("http://{address}{path}"));
        let body = request
            .send_json([statement])
            .and_then(|mut response| response.body_mut().read_to_string())
            .map_err(|error| error.to_string())?;
        (!body.contains("\"error\"")).then_some(()).ok_or(body)
    }

    /// The varying text keeps the statement caches turning over.
    fn read(&mut self, address: &str) -> Result<(), String> {
        let level = self
            .random
            .pick(&["none", "weak", "linearizable", "strong"]);
        let id = self.random.below(ROWS);
        let statement = if self.random.chance(50) {
            json!(["SELECT * FROM t WHERE id = ?", id])
        } else {
            json!(format!("SELECT * FROM t WHERE id >= {id} LIMIT 10"))
        };
        self.post(address, &format!("/db/query?level={level}"), &statement)
    }

    fn update(&mut self) -> String {
        let id = self.random.below(ROWS);
        format!("UPDATE t SET v = randomblob(500) WHERE id = {id}")
    }

    fn write(&mut self, address: &str) -> Result<(), String> {
        let update = json!(self.update());
        self.post(address, "/db/execute", &update)
    }

    fn queue(&mut self, address: &str) -> Result<(), String> {
        let update = json!(self.update());
        self.post(address, "/db/execute?queue", &update)
    }

    fn transact(&mut self, address: &str) -> Result<(), String> {
        let end = self.random.pick(&["COMMIT", "COMMIT", "ROLLBACK"]);
        let (mut stream, update) = (Stream::new(), self.update());
        for sql in ["BEGIN IMMEDIATE", "SELECT max(id) FROM t", &update, end] {
            let result = stream.execute(address, sql);
            result.map_err(|error| format!("{sql}: {error:?}"))?;
        }
        Ok(())
    }

    fn reconnect(&mut self, address: &str) -> Result<(), String> {
        self.client.query(address, "weak", "SELECT 1").map(drop)
    }

    fn update_many(&mut self, address: &str) -> Result<(), String> {
        let group = self.random.below(100);
        let sql = format!("UPDATE t SET v = randomblob(500) WHERE id % 100 = {group}");
        match self.client.execute_sql(address, &sql) {
            Outcome::Completed(results) if results.error().is_none() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }

    /// Reads `bytes` bytes of a response, and disconnects if there are more.
    fn download(&self, address: &str, path: &str, bytes: u64) -> Result<(), String> {
        let response = self.agent.get(format!("http://{address}{path}")).call();
        let body = response.map_err(|error| error.to_string())?.into_body();
        match io::copy(&mut body.into_reader().take(bytes), &mut io::sink()) {
            Ok(read) if read == bytes => Ok(()),
            other => Err(format!("{path}: {other:?}")),
        }
    }

    fn follow(&mut self, address: &str) -> Result<(), String> {
        self.download(address, "/db/changes?from=now&follow", MIB / 2)
    }

    fn read_all(&mut self, address: &str) -> Result<(), String> {
        let path = "/db/query?q=SELECT+hex(v)+FROM+t+ORDER+BY+v";
        self.download(address, path, ROWS as u64 * 1000)
    }

    fn monitor(&mut self, address: &str) -> Result<(), String> {
        let path = self.random.pick(&["/status", "/metrics", "/nodes"]);
        self.download(address, path, 1)
    }
}

/// Repeats an operation on random nodes, and counts successes and failures.
fn run_client(client: usize, mut caller: Caller, load: &Load) {
    let (name, operation, pause_ms) = CLIENTS[client];
    while Instant::now() < load.end {
        let address = &load.addresses[caller.random.below(NODES)];
        let result = operation(&mut caller, address);
        // A feed times out once the writers have stopped.
        if Instant::now() >= load.end {
            return;
        }
        let counter = &load.counts[client][usize::from(result.is_err())];
        let count = counter.fetch_add(1, Ordering::Relaxed);
        if let (Err(error), ..5) = (result, count) {
            println!("{name}: {error}");
        }
        sleep(Duration::from_millis(pause_ms));
    }
}

struct Load {
    addresses: Vec<String>,
    end: Instant,
    /// The successes and the failures of each client.
    counts: [[AtomicU64; 2]; CLIENTS.len()],
}

fn start(archive: &Path) -> ProcessCluster {
    let archive = format!("-archive=file://{}", archive.display());
    let flags = [&FLAGS[..], &[archive.as_str()]].concat();
    let cluster = ProcessCluster::start(NODES, &Formation::Join, &flags);
    let (client, address) = (Client::new(TIMEOUT), cluster.address(0));
    let fill = format!(
        "WITH RECURSIVE s(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s LIMIT {ROWS}) \
         INSERT INTO t SELECT n, randomblob(500) FROM s"
    );
    let statements = json!(["CREATE TABLE t(id INTEGER PRIMARY KEY, v)", fill]);
    let _ = client.execute(address, &statements).expect_success();
    let enabled = client.post(address, "/db/changes/enable", "application/json", b"");
    assert_eq!(enabled.unwrap().status, 200);
    cluster
}

fn sample(cluster: &ProcessCluster, node: usize) -> Sample {
    let usage = Usage::of(cluster.process_id(node));
    let segments = std::fs::read_dir(cluster.data_dir(node).join("log")).unwrap();
    // A segment may be purged while the directory is read.
    let sizes = segments.filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
    let log_bytes: u64 = sizes.sum();
    [
        usage.resident_bytes >> 10,
        usage.descriptors,
        usage.threads,
        log_bytes >> 10,
    ]
}

/// Prints the median of each quarter and the maximum. Returns the resources that kept growing.
fn report(node: usize, samples: &[Sample]) -> Vec<String> {
    let mut growing = Vec::new();
    for (resource, (name, noise)) in RESOURCES.into_iter().enumerate() {
        let mut values: Vec<u64> = samples.iter().map(|sample| sample[resource]).collect();
        let peak = values.iter().copied().max().unwrap();
        let medians: [u64; 4] = std::array::from_fn(|quarter| {
            let range = samples.len() * quarter / 4..samples.len() * (quarter + 1) / 4;
            let values = &mut values[range];
            values.sort_unstable();
            values[values.len() / 2]
        });
        let columns = medians.map(|median| format!("{median:>9}")).concat();
        println!("{node:>4}  {name:<12}{columns}{peak:>9}");
        let [.., third, fourth] = medians;
        if fourth > third + third / 20 + noise {
            growing.push(format!("node {node}: {name} grew from {third} to {fourth}"));
        }
    }
    growing
}

#[test]
fn resource_use_is_flat() {
    let seconds = std::env::var("WAL_MIXED_SECONDS").map_or(120, |it| it.parse().unwrap());
    let (archive, mut random) = (scratch::on_disk(), Random::new(seed()));
    let mut cluster = start(archive.path());
    let load = Load {
        addresses: cluster.addresses(),
        end: Instant::now() + Duration::from_secs(seconds),
        counts: Default::default(),
    };
    let mut samples: [Vec<Sample>; NODES] = Default::default();
    thread::scope(|scope| {
        for client in 0..CLIENTS.len() {
            let config = ureq::Agent::config_builder().timeout_global(Some(TIMEOUT));
            let caller = Caller {
                random: random.fork(),
                agent: config.build().into(),
                client: Client::new(TIMEOUT),
            };
            let load = &load;
            scope.spawn(move || run_client(client, caller, load));
        }
        while Instant::now() < load.end {
            for (node, samples) in samples.iter_mut().enumerate() {
                samples.push(sample(&cluster, node));
            }
            sleep(Duration::from_millis(500));
        }
    });
    println!("{seconds} s; the median of each quarter, and the maximum");
    println!("node  resource           Q1       Q2       Q3       Q4      max");
    let nodes = samples.iter().enumerate();
    let growing: Vec<_> = nodes.flat_map(|(node, it)| report(node, it)).collect();
    for ((name, ..), counts) in CLIENTS.iter().zip(load.counts) {
        let [succeeded, failed] = counts.map(AtomicU64::into_inner);
        println!("{name}: {succeeded}, and {failed} failed");
        // An election on a busy machine fails a few operations.
        assert!(succeeded > 0 && failed <= 2 + succeeded / 100, "{name}");
    }
    assert!(growing.is_empty(), "{growing:#?}");
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

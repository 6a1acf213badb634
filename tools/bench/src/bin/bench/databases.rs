//! `bench databases`: how the costs of a cluster grow with its number of databases. They are all
//! open on three nodes, or with `--asleep` mostly asleep on five.
//!
//! One cluster grows through the steps, so each figure includes what earlier loads left behind.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use bench::BoxError;
use bench::connection::Endpoint;
use bench::load::run;
use bench::measurement::median;
use bench::processes;
use bench::workload::Workload;
use clap::{Args, value_parser};
use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{at, client, create, execute, holders, query, record, replica_dir};
use wal_tests::databases::{overhead_bytes, wait_asleep, wait_settled};

use super::rounds::one_client;
use super::seconds;

#[derive(Args)]
pub(crate) struct Databases {
    /// The `wallaby` binary of the nodes.
    #[arg(long, value_name = "FILE")]
    binary: PathBuf,
    /// Ascending numbers of databases, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,10,100,190,400,1000")]
    steps: Vec<usize>,
    /// Number of connections that write to the open databases. A thousand overload the cluster.
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u16).range(1..))]
    connections: u16,
    /// Let the databases sleep.
    #[arg(long)]
    asleep: bool,
    /// Number of databases that are written while a node is killed, by one client each.
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u16).range(1..))]
    writers: u16,
    /// Duration of the idle period and of the writes, in seconds.
    #[arg(long, default_value_t = 10.0)]
    seconds: f64,
    /// The nodes' --memory-limit.
    #[arg(long, default_value = "12GiB")]
    memory_limit: String,
}

impl Databases {
    pub(crate) fn run(&self) -> Result<(), BoxError> {
        if self.steps.contains(&0) || !self.steps.is_sorted_by(|a, b| a < b) {
            return Err("--steps must be positive and ascending".into());
        }
        if self.asleep {
            self.run_asleep()
        } else {
            self.run_open()
        }
    }

    fn run_open(&self) -> Result<(), BoxError> {
        let flags = [
            "-database-sleep-after=1h",
            "-memory-limit",
            &self.memory_limit,
        ];
        let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &flags);
        cluster.use_binary(&self.binary);
        cluster.start_all(&Formation::Expect);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (time, mut names) = (seconds(self.seconds)?, Vec::new());
        println!(
            "| Databases | Writes/s | One client | CPU per write | Idle cores | Leader changes |"
        );
        println!("|---:|---:|---:|---:|---:|---:|");
        for &count in &self.steps {
            let existing = names.len();
            names.extend((existing..count).map(|number| format!("db{number}")));
            create_all(&cluster, &names[existing..]);
            thread::sleep(QUIET_TIME + QUIET_TIME_PER_DATABASE * u32::try_from(count)?);
            let changes = leader_changes(&cluster)?;
            let cores = idle_cores(&cluster, time);
            let endpoint = |address: &String| Endpoint::parse(address, false, None, None);
            let leader = cluster.wait_leader();
            let mut load = one_client(
                endpoint(&cluster.addresses()[leader])?,
                Workload::Insert,
                time / 2,
                0,
            );
            let alone = runtime.block_on(run(&load))?.rate();
            load.endpoints = cluster
                .addresses()
                .iter()
                .map(endpoint)
                .collect::<Result<_, _>>()?;
            load.endpoints[0].databases = count;
            (load.connections, load.time) = (self.connections.into(), time);
            load.process_ids = process_ids(&cluster);
            let measured = runtime.block_on(run(&load))?;
            let rate = measured.rate();
            let cpu_ms = measured.cpu_per_request().iter().sum::<f64>() / 1e3;
            let changes = leader_changes(&cluster)? - changes;
            println!(
                "| {count} | {rate:.0} | {alone:.0} | {cpu_ms:.2} ms | {cores:.2} | {changes} |"
            );
            if let Some(error) = measured.first_failure {
                println!("{} writes failed, the first with: {error}", measured.failed);
            }
        }
        names.truncate(self.writers.into());
        write_and_kill(&mut cluster, &names, time)
    }

    fn run_asleep(&self) -> Result<(), BoxError> {
        let flags = [
            "-database-sleep-after=2s",
            "-memory-limit",
            &self.memory_limit,
        ];
        let mut cluster = ProcessCluster::prepare(NODES, &Formation::Expect, &flags);
        cluster.use_binary(&self.binary);
        cluster.start_all(&Formation::Expect);
        let (time, mut existing) = (seconds(self.seconds)?, 0);
        println!("Only the default database");
        idle(&cluster, time);
        for &count in &self.steps {
            println!("\n{count} named databases");
            let names: Vec<String> = (0..count).map(|number| format!("db{number}")).collect();
            grow(&cluster, &names[existing..]);
            let written = &names[..count.min(self.writers.into())];
            fall_asleep(&mut cluster, &names[count.saturating_sub(SAMPLES)..]);
            fall_asleep(&mut cluster, written);
            idle(&cluster, time);
            status(&mut cluster, &self.binary)?;
            let sample = &names[..count.min(SAMPLES)];
            let woken = median_ms(&cluster, sample, |to, name| execute(to, name, INSERT));
            println!("  first write after sleep: median {woken:.0} ms");
            write_and_kill(&mut cluster, written, time)?;
            let started = Instant::now();
            cluster.start_node(VICTIM);
            cluster.wait_ready(VICTIM);
            println!("  killed node ready in {:.2?}", started.elapsed());
            fall_asleep(&mut cluster, written);
            disk(&cluster, written);
            existing = count;
        }
        cluster.assert_healthy_logs();
        Ok(())
    }
}

/// Creates databases with one table each. The last ones are created one at a time, and timed.
fn grow(cluster: &ProcessCluster, names: &[String]) {
    let (bulk, timed) = names.split_at(names.len().saturating_sub(SAMPLES));
    let started = Instant::now();
    create_all(cluster, bulk);
    let (count, elapsed) = (bulk.len(), started.elapsed());
    thread::sleep(SETTLE_TIME);
    let created = median_ms(cluster, timed, create);
    println!("  create: median {created:.0} ms, after {count} in {elapsed:.1?}");
    for name in timed {
        execute(cluster.address(0), name, SCHEMA);
    }
}

fn create_all(cluster: &ProcessCluster, names: &[String]) {
    let nodes = cluster.size();
    thread::scope(|scope| {
        for (node, address) in cluster.addresses().into_iter().enumerate() {
            scope.spawn(move || {
                for name in names.iter().skip(node).step_by(nodes) {
                    create(&address, name);
                    execute(&address, name, SCHEMA);
                }
            });
        }
    });
}

/// The changes that all replicas have seen. An election causes several.
fn leader_changes(cluster: &ProcessCluster) -> Result<u64, BoxError> {
    let count = |address: &String| {
        let counters = client().json(address, "/debug/vars")?;
        Ok(counters["store"]["leader_changes_observed"]
            .as_u64()
            .ok_or("no counter")?)
    };
    cluster.addresses().iter().map(count).sum()
}

/// Times one request for each database, at the nodes in turn.
fn median_ms(cluster: &ProcessCluster, names: &[String], request: impl Fn(&str, &str)) -> f64 {
    let times = names.iter().enumerate().map(|(turn, name)| {
        let started = Instant::now();
        request(cluster.address(turn % NODES), name);
        started.elapsed().as_secs_f64() * 1e3
    });
    median(&times.collect::<Vec<_>>())
}

fn fall_asleep(cluster: &mut ProcessCluster, names: &[String]) {
    wait_settled(cluster);
    for name in names {
        let record = record(cluster.address(0), name);
        wait_asleep(cluster, &record);
    }
}

fn process_ids(cluster: &ProcessCluster) -> Vec<u32> {
    (0..cluster.size())
        .map(|node| cluster.process_id(node))
        .collect()
}

fn idle_cores(cluster: &ProcessCluster, time: Duration) -> f64 {
    let used = || {
        processes::times(&process_ids(cluster))
            .into_iter()
            .sum::<Duration>()
    };
    let before = used();
    thread::sleep(time);
    used().saturating_sub(before).div_duration_f64(time)
}

fn mebibytes(cluster: &ProcessCluster, bytes: fn(u32) -> u64) -> Vec<u64> {
    process_ids(cluster)
        .into_iter()
        .map(|id| bytes(id) >> 20)
        .collect()
}

fn idle(cluster: &ProcessCluster, time: Duration) {
    thread::sleep(SETTLE_TIME);
    let percent = idle_cores(cluster, time) * 100.0 / NODES as f64;
    let mib = mebibytes(cluster, processes::resident_bytes);
    println!("  idle: {percent:.2}% of a core per node, resident {mib:?} MiB");
}

/// Times `wallaby status` at each node while all databases sleep, and checks that none wakes.
fn status(cluster: &mut ProcessCluster, binary: &Path) -> Result<(), BoxError> {
    cluster.wait("all databases to sleep", check_asleep);
    let mut times = Vec::new();
    for address in cluster.addresses() {
        let started = Instant::now();
        let output = Command::new(binary)
            .args(["status", "-host", &address])
            .output()?;
        times.push(started.elapsed());
        if !output.status.success() {
            return Err(format!("status has failed: {output:?}").into());
        }
        // A database that the command has woken is open by then, and does not sleep again yet.
        thread::sleep(Duration::from_millis(500));
        check_asleep(cluster).map_err(|open| format!("status has woken a database: {open}"))?;
    }
    println!("  status at each node: {times:.0?}, and no database woke");
    Ok(())
}

/// Judges by the nodes' open files, because their reports are what is being tested.
fn check_asleep(cluster: &ProcessCluster) -> Result<(), String> {
    for node in 0..NODES {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", cluster.process_id(node)));
        let descriptors = descriptors.map_err(|error| error.to_string())?.flatten();
        let files = descriptors.filter_map(|descriptor| descriptor.path().read_link().ok());
        let open: BTreeSet<_> = files.filter(|file| file.ends_with("db.sqlite")).collect();
        // The default database and the catalog never sleep.
        if open.len() != 2 {
            return Err(format!("{open:?}"));
        }
    }
    Ok(())
}

/// Writes to all databases for `time`, kills a node, and goes on until each has been written again.
fn write_and_kill(
    cluster: &mut ProcessCluster,
    names: &[String],
    time: Duration,
) -> Result<(), BoxError> {
    let (addresses, killed) = (cluster.addresses(), &OnceLock::new());
    let results: Result<Vec<_>, _> = thread::scope(|scope| {
        let targets = names.iter().zip(addresses[VICTIM + 1..].iter().cycle());
        let writers = targets.map(|(name, to)| scope.spawn(move || write(to, name, killed)));
        let writers: Vec<_> = writers.collect();
        thread::sleep(time);
        let mib = mebibytes(cluster, processes::peak_resident_bytes);
        println!("  {} written at once: peak {mib:?} MiB", names.len());
        cluster.kill(VICTIM);
        killed.get_or_init(Instant::now);
        writers
            .into_iter()
            .map(thread::ScopedJoinHandle::join)
            .collect()
    });
    let results = results.map_err(|_| "a writer has failed")?;
    let writes: u64 = results.iter().map(|it| it.acknowledged).sum();
    let failed: u64 = results.iter().map(|it| it.failed).sum();
    println!("  {writes} writes in {time:?}, with pauses of {PAUSE:?}; {failed} failed");
    let longest = results.iter().map(|it| it.outage).max().unwrap_or_default();
    println!("  all writable {longest:.2?} after killing a node");
    Ok(())
}

/// What the client of one database has seen.
#[derive(Default)]
struct Written {
    acknowledged: u64,
    /// Counts only until the kill.
    failed: u64,
    /// From the kill until a write that began after it was acknowledged.
    outage: Duration,
}

fn write(address: &str, name: &str, killed: &OnceLock<Instant>) -> Written {
    let rows = || query(address, name, "SELECT count(*) FROM bench_log")[0][0].as_u64();
    let (client, before, mut written) = (client(), rows(), Written::default());
    loop {
        let since = killed.get();
        let outcome = client.execute_sql(&at(address, name), INSERT);
        let is_done = matches!(outcome, Outcome::Completed(it) if it.error().is_none());
        written.acknowledged += u64::from(is_done);
        written.failed += u64::from(!is_done && killed.get().is_none());
        written.outage = since.map_or(Duration::ZERO, Instant::elapsed);
        if is_done && since.is_some() {
            let expected = before.map(|rows| rows + written.acknowledged);
            assert!(rows() >= expected, "{name} has lost writes");
            return written;
        }
        assert!(written.outage < OUTAGE_MAX, "{name} stays unwritable");
        thread::sleep(PAUSE);
    }
}

fn disk(cluster: &ProcessCluster, names: &[String]) {
    let mut kib = Vec::new();
    for record in names.iter().map(|name| record(cluster.address(0), name)) {
        for node in holders(&record) {
            kib.push(overhead_bytes(&replica_dir(cluster, node, &record)) as f64 / 1024.0);
        }
    }
    let (median, most) = (median(&kib), kib.iter().copied().fold(0.0, f64::max));
    println!("  sleeping replica beyond its data: median {median:.0} KiB, at most {most:.0} KiB");
}

const NODES: usize = 5;
const VICTIM: usize = 0;
/// Long enough for the last checkpoint after a write.
const QUIET_TIME: Duration = Duration::from_secs(20);
const QUIET_TIME_PER_DATABASE: Duration = Duration::from_millis(50);
const SAMPLES: usize = 21;
const SCHEMA: &str = "CREATE TABLE bench_log(id INTEGER PRIMARY KEY, name TEXT, n INTEGER)";
const INSERT: &str = "INSERT INTO bench_log(name) VALUES(randomblob(100))";
/// Each request takes a new connection, and with it a port.
const PAUSE: Duration = Duration::from_millis(100);
/// Long enough for databases to fall asleep.
const SETTLE_TIME: Duration = Duration::from_secs(4);
const OUTAGE_MAX: Duration = Duration::from_secs(120);

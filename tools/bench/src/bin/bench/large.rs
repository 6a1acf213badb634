//! `bench large`: takes one large database through everything that copies it, beside a small
//! writer. The scratch directory needs about six times its size.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use bench::BoxError;
use bench::processes;
use clap::Args;
use rusqlite::Connection;
use serde_json::json;
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;

#[derive(Args)]
pub(crate) struct Large {
    /// The `wallaby` binary of the nodes.
    #[arg(long, value_name = "FILE")]
    binary: PathBuf,
    /// The size of the database in MiB.
    #[arg(long, default_value_t = 10 << 10)]
    mib: u64,
    /// The nodes' --memory-limit.
    #[arg(long, default_value = "1GiB")]
    memory_limit: String,
}

/// The cluster under test.
struct Site<'a> {
    binary: &'a Path,
    cluster: ProcessCluster,
    rows: u64,
    /// The time to copy and sync the file once.
    copy_time: Duration,
}

impl Large {
    pub(crate) fn run(&self) -> Result<(), BoxError> {
        let dir = scratch::on_disk();
        let file = &dir.path().join("large.db").display().to_string();
        let archive = format!("file://{}", dir.path().join("archive").display());
        let rows = self.mib * ROWS_PER_MIB;
        create(file, rows)?;
        let copy_time = time_copy(file, &dir.path().join("copy.db"))?;
        println!(
            "{} MiB; copying and syncing takes {copy_time:.1?}",
            self.mib
        );
        println!(
            "The import includes a validation of {:.1?}\n",
            time_validation(file)?
        );

        let flags = ["-memory-limit", &self.memory_limit];
        let mut cluster = ProcessCluster::prepare(NODES, &Formation::Expect, &flags);
        cluster.use_binary(&self.binary);
        cluster.start_all(&Formation::Expect);
        let mut site = Site {
            binary: &self.binary,
            cluster,
            rows,
            copy_time,
        };
        println!("| Task | Time | In copies | Longest write pause | Disk | Memory |");
        println!("|---|---:|---:|---:|---:|---:|");
        site.measure("Import", |site| site.command(&["restore", "-yes", file]))?;
        fs::remove_file(file)?;
        site.measure("Restart all nodes in turn", Site::restart)?;
        site.measure("Replace a node", |site| {
            let follower = (site.cluster.wait_leader() + 1) % NODES;
            site.replace(&[follower])
        })?;
        site.measure("Back up", |site| site.command(&["backup", file]))?;
        fs::remove_file(file)?;
        site.add_flag(&format!("-archive={archive}"));
        site.measure("Start an archive", Site::restart)?;
        site.measure("`init --recover`", |site| {
            site.replace(&[0, 1, 2])?;
            (0..NODES).for_each(|node| site.cluster.wait_log(node, "init --recover"));
            site.command(&["init", "-recover", "-yes", "-wait-seconds=7200"])
        })
    }
}

impl Site<'_> {
    /// Prints a row for `task`, which lasts until all nodes have the data and are healthy. Disk and
    /// memory are the highest of any node, and the latter counts from its start.
    fn measure(
        &mut self,
        name: &str,
        task: impl FnOnce(&mut Self) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        let addresses = self.cluster.addresses();
        let dirs: Vec<_> = (0..NODES)
            .map(|node| self.cluster.data_dir(node).to_owned())
            .collect();
        let (writing, writer_end) = mpsc::channel();
        let (sampling, sampler_end) = mpsc::channel();
        let writer = thread::spawn(move || longest_write_pause(&addresses, &writer_end));
        let sampler = thread::spawn(move || peak_disk_bytes(&dirs, &sampler_end));
        let started = Instant::now();
        task(self)?;
        self.wait_complete()?;
        let time = started.elapsed();
        drop((writing, sampling));
        let pause = writer.join().map_err(|_| "the writer panicked")?;
        let disk_bytes = sampler.join().map_err(|_| "the sampler panicked")?;
        let peaks =
            (0..NODES).map(|node| processes::peak_resident_bytes(self.cluster.process_id(node)));
        println!(
            "| {name} | {:.0} s | {:.1} | {:.1} s | {} MiB | {} MiB |",
            time.as_secs_f64(),
            time.div_duration_f64(self.copy_time),
            pause.as_secs_f64(),
            disk_bytes >> 20,
            peaks.fold(0, u64::max) >> 20
        );
        Ok(())
    }

    fn wait_complete(&self) -> Result<(), BoxError> {
        self.command(&["status", "-wait-seconds=7200"])?;
        for address in self.cluster.addresses() {
            let last = "SELECT max(rowid) FROM large";
            let found = self
                .cluster
                .client()
                .query(&address, "linearizable", last)?;
            if found != [[json!(self.rows)]] {
                return Err(format!("{address} has {found:?} of {} rows", self.rows).into());
            }
        }
        Ok(())
    }

    fn command(&self, arguments: &[&str]) -> Result<(), BoxError> {
        let hosts = self.cluster.addresses().join(",");
        let output = Command::new(self.binary)
            .args(arguments)
            .args(["-host", &hosts])
            .output()?;
        if output.status.success() {
            Ok(())
        } else {
            Err(format!("{arguments:?} failed: {output:?}").into())
        }
    }

    fn add_flag(&mut self, flag: &str) {
        for node in 0..NODES {
            self.cluster.arguments(node).insert(0, flag.to_owned());
        }
    }

    fn restart(&mut self) -> Result<(), BoxError> {
        for node in 0..NODES {
            if !self.cluster.stop(node).success() {
                return Err(self.cluster.log_text(node).into());
            }
            self.cluster.start_node(node);
            self.cluster.wait_ready(node);
        }
        Ok(())
    }

    fn replace(&mut self, nodes: &[usize]) -> Result<(), BoxError> {
        for &node in nodes {
            self.cluster.kill(node);
            fs::remove_dir_all(self.cluster.data_dir(node))?;
        }
        for &node in nodes {
            self.cluster.start_node(node);
        }
        Ok(())
    }
}

/// The rows are random, so that compression saves nothing, and the index has another order.
fn create(file: &str, rows: u64) -> Result<(), BoxError> {
    Ok(Connection::open(file)?.execute_batch(&format!(
        "CREATE TABLE large AS WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL \
         SELECT i + 1 FROM n WHERE i < {rows}) SELECT random() AS k, randomblob(990) AS v FROM n; \
         CREATE INDEX large_k ON large(k)"
    ))?)
}

/// Reads and writes every byte, whereas `fs::copy` may share the blocks.
fn time_copy(file: &str, copy: &Path) -> Result<Duration, BoxError> {
    let started = Instant::now();
    let mut source = File::open(file)?;
    let mut target = File::create(copy)?;
    let mut buffer = vec![0; 1 << 20];
    while let count @ 1.. = source.read(&mut buffer)? {
        target.write_all(&buffer[..count])?;
    }
    target.sync_all()?;
    let time = started.elapsed();
    fs::remove_file(copy)?;
    Ok(time)
}

fn time_validation(file: &str) -> Result<Duration, BoxError> {
    let started = Instant::now();
    Connection::open(file)?.query_row("PRAGMA integrity_check", [], |_| Ok(()))?;
    Ok(started.elapsed())
}

/// Waits for `interval`, and returns whether the sender of `end` still exists.
fn continues(end: &Receiver<()>, interval: Duration) -> bool {
    end.recv_timeout(interval) == Err(RecvTimeoutError::Timeout)
}

fn longest_write_pause(addresses: &[String], end: &Receiver<()>) -> Duration {
    let client = Client::new(Duration::from_secs(2));
    let write = json!([
        "CREATE TABLE IF NOT EXISTS small(v)",
        "INSERT INTO small VALUES(1)"
    ]);
    let mut node = 0;
    let mut written_at = Instant::now();
    let mut longest = Duration::ZERO;
    while continues(end, Duration::from_millis(20)) {
        let outcome = client.execute(&addresses[node], &write);
        longest = longest.max(written_at.elapsed());
        match outcome {
            Outcome::Completed(results) if results.error().is_none() => written_at = Instant::now(),
            _ => node = (node + 1) % NODES,
        }
    }
    longest
}

fn peak_disk_bytes(dirs: &[PathBuf], end: &Receiver<()>) -> u64 {
    let mut peak = 0;
    while continues(end, Duration::from_millis(200)) {
        peak = dirs
            .iter()
            .map(|dir| allocated_bytes(dir))
            .fold(peak, u64::max);
    }
    peak
}

/// Files that are deleted during the walk count as empty.
fn allocated_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .map(|entry| allocated_bytes(&entry.path()))
            .sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}

const NODES: usize = 3;
/// Four rows fill a page of 4 KiB.
const ROWS_PER_MIB: u64 = 1024;

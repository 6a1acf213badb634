//! Measures how long checkpoints and snapshot transfers stall writes.
//!
//! ```text
//! cargo run --release -p bench --bin holds -- --mib 512
//! ```
//!
//! Two scenarios run on a single node and on the leader of three nodes. In the first, a stalled
//! snapshot download blocks checkpoints until the WAL reaches the given size; the client then
//! disconnects, and the WAL is checkpointed under write load. In the second, one transaction writes
//! the same amount. The output is the longest time for which a checkpoint step or a freeze blocked
//! the writer thread, and the latency of small writes before and during the checkpoint.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bench::BoxError;
use serde_json::{Value, json};
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let mib = match words[..] {
        [] => Some(512),
        ["--mib", mib] => mib.parse().ok(),
        _ => None,
    };
    let Some(mib) = mib.filter(|mib| (8..=900).contains(mib)) else {
        eprintln!("usage: holds [--mib 8..900]");
        return ExitCode::FAILURE;
    };
    let mut succeeded = true;
    for nodes in [1, 3] {
        for is_single_transaction in [false, true] {
            succeeded &= run(nodes, mib, is_single_transaction)
                .map_err(|error| eprintln!("holds: {error}"))
                == Ok(());
        }
    }
    ExitCode::from(u8::from(!succeeded))
}

fn run(nodes: usize, mib: u64, is_single_transaction: bool) -> Result<(), BoxError> {
    let mut cluster = ProcessCluster::start(nodes, &Formation::Join, &[]);
    let leader = cluster.wait_leader();
    let address = cluster.address(leader).to_owned();
    let client = Client::new(Duration::from_secs(300));
    write(
        &client,
        &address,
        "CREATE TABLE large(id INTEGER PRIMARY KEY, v)",
    )?;
    write(
        &client,
        &address,
        "CREATE TABLE small(id INTEGER PRIMARY KEY, v)",
    )?;
    // The snapshot must exceed all buffers between the node and a stalled client.
    grow(&client, &address, 64)?;
    let filled = status(&client, &address)?["data_index"].as_u64();
    wait_recorded(&client, &address, filled)?;
    let before = Writers::run(&address, || {
        std::thread::sleep(Duration::from_secs(5));
        Ok(())
    })?;
    let during = if is_single_transaction {
        let rows = mib * ROWS_PER_MIB;
        write(&client, &address, &insert(rows))?;
        Writers::run(&address, || wait_checkpointed(&client, &address))?
    } else {
        let stalled = stall(&address)?;
        for _ in 0..mib / GROW_MIB {
            grow(&client, &address, GROW_MIB)?;
        }
        // Freezing a long WAL costs more than freezing a short one.
        drop(stall(&address)?);
        drop(stalled);
        Writers::run(&address, || wait_checkpointed(&client, &address))?
    };
    let how = if is_single_transaction {
        "one transaction"
    } else {
        "a long freeze"
    };
    let after = status(&client, &address)?;
    println!("{nodes} nodes, {mib} MiB of WAL by {how}:");
    println!(
        "  longest checkpoint stall {:.1} ms in {} chunks; longest freeze {:.1} ms",
        millis(&after["checkpoint"]["longest_us"]),
        after["checkpoint"]["chunks"],
        millis(&after["snapshots"]["longest_freeze_us"]),
    );
    println!("  writes before: {before}");
    println!("  writes during: {during}");
    Ok(())
}

fn write(client: &Client, address: &str, sql: &str) -> Result<(), BoxError> {
    match client.execute(address, &json!([sql])) {
        Outcome::Completed(answer) if answer.error().is_none() => Ok(()),
        other => Err(format!("{other:?}").into()),
    }
}

fn insert(rows: u64) -> String {
    format!(
        "INSERT INTO large(v) WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n \
         WHERE i < {rows}) SELECT randomblob(3900) FROM n"
    )
}

fn grow(client: &Client, address: &str, mib: u64) -> Result<(), BoxError> {
    (0..mib).try_for_each(|_| write(client, address, &insert(ROWS_PER_MIB)))
}

/// Starts a snapshot download and then stops reading.
fn stall(address: &str) -> Result<TcpStream, BoxError> {
    let begin = || -> std::io::Result<_> {
        let mut stream = TcpStream::connect(address)?;
        let head = format!("GET /wallaby/image HTTP/1.1\r\nHost: {address}\r\n\r\n");
        stream.write_all(head.as_bytes())?;
        stream.read_exact(&mut [0; 64])?;
        Ok(stream)
    };
    Ok(begin()?)
}

fn status(client: &Client, address: &str) -> Result<Value, BoxError> {
    Ok(client.json(address, "/status?key=wallaby")?)
}

fn wait_recorded(client: &Client, address: &str, index: Option<u64>) -> Result<(), BoxError> {
    let started = Instant::now();
    while status(client, address)?["checkpoint"]["index"].as_u64() < index {
        if started.elapsed() > TIMEOUT {
            return Err(format!("no checkpoint for {TIMEOUT:?}").into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Waits until the checkpoint record covers everything that is currently in the WAL.
fn wait_checkpointed(client: &Client, address: &str) -> Result<(), BoxError> {
    let now = status(client, address)?["data_index"].as_u64();
    wait_recorded(client, address, now)
}

/// Latencies of small writes.
struct Writers(Vec<Duration>);

impl Writers {
    /// Writes from several clients while `work` runs.
    fn run(address: &str, work: impl FnOnce() -> Result<(), BoxError>) -> Result<Self, BoxError> {
        let stop = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> = (0..WRITERS)
            .map(|_| {
                let (stop, address) = (Arc::clone(&stop), address.to_owned());
                std::thread::spawn(move || small_writes(&address, &stop))
            })
            .collect();
        let done = work();
        stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        for writer in writers {
            all.extend(writer.join().map_err(|_| "a writer panicked")??);
        }
        done?;
        all.sort_unstable();
        Ok(Self(all))
    }

    fn percentile(&self, percent: usize) -> f64 {
        let last = self.0.len().saturating_sub(1);
        let at = self.0.get(last * percent / 100);
        at.map_or(0.0, |time| time.as_secs_f64() * 1e3)
    }
}

fn small_writes(address: &str, stop: &AtomicBool) -> Result<Vec<Duration>, BoxError> {
    let client = Client::new(Duration::from_secs(60));
    let mut times = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        write(
            &client,
            address,
            "INSERT INTO small(v) VALUES(randomblob(100))",
        )?;
        times.push(started.elapsed());
    }
    Ok(times)
}

impl std::fmt::Display for Writers {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            formatter,
            "{:6}, median {:.1} ms, p99 {:.1} ms, longest {:.1} ms",
            self.0.len(),
            self.percentile(50),
            self.percentile(99),
            self.percentile(100),
        )
    }
}

fn millis(micros: &Value) -> f64 {
    micros.as_f64().unwrap_or_default() / 1e3
}

const ROWS_PER_MIB: u64 = 256;
const GROW_MIB: u64 = 4;
const WRITERS: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

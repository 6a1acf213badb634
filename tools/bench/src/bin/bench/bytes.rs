//! `bench bytes`: measures the log and network bytes per transaction on a local three-node cluster.

use std::time::Duration;

use bench::BoxError;
use bench::connection::Endpoint;
use bench::{Load, Transaction, Workload, run};
use clap::Args;
use serde_json::json;
use tokio::runtime::Runtime;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::seed::Random;

use super::{check_failures, seconds};

#[derive(Args)]
pub(crate) struct Bytes {
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Number of rows in the table that is updated.
    #[arg(long, default_value_t = 1_000_000)]
    rows: u64,
    /// Connection counts to measure; more connections produce larger batches.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64])]
    connections: Vec<usize>,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

/// A node's cumulative counters since startup.
struct Counters {
    batches: f64,
    pages: f64,
    stored: f64,
    entries: f64,
    log: f64,
    sent: f64,
}

impl Bytes {
    pub(crate) fn run(&self, runtime: &Runtime) -> Result<(), BoxError> {
        let time = seconds(self.seconds)?;
        let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
        let leader = cluster.wait_leader();
        if !self.json {
            println!("bytes per transaction");
            println!(
                "| {:<24} | connections | batch | SQL | pages | encoded | entry | log | \
                 per follower |",
                ""
            );
            println!("|---|---:|---:|---:|---:|---:|---:|---:|---:|");
        }
        let mut seed = 0;
        for (transaction, _, name) in Transaction::ALL {
            for connections in &self.connections {
                // Each connection needs a distinct seed, so that UUIDs never repeat.
                seed += 10_000;
                let load = Load {
                    seed,
                    ..self.load(&cluster, leader, transaction, *connections, time)?
                };
                // A short warm-up run creates and populates the tables.
                let started = Load {
                    time: Duration::from_millis(300),
                    seed: seed + 5000,
                    ..load.clone()
                };
                check_failures(&runtime.block_on(run(&started))?)?;
                // On a busy machine leadership may have moved, and only the leader sends entries.
                let leader = cluster.wait_leader();
                let before = Counters::now(&cluster, leader)?;
                let measured = runtime.block_on(run(&load))?;
                check_failures(&measured)?;
                let after = Counters::now(&cluster, leader)?;
                let requests = measured.latencies.len() as f64;
                self.print(name, *connections, &after.since(&before), requests, {
                    sql_bytes(transaction, self.rows)
                });
            }
        }
        cluster.assert_healthy_logs();
        Ok(())
    }

    fn load(
        &self,
        cluster: &ProcessCluster,
        leader: usize,
        transaction: Transaction,
        connections: usize,
        time: Duration,
    ) -> Result<Load, BoxError> {
        Ok(Load {
            endpoints: vec![Endpoint::parse(cluster.address(leader), false, None, None)?],
            workload: Workload::Sql(transaction),
            connections: connections.max(1),
            warm_up: Duration::ZERO,
            time,
            rate: None,
            table_rows: self.rows,
            seed: 1,
            process_ids: Vec::new(),
        })
    }

    fn print(&self, name: &str, connections: usize, counters: &Counters, requests: f64, sql: f64) {
        let each = |sum: f64| sum / requests;
        let batch = requests / counters.batches;
        if self.json {
            let row = json!({
                "row": name,
                "connections": connections,
                "batch": batch,
                "sql": sql,
                "pages": each(counters.pages),
                "encoded": each(counters.stored),
                "entry": each(counters.entries),
                "log": each(counters.log),
                "sent": each(counters.sent) / 2.0,
            });
            println!("{row}");
            return;
        }
        println!(
            "| {name:<24} | {connections:>11} | {batch:>5.1} | {sql:>3.0} | {:>5.0} | {:>7.0} | \
             {:>5.0} | {:>3.0} | {:>12.0} |",
            each(counters.pages),
            each(counters.stored),
            each(counters.entries),
            each(counters.log),
            each(counters.sent) / 2.0,
        );
    }
}

impl Counters {
    fn now(cluster: &ProcessCluster, node: usize) -> Result<Self, BoxError> {
        let status = cluster.client().json(cluster.address(node), "/status")?;
        let replication = &status["wallaby"]["replication"];
        let of = |value: &serde_json::Value| value.as_f64().ok_or("counter missing from /status");
        Ok(Self {
            batches: of(&replication["deltas"])?,
            pages: of(&replication["page_bytes"])?,
            stored: of(&replication["stored_bytes"])?,
            entries: of(&replication["delta_bytes"])?,
            log: of(&status["wallaby"]["log_written"])?,
            sent: of(&replication["bytes_sent"])?,
        })
    }

    fn since(&self, before: &Self) -> Self {
        Self {
            batches: self.batches - before.batches,
            pages: self.pages - before.pages,
            stored: self.stored - before.stored,
            entries: self.entries - before.entries,
            log: self.log - before.log,
            sent: self.sent - before.sent,
        }
    }
}

/// The average size of a transaction's SQL text in bytes.
fn sql_bytes(transaction: Transaction, rows: u64) -> f64 {
    let mut random = Random::new(1);
    let each = |_| {
        let statements = transaction.statements(&mut random, rows);
        statements.iter().map(String::len).sum::<usize>()
    };
    let sum: usize = (0..SAMPLES).map(each).sum();
    sum as f64 / f64::from(SAMPLES)
}

const SAMPLES: u32 = 1000;

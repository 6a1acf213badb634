//! `bench tpcb`: compares a local cluster with PostgreSQL on pgbench's TPC-B-like transaction.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, value_parser};
use tokio::runtime::Runtime;
use tools::BoxError;
use tools::bench::tpcb::BRANCH_ACCOUNTS;
use tools::bench::{Workload, run};
use wal_tests::cluster::{Formation, ProcessCluster};

use super::postgres::{self, Postgres};
use super::rounds::{Rounds, leader, one_client};

#[derive(Args)]
pub(crate) struct Tpcb {
    /// pgbench's scale factor: the number of branches, each with 100,000 accounts.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..))]
    scale: u64,
    /// Numbers of clients, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,8,64")]
    clients: Vec<usize>,
    /// Duration of each measurement, in seconds, after a warm-up of one second.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of measurements per system and table row.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// Directory with PostgreSQL's programs, version 14 or later.
    #[arg(long, value_name = "DIR", default_value = postgres::DEBIAN_BIN_DIR)]
    postgres: PathBuf,
}

impl Tpcb {
    pub(crate) fn run(&self, runtime: &Runtime) -> Result<(), BoxError> {
        let postgres = Postgres::start(&self.postgres, self.scale, 1)?;
        let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
        println!(
            "PostgreSQL {}, scale factor {}\n",
            postgres.query("SHOW server_version")?,
            self.scale
        );
        println!(
            "| Transaction | Clients | Wallaby | p50, p99 (ms) | PostgreSQL | p50, p99 (ms) | Ratio |"
        );
        println!("|---|---|---|---|---|---|---|");
        let (time, rows) = (
            Duration::from_secs(self.seconds),
            self.scale * BRANCH_ACCOUNTS,
        );
        let mut committed = [0; 2];
        for (name, workload) in [
            ("Interactive", Workload::TpcbInteractive),
            ("Batch", Workload::TpcbBatch),
        ] {
            for &clients in &self.clients {
                let row = format!("{name}, {clients}");
                let [ours, theirs] = Rounds::alternate(&row, SYSTEMS, self.rounds, |system| {
                    let mut load = one_client(leader(&mut cluster, None)?, workload, time, rows);
                    load.connections = clients;
                    let measured = match system {
                        0 => runtime.block_on(run(&load))?,
                        _ => postgres.measure(&load)?,
                    };
                    committed[system] += measured.successes();
                    Ok(measured)
                })?;
                let cells = [cells(&ours), cells(&theirs), ours.ratio(&theirs)];
                println!("| {name} | {clients} | {} |", cells.join(" | "));
            }
        }
        println!();
        cluster.assert_healthy_logs();
        verify(&cluster, &postgres, committed)
    }
}

/// Formats a system's median rate, and its latencies over all rounds.
fn cells(rounds: &Rounds) -> String {
    let total = rounds.total();
    let [p50, p99] = [0.5, 0.99].map(|quantile| total.latency(quantile) as f64 / 1e3);
    format!("{} | {p50:.2}, {p99:.2}", rounds.rate())
}

/// Returns the only row of a query in each of [`SYSTEMS`], with `|` between its numbers.
pub(crate) fn query_both(
    cluster: &ProcessCluster,
    postgres: &Postgres,
    sql: &str,
) -> Result<[String; 2], BoxError> {
    let rows = cluster
        .client()
        .query(cluster.address(0), "linearizable", sql)?;
    let values: Vec<String> = rows.iter().flatten().map(ToString::to_string).collect();
    Ok([values.join("|"), postgres.query(sql)?])
}

/// Checks in each of [`SYSTEMS`] that all four tables have the same balance, and that the history
/// has one row for each acknowledged transaction.
pub(crate) fn verify(
    cluster: &ProcessCluster,
    postgres: &Postgres,
    committed: [u64; 2],
) -> Result<(), BoxError> {
    let sums = query_both(cluster, postgres, SUMS)?;
    (0..2).try_for_each(|system| verify_sums(SYSTEMS[system], &sums[system], committed[system]))
}

fn verify_sums(system: &str, sums: &str, committed: u64) -> Result<(), BoxError> {
    let balance = sums.split('|').next().unwrap_or_default();
    let expected = format!("{balance}|{balance}|{balance}|{balance}|{committed}");
    if sums != expected {
        return Err(format!(
            "{system}: the balances and the number of history rows are {sums}, expected {expected}"
        )
        .into());
    }
    println!("{system}: the balances agree, and the history has all {committed} transactions");
    Ok(())
}

pub(crate) const SYSTEMS: [&str; 2] = ["Wallaby", "PostgreSQL"];
const SUMS: &str = "SELECT (SELECT sum(abalance) FROM pgbench_accounts), \
    (SELECT sum(tbalance) FROM pgbench_tellers), (SELECT sum(bbalance) FROM pgbench_branches), \
    sum(delta), count(*) FROM pgbench_history";

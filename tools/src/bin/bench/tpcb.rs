//! `bench tpcb`: compares a local cluster with PostgreSQL on pgbench's TPC-B-like transaction.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, value_parser};
use tokio::runtime::Runtime;
use tools::BoxError;
use tools::bench::connection::Endpoint;
use tools::bench::measurement::median;
use tools::bench::tpcb::BRANCH_ACCOUNTS;
use tools::bench::{Load, Measurement, Workload, run};
use wal_tests::cluster::{Formation, ProcessCluster};

use super::check_failures;
use super::postgres::Postgres;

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
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    /// Directory with PostgreSQL's programs, version 14 or later.
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    postgres: PathBuf,
}

impl Tpcb {
    pub(crate) fn run(&self, runtime: &Runtime) -> Result<(), BoxError> {
        let postgres = Postgres::start(&self.postgres, self.scale)?;
        let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
        println!(
            "PostgreSQL {}, scale factor {}\n",
            postgres.query("SHOW server_version")?,
            self.scale
        );
        println!(
            "| Transaction | Clients | Wallaby | p50, p99 (ms) | PostgreSQL | p50, p99 (ms) | Ratio | Failed |"
        );
        println!("|---|---|---|---|---|---|---|---|");
        let mut totals = [(); 2].map(|()| Measurement::new(1, Duration::ZERO));
        for (name, workload) in [
            ("Interactive", Workload::TpcbInteractive),
            ("Batch", Workload::TpcbBatch),
        ] {
            for &clients in &self.clients {
                let mut rounds = [Vec::new(), Vec::new()];
                for round in 0..self.rounds {
                    let load = self.load(&mut cluster, workload, clients)?;
                    for system in if round.is_multiple_of(2) {
                        [0, 1]
                    } else {
                        [1, 0]
                    } {
                        let measured = match system {
                            0 => runtime.block_on(run(&load))?,
                            _ => postgres.measure(&load)?,
                        };
                        eprintln!(
                            "{name}, {clients}, {:<10} {}",
                            SYSTEMS[system],
                            measured.line()
                        );
                        totals[system].add(measured.clone());
                        rounds[system].push(measured);
                    }
                }
                println!("| {name} | {clients} | {} |", cells(&rounds));
            }
        }
        println!();
        let rows = cluster
            .client()
            .query(cluster.address(0), "linearizable", SUMS)?;
        let sums: Vec<String> = rows.iter().flatten().map(ToString::to_string).collect();
        cluster.assert_healthy_logs();
        verify(SYSTEMS[0], &sums.join("|"), &totals[0])?;
        verify(SYSTEMS[1], &postgres.query(SUMS)?, &totals[1])?;
        check_failures(&totals[0])
    }

    fn load(
        &self,
        cluster: &mut ProcessCluster,
        workload: Workload,
        clients: usize,
    ) -> Result<Load, BoxError> {
        let leader = cluster.wait_leader();
        Ok(Load {
            endpoints: vec![Endpoint::parse(cluster.address(leader), false, None, None)?],
            workload,
            connections: clients,
            warm_up: Duration::from_secs(1),
            time: Duration::from_secs(self.seconds),
            rate: None,
            table_rows: self.scale * BRANCH_ACCOUNTS,
            // Like pgbench, choose different accounts in each run.
            seed: std::time::UNIX_EPOCH.elapsed()?.subsec_nanos().into(),
            process_ids: Vec::new(),
        })
    }
}

/// Formats each system's median rate and its latencies over all rounds, the median of the paired
/// ratios, and the number of failures.
fn cells(rounds: &[Vec<Measurement>; 2]) -> String {
    let [wallaby, postgres] = rounds.each_ref().map(|rounds| {
        let rates: Vec<f64> = rounds.iter().map(Measurement::rate).collect();
        let mut all = Measurement::new(1, Duration::ZERO);
        rounds.iter().for_each(|round| all.add(round.clone()));
        let [p50, p99] = [0.5, 0.99].map(|quantile| all.latency(quantile) as f64 / 1e3);
        format!("{:.0}/s | {p50:.2}, {p99:.2}", median(&rates))
    });
    let pairs = rounds[0].iter().zip(&rounds[1]);
    let ratios: Vec<f64> = pairs.map(|(a, b)| a.rate() / b.rate()).collect();
    let failed: u64 = rounds.iter().flatten().map(|round| round.failed).sum();
    format!("{wallaby} | {postgres} | {:.2} | {failed}", median(&ratios))
}

/// Checks the result of [`SUMS`]: all four tables have the same balance, and the history has one
/// row for each acknowledged transaction.
fn verify(system: &str, sums: &str, total: &Measurement) -> Result<(), BoxError> {
    let committed = total.latencies.len() + total.warm_up_successes;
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

const SYSTEMS: [&str; 2] = ["Wallaby", "PostgreSQL"];
const SUMS: &str = "SELECT (SELECT sum(abalance) FROM pgbench_accounts), \
    (SELECT sum(tbalance) FROM pgbench_tellers), (SELECT sum(bbalance) FROM pgbench_branches), \
    sum(delta), count(*) FROM pgbench_history";

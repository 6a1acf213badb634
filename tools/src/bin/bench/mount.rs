//! `bench mount`: compares a mount of a local cluster with a plain file and with the HTTP APIs.

use std::path::PathBuf;

use clap::{Args, value_parser};
use tokio::runtime::Runtime;
use tools::BoxError;
use tools::bench::connection::{Connection, Endpoint};
use tools::bench::measurement::median;
use tools::bench::workload::Level;
use tools::bench::{Load, Workload, file, run};
use wal_tests::cluster::ProcessCluster;
use wal_tests::mount::Mount;

use super::server_binary::ServerBinary;
use super::{check_failures, seconds};

#[derive(Args)]
pub(crate) struct MountComparison {
    /// The `wallaby` binary of the nodes and the mount.
    #[arg(long, value_name = "FILE")]
    binary: PathBuf,
    /// Duration of each measurement, in seconds, after a warm-up of a quarter of that.
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Number of measurements per system and table row.
    #[arg(long, default_value_t = 6, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// Number of rows in the table that is read, and of TPC-B's accounts.
    #[arg(long, default_value_t = 200_000, value_parser = value_parser!(u64).range(1..))]
    rows: u64,
}

impl MountComparison {
    pub(crate) fn run(&self, runtime: &Runtime) -> Result<(), BoxError> {
        let (mut cluster, _) = ServerBinary::identify(&self.binary)?.start(None)?;
        let mut connection = runtime.block_on(Connection::open(&leader(&mut cluster)?))?;
        for (_, workload) in WORKLOADS {
            runtime.block_on(workload.prepare(&mut connection, self.rows))?;
        }
        let mut mount = Mount::prepare_with(&self.binary, &cluster.addresses(), &[], &[]);
        mount.spawn();
        mount.wait_ready();
        let plain = mount.dir().join("plain.db");
        std::fs::write(&plain, cluster.assert_identical().bytes)?;
        let files = [rusqlite::Connection::open(plain)?, mount.connect()];
        for file in &files {
            file.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")?;
        }
        println!("One client, three nodes, one mount; WAL mode with synchronous = FULL\n");
        println!("| Workload | Plain file | Mount | HTTP | Mount / file | Mount / HTTP |");
        println!("|---|---|---|---|---|---|");
        for (name, workload) in WORKLOADS {
            let mut rates = SYSTEMS.map(|_| Vec::new());
            for round in 0..self.rounds {
                let load = self.load(leader(&mut cluster)?, workload, round)?;
                for turn in 0..SYSTEMS.len() {
                    let system = (usize::from(round) + turn) % SYSTEMS.len();
                    let measured = match files.get(system) {
                        Some(file) => file::run(file, &load)?,
                        None => runtime.block_on(run(&load))?,
                    };
                    eprintln!("{name}, {:<5} {}", SYSTEMS[system], measured.line());
                    check_failures(&measured)?;
                    rates[system].push(measured.rate());
                }
            }
            println!("| {name} | {} |", cells(&rates));
        }
        mount.assert_identical(&cluster.assert_identical());
        cluster.assert_healthy_logs();
        Ok(())
    }

    fn load(&self, leader: Endpoint, workload: Workload, round: u16) -> Result<Load, BoxError> {
        let time = seconds(self.seconds)?;
        Ok(Load {
            endpoints: vec![leader],
            workload,
            connections: 1,
            warm_up: time / 4,
            time,
            rate: None,
            table_rows: self.rows,
            seed: round.into(),
            process_ids: Vec::new(),
        })
    }
}

fn leader(cluster: &mut ProcessCluster) -> Result<Endpoint, BoxError> {
    let leader = cluster.wait_leader();
    Endpoint::parse(cluster.address(leader), false, None, None)
}

/// Formats each system's median rate, and the median and the range of the paired ratios.
fn cells(rates: &[Vec<f64>; 3]) -> String {
    let [file, mount, http] = rates;
    let ratios = [file, http].map(|other| {
        let mut ratios: Vec<f64> = mount.iter().zip(other).map(|(a, b)| a / b).collect();
        ratios.sort_by(f64::total_cmp);
        let (lowest, highest) = (ratios[0], ratios[ratios.len() - 1]);
        format!("{:.2} ({lowest:.2} to {highest:.2})", median(&ratios))
    });
    let rates = rates.each_ref().map(|it| format!("{:.0}/s", median(it)));
    format!("{} | {}", rates.join(" | "), ratios.join(" | "))
}

const SYSTEMS: [&str; 3] = ["file", "mount", "HTTP"];
/// TPC-B uses libSQL's protocol, and the others rqlite's API. The reads follow the writes, so that
/// they find a WAL in use.
const WORKLOADS: [(&str, Workload); 4] = [
    ("One-row commit", Workload::Insert),
    ("TPC-B-like transaction", Workload::TpcbInteractive),
    ("Point read", Workload::Read(Level::Weak)),
    ("Scan", Workload::Scan),
];

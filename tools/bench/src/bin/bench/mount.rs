//! `bench mount`: compares a mount of a local cluster with a plain file and with the HTTP APIs.

use std::path::PathBuf;

use bench::BoxError;
use bench::connection::Connection;
use bench::workload::Level;
use bench::{Workload, file, run};
use clap::{Args, value_parser};
use tokio::runtime::Runtime;
use wal_tests::mount::Mount;

use super::rounds::{Rounds, leader, one_client};
use super::seconds;
use super::server_binary::ServerBinary;

#[derive(Args)]
pub(crate) struct MountComparison {
    /// The `wallaby` binary of the nodes and the mount.
    #[arg(long, value_name = "FILE")]
    binary: PathBuf,
    /// Mount a directory instead of a single file.
    #[arg(long)]
    directory: bool,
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
        let mut connection = runtime.block_on(Connection::open(&leader(&mut cluster, None)?))?;
        for (_, workload) in WORKLOADS {
            runtime.block_on(workload.prepare(&mut connection, self.rows))?;
        }
        let mut mount = Mount::prepare_with(&self.binary, &cluster.addresses(), &[], &[]);
        if !self.directory {
            mount = mount.in_place();
        }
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
        let time = seconds(self.seconds)?;
        for (name, workload) in WORKLOADS {
            let [plain, mounted, http] = Rounds::alternate(name, SYSTEMS, self.rounds, |system| {
                let mut load = one_client(leader(&mut cluster, None)?, workload, time, self.rows);
                load.warm_up = time / 4;
                match files.get(system) {
                    Some(file) => file::run(file, &load),
                    None => runtime.block_on(run(&load)),
                }
            })?;
            let rates = [&plain, &mounted, &http].map(Rounds::rate).join(" | ");
            let ratios = [&plain, &http].map(|it| mounted.ratio(it)).join(" | ");
            println!("| {name} | {rates} | {ratios} |");
        }
        mount.assert_identical(&cluster.assert_identical());
        cluster.assert_healthy_logs();
        Ok(())
    }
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

//! `bench zones`: compares a local cluster with PostgreSQL, as both would run in three availability
//! zones. On loopback with a local disk, the time for which a lock is held hardly shows.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::{Args, value_parser};
use tokio::runtime::Runtime;
use tools::BoxError;
use tools::bench::connection::{Connection, Endpoint};
use tools::bench::orm::Orm;
use tools::bench::{Workload, run, tcp_delay};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;

use super::postgres::{self, Postgres};
use super::rounds::{Rounds, leader, one_client};
use super::server_binary::ServerBinary;

#[derive(Args)]
pub(crate) struct Zones {
    /// The `wallaby` binary of the nodes.
    #[arg(long, value_name = "FILE")]
    binary: PathBuf,
    /// The workloads, separated by commas.
    #[arg(long, value_delimiter = ',', value_parser = Workload::named, default_value = WORKLOADS)]
    workloads: Vec<Workload>,
    /// Numbers of clients, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,32")]
    clients: Vec<usize>,
    /// Duration of each measurement, in seconds, after a warm-up of one second.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of measurements per system and table row.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    #[command(flatten)]
    delays: Delays,
    /// Directory with PostgreSQL's programs, version 14 or later.
    #[arg(long, value_name = "DIR", default_value = postgres::DEBIAN_BIN_DIR)]
    postgres: PathBuf,
}

/// What the network and the volumes add, for both systems.
#[derive(Args)]
pub(crate) struct Delays {
    /// The round trip on every link, also the client's, in microseconds.
    #[arg(long, default_value_t = 1000)]
    round_trip_us: u64,
    /// The additional time of each sync, in microseconds. Needs a dynamically linked binary.
    #[arg(long, default_value_t = 2000)]
    sync_us: u64,
}

impl Delays {
    fn one_way(&self) -> Duration {
        Duration::from_micros(self.round_trip_us) / 2
    }

    /// Returns the address of a TCP proxy for `target`.
    pub(crate) fn proxy(&self, target: &str) -> Result<SocketAddr, BoxError> {
        Ok(tcp_delay::start(target.parse()?, self.one_way())?)
    }

    /// Compiles a library for `LD_PRELOAD` that slows syncs down, and returns its path in `dir`.
    pub(crate) fn build_sync_library(&self, dir: &Path) -> Result<PathBuf, BoxError> {
        let delay = self.sync_us;
        let functions = ["fsync", "fdatasync"].map(|name| {
            format!("int {name}(int fd) {{ usleep({delay}); return syscall(SYS_{name}, fd); }}\n")
        });
        let source =
            "#include <sys/syscall.h>\n#include <unistd.h>\n".to_owned() + &functions.concat();
        std::fs::write(dir.join("sync.c"), source)?;
        let arguments = ["-shared", "-fPIC", "-o", "sync.so", "sync.c"];
        if !Command::new("cc")
            .args(arguments)
            .current_dir(dir)
            .status()?
            .success()
        {
            return Err("cc cannot compile the library that delays syncs".into());
        }
        Ok(dir.join("sync.so"))
    }
}

impl Zones {
    pub(crate) fn run(&self, runtime: &Runtime) -> Result<(), BoxError> {
        let binary = ServerBinary::identify(&self.binary)?;
        let postgres = Postgres::start(&self.postgres, &self.delays, 2)?;
        let dir = scratch::on_disk();
        let preload = self.delays.build_sync_library(dir.path())?;
        let (mut cluster, _links) = binary.prepare_wallaby(Some(self.delays.one_way()));
        cluster.set_variable("LD_PRELOAD", &preload.to_string_lossy());
        cluster.start_all(&Formation::Expect);
        let mut connection = runtime.block_on(Connection::open(&leader(&mut cluster, None)?))?;
        runtime.block_on(Workload::Locked(Orm::Save).prepare(&mut connection, ACCOUNTS))?;
        let other = postgres.query("SHOW server_version")?;
        println!(
            "{} and PostgreSQL {other}, medians of {} rounds\n",
            binary.version, self.rounds
        );
        println!(
            "| Workload | Clients | {} | Ratio | Conflicts |",
            SYSTEMS.join(" | ")
        );
        println!("|---|{}", "---:|".repeat(6));
        for &workload in &self.workloads {
            for &clients in &self.clients {
                self.print_row(runtime, &mut cluster, &postgres, workload, clients)?;
            }
        }
        drop(cluster.assert_identical());
        cluster.assert_healthy_logs();
        Ok(())
    }

    /// Also checks that both systems have each acknowledged write exactly once.
    fn print_row(
        &self,
        runtime: &Runtime,
        cluster: &mut ProcessCluster,
        postgres: &Postgres,
        workload: Workload,
        clients: usize,
    ) -> Result<(), BoxError> {
        let before = count_writes(cluster, postgres, workload)?;
        let row = format!("{} | {clients}", workload.name());
        let all = Rounds::alternate(&row, SYSTEMS, self.rounds, |system| {
            let node = (cluster.wait_leader() + system) % cluster.size();
            let proxy = self.delays.proxy(cluster.address(node))?;
            let endpoint = Endpoint::parse(&proxy.to_string(), false, None, None)?;
            let mut load = one_client(
                endpoint,
                workload,
                Duration::from_secs(self.seconds),
                ACCOUNTS,
            );
            load.connections = clients;
            match system {
                2 => postgres.measure(&load),
                _ => runtime.block_on(run(&load)),
            }
        })?;
        let [at_leader, at_follower, theirs] = all.each_ref().map(|it| it.total().successes());
        let expected = before.map(|[ours, other]| [ours + at_leader + at_follower, other + theirs]);
        let found = count_writes(cluster, postgres, workload)?;
        if found != expected {
            return Err(format!("{row}: found {found:?} writes, but expected {expected:?}").into());
        }
        let total = all[0].total();
        let percent =
            100.0 * total.conflicts as f64 / (total.latencies.len() + total.conflicts) as f64;
        let rates = all.each_ref().map(Rounds::rate).join(" | ");
        println!(
            "| {row} | {rates} | {} | {percent:.2} % |",
            all[0].ratio(&all[2])
        );
        Ok(())
    }
}

/// The writes of a workload that Wallaby and PostgreSQL have committed, unless it only reads.
fn count_writes(
    cluster: &ProcessCluster,
    postgres: &Postgres,
    workload: Workload,
) -> Result<Option<[u64; 2]>, BoxError> {
    let sql = match workload {
        Workload::Locked(orm) | Workload::Concurrent(orm) => orm.count_query(),
        Workload::HranaInsert => Orm::Save.count_query(),
        _ => return Ok(None),
    };
    let rows = cluster
        .client()
        .query(cluster.address(0), "linearizable", sql)?;
    Ok(Some([
        rows[0][0].to_string().parse()?,
        postgres.query(sql)?.parse()?,
    ]))
}

pub(crate) const ACCOUNTS: u64 = 100_000;
const SYSTEMS: [&str; 3] = ["At the leader", "At a follower", "PostgreSQL"];
const WORKLOADS: &str = "hrana-insert,hrana-read,save,save-uuid-concurrent,transfer,\
                         transfer-concurrent,hot-row,hot-row-concurrent";

//! `bench zones`: compares a local cluster with PostgreSQL, as both would run in three availability
//! zones. On loopback with a local disk, the time for which a lock is held hardly shows.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bench::BoxError;
use bench::connection::{Connection, Endpoint};
use bench::measurement::INTERVAL;
use bench::orm::Orm;
use bench::{Load, Rate, Workload, run, tcp_delay};
use clap::{Args, value_parser};
use tokio::runtime::Runtime;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::links::Links;
use wal_tests::{databases, scratch};

use super::check_failures;
use super::postgres::{self, Postgres};
use super::rounds::{Rounds, leader, one_client};
use super::server_binary::ServerBinary;

#[derive(Args)]
pub(crate) struct Zones {
    /// The `wallaby` binary of the nodes.
    #[arg(long, value_name = "FILE")]
    binary: PathBuf,
    /// An older `wallaby` binary, whose leader is measured instead of a follower.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Measure the rows that show the effect of pipelined commits: six at the given scale, an
    /// unscaled save, and the latency of writes over a 20 ms link.
    #[arg(long, conflicts_with_all = ["workloads", "clients"])]
    pipeline: bool,
    /// Instead of comparing systems, run each row once on a named database of a new cluster with
    /// this --memory-limit, and compare the last fifth of the run with the first.
    #[arg(long, value_name = "MEMORY", conflicts_with_all = ["baseline", "pipeline", "rounds"])]
    sustained: Option<String>,
    /// The workloads, separated by commas.
    #[arg(long, value_delimiter = ',', value_parser = Workload::named, default_value = WORKLOADS)]
    workloads: Vec<Workload>,
    /// Numbers of clients, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,32")]
    clients: Vec<usize>,
    /// Duration of each measurement, in seconds, after a warm-up. It is not scaled.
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

/// What the network and the volumes add, for all systems.
#[derive(Args, Clone, Copy)]
pub(crate) struct Delays {
    /// The round trip on every link, also the client's, in microseconds.
    #[arg(long, default_value_t = 1000)]
    round_trip_us: u64,
    /// The additional time of each sync, in microseconds. Needs a dynamically linked binary.
    #[arg(long, default_value_t = 2000)]
    sync_us: u64,
    /// Multiply the delays by this factor, and scale the results back. This hides the cost of CPU
    /// on a machine that is too small for all nodes and clients.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=100))]
    scale: u32,
    /// Whether the link of the clients has no delay.
    #[arg(skip)]
    is_client_local: bool,
}

impl Delays {
    fn one_way(&self) -> Duration {
        Duration::from_micros(self.round_trip_us) * self.scale / 2
    }

    /// Returns the address of a TCP proxy through which other nodes reach `target`.
    pub(crate) fn node_proxy(&self, target: &str) -> Result<SocketAddr, BoxError> {
        Ok(tcp_delay::start(target.parse()?, self.one_way())?)
    }

    /// Returns the address at which clients reach `target`.
    pub(crate) fn client_proxy(&self, target: &str) -> Result<SocketAddr, BoxError> {
        if self.is_client_local {
            return Ok(target.parse()?);
        }
        self.node_proxy(target)
    }

    /// Compiles a library for `LD_PRELOAD` that slows syncs down, and returns its path in `dir`.
    pub(crate) fn build_sync_library(&self, dir: &Path) -> Result<PathBuf, BoxError> {
        let delay = self.sync_us * u64::from(self.scale);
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

/// A cluster under delays.
struct Nodes {
    cluster: ProcessCluster,
    _links: Option<Links>,
    /// Holds the library that delays syncs.
    _dir: scratch::Dir,
}

impl Nodes {
    fn start(binary: &Path, delays: &Delays, flags: &[&str]) -> Result<Self, BoxError> {
        let dir = scratch::on_disk();
        let preload = delays.build_sync_library(dir.path())?;
        let binary = ServerBinary::identify(binary)?;
        let (mut cluster, links) = binary.prepare_wallaby(Some(delays.one_way()), flags);
        cluster.set_variable("LD_PRELOAD", &preload.to_string_lossy());
        cluster.start_all(&Formation::Expect);
        Ok(Self {
            cluster,
            _links: links,
            _dir: dir,
        })
    }
}

/// A row of the table.
#[derive(Clone, Copy)]
struct Row {
    workload: Workload,
    clients: usize,
    /// The requests per second before scaling. If this is set, the row shows latencies.
    rate: Option<f64>,
}

impl Row {
    const fn closed_loop(workload: Workload, clients: usize) -> Self {
        Self {
            workload,
            clients,
            rate: None,
        }
    }
}

impl Zones {
    pub(crate) fn run(&self, runtime: &Runtime) -> Result<(), BoxError> {
        if let Some(memory_limit) = &self.sustained {
            return self.run_sustained(runtime, memory_limit);
        }
        let ratio = if self.baseline.is_some() {
            "baseline"
        } else {
            "PostgreSQL"
        };
        let mut head = Some(format!(
            "| Workload | Clients | Scale | {} | Leader / {ratio} | Conflicts |\n|---|{}",
            self.systems().join(" | "),
            "---:|".repeat(7)
        ));
        for (delays, rows) in self.sections() {
            let postgres = Postgres::start(&self.postgres, &delays, 2)?;
            if let Some(head) = head.take() {
                println!("{}\n\n{head}", self.title(&postgres)?);
            }
            let mut all = Vec::new();
            for binary in std::iter::once(&self.binary).chain(&self.baseline) {
                let mut nodes = Nodes::start(binary, &delays, &[])?;
                let endpoint = leader(&mut nodes.cluster, None)?;
                let mut connection = runtime.block_on(Connection::open(&endpoint))?;
                runtime.block_on(Workload::Locked(Orm::Save).prepare(&mut connection, ACCOUNTS))?;
                all.push(nodes);
            }
            for row in rows {
                let measured = self.measure(runtime, &mut all, &postgres, &delays, row)?;
                self.print_row(&delays, row, &measured);
            }
            for nodes in &mut all {
                drop(nodes.cluster.assert_identical());
                nodes.cluster.assert_healthy_logs();
            }
        }
        Ok(())
    }

    fn run_sustained(&self, runtime: &Runtime, memory_limit: &str) -> Result<(), BoxError> {
        println!("| Workload | Clients | Rate in each fifth | Last / first |\n|---|---:|---|---:|");
        for row in self.rows() {
            let flags = ["-memory-limit", memory_limit];
            let mut nodes = Nodes::start(&self.binary, &self.delays, &flags)?;
            databases::create(nodes.cluster.address(0), "db0");
            let leader = nodes.cluster.wait("a leader of db0", |cluster| {
                let is_leader = |address: &String| {
                    let status = cluster
                        .client()
                        .json(&databases::at(address, "db0"), "/status");
                    status.is_ok_and(|it| it["store"]["raft"]["state"] == "Leader")
                };
                let found = cluster.addresses().into_iter().find(is_leader);
                found.ok_or_else(|| "no node leads".to_owned())
            });
            let mut load = self.load(&self.delays, &leader, row)?;
            load.endpoints[0].databases = 1;
            let measured = runtime.block_on(run(&load))?;
            check_failures(&measured)?;
            let intervals = usize::try_from(load.time.as_millis() / INTERVAL.as_millis())? / 5;
            let seconds = INTERVAL.as_secs_f64() * intervals as f64 / f64::from(self.delays.scale);
            let rates = [0, 1, 2, 3, 4].map(|fifth| {
                let responses = measured.responses.iter().skip(fifth * intervals);
                responses.take(intervals).sum::<u64>() as f64 / seconds
            });
            let (name, clients, ratio) = (row.workload.name(), row.clients, rates[4] / rates[0]);
            let rates = rates.map(|rate| format!("{rate:.0}/s")).join(", ");
            println!("| {name} | {clients} | {rates} | {ratio:.2} |");
            nodes.cluster.assert_healthy_logs();
        }
        Ok(())
    }

    fn title(&self, postgres: &Postgres) -> Result<String, BoxError> {
        let mut title = ServerBinary::identify(&self.binary)?.version;
        if let Some(baseline) = &self.baseline {
            title = format!(
                "{title}, baseline {}",
                ServerBinary::identify(baseline)?.version
            );
        }
        let (other, rounds) = (postgres.query("SHOW server_version")?, self.rounds);
        Ok(format!(
            "{title} and PostgreSQL {other}, medians of {rounds} rounds"
        ))
    }

    fn systems(&self) -> [&'static str; 3] {
        let second = if self.baseline.is_some() {
            "Baseline"
        } else {
            "At a follower"
        };
        ["At the leader", second, "PostgreSQL"]
    }

    /// The rows of `--workloads` and `--clients`.
    fn rows(&self) -> Vec<Row> {
        let rows = |&workload| {
            self.clients
                .iter()
                .map(move |&it| Row::closed_loop(workload, it))
        };
        self.workloads.iter().flat_map(rows).collect()
    }

    /// The rows of the table, grouped by their delays.
    fn sections(&self) -> Vec<(Delays, Vec<Row>)> {
        if !self.pipeline {
            return vec![(self.delays, self.rows())];
        }
        let [save, edit, transfer, hot_row] = [Orm::Save, Orm::Edit, Orm::Transfer, Orm::HotRow]
            .map(|orm| Row::closed_loop(Workload::Locked(orm), 32));
        let alone = Row { clients: 1, ..save };
        let insert = Row::closed_loop(Workload::HranaInsert, 32);
        let unscaled = Delays {
            scale: 1,
            ..self.delays
        };
        let regions = Delays {
            round_trip_us: 20_000,
            sync_us: 0,
            // A round trip must stay well below the election timeout.
            scale: self.delays.scale.min(5),
            is_client_local: true,
        };
        let rate = Some(200.0);
        vec![
            (
                self.delays,
                vec![save, edit, transfer, hot_row, alone, insert],
            ),
            (unscaled, vec![save]),
            (regions, vec![Row { rate, ..insert }]),
        ]
    }

    fn load(&self, delays: &Delays, address: &str, row: Row) -> Result<Load, BoxError> {
        let proxy = delays.client_proxy(address)?;
        let endpoint = Endpoint::parse(&proxy.to_string(), false, None, None)?;
        let time = Duration::from_secs(self.seconds);
        Ok(Load {
            connections: row.clients,
            // pgbench connects its clients and prepares their statements one at a time.
            warm_up: Duration::from_secs(1) * (1 + delays.scale / 3),
            rate: row
                .rate
                .map(|rate| Rate::Poisson(rate / f64::from(delays.scale))),
            ..one_client(endpoint, row.workload, time, ACCOUNTS)
        })
    }

    /// Measures a row, and checks that every system has each acknowledged write exactly once.
    fn measure(
        &self,
        runtime: &Runtime,
        all: &mut [Nodes],
        postgres: &Postgres,
        delays: &Delays,
        row: Row,
    ) -> Result<[Rounds; 3], BoxError> {
        let mut expected = count_writes(all, postgres, row.workload)?;
        let name = format!("{} | {}", row.workload.name(), row.clients);
        let measured = Rounds::alternate(&name, self.systems(), self.rounds, |system| {
            let (index, is_follower) = (system % all.len(), system == 1 && all.len() == 1);
            let cluster = &mut all[index].cluster;
            let node = (cluster.wait_leader() + usize::from(is_follower)) % cluster.size();
            let load = self.load(delays, cluster.address(node), row)?;
            let (index, mut measured) = match system {
                2 => (all.len(), postgres.measure(&load)?),
                _ => (index, runtime.block_on(run(&load))?),
            };
            if let Some(writes) = expected.get_mut(index) {
                *writes += measured.successes();
            }
            // Only requests that start in the period count. Adding the wait for the last responses
            // to it would understate the rate of a system with a long queue.
            measured.time = load.time / delays.scale;
            Ok(measured)
        })?;
        let found = count_writes(all, postgres, row.workload)?;
        if found != expected {
            return Err(
                format!("{name}: found {found:?} writes, but expected {expected:?}").into(),
            );
        }
        Ok(measured)
    }

    fn print_row(&self, delays: &Delays, row: Row, all: &[Rounds; 3]) {
        let other = &all[if self.baseline.is_some() { 1 } else { 2 }];
        let (name, scale) = (row.workload.name(), delays.scale);
        let (name, cells, ratio) = if let Some(rate) = row.rate {
            let link_ms = delays.round_trip_us / 1000;
            let latency = |it: &Rounds| format!("{:.1} ms", it.latency_ms() / f64::from(scale));
            (
                format!("{name}, median at {rate}/s over a {link_ms} ms link"),
                all.each_ref().map(latency),
                format!("{:.2}", all[0].latency_ms() / other.latency_ms()),
            )
        } else {
            (
                name.to_owned(),
                all.each_ref().map(Rounds::rate),
                all[0].ratio(other),
            )
        };
        let total = all[0].total();
        let percent =
            100.0 * total.conflicts as f64 / (total.latencies.len() + total.conflicts) as f64;
        let (clients, cells) = (row.clients, cells.join(" | "));
        println!("| {name} | {clients} | {scale} | {cells} | {ratio} | {percent:.2} % |");
    }
}

/// The writes of a workload that each cluster and then PostgreSQL have committed. Empty if the
/// workload only reads.
fn count_writes(
    all: &[Nodes],
    postgres: &Postgres,
    workload: Workload,
) -> Result<Vec<u64>, BoxError> {
    let sql = match workload {
        Workload::Locked(orm) | Workload::Concurrent(orm) => orm.count_query(),
        Workload::HranaInsert => Orm::Save.count_query(),
        _ => return Ok(Vec::new()),
    };
    let mut counts = Vec::new();
    for Nodes { cluster, .. } in all {
        let rows = cluster
            .client()
            .query(cluster.address(0), "linearizable", sql)?;
        counts.push(rows[0][0].to_string().parse()?);
    }
    counts.push(postgres.query(sql)?.parse()?);
    Ok(counts)
}

pub(crate) const ACCOUNTS: u64 = 100_000;
const WORKLOADS: &str = "hrana-insert,hrana-read,save,save-uuid-concurrent,edit,transfer,\
                         transfer-concurrent,hot-row,hot-row-concurrent";

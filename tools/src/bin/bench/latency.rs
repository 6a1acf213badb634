//! `bench latency`: compares a local cluster with PostgreSQL for a client that sends one statement
//! at a time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, value_parser};
use tokio::runtime::Runtime;
use tools::BoxError;
use tools::bench::connection::Connection;
use tools::bench::measurement::median;
use tools::bench::processes::WakeUps;
use tools::bench::tpcb::BRANCH_ACCOUNTS;
use tools::bench::{Load, Workload, file, run};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::mount::Mount;
use wal_tests::scratch;

use super::postgres::{self, Postgres};
use super::rounds::{Rounds, leader, one_client};
use super::server_binary::ServerBinary;
use super::tpcb::{self, SYSTEMS};

#[derive(Args)]
pub(crate) struct Latency {
    /// The `wallaby` binary of the nodes and the mount.
    #[arg(long, value_name = "FILE")]
    binary: PathBuf,
    /// Duration of each measurement, in seconds, after a warm-up of one second.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of measurements per system and table row.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// Directory with PostgreSQL's programs, version 14 or later.
    #[arg(long, value_name = "DIR", default_value = postgres::DEBIAN_BIN_DIR)]
    postgres: PathBuf,
}

/// One row of the table.
struct Row {
    name: &'static str,
    workload: Workload,
    user: &'static str,
    cells: Vec<String>,
    /// The operations that each of [`SYSTEMS`] has acknowledged.
    successes: [u64; 2],
}

impl Latency {
    pub(crate) fn run(&self, runtime: &Runtime) -> Result<(), BoxError> {
        let version = ServerBinary::identify(&self.binary)?.version;
        let postgres = Postgres::start(&self.postgres, 1, NODES - 1)?;
        let dir = scratch::on_disk();
        let mut cluster = self.start_cluster(&dir.path().join("users.json"))?;
        let mut rows = ROWS.map(|(name, workload, user)| Row {
            name,
            workload,
            user,
            cells: Vec::new(),
            successes: [0; 2],
        });
        let mut connection = runtime.block_on(Connection::open(&leader(&mut cluster, None)?))?;
        for row in &rows {
            runtime.block_on(row.workload.prepare(&mut connection, BRANCH_ACCOUNTS))?;
        }
        drop(connection);
        for row in &mut rows {
            self.compare(runtime, &mut cluster, &postgres, row)?;
        }
        let mut columns = vec![SYSTEMS[0], SYSTEMS[1], "Ratio", "Wake-ups"];
        // An attached mount adds work to every commit, so it comes last.
        let note = if Mount::is_available() {
            self.measure_mount(&mut cluster, &mut rows)?;
            columns.push("Mount");
            "The mount was measured afterwards. It reads its own copy, whatever the level."
        } else {
            "The mount is left out, because FUSE is not available."
        };
        let other = postgres.query("SHOW server_version")?;
        println!("{version} and PostgreSQL {other}: one client, {NODES} servers each\n");
        println!("| Operation | {} |", columns.join(" | "));
        println!("|---|{}", "---:|".repeat(columns.len()));
        for row in &rows {
            println!("| {} | {} |", row.name, row.cells.join(" | "));
        }
        println!(
            "\nMedians of {} rounds. Wake-ups are per operation, on all nodes.",
            self.rounds
        );
        println!("{note}\n");
        drop(cluster.assert_identical());
        cluster.assert_healthy_logs();
        let [inserts, transactions, ..] = &rows;
        verify_inserts(&cluster, &postgres, inserts.successes)?;
        tpcb::verify(&cluster, &postgres, transactions.successes)
    }

    fn start_cluster(&self, users_file: &Path) -> Result<ProcessCluster, BoxError> {
        std::fs::write(users_file, USERS)?;
        let flags = ["-auth", &users_file.to_string_lossy()];
        let mut cluster = ProcessCluster::prepare(NODES, &Formation::Expect, &flags);
        cluster.use_binary(&self.binary);
        cluster.start_all(&Formation::Expect);
        Ok(cluster)
    }

    /// Measures both systems, and fills the row up to its wake-ups.
    fn compare(
        &self,
        runtime: &Runtime,
        cluster: &mut ProcessCluster,
        postgres: &Postgres,
        row: &mut Row,
    ) -> Result<(), BoxError> {
        let nodes: Vec<u32> = (0..NODES).map(|node| cluster.process_id(node)).collect();
        let mut wake_ups = Vec::new();
        let [ours, theirs] = Rounds::alternate(row.name, SYSTEMS, self.rounds, |system| {
            let load = self.load(cluster, row)?;
            if system == 1 {
                return postgres.measure(&load);
            }
            let before = WakeUps::of(&nodes);
            let measured = runtime.block_on(run(&load))?;
            wake_ups.push(WakeUps::of(&nodes).since(&before) as f64 / measured.successes() as f64);
            Ok(measured)
        })?;
        let wake_ups = format!("{:.1}", median(&wake_ups));
        row.cells = vec![ours.rate(), theirs.rate(), ours.ratio(&theirs), wake_ups];
        row.successes = [ours, theirs].map(|it| it.total().successes());
        Ok(())
    }

    /// Adds the rate of a mount to each row.
    fn measure_mount(
        &self,
        cluster: &mut ProcessCluster,
        rows: &mut [Row],
    ) -> Result<(), BoxError> {
        let mut mount = Mount::prepare_with(&self.binary, &cluster.addresses(), &[], &[]);
        mount.spawn();
        mount.wait_ready();
        let connection = mount.connect();
        connection.execute_batch("PRAGMA synchronous = FULL")?;
        for row in rows {
            let measure = |_| file::run(&connection, &self.load(cluster, row)?);
            let [mounted] = Rounds::alternate(row.name, ["mount"], self.rounds, measure)?;
            row.cells.push(mounted.rate());
            row.successes[0] += mounted.total().successes();
        }
        mount.assert_identical(&cluster.assert_identical());
        Ok(())
    }

    fn load(&self, cluster: &mut ProcessCluster, row: &Row) -> Result<Load, BoxError> {
        let leader = leader(cluster, Some(row.user))?;
        let time = Duration::from_secs(self.seconds);
        Ok(one_client(leader, row.workload, time, BRANCH_ACCOUNTS))
    }
}

/// Checks that each of [`SYSTEMS`] has exactly one row for each acknowledged insert.
fn verify_inserts(
    cluster: &ProcessCluster,
    postgres: &Postgres,
    inserted: [u64; 2],
) -> Result<(), BoxError> {
    let sql = "SELECT count(*) FROM bench_log WHERE name = 'customer number ' || n";
    let found = tpcb::query_both(cluster, postgres, sql)?;
    for ((system, found), inserted) in SYSTEMS.iter().zip(found).zip(inserted) {
        if found != inserted.to_string() {
            return Err(format!("{system}: found {found} of {inserted} inserted rows").into());
        }
        println!("{system}: all {inserted} inserted rows are present");
    }
    Ok(())
}

const NODES: usize = 3;
const ROWS: [(&str, Workload, &str); 4] = [
    ("Insert one row", Workload::HranaInsert, "app:app"),
    (
        "Transaction of 7 requests",
        Workload::TpcbInteractive,
        "app:app",
    ),
    ("Read by key", Workload::HranaRead, "app:app"),
    ("Read by key, `weak`", Workload::HranaRead, "weak:weak"),
];
/// Every row logs in, so that the two reads differ only in their level.
const USERS: &str = r#"[
    {"username": "*", "perms": ["all"]},
    {"username": "app", "password": "app"},
    {"username": "weak", "password": "weak", "libsql_level": "weak"}
]"#;

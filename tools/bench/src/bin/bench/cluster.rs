//! `bench cluster`: runs the standard benchmark suite on a local cluster.

use std::time::Duration;

use bench::BoxError;
use bench::connection::Endpoint;
use bench::workload::Level;
use bench::{Load, Rate, Workload, baselines, processes, run};
use clap::Args;
use tokio::runtime::Runtime;
use wal_tests::cluster::{Formation, ProcessCluster};

use super::table::{ECHO, PLAIN, REPLICATED_BATCH, REPLICATED_ECHO, REPLICATED_PLAIN, Table};
use super::{check_failures, seconds, servers};

#[derive(Args)]
pub(crate) struct Cluster {
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Number of rows in the table that is read and updated.
    #[arg(long, default_value_t = 1_000_000)]
    rows: u64,
    /// Number of nodes.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
    /// Run only the benchmarks whose names contain this text.
    #[arg(long, default_value = "")]
    only: String,
}

impl Cluster {
    pub(crate) fn run(&self, runtime: &Runtime) -> Result<(), BoxError> {
        let time = seconds(self.seconds)?;
        let mut cluster = ProcessCluster::start(self.nodes.max(1), &Formation::Expect, &[]);
        let leader = cluster.wait_leader();
        let idle = self.resident(&cluster);
        let dir = wal_tests::scratch::on_disk();
        let mut table = Table::new(self.json, baselines::measure(dir.path(), time)?);
        for connections in ECHO_CONNECTIONS {
            table.compare(
                ECHO,
                connections,
                runtime.block_on(servers::echo(connections, time))?,
            );
            let replicated = runtime.block_on(servers::replicated_echo(connections, time))?;
            table.compare(REPLICATED_ECHO, connections, replicated);
            let replicated = servers::replicated_plain(Workload::Insert, connections, time);
            table.compare(REPLICATED_PLAIN, connections, runtime.block_on(replicated)?);
        }
        let replicated = servers::replicated_plain(Workload::Batch, 8, time);
        table.compare(REPLICATED_BATCH, 8, runtime.block_on(replicated)?);
        let reads = servers::plain_reads(64, time, self.rows);
        table.compare(PLAIN, 64, runtime.block_on(reads)?);
        table.head();
        let mut first_error = None;
        for row in rows().iter().filter(|row| row.name.contains(&self.only)) {
            let rate = row.half_of.map(|name| table.rate(name) / 2.0);
            if rate.is_some_and(|rate| rate < 1.0) {
                continue;
            }
            let load = self.load(&cluster, leader, row, time, rate)?;
            let measured = runtime.block_on(run(&load))?;
            // Continue after a failure, because the remaining results are still useful.
            if let Err(error) = check_failures(&measured) {
                first_error.get_or_insert_with(|| format!("{}: {error}", row.name));
            }
            table.add(row.name, measured);
        }
        table.memory("resident memory, idle", &idle);
        table.memory("resident memory, after load", &self.resident(&cluster));
        cluster.assert_healthy_logs();
        first_error.map_or(Ok(()), |error| Err(error.into()))
    }

    fn load(
        &self,
        cluster: &ProcessCluster,
        leader: usize,
        row: &Row,
        time: Duration,
        rate: Option<f64>,
    ) -> Result<Load, BoxError> {
        let follower = (leader + 1) % cluster.size();
        let node = if row.at_follower { follower } else { leader };
        let others = (0..cluster.size()).filter(|node| *node != leader);
        Ok(Load {
            endpoints: vec![Endpoint::parse(cluster.address(node), false, None, None)?],
            workload: row.workload,
            connections: row.connections,
            warm_up: time.min(Duration::from_secs(2)) / 2,
            time,
            rate: rate.map(Rate::Fixed),
            table_rows: self.rows,
            seed: 1,
            process_ids: std::iter::once(leader)
                .chain(others)
                .map(|node| cluster.process_id(node))
                .collect(),
        })
    }

    fn resident(&self, cluster: &ProcessCluster) -> Vec<u64> {
        let nodes = 0..cluster.size();
        nodes
            .map(|node| processes::resident_bytes(cluster.process_id(node)))
            .collect()
    }
}

/// One benchmark, which is one row of the result table.
struct Row {
    name: &'static str,
    workload: Workload,
    connections: usize,
    at_follower: bool,
    /// If set, runs an open loop at half the rate that the named benchmark achieved.
    half_of: Option<&'static str>,
}

fn rows() -> Vec<Row> {
    let row = |name, workload, connections| Row {
        name,
        workload,
        connections,
        at_follower: false,
        half_of: None,
    };
    let at_follower = |row: Row| Row {
        at_follower: true,
        ..row
    };
    let read = Workload::Read;
    vec![
        row("insert, 1 connection", Workload::Insert, 1),
        row(INSERT, Workload::Insert, 64),
        row("insert, 512 connections", Workload::Insert, 512),
        at_follower(row("insert, 64, at a follower", Workload::Insert, 64)),
        Row {
            half_of: Some(INSERT),
            ..row("insert, open loop at half rate", Workload::Insert, 64)
        },
        row("transactions of 100 rows, 8", Workload::Batch, 8),
        row("rows of 64 KiB, 8", Workload::Large, 8),
        row("update, 64", Workload::Update, 64),
        row("indexed update, 64", Workload::UpdateIndexed, 64),
        row("read none, 64", read(Level::None), 64),
        row("read weak, 64", read(Level::Weak), 64),
        row("read linearizable, 64", read(Level::Linearizable), 64),
        row("read strong, 64", read(Level::Strong), 64),
        at_follower(row("read none, 64, at a follower", read(Level::None), 64)),
        at_follower(row(
            "read linearizable, 64, at a follower",
            read(Level::Linearizable),
            64,
        )),
        row("90 % reads, 10 % updates, 64", Workload::Mixed, 64),
    ]
}

const INSERT: &str = "insert, 64 connections";
const ECHO_CONNECTIONS: [usize; 3] = [1, 64, 512];

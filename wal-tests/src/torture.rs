//! The torture test: a Jepsen-style test of a cluster of real processes under seeded faults.
//!
//! [`run()`] starts the nodes and runs clients against the public API while the nemesis injects the
//! faults of its schedule. It then heals all faults, waits for convergence, compares the databases
//! byte by byte, and passes the recorded history to all checkers.
//!
//! The seed determines the requests and the sequence of faults, but not the interleaving of threads
//! and processes.
//!
//! A [`Drill`] uses the same cluster, disks and network to check the status instead of the history.

mod clients;
mod disks;
mod drill;
mod fault;
mod mix;
mod mounts;
mod nemesis;
mod operator;
mod report;
mod sampler;
mod schedule;
mod tenants;
mod transactions;

use std::time::{Duration, Instant};

use crate::cluster::{Formation, ProcessCluster};
use crate::consumers::Consumers;
use crate::history::SCHEMA;
use crate::network::{Network, Switched};
use crate::seed::Random;
use crate::variation::Variation;
use crate::{checker, partition};

use clients::Clients;
use disks::Disks;
use mounts::Mounts;
use nemesis::Nemesis;
use operator::Operator;
use sampler::Sampler;
use tenants::Tenants;
use transactions::TransactionClients;

pub use clients::Counters;
pub use drill::{
    DataMistake, Disaster, Drill, HostFault, Init, LastingFault, Load, Mistake, Promise,
};
pub use fault::Fault;
pub use mounts::{MountProgram, MountVerdict};
pub use nemesis::InjectedFaults;
pub use report::{Report, Verdicts};
pub use sampler::NodeTotals;
pub use schedule::Schedule;
pub use tenants::TenantVerdict;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed of all random choices.
    pub seed: u64,
    /// The cluster size.
    pub nodes: usize,
    /// The duration of fault injection.
    pub time: Duration,
    /// Fault injection continues beyond `time` until this many faults have been injected.
    pub events_min: usize,
    /// The kinds and frequency of faults.
    pub schedule: Schedule,
    /// The number of concurrent clients of rqlite's API.
    pub clients: usize,
    /// The number of concurrent clients that run interactive transactions.
    pub transaction_clients: usize,
    /// Fault injection is repeated until those clients have committed this many transactions.
    pub transactions_min: u64,
    /// Whether the change feed and the archive are enabled and checked.
    pub has_consumers: bool,
    /// The programs that write on each mount, if the schedule has mounts.
    pub mount_programs: Vec<MountProgram>,
}

/// Runs a plan.
///
/// # Panics
///
/// If the cluster does not recover or its databases differ. Either is a bug, and the panic message
/// is more useful than a report would be.
#[must_use]
pub fn run(plan: &Plan) -> Report {
    let begin = Instant::now();
    let mut random = Random::new(plan.seed);
    let (mut cluster, network) = prepare(plan, &mut random);
    let disks = Disks::mount(&cluster, plan.schedule.needs_disks());
    let can_stall = plan.schedule.stalls_disks() && use_stalling_disks(&mut cluster);
    let mut consumers = plan.has_consumers.then(|| Consumers::prepare(&mut cluster));
    cluster.start_all(&Formation::Expect);
    create_tables(plan, &cluster);
    if let Some(consumers) = &mut consumers {
        consumers.start(&mut cluster, random.fork());
    }
    let start_mounts = || Mounts::start(plan, &cluster, &network, random.fork());
    let mut mounts = plan.schedule.has_mounts().then(start_mounts);
    let start_tenants = || Tenants::start(cluster.addresses(), &mut random);
    let tenants = plan.schedule.has_databases().then(start_tenants);
    let sampler = Sampler::start(cluster.addresses());
    let clients = Clients::start(plan.clients, cluster.addresses(), 1, &mut random);
    let transactions =
        TransactionClients::start(plan.transaction_clients, &cluster.addresses(), &mut random);
    let loads = !plan.schedule.has_mounts();
    let operator = Operator::start(&cluster.addresses(), loads, &mut random);
    let all_clients = (&clients, &transactions);
    let mut nemesis = Nemesis::new(plan, cluster, network, disks, all_clients, random.fork());
    nemesis.can_stall = can_stall;
    nemesis.mounts = mounts.as_mut();
    nemesis.run();
    // A transaction visits several nodes, so few commit during a fault. Alternate faults and rests.
    while transactions.committed() < plan.transactions_min {
        let goal = transactions.committed() + COMMITS_PER_REST;
        nemesis.rest_until(|| transactions.committed() >= goal);
        nemesis.run();
    }
    let (disks, network, faults, mut cluster) = nemesis.finish();
    operator.finish();
    mounts.iter_mut().for_each(Mounts::stop_writers);
    clients.wait_acknowledged(clients.acknowledged() + 50);
    let (transactions, anomalies) = transactions.finish();
    let (operations, queued, counters) = clients.stop();
    let totals = sampler.stop();
    cluster.wait_all_ready();
    let tenants = tenants.map(|it| it.check(&mut cluster));
    let snapshot = cluster.assert_identical();
    cluster.assert_healthy_logs();
    let checking = Instant::now();
    let verdicts = run_checkers(&cluster.open(&snapshot), operations, &queued);
    let checked = consumers.map(|mut consumers| consumers.check(&mut cluster));
    let mounts = mounts.map(|it| it.check(&cluster, &snapshot));
    (0..cluster.size()).for_each(|node| cluster.kill(node));
    let report = Report {
        plan: plan.clone(),
        network: network.name(),
        frames: network.switched().map(Switched::counts),
        faults,
        counters,
        transactions,
        anomalies,
        totals,
        consumers: checked,
        mounts,
        tenants,
        snapshot_bytes: snapshot.bytes.len(),
        time: begin.elapsed(),
        checking: checking.elapsed(),
        verdicts,
    };
    if !report.violations().is_empty() {
        disks.copy();
        cluster.keep();
    }
    drop(disks);
    report
}

fn prepare(plan: &Plan, random: &mut Random) -> (ProcessCluster, Network) {
    let mounts = usize::from(plan.schedule.has_mounts()) * mounts::COUNT;
    let variation = Variation::of(plan.seed);
    let checkpoint = format!("-raft-snap-wal-size={}", variation.checkpoint_bytes);
    let segment = format!("-log-segment={}MiB", variation.segment_factor);
    println!("{checkpoint} {segment}; {}", variation.auto_vacuum);
    let mut flags = [&FLAGS[..], &transactions::FLAGS, &[&checkpoint, &segment]].concat();
    // Otherwise the databases stay open in their pauses, and rely on the heartbeats of their hosts.
    if !plan.schedule.has_databases() || plan.seed.is_multiple_of(2) {
        flags.extend(tenants::FLAGS);
    }
    if plan.schedule.limits_memory() {
        flags.push("-memory-limit=256MiB");
    }
    let (mut cluster, network) = partition::prepare(plan.nodes, mounts, &flags, random.bits());
    // A node with more than four CPUs runs several Raft workers.
    let cpus = random.pick(&["2", "6"]);
    cluster.set_variable("TOKIO_WORKER_THREADS", cpus);
    let (nodes, schedule, seed) = (plan.nodes, plan.schedule.name(), plan.seed);
    println!(
        "{nodes} nodes as if on {cpus} CPUs, connected by {}; schedule {schedule}; seed {seed}",
        network.name()
    );
    (cluster, network)
}

fn use_stalling_disks(cluster: &mut ProcessCluster) -> bool {
    let can_stall = cluster.use_stalling_disks();
    if !can_stall {
        println!("skipped: hung and slow disks, because seccomp notifications are unavailable");
    }
    can_stall
}

fn create_tables(plan: &Plan, cluster: &ProcessCluster) {
    // Consumers turn capture on by themselves, and mounts cannot write with it.
    if !plan.has_consumers && !plan.schedule.has_mounts() && plan.seed % 4 < 2 {
        let enabled = cluster
            .client()
            .post(cluster.address(0), "/db/changes/enable", "", b"");
        assert!(enabled.is_ok_and(|response| response.status == 200));
    }
    let first = [Variation::of(plan.seed).auto_vacuum];
    let statements =
        serde_json::json!([&first, &SCHEMA[..], &crate::transactions::TABLES].concat());
    let outcome = cluster.client().execute(cluster.address(0), &statements);
    let _ = outcome.expect_success();
}

/// Runs all checkers. The database supplies the journal of committed requests and the final state,
/// which is appended to the history as a last read of every object.
fn run_checkers(
    database: &rusqlite::Connection,
    mut operations: Vec<crate::history::Operation>,
    queued: &crate::workload::History,
) -> Verdicts {
    let journal = clients::journal(database).expect("failed to read the journal");
    let (witness, checked) = checker::witness::check(&operations, &journal);
    clients::add_last_reads(&mut operations, database).expect("failed to read the tables");
    let registers = checker::register::check(&operations);
    let lists = checker::append::check(&operations);
    let (sets, set_reads) = checker::set::check(&operations);
    let rows = checker::items(database).expect("failed to read the queued rows");
    Verdicts {
        witness,
        checked,
        registers,
        lists,
        sets,
        set_reads,
        queue: checker::check(queued, &rows),
        queued: queued.attempts.len(),
        history: operations,
    }
}

/// The number of transactions that commit between two rounds of faults.
const COMMITS_PER_REST: u64 = 100;

/// Small limits that cause frequent checkpoints and log purges, so that a briefly absent node needs
/// a snapshot, and that split large transactions into chunks.
const FLAGS: [&str; 12] = [
    "-log-tail",
    "262144",
    "-log-catch-up",
    "4194304",
    "-cdc-retention",
    "4194304",
    "-entry-bytes",
    "131072",
    // Scrub aggressively, so that corruption is detected quickly and reliably.
    "-scrub-rate",
    "67108864",
    "-scrub-interval",
    "3s",
];

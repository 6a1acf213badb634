//! Runs one simulation, with a cluster, clients and a nemesis, and checks the result.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use wallaby_runtime::requests::{Level, RequestError, SqlRequest, SqlResponse};
use wallaby_sql::RequestKind;

use super::clients::{Client, Counters, Ledger, MARKS};
use super::cluster::{Cluster, Counts};
use super::consumers::Consumers;
use super::events::Events;
use super::faults::Nemesis;
use super::network::Network;
use super::operator;
use super::{drill, tenants, threads, transactions};
use crate::checker::liveness::{Liveness, Observation};
use crate::consumers::Checked;
use crate::in_process::{DatabaseSnapshot, request};
use crate::seed::Random;
use crate::transactions::{TABLES, Workload};
use crate::variation::Variation;
use crate::workload::CommitStatus;
use crate::{checker, workload};

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The seed that determines the run.
    pub seed: u64,
    /// The cluster size, or `None` to derive it from the seed.
    pub nodes: Option<usize>,
    /// The duration of fault injection.
    pub length: Duration,
    /// Whether events are printed as they happen.
    pub prints: bool,
    /// Whether disks acknowledge syncs early while the power fails repeatedly.
    pub disks_lie: bool,
    /// Whether most clients use named databases.
    pub has_databases: bool,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// The invariant violations. The run passed if there are none.
    pub violations: Vec<String>,
    /// The event log.
    pub events: String,
    /// The metrics of the run.
    pub metrics: Metrics,
}

/// Metrics that show what a run exercised.
#[derive(Clone, Copy, Debug, Default)]
pub struct Metrics {
    /// The cluster size.
    pub nodes: usize,
    /// The simulated duration in seconds.
    pub seconds: f64,
    /// Faults injected.
    pub faults: u64,
    /// Nodes that were destroyed because the status was healthy.
    pub drills: u64,
    /// Periods in which no write succeeded for 15 s, so that the health reports were checked.
    pub outages: u64,
    /// Successful requests for maintenance, such as VACUUM.
    pub maintained: u64,
    /// The highest Raft term.
    pub terms: u64,
    /// Datagrams scheduled for delivery.
    pub datagrams: u64,
    /// Datagrams dropped.
    pub lost: u64,
    /// Waits by all threads.
    pub waits: u64,
    /// The counters of the nodes.
    pub counts: Counts,
    /// The counters of the clients.
    pub counters: Counters,
    /// Transactions of the transaction workload that committed.
    pub committed: u64,
    /// Transactions of that workload that are known not to be committed.
    pub rolled_back: u64,
    /// COMMIT requests that were resent and then had a definite outcome.
    pub resolved: u64,
    /// How much of the change feed and the archive was checked.
    pub checked: Checked,
    /// What happened to named databases.
    pub tenants: tenants::Totals,
}

impl Metrics {
    /// The name and value of each metric, in a fixed order.
    #[must_use]
    pub fn all(&self) -> [(&'static str, u64); 33] {
        [
            ("faults", self.faults),
            ("drills", self.drills),
            ("outages", self.outages),
            ("maintained", self.maintained),
            ("starts", self.counts.starts),
            ("elections", self.terms),
            ("installs", self.counts.installs),
            ("truncated", self.counts.cut_off),
            ("discarded", self.counts.discarded),
            ("pipelined", self.counts.queues.pipelined),
            ("dropped commits", self.counts.queues.dropped_commits),
            ("whole drops", self.counts.queues.whole_drops()),
            ("partial drops", self.counts.queues.partial_drops),
            ("acknowledged", self.counters.acknowledged),
            ("rejected", self.counters.rejected),
            ("unknown", self.counters.unknown),
            ("reads", self.counters.reads),
            ("failed reads", self.counters.reads_failed),
            ("transactions", self.committed),
            ("rolled back", self.rolled_back),
            ("resent commits", self.resolved),
            ("feed events", self.checked.events),
            ("feed restarts", self.checked.resynchronizations),
            ("restores", self.checked.restores),
            ("created", self.tenants.created),
            ("deleted", self.tenants.deleted),
            ("woken", self.tenants.woken),
            ("moved", self.tenants.moved),
            ("tenant writes", self.tenants.writes),
            ("wipes", self.counts.wipes),
            ("datagrams", self.datagrams),
            ("lost", self.lost),
            ("waits", self.waits),
        ]
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} nodes, {:.1} s", self.nodes, self.seconds)?;
        self.all()
            .iter()
            .try_for_each(|(name, value)| write!(f, ", {name} {value}"))
    }
}

/// Runs a simulation with the nodes' data in the empty directory `dir`. Must be called by the first
/// thread of [`threads::run`].
///
/// # Panics
///
/// If `dir` is not writable.
#[must_use]
pub fn run(plan: Plan, dir: &Path) -> Verdict {
    let events = Arc::new(Events::printed(plan.prints));
    let heard = Arc::clone(&events);
    std::panic::set_hook(Box::new(move |panic| {
        heard.violation(&panic.to_string());
        println!("{}", heard.text());
        println!("VIOLATION: {panic}");
        std::process::exit(2);
    }));
    let mut random = Random::new(plan.seed);
    // Replicas can move only if there is a fourth node.
    let usual = if plan.has_databases { 4 } else { 3 };
    let nodes = plan
        .nodes
        .unwrap_or_else(|| random.pick(&[3, usual, usual, 5]));
    let network = Network::start(nodes, random.fork());
    let variation = Variation::of(plan.seed);
    events.record(&format!("{variation:?}"));
    let mut cluster = Cluster::new(
        nodes,
        dir,
        network,
        Arc::clone(&events),
        plan.disks_lie,
        variation,
    );
    // Any four consecutive seeds cover all combinations of the archive and change data capture.
    cluster.is_archived = plan.seed % 4 < 2 && !plan.has_databases;
    cluster.keeps_databases_open = plan.seed % 4 < 2;
    cluster.has_databases = plan.has_databases;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.expect("failed to start the runtime");
    let metrics = runtime.block_on(trial(plan, Arc::new(cluster), random));
    let verdict = Verdict {
        violations: events.violations(),
        events: events.text(),
        metrics,
    };
    // Dropping the runtime would wait for its tasks.
    std::mem::forget(runtime);
    verdict
}

async fn trial(plan: Plan, cluster: Arc<Cluster>, mut random: Random) -> Metrics {
    let ledger = Arc::new(Mutex::new(Ledger::new(CLIENTS)));
    let watch = tokio::spawn(watch(Arc::clone(&cluster)));
    let workload = Arc::new(Workload::new(transactions::IDLE_TIMEOUT, 15));
    let mut nemesis = Nemesis::new(&cluster, &workload, random.fork(), plan.disks_lie);
    let mut tenants = tenants::Totals::default();
    let (mut checked, mut outages, mut maintained) = (Checked::default(), 0, 0);
    if begin(&cluster).await {
        let consumers = Consumers::start(Arc::clone(&cluster), plan.seed).await;
        let until = threads::elapsed() + plan.length;
        let clients = start_clients(&cluster, &ledger, &workload, &mut random, until);
        let start_tenants =
            || tokio::spawn(tenants::work(Arc::clone(&cluster), random.fork(), until));
        let running_tenants = plan.has_databases.then(start_tenants);
        let consumers = tokio::spawn(consumers.work(until));
        let maintenance = operator::work(Arc::clone(&cluster), random.fork(), until);
        let liveness = check_liveness(&cluster, &ledger, until);
        ((), outages, maintained) = tokio::join!(nemesis.run(until), liveness, maintenance);
        for client in clients {
            client.await.expect("a client panicked");
        }
        if let Some(running) = running_tenants {
            tenants = running.await.expect("a tenant panicked");
        }
        end(&cluster, &ledger).await;
        if let Err(what) = transactions::check(&cluster, None, &workload, random.fork()).await {
            cluster.events.violation(what);
        }
        if cluster.events.violations().is_empty() {
            drill::wait_healthy(&cluster, &mut random).await;
            checked = consumers
                .await
                .expect("the consumer panicked")
                .check()
                .await;
        }
    }
    watch.abort();
    let (traffic, counts) = (cluster.network.traffic(), cluster.counts());
    let counters = ledger
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .counters;
    let summary = workload.summary();
    let metrics = Metrics {
        nodes: cluster.size(),
        seconds: threads::elapsed().as_secs_f64(),
        faults: nemesis.faults,
        drills: nemesis.drills,
        outages,
        maintained,
        terms: highest_term(&cluster),
        datagrams: traffic.sent,
        lost: traffic.lost,
        waits: threads::waits(),
        counts,
        counters,
        committed: summary.count(CommitStatus::Acknowledged),
        rolled_back: summary.count(CommitStatus::Rejected),
        resolved: summary.resolved,
        checked,
        tenants,
    };
    cluster
        .events
        .record(&format!("{metrics}; datagrams {:08x}", traffic.digest));
    // Dropping the cluster would close its nodes.
    std::mem::forget(cluster);
    metrics
}

/// Starts the clients of the default database. Beside named databases, they only show liveness.
fn start_clients(
    cluster: &Arc<Cluster>,
    ledger: &Arc<Mutex<Ledger>>,
    workload: &Arc<Workload>,
    random: &mut Random,
    until: Duration,
) -> Vec<tokio::task::JoinHandle<()>> {
    let (pause_ms_max, transaction_clients) = if cluster.has_databases {
        (1500, 0)
    } else {
        (random.pick(&[100, 300, 800]), TRANSACTION_CLIENTS)
    };
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let client = Client {
            number,
            cluster: Arc::clone(cluster),
            database: None,
            ledger: Arc::clone(ledger),
            random: random.fork(),
            pause_max: Duration::from_millis(pause_ms_max),
        };
        clients.push(tokio::spawn(client.work(until)));
    }
    for _ in 0..transaction_clients {
        let (cluster, workload) = (Arc::clone(cluster), Arc::clone(workload));
        let work = transactions::work(cluster, None, workload, random.fork(), until);
        clients.push(tokio::spawn(work));
    }
    clients
}

/// Checks liveness until the clients stop. Returns the number of outages.
async fn check_liveness(cluster: &Cluster, ledger: &Mutex<Ledger>, until: Duration) -> u64 {
    let mut liveness = Liveness::default();
    while threads::elapsed() < until {
        let counters = ledger
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .counters;
        let violation = liveness.observe(&Observation {
            now: threads::elapsed(),
            nodes: cluster.size(),
            writes: counters.acknowledged,
            is_healthy: &|from, to| cluster.is_healthy(from, to),
            reports_ok: &|node| cluster.reports_ok(node),
        });
        if let Some(what) = violation {
            cluster.events.violation(&what);
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
    liveness.outages
}

fn highest_term(cluster: &Cluster) -> u64 {
    let statuses = (0..cluster.size()).filter_map(|node| cluster.status(node));
    statuses.map(|status| status.term).max().unwrap_or(0)
}

/// Starts the nodes and creates the tables. Returns `false` on timeout.
async fn begin(cluster: &Arc<Cluster>) -> bool {
    for node in 0..cluster.size() {
        cluster.start(node);
    }
    let first = [cluster.variation.auto_vacuum, workload::TABLE, MARKS];
    let tables = [&first[..], &TABLES].concat();
    let begin = threads::elapsed();
    loop {
        let write = SqlRequest::new(
            request(&tables, RequestKind::Execute),
            Duration::from_secs(5),
        );
        if let Some(Ok(_)) = cluster.run(0, None, write).await {
            return true;
        }
        if threads::elapsed() > begin + STARTUP_TIMEOUT {
            cluster.events.violation("the cluster failed to start");
            return false;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Periodically logs the node states and checks the invariants: one database hash per index, and no
/// corrupt pages. Two leaders in one term are no violation: openraft orders them by node id.
async fn watch(cluster: Arc<Cluster>) {
    let mut hashes: BTreeMap<u64, (usize, String)> = BTreeMap::new();
    let mut rounds = 0_u64;
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        rounds += 1;
        let mut states = Vec::new();
        for node in 0..cluster.size() {
            let Some(status) = cluster.status(node) else {
                states.push("-".to_owned());
                continue;
            };
            let hash = status.database_hash.clone();
            if status.data_index > 0 {
                let first = hashes.entry(status.data_index);
                let (first, expected) = first.or_insert((node, hash.clone()));
                if *expected != hash {
                    let index = status.data_index;
                    let (one, other) = (*first + 1, node + 1);
                    let what = format!("nodes {one} and {other} differ at index {index}");
                    cluster.events.violation(&what);
                }
            }
            if !status.repair.corrupt_pages.is_empty() && !cluster.was_flipped(node) {
                let what = format!("node {}: {:?}", node + 1, status.repair.corrupt_pages);
                cluster.events.violation(&what);
            }
            let state = status.state.chars().next().unwrap_or('?');
            states.push(format!(
                "{state}{}:{}/{} {}",
                status.term, status.applied_index, status.last_log_index, status.purged_index
            ));
        }
        if rounds.is_multiple_of(ROUNDS_PER_EVENT) {
            let traffic = cluster.network.traffic();
            let states = states.join(", ");
            let record = format!("[{states}] {} {:08x}", traffic.sent, traffic.digest);
            cluster.events.record(&record);
        }
    }
}

/// Runs the final checks after all faults are healed. The cluster must recover, and all databases
/// must be identical and consistent with the outcomes that the clients received.
async fn end(cluster: &Arc<Cluster>, ledger: &Arc<Mutex<Ledger>>) {
    let begin = threads::elapsed();
    let snapshots = loop {
        let problem = match converged(cluster).await {
            Ok(snapshots) => break snapshots,
            Err(problem) => problem,
        };
        if threads::elapsed() > begin + CONVERGENCE_TIMEOUT {
            let what = format!("the cluster did not recover: {problem}");
            return cluster.events.violation(&what);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let took = (threads::elapsed() - begin).as_secs_f64();
    cluster
        .events
        .record(&format!("converged after {took:.3} s"));
    for (node, snapshot) in snapshots.iter().enumerate().skip(1) {
        if snapshot.bytes != snapshots[0].bytes {
            let what = format!("the databases of nodes 1 and {} differ", node + 1);
            cluster.events.violation(&what);
        }
    }
    let mut ledger = ledger.lock().unwrap_or_else(PoisonError::into_inner);
    check_ledger(&snapshots[0], &mut ledger, &cluster.events);
}

/// Checks the final state of a database, and all reads, against the ledger of its clients.
pub(super) fn check_ledger(snapshot: &DatabaseSnapshot, ledger: &mut Ledger, events: &Events) {
    if let Err(error) = compare(snapshot, ledger, events) {
        events.violation(&format!("the database cannot be read: {error}"));
    }
    for (client, mark) in ledger.dirty() {
        events.violation(&format!(
            "dirty read of mark {mark} of client {client}, which was rejected"
        ));
    }
}

/// Returns the snapshots of all nodes if all of them serve reads and have the same data index.
async fn converged(cluster: &Cluster) -> Result<Vec<DatabaseSnapshot>, String> {
    let write = SqlRequest::new(
        request(
            &["INSERT INTO mark VALUES(1000, 1) ON CONFLICT DO NOTHING"],
            RequestKind::Execute,
        ),
        Duration::from_secs(5),
    );
    received(cluster.run(0, None, write).await)?;
    for node in 0..cluster.size() {
        let read = request(&["SELECT 1"], RequestKind::Query);
        let read = SqlRequest::read(read, Level::Linearizable, Duration::from_secs(5));
        received(cluster.run(node, None, read).await)?;
    }
    let mut snapshots: Vec<DatabaseSnapshot> = Vec::new();
    for node in 0..cluster.size() {
        let snapshot = cluster.snapshot(node).await.ok_or("the node stopped")?;
        let snapshot = snapshot.map_err(|rejection| rejection.to_string())?;
        if let Some(first) = snapshots.first()
            && first.data_index != snapshot.data_index
        {
            let (one, other) = (first.data_index, snapshot.data_index);
            return Err(format!("node {} has index {other}, not {one}", node + 1));
        }
        snapshots.push(snapshot);
    }
    Ok(snapshots)
}

fn received(asked: Option<Result<SqlResponse, RequestError>>) -> Result<(), String> {
    match asked {
        None => Err("the node stopped".to_owned()),
        Some(Err(rejection)) => Err(rejection.to_string()),
        Some(Ok(_)) => Ok(()),
    }
}

/// Checks a database against the clients' ledger.
fn compare(
    snapshot: &DatabaseSnapshot,
    ledger: &mut Ledger,
    events: &Events,
) -> Result<(), Box<dyn std::error::Error>> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(file.path(), &snapshot.bytes)?;
    let database = rusqlite::Connection::open(file.path())?;
    let sound: String = database.query_row("PRAGMA integrity_check", [], |row| row.get(0))?;
    if sound != "ok" {
        events.violation(&format!("integrity_check failed: {sound}"));
    }
    for violation in checker::check(&ledger.history, &checker::items(&database)?) {
        events.violation(&format!("{violation:?}"));
    }
    let mut marks = Vec::new();
    for client in 0..ledger.most().len() {
        let mark = "SELECT coalesce(max(value), 0) FROM mark WHERE client = ?";
        let client = i64::try_from(client)?;
        let mark: i64 = database.query_row(mark, [client], |row| row.get(0))?;
        marks.push(u64::try_from(mark)?);
    }
    let bounds = ledger.least().into_iter().zip(ledger.most().to_vec());
    for (client, (mark, (least, most))) in marks.iter().zip(bounds).enumerate() {
        if *mark < least || *mark > most {
            let what = format!("mark {mark} of client {client} is outside {least}..={most}");
            events.violation(&what);
        }
    }
    ledger.found(&marks);
    Ok(())
}

const CLIENTS: usize = 4;
const TRANSACTION_CLIENTS: usize = 3;
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
const ROUNDS_PER_EVENT: u64 = 20;
/// In simulated time, like all durations in this module.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

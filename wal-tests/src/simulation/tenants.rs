//! Named databases in the simulation. Each tenant creates a database, uses it in bursts between
//! which it sleeps, checks it, deletes it, and starts again.
//!
//! Every database has its own ledger. Payloads are random, so the checker reports a row of another
//! database. At the end, no node may know a deleted database or keep its files.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use wallaby_host::{DatabaseError, DatabaseId, DatabaseRecord, DatabaseState, Host, Seed};
use wallaby_replica::Database;
use wallaby_runtime::requests::{RequestError, SqlRequest};
use wallaby_sql::RequestKind;

use super::clients::{Client, Ledger, MARKS};
use super::cluster::Cluster;
use super::{threads, transactions, trial};
use crate::in_process::{DatabaseSnapshot, read_snapshot, request};
use crate::seed::Random;
use crate::transactions::{TABLES, Workload};
use crate::workload;

/// What the tenants of a run exercised.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// Databases created.
    pub created: u64,
    /// Databases deleted.
    pub deleted: u64,
    /// Bursts of requests that found their database asleep.
    pub woken: u64,
    /// Databases that ended on other nodes than they began.
    pub moved: u64,
    /// Acknowledged writes.
    pub writes: u64,
}

/// Runs tenants until the simulated time reaches `until`, and checks their databases.
pub async fn work(cluster: Arc<Cluster>, mut random: Random, until: Duration) -> Totals {
    let totals = Mutex::default();
    let tenants = (0..TENANTS).map(|number| {
        let tenant = Tenant {
            cluster: &cluster,
            totals: &totals,
            random: random.fork(),
            name: format!("t{number}"),
            has_stray_request: false,
        };
        tenant.work(number, until)
    });
    futures_util::future::join_all(tenants).await;
    totals.into_inner().unwrap_or_else(PoisonError::into_inner)
}

struct Tenant<'a> {
    cluster: &'a Arc<Cluster>,
    totals: &'a Mutex<Totals>,
    random: Random,
    name: String,
    /// Whether a request for this name may still take effect, and thus hit its next database.
    has_stray_request: bool,
}

impl Tenant<'_> {
    async fn work(mut self, number: usize, until: Duration) {
        let mut deleted = Vec::new();
        loop {
            let record = self.create().await;
            // Some databases live through all faults.
            let bursts = [usize::MAX, 1 + self.random.below(2)][number % 2];
            self.exercise(&record, bursts, until).await;
            if number.is_multiple_of(2) {
                return self.compare_replicas(&record).await;
            }
            self.delete().await;
            deleted.push(record);
            if threads::elapsed() >= until {
                return self.check_gone(&deleted).await;
            }
            if std::mem::take(&mut self.has_stray_request) {
                self.name = format!("t{number}-{}", deleted.len());
            }
        }
    }

    fn count(&self, change: impl FnOnce(&mut Totals)) {
        change(&mut self.totals.lock().unwrap_or_else(PoisonError::into_inner));
    }

    async fn create(&mut self) -> Arc<DatabaseRecord> {
        let (cluster, name) = (self.cluster, self.name.clone());
        let create = |node| {
            let name = name.clone();
            cluster.on_host(node, |host: Host| async move {
                let databases = host.databases();
                let record = match databases
                    .admin()
                    .create(name.parse()?, Seed::Empty, None)
                    .await
                {
                    Err(DatabaseError::Exists(_)) => {
                        databases.refresh().await?;
                        databases.find(&name).await?
                    }
                    created => created?,
                };
                let is_founded = record.state() != DatabaseState::Creating;
                let founded = is_founded.then_some(record);
                founded.ok_or(DatabaseError::Pending(name))
            })
        };
        let record = self.retry("create", create).await;
        let tables = [&[workload::TABLE, MARKS][..], &TABLES].concat();
        let tables = SqlRequest::new(request(&tables, RequestKind::Execute), ATTEMPT_TIMEOUT);
        let create_tables = |node| cluster.run(node, Some(record.uuid), tables.clone());
        self.retry("create tables", create_tables).await;
        self.count(|totals| totals.created += 1);
        record
    }

    async fn delete(&mut self) {
        let (cluster, name) = (self.cluster, self.name.clone());
        let delete = |node| {
            let name = name.clone();
            cluster.on_host(node, |host: Host| async move {
                match host.databases().admin().delete(&name, true).await {
                    Err(DatabaseError::NotFound(_)) => Ok(()),
                    deleted => deleted,
                }
            })
        };
        self.retry("delete", delete).await;
        self.count(|totals| totals.deleted += 1);
    }

    /// Runs the clients in bursts, and checks the database against what they have observed.
    async fn exercise(&mut self, record: &DatabaseRecord, bursts: usize, until: Duration) {
        let (cluster, database) = (self.cluster, Some(record.uuid));
        let ledger = Arc::new(Mutex::new(Ledger::new(2)));
        let workload = Arc::new(Workload::new(transactions::IDLE_TIMEOUT, 15));
        for _ in (0..bursts).take_while(|_| threads::elapsed() < until) {
            let end = threads::elapsed() + Duration::from_millis(self.random.number_below(800));
            let [first, second] = [0, 1].map(|number| Client {
                number,
                cluster: Arc::clone(cluster),
                database,
                ledger: Arc::clone(&ledger),
                random: self.random.fork(),
                pause_max: Duration::from_millis(400),
            });
            let (workload, random) = (Arc::clone(&workload), self.random.fork());
            let third = transactions::work(Arc::clone(cluster), database, workload, random, end);
            tokio::join!(first.work(end), second.work(end), third);
            tokio::time::sleep(Duration::from_millis(self.random.number_below(2500))).await;
            let is_open = |node| cluster.replica_dir(node, record).join(SHM).exists();
            let is_asleep = !(0..cluster.size()).any(is_open);
            self.count(|totals| totals.woken += u64::from(is_asleep));
        }
        let read = |node| cluster.on_database(node, database, current_snapshot);
        let snapshot = self.retry("read", read).await;
        let mut random = self.random.fork();
        let check = |_| {
            let checked = transactions::check(cluster, database, &workload, random.fork());
            async { Some(checked.await) }
        };
        self.retry("check transactions", check).await;
        let mut ledger = ledger.lock().unwrap_or_else(PoisonError::into_inner);
        trial::check_ledger(&snapshot, &mut ledger, &cluster.events);
        self.count(|totals| totals.writes += ledger.counters.acknowledged);
    }

    async fn compare_replicas(&mut self, first: &DatabaseRecord) {
        let cluster = self.cluster;
        let compare = |_| async { Some(identical_replicas(cluster, first.uuid).await) };
        let last = self.retry("compare replicas", compare).await;
        let has_moved = last.nodes.iter().any(|node| !first.nodes.contains(node));
        self.count(|totals| totals.moved += u64::from(has_moved));
    }

    async fn check_gone(&mut self, deleted: &[Arc<DatabaseRecord>]) {
        let cluster = self.cluster;
        for record in deleted {
            for node in 0..cluster.size() {
                let (uuid, name) = (record.uuid, &record.name);
                let list = |host: Host| async move { host.databases().list().await };
                let listed = self.retry("list", |_| cluster.on_host(node, list)).await;
                let found = listed.iter().find(|it| it.uuid == uuid);
                if found.is_some_and(|it| it.deleted_at.is_none()) {
                    let what = format!("the deleted {name} has returned on node {}", node + 1);
                    cluster.events.violation(&what);
                }
                let purged = |_| async move {
                    let is_gone = !cluster.replica_dir(node, record).exists();
                    let kept = format!("node {} keeps {name}", node + 1);
                    Some(is_gone.then_some(()).ok_or(kept))
                };
                self.retry("purge", purged).await;
            }
        }
    }

    /// Tries random nodes until one succeeds. A node that stops gives no result.
    async fn retry<T, E: std::fmt::Debug, F: Future<Output = Option<Result<T, E>>>>(
        &mut self,
        what: &str,
        mut attempt: impl FnMut(usize) -> F,
    ) -> T {
        let (events, deadline) = (&self.cluster.events, threads::elapsed() + TIMEOUT);
        loop {
            let node = self.random.below(self.cluster.size());
            let what = format!("{}: {what} at node {}", self.name, node + 1);
            let error = match tokio::time::timeout(ATTEMPT_TIMEOUT, attempt(node)).await {
                Ok(Some(Ok(found))) => {
                    events.record(&what);
                    return found;
                }
                Ok(Some(Err(error))) => format!("{what} -> {error:?}"),
                Ok(None) | Err(_) => format!("{what} -> no response"),
            };
            assert!(threads::elapsed() < deadline, "{error}");
            events.record(&error);
            self.has_stray_request = true;
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }
}

/// Returns the record of a database whose replicas are complete and equal.
async fn identical_replicas(
    cluster: &Cluster,
    uuid: DatabaseId,
) -> Result<Arc<DatabaseRecord>, String> {
    cluster.check_settled().await?;
    let host = cluster.host(0).ok_or("node 1 has stopped")?;
    let record = host.databases().catalog().by_uuid(uuid);
    let record = record.ok_or("the database is not in the catalog")?;
    let mut copies = Vec::new();
    for node in record.nodes.iter().filter_map(|it| Cluster::node_named(it)) {
        let copy = cluster
            .on_database(node, Some(uuid), current_snapshot)
            .await;
        let copy = copy.ok_or("the node has stopped")?;
        copies.push(copy.map_err(|error| error.to_string())?.bytes);
    }
    if copies.len() != cluster.size().min(cluster.database_replicas())
        || copies.iter().any(|it| *it != copies[0])
    {
        return Err(format!("the copies on {:?} differ", record.nodes));
    }
    Ok(record)
}

/// A snapshot that has every acknowledged write.
async fn current_snapshot(database: Database) -> Result<DatabaseSnapshot, RequestError> {
    // A linearizable read is not enough, because a node whose disk has hung forwards it.
    database.catch_up(ATTEMPT_TIMEOUT).await?;
    read_snapshot(&database).await
}

const TENANTS: usize = 4;
/// A sleeping replica does not have this file.
const SHM: &str = "db.sqlite-shm";
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a database may be unavailable, which includes the longest series of faults.
const TIMEOUT: Duration = Duration::from_secs(150);

//! Watches the open replicas: wakes their missing peers, collects their health, spreads their
//! leaders, and closes those that have failed or were deleted.

use std::sync::Arc;

use tokio::time::{Instant, timeout};

use super::catalog_store::CatalogStore;
use super::eviction::{Evictor, INSPECTION_INTERVAL, INTERVAL};
use super::inventory::Inventory;
use super::messages::{DatabaseProblem, Purpose};
use super::nodes::{NodeList, Nodes};
use super::open_replica::OpenReplica;
use super::opener::{FAILURE_REMEDY, Opener};
use super::statistics::NodeStatistics;
use super::waking::Waker;
use crate::error::Result;
use crate::record::DatabaseId;
use crate::registry::Registry;
use runtime::checks::{Check, Problem};
use runtime::tasks::Tasks;

/// Keeps this node's open replicas in line with the catalog and the cluster.
pub(crate) struct Supervisor {
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    registry: Arc<Registry>,
    inventory: Arc<Inventory>,
    opener: Arc<Opener>,
    waker: Arc<Waker>,
    tasks: Tasks,
}

impl Supervisor {
    pub(crate) fn new(
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        registry: &Arc<Registry>,
        inventory: &Arc<Inventory>,
        opener: &Arc<Opener>,
        waker: &Arc<Waker>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            registry: Arc::clone(registry),
            inventory: Arc::clone(inventory),
            opener: Arc::clone(opener),
            waker: Arc::clone(waker),
            tasks: tasks.clone(),
        })
    }

    /// Inspects the open replicas periodically, and has `evictor` close some. Runs until the host
    /// closes.
    pub(crate) async fn run(
        self: Arc<Self>,
        evictor: Arc<Evictor>,
        statistics: Arc<NodeStatistics>,
    ) {
        let mut inspected_at = Instant::now();
        loop {
            let open = self.registry.all();
            self.enforce_catalog();
            if inspected_at.elapsed() >= INSPECTION_INTERVAL {
                inspected_at = Instant::now();
                let nodes = self.nodes.list();
                for replica in &open {
                    replica
                        .database()
                        .group()
                        .follow_addresses(&nodes.members());
                    self.wake_missing_peers(replica, &nodes);
                    self.record_health(replica);
                }
                self.spread_leaders(&open, &nodes);
                statistics.maintain(&self.catalog).await;
            }
            let is_quiet = open.len() <= 1 && self.opener.free_places() == self.opener.open_max();
            evictor.close_idle(open);
            let pause = if is_quiet {
                INSPECTION_INTERVAL
            } else {
                INTERVAL
            };
            let _ = timeout(pause, self.opener.wait_demand()).await;
        }
    }

    /// Applies the catalog to the open replicas, and closes those that must not keep serving.
    fn enforce_catalog(&self) {
        for replica in self.registry.all() {
            self.opener.configure(&replica);
            let key = replica.key();
            let database = replica.database();
            let has_leader = database.group().has_leader();
            // The clients are counted before the record is read. In the other order, the first
            // client of a group that has just been published would seem to use a withdrawn group.
            let has_clients = replica.has_clients();
            let is_withdrawn = self
                .catalog
                .by_uuid(key.uuid)
                .is_some_and(|record| !record.is_served_by(key));
            let failure = database.failure().borrow().clone();
            if let Some(cause) = &failure {
                let problem =
                    Problem::warning(format!("The replica has failed: {cause}."), FAILURE_REMEDY);
                self.inventory.record_failure(key, problem);
            }
            if has_leader {
                replica.mark_led();
            }
            if is_withdrawn {
                replica.set_used_at(None);
            }
            let must_close = (is_withdrawn && has_clients) || failure.is_some();
            if must_close && replica.mark_closed() {
                let opener = Arc::clone(&self.opener);
                let replica = Arc::clone(&replica);
                let closing = async move { opener.close_alone_if(&replica, || true).await };
                self.tasks.spawn("close a replica", closing);
            }
        }
    }

    /// Wakes the silent members of an open group, which may have restarted or missed a request.
    fn wake_missing_peers(&self, replica: &OpenReplica, nodes: &NodeList) {
        let key = replica.key();
        let group = replica.database().group();
        let silent = group
            .members()
            .into_iter()
            .filter(|member| !member.reachable);
        let mut names: Vec<String> = silent.map(|member| member.name).collect();
        if replica.has_guards() && !group.has_leader() {
            let record = self.catalog.by_uuid(key.uuid);
            names.extend(record.iter().flat_map(|record| record.holders()).cloned());
            names.sort_unstable();
            names.dedup();
        } else if !replica.database().is_leader() {
            return;
        }
        names.retain(|name| nodes.is_reachable(name) && !nodes.has_lost(name, key.id));
        let purpose = if replica.has_clients() {
            Purpose::Client
        } else {
            Purpose::Maintenance
        };
        self.waker.wake_peers(key, names, purpose);
    }

    fn record_health(&self, replica: &OpenReplica) {
        let key = replica.key();
        self.inventory.sample(key, replica.database());
        let database = replica.database();
        let is_member = || {
            let members = database.group().members();
            members
                .iter()
                .any(|member| member.raft_id == database.group().raft_id())
        };
        // A replica that is joining, electing or closing must not erase what was found before.
        let is_serving = || !replica.is_closed() && is_member() && database.group().has_route();
        if !self.catalog.is_published(key) || !is_serving() {
            return;
        }
        let health = database.monitor().health();
        let own = self.nodes.own();
        let is_of_node = |check: &str| NODE_CHECKS.iter().any(|known| known.name() == check);
        // The leader also needs the problems of its followers, to keep the group unsettled.
        let findings = health.findings.into_iter().filter(|finding| {
            !is_of_node(&finding.check) && (finding.node == *own || database.is_leader())
        });
        let problems = findings.map(|finding| DatabaseProblem {
            database: self.catalog.describe(key.uuid),
            node: finding.node,
            check: finding.check,
            problem: finding.problem,
        });
        let problem = problems.min_by_key(|problem| problem.priority(own));
        let is_pending = self
            .inventory
            .failing_check(key)
            .is_some_and(|check| health.pending.iter().any(|pending| pending.check == check));
        if is_serving() && (problem.is_some() || !is_pending) {
            self.inventory.set_problem(key, problem);
        }
    }

    /// Transfers the leadership of one database to a node that leads clearly fewer databases, as a
    /// node does after its restart.
    fn spread_leaders(&self, open: &[Arc<OpenReplica>], nodes: &NodeList) {
        let led = open.iter().filter(|replica| {
            replica.key().uuid != DatabaseId::CATALOG && replica.database().is_leader()
        });
        let count = led.clone().count();
        let leads_fewer = |name: &str| {
            let report = nodes.0.get(name).map(|node| &node.report);
            report.is_some_and(|report| {
                !report.has_disk_problem
                    && !nodes.has_slow_disk(name)
                    && report.leaders.saturating_mul(3) / 2 + LEADERS_MARGIN < count
            })
        };
        for replica in
            led.filter(|replica| !replica.is_moving() && self.catalog.is_published(replica.key()))
        {
            let database = replica.database().clone();
            let mut members = database.group().members().into_iter();
            let successor = members.find(|member| {
                member.voter && member.reachable && !member.leader && leads_fewer(&member.name)
            });
            if let Some(successor) = successor.filter(|_| !database.group().has_transactions()) {
                let transfer = async move {
                    database
                        .group()
                        .transfer_leadership(Some(successor.name))
                        .await;
                };
                return self.tasks.spawn("spread leaders", transfer);
            }
        }
    }

    /// Refreshes the copy of the catalog, and applies it to the open replicas. Serves `Refresh`.
    pub(crate) async fn refresh(&self) -> Result<()> {
        if self.catalog.attached().is_none() && !self.catalog.is_loaded() {
            return Ok(());
        }
        self.catalog.refresh().await?;
        self.enforce_catalog();
        Ok(())
    }
}

/// The checks that concern a whole node. The default database reports them, so named ones do not.
const NODE_CHECKS: [Check; 9] = [
    Check::ArchiveConfig,
    Check::AutoBackupConfig,
    Check::Clock,
    Check::DiskSlow,
    Check::Leader,
    Check::Memory,
    Check::Panic,
    Check::ProtocolVersion,
    Check::Unreachable,
];

/// How many fewer databases a node must lead to be given another. Reports are up to two seconds
/// old, and in that time several nodes may choose the same successor.
const LEADERS_MARGIN: usize = 4;

//! Watches the open replicas: wakes their missing peers, collects their health, spreads their
//! leaders, and reports those that have failed or were deleted.

use std::sync::Arc;

use tokio::time::{Duration, Instant, sleep};

use super::inventory::{HEALTH_CHECK_WAIT, Inventory};
use super::machine::Event;
use super::open_replica::OpenReplica;
use super::opener::{FAILURE_REMEDY, Opener};
use super::table::ReplicaTable;
use crate::catalog::store::CatalogStore;
use crate::error::Result;
use crate::peers::messages::Wake;
use crate::peers::nodes::{NodeList, Nodes};
use crate::record::DatabaseId;
use crate::statistics::NodeStatistics;
use wallaby_replica::successor::Reason;
use wallaby_runtime::health::checks::Problem;
use wallaby_runtime::tasks::Tasks;
use wallaby_runtime::tasks::timers::Polling;

/// Keeps this node's open replicas in line with the catalog and the cluster.
pub(crate) struct Supervisor {
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
    inventory: Arc<Inventory>,
    opener: Arc<Opener>,
    tasks: Tasks,
}

impl Supervisor {
    pub(crate) fn new(
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        table: &Arc<ReplicaTable>,
        inventory: &Arc<Inventory>,
        opener: &Arc<Opener>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            table: Arc::clone(table),
            inventory: Arc::clone(inventory),
            opener: Arc::clone(opener),
            tasks: tasks.clone(),
        })
    }

    /// Inspects the open replicas periodically. Runs until the host closes.
    pub(crate) async fn run(self: Arc<Self>, statistics: Arc<NodeStatistics>) {
        let mut changes = self.catalog.subscribe();
        let applying = async {
            while changes.changed().await.is_ok() {
                self.enforce_catalog();
                sleep(INSPECTION_INTERVAL / 10).await;
            }
        };
        tokio::join!(applying, self.inspect_all(&statistics));
    }

    async fn inspect_all(&self, statistics: &NodeStatistics) {
        let mut last_trouble = None;
        for round in 0_u128.. {
            sleep(INSPECTION_INTERVAL).await;
            let nodes = self.nodes.list();
            let members = nodes.members();
            if nodes.0.values().any(|node| node.report.has_disk_problem) {
                last_trouble = Some(Instant::now());
            }
            // The timers must also see that the problem has ended.
            let has_disk_problem = last_trouble.is_some_and(|at| at.elapsed() < ACTIVE_FOR);
            let open = self.table.all();
            for batch in open.chunks(INSPECTIONS_PER_YIELD) {
                for replica in batch {
                    let polling = self.polling_of(replica, has_disk_problem);
                    let group = replica.database().group();
                    group.timers().set_polling(polling);
                    let is_due = replica.key().id.0 % SWEEP_ROUNDS == round % SWEEP_ROUNDS;
                    if polling != Polling::Off || is_due {
                        self.enforce(replica);
                        self.inventory.sample(replica.key(), replica.database());
                        self.wake_missing_peers(replica, &nodes);
                    }
                    if polling == Polling::Full || is_due || replica.has_guards() {
                        group.follow_addresses(&members);
                        self.record_health(replica);
                    }
                }
                tokio::task::yield_now().await;
            }
            self.spread_leaders(&open, &nodes);
            statistics.maintain(&self.catalog).await;
        }
    }

    /// How closely a replica must be watched. This is all that an idle one costs in most rounds.
    fn polling_of(&self, replica: &OpenReplica, has_disk_problem: bool) -> Polling {
        let group = replica.database().group();
        let Some(log) = self.table.log(replica.key()) else {
            return Polling::Off;
        };
        let now = Instant::now().into();
        let is_active = log.inactive_for(now) < ACTIVE_FOR || group.has_waiting_work();
        if log.open_for(now) < HEALTH_CHECK_WAIT
            || replica.key().uuid == DatabaseId::CATALOG
            || self.inventory.has_problem(replica.key())
            || (is_active && has_disk_problem)
        {
            Polling::Full
        } else if is_active || has_disk_problem || !log.usage().has_leader {
            Polling::Slow
        } else {
            Polling::Off
        }
    }

    fn enforce_catalog(&self) {
        self.table
            .all()
            .iter()
            .for_each(|replica| self.enforce(replica));
    }

    /// Applies the catalog to an open replica, and closes the replica if it must not keep serving.
    fn enforce(&self, replica: &OpenReplica) {
        self.opener.configure(replica);
        let key = replica.key();
        let database = replica.database();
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
        } else if let Some(problem) = database.monitor().pending_rescue() {
            self.inventory.record_failure(key, problem);
        }
        if is_withdrawn {
            replica.set_used_at(None);
        }
        if failure.is_some() {
            self.table.report(replica, Event::Failed);
        } else if is_withdrawn && has_clients {
            self.table.report(replica, Event::Withdrawn);
        }
    }

    /// Wakes the silent followers, which may have restarted, or closed during a slow election.
    fn wake_missing_peers(&self, replica: &OpenReplica, nodes: &NodeList) {
        if !replica.database().group().is_elected() {
            return;
        }
        let mut names = replica.silent_members();
        names.retain(|name| nodes.can_vote(name, replica.key().id));
        if !names.is_empty() {
            let (nodes, request) = (
                Arc::clone(&self.nodes),
                Wake(replica.key(), replica.purpose()),
            );
            self.tasks.spawn(
                "wake peers",
                async move { nodes.tell(&names, &request).await },
            );
        }
    }

    fn record_health(&self, replica: &OpenReplica) {
        let key = replica.key();
        let database = replica.database();
        let is_member = || {
            let members = database.group().members();
            members
                .iter()
                .any(|member| member.raft_id == database.group().raft_id())
        };
        // A replica that is joining, electing or closing must not erase what was found before.
        let is_serving = || !replica.is_closing() && is_member() && database.group().has_route();
        if !self.catalog.is_published(key) || !is_serving() {
            return;
        }
        let mut health = database.monitor().health();
        // The leader also needs the problems of its followers, to keep the group dirty.
        if !database.is_leader() {
            health
                .findings
                .retain(|finding| finding.node == *self.nodes.own());
        }
        if is_serving() {
            self.inventory.record_checks(key, health);
        }
    }

    /// Transfers the leadership of one database to a node that leads clearly fewer databases, as a
    /// node does after its restart.
    fn spread_leaders(&self, open: &[Arc<OpenReplica>], nodes: &NodeList) {
        let leads = |key| self.table.log(key).is_some_and(|log| log.usage().is_leader);
        let led = open
            .iter()
            .filter(|replica| replica.key().uuid != DatabaseId::CATALOG && leads(replica.key()));
        // While databases take turns, each wake elects a leader anyway.
        if self.table.demand().excess(self.table.policy()) > 0 {
            return;
        }
        let priority = nodes.leader_priority(self.nodes.own());
        let leaders = led.clone().count();
        let Some(successors) = self.nodes.successors(Reason::Spread { priority, leaders }) else {
            return;
        };
        for replica in
            led.filter(|replica| !replica.is_moving() && self.catalog.is_published(replica.key()))
        {
            let database = replica.database().clone();
            let is_busy = database.group().has_transactions() || database.group().is_loading();
            if let Some(successor) = successors.choose_for(&database).filter(|_| !is_busy) {
                let transfer = async move {
                    database.group().transfer_leadership(Some(successor)).await;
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

const INSPECTION_INTERVAL: Duration = Duration::from_secs(1);
/// For how long the timers of a replica run after its last use.
const ACTIVE_FOR: Duration = Duration::from_secs(6);
/// Every replica's health is recorded once in this many rounds, well within the 10 s of the status.
const SWEEP_ROUNDS: u128 = 4;
/// Writes wait for no more inspections than these.
const INSPECTIONS_PER_YIELD: usize = 128;

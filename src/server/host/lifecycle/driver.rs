//! The task that carries out the actions of the machine, and reports their outcomes to it.
//!
//! Only the request `Wake` opens a peer's replica. Raft's messages to a closed one are rejected, or
//! a replica that was left open would wake its group again and again.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::sleep;

use super::inventory::{HEALTH_CHECK_WAIT, Inventory};
use super::machine::{Action, Condition, Event, IfBroken, Need};
use super::open_replica::{DatabaseGuard, OpenReplica};
use super::opener::Opener;
use super::sleep::Sleep;
use super::table::{Job, ReplicaTable};
use crate::catalog::store::CatalogStore;
use crate::error::{DatabaseError, Result};
use crate::peers::messages::{Await, Purpose, Wake};
use crate::peers::nodes::Nodes;
use crate::record::{DatabaseId, GroupKey};
use wallaby_runtime::tasks::Tasks;

/// What the actions need. The driver has no state of its own.
pub(crate) struct Driver {
    pub(crate) catalog: Arc<CatalogStore>,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) table: Arc<ReplicaTable>,
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) opener: Arc<Opener>,
    pub(crate) sleep: Arc<Sleep>,
    pub(crate) tasks: Tasks,
    /// The same set on the bulk runtime. A replica stays on the runtime that opens it.
    pub(crate) bulk_tasks: Tasks,
}

impl Driver {
    /// Runs until the host closes.
    pub(crate) async fn run(self: Arc<Self>, mut jobs: mpsc::UnboundedReceiver<Job>) {
        let performing = async {
            while let Some(job @ (key, action, _)) = jobs.recv().await {
                if action == Action::Rewake {
                    self.rewake(key);
                    continue;
                }
                let is_bulk = matches!(action, Action::Open(_))
                    && key.uuid != DatabaseId::CATALOG
                    && self.table.demand().open > BESIDE_ENDPOINT_MAX;
                let tasks = if is_bulk {
                    &self.bulk_tasks
                } else {
                    &self.tasks
                };
                tasks.spawn("drive a replica", Arc::clone(&self).perform(job));
            }
        };
        tokio::join!(performing, self.table.keep_time());
    }

    async fn perform(self: Arc<Self>, (key, action, replica): Job) {
        let table = &self.table;
        // The inner tasks turn a panic into an outcome, so that the machine does not wait for ever.
        match (action, replica) {
            (Action::Open(if_broken), None) => {
                let opening = Box::pin(self.opener.open(key, if_broken));
                let opened = self.tasks.adopt("open a replica", opening).await;
                match opened.unwrap_or(Err(Condition::Suspect)) {
                    Ok(replica) => table.insert(&replica),
                    Err(found) => table.handle(key, Event::OpenFailed(found)),
                }
            }
            (Action::Close { is_alone }, Some(replica)) => {
                let closing = Box::pin(self.opener.close(&replica, is_alone));
                let found = self.tasks.adopt("close a replica", closing).await;
                table.report(&replica, Event::Closed(found.unwrap_or(Condition::Suspect)));
                replica.mark_closed();
            }
            (Action::MarkClean, None) => {
                self.opener.mark_clean(key).await;
                table.handle(key, Event::Unlocked);
            }
            (Action::ProposeSleep(reason), Some(replica)) => {
                if let Err(objection) = Box::pin(self.sleep.propose(&replica, reason)).await {
                    table.report(&replica, Event::Declined(objection));
                }
            }
            (Action::WakePeers(purpose), None) => {
                self.nodes
                    .tell(&self.holders(key), &Wake(key, purpose))
                    .await;
            }
            (Action::AwaitPeers, Some(replica)) => self.await_peers(&replica).await,
            _ => unreachable!("{action:?} does not fit the state of the replica"),
        }
    }

    fn holders(&self, key: GroupKey) -> Vec<String> {
        let record = self.catalog.by_uuid(key.uuid);
        record
            .iter()
            .flat_map(|record| record.holders())
            .cloned()
            .collect()
    }

    async fn await_peers(&self, replica: &OpenReplica) {
        let key = replica.key();
        let nodes = self.nodes.list();
        let mut names = [self.holders(key), replica.silent_members()].concat();
        names.sort_unstable();
        names.dedup();
        names.retain(|name| nodes.can_vote(name, key.id));
        let requests = (Await(key), Wake(key, replica.purpose()));
        tokio::join!(
            self.nodes.tell(&names, &requests.0),
            self.nodes.tell(&names, &requests.1)
        );
    }

    /// Wakes a group that has work left, if that can be done now. While a node is down, most
    /// cannot.
    fn rewake(self: &Arc<Self>, key: GroupKey) {
        let nodes = self.nodes.list();
        let is_urgent =
            self.table.condition(key) == Condition::Suspect || self.inventory.needs_leader(key);
        let record = self
            .catalog
            .held_by(key, self.nodes.own())
            .filter(|record| {
                let is_up = |name: &String| nodes.is_healthy(name) && !nodes.has_lost(name, key.id);
                record.nodes.iter().all(is_up)
                    || (is_urgent && nodes.has_quorum(&record.nodes, key.id))
            });
        let Some(record) = record else {
            return self.table.handle(key, Event::Deferred);
        };
        let this = Arc::clone(self);
        self.tasks.spawn("wake a dirty replica", async move {
            if let Ok(guard) = this.table.wake(&record, Purpose::Maintenance).await {
                this.await_health_check(guard);
            }
        });
    }

    /// Opens this node's replica because another node is waking the group. Serves [`Wake`].
    pub(crate) async fn wake_for_peer(&self, key: GroupKey, purpose: Purpose) -> Result<()> {
        let is_withdrawn = || {
            let record = self.catalog.by_uuid(key.uuid);
            purpose == Purpose::Client && record.is_none_or(|record| !record.is_served_by(key))
        };
        // If only the peer lists the database as served, this node's copy may be the stale one.
        if is_withdrawn() && self.catalog.refresh().await.map(|()| is_withdrawn())? {
            return Err(DatabaseError::NotFound(self.catalog.describe(key.uuid)));
        }
        let guard = self
            .table
            .guard(key, Need::Replica(purpose, IfBroken::Fail))
            .await?;
        if purpose == Purpose::Maintenance {
            self.await_health_check(guard);
        }
        Ok(())
    }

    /// Only a health check of the open replica clears a problem. The group would close before that
    /// check, so the problem could stay for ever.
    fn await_health_check(&self, guard: DatabaseGuard) {
        // No check clears a divergence. The leader wakes such a replica again and again, so these
        // guards would keep it open, and leave no capacity for the recovery.
        let has_diverged = guard.group().divergence().is_some();
        if !has_diverged && self.inventory.has_problem(guard.replica().key()) {
            self.tasks.spawn("await a health check", async move {
                sleep(HEALTH_CHECK_WAIT).await;
                drop(guard);
            });
        }
    }
}

/// This many replicas share the endpoint's runtime, which saves each message a change of threads.
const BESIDE_ENDPOINT_MAX: usize = 4;

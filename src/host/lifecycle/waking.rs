//! Wakes a group: opens its replicas on all nodes at once, and elects a leader.
//!
//! Only the request `Wake` opens a peer's replica. Raft's messages to a closed one are rejected, or
//! a replica that was left open would wake its group again and again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};

use super::inventory::Inventory;
use super::open_replica::DatabaseGuard;
use super::opener::{GroupLock, IfBroken, Opener};
use crate::catalog::store::CatalogStore;
use crate::error::{DatabaseError, Result};
use crate::peers::messages::{Await, Call, Purpose, Wake};
use crate::peers::nodes::Nodes;
use crate::record::{DatabaseRecord, GroupKey};
use crate::registry::Registry;
use runtime::tasks::Tasks;

/// Wakes groups, and limits how many this node wakes at once.
pub(crate) struct Waker {
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    registry: Arc<Registry>,
    inventory: Arc<Inventory>,
    opener: Arc<Opener>,
    tasks: Tasks,
    /// One permit for each group that this node is waking. Such a group holds a place, and serves
    /// no client yet.
    wakes: Semaphore,
}

impl Waker {
    pub(crate) fn new(
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        registry: &Arc<Registry>,
        inventory: &Arc<Inventory>,
        opener: &Arc<Opener>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            registry: Arc::clone(registry),
            inventory: Arc::clone(inventory),
            opener: Arc::clone(opener),
            tasks: tasks.clone(),
            wakes: Semaphore::new((opener.places().total() / 4).clamp(1, WAKES_MAX)),
        })
    }

    /// Wakes the group if it sleeps, and returns a guard for this node's replica. Waits for a
    /// leader, unless the group has no quorum or has had no leader for [`LEADER_TIMEOUT`].
    pub(crate) async fn wake(
        &self,
        record: &DatabaseRecord,
        purpose: Purpose,
    ) -> Result<DatabaseGuard> {
        let unavailable =
            |why| DatabaseError::Unavailable(format!("database \"{}\" {why}", record.name));
        let key = record
            .key()
            .ok_or_else(|| unavailable("has no replicas yet"))?;
        let opening = async {
            let (lock, permit) = self.take_turn(key).await;
            let holders = || record.holders().cloned().collect();
            // While this node's replica stands in a queue, the peers would hold places in vain.
            let is_queued = self.opener.places().waiting() > 0;
            if permit.is_some() && !is_queued {
                self.wake_peers(key, holders(), purpose);
            }
            let guard = self.opener.open(lock, purpose, IfBroken::Fail).await?;
            if permit.is_some() && is_queued {
                self.wake_peers(key, holders(), purpose);
            }
            Result::<_>::Ok((guard, permit))
        };
        let opened = timeout(OPEN_TIMEOUT, opening).await;
        let (guard, _permit) =
            opened.map_err(|_| unavailable("did not wake in time; retry later"))??;
        let group = guard.group();
        let mut waited = Duration::ZERO;
        while !(group.has_route() && group.applied_index() >= record.seed_index) {
            let is_closed = guard.replica().is_closed();
            let is_late = guard.replica().leaderless_for().max(waited) > LEADER_TIMEOUT;
            if is_late || is_closed || !self.nodes.list().has_quorum(&record.nodes, key.id) {
                break;
            }
            group.hurry_election();
            let pause = (waited / 16).clamp(PAUSE_MIN, PAUSE_MIN * 50);
            sleep(pause).await;
            waited += pause;
            // The wait for a leader is no part of the database's turn.
            guard.replica().mark_evictable();
        }
        Ok(guard)
    }

    /// Locks a group, and takes a permit to wake it if the group sleeps. Neither is held while
    /// waiting for the other: peers need the lock, and the clients of one slow database must not
    /// take all permits.
    async fn take_turn(&self, key: GroupKey) -> (GroupLock, Option<SemaphorePermit<'_>>) {
        let mut permit = None;
        loop {
            let lock = match self.opener.lock(key).now_or_never() {
                Some(lock) => lock,
                None => {
                    permit = None;
                    self.opener.lock(key).await
                }
            };
            if self.registry.get(key).is_some() {
                return (lock, None);
            }
            if let Some(permit) = permit.or_else(|| self.wakes.try_acquire().ok()) {
                return (lock, Some(permit));
            }
            drop(lock);
            permit = self.wakes.acquire().await.ok();
        }
    }

    /// Opens this node's replica because another node is waking the group. Serves `Wake`.
    pub(crate) async fn wake_for_peer(&self, key: GroupKey, purpose: Purpose) -> Result<()> {
        let is_withdrawn = || {
            let record = self.catalog.by_uuid(key.uuid);
            purpose == Purpose::Client && record.is_none_or(|record| !record.is_served_by(key))
        };
        // If only the peer lists the database as served, this node's copy may be the stale one.
        if is_withdrawn() && self.catalog.refresh().await.map(|()| is_withdrawn())? {
            return Err(DatabaseError::NotFound(self.catalog.describe(key.uuid)));
        }
        let lock = self.opener.lock(key).await;
        let guard = self.opener.open(lock, purpose, IfBroken::Fail).await?;
        // Only a health check of the open replica clears its problem. The peer does not know of the
        // problem, and would let the group close before that check. Each close postpones this
        // node's own wake, so the problem could stay for ever.
        if purpose == Purpose::Maintenance && self.inventory.has_problem(key) {
            self.tasks.spawn("await a health check", async move {
                sleep(HEALTH_CHECK_WAIT).await;
                drop(guard);
            });
        }
        Ok(())
    }

    /// Asks other nodes to open their replicas, without waiting for them.
    pub(crate) fn wake_peers(&self, key: GroupKey, names: Vec<String>, purpose: Purpose) {
        self.tell(names, Wake(key, purpose));
    }

    /// Tells other nodes that this node's replica holds its place in vain until theirs open.
    pub(crate) fn await_peers(&self, key: GroupKey, names: Vec<String>) {
        self.tell(names, Await(key));
    }

    fn tell(
        &self,
        mut names: Vec<String>,
        request: impl Call<Response = ()> + Send + Sync + 'static,
    ) {
        names.retain(|name| name != self.nodes.own());
        if names.is_empty() {
            return;
        }
        let nodes = Arc::clone(&self.nodes);
        self.tasks.spawn("wake peers", async move {
            join_all(
                names
                    .iter()
                    .map(|name| nodes.call(name, &request, PEER_TIMEOUT)),
            )
            .await;
        });
    }
}

const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// A replica that has had no leader for this long serves what it can without one.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a replica must stay open for a health check to confirm or clear its problem.
pub(crate) const HEALTH_CHECK_WAIT: Duration = Duration::from_secs(3);
const PAUSE_MIN: Duration = Duration::from_millis(1);
const WAKES_MAX: usize = 16;

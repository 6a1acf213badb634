//! Changes the members of a group, on its leader.
//!
//! The leader reads the target from the catalog itself, and records the result there. A delayed
//! request of an earlier reconciler therefore cannot bring back a replica that has a tombstone.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};

use crate::catalog::store::CatalogStore;
use crate::error::{DatabaseError, Result};
use crate::lifecycle::eviction::Policy;
use crate::lifecycle::machine::IfBroken;
use crate::lifecycle::table::ReplicaTable;
use crate::peers::messages::{Flush, Prepare, Purpose};
use crate::peers::nodes::Nodes;
use crate::record::{DatabaseId, DatabaseRecord, GroupKey};
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::status::MemberStatus;

/// Creates the replicas of a group's new members, and changes the membership.
pub(crate) struct Mover {
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
}

impl Mover {
    pub(crate) fn new(
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        table: &Arc<ReplicaTable>,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            table: Arc::clone(table),
        })
    }

    /// Opens or creates this node's replica, and returns its Raft ID. Serves [`Prepare`].
    pub(crate) async fn prepare(&self, key: GroupKey) -> Result<u64> {
        let is_planned = || self.catalog.plans_replica(key, self.nodes.own());
        if !is_planned() && !self.catalog.refresh().await.map(|()| is_planned())? {
            return Err(DatabaseError::unavailable(
                "the replica is no longer wanted",
            ));
        }
        let guard = self.table.open(key, IfBroken::Replace).await?;
        Ok(guard.group().raft_id())
    }

    /// Has each node open or create its replica, and returns them as voters. An unreachable node
    /// keeps its replica among the `current` members.
    pub(crate) async fn prepare_all(
        &self,
        key: GroupKey,
        names: &[String],
        current: &[MemberStatus],
    ) -> Result<Vec<MemberStatus>> {
        let nodes = &self.nodes.update();
        let request = &Prepare(key);
        let members = names.iter().map(|name| async move {
            let unknown = || DatabaseError::Unavailable(format!("node {name} is not a member"));
            let node = nodes.0.get(name).ok_or_else(unknown)?;
            let known = current
                .iter()
                .filter(|member| member.name == *name)
                .max_by_key(|member| member.voter);
            let raft_id = match known.filter(|member| member.reachable || !nodes.is_healthy(name)) {
                Some(known) => known.raft_id,
                None => {
                    let local = Box::pin(self.prepare(key));
                    self.nodes
                        .call_or(
                            name,
                            request,
                            self.nodes.list().allow_for_syncs(PREPARE_TIMEOUT),
                            local,
                        )
                        .await?
                }
            };
            Ok(MemberStatus {
                raft_id,
                voter: true,
                ..node.member.clone()
            })
        });
        try_join_all(members).await
    }

    /// Waits until this node has sent its queued writes. The refreshed record makes the node reject
    /// new ones. Serves [`Flush`].
    pub(crate) async fn flush(&self, key: GroupKey) -> Result<()> {
        let refreshed = self.catalog.refresh().await;
        if let Some(replica) = self.table.get(key) {
            replica.wait_queued_writes().await;
        }
        refreshed
    }

    /// Waits for the queued writes of the followers that leave. A leader that leaves hands over
    /// first, so its successor asks it. Failures are ignored, because a tenant must not prevent a
    /// move.
    async fn flush_leaving(&self, key: GroupKey, record: &DatabaseRecord) {
        let nodes = self.nodes.list();
        let request = Flush(key);
        let leaving = record
            .holders()
            .filter(|holder| !record.target.contains(holder));
        let asked =
            leaving.filter(|holder| *holder != self.nodes.own() && nodes.is_healthy(holder));
        join_all(asked.map(|holder| self.nodes.call(holder, &request, FLUSH_TIMEOUT))).await;
    }

    /// Gives the group the members that its record names as the target. Returns the name of the
    /// leader if the request must be repeated there. Serves `Move`.
    pub(crate) async fn complete(&self, uuid: DatabaseId) -> Result<Option<String>> {
        let current = || async {
            self.catalog.refresh().await?;
            self.catalog
                .by_uuid(uuid)
                .ok_or(DatabaseError::NotFound(uuid.to_string()))
        };
        let guard = self
            .table
            .wake(&*current().await?, Purpose::Maintenance)
            .await?;
        let key = guard.replica().key();
        let group = guard.group();
        let leader = || {
            Ok(Some(
                guard
                    .monitor()
                    .leader()
                    .ok_or(RequestError::LeaderNotFound)?
                    .name,
            ))
        };
        let _moving = guard.replica().lock_for_move().await;
        // No other leader can have acted on a newer record while this term lasts.
        let Some(term) = group.leading_term() else {
            return leader();
        };
        let mut record = DatabaseRecord::clone(&*current().await?);
        if record.target.is_empty() || record.key() != Some(key) {
            return Ok(None);
        }
        self.flush_leaving(key, &record).await;
        let members = self
            .prepare_all(key, &record.target, &group.members())
            .await?;
        // Without a quorum, Raft would wait for ever.
        let lost_quorum = async {
            while !self.table.has_lost_leader(guard.replica()) {
                tokio::time::sleep(Policy::LEADER_TIMEOUT / 10).await;
            }
        };
        let changed = tokio::select! {
            changed = group.set_members(term, &members) => changed,
            () = lost_quorum => return Err(RequestError::LeaderNotFound.into()),
        };
        match changed {
            Err(RequestError::LeaderNotFound) => {
                // The successor will remove this replica, through which requests are still running.
                if guard.replica().has_clients() {
                    tokio::time::sleep(REQUEST_GRACE_PERIOD).await;
                }
                return leader();
            }
            changed => changed.map_err(DatabaseError::unavailable)?,
        }
        let has_moved = !record.is_repair();
        record.retain_only(record.target.clone());
        // An earlier attempt may have replaced the replica of a silent member, whose node then no
        // longer reports it as broken. The move is therefore repeated when that node returns.
        if let Some(silent) = group.members().iter().find(|member| !member.reachable) {
            if !has_moved {
                let cause = format!("the replica on node {} does not respond", silent.name);
                return Err(DatabaseError::Unavailable(cause));
            }
            record.target.clone_from(&record.nodes);
        }
        record.failure = None;
        if self.catalog.put(&record).await? {
            Ok(None)
        } else {
            leader()
        }
    }
}

const REQUEST_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// How long a move waits for queued writes. By default, no transaction can delay them that long.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
const PREPARE_TIMEOUT: Duration = Duration::from_secs(20);

//! Reports the status of this node and of the other cluster members.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use prometheus_client::metrics::histogram::Histogram;

use super::node::Node;
use crate::api::{MemberRole, MemberStatus, NodeStatus, RequestError};
use crate::parts::reads::ReadIndexKey;
use crate::peers::forward::ReadPurpose;
use crate::store::snapshot::SnapshotReader;
use crate::store::traced::TracedStage;
use pages::StartLock;
use transport::BoxFuture;

/// Why the leader could not be confirmed as reachable.
#[derive(Debug, thiserror::Error)]
pub enum LeaderProbeError {
    /// This node is not serving.
    #[error(transparent)]
    Unavailable(#[from] RequestError),
    /// This node knows no leader.
    #[error("there is no leader")]
    NoLeader,
    /// The leader did not reply. Contains [`MemberStatus::error`].
    #[error("{0}")]
    Unreachable(String),
    /// The leader replied, but did not confirm its leadership.
    #[error("the leader cannot reach a majority of the voters")]
    NoQuorum,
}

impl Node {
    /// Updates the parts of [`Self::status`] that are read from the disk, unless they are recent.
    /// Returns promptly even if the disk hangs.
    pub async fn measure_disk(&self) {
        if let Some(replica) = self.host.slot.get() {
            replica.maintenance.sample_disk().await;
        }
    }

    /// Returns the status of this node. Reads memory only.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        let host = &self.host;
        let member = &host.membership.member;
        let mut status = NodeStatus {
            raft_id: host.membership.raft_id(),
            name: member.name.clone(),
            state: "Follower".to_owned(),
            data_dir: host.options.data_dir.display().to_string(),
            raft_addr: member.raft_addr.clone(),
            http_addr: member.http_addr.clone(),
            out_of_service: (host.health.failure()).or_else(|| host.slot.state().failure()),
            removed: host.health.removal_reason(),
            low_disk_space: host.disk_space.low_space_warning(),
            disk_hung: host.health.disk.describe(),
            start_blocked: host.disk_space.start_blocked(),
            database_path: database_path(&host.options.data_dir),
            ..NodeStatus::default()
        };
        if let Some(replica) = host.slot.get() {
            replica.fill(&mut status);
        }
        // A node that hears from a leader is a member, so earlier join rejections are obsolete.
        if status.leader.is_none() && status.start_blocked.is_none() {
            status.start_blocked = host.membership.join_rejection();
        }
        status
    }

    /// Whether this node has never been a member, and no leader has contacted it in the time
    /// allowed for joining. Such a node keeps waiting if the cluster has no leader or discovery is
    /// unavailable.
    #[must_use]
    pub fn is_join_overdue(&self) -> bool {
        let (host, search) = (&self.host, &self.host.membership.search);
        let is_outside = match host.slot.get() {
            None => host.membership.cluster().is_none(),
            Some(replica) => {
                let config = crate::store::members::membership(&replica.cluster.raft);
                config.nodes().next().is_none() && replica.cluster.contact.since_contact().is_none()
            }
        };
        is_outside && search.started.elapsed() > search.timeout
    }

    /// Returns the latency and batch size histograms as (metric name, help text, histogram).
    #[must_use]
    pub fn histograms(&self) -> Vec<(&'static str, &'static str, Histogram)> {
        let Some(replica) = self.host.slot.get() else {
            return Vec::new();
        };
        let stages = &replica.stages;
        vec![
            (
                "log_sync_duration_seconds",
                "Time to write and sync a batch of Raft log entries, in seconds",
                replica.cluster.log.sync_seconds().clone(),
            ),
            (
                "commit_duration_seconds",
                "Time that a transaction waited for the quorum, in seconds",
                stages.commit_seconds.clone(),
            ),
            (
                "group_duration_seconds",
                "Time from the start of a write batch to its responses, in seconds",
                stages.batch_seconds.clone(),
            ),
            (
                "group_requests",
                "Number of requests per write batch (one transaction and one log entry)",
                stages.batch_requests.clone(),
            ),
        ]
    }

    /// Takes the stage events of traced batches recorded since the last call, and the number of
    /// events dropped in that time. Empty unless the `traces` option is set.
    #[must_use]
    pub fn traced(&self) -> (VecDeque<TracedStage>, u64) {
        let replica = self.host.slot.get();
        let traced = replica
            .as_ref()
            .and_then(|replica| replica.stages.traced.as_ref());
        traced.map(|traced| traced.0.take()).unwrap_or_default()
    }

    /// Probes all members concurrently, waiting up to `timeout` for each.
    pub async fn members(&self, timeout: Duration) -> Vec<MemberStatus> {
        if self.host.health.removal_reason().is_some() {
            return vec![self.removed()];
        }
        let Ok(replica) = self.replica() else {
            return Vec::new();
        };
        let members = replica.cluster.known_members().into_iter();
        futures_util::future::join_all(members.map(|it| replica.cluster.probe(it, timeout))).await
    }

    /// The status of this node after its removal, when it no longer knows the other members.
    fn removed(&self) -> MemberStatus {
        let member = &self.host.membership.member;
        MemberStatus {
            raft_id: self.host.membership.raft_id(),
            name: member.name.clone(),
            raft_addr: member.raft_addr.clone(),
            http_addr: member.http_addr.clone(),
            role: MemberRole::Removed,
            reachable: true,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..MemberStatus::default()
        }
    }

    /// The leader, if this node has heard from one recently. Uses local state only.
    #[must_use]
    pub fn leader(&self) -> Option<MemberStatus> {
        self.replica().ok()?.cluster.leader()
    }

    /// The leader, if it is another node; `None` if it is this one.
    ///
    /// # Errors
    ///
    /// [`RequestError::LeaderNotFound`], or `NotReady` or `OutOfService` if the node is not
    /// serving.
    pub fn leader_elsewhere(&self) -> Result<Option<MemberStatus>, RequestError> {
        let leader = self
            .replica()?
            .cluster
            .leader()
            .ok_or(RequestError::LeaderNotFound)?;
        let me = self.host.membership.raft_id();
        Ok(Some(leader).filter(|leader| leader.raft_id != me))
    }

    /// Probes the leader, waiting up to `timeout`. Returns `None` if no leader is known.
    pub async fn probe_leader(&self, timeout: Duration) -> Option<MemberStatus> {
        let replica = self.replica().ok()?;
        Some(
            replica
                .cluster
                .probe(replica.cluster.leader()?, timeout)
                .await,
        )
    }

    /// Whether this node is a read replica: a non-voter that serves reads from its own database
    /// when the client leaves the consistency level open.
    #[must_use]
    pub fn is_replica(&self) -> bool {
        let host = &self.host;
        host.slot.get().map_or(host.options.replica, |replica| {
            let role = replica.cluster.role_of(host.membership.raft_id());
            role == Some(MemberRole::Replica)
        })
    }

    /// Checks that the leader is reachable, over the network unless this node is the leader, and
    /// that it has a quorum.
    ///
    /// # Errors
    ///
    /// See [`LeaderProbeError`].
    pub async fn check_leader_reachable(&self, timeout: Duration) -> Result<(), LeaderProbeError> {
        let replica = self.replica()?;
        let leader = replica.cluster.leader().ok_or(LeaderProbeError::NoLeader)?;
        let leader = replica.cluster.probe(leader, timeout).await;
        if let Some(error) = leader.error {
            return Err(LeaderProbeError::Unreachable(error));
        }
        if replica.monitor.reaches_majority() {
            return Ok(());
        }
        // A leader in a minority keeps sending heartbeats, so its followers never lose contact.
        // This node's polls prove nothing either way, because the leader may reach other voters.
        let deadline = Instant::now() + timeout.min(replica.cluster.contact_timeout());
        let confirmed = self.read_index(&READINESS, deadline).await;
        confirmed.map(drop).map_err(|_| LeaderProbeError::NoQuorum)
    }

    /// Waits until this node has applied everything that was committed before the call. The commit
    /// index comes from the leader, because the local one may be stale.
    ///
    /// # Errors
    ///
    /// `LeaderNotFound` if no leader confirms an index in time, and `TimedOut` if the index is not
    /// applied in time.
    pub async fn catch_up(&self, timeout: Duration) -> Result<(), RequestError> {
        let deadline = Instant::now() + timeout;
        self.catch_up_with_leader(&READINESS, timeout, deadline)
            .await
    }

    /// Returns a reader over the pages of a consistent snapshot of the database.
    ///
    /// # Errors
    ///
    /// `NotReady` if the database does not exist yet, and `OutOfService` if the node has stopped.
    pub fn snapshot_reader(&self) -> BoxFuture<'_, Result<SnapshotReader, RequestError>> {
        Box::pin(async move {
            let missing = || RequestError::NotReady("the database does not exist yet".to_owned());
            let replica = self.replica()?;
            if replica.cluster.applied_state.positions().data.is_none() {
                return Err(missing());
            }
            let pinned = replica
                .writer_thread
                .pin_snapshot()
                .await
                .ok_or_else(missing)?;
            SnapshotReader::new(pinned).ok_or_else(missing)
        })
    }
}

fn database_path(dir: &std::path::Path) -> String {
    dir.join(StartLock::FILE_NAME).display().to_string()
}

const READINESS: ReadIndexKey = ReadIndexKey {
    purpose: ReadPurpose::Readiness,
    caller: None,
};

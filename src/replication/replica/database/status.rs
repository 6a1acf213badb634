//! Reports the status of this node and of the other cluster members.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use prometheus_client::metrics::histogram::Histogram;

use super::read_index::{READINESS, read_index};
use crate::feed::retention::RetainedLog;
use crate::instance::Replica;
use crate::slot::Slot;
use wallaby_pages::StartLock;
use wallaby_runtime::requests::changes::ChangeStatus;
use wallaby_runtime::requests::session::TransactionStats;
use wallaby_runtime::requests::{Freshness, RequestError};
use wallaby_runtime::start::Reason;
use wallaby_runtime::status::{MemberRole, MemberStatus, NodeStatus};
use wallaby_store::commit::traced::TracedStage;

/// A leader dials a missing member several times per second.
const LEADER_WAIT: Duration = Duration::from_secs(2);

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

/// The status and the health of a database, as this node sees them.
#[derive(Clone, Copy)]
pub struct Monitor<'a> {
    pub(super) slot: &'a Slot,
}

impl Monitor<'_> {
    /// Updates the parts of [`Self::status`] that are read from the disk, unless they are recent.
    /// Returns promptly even if the disk hangs.
    pub async fn measure_disk(self) {
        if let Some(replica) = self.slot.cell.get() {
            replica.maintenance.sample_disk().await;
        }
    }

    /// Returns the status of this node. Reads memory only.
    #[must_use]
    pub fn status(self) -> NodeStatus {
        let slot = self.slot;
        let member = &slot.membership.member;
        let mut status = NodeStatus {
            raft_id: slot.membership.raft_id(),
            name: member.name.clone(),
            state: "Follower".to_owned(),
            data_dir: slot.options.data_dir.display().to_string(),
            raft_addr: member.raft_addr.clone(),
            http_addr: member.http_addr.clone(),
            out_of_service: (slot.health.failure()).or_else(|| slot.cell.state().failure()),
            removed: slot.health.removal_reason(),
            low_disk_space: slot.disk_space.low_space_warning(),
            disk_hung: slot.health.disk.describe(),
            start_blocked: (self.refusal().map(|reason| reason.to_string()))
                .or_else(|| slot.disk_space.start_blocked()),
            database_path: database_path(&slot.options.data_dir),
            ..NodeStatus::default()
        };
        if let Some(replica) = slot.cell.get() {
            replica.fill(&mut status);
            status.archive = slot.archive.as_ref().map(|archive| archive.lock().clone());
        }
        // A node that hears from a leader is a member, so earlier join rejections are obsolete.
        if status.leader.is_none() && status.start_blocked.is_none() {
            status.start_blocked = slot.membership.join_rejection();
        }
        status
    }

    /// Why this node serves no database, if a recovery has replaced its cluster.
    #[must_use]
    pub fn refusal(self) -> Option<Reason> {
        let start = &self.slot.health.host.start;
        start
            .is_refused()
            .then(|| start.decision().reason().cloned())?
    }

    /// Whether this node has started or found a cluster. Until then it has no data.
    #[must_use]
    pub fn has_cluster(self) -> bool {
        self.slot.membership.cluster().is_some()
    }

    /// Whether this node has never been a member, and no leader has contacted it in the time
    /// allowed for joining. Such a node keeps waiting if the cluster has no leader or discovery is
    /// unavailable.
    #[must_use]
    pub fn is_join_overdue(self) -> bool {
        let slot = self.slot;
        let search = &self.slot.membership.search;
        let is_outside = match slot.cell.get() {
            None => slot.membership.cluster().is_none(),
            Some(replica) => {
                let config = wallaby_consensus::raft::membership(replica.group.consensus.raft());
                config.nodes().next().is_none()
                    && replica.group.consensus.contact().since_contact().is_none()
            }
        };
        let has_limit = slot.membership.obstacle().is_none() && !search.awaits_init;
        is_outside && has_limit && search.started.elapsed() > search.timeout
    }

    /// Whether to warn that this node would start an empty cluster if it lost its data.
    #[must_use]
    pub fn may_start_empty(self) -> bool {
        let (membership, options) = (&self.slot.membership, &self.slot.options);
        let is_protected = options.is_archived || options.replica;
        let member = &membership.member;
        // A node that only its own machine can reach is for development.
        let is_local = [&member.raft_addr, &member.http_addr]
            .iter()
            .all(|addr| addr.starts_with("localhost:") || addr.starts_with("127."));
        membership.search.bootstraps(&member.raft_addr) && !is_protected && !is_local
    }

    /// Returns the latency and batch size histograms as (metric name, help text, histogram).
    #[must_use]
    pub fn histograms(self) -> Vec<(&'static str, &'static str, Histogram)> {
        let Some(replica) = self.slot.cell.get() else {
            return Vec::new();
        };
        let stages = &replica.store.stages;
        vec![
            (
                "log_sync_duration_seconds",
                "Time to write and sync a batch of Raft log entries, in seconds",
                replica.store.log.sync_seconds().clone(),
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

    /// Takes the spans that all databases of the host have recorded since the last call, and the
    /// number dropped in that time. Empty unless the `traces` option is set.
    #[must_use]
    pub fn traced(self) -> (VecDeque<TracedStage>, u64) {
        self.slot.resources.traced.0.take()
    }

    /// The Raft group, as [`TracedStage`] names it.
    #[must_use]
    pub fn database_id(self) -> wallaby_transport::GroupId {
        self.slot.id
    }

    /// Probes all members concurrently, waiting up to `timeout` for each.
    pub async fn members(self, timeout: Duration) -> Vec<MemberStatus> {
        if self.slot.health.removal_reason().is_some() {
            return vec![self.removed()];
        }
        let Ok(replica) = self.slot.replica() else {
            return Vec::new();
        };
        let members = replica.group.consensus.known_members().into_iter();
        futures_util::future::join_all(
            members.map(|member| replica.group.progress.probe(member, timeout)),
        )
        .await
    }

    /// The status of this node after its removal, when it no longer knows the other members.
    fn removed(self) -> MemberStatus {
        let member = &self.slot.membership.member;
        MemberStatus {
            raft_id: self.slot.membership.raft_id(),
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
    pub fn leader(self) -> Option<MemberStatus> {
        self.slot.replica().ok()?.group.consensus.leader()
    }

    /// Gives a member that has just restarted the time to hear from its leader. Until then it would
    /// reject requests although the cluster is available.
    pub async fn await_first_leader(self) {
        self.await_leader(|replica| replica.store.log.last().is_some())
            .await;
    }

    /// Whether there is a leader, after any leadership transfer or waking that is in progress.
    pub async fn has_leader_soon(self) -> bool {
        self.await_leader(|replica| {
            replica.env.options.leader_wait.is_some() || replica.router.expects_leader()
        })
        .await
    }

    async fn await_leader(self, is_expected: fn(&Replica) -> bool) -> bool {
        let started = Instant::now();
        while let Ok(replica) = self.slot.replica() {
            if replica.group.consensus.leader().is_some() {
                return true;
            }
            let left = LEADER_WAIT.saturating_sub(started.elapsed());
            if left.is_zero() || !is_expected(&replica) {
                break;
            }
            Box::pin(replica.router.wait_before_retry(left)).await;
        }
        false
    }

    /// The leader, if it is another node; `None` if it is this one.
    ///
    /// # Errors
    ///
    /// [`RequestError::LeaderNotFound`], or `NotReady` or `OutOfService` if the node is not
    /// serving.
    pub fn leader_elsewhere(self) -> Result<Option<MemberStatus>, RequestError> {
        let leader = self
            .slot
            .replica()?
            .group
            .consensus
            .leader()
            .ok_or(RequestError::LeaderNotFound)?;
        let me = self.slot.membership.raft_id();
        Ok(Some(leader).filter(|leader| leader.raft_id != me))
    }

    /// Probes the leader, waiting up to `timeout`. Returns `None` if no leader is known.
    pub async fn probe_leader(self, timeout: Duration) -> Option<MemberStatus> {
        let replica = self.slot.replica().ok()?;
        Some(
            replica
                .group
                .progress
                .probe(replica.group.consensus.leader()?, timeout)
                .await,
        )
    }

    /// Whether this node is a read replica: a non-voter that serves reads from its own database
    /// when the client leaves the consistency level open.
    #[must_use]
    pub fn is_non_voter(self) -> bool {
        let slot = self.slot;
        slot.cell.get().map_or(slot.options.replica, |replica| {
            let role = replica.group.consensus.role_of(slot.membership.raft_id());
            role == Some(MemberRole::Replica)
        })
    }

    /// Checks that the leader is reachable, over the network unless this node is the leader, and
    /// that it has a quorum.
    ///
    /// # Errors
    ///
    /// See [`LeaderProbeError`].
    pub async fn check_leader_reachable(self, timeout: Duration) -> Result<(), LeaderProbeError> {
        let replica = self.slot.replica()?;
        let leader = replica
            .group
            .consensus
            .leader()
            .ok_or(LeaderProbeError::NoLeader)?;
        let leader = replica.group.progress.probe(leader, timeout).await;
        if let Some(error) = leader.error {
            return Err(LeaderProbeError::Unreachable(error));
        }
        replica.group.progress.refresh().await;
        if replica.monitor.reaches_majority() {
            return Ok(());
        }
        // A leader in a minority keeps sending heartbeats, so its followers never lose contact.
        // This node's polls prove nothing either way, because the leader may reach other voters.
        let deadline = Instant::now() + timeout.min(replica.group.consensus.contact_timeout());
        let confirmed = read_index(self.slot, &READINESS, deadline).await;
        confirmed.map(drop).map_err(|_| LeaderProbeError::NoQuorum)
    }

    /// Whether a read at level `none` with this limit would be rejected as stale.
    #[must_use]
    pub fn is_stale(self, limit: Freshness) -> bool {
        let replica = self.slot.replica().ok();
        replica.is_none_or(|replica| replica.reads.is_stale(limit))
    }

    /// Counts the interactive transactions that this node holds.
    #[must_use]
    pub fn transaction_stats(self) -> TransactionStats {
        let Ok(replica) = self.slot.replica() else {
            return TransactionStats::default();
        };
        let transactions = &replica.store.transactions;
        let ages = transactions
            .all()
            .into_iter()
            .map(|transaction| transaction.since.elapsed());
        TransactionStats {
            writing: transactions.lock_holder().iter().count(),
            reading: transactions.readers().len(),
            waiting: replica.writes.waiting(),
            oldest: ages.max().unwrap_or_default(),
        }
    }

    /// The state of change data capture on this node.
    ///
    /// # Errors
    ///
    /// `NotReady` or `OutOfService` if the node is not serving.
    pub fn change_status(self) -> Result<ChangeStatus, RequestError> {
        self.slot
            .replica()
            .map(|replica| RetainedLog::of(&replica.changes).status())
    }
}

fn database_path(dir: &std::path::Path) -> String {
    dir.join(StartLock::FILE_NAME).display().to_string()
}

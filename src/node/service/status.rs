//! Reports the status of this node and of the other cluster members.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use prometheus_client::metrics::histogram::Histogram;

use super::disk_usage::DiskSample;
use super::node::{Inner, Node};
use super::read_index::ReadIndexKey;
use crate::api::{MemberRole, MemberStatus, NodeStatus, RequestError};
use crate::cluster::resignation::is_acting_leader;
use crate::peers::forward::ReadPurpose;
use crate::store::snapshot::SnapshotReader;
use crate::store::traced::TracedStage;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use pages::StartLock;
use sql::Readers;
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
        if let Some(inner) = self.shell.slot.get() {
            inner.sample_disk().await;
        }
    }

    /// Returns the status of this node. Reads memory only.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        let shell = &self.shell;
        let member = &shell.membership.member;
        let mut status = NodeStatus {
            raft_id: shell.membership.raft_id(),
            name: member.name.clone(),
            state: "Follower".to_owned(),
            data_dir: shell.options.data_dir.display().to_string(),
            raft_addr: member.raft_addr.clone(),
            http_addr: member.http_addr.clone(),
            out_of_service: (shell.health.failure()).or_else(|| shell.slot.state().failure()),
            removed: shell.health.removal_reason(),
            low_disk_space: shell.disk_space.low_space_warning(),
            disk_hung: shell.health.disk.describe(),
            start_blocked: shell.disk_space.start_blocked(),
            database_path: database_path(&shell.options.data_dir),
            ..NodeStatus::default()
        };
        if let Some(inner) = shell.slot.get() {
            inner.fill(&mut status);
        }
        // A node that hears from a leader is a member, so earlier join rejections are obsolete.
        if status.leader.is_none() && status.start_blocked.is_none() {
            status.start_blocked = shell.membership.join_rejection();
        }
        status
    }

    /// Whether this node has never been a member, and no leader has contacted it in the time
    /// allowed for joining. Such a node keeps waiting if the cluster has no leader or discovery is
    /// unavailable.
    #[must_use]
    pub fn is_join_overdue(&self) -> bool {
        let (shell, search) = (&self.shell, &self.shell.membership.search);
        let is_outside = match shell.slot.get() {
            None => shell.membership.cluster().is_none(),
            Some(inner) => {
                let config = crate::store::members::membership(&inner.cluster.raft);
                config.nodes().next().is_none() && inner.cluster.contact.since_contact().is_none()
            }
        };
        is_outside && search.started.elapsed() > search.timeout
    }

    /// Returns the latency and batch size histograms as (metric name, help text, histogram).
    #[must_use]
    pub fn histograms(&self) -> Vec<(&'static str, &'static str, Histogram)> {
        let Some(inner) = self.shell.slot.get() else {
            return Vec::new();
        };
        let stages = &inner.stages;
        vec![
            (
                "log_sync_duration_seconds",
                "Time to write and sync a batch of Raft log entries, in seconds",
                inner.cluster.log.sync_seconds().clone(),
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
        let inner = self.shell.slot.get();
        let traced = inner
            .as_ref()
            .and_then(|inner| inner.stages.traced.as_ref());
        traced.map(|traced| traced.0.take()).unwrap_or_default()
    }

    /// Probes all members concurrently, waiting up to `timeout` for each.
    pub async fn members(&self, timeout: Duration) -> Vec<MemberStatus> {
        if self.shell.health.removal_reason().is_some() {
            return vec![self.removed()];
        }
        let Ok(inner) = self.inner() else {
            return Vec::new();
        };
        let members = inner.cluster.known_members().into_iter();
        futures_util::future::join_all(members.map(|it| inner.cluster.probe(it, timeout))).await
    }

    /// The status of this node after its removal, when it no longer knows the other members.
    fn removed(&self) -> MemberStatus {
        let member = &self.shell.membership.member;
        MemberStatus {
            raft_id: self.shell.membership.raft_id(),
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
        self.inner().ok()?.cluster.leader()
    }

    /// The leader, if it is another node; `None` if it is this one.
    ///
    /// # Errors
    ///
    /// [`RequestError::LeaderNotFound`], or `NotReady` or `OutOfService` if the node is not
    /// serving.
    pub fn leader_elsewhere(&self) -> Result<Option<MemberStatus>, RequestError> {
        let leader = self
            .inner()?
            .cluster
            .leader()
            .ok_or(RequestError::LeaderNotFound)?;
        let me = self.shell.membership.raft_id();
        Ok(Some(leader).filter(|leader| leader.raft_id != me))
    }

    /// Probes the leader, waiting up to `timeout`. Returns `None` if no leader is known.
    pub async fn probe_leader(&self, timeout: Duration) -> Option<MemberStatus> {
        let inner = self.inner().ok()?;
        Some(inner.cluster.probe(inner.cluster.leader()?, timeout).await)
    }

    /// Whether this node is a read replica: a non-voter that serves reads from its own database
    /// when the client leaves the consistency level open.
    #[must_use]
    pub fn is_replica(&self) -> bool {
        let shell = &self.shell;
        shell.slot.get().map_or(shell.options.replica, |inner| {
            let role = inner.cluster.role_of(shell.membership.raft_id());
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
        let inner = self.inner()?;
        let leader = inner.cluster.leader().ok_or(LeaderProbeError::NoLeader)?;
        let leader = inner.cluster.probe(leader, timeout).await;
        if let Some(error) = leader.error {
            return Err(LeaderProbeError::Unreachable(error));
        }
        if inner.reaches_majority() {
            return Ok(());
        }
        // A leader in a minority keeps sending heartbeats, so its followers never lose contact.
        // This node's polls prove nothing either way, because the leader may reach other voters.
        let deadline = Instant::now() + timeout.min(inner.cluster.contact_timeout());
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
            let inner = self.inner()?;
            if inner.cluster.applied_state.positions().data.is_none() {
                return Err(missing());
            }
            let pinned = inner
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

impl Inner {
    fn fill(&self, status: &mut NodeStatus) {
        // Cloned, because holding the borrow blocks Raft.
        let metrics = self.cluster.raft.metrics().borrow_watched().clone();
        let (state, db_stats) = (
            self.cluster.applied_state.state(),
            *self.cluster.watches.db_stats.borrow(),
        );
        status.cluster_id = self
            .cluster
            .membership
            .cluster()
            .map_or_else(String::new, |id| id.to_string());
        status.state = match metrics.state {
            // In rqlite, the state does not depend on whether the node votes.
            ServerState::Learner => "Follower".to_owned(),
            ServerState::Leader if !is_acting_leader(&self.cluster) => "Follower".to_owned(),
            state => format!("{state:?}"),
        };
        status.term = metrics.current_term;
        status.last_log_index = metrics.last_log_index.unwrap_or(0);
        status.committed_index = metrics.local_committed.map_or(0, |id| id.index);
        status.applied_index = state.fence.last_applied.map_or(0, |at| at.index);
        status.applied_term = state.fence.last_applied.map_or(0, |at| at.term);
        status.applied_at = self.cluster.applied_state.advanced_at();
        status.data_index = state.fence.last_data.map_or(0, |at| at.index);
        status.purged_index = metrics.purged.map_or(0, |id| id.index);
        let recorded = self.cluster.watches.recorded.borrow().clone();
        let recorded = recorded.map(|recorded| recorded.applied);
        status.checkpoint_index = recorded.map_or(0, |applied| applied.index);
        status.checkpoint_term = recorded.map_or(0, |applied| applied.term);
        let membership = metrics.membership_config.log_id();
        status.membership_index = membership.as_ref().map_or(0, |id| id.index);
        status.disk_usage = self.disk_sample.get().usage;
        status.database_hash = format!("{:032x}", db_stats.hash);
        status.page_count = db_stats.page_count;
        status.page_size = db_stats.page_size;
        status.wal_bytes = db_stats.wal_bytes;
        status.log_bytes = self.cluster.log.bytes();
        status.log_written = self.cluster.log.written();
        status.log_cut_off = self.cluster.log.truncated_entries();
        status.foreign_keys = self.settings.enforces_foreign_keys();
        status.start_blocked = status
            .start_blocked
            .take()
            .or_else(|| self.pending_restore_message());
        let blockers = [
            &status.out_of_service,
            &status.removed,
            &status.start_blocked,
            &status.disk_hung,
        ];
        status.ready = state.fence.last_data.is_some() && blockers.iter().all(|it| it.is_none());
        let readers = self.cluster.watches.readers.get();
        status.readers = readers.map(Readers::load).unwrap_or_default();
        status.checkpoint_blocked = self.checkpoint_blocked();
        self.fill_statistics(status);
        self.fill_members(status);
    }

    fn fill_statistics(&self, status: &mut NodeStatus) {
        status.stages = self.stages.all();
        status.redialed = self.cluster.endpoint.reconnects();
        let archive = self.cluster.archive.as_ref();
        status.archive = archive.map(|archive| archive.lock().clone());
        status.repair = self.cluster.repairs.status(&self.cluster.options);
        status.transfers = self.snapshots.transfers.all();
        status.freeze_longest = self.pinned_snapshots.longest_pin();
        status.checkpoint_longest = self.pinned_snapshots.longest_checkpoint();
    }

    fn fill_members(&self, status: &mut NodeStatus) {
        status.leader = self.cluster.leader();
        status.members = self.cluster.known_members();
        status.role = if status.removed.is_some() {
            MemberRole::Removed
        } else {
            self.cluster.role_of(status.raft_id).unwrap_or_default()
        };
        for member in &mut status.members {
            member.progress = self.cluster.progress_of(member.raft_id);
        }
        status.progress = self.cluster.progress_of(status.raft_id);
    }

    /// Reads what status reports need from the disk, unless the last sample is recent enough.
    pub(super) async fn sample_disk(&self) {
        let dir = self.cluster.options.data_dir.clone();
        let is_blocked = self.cluster.watches.blocked.borrow().is_some();
        // The last sample may predate the reader that now blocks checkpoints.
        let age_max = if is_blocked {
            Duration::ZERO
        } else {
            DiskSample::AGE_MAX
        };
        let measure = move || DiskSample::of(&dir, is_blocked);
        self.disk_sample.refresh(age_max, measure).await;
    }

    /// Describes what blocks checkpoints, as of the last sample.
    pub(super) fn checkpoint_blocked(&self) -> Option<String> {
        let reason = self.cluster.watches.blocked.borrow().clone()?;
        Some(self.with_readers(reason))
    }

    /// Appends the readers that an operator can end to the reason for a blocked checkpoint: other
    /// processes, and the oldest read transaction of a client.
    pub(super) fn with_readers(&self, reason: String) -> String {
        let mut parts = vec![reason];
        let processes = self.disk_sample.get().readers.into_iter();
        let processes: Vec<String> = processes.map(|pid| pid.to_string()).collect();
        if !processes.is_empty() {
            parts.push(format!("read by process {}", processes.join(", ")));
        }
        let transactions = self.cluster.transactions.readers().into_iter();
        if let Some(oldest) = transactions.min_by_key(|transaction| transaction.since) {
            let id = oldest.public_id();
            parts.push(format!(
                "the oldest read transaction is {id} (see /statements)"
            ));
        }
        parts.join("; ")
    }
}

const READINESS: ReadIndexKey = ReadIndexKey {
    purpose: ReadPurpose::Readiness,
    caller: None,
};

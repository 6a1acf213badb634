//! What a node says about itself and about the others.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use prometheus_client::metrics::histogram::Histogram;

use super::read_index::Asking;
use super::running::{Inner, Node};
use crate::api::{MemberRole, MemberStatus, NodeStatus, Refusal};
use crate::peers::leader_call::Purpose;
use crate::store::image::ImageReader;
use crate::store::traced::TracedStage;
use openraft::async_runtime::WatchReceiver as _;
use pages::{StartLock, reading_processes};
use sql::Readers;
use transport::BoxFuture;

impl Node {
    /// This node's own state.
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
            out_of_service: shell.health.failure(),
            removed: shell.health.dismissal(),
            shortage: shell.room.shortage(),
            start_blocked: shell.room.start_blocked(),
            database_path: database_path(&shell.options.data_dir),
            ..NodeStatus::default()
        };
        if let Some(inner) = shell.inner.get() {
            inner.fill(&mut status);
        }
        // Who hears a leader is a member, whatever was said before.
        if status.leader.is_none() && status.start_blocked.is_none() {
            status.start_blocked = shell.membership.refusal();
        }
        status
    }

    /// What has taken how long on this node, and how large its groups were: name, meaning, and what
    /// was measured.
    #[must_use]
    pub fn distributions(&self) -> Vec<(&'static str, &'static str, Histogram)> {
        let Some(inner) = self.shell.inner.get() else {
            return Vec::new();
        };
        let stages = &inner.stages;
        vec![
            (
                "log_sync_duration_seconds",
                "Seconds that writing and syncing a batch of the log took",
                inner.cluster.log.sync_seconds().clone(),
            ),
            (
                "commit_duration_seconds",
                "Seconds that a transaction waited for the quorum",
                stages.commit_seconds.clone(),
            ),
            (
                "group_duration_seconds",
                "Seconds from the beginning of a group of writes to its answers",
                stages.group_seconds.clone(),
            ),
            (
                "group_requests",
                "Requests that shared one transaction and one entry of the log",
                stages.group_requests.clone(),
            ),
        ]
    }

    /// When this node brought traced groups from stage to stage, since this was last asked, and how
    /// much of that was forgotten meanwhile. Nothing without the option `traces`.
    #[must_use]
    pub fn traced(&self) -> (VecDeque<TracedStage>, u64) {
        let inner = self.shell.inner.get();
        let traced = inner.and_then(|inner| inner.stages.traced.as_ref());
        traced.map(|traced| traced.0.take()).unwrap_or_default()
    }

    /// All members, each asked whether it is there; waits for the slowest up to the time-out.
    pub async fn members(&self, timeout: Duration) -> Vec<MemberStatus> {
        if self.shell.health.dismissal().is_some() {
            return vec![self.removed()];
        }
        let Ok(inner) = self.inner() else {
            return Vec::new();
        };
        let mut asked = Vec::new();
        for member in inner.cluster.known_members() {
            let inner = std::sync::Arc::clone(inner);
            asked.push(tokio::spawn(async move {
                inner.cluster.ask(member, timeout).await
            }));
        }
        let mut members = Vec::new();
        for answer in asked {
            members.extend(answer.await);
        }
        members
    }

    /// All that a node that was removed still knows for sure: itself.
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

    /// The leader, if this node heard of one not long ago; nobody is asked.
    #[must_use]
    pub fn leader(&self) -> Option<MemberStatus> {
        self.inner().ok()?.cluster.leader()
    }

    /// The leader, if it is another node; `None` if it is this one.
    ///
    /// # Errors
    ///
    /// [`Refusal::LeaderNotFound`], and what keeps this node from serving.
    pub fn leader_elsewhere(&self) -> Result<Option<MemberStatus>, Refusal> {
        let leader = self
            .inner()?
            .cluster
            .leader()
            .ok_or(Refusal::LeaderNotFound)?;
        let me = self.shell.membership.raft_id();
        Ok(Some(leader).filter(|leader| leader.raft_id != me))
    }

    /// The leader, asked whether it is there for up to the time-out.
    pub async fn leader_asked(&self, timeout: Duration) -> Option<MemberStatus> {
        let inner = self.inner().ok()?;
        Some(inner.cluster.ask(inner.cluster.leader()?, timeout).await)
    }

    /// Whether this node is a replica: one that never votes, and answers reads from its own copy
    /// where the caller leaves the choice.
    #[must_use]
    pub fn is_replica(&self) -> bool {
        let shell = &self.shell;
        shell.inner.get().map_or(shell.options.replica, |inner| {
            let role = inner.cluster.role_of(shell.membership.raft_id());
            role == Some(MemberRole::Replica)
        })
    }

    /// Whether the leader is there, asked over the network unless it is this node.
    ///
    /// # Errors
    ///
    /// Why it is not.
    pub async fn leader_answers(&self, timeout: Duration) -> Result<(), String> {
        let inner = self.inner().map_err(|refusal| refusal.to_string())?;
        let leader = inner.cluster.leader().ok_or("there is no leader")?;
        let leader = inner.cluster.ask(leader, timeout).await;
        leader.error.map_or(Ok(()), Err)
    }

    /// Waits until everything is applied here that was committed when this was called. The leader
    /// is asked what that is: this node may have been away, and know of nothing since.
    ///
    /// # Errors
    ///
    /// The text that says what is missing when the time is up.
    pub async fn catch_up(&self, timeout: Duration) -> Result<(), String> {
        let asking = Asking {
            purpose: Purpose::Readiness,
            caller: None,
        };
        let deadline = Instant::now() + timeout;
        let caught_up = self.catch_up_with_leader(&asking, timeout, deadline).await;
        caught_up.map_err(|refusal| refusal.to_string())
    }

    /// A frozen image of the database, page by page.
    ///
    /// # Errors
    ///
    /// [`Refusal`] while there is no database.
    pub fn image(&self) -> BoxFuture<'_, Result<ImageReader, Refusal>> {
        Box::pin(async move {
            let missing = || Refusal::NotReady("the database does not exist yet".to_owned());
            let inner = self.inner()?;
            if inner.cluster.frontier.reached().data.is_none() {
                return Err(missing());
            }
            let held = inner.owner.hold().await.ok_or_else(missing)?;
            ImageReader::new(held).ok_or_else(missing)
        })
    }
}

fn database_path(dir: &std::path::Path) -> String {
    dir.join(StartLock::FILE_NAME).display().to_string()
}

impl Inner {
    fn fill(&self, status: &mut NodeStatus) {
        // A copy: Raft waits for whoever looks at the original, and below files are looked at.
        let metrics = self.cluster.raft.metrics().borrow_watched().clone();
        let (state, extent) = (
            self.cluster.frontier.state(),
            *self.cluster.watches.extent.borrow(),
        );
        status.cluster_id = self
            .cluster
            .membership
            .cluster()
            .map_or_else(String::new, |id| id.to_string());
        status.state = format!("{:?}", metrics.state);
        status.term = metrics.current_term;
        status.last_log_index = metrics.last_log_index.unwrap_or(0);
        status.committed_index = metrics.local_committed.map_or(0, |id| id.index);
        status.applied_index = state.fence.last_applied.map_or(0, |at| at.index);
        status.applied_term = state.fence.last_applied.map_or(0, |at| at.term);
        status.applied_at = self.cluster.frontier.advanced_at();
        status.data_index = state.fence.last_data.map_or(0, |at| at.index);
        status.purged_index = metrics.purged.map_or(0, |id| id.index);
        let recorded = self.cluster.watches.recorded.borrow().clone();
        let recorded = recorded.map(|recorded| recorded.applied);
        status.checkpoint_index = recorded.map_or(0, |applied| applied.index);
        status.checkpoint_term = recorded.map_or(0, |applied| applied.term);
        let membership = metrics.membership_config.log_id();
        status.membership_index = membership.as_ref().map_or(0, |id| id.index);
        status.footprint = self.footprints.measure(&self.cluster.options.data_dir);
        status.database_hash = format!("{:032x}", extent.hash);
        status.page_count = extent.page_count;
        status.page_size = extent.page_size;
        status.wal_bytes = extent.wal_bytes;
        status.log_bytes = self.cluster.log.bytes();
        status.log_written = self.cluster.log.written();
        status.log_cut_off = self.cluster.log.cut_off();
        status.foreign_keys = self.receipts.foreign_keys().is_on();
        status.start_blocked = status
            .start_blocked
            .take()
            .or_else(|| self.restore_awaited());
        let hindrances = [
            &status.out_of_service,
            &status.removed,
            &status.start_blocked,
        ];
        status.ready = state.fence.last_data.is_some() && hindrances.iter().all(|it| it.is_none());
        let readers = self.cluster.watches.readers.get();
        status.readers = readers.map(Readers::load).unwrap_or_default();
        status.checkpoint_blocked = self.checkpoint_blocked();
        status.stages = self.stages.all();
        status.redialed = self.cluster.endpoint.redialed();
        let archive = self.cluster.archive.as_ref();
        status.archive = archive.map(|archive| archive.lock().clone());
        status.repair = self.cluster.repairs.status(&self.cluster.options);
        status.transfers = self.images.transfers.all();
        status.freeze_longest = self.freezes.longest();
        status.checkpoint_longest = self.freezes.longest_checkpoint();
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

    /// What is in the way of checkpoints, with the processes that read the database besides us.
    pub(super) fn checkpoint_blocked(&self) -> Option<String> {
        let why = self.cluster.watches.blocked.borrow().clone()?;
        let readers = reading_processes(&self.cluster.options.data_dir).into_iter();
        let readers: Vec<String> = readers.map(|pid| pid.to_string()).collect();
        Some(if readers.is_empty() {
            why
        } else {
            format!("{why}; read by process {}", readers.join(", "))
        })
    }
}

//! Serves mounts on the leader. `wallaby-mount-protocol` describes the messages.
//!
//! | Module | Purpose |
//! |---|---|
//! | `link` | what the exchanges with one mount share |
//! | `follow` | sends commits and snapshots |
//! | `write` | lends the write lock, and commits submitted pages |
//! | `lease` | decides which mount runs its command |
//! | `connection` | runs the three exchanges until the connection or the leadership ends |

mod connection;
mod follow;
mod lease;
mod link;
mod write;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tokio::sync::{Mutex, Semaphore};

use crate::feed::Changes;
use crate::restore::Restore;
use crate::settings_leader::SettingsLeader;
use consensus::Cluster;
use raft_log::LeaderId;
use runtime::auth::Permission;
use runtime::client::Client;
use runtime::mounts::MountsStatus;
use runtime::requests::{LeaderError, RequestError};
use store::settings::SettingsStore;
use store::write::{Leadership as _, WriteQueue};
use store::writer_thread::WriterHandle;
use transport::BoxFuture;

/// A mount's connection to this node.
pub struct MountRequest {
    /// The mount's user.
    pub client: Client,
    /// Whether the mount lost its last connection during a transaction.
    pub reclaims: bool,
    /// The bytes that the mount sends.
    pub input: BoxStream<'static, Bytes>,
    /// Completes when the connection should end, after the current transaction.
    pub stop: BoxFuture<'static, ()>,
}

/// Accepts the connections of mounts.
pub(crate) struct Mounts {
    cluster: Arc<Cluster>,
    restore: Arc<Restore>,
    settings: Arc<SettingsStore>,
    settings_leader: Arc<SettingsLeader>,
    changes: Arc<Changes>,
    writer_thread: Arc<WriterHandle>,
    writes: Arc<WriteQueue>,
    /// One permit for each mount that may connect.
    capacity: Arc<Semaphore>,
    /// When the holder last renewed the lease on this node. Locked while the lease changes.
    lease_renewed_at: Mutex<Instant>,
}

impl Mounts {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        restore: &Arc<Restore>,
        settings: &Arc<SettingsStore>,
        settings_leader: &Arc<SettingsLeader>,
        changes: &Arc<Changes>,
        writer_thread: &Arc<WriterHandle>,
        writes: &Arc<WriteQueue>,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            restore: Arc::clone(restore),
            settings: Arc::clone(settings),
            settings_leader: Arc::clone(settings_leader),
            changes: Arc::clone(changes),
            writer_thread: Arc::clone(writer_thread),
            writes: Arc::clone(writes),
            capacity: Arc::new(Semaphore::new(cluster.options.memory.mounts())),
            lease_renewed_at: Mutex::new(Instant::now()),
        })
    }

    /// Starts serving a mount, and returns the bytes to send to it.
    pub(crate) async fn accept(
        self: &Arc<Self>,
        request: MountRequest,
    ) -> Result<BoxStream<'static, Bytes>, LeaderError> {
        let cluster = &self.cluster;
        let may_write = request.client.permits(&[Permission::Mount]);
        // The lease's clock starts when the election is published.
        let is_published = |leader: &LeaderId| {
            let view = *cluster.leader_view.borrow();
            view.leader.is_some() && view.vote == (leader.term, leader.node_id)
        };
        let Some(leader) = cluster.leading().filter(is_published) else {
            if request.reclaims && may_write {
                cluster.mounts.expect_reclaim();
            }
            return Err(LeaderError::NotLeader);
        };
        self.restore.check_restored()?;
        // Users who may only read cannot keep out those who write.
        let mounts_max = cluster.options.memory.mounts();
        let has_capacity = may_write || self.capacity.available_permits() > mounts_max / 4;
        let permit = Arc::clone(&self.capacity).try_acquire_owned().ok();
        let shared = cluster
            .budgets
            .as_ref()
            .map(|budgets| Arc::clone(&budgets.mounts));
        let permit = permit.zip(shared.map(Semaphore::try_acquire_owned).transpose().ok());
        let permit = permit.filter(|_| has_capacity).ok_or_else(|| {
            RequestError::Busy(format!(
                "too many mounts are connected (the limit is {mounts_max}); stop one, or raise \
                 -memory-limit"
            ))
        })?;
        // A deposed leader could reject a transaction that its successor has committed.
        if !self.confirm(leader).await {
            return Err(LeaderError::NotLeader);
        }
        let (output, mut frames) = link::Output::new();
        let serving = connection::serve(Arc::clone(self), leader, request, output);
        // On the runtime of the HTTP connection, which saves two wake-ups per message.
        tokio::spawn(cluster.tasks.adopt("serve a mount", serving));
        let frames = stream::poll_fn(move |context| {
            // The unsent frames take memory for as long as the response exists.
            let _permit = &permit;
            frames.poll_recv(context)
        });
        Ok(frames.map(|(frame, _)| frame).boxed())
    }

    /// The connected mounts. Only the leader has any.
    pub(crate) fn status(&self) -> MountsStatus {
        let lease = self.settings.get().mount_lease;
        self.cluster.mounts.status(lease, self.last_commit())
    }

    /// Whether a quorum confirms that this node still leads as `leader`.
    async fn confirm(&self, leader: LeaderId) -> bool {
        let timeout = self.cluster.options.election_timeout() * 2;
        self.cluster.confirm(timeout).await && self.cluster.is_leader(leader)
    }

    /// The index of the last commit that this node has applied.
    fn last_commit(&self) -> u64 {
        let applied = self.cluster.applied_state.positions();
        applied.data.map_or(0, |commit| commit.index)
    }
}

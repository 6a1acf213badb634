//! The stage of a slot, and the replica in it.
//!
//! A replica enters its slot as the last step of opening, when all its parts exist. Nothing in a
//! replica refers to the slot, so emptying it releases the replica.

use std::ops::Deref;
use std::sync::Arc;

use tokio::sync::watch;

use crate::instance::Replica;
use wallaby_runtime::health::PanicGuard;

/// Holds a replica while it is open.
#[derive(Default)]
pub(crate) struct ReplicaCell(watch::Sender<SlotState>);

/// The stage of a replica's life.
#[derive(Clone, Default)]
pub(crate) enum SlotState {
    /// The node is looking for its cluster, or recovering its files.
    #[default]
    Opening,
    Open(Arc<Replica>),
    /// The replica has failed, and will be reopened.
    Failed {
        cause: String,
        /// The failed replica, until it is closed.
        closing: Option<Arc<Replica>>,
    },
    Closed {
        /// Whether the replica failed before or during its close.
        has_failed: bool,
    },
}

impl SlotState {
    pub(crate) fn has_failed(&self) -> bool {
        matches!(self, Self::Closed { has_failed: true }) || self.failure().is_some()
    }

    /// The message for clients if the replica has failed.
    pub(crate) fn failure(&self) -> Option<String> {
        let cause = match self {
            Self::Open(replica) => replica.env.health.failure()?,
            Self::Failed { cause, .. } => cause.clone(),
            Self::Opening | Self::Closed { .. } => return None,
        };
        Some(format!("the database is being reopened: {cause}"))
    }
}

impl ReplicaCell {
    pub(crate) fn state(&self) -> SlotState {
        self.0.borrow().clone()
    }

    /// The replica, if it is open.
    pub(crate) fn get(&self) -> Option<Arc<Replica>> {
        match self.state() {
            SlotState::Open(replica) => Some(replica),
            SlotState::Opening | SlotState::Failed { .. } | SlotState::Closed { .. } => None,
        }
    }

    pub(crate) fn set(&self, state: SlotState) {
        // Dropping a replica closes files, which must not happen under the lock.
        drop(self.0.send_replace(state));
    }

    /// Waits until the slot has an open replica that Raft regards as the leader. Holds no replica
    /// meanwhile.
    pub(crate) async fn wait_elected(&self) {
        self.wait_for(|replica| {
            let mut view = replica.group.consensus.watch_leader();
            let id = replica.group.consensus.raft_id();
            async move {
                view.wait_for(|view| view.leader == Some(id))
                    .await
                    .ok()
                    .map(drop)
            }
        })
        .await;
    }

    /// Calls `watch` for each replica that the slot opens, until its future returns a value.
    pub(crate) async fn wait_for<T, F: Future<Output = Option<T>>>(
        &self,
        watch: impl Fn(&Replica) -> F,
    ) -> T {
        let mut states = self.0.subscribe();
        loop {
            let watching = self.get().map(|replica| watch(&replica));
            tokio::select! {
                biased;
                // `self` owns the sender, so the channel cannot close.
                _ = states.changed() => {}
                Some(found) = async { watching?.await } => return found,
            }
        }
    }
}

/// A replica that a request is using. A panic of that request fails it.
pub(crate) struct UsedReplica {
    replica: Arc<Replica>,
    _guard: PanicGuard,
}

impl UsedReplica {
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        let _guard = replica.env.health.panic_guard("a request");
        Self { replica, _guard }
    }
}

impl Deref for UsedReplica {
    type Target = Arc<Replica>;

    fn deref(&self) -> &Arc<Replica> {
        &self.replica
    }
}

//! The place through which clients and peers reach a replica.
//!
//! A replica enters its slot as the last step of opening, when all its parts exist. Nothing in a
//! replica refers to the slot, so emptying it releases the replica.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::replica::Replica;

/// Holds a replica while it is open.
#[derive(Default)]
pub(crate) struct Slot(RwLock<SlotState>);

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
    Closed,
}

impl SlotState {
    /// The message for clients if the replica has failed.
    pub(crate) fn failure(&self) -> Option<String> {
        let cause = match self {
            Self::Open(replica) => replica.cluster.health.failure()?,
            Self::Failed { cause, .. } => cause.clone(),
            Self::Opening | Self::Closed => return None,
        };
        Some(format!("the database is being reopened: {cause}"))
    }
}

impl Slot {
    pub(crate) fn state(&self) -> SlotState {
        self.0.read().clone()
    }

    /// The replica, if it is open.
    pub(crate) fn get(&self) -> Option<Arc<Replica>> {
        match self.state() {
            SlotState::Open(replica) => Some(replica),
            SlotState::Opening | SlotState::Failed { .. } | SlotState::Closed => None,
        }
    }

    pub(crate) fn set(&self, state: SlotState) {
        // Dropping a replica closes files, which must not happen under the lock.
        let previous = std::mem::replace(&mut *self.0.write(), state);
        drop(previous);
    }
}

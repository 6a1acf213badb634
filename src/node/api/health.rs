//! Tracks whether the node is in service. A node leaves service permanently, either by failing,
//! which terminates the process, or by being removed from the cluster, which does not.

use tokio::sync::watch;

use super::disk_health::DiskHealth;
use super::outcomes::Outcomes;
use super::reported::Reported;

/// The node's service state, shared by every component that can fail.
pub(crate) struct Health {
    failure: watch::Sender<Option<String>>,
    removal_reason: watch::Sender<Option<String>>,
    /// Problems that leave the node in service.
    pub(crate) reported: Reported,
    /// Whether the disk responds. A hung disk takes the node out of service only temporarily.
    pub(crate) disk: DiskHealth,
    pub(crate) outcomes: Outcomes,
}

impl Default for Health {
    fn default() -> Self {
        Self {
            failure: watch::Sender::new(None),
            removal_reason: watch::Sender::new(None),
            reported: Reported::default(),
            disk: DiskHealth::default(),
            outcomes: Outcomes::default(),
        }
    }
}

impl Health {
    /// Takes the node out of service. Only the first reason is kept.
    pub(crate) fn fail(&self, message: String) {
        let set = set_once(&self.failure, message);
        if let Some(message) = set {
            tracing::error!(reason = message, "this node has failed and stops serving");
        }
    }

    /// Why the node stopped serving, if it did.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    /// Subscribes to the failure reason.
    pub(crate) fn watch(&self) -> watch::Receiver<Option<String>> {
        self.failure.subscribe()
    }

    /// Takes the node out of service because it was removed from the cluster.
    pub(crate) fn mark_removed(&self, message: String) {
        let set = set_once(&self.removal_reason, message);
        if let Some(message) = set {
            tracing::warn!(reason = message, "this node was removed from its cluster");
        }
    }

    /// The message for clients, if the node was removed from the cluster.
    pub(crate) fn removal_reason(&self) -> Option<String> {
        self.removal_reason.borrow().clone()
    }
}

/// Stores the reason if none is stored yet, and returns it in that case.
fn set_once(reason: &watch::Sender<Option<String>>, message: String) -> Option<String> {
    let set = reason.send_if_modified(|reason| {
        let is_first = reason.is_none();
        if is_first {
            *reason = Some(message.clone());
        }
        is_first
    });
    set.then_some(message)
}

//! Tracks whether the host and its replica are in service.
//!
//! A replica that fails is closed and reopened, and each opening has a [`Health`] of its own. A
//! host that fails terminates the process. Removal from the cluster does neither.

use std::sync::Arc;

use tokio::sync::watch;

use super::disk_health::DiskHealth;
use super::incidents::Incidents;
use super::outcomes::Outcomes;
use super::reported::Reported;

/// The service state of the host or of one opening of its replica. Everything except the failure
/// belongs to the host.
#[derive(Default)]
pub(crate) struct Health {
    failure: watch::Sender<Option<String>>,
    /// `None` for the host itself.
    host: Option<Arc<Self>>,
    removal_reason: watch::Sender<Option<String>>,
    /// Problems that leave the node in service.
    pub(crate) reported: Arc<Reported>,
    /// Whether the disk responds. A hung disk takes the node out of service only temporarily.
    pub(crate) disk: Arc<DiskHealth>,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) incidents: Arc<Incidents>,
}

impl Health {
    /// The state of a replica that `host` is opening.
    pub(crate) fn of_replica(host: &Arc<Self>) -> Self {
        Self {
            failure: watch::Sender::default(),
            host: Some(Arc::clone(host)),
            removal_reason: host.removal_reason.clone(),
            reported: Arc::clone(&host.reported),
            disk: Arc::clone(&host.disk),
            outcomes: Arc::clone(&host.outcomes),
            incidents: Arc::clone(&host.incidents),
        }
    }

    /// Takes the replica or the host out of service. Only the first reason is kept.
    pub(crate) fn fail(&self, message: String) {
        match (set_once(&self.failure, message), &self.host) {
            (Some(reason), Some(_)) => tracing::error!(reason, "the database has failed"),
            (Some(reason), None) => {
                tracing::error!(reason, "this node has failed and stops serving");
            }
            (None, _) => {}
        }
    }

    /// Fails the host as well, because reopening the replica cannot help.
    pub(crate) fn fail_permanently(&self, message: String) {
        self.host.as_deref().unwrap_or(self).fail(message.clone());
        set_once(&self.failure, message);
    }

    /// Why the replica or the host stopped serving, if it did.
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

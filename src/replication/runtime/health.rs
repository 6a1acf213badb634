//! Tracks whether a database and its replica are in service.
//!
//! A replica that fails is closed and reopened, and each opening has a [`Health`] of its own. The
//! slot that holds it fails only if reopening cannot help. Removal from the cluster is no failure.

pub mod checks;
pub mod disk;
pub mod host;
mod incidents;
pub mod outcomes;
pub mod promises;
pub mod report;
pub mod reported;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;
use tracing::span::{EnteredSpan, Span};

use crate::health::disk::DiskHealth;
use crate::health::host::HostHealth;
use crate::health::incidents::Incidents;
use crate::health::outcomes::Outcomes;
use crate::health::reported::Reported;
use crate::start::Start;
use crate::tasks::timers::Timers;
use wallaby_pages::Tenant;
use wallaby_transport::GroupId;

/// The service state of a slot or of one opening of its replica. Everything except the failure
/// belongs to the slot.
#[derive(Default)]
pub struct Health {
    failure: watch::Sender<Option<String>>,
    /// Whether `failure` is only the reason of [`Self::reopen`].
    is_planned: AtomicBool,
    /// Whether the slot is closing.
    is_closing: Arc<AtomicBool>,
    /// `None` for the slot itself.
    slot: Option<Arc<Self>>,
    /// The state of the threads that all databases share.
    pub host: Arc<HostHealth>,
    /// Decides whether the database serves at all.
    pub start: Arc<Start>,
    removal_reason: watch::Sender<Option<String>>,
    /// Problems that leave the node in service.
    pub reported: Arc<Reported>,
    /// Whether the disk responds. A hung disk takes the node out of service only temporarily.
    pub disk: Arc<DiskHealth>,
    /// How the recent requests of clients have ended.
    pub outcomes: Arc<Outcomes>,
    /// The failures that the database has survived.
    pub incidents: Arc<Incidents>,
    /// Paces the checks and the other periodic work.
    pub timers: Timers,
    /// What the database holds of the process.
    pub tenant: Tenant,
    /// Has the name of a named database.
    span: Option<Span>,
}

impl Health {
    /// The state of a new slot.
    pub fn of_slot(host: &Arc<HostHealth>, group: GroupId, tenant: Tenant) -> Self {
        Self {
            tenant,
            host: Arc::clone(host),
            start: host.start_of(group),
            disk: Arc::new(DiskHealth::new(host.disk_calls.for_database())),
            span: Some(Span::current()),
            ..Self::default()
        }
    }

    /// The state of a replica that `slot` is opening.
    pub fn of_replica(slot: &Arc<Self>) -> Self {
        Self {
            failure: watch::Sender::default(),
            is_planned: AtomicBool::new(false),
            is_closing: Arc::clone(&slot.is_closing),
            slot: Some(Arc::clone(slot)),
            host: Arc::clone(&slot.host),
            start: Arc::clone(&slot.start),
            removal_reason: slot.removal_reason.clone(),
            reported: Arc::clone(&slot.reported),
            disk: Arc::clone(&slot.disk),
            outcomes: Arc::clone(&slot.outcomes),
            incidents: Arc::clone(&slot.incidents),
            timers: slot.timers.clone(),
            tenant: slot.tenant.clone(),
            span: slot.span.clone(),
        }
    }

    /// Adds the name of a named database to the log lines of this thread, while the result lives.
    pub fn enter_span(&self) -> Option<EnteredSpan> {
        self.span.clone().map(Span::entered)
    }

    /// Fails the replica if `what`, which is about to use it, panics.
    pub fn panic_guard(self: &Arc<Self>, what: &'static str) -> PanicGuard {
        PanicGuard(Arc::clone(self), what)
    }

    /// For the destructor of `what`: fails the replica if it runs because of a panic.
    pub fn fail_if_panicking(&self, what: &str) {
        if std::thread::panicking() {
            self.fail(format!("{what} has panicked"));
        }
    }

    /// Takes the replica or the slot out of service. Only the first reason is kept.
    pub fn fail(&self, message: String) {
        let _span = self.enter_span();
        match (set_once(&self.failure, message), &self.slot) {
            (Some(reason), Some(_)) => tracing::error!(reason, "the database has failed"),
            (Some(reason), None) => {
                tracing::error!(reason, "this node has failed and stops serving");
            }
            (None, _) => {}
        }
    }

    /// Has an intact replica closed and recovered like a failed one, without reporting an incident.
    pub fn reopen(&self, reason: &str) {
        tracing::info!(reason, "closing the database");
        self.failure.send_modify(|failure| {
            self.is_planned.store(failure.is_none(), Ordering::Release);
            failure.get_or_insert_with(|| reason.to_owned());
        });
    }

    /// Whether the replica stopped serving because of [`Self::reopen`].
    pub fn is_reopening_planned(&self) -> bool {
        self.is_planned.load(Ordering::Acquire)
    }

    /// Fails the slot as well, because reopening the replica cannot help.
    pub fn fail_permanently(&self, message: String) {
        self.slot.as_deref().unwrap_or(self).fail(message.clone());
        set_once(&self.failure, message);
    }

    /// Records that the slot is closing, which ends a failed replica's wait for the operator.
    pub fn mark_closing(&self) {
        self.is_closing.store(true, Ordering::Release);
    }

    /// Whether [`Self::mark_closing`] was called.
    pub fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    /// Why the replica or the slot stopped serving, if it did.
    pub fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    /// Subscribes to the failure reason.
    pub fn watch(&self) -> watch::Receiver<Option<String>> {
        self.failure.subscribe()
    }

    /// Takes the node out of service because it was removed from the cluster.
    pub fn mark_removed(&self, message: String) {
        let set = set_once(&self.removal_reason, message);
        if let Some(message) = set {
            tracing::warn!(reason = message, "this node was removed from its cluster");
        }
    }

    /// The message for clients, if the node was removed from the cluster.
    pub fn removal_reason(&self) -> Option<String> {
        self.removal_reason.borrow().clone()
    }
}

/// Fails a replica when a panic drops it, because the panic may have left any state half changed.
pub struct PanicGuard(Arc<Health>, &'static str);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        self.0.fail_if_panicking(self.1);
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

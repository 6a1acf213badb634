//! The registry of the mounts that are connected to this node while it is the leader.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use wallaby_mount_protocol::{CommandState, MountId, Report};
use wallaby_runtime::auth::Permission;
use wallaby_runtime::auth::client::Client;
use wallaby_runtime::status::mounts::{MountState, MountStatus, MountsStatus};
use wallaby_wal::MountLease;

/// The connected mounts, and what the rest of the replica must know about them.
#[derive(Default)]
pub(crate) struct MountRegistry {
    /// By the number of their connection.
    mounts: watch::Sender<BTreeMap<u64, ConnectedMount>>,
    connections: AtomicU64,
    /// The names of the mounts that have stopped responding, and since when, oldest first.
    silent: Mutex<Vec<(String, Instant)>>,
    /// The mount that has most recently disconnected with the lease, after its command had failed.
    failed_holder: Mutex<Option<ConnectedMount>>,
    /// The standby that has most recently stopped responding, and when.
    silent_standby: Mutex<Option<(ConnectedMount, Instant)>>,
    /// Asks the holder of the write lock to return it, although no writer waits.
    pub(crate) recall: Notify,
    /// Until when a mount with an open transaction is expected to connect.
    reclaim_until: Mutex<Option<Instant>>,
    /// When the mounts that may only read have their whole allowance for delays again.
    allowance_full_at: Mutex<Option<Instant>>,
}

/// A mount that has a command, or a failure to report.
pub(crate) struct ReportingMount {
    pub(crate) name: String,
    pub(crate) has_lease: bool,
    pub(crate) may_write: bool,
    pub(crate) report: Report,
}

/// What the leader knows about one connection of a mount.
#[derive(Clone)]
pub(crate) struct ConnectedMount {
    pub(crate) id: MountId,
    pub(crate) name: String,
    is_control: bool,
    address: Option<IpAddr>,
    may_write: bool,
    state: MountState,
    state_since: Instant,
    applied_index: u64,
    /// The commit that it must have by the next heartbeat.
    due_index: u64,
    pub(crate) has_write_lock: bool,
    /// Whether change data capture would break its programs.
    pub(crate) writes: bool,
    pub(crate) wants_lease: bool,
    pub(crate) rejection: Option<(String, Instant)>,
    /// The ID of its application, if it has a command.
    pub(crate) application: Option<u64>,
    report: Option<Report>,
    /// The mount to which this holder is about to be asked to yield.
    pub(crate) successor: Option<String>,
}

impl ConnectedMount {
    pub(crate) fn new(
        id: MountId,
        name: &str,
        writes: bool,
        (client, is_control): (&Client, bool),
        due_index: u64,
    ) -> Self {
        let may_write = client.permits(&[Permission::Mount]);
        Self {
            id,
            name: printable(name, NAME_CHARACTERS_MAX),
            is_control,
            address: client.address(),
            may_write,
            state: MountState::CatchingUp,
            state_since: Instant::now(),
            applied_index: 0,
            due_index,
            has_write_lock: false,
            writes: writes && may_write,
            wants_lease: false,
            rejection: None,
            application: None,
            report: None,
            successor: None,
        }
    }

    /// Keeps a report for the operators. A user who may only read cannot choose its text.
    pub(crate) fn record_report(&mut self, mut report: Report, may_write: bool) {
        if !may_write {
            let cause = "its user lacks the permission `mount`".to_owned();
            report.command = report.command.map(|_| CommandState::Unfit(cause));
            report.failure = None;
        }
        if let Some(CommandState::Unfit(cause) | CommandState::Unhealthy(cause)) =
            &mut report.command
        {
            *cause = printable(cause, CAUSE_CHARACTERS_MAX);
        }
        report.failure = report
            .failure
            .map(|cause| printable(&cause, CAUSE_CHARACTERS_MAX));
        self.wants_lease = report.command.is_some();
        self.report = Some(report);
    }

    fn reporting(&self, lease: MountLease) -> Option<ReportingMount> {
        Some(ReportingMount {
            name: self.name.clone(),
            has_lease: lease.holder == Some(self.id.0),
            may_write: self.may_write,
            report: self.report.clone()?,
        })
    }

    pub(crate) fn set_state(&mut self, state: MountState) {
        if (self.state == MountState::Current) != (state == MountState::Current) {
            self.state_since = Instant::now();
        }
        self.state = state;
    }

    /// Notes that the mount asks for the commits after `index`, or for a snapshot.
    pub(crate) fn record_follow(&mut self, index: Option<u64>) {
        if self.state != MountState::Blocked {
            self.set_state(MountState::CatchingUp);
        }
        if let Some(index) = index {
            self.record_applied(index);
        }
    }

    pub(crate) fn record_applied(&mut self, index: u64) {
        // A mount whose cache fails keeps trying again, and counts as blocked until it succeeds.
        if self.state == MountState::Blocked && index > self.applied_index {
            self.set_state(MountState::CatchingUp);
        }
        self.applied_index = index;
        if index >= self.due_index {
            self.set_state(MountState::Current);
        }
    }

    /// Checks that the mount has the commit that was due, and makes `index` the next one. Returns
    /// whether the mount is current.
    pub(crate) fn advance_due(&mut self, index: u64) -> bool {
        if self.is_awaited(self.due_index) {
            self.set_state(MountState::Late);
        }
        self.due_index = index;
        self.state == MountState::Current
    }

    fn is_awaited(&self, index: u64) -> bool {
        self.state == MountState::Current && self.applied_index < index
    }
}

fn printable(text: &str, characters_max: usize) -> String {
    let printable = text.chars().filter(|character| !character.is_control());
    printable.take(characters_max).collect()
}

/// Keeps a mount in the registry until it is dropped.
pub(crate) struct MountRegistration<'a> {
    registry: &'a MountRegistry,
    connection: u64,
}

impl MountRegistration<'_> {
    /// Returns `None` if a later connection of the same mount has replaced this one.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut ConnectedMount) -> T) -> Option<T> {
        let mounts = &self.registry.mounts;
        let mut result = None;
        mounts.send_modify(|all| result = all.get_mut(&self.connection).map(change));
        result
    }
}

impl Drop for MountRegistration<'_> {
    fn drop(&mut self) {
        let mounts = &self.registry.mounts;
        mounts.send_modify(|all| drop(all.remove(&self.connection)));
    }
}

impl MountRegistry {
    pub(crate) fn register(&self, mount: ConnectedMount) -> MountRegistration<'_> {
        self.silent.lock().retain(|(name, _)| *name != mount.name);
        self.silent_standby
            .lock()
            .take_if(|(silent, _)| mount.is_control && silent.name == mount.name);
        let connection = self.connections.fetch_add(1, Ordering::Relaxed);
        self.mounts.send_modify(|all| {
            all.retain(|_, other| {
                (other.id, other.is_control) != (mount.id, mount.is_control)
                    || other.may_write && !mount.may_write
            });
            all.insert(connection, mount);
        });
        MountRegistration {
            registry: self,
            connection,
        }
    }

    /// Remembers a mount that has stopped responding, until one with its name connects.
    pub(crate) fn note_silent(&self, name: &str) {
        let mut silent = self.silent.lock();
        if silent.len() == SILENT_MOUNTS_MAX {
            silent.remove(0);
        }
        silent.push((name.to_owned(), Instant::now()));
    }

    /// Counts a standby that has stopped responding as unfit, until one with its name connects.
    pub(crate) fn note_silent_standby(&self, mut mount: ConnectedMount) {
        let command = Some(CommandState::Unfit("it has stopped responding".to_owned()));
        mount.report = Some(Report {
            command,
            failure: None,
        });
        *self.silent_standby.lock() = Some((mount, Instant::now()));
    }

    /// Remembers why the command of a holder that disconnects has stopped, if it has said so.
    pub(crate) fn note_holder_left(&self, mount: ConnectedMount) {
        let command = mount
            .report
            .as_ref()
            .and_then(|report| report.command.as_ref());
        *self.failed_holder.lock() =
            matches!(command, Some(CommandState::Unfit(_))).then_some(mount);
    }

    /// Whether the mount with this ID has a control connection.
    pub(crate) fn has_control(&self, id: MountId) -> bool {
        self.find(|mount| mount.id == id && mount.is_control)
            .is_some()
    }

    /// Has the holder asked to yield to `successor`. Returns whether it can be asked.
    pub(crate) fn recall_lease(&self, lease: MountLease, successor: &str) -> bool {
        self.mounts.send_if_modified(|all| {
            let mut mounts = all.values_mut();
            let holder = mounts.find(|mount| mount.is_control && lease.holder == Some(mount.id.0));
            holder
                .map(|holder| holder.successor = Some(successor.to_owned()))
                .is_some()
        })
    }

    pub(crate) fn reporting_mounts(&self, lease: MountLease) -> Vec<ReportingMount> {
        let reporting = |mount: &ConnectedMount| mount.reporting(lease);
        let mut mounts: Vec<_> = self
            .mounts
            .borrow()
            .values()
            .filter_map(reporting)
            .collect();
        if !mounts.iter().any(|mount| mount.has_lease) {
            let failed = self.failed_holder.lock().as_ref().and_then(reporting);
            mounts.extend(failed.filter(|mount| mount.has_lease));
        }
        if let Some((mount, since)) = &*self.silent_standby.lock()
            && since.elapsed() < SILENCE_AGE_MAX
        {
            mounts.extend(reporting(mount));
        }
        mounts
    }

    /// The name of a mount that matches.
    pub(crate) fn find(&self, matches: impl Fn(&ConnectedMount) -> bool) -> Option<String> {
        let mounts = self.mounts.borrow();
        Some(mounts.values().find(|mount| matches(mount))?.name.clone())
    }

    /// The application of the mount that holds the lease, while it is connected.
    pub(crate) fn holder_application(&self, lease: MountLease) -> Option<u64> {
        let id = |mount: &ConnectedMount| {
            mount
                .application
                .filter(|_| lease.holder == Some(mount.id.0))
        };
        self.mounts.borrow().values().find_map(id)
    }

    /// The name of the mount that holds the write lock.
    pub(crate) fn lock_holder(&self) -> Option<String> {
        self.find(|mount| mount.has_write_lock)
    }

    /// Gives the holder of the write lock until `deadline` to finish its transaction.
    pub(crate) async fn recall_lock(&self, deadline: Instant) {
        self.recall.notify_waiters();
        let mut mounts = self.mounts.subscribe();
        let returned = mounts.wait_for(|all| !all.values().any(|mount| mount.has_write_lock));
        drop(tokio::time::timeout_at(deadline.into(), returned).await);
    }

    /// Waits until the current mounts have applied a commit. Those that take too long become late.
    ///
    /// A user who may only read must not be able to throttle the writers. Those mounts therefore
    /// share one allowance for delays, which reconnecting does not renew.
    pub(crate) async fn wait_applied(&self, index: u64) {
        self.wait_for_group(index, true, APPLY_TIMEOUT).await;
        let now = Instant::now();
        let full_at = self
            .allowance_full_at
            .lock()
            .map_or(now, |full_at| full_at.max(now));
        let allowance = APPLY_TIMEOUT.saturating_sub((full_at - now) / ALLOWANCE_RATIO);
        self.wait_for_group(index, false, FREE_DELAY + allowance)
            .await;
        let used = now.elapsed().saturating_sub(FREE_DELAY).min(allowance);
        *self.allowance_full_at.lock() = Some(full_at + used * ALLOWANCE_RATIO);
    }

    async fn wait_for_group(&self, index: u64, may_write: bool, timeout: Duration) {
        let is_awaited =
            |mount: &ConnectedMount| mount.may_write == may_write && mount.is_awaited(index);
        let mut mounts = self.mounts.subscribe();
        let applied = mounts.wait_for(|all| !all.values().any(is_awaited));
        if tokio::time::timeout(timeout, applied).await.is_ok() {
            return;
        }
        self.mounts.send_modify(|all| {
            for late in all.values_mut().filter(|mount| is_awaited(mount)) {
                late.set_state(MountState::Late);
                late.due_index = index;
            }
        });
    }

    /// Notes that a mount with an open transaction is looking for the leader.
    pub(crate) fn expect_reclaim(&self) {
        *self.reclaim_until.lock() = Some(Instant::now() + RECLAIM_TIMEOUT);
    }

    /// Delays the first writes after an election, if a mount is about to reclaim the write lock.
    /// Any other commit would invalidate its transaction, which a program cannot retry.
    pub(crate) async fn wait_for_reclaim(&self) {
        let until = *self.reclaim_until.lock();
        if let Some(until) = until.filter(|until| *until > Instant::now()) {
            Box::pin(tokio::time::sleep_until(until.into())).await;
        }
    }

    pub(crate) fn status(&self, lease: MountLease, index: u64) -> MountsStatus {
        let age = |(text, at): &(String, Instant)| (text.clone(), at.elapsed());
        let all = self.mounts.borrow().clone();
        let status = |mount: &ConnectedMount| MountStatus {
            name: mount.name.clone(),
            address: mount.address,
            state: mount.state,
            state_age: mount.state_since.elapsed(),
            applied_index: mount.applied_index,
            lag_entries: index.saturating_sub(mount.applied_index),
            has_write_lock: mount.has_write_lock,
            wants_lease: all
                .values()
                .any(|other| other.id == mount.id && other.wants_lease),
            has_lease: lease.holder == Some(mount.id.0),
            rejection: mount.rejection.as_ref().map(age),
        };
        MountsStatus {
            mounts: all
                .values()
                .filter(|mount| !mount.is_control)
                .map(status)
                .collect(),
            silent: self.silent.lock().iter().map(age).collect(),
            lease_epoch: lease.epoch,
            is_leased: lease.holder.is_some(),
        }
    }
}

/// How long a silent mount is reported. Its host may have been retired.
pub(crate) const SILENCE_AGE_MAX: Duration = Duration::from_secs(600);
const SILENT_MOUNTS_MAX: usize = 16;
const NAME_CHARACTERS_MAX: usize = 128;
const CAUSE_CHARACTERS_MAX: usize = 512;
/// The delay that a frozen mount causes for one commit of another.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay per commit that does not count: ample for a mount in the same region.
const FREE_DELAY: Duration = Duration::from_millis(10);
/// Longer delays may take one part in this many of the time.
const ALLOWANCE_RATIO: u32 = 20;
/// Several rounds of a mount's search for the leader.
const RECLAIM_TIMEOUT: Duration = Duration::from_millis(400);

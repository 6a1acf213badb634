//! The registry of the mounts that are connected to this node while it is the leader, and
//! the wait for them that precedes the acknowledgement of a commit.

mod read_leases;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::timeout_at;

pub(crate) use read_leases::LeaseHolder;
use read_leases::ReadLeases;
use wallaby_mount_protocol::{CommandState, MountId, READ_LEASE_TIME, Report};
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
    /// Locked after `mounts`, whose subscribers are woken when a lease ends early.
    read_leases: Mutex<ReadLeases>,
    /// An index that includes every acknowledged commit, while any mount is connected.
    required_index: AtomicU64,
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
    /// Whether the connection is about to end, so that it gets no further read lease.
    is_leaving: bool,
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
            is_leaving: false,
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

    const fn holder(&self) -> LeaseHolder {
        LeaseHolder {
            id: self.id.0,
            may_write: self.may_write,
        }
    }

    /// Whether this is the connection of `holder`, and has applied the commit at `index`.
    fn covers(&self, holder: LeaseHolder, index: u64) -> bool {
        !self.is_control && self.holder() == holder && self.applied_index >= index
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
    holder: LeaseHolder,
}

impl MountRegistration<'_> {
    /// Returns `None` if a later connection of the same mount has replaced this one.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut ConnectedMount) -> T) -> Option<T> {
        let mounts = &self.registry.mounts;
        let mut result = None;
        mounts.send_modify(|all| result = all.get_mut(&self.connection).map(change));
        result
    }

    pub(crate) const fn holder(&self) -> LeaseHolder {
        self.holder
    }

    /// Records a renewal by a mount that has applied `index`. Returns `false` if the mount lags,
    /// because its lease would delay each commit in vain.
    pub(crate) fn renew_lease(&self, index: u64) -> bool {
        let renew = |mount: &mut ConnectedMount| {
            if index > mount.applied_index {
                mount.record_applied(index);
            }
            let keeps_up = mount.state == MountState::Current || index >= self.required_index();
            let is_renewed = keeps_up && !mount.is_leaving;
            if is_renewed {
                self.registry.record_read_lease(self.holder);
            }
            is_renewed
        };
        self.update(renew) == Some(true)
    }

    /// The commit without which a read lease that is granted now is not valid.
    pub(crate) fn required_index(&self) -> u64 {
        self.registry.required_index.load(Ordering::SeqCst)
    }

    /// Has no effect if a later connection of the same mount has replaced this one.
    pub(crate) fn end_lease(&self) {
        self.update(|_| self.registry.read_leases.lock().end(self.holder));
    }

    /// Denies all further renewals, and returns whether this connection has a read lease.
    pub(crate) fn stop_renewals(&self) -> bool {
        let stop = |mount: &mut ConnectedMount| {
            mount.is_leaving = true;
            !mount.is_control && self.has_lease()
        };
        self.update(stop) == Some(true)
    }

    pub(crate) async fn wait_lease_ended(&self) {
        let mut mounts = self.registry.mounts.subscribe();
        drop(mounts.wait_for(|_| !self.has_lease()).await);
    }

    fn has_lease(&self) -> bool {
        let leases = self.registry.read_leases.lock();
        leases.expiry(|holder| holder == self.holder).is_some()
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
        let holder = mount.holder();
        self.mounts.send_modify(|all| {
            if !mount.is_control {
                self.read_leases.lock().end(holder);
            }
            all.retain(|_, other| {
                (other.id, other.is_control) != (mount.id, mount.is_control)
                    || other.may_write && !mount.may_write
            });
            all.insert(connection, mount);
        });
        MountRegistration {
            registry: self,
            connection,
            holder,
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
        drop(timeout_at(deadline.into(), returned).await);
    }

    /// Whether any mount is connected, or may still have a read lease.
    pub(crate) fn has_readers(&self) -> bool {
        let is_connected = !self.mounts.borrow().is_empty();
        is_connected || self.read_leases.lock().expiry(|_| true).is_some()
    }

    /// Makes the commit at `index` a condition of all later read leases.
    pub(crate) fn require(&self, index: u64) {
        self.required_index.fetch_max(index, Ordering::SeqCst);
    }

    /// Records a read lease that this node or another leader grants.
    pub(crate) fn record_read_lease(&self, holder: LeaseHolder) {
        self.read_leases.lock().renew(holder);
    }

    /// Waits until each mount has applied a commit, or is late and has no read lease.
    ///
    /// A user who may only read must not be able to throttle the writers. Those mounts therefore
    /// share one allowance for delays, which reconnecting does not renew.
    pub(crate) async fn wait_applied(&self, index: u64) {
        self.require(index);
        // Later renewals include the commit, so only the leases that exist now can matter.
        let deadline = Instant::now() + READ_LEASE_TIME;
        self.wait_for_group(index, true, deadline).await;
        let now = Instant::now();
        let full_at = self
            .allowance_full_at
            .lock()
            .map_or(now, |full_at| full_at.max(now));
        let allowance = READ_LEASE_TIME.saturating_sub((full_at - now) / ALLOWANCE_RATIO);
        self.wait_for_group(index, false, deadline.min(now + FREE_DELAY + allowance))
            .await;
        let used = now.elapsed().saturating_sub(FREE_DELAY).min(allowance);
        // Commits that wait at the same time are charged once.
        let mut charged = self.allowance_full_at.lock();
        *charged = (*charged).max(Some(full_at + used * ALLOWANCE_RATIO));
    }

    async fn wait_for_group(&self, index: u64, may_write: bool, deadline: Instant) {
        let is_awaited =
            |mount: &ConnectedMount| mount.may_write == may_write && mount.is_awaited(index);
        let late_at = Instant::now() + APPLY_TIMEOUT;
        let mut mounts = self.mounts.subscribe();
        let applied = mounts.wait_for(|all| !all.values().any(is_awaited));
        let is_applied = timeout_at(late_at.min(deadline).into(), applied)
            .await
            .is_ok();
        if !is_applied && late_at <= deadline {
            self.mounts.send_modify(|all| {
                for late in all.values_mut().filter(|mount| is_awaited(mount)) {
                    late.set_state(MountState::Late);
                    late.due_index = late.due_index.max(index);
                }
            });
        }
        loop {
            let expiry = {
                let all = mounts.borrow_and_update();
                let is_behind = |holder| !all.values().any(|mount| mount.covers(holder, index));
                let leases = self.read_leases.lock();
                leases.expiry(|holder| holder.may_write == may_write && is_behind(holder))
            };
            let Some(expiry) = expiry.filter(|_| Instant::now() < deadline) else {
                return;
            };
            let _ = timeout_at(expiry.min(deadline).into(), mounts.changed()).await;
        }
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
/// How long a commit waits for a mount that has no read lease, before that counts as late.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay per commit that does not count: ample for a mount in the same region.
const FREE_DELAY: Duration = Duration::from_millis(10);
/// Longer delays may take one part in this many of the time.
const ALLOWANCE_RATIO: u32 = 20;
/// Several rounds of a mount's search for the leader.
const RECLAIM_TIMEOUT: Duration = Duration::from_millis(400);

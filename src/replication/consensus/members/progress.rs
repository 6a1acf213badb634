//! Polls the replication progress and health report of every member.
//!
//! Each node polls every other node, so the last known state of a failed member is available on all
//! nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::consensus::Consensus;
use crate::leadership::successor::Candidate;
use crate::peers::transfers::Transfers;
use crate::peers::wire::Greeting;
use crate::raft::membership;
use wallaby_pages::SyncLatency;
use wallaby_raft_log::log::Log;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::Check;
use wallaby_runtime::health::report::HealthReport;
use wallaby_runtime::peers::call::{CallError, Rejection, call};
use wallaby_runtime::request;
use wallaby_runtime::status::{MemberStatus, Progress};
use wallaby_runtime::tasks::timers::{Polling, Timer};
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::disk::reservation::{Offer, Reservation};
use wallaby_store::disk::space::{DiskSpace, PURGE_TIMEOUT};
use wallaby_store::open::Store;
use wallaby_store::writer_thread::watches::Watches;
use wallaby_transport::TransportError;

/// A node's report of its own progress.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct ProgressReport {
    committed: u64,
    applied: u64,
    data: u64,
    hash: u128,
    /// Whether the node's disk is almost full.
    is_low_on_disk: bool,
    /// Whether a call to the node's disk is overdue, even for a disk that is known to be slow.
    is_disk_stalled: bool,
    /// The disk space that the node has available for transactions.
    offered: Offer,
}

/// The outcome of polling a member for its health.
#[derive(Clone, Debug, Default)]
pub struct PeerHealth {
    /// Whether the last poll failed.
    pub is_unreachable: bool,
    /// The error of the last poll, if it came from the transport.
    pub error: Option<TransportError>,
    /// Whether the node responded to the last poll that its replica is not open.
    pub is_closed: bool,
    /// Whether the member has lost its data: since its last report, a node with its name but
    /// another Raft ID has been seen.
    pub is_wiped: bool,
    /// The last report; `None` before the first one.
    pub report: Option<HealthReport>,
}

/// Polls a member for its progress and health.
#[derive(Debug, Deserialize, Serialize)]
pub struct ProgressRequest {
    /// If set, the member first purges its log to make space for a transaction of this size.
    pub purge_bytes: Option<u64>,
}
request!(Progress, Control, ProgressRequest => (ProgressReport, HealthReport));

#[derive(Clone, Copy, Debug)]
struct PolledProgress {
    progress: ProgressReport,
    at: SystemTime,
    /// The commit index at the time of the poll. Measuring lag against the current commit index
    /// would count everything written since the poll as lag.
    committed: u64,
    unreachable_since: Option<SystemTime>,
}

/// The last reports of the other members, by Raft ID, and the source of this node's own.
pub struct MembersProgress {
    polled: Mutex<BTreeMap<u64, PolledProgress>>,
    polled_at: Mutex<Instant>,
    reports: Mutex<BTreeMap<u64, PeerHealth>>,
    consensus: Arc<Consensus>,
    transfers: Arc<Transfers>,
    health: Arc<Health>,
    log: Log,
    applied_state: Arc<AppliedStateTracker>,
    watches: Watches,
    disk_space: Arc<DiskSpace>,
}

impl MembersProgress {
    pub(crate) fn new(
        env: &Environment,
        store: &Store,
        consensus: &Arc<Consensus>,
        transfers: &Arc<Transfers>,
    ) -> Arc<Self> {
        Arc::new(Self {
            polled: Mutex::default(),
            polled_at: Mutex::new(Instant::now()),
            reports: Mutex::default(),
            consensus: Arc::clone(consensus),
            transfers: Arc::clone(transfers),
            health: Arc::clone(&env.health),
            log: store.log.clone(),
            applied_state: Arc::clone(&store.applied_state),
            watches: store.watches.clone(),
            disk_space: Arc::clone(&store.disk_space),
        })
    }

    /// Records a member's report.
    fn record(&self, id: u64, progress: ProgressReport, report: HealthReport, committed: u64) {
        let health = PeerHealth {
            report: Some(report),
            ..PeerHealth::default()
        };
        self.reports.lock().insert(id, health);
        let at = SystemTime::now();
        let polled = PolledProgress {
            progress,
            at,
            committed,
            unreachable_since: None,
        };
        self.polled.lock().insert(id, polled);
    }

    /// Records that a member did not reply.
    fn record_failure(&self, id: u64, error: CallError) {
        let mut health = self.reports.lock();
        let peer = health.entry(id).or_default();
        peer.is_unreachable = true;
        peer.is_closed = matches!(error, CallError::Rejected(Rejection::NotRunning));
        peer.error = match error {
            CallError::Transport(error) => Some(error),
            _ => None,
        };
        drop(health);
        if let Some(polled) = self.polled.lock().get_mut(&id) {
            polled.unreachable_since.get_or_insert_with(SystemTime::now);
        }
    }

    /// Marks member `id` as wiped, after a node with another Raft ID was seen under its name. The
    /// mark is set only if the last poll of the member failed: a member that still responds has its
    /// data, and the other node merely has a duplicate name.
    pub(crate) fn record_wiped(&self, id: u64) {
        if let Some(peer) = self.reports.lock().get_mut(&id) {
            peer.is_wiped = peer.is_unreachable;
        }
    }

    /// Drops the state of nodes that are not in `members`.
    fn retain(&self, members: &[MemberStatus]) {
        let is_member = |id: u64| members.iter().any(|member| member.raft_id == id);
        self.polled.lock().retain(|id, _| is_member(*id));
        self.reports.lock().retain(|id, _| is_member(*id));
    }

    /// Returns the outcome of the last health poll of a member.
    pub fn health(&self, id: u64) -> PeerHealth {
        self.reports.lock().get(&id).cloned().unwrap_or_default()
    }

    fn of(&self, id: u64) -> Option<PolledProgress> {
        self.polled.lock().get(&id).copied()
    }

    /// Returns whether a member last reported a stalled disk.
    pub(crate) fn is_disk_stalled(&self, id: u64) -> bool {
        self.of(id)
            .is_some_and(|polled| polled.progress.is_disk_stalled)
    }

    /// Returns whether a member last reported a slow disk.
    pub fn is_disk_slow(&self, id: u64) -> bool {
        self.has_reported(id, Check::DiskSlow)
    }

    /// Returns whether `check` has failed in a member's last report.
    pub(crate) fn has_reported(&self, id: u64, check: Check) -> bool {
        let health = self.reports.lock();
        let report = health.get(&id).and_then(|health| health.report.as_ref());
        report.is_some_and(|report| report.problems.iter().any(|(failed, _)| *failed == check))
    }

    /// Returns the other members that replied to the last poll, and whose disks responded.
    pub fn healthy_peers(&self) -> Vec<u64> {
        let polled = self.polled.lock();
        let healthy = polled
            .iter()
            .filter(|(_, peer)| peer.unreachable_since.is_none() && !peer.progress.is_disk_stalled);
        healthy.map(|(id, _)| *id).collect()
    }

    /// Returns the other members that respond, and report an almost full disk.
    pub(crate) fn low_on_disk(&self) -> Vec<u64> {
        let polled = self.polled.lock();
        let low = polled
            .iter()
            .filter(|(_, peer)| peer.unreachable_since.is_none() && peer.progress.is_low_on_disk);
        low.map(|(id, _)| *id).collect()
    }

    /// Returns a member's reported disk space minus what was proposed since the report, or `None`
    /// if the member is not responding.
    pub(crate) fn offered(&self, id: u64) -> Option<Offer> {
        let polled = self.of(id)?;
        let is_responding = polled.unreachable_since.is_none();
        is_responding.then_some(polled.progress.offered)
    }

    /// Deducts the disk space of a new proposal from every member's last report.
    pub(crate) fn spend(&self, required: Reservation) {
        for polled in self.polled.lock().values_mut() {
            let space = &mut polled.progress.offered.space;
            *space = space.without(required);
        }
    }

    /// Returns the highest commit index that any member has reported.
    fn reported_committed(&self) -> u64 {
        let polled = self.polled.lock();
        let committed = polled.values().map(|polled| polled.progress.committed);
        committed.max().unwrap_or(0)
    }

    /// Polls the other members periodically until the node fails.
    pub(crate) async fn poll_members(self: Arc<Self>) {
        while self.health.failure().is_none() {
            self.retain(&self.consensus.known_members());
            // Concurrently, so that a dead member does not delay the reports of the others.
            tokio::join!(
                self.poll_all_progress(POLL_TIMEOUT),
                self.health.timers.wait(Timer::Progress)
            );
        }
    }

    /// Returns this node's own progress.
    pub fn progress_report(&self) -> ProgressReport {
        let db_stats = *self.watches.db_stats.borrow();
        ProgressReport {
            committed: self.known_committed(),
            applied: self.applied_state.positions().index(),
            data: db_stats.data_index,
            hash: db_stats.hash,
            is_low_on_disk: self.disk_space.low_space_warning().is_some(),
            is_disk_stalled: self.health.disk.is_unresponsive(),
            offered: self.own_offer(),
        }
    }

    /// Returns the disk space that this node has available for further transactions.
    pub(crate) fn own_offer(&self) -> Offer {
        let limits = self.disk_space.limits();
        Offer {
            space: self.disk_space.advertised(self.watches.database_bytes()),
            database_bytes_max: limits.database_bytes_max,
            free_bytes: limits.free_bytes,
        }
    }

    /// Polls the members if their reports are out of date. That happens only in a named group whose
    /// periodic polling is slowed down or off.
    pub async fn refresh(&self) {
        if self.is_outdated() {
            // A leader skips the members that do not acknowledge its heartbeats, because polling
            // them would only run into the timeout. A follower cannot tell, and polls all.
            let is_leader = self.consensus.raft().is_leader();
            let may_reply = |id, _| !is_leader || self.consensus.is_responsive(id);
            self.poll_selected(&may_reply, POLL_TIMEOUT / 2).await;
            *self.polled_at.lock() = Instant::now();
        }
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.health.timers.polling() != Polling::Full
            && self.polled_at.lock().elapsed() > Timer::Progress.period()
    }

    /// Polls all other members concurrently.
    pub async fn poll_all_progress(&self, timeout: Duration) {
        self.poll_selected(&|_, _| true, timeout).await;
        *self.polled_at.lock() = Instant::now();
    }

    /// Polls the members that `select` accepts, given the Raft ID and whether the last poll got a
    /// reply. Returns the members whose last poll has failed.
    pub async fn poll_selected(
        &self,
        select: &(dyn Fn(u64, Option<bool>) -> bool + Sync),
        timeout: Duration,
    ) -> Vec<u64> {
        let has_replied = |id: u64| {
            self.reports
                .lock()
                .get(&id)
                .map(|peer| !peer.is_unreachable)
        };
        let members = self.consensus.known_members();
        let selected = members
            .iter()
            .filter(|member| select(member.raft_id, has_replied(member.raft_id)));
        join_all(selected.map(|member| self.poll_progress(member, timeout))).await;
        let ids = members.iter().map(|member| member.raft_id);
        ids.filter(|id| has_replied(*id) == Some(false)).collect()
    }

    /// Polls one member and records its report or its failure to reply.
    async fn poll_progress(&self, member: &MemberStatus, timeout: Duration) {
        if member.raft_id != self.consensus.raft_id() {
            self.poll_with(member, None, timeout).await;
        }
    }

    /// Has a member purge its log for a transaction of `needed_bytes`, and then polls it.
    pub(crate) async fn purge_member(&self, member: &MemberStatus, needed_bytes: u64) {
        if member.raft_id == self.consensus.raft_id() {
            return self.disk_space.purge_for(needed_bytes).await;
        }
        self.poll_with(member, Some(needed_bytes), PURGE_TIMEOUT + POLL_TIMEOUT)
            .await;
    }

    async fn poll_with(&self, member: &MemberStatus, purge_bytes: Option<u64>, timeout: Duration) {
        let peer = self.consensus.peer(member);
        let committed = self.committed();
        let id = member.raft_id;
        match call(&peer, &ProgressRequest { purge_bytes }, timeout).await {
            Ok((progress, health)) => self.record(id, progress, health, committed),
            // This includes a node that responds but has not started Raft, and so cannot vote.
            Err(error) => self.record_failure(id, error),
        }
    }

    /// Returns the last known progress of a member.
    pub fn progress_of(&self, id: u64) -> Option<Progress> {
        if id == self.consensus.raft_id() {
            return Some(self.progress(self.progress_report(), self.committed(), None, None));
        }
        let polled = self.of(id)?;
        let contact = self.last_raft_contact(id).max(Some(polled.at));
        let committed = match polled.unreachable_since {
            None => polled.committed,
            Some(_) => self.committed(),
        };
        Some(self.progress(
            polled.progress,
            committed,
            contact,
            polled.unreachable_since,
        ))
    }

    fn progress(
        &self,
        progress: ProgressReport,
        committed: u64,
        last_contact: Option<SystemTime>,
        unreachable_since: Option<SystemTime>,
    ) -> Progress {
        Progress {
            applied_index: progress.applied,
            lag_entries: committed.saturating_sub(progress.applied),
            lag_bytes: self.log.bytes_between(progress.applied, committed),
            data_index: progress.data,
            database_hash: format!("{:032x}", progress.hash),
            is_low_on_disk: progress.is_low_on_disk,
            free_bytes: Some(progress.offered.free_bytes).filter(|bytes| *bytes < u64::MAX),
            last_contact,
            unreachable_since,
        }
    }

    /// Returns the highest commit index known to this node or reported by another member.
    fn committed(&self) -> u64 {
        self.reported_committed().max(self.known_committed())
    }

    fn known_committed(&self) -> u64 {
        let metrics = self.consensus.raft().metrics();
        let metrics = metrics.borrow_watched();
        metrics.cluster_committed.map_or(0, |id| id.index)
    }

    /// Returns the time of the last Raft contact with a member. The leader has one for each
    /// follower, and a follower only for the leader.
    fn last_raft_contact(&self, id: u64) -> Option<SystemTime> {
        let since_contact = if self.consensus.leader_view().leader == Some(id) {
            self.consensus.contact().since_contact()?
        } else {
            self.consensus.silence_of(id)?
        };
        SystemTime::now().checked_sub(since_contact)
    }
    /// Probes a member and fills in its reachability, version and progress.
    pub async fn probe(&self, mut member: MemberStatus, timeout: Duration) -> MemberStatus {
        let started = Instant::now();
        if member.raft_id == self.consensus.raft_id() {
            member.reachable = true;
            member.catch_up = self.transfers.catch_up();
            member.version = env!("CARGO_PKG_VERSION").to_owned();
            member.elapsed = started.elapsed();
            member.progress = self.progress_of(member.raft_id);
            return member;
        }
        let greeting = Greeting {
            raft_id: self.consensus.raft_id(),
            member: self.consensus.member().clone().into(),
            bootstrap_expect: 0,
            caller: None,
        };
        let peer = self.consensus.peer(&member);
        let greeting = call(&peer, &greeting, timeout);
        let (reply, ()) = tokio::join!(greeting, self.poll_progress(&member, timeout));
        member.progress = self.progress_of(member.raft_id);
        match reply {
            Ok(reply) => {
                member.reachable = true;
                member.catch_up = reply.catch_up;
                member.version = reply.version;
                member.elapsed = started.elapsed();
            }
            Err(error) => {
                member.leader = false;
                member.error = Some(error.to_string());
            }
        }
        member
    }

    /// Describes the other voters as successors of this leader, in the order of their Raft IDs.
    pub(crate) fn candidates(&self) -> BTreeMap<u64, Candidate> {
        let config = membership(self.consensus.raft());
        let me = self.consensus.raft_id();
        let others = config.voter_ids().filter(|id| *id != me);
        others.map(|id| (id, self.candidate(id))).collect()
    }

    /// Describes a member as a successor of this leader.
    pub(crate) fn candidate(&self, id: u64) -> Candidate {
        let has_slow_disk = self.is_disk_slow(id);
        // A fast append to a disk that is now slow dates from before the slowdown.
        let is_current = |time: &Duration| !has_slow_disk || *time >= SyncLatency::SLOW;
        Candidate {
            is_responsive: self.consensus.is_responsive(id),
            has_stalled_disk: self.is_disk_stalled(id),
            has_slow_disk,
            has_disk_space: self.of(id).map(|polled| !polled.progress.is_low_on_disk),
            free_bytes: self.offered(id).map_or(0, |offered| offered.free_bytes),
            append_time: self.consensus.append_time(id).filter(is_current),
            matched_index: self.matched_index(id),
            ..Candidate::default()
        }
    }

    /// On the leader, the index up to which a member's log is known to match.
    pub(crate) fn matched_index(&self, id: u64) -> u64 {
        let metrics = self.consensus.raft().metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|all| *all.get(&id)?);
        matched.map_or(0, |at| at.index)
    }

    /// The log index of the newest snapshot that this node has sent to a member.
    pub(crate) fn newest_snapshot_index(&self) -> u64 {
        self.transfers.newest_sent_index()
    }
}

const POLL_TIMEOUT: Duration = Duration::from_secs(1);

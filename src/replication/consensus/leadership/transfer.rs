//! Transfers leadership to another voter.
//!
//! Once a transfer has started, Raft accepts no more proposals in that term, even if the transfer
//! fails. The leader therefore starts it only when no proposal is in flight and the successor has
//! the whole log, so that the successor wins in one round of voting. Meanwhile, writes wait in the
//! routing layer. A leader whose disk is stalled resigns instead; see `resignation`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;

use crate::consensus::Consensus;
use crate::error::StepDownError;
use crate::leadership::election::Elections;
use crate::leadership::resignation::Resignation;
use crate::leadership::successor::{Reason, choose};
use crate::members::add_member::MemberChanges;
use crate::members::progress::MembersProgress;
use crate::raft::membership;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::health::Health;
use wallaby_runtime::tasks::Tasks;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::commit::in_flight::InFlight;
use wallaby_store::open::Store;
use wallaby_transport::BoxFuture;

/// Hooks for the work outside this crate that must finish before leadership is transferred.
pub trait TransferHooks: Send + Sync {
    /// Whether a reader of the log, such as the archive, has yet to reach `index`.
    fn needs_log_up_to(&self, index: u64) -> bool;

    /// Ends whatever holds the write lock, well before `deadline`. New writes are already paused.
    /// Returns `false` if that needs a rollback, and the caller does not allow one.
    fn release_write_lock(&self, deadline: Instant, may_abort: bool) -> BoxFuture<'_, bool>;
}

/// Pauses writes. Dropping the guard resumes them unless `kept` is set.
struct WritePause<'a> {
    consensus: &'a Consensus,
    kept: bool,
}

impl<'a> WritePause<'a> {
    fn new(consensus: &'a Consensus, term: u64) -> Self {
        consensus.pause_writes(term);
        Self {
            consensus,
            kept: false,
        }
    }
}

impl Drop for WritePause<'_> {
    fn drop(&mut self) {
        if !self.kept {
            self.consensus.resume_writes();
        }
    }
}

/// Hands the leadership of one replica to another voter.
pub struct LeadershipTransfer {
    consensus: Arc<Consensus>,
    elections: Arc<Elections>,
    progress: Arc<MembersProgress>,
    member_changes: Arc<MemberChanges>,
    health: Arc<Health>,
    tasks: Tasks,
    applied_state: Arc<AppliedStateTracker>,
    in_flight: Arc<InFlight>,
    resignation: Arc<Resignation>,
    hooks: Arc<dyn TransferHooks>,
    moved_term: Mutex<Option<u64>>,
}

impl LeadershipTransfer {
    pub(crate) fn new(
        env: &Environment,
        store: &Store,
        consensus: &Arc<Consensus>,
        elections: &Arc<Elections>,
        progress: &Arc<MembersProgress>,
        member_changes: &Arc<MemberChanges>,
        hooks: &Arc<dyn TransferHooks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            consensus: Arc::clone(consensus),
            elections: Arc::clone(elections),
            progress: Arc::clone(progress),
            member_changes: Arc::clone(member_changes),
            health: Arc::clone(&env.health),
            tasks: env.tasks.clone(),
            applied_state: Arc::clone(&store.applied_state),
            in_flight: Arc::clone(&store.in_flight),
            resignation: Resignation::new(env, consensus, progress),
            hooks: Arc::clone(hooks),
            moved_term: Mutex::default(),
        })
    }

    /// Transfers leadership to the member named `to`, or to the most suitable voter. With `wait`,
    /// returns only after another node has become the leader.
    pub async fn step_down(
        self: &Arc<Self>,
        to: Option<String>,
        wait: bool,
        timeout: Duration,
    ) -> Result<(), StepDownError> {
        if !self.consensus.raft().is_leader() {
            return Err(StepDownError::NotLeader);
        }
        self.successor(to.as_deref())?;
        let owned = Arc::clone(self);
        let transfer = async move { owned.transfer_to(to, timeout).await };
        let transfer = self.tasks.run("transfer leadership", transfer);
        if !wait {
            return Ok(());
        }
        transfer.await?
    }

    /// Like [`Self::step_down`], for an operator, whose choice outranks `--leader-priority`.
    pub async fn move_leader(
        self: &Arc<Self>,
        to: Option<String>,
        wait: bool,
        timeout: Duration,
    ) -> Result<(), StepDownError> {
        let (term, _) = self.consensus.leader_view().vote;
        self.step_down(to, wait, timeout).await?;
        *self.moved_term.lock() = Some(self.consensus.leader_view().vote.0.max(term + 1));
        Ok(())
    }

    /// The term that began with the last [`Self::move_leader`], in which the operator's choice of
    /// leader overrides `--leader-priority`.
    pub fn moved_term(&self) -> Option<u64> {
        *self.moved_term.lock()
    }

    /// Transfers leadership to the named voter, unless that lags or a transaction stays open.
    /// Returns whether it has done so.
    pub async fn offer(&self, name: &str) -> Result<bool, StepDownError> {
        let to = self.successor(Some(name))?;
        self.progress.refresh().await;
        // A new leader serves nothing until it has applied its log.
        let progress = self.progress.progress_of(to);
        if progress.is_none_or(|progress| progress.lag_entries > NEAR_ENTRIES) {
            return Ok(false);
        }
        match self.transfer(Some(name), WRITE_PAUSE_MAX, false).await {
            Ok(leader) if leader == to => Ok(true),
            Ok(_) => Err(StepDownError::ElectionTimeout),
            Err(error @ (StepDownError::CatchUpTimeout | StepDownError::ElectionTimeout)) => {
                Err(error)
            }
            // The other errors normally occur before Raft's transfer starts, so this node still
            // leads and has paused writes briefly at most.
            Err(_) => Ok(false),
        }
    }

    /// Transfers leadership before shutdown if another voter is responsive, so that the cluster
    /// does not have to wait for an election timeout. If the transfer fails, a normal election
    /// follows.
    pub async fn step_down_for_shutdown(self: &Arc<Self>) {
        // Even if the transfer fails, a node that is shutting down must not start an election.
        self.elections.withdraw();
        let successor = choose(Reason::Shutdown, self.progress.candidates());
        if !self.consensus.raft().is_leader() || successor.is_none() {
            return;
        }
        match self.step_down(None, true, WRITE_PAUSE_MAX).await {
            Ok(()) => tracing::info!("leadership transferred"),
            Err(StepDownError::NotLeader) => {}
            Err(error) => tracing::info!(%error, "failed to transfer leadership"),
        }
    }

    /// Returns the Raft id of the named voter, or of the best successor.
    fn successor(&self, to: Option<&str>) -> Result<u64, StepDownError> {
        let Some(name) = to else {
            let best = choose(Reason::StepDown, self.progress.candidates());
            return best.ok_or(StepDownError::NoSuccessor);
        };
        let config = membership(self.consensus.raft());
        let found = config.nodes().find(|(_, node)| node.name == name);
        let (id, _) = found.ok_or(StepDownError::UnknownNode)?;
        if *id == self.consensus.raft_id() {
            return Err(StepDownError::AlreadyLeader);
        }
        if !config.voter_ids().any(|voter| voter == *id) {
            return Err(StepDownError::NonVoter);
        }
        Ok(*id)
    }

    async fn transfer_to(
        &self,
        name: Option<String>,
        timeout: Duration,
    ) -> Result<(), StepDownError> {
        let disk = &self.health.disk;
        let transferred = if disk.is_unresponsive() {
            self.resignation.resign().await
        } else {
            match self.transfer(name.as_deref(), timeout, true).await {
                // The in-flight proposal is waiting for this node's disk.
                Err(StepDownError::CatchUpTimeout) if disk.is_stalled() => {
                    self.resignation.resign().await
                }
                transferred => transferred,
            }
        };
        match transferred? {
            leader if leader == self.consensus.raft_id() => Err(StepDownError::Reelected),
            // A different node won. Route the request to it, so that it transfers leadership in
            // turn.
            leader if name.is_some_and(|name| name != self.consensus.name_of(leader)) => {
                Err(StepDownError::NotLeader)
            }
            _ => Ok(()),
        }
    }

    /// Returns the Raft id of the next leader, which may not be the intended one.
    async fn transfer(
        &self,
        name: Option<&str>,
        timeout: Duration,
        may_abort: bool,
    ) -> Result<u64, StepDownError> {
        let deadline = Instant::now() + timeout;
        // Wait for any membership change to finish.
        let change_lock =
            tokio::time::timeout(timeout, self.member_changes.change_lock.lock()).await;
        let Ok(_guard) = change_lock else {
            return Err(StepDownError::ChangeInProgress);
        };
        // That change may have replaced the member that had this name.
        let to = self.successor(name)?;
        if self.progress.is_disk_stalled(to) {
            // The report may be out of date.
            self.progress
                .poll_all_progress(self.consensus.election_timeout())
                .await;
            if self.progress.is_disk_stalled(to) {
                return Err(StepDownError::TargetStalled);
            }
        }
        let behind = |lag: u64| {
            let last = self
                .consensus
                .raft()
                .metrics()
                .borrow_watched()
                .last_log_index;
            self.progress.matched_index(to).saturating_add(lag) < last.unwrap_or(0)
        };
        // Let the successor get close before pausing writes, to keep the pause short.
        while behind(NEAR_ENTRIES) {
            if Instant::now() > deadline || !self.consensus.raft().is_leader() {
                return Err(StepDownError::TooFarBehind);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        self.wait_for_log_readers(remaining / 2).await;
        let term = {
            let metrics = self.consensus.raft().metrics();
            let metrics = metrics.borrow_watched();
            if !metrics.state.is_leader() {
                return Err(StepDownError::NotLeader);
            }
            metrics.vote.leader_id.term
        };
        let mut pause = WritePause::new(&self.consensus, term);
        if !self.hooks.release_write_lock(deadline, may_abort).await {
            return Err(StepDownError::ChangeInProgress);
        }
        let pause_max = WRITE_PAUSE_MAX + self.health.disk.sync_time() * 2;
        let pause_deadline = deadline.min(Instant::now() + pause_max);
        while self.in_flight.is_active() || behind(0) {
            if Instant::now() > pause_deadline || !self.consensus.raft().is_leader() {
                return Err(StepDownError::CatchUpTimeout);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        pause.kept = true;
        self.elect(to, term, deadline).await
    }

    /// Has a successor with the whole log stand for election, and waits for the next leader.
    async fn elect(&self, to: u64, term: u64, deadline: Instant) -> Result<u64, StepDownError> {
        assert_ne!(
            to,
            self.consensus.raft_id(),
            "the successor is another voter"
        );
        assert_eq!(
            self.consensus.paused_term(),
            term,
            "writes are paused during a transfer"
        );
        self.consensus.contact().record_transfer();
        tracing::info!(
            successor = self.consensus.name_of(to),
            "transferring leadership"
        );
        let triggered = self.consensus.raft().trigger().transfer_leader(to).await;
        triggered.map_err(Box::new)?;
        // If the successor does not respond, allow enough time for a normal election.
        let deadline = deadline.max(Instant::now() + self.consensus.contact_timeout());
        while Instant::now() < deadline {
            if let Some(leader) = self.consensus.next_leader(term) {
                return Ok(leader);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(StepDownError::ElectionTimeout)
    }

    /// Waits until the readers of this leader's log, such as the archive, have the commits that
    /// members received only in a snapshot. Such a member lacks those entries in its log, so the
    /// reader would have a gap if that member became the leader. Writes continue meanwhile.
    ///
    /// Gives up after `timeout`, because availability matters more than the gap.
    pub(crate) async fn wait_for_log_readers(&self, timeout: Duration) {
        // A reader does not advance over entries that are not commits.
        let commit = self.applied_state.positions().data;
        let needed = commit.map_or(0, |commit| {
            commit.index.min(self.progress.newest_snapshot_index())
        });
        let deadline = Instant::now() + timeout;
        while self.hooks.needs_log_up_to(needed)
            && self.consensus.raft().is_leader()
            && Instant::now() < deadline
        {
            tokio::time::sleep(READER_POLL_INTERVAL).await;
        }
    }
}

/// The maximum lag at which writes are paused: the batches of a few heartbeat intervals.
const NEAR_ENTRIES: u64 = 64;
pub(crate) const READER_POLL_INTERVAL: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest write pause. A healthy quorum commits a batch in much less time.
const WRITE_PAUSE_MAX: Duration = Duration::from_secs(2);

//! Decides when this node stands for election.
//!
//! An election is four syncs in a row: the candidate and then the voters save the vote, and both
//! save it again once it has won. openraft's timer has a fixed period, so on slow disks each
//! election would be interrupted by the next. The timer is therefore off, and these rules apply:
//!
//! * A voter requests pre-votes from the moment that its leader's lease expires. A pre-vote writes
//!   nothing, and cannot disturb a leader that the others still follow.
//! * Once the voter has saved a vote, for any candidate, it gives that election time to finish.
//! * That time doubles with each term that commits nothing, because other disks may be slower.
//!
//! While a named group has a leader, its election task runs no timer. The host's heartbeat loop
//! wakes the task when it needs one. When a host fails, hundreds of groups lose their leader at
//! once, so a semaphore limits how many campaign at a time. Groups with a waiting client use a
//! separate semaphore, so that they do not queue behind idle groups.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use crate::consensus::Consensus;
use crate::rollback::RollbackGuard;
use wallaby_raft_log::log::Log;
use wallaby_raft_log::{TypeConfig, Vote};
use wallaby_runtime::environment::Environment;
use wallaby_runtime::health::Health;
use wallaby_runtime::tasks::Tasks;
use wallaby_store::data_dir::identity::random_u64;
use wallaby_store::open::Store;

/// The election in which this node has last voted.
struct Election {
    vote: Option<Vote>,
    /// This node starts no new election before this time, so that the current one can finish.
    deadline: Instant,
    /// The minimum time allowed for the election. It doubles with each new term, and is reset when
    /// a term commits an entry.
    backoff: Duration,
}

impl Election {
    /// Extends the deadline if the local vote has changed, and returns the time until the deadline.
    /// Returns zero once the elected leader has committed an entry.
    async fn time_left(&mut self, elections: &Elections) -> Duration {
        let lease = elections.consensus.election_timeout();
        let term = |vote: Option<Vote>| vote.map(|vote| vote.leader_id.term);
        while self.vote != elections.log.vote() {
            let previous = std::mem::replace(&mut self.vote, elections.log.vote());
            if term(previous) != term(self.vote) {
                self.backoff = (self.backoff * 2).min(BACKOFF_MAX).max(lease);
            }
            // Raft's core replies only after it has saved the vote.
            drop(elections.consensus.raft().with_raft_state(|_| ()).await);
            self.deadline = Instant::now() + self.backoff.max(elections.step_time());
        }
        let committed = elections
            .consensus
            .raft()
            .metrics()
            .borrow_watched()
            .cluster_committed;
        if committed
            .zip(self.vote)
            .is_some_and(|(id, vote)| id.leader_id == vote.leader_id)
        {
            self.deadline = Instant::now();
            self.backoff = Duration::ZERO;
        }
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// Starts the elections of one replica.
pub struct Elections {
    /// From when this replica may stand for election, if at all.
    stands_from: watch::Sender<Option<Instant>>,
    consensus: Arc<Consensus>,
    rollback_guard: Arc<RollbackGuard>,
    health: Arc<Health>,
    tasks: Tasks,
    log: Log,
    campaigns: Arc<Semaphore>,
    urgent_campaigns: Arc<Semaphore>,
    /// Whether the task waits without a timer.
    is_parked: AtomicBool,
    /// Whether a client has waited since the group last had a leader.
    is_urgent: AtomicBool,
}

impl Elections {
    pub(crate) fn new(
        env: &Environment,
        store: &Store,
        consensus: &Arc<Consensus>,
        rollback_guard: &Arc<RollbackGuard>,
    ) -> Arc<Self> {
        Arc::new(Self {
            // A replica that has just opened waits for one election timeout, so that an existing
            // leader has time to contact it.
            stands_from: watch::Sender::new(Some(Instant::now() + consensus.election_timeout())),
            consensus: Arc::clone(consensus),
            rollback_guard: Arc::clone(rollback_guard),
            health: Arc::clone(&env.health),
            tasks: env.tasks.clone(),
            log: store.log.clone(),
            campaigns: Arc::clone(&env.budgets.campaigns),
            urgent_campaigns: Arc::clone(&env.budgets.urgent_campaigns),
            is_parked: AtomicBool::new(false),
            is_urgent: AtomicBool::new(false),
        })
    }

    /// Runs until Raft stops, or the replica may no longer stand.
    pub async fn run(self: Arc<Self>) {
        let lease = self.consensus.election_timeout();
        let config = self.consensus.last_membership();
        if config.voter_ids().eq([self.consensus.raft_id()]) {
            self.begin_after(Duration::ZERO);
        }
        let mut candidacy = self.stands_from.subscribe();
        let mut election = Election {
            vote: self.log.vote(),
            deadline: Instant::now(),
            backoff: Duration::ZERO,
        };
        let mut retry_pause = RETRY_PAUSE_MIN;
        loop {
            let election_left = election.time_left(&self).await;
            let from = *candidacy.borrow_and_update();
            let Some(from) = from.filter(|_| !self.consensus.is_closing()) else {
                return self.consensus.raft().runtime_config().elect(false);
            };
            self.watch_transfer();
            if self.needs_no_timer() {
                retry_pause = RETRY_PAUSE_MIN;
                self.is_urgent.store(false, Ordering::Relaxed);
                self.is_parked.store(true, Ordering::Relaxed);
                drop(candidacy.changed().await);
                continue;
            }
            let left = election_left.max(self.leader_time_left());
            let pause = if !left.is_zero() {
                retry_pause = RETRY_PAUSE_MIN;
                // Add a random 2/64 to 9/64 of a lease. The lower bound gives the leases of the
                // other followers time to expire too, because they reject pre-votes until then.
                let sixty_fourths = 2 + u32::try_from(random_u64().unwrap_or(0) % 8).unwrap_or(0);
                left.min(lease) + lease * sixty_fourths / 64
            } else if from > Instant::now() {
                from.saturating_duration_since(Instant::now())
            } else {
                tokio::select! {
                    biased;
                    _ = candidacy.changed() => continue,
                    stood = self.stand(election.vote) => if stood.is_err() { return },
                }
                retry_pause = (retry_pause * 3 / 2).min(lease);
                retry_pause
            };
            drop(timeout(pause, candidacy.changed()).await);
        }
    }

    /// Requests pre-votes when it is this group's turn, unless `vote` has changed by then.
    async fn stand(&self, vote: Option<Vote>) -> Result<(), Fatal<TypeConfig>> {
        if !self.rollback_guard.may_stand().await {
            return Ok(());
        }
        let turn = if self.is_paced() {
            self.campaigns.acquire().await.ok()
        } else if self.is_urgent.load(Ordering::Relaxed) {
            self.urgent_campaigns.acquire().await.ok()
        } else {
            None
        };
        let mut view = self.consensus.watch_leader();
        if self.log.vote() != vote || !self.leave_leader() {
            return Ok(());
        }
        self.consensus.raft().trigger().elect(true).await?;
        // Hold the permit while the election makes progress, but only for a limited time. A group
        // without a quorum would otherwise keep other groups from campaigning.
        let turn_max = self.consensus.election_timeout() / if self.is_paced() { 2 } else { 4 };
        if turn.is_some() && timeout(turn_max, view.changed()).await.is_ok() {
            drop(
                timeout(
                    self.step_time(),
                    view.wait_for(|view| view.leader.is_some()),
                )
                .await,
            );
        }
        Ok(())
    }

    /// Whether this group's election has low priority: it is a named group that has had a leader,
    /// and no client is waiting for a new one.
    fn is_paced(&self) -> bool {
        self.consensus.shares_heartbeats()
            && !self.is_urgent.load(Ordering::Relaxed)
            && self.consensus.contact().last_sender().is_some()
    }

    /// The number of voters that stand for election before this one: those with a higher Raft ID,
    /// except the lost leader. Raft IDs are random, so the new leaders spread over the nodes.
    fn rank(&self) -> u32 {
        let lost = self
            .consensus
            .contact()
            .last_sender()
            .map(|leader| leader.node_id);
        let is_ahead = |id: u64| id > self.consensus.raft_id() && Some(id) != lost;
        self.consensus
            .last_membership()
            .voter_ids()
            .map(|id| u32::from(is_ahead(id)))
            .sum()
    }

    /// Records that a client is waiting for a leader, so that this group's election does not queue
    /// behind those of idle groups.
    pub fn hurry(&self) {
        if self.is_paced() {
            self.is_urgent.store(true, Ordering::Relaxed);
            self.stands_from.send_modify(|_| {});
        }
    }

    /// Whether the election task can sleep until the host's heartbeat loop wakes it. That holds in
    /// a named group, on a leader that is not transferring leadership and on a follower that has
    /// heard from its leader within half an election timeout.
    fn needs_no_timer(&self) -> bool {
        let is_recent = |silence| silence < self.consensus.election_timeout() / 2;
        self.consensus.shares_heartbeats()
            && if self.consensus.raft().is_leader() {
                self.log
                    .vote()
                    .is_some_and(|vote| vote.leader_id.term != self.consensus.paused_term())
            } else {
                self.leader_silence().is_some_and(is_recent)
            }
    }

    /// Wakes the sleeping election task if it needs a timer again. Called from the host's heartbeat
    /// loop.
    pub(crate) fn wake_if_needed(&self) {
        if !self.needs_no_timer() && self.is_parked.swap(false, Ordering::Relaxed) {
            self.stands_from.send_modify(|_| {});
        }
    }

    /// The time to allow for the next step of an election, estimated from this node's sync time.
    ///
    /// It includes up to two extra leases. On slow disks, the winner's first heartbeats may not be
    /// acknowledged within the lease, and it then sends none for two leases.
    fn step_time(&self) -> Duration {
        let lease = self.consensus.election_timeout();
        let sync_time = self.health.disk.sync_time();
        lease + sync_time + sync_time.min(lease) * 2
    }

    /// How long this node must still wait before it stands for election, because the leader was
    /// heard recently or has announced a leadership transfer.
    fn leader_time_left(&self) -> Duration {
        let lease = self.consensus.election_timeout();
        if self.consensus.raft().is_leader() {
            return lease;
        }
        let left = |limit: Duration, elapsed: Option<Duration>| {
            elapsed.map_or(Duration::ZERO, |elapsed| limit.saturating_sub(elapsed))
        };
        // Each voter adds its sync time to the lease, so that the one with the fastest disk stands
        // first. A paced group also staggers its voters by rank. Both delays are capped at half a
        // lease, so that every voter stands within the two leases for which a leader without a
        // quorum stops its heartbeats.
        let turn = if self.is_paced() {
            lease / 4 * self.rank()
        } else {
            Duration::ZERO
        };
        let silence_max = lease + self.health.disk.sync_time().min(lease / 2) + turn.min(lease / 2);
        let transfer_left = left(self.step_time(), self.consensus.contact().since_transfer());
        left(silence_max, self.leader_silence()).max(transfer_left)
    }

    /// Enables openraft's election timer while this leader's transfer is overdue.
    ///
    /// After a failed transfer, the leader accepts no proposals in its term, and only that timer
    /// makes it stand for a new term. The leader wanted to step down, so it first waits long enough
    /// for the other voters to hold an election of their own.
    fn watch_transfer(&self) {
        let transfer_term = self.consensus.paused_term();
        let is_overdue = self.consensus.raft().is_leader()
            && self
                .log
                .vote()
                .is_some_and(|vote| vote.leader_id.term == transfer_term)
            && self.consensus.contact().since_transfer() > Some(self.step_time() * 3);
        let switches = self.consensus.raft().runtime_config();
        if switches.is_elect_enabled() != is_overdue {
            switches.elect(is_overdue);
        }
    }

    /// How long the leader has been silent, unless this node has voted for a later candidate.
    fn leader_silence(&self) -> Option<Duration> {
        let voted = self.log.vote().map(|vote| vote.leader_id);
        let leader = self
            .consensus
            .contact()
            .last_sender()
            .filter(|sender| Some(*sender) >= voted)?;
        self.consensus.contact().since_contact_with(leader.node_id)
    }

    /// Whether a leader holds this node's lease, so that no other node may get its vote. openraft
    /// checks that too, but knows neither of [`Self::end_lease`] nor of the host's heartbeats.
    pub fn is_leased(&self) -> bool {
        self.hears_leader()
            || (self.consensus.shares_heartbeats()
                && self.consensus.leader_id_if_leased().is_some())
    }

    fn hears_leader(&self) -> bool {
        self.leader_silence()
            .is_some_and(|silence| silence < self.consensus.election_timeout())
    }

    /// Prepares this node to vote or stand for election. Returns `false` if a lease is still valid.
    ///
    /// Otherwise stops the host's heartbeats from renewing the old leader's lease, and checks again
    /// in case one has just done so. This must precede any vote, or the old leader could keep its
    /// lease and serve weak reads after its successor is elected.
    pub(crate) fn leave_leader(&self) -> bool {
        if self.is_leased() {
            return false;
        }
        self.consensus.contact().withdraw();
        !self.is_leased()
    }

    /// Whether this node leads a quorum, or has heard from a leader within its lease.
    pub fn has_leader(&self) -> bool {
        if self.consensus.raft().is_leader() {
            return self.consensus.live_leader().is_some();
        }
        self.hears_leader()
    }

    /// Replaces the initial wait, for a group that cannot have a leader yet.
    pub fn begin_after(&self, delay: Duration) {
        self.stands_from
            .send_modify(|from| *from = from.and(Some(Instant::now() + delay)));
    }

    /// Keeps the replica from standing again. It still votes.
    pub(crate) fn withdraw(&self) {
        self.stands_from.send_replace(None);
    }

    /// Ends the lease that openraft grants the last leader when a replica opens.
    pub fn end_lease(&self) {
        let Some(vote) = self
            .log
            .vote()
            .filter(|vote| vote.leader_id.node_id != self.consensus.raft_id())
        else {
            return;
        };
        // openraft ends a lease early only when a transfer is announced. This request names the old
        // leader as its own successor, so it ends the lease without starting an election.
        let request = TransferLeaderRequest::new(vote, vote.leader_id.node_id, None);
        let raft = self.consensus.raft().clone();
        self.tasks.spawn("end the lease", async move {
            drop(raft.handle_transfer_leader(request).await);
        });
    }
}

/// The initial pause between election attempts. It is short because, when a group wakes, the other
/// replicas open within milliseconds.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(7);
/// Lets a voter with a fast disk wait for two syncs of three seconds on other nodes.
const BACKOFF_MAX: Duration = Duration::from_secs(8);

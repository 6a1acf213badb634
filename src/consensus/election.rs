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

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::Cluster;
use raft_log::Vote;
use store::Raft;
use store::identity::random_u64;

/// From when this replica may stand for election, if at all.
pub struct Candidacy(watch::Sender<Option<Instant>>);

impl Candidacy {
    /// A replica that has just opened first gives an existing leader a `lease` to reach it.
    pub fn new(lease: Duration) -> Self {
        Self(watch::Sender::new(Some(Instant::now() + lease)))
    }

    /// Replaces that wait, for a group that cannot have a leader yet.
    pub fn begin_after(&self, delay: Duration) {
        self.0
            .send_modify(|from| *from = from.and(Some(Instant::now() + delay)));
    }

    /// Keeps the replica from standing again. It still votes.
    pub fn withdraw(&self) {
        self.0.send_replace(None);
    }
}

/// The election in which this node has last voted.
struct Election {
    vote: Option<Vote>,
    /// Until when the election is left undisturbed.
    deadline: Instant,
    /// The time for the election that the failures before it suggest.
    backoff: Duration,
}

impl Election {
    /// Follows the local vote, and returns the time that its election has left.
    async fn time_left(&mut self, cluster: &Cluster) -> Duration {
        let lease = cluster.options.election_timeout();
        let term = |vote: Option<Vote>| vote.map(|vote| vote.leader_id.term);
        while self.vote != cluster.log.vote() {
            let previous = std::mem::replace(&mut self.vote, cluster.log.vote());
            if term(previous) != term(self.vote) {
                self.backoff = (self.backoff * 2).min(BACKOFF_MAX).max(lease);
            }
            // Raft's core replies only after it has saved the vote.
            drop(cluster.raft.with_raft_state(|_| ()).await);
            self.deadline = Instant::now() + self.backoff.max(step_time(cluster));
        }
        let committed = cluster.raft.metrics().borrow_watched().cluster_committed;
        if committed
            .zip(self.vote)
            .is_some_and(|(id, vote)| id.leader_id == vote.leader_id)
        {
            (self.deadline, self.backoff) = (Instant::now(), Duration::ZERO);
        }
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// Runs until Raft stops, or the replica may no longer stand.
pub async fn run(cluster: Arc<Cluster>) {
    let lease = cluster.options.election_timeout();
    let config = cluster.view.get().config;
    if config.voter_ids().eq([cluster.membership.raft_id()]) {
        cluster.candidacy.begin_after(Duration::ZERO);
    }
    let mut candidacy = cluster.candidacy.0.subscribe();
    let mut election = Election {
        vote: cluster.log.vote(),
        deadline: Instant::now(),
        backoff: Duration::ZERO,
    };
    let mut retry_pause = RETRY_PAUSE_MIN;
    loop {
        let election_left = election.time_left(&cluster).await;
        let from = *candidacy.borrow_and_update();
        let Some(from) = from.filter(|_| !cluster.is_closing.load(Ordering::Acquire)) else {
            return cluster.raft.runtime_config().elect(false);
        };
        watch_transfer(&cluster);
        let left = election_left.max(leader_time_left(&cluster));
        let pause = if !left.is_zero() {
            retry_pause = RETRY_PAUSE_MIN;
            // The minimum lets the other followers' leases expire too.
            let sixty_fourths = 2 + u32::try_from(random_u64().unwrap_or(0) % 8).unwrap_or(0);
            left.min(lease) + lease * sixty_fourths / 64
        } else if from > Instant::now() {
            from.saturating_duration_since(Instant::now())
        } else {
            if cluster.raft.trigger().elect(true).await.is_err() {
                return;
            }
            retry_pause = (retry_pause * 3 / 2).min(lease);
            retry_pause
        };
        drop(timeout(pause, candidacy.changed()).await);
    }
}

/// How long the next step of an election takes on a disk like this node's. A winner whose first
/// heartbeats are not acknowledged within the lease is also silent for two leases.
fn step_time(cluster: &Cluster) -> Duration {
    let lease = cluster.options.election_timeout();
    let sync_time = cluster.health.disk.sync_time();
    lease + sync_time + sync_time.min(lease) * 2
}

/// How long the leader, or the successor that it has announced, is still to be left alone.
fn leader_time_left(cluster: &Cluster) -> Duration {
    let lease = cluster.options.election_timeout();
    if cluster.raft.is_leader() {
        return lease;
    }
    let left = |limit: Duration, elapsed: Option<Duration>| {
        elapsed.map_or(Duration::ZERO, |elapsed| limit.saturating_sub(elapsed))
    };
    // The voter with the fastest disk stands first, but each one within the two leases for which
    // a leader without a quorum is silent.
    let silence_max = lease + cluster.health.disk.sync_time().min(lease / 2);
    let transfer_left = left(step_time(cluster), cluster.contact.since_transfer());
    left(silence_max, leader_silence(cluster)).max(transfer_left)
}

/// Runs openraft's timer while a transfer is overdue. Nothing else makes a leader stand again.
/// The leader wants to leave, so the other voters first get the time for an election of their own.
fn watch_transfer(cluster: &Cluster) {
    let transfer_term = cluster.transfer_term.load(Ordering::Acquire);
    let is_overdue = cluster.raft.is_leader()
        && cluster
            .log
            .vote()
            .is_some_and(|vote| vote.leader_id.term == transfer_term)
        && cluster.contact.since_transfer() > Some(step_time(cluster) * 3);
    let switches = cluster.raft.runtime_config();
    if switches.is_elect_enabled() != is_overdue {
        switches.elect(is_overdue);
    }
}

/// How long the leader has been silent, unless this node has voted for a later candidate.
fn leader_silence(cluster: &Cluster) -> Option<Duration> {
    let voted = cluster.log.vote().map(|vote| vote.leader_id);
    let leader = cluster
        .contact
        .last_sender()
        .filter(|sender| Some(*sender) >= voted)?;
    cluster.contact.since_contact_with(leader.node_id)
}

/// Whether a leader holds this node's lease, so that no other node may get its vote. openraft
/// checks that too, except after [`end_lease`].
pub fn is_leased(cluster: &Cluster) -> bool {
    leader_silence(cluster).is_some_and(|silence| silence < cluster.options.election_timeout())
}

/// Whether this node leads a quorum, or has heard from a leader within its lease.
pub fn has_leader(cluster: &Cluster) -> bool {
    if cluster.raft.is_leader() {
        return cluster.leader().is_some();
    }
    is_leased(cluster)
}

/// Ends the lease that a replica grants its last leader when it opens.
pub async fn end_lease(raft: Raft, vote: Vote) {
    // Only the announcement of a transfer ends a lease, and this one names no successor.
    let request = TransferLeaderRequest::new(vote, vote.leader_id.node_id, None);
    drop(raft.handle_transfer_leader(request).await);
}

/// The other replicas of a group that wakes open within milliseconds.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(7);
/// Lets a voter with a fast disk wait for two syncs of three seconds on other nodes.
const BACKOFF_MAX: Duration = Duration::from_secs(8);

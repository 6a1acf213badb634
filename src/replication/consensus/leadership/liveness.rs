//! A named replica's part in the heartbeats of its host.
//!
//! A [`Claim`] is a heartbeat that bypasses Raft's core. It can only renew a lease that the core
//! has granted to a real message, so it changes no vote and no log. Its results are recorded in the
//! same places as those of real heartbeats: in
//! [`LeaderContact`](crate::leadership::leader_contact::LeaderContact) on a follower, and in
//! [`Quorum`] on the leader. If a member cannot accept a claim, or lags behind the commit index,
//! the leader sends a real heartbeat.
//!
//! Elections, weak reads and `freshness` rely on claims. Commits and linearizable reads never do.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use openraft::async_runtime::WatchReceiver as _;
use serde::{Deserialize, Serialize};

use crate::Consensus;
use crate::leadership::election::Elections;
use crate::peers::quorum::Quorum;
use wallaby_raft_log::LeaderId;
use wallaby_raft_log::log::Log;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::health::Health;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::open::Store;

/// A leader's statement to one member that it still leads.
#[derive(Clone, Copy, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Claim {
    term: u64,
    /// The Raft IDs of the leader and of the member.
    from: u64,
    to: u64,
    /// The commit index, unless the leader has lost its quorum.
    committed: Option<u64>,
}

/// A member's answer to a [`Claim`].
#[derive(Clone, Copy, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Verdict {
    /// The member has renewed the leader's lease.
    Follows,
    /// The member has renewed the lease, but has not applied the claim's commit index. The leader
    /// sends a real heartbeat, because a claim does not pass that index to Raft.
    Lags,
    /// Only Raft's core can tell whether the member accepts this leader.
    Unconfirmed,
    /// The replica is closed, has failed, or cannot use its log.
    Absent,
}

impl Claim {
    const fn leader(&self) -> LeaderId {
        LeaderId {
            term: self.term,
            node_id: self.from,
        }
    }

    /// Records the verdict on this claim, which the leader has sent at the time `sent`.
    pub(crate) fn conclude(&self, verdict: Verdict, sent: Instant, quorum: &Quorum) {
        if matches!(verdict, Verdict::Follows | Verdict::Lags) {
            quorum.supported(self.to, self.leader(), sent);
        }
        if matches!(verdict, Verdict::Lags | Verdict::Unconfirmed) {
            quorum.request_heartbeat();
        }
    }
}

/// Makes and judges the claims of one replica. No method waits.
pub(crate) struct Liveness {
    consensus: Arc<Consensus>,
    elections: Arc<Elections>,
    health: Arc<Health>,
    applied_state: Arc<AppliedStateTracker>,
    log: Log,
    /// The Raft ID and the lease are copied from `consensus`, because reading them from an idle
    /// replica on every heartbeat would miss the CPU cache.
    raft_id: u64,
    lease: Duration,
    /// When a claim last renewed the lease of another node.
    followed_at: Option<Instant>,
    /// The last leadership of this replica, and when it began.
    elected: Option<(LeaderId, Instant)>,
}

impl Liveness {
    pub(crate) fn new(
        env: &Environment,
        store: &Store,
        consensus: &Arc<Consensus>,
        elections: &Arc<Elections>,
    ) -> Self {
        Self {
            consensus: Arc::clone(consensus),
            elections: Arc::clone(elections),
            health: Arc::clone(&env.health),
            applied_state: Arc::clone(&store.applied_state),
            log: store.log.clone(),
            raft_id: consensus.raft_id(),
            lease: consensus.election_timeout(),
            followed_at: None,
            elected: None,
        }
    }

    /// Does the periodic work of this replica for one heartbeat interval of the host.
    ///
    /// On a leader, calls `send` for each other member with the name of its node and a claim.
    /// `send` returns whether the claim can replace Raft's own heartbeats to that member. Raft's
    /// heartbeats are turned off only if that holds for all members.
    pub(crate) fn beat(
        &mut self,
        now: Instant,
        mut send: impl FnMut(&str, Claim, &Quorum) -> bool,
    ) {
        if self.followed_at.is_some_and(|at| now < at + self.lease / 3) {
            return;
        }
        self.elections.wake_if_needed();
        let raft = self.consensus.raft();
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if !metrics.state.is_leader() || self.health.failure().is_some() {
            return;
        }
        let leader = metrics.vote.leader_id;
        let config = metrics.membership_config.membership();
        let quorum = self.consensus.quorum();
        self.elected.take_if(|(last, _)| *last != leader);
        let (_, elected_at) = *self.elected.get_or_insert((leader, now));
        let followed_at = quorum.last_acknowledged(leader, config);
        // A leader without a quorum alternates between sending heartbeats and pausing them, for two
        // leases each. Without the pauses, the followers that still hear it would keep renewing its
        // lease, and could never vote for another candidate.
        let period = self.lease * 2;
        let periods = followed_at.unwrap_or(elected_at).elapsed().as_millis() / period.as_millis();
        let is_muted = periods % 2 == 1;
        quorum.mute(is_muted.then_some(leader));
        // Claims replace Raft's heartbeats only in a steady state. During a shutdown, a leadership
        // transfer or a change of the voters, Raft sends its own.
        let is_steady = metrics.vote.committed
            && !self.consensus.is_closing()
            && self.consensus.paused_term() != leader.term
            && matches!(&config.get_joint_config()[..], [voters] if voters.contains(&metrics.id));
        let mut is_sufficient = is_steady;
        if is_steady && !is_muted && !self.health.disk.has_resigned(leader.term) {
            // The metrics may lag behind a write that its client has already seen.
            let own = metrics
                .local_committed
                .filter(|id| id.leader_id == leader && periods == 0);
            let committed = own.map(|id| id.index.max(self.applied_state.positions().index()));
            for (&to, member) in config.nodes().filter(|(id, _)| **id != metrics.id) {
                let claim = Claim {
                    term: leader.term,
                    from: leader.node_id,
                    to,
                    committed,
                };
                is_sufficient &= send(&member.name, claim, quorum);
            }
        }
        drop(metrics);
        if raft.runtime_config().is_heartbeat_enabled() == is_sufficient {
            raft.runtime_config().heartbeat(!is_sufficient);
        }
        if quorum.take_heartbeat_request() && is_sufficient {
            // Do not wait if Raft's queue is full. The request is then dropped, but the member's
            // response to the next claim repeats it.
            tokio::task::unconstrained(raft.trigger().heartbeat()).now_or_never();
        }
    }

    /// Renews the lease of the claim's leader if possible. The claim has arrived by `now`.
    pub(crate) fn judge(&mut self, claim: &Claim, now: Instant) -> Verdict {
        if claim.to != self.raft_id || self.health.failure().is_some() {
            return Verdict::Absent;
        }
        let contact = self.consensus.contact();
        let leader = claim.leader();
        // A leader is known only from a real message, which has been validated.
        if contact.last_sender() != Some(leader) {
            return Verdict::Unconfirmed;
        }
        contact.record_contact(now, leader);
        if self.health.disk.is_log_hung() {
            return Verdict::Absent;
        }
        if self.log.vote().map(|vote| vote.leader_id) != Some(leader) {
            return Verdict::Unconfirmed;
        }
        let applied = self.applied_state.positions().index();
        let repair_delay = self.lease / 2;
        let age = contact.renew(now, leader, claim.committed, applied);
        self.followed_at = age.and(Some(now));
        match age {
            None => Verdict::Unconfirmed,
            Some(age) if claim.committed > Some(applied) && age > repair_delay => Verdict::Lags,
            Some(_) => Verdict::Follows,
        }
    }
}

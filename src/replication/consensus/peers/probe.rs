//! Confirms a leadership by asking the nearest majority for its current votes.
//!
//! A round of heartbeats involves every member, and passes through Raft's core on each.
//! A read needs less. A later leader must have the votes of a majority, so there is
//! none yet if a majority still holds this leader's vote. That takes no clock, and a peer replies
//! from memory. It promises nothing for the future, so a probe does not extend the lease.
//!
//! If the nearest voters are late, the default group falls back to a round of heartbeats. A named
//! group first probes all voters, once. Heartbeats are repeated until a reply arrives in time, so
//! hundreds of waiting groups would keep a busy host overloaded.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;

use super::addresses::Addresses;
use super::quorum::Quorum;
use super::wire::CurrentVote;
use wallaby_mutants::Bug;
use wallaby_raft_log::log::Log;
use wallaby_raft_log::{LeaderId, LogId, Membership, Vote, log_id_of};
use wallaby_runtime::peers::call::call;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_transport::{Endpoint, Peer};

/// Sends the probes of one replica.
pub(crate) struct Prober {
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) quorum: Quorum,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) shares_heartbeats: bool,
    pub(crate) log: Log,
    pub(crate) applied_state: Arc<AppliedStateTracker>,
}

impl Prober {
    /// Returns the read index of an idle group without asking openraft. That takes two thread
    /// handoffs, and in an idle named group openraft's own lease has expired. The read index is the
    /// last log entry, provided that it is applied and comes from the leader of this node's current
    /// vote.
    pub(crate) fn quiet_index(&self) -> Option<LogId> {
        let applied = self.applied_state.positions().applied?;
        let index = log_id_of(applied);
        (self.log.last()? == applied && self.log.vote()?.leader_id == index.leader_id)
            .then_some(index)
    }

    /// Whether a majority of the voters confirms that it still follows `leader`. Always returns
    /// `false` in a joint configuration.
    pub(crate) async fn confirms(
        &self,
        leader: LeaderId,
        config: &Membership,
        timeout: Duration,
    ) -> bool {
        let [voters] = config.get_joint_config().as_slice() else {
            return false;
        };
        let own_votes = usize::from(voters.contains(&leader.node_id));
        let needed = voters.len() / 2 + 1 - own_votes;
        assert!(
            2 * (needed + own_votes) > voters.len(),
            "only a majority confirms a leader"
        );
        let needed = needed.saturating_sub(wallaby_mutants::is(Bug::ProbeOfMinority).into());
        let peers: Vec<_> = config
            .nodes()
            .filter(|(id, _)| **id != leader.node_id && voters.contains(id))
            .map(|(&id, member)| {
                let addr = self.addresses.of(id, &member.raft_addr);
                (id, self.endpoint.peer(&addr, Some(id)))
            })
            .collect();
        if let Some((nearest, round_trip)) = self.nearest(leader, &peers, needed)
            && follow(nearest, leader, needed, round_trip * 2 + MARGIN).await
        {
            return true;
        }
        let all = peers.iter().map(|(_, peer)| peer).collect();
        self.shares_heartbeats
            && !wallaby_mutants::is(Bug::LocalAnswerConfirmsRead)
            && follow(all, leader, needed, timeout).await
    }

    /// The `count` nearest peers that reply to heartbeats, and the longest of their round trips.
    fn nearest<'a>(
        &self,
        leader: LeaderId,
        peers: &'a [(u64, Peer)],
        count: usize,
    ) -> Option<(Vec<&'a Peer>, Duration)> {
        let responsive = peers.iter().filter_map(|(id, peer)| {
            let silence = self.quorum.last_acknowledged_by(*id, leader)?.elapsed();
            let round_trip = peer.round_trip()?;
            (silence < self.heartbeat_interval * 2 + round_trip).then_some((round_trip, peer))
        });
        let mut sorted: Vec<_> = responsive.collect();
        sorted.sort_by_key(|(round_trip, _)| *round_trip);
        let nearest = sorted.get(..count)?;
        let round_trip = nearest.last().map_or(Duration::ZERO, |peer| peer.0);
        Some((nearest.iter().map(|(_, peer)| *peer).collect(), round_trip))
    }
}

/// Whether `needed` of the `peers` reply in time, and still follow `leader`.
async fn follow(peers: Vec<&Peer>, leader: LeaderId, mut needed: usize, timeout: Duration) -> bool {
    // A `FuturesUnordered` would wake its own task once per probe, which slows every read.
    let mut pending: Vec<_> = peers
        .into_iter()
        .map(|peer| Box::pin(call(peer, &CurrentVote, timeout)))
        .collect();
    while (1..=pending.len()).contains(&needed) {
        let (reply, _, rest) = select_all(pending).await;
        pending = rest;
        if let Ok(Some(vote)) = reply
            && Vote::from(vote).leader_id == leader
        {
            needed -= 1;
        }
    }
    needed == 0
}

/// How much longer than two round trips a busy peer may take to reply.
const MARGIN: Duration = Duration::from_millis(5);

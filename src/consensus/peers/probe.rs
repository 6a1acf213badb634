//! Confirms a leadership by asking the nearest majority for its current votes.
//!
//! A round of heartbeats involves every member, and passes through Raft's core on each.
//! A read needs less. A later leader must have the votes of a majority, so there is
//! none yet if a majority still holds this leader's vote. That takes no clock, and a peer replies
//! from memory. It promises nothing for the future, so a probe does not extend the lease.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;

use super::addresses::Addresses;
use super::quorum::Quorum;
use super::wire::{CurrentVote, WireVote};
use mutants::Bug;
use raft_log::{LeaderId, Membership, Vote};
use runtime::call::call;
use transport::{Endpoint, Peer};

/// Chooses the peers of each [`Probe`].
pub(crate) struct Prober {
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) quorum: Quorum,
    pub(crate) heartbeat_interval: Duration,
}

/// Requests to just enough peers to form a quorum with the leader.
pub(crate) struct Probe {
    leader: LeaderId,
    peers: Vec<Peer>,
    /// The round trip to the most distant of them.
    pub(crate) round_trip: Duration,
}

impl Prober {
    /// Returns `None` while the voters change, or if too few reply to heartbeats.
    pub(crate) fn prepare(&self, leader: LeaderId, config: &Membership) -> Option<Probe> {
        let [voters] = config.get_joint_config().as_slice() else {
            return None;
        };
        let needed = voters.len() / 2 + usize::from(!voters.contains(&leader.node_id));
        let needed = needed.saturating_sub(mutants::is(Bug::ProbeOfMinority).into());
        let responsive = voters.iter().filter_map(|&id| {
            let silence = self.quorum.last_acknowledged_by(id, leader)?.elapsed();
            let addr = self.addresses.of(id, &config.get_node(&id)?.raft_addr);
            let peer = self.endpoint.peer(&addr, Some(id));
            let round_trip = peer.round_trip()?;
            (silence < self.heartbeat_interval * 2 + round_trip).then_some((round_trip, peer))
        });
        let mut nearest: Vec<_> = responsive.collect();
        nearest.sort_by_key(|(round_trip, _)| *round_trip);
        nearest.truncate(needed);
        (nearest.len() == needed).then(|| Probe {
            leader,
            round_trip: nearest.last().map_or(Duration::ZERO, |peer| peer.0),
            peers: nearest.into_iter().map(|(_, peer)| peer).collect(),
        })
    }
}

impl Probe {
    /// Whether all peers reply in time, and still follow the leader.
    pub(crate) async fn confirms(&self, timeout: Duration) -> bool {
        let votes = try_join_all(
            self.peers
                .iter()
                .map(|peer| call(peer, &CurrentVote, timeout)),
        );
        let follows = |vote: Option<WireVote>| {
            vote.is_some_and(|vote| Vote::from(vote).leader_id == self.leader)
        };
        votes
            .await
            .is_ok_and(|votes| votes.into_iter().all(follows))
    }
}

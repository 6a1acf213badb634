//! Tracks the last time at which a quorum acknowledged this node as the leader.
//!
//! An acknowledgement proves that the peer accepted this leader when the request arrived. It is
//! therefore evidence only for times up to when the request was *sent*, regardless of when the
//! acknowledgement is read.
//!
//! openraft tracks these times too, but by log index: an acknowledgement counts for every request
//! up to that index, and a request without entries has the index of the preceding request. A leader
//! that resumes after a pause can find old acknowledgements in its socket buffers, attribute them
//! to requests that it has just sent, and serve stale reads. Leadership checks therefore also
//! consult this module, which matches each reply to its own request.
//!
//! Responses to the host's shared heartbeats are recorded separately. They renew the leader's
//! lease, but never confirm a linearizable read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;

use crate::raft::Raft;
use wallaby_mutants::Bug;
use wallaby_raft_log::{LeaderId, Membership};

/// Why waiting for a quorum acknowledgement ended without one.
#[derive(Debug, thiserror::Error)]
pub enum QuorumError {
    #[error("a new term has started")]
    TermChanged,
    #[error("Raft has stopped")]
    RaftStopped,
}

/// The latest acknowledgement from each peer. Clones share the same state.
#[derive(Clone, Default)]
pub struct Quorum(Arc<watch::Sender<Acknowledged>>);

#[derive(Default)]
struct Acknowledged {
    requests: BTreeMap<u64, (LeaderId, Instant)>,
    /// For each peer, the leadership and the send time of the last shared host heartbeat that the
    /// peer accepted. `requests` holds the same for Raft's own heartbeats and appends.
    supports: BTreeMap<u64, (LeaderId, Instant)>,
    /// The number of running rounds, by [`Round`].
    rounds: [usize; 2],
    /// Whether a member has asked for a real heartbeat.
    needs_heartbeat: bool,
    /// The leadership whose heartbeats are paused because it has lost its quorum; see
    /// `Liveness::beat`.
    muted: Option<LeaderId>,
    append_times: BTreeMap<u64, Duration>,
}

/// Why Raft is made to send a round of heartbeats.
#[derive(Clone, Copy)]
pub(crate) enum Round {
    /// The round renews openraft's own lease, so that it accepts proposals. Its heartbeats may be
    /// answered locally, which is safe because a commit still needs real acknowledgements.
    Renewal,
    /// The round confirms the leadership, as for a linearizable read. Its heartbeats must reach the
    /// members.
    Confirmation,
}

/// Counts a round until it is dropped.
pub(crate) struct RunningRound<'a>(&'a Quorum, Round);

impl Drop for RunningRound<'_> {
    fn drop(&mut self) {
        self.0.change(|state| state.rounds[self.1 as usize] -= 1);
    }
}

impl Quorum {
    /// Makes a change that no waiter needs to see.
    fn change(&self, change: impl FnOnce(&mut Acknowledged)) {
        self.0.send_if_modified(|state| {
            change(state);
            false
        });
    }

    pub(crate) fn begin_round(&self, round: Round) -> RunningRound<'_> {
        self.change(|state| state.rounds[round as usize] += 1);
        RunningRound(self, round)
    }

    /// Like [`Self::acknowledged`], for a heartbeat of the host.
    pub(crate) fn supported(&self, peer: u64, leader: LeaderId, sent: Instant) {
        self.change(|state| {
            state.supports.insert(peer, (leader, sent));
        });
    }

    /// Whether a Raft heartbeat to `peer` can be answered locally instead of being sent. That is so
    /// if only renewal rounds are running, and the peer has accepted a shared host heartbeat that
    /// was sent within `lease`.
    pub(crate) fn answers_locally(&self, peer: u64, leader: LeaderId, lease: Duration) -> bool {
        let state = self.0.borrow();
        let is_supported =
            sent_by(&state.supports, peer, leader).is_some_and(|at| at.elapsed() < lease);
        let is_renewal = matches!(state.rounds, [renewals, 0] if renewals > 0);
        drop(state);
        if is_supported && wallaby_mutants::is(Bug::LocalAnswerConfirmsRead) {
            self.acknowledged(peer, leader, Instant::now());
            return true;
        }
        is_supported && is_renewal
    }

    pub(crate) fn request_heartbeat(&self) {
        self.change(|state| state.needs_heartbeat = true);
    }

    /// Returns whether Raft must send a real heartbeat, and clears any member's request for one.
    ///
    /// This is also true while a confirmation round runs. A reply that arrives late is passed to
    /// Raft only with the next heartbeat (see `heartbeats`), so the round needs further ones.
    pub(crate) fn take_heartbeat_request(&self) -> bool {
        let mut is_needed = false;
        self.change(|state| {
            is_needed = std::mem::take(&mut state.needs_heartbeat)
                || state.rounds[Round::Confirmation as usize] > 0;
        });
        is_needed
    }

    pub(crate) fn mute(&self, leader: Option<LeaderId>) {
        self.change(|state| state.muted = leader);
    }

    pub(crate) fn is_muted(&self, leader: LeaderId) -> bool {
        self.0.borrow().muted == Some(leader)
    }

    /// Records that `peer` accepted a request that this node sent at `sent` as `leader`.
    pub(crate) fn acknowledged(&self, peer: u64, leader: LeaderId, sent: Instant) {
        self.0.send_modify(|acknowledged| {
            let last = acknowledged.requests.entry(peer).or_insert((leader, sent));
            // Heartbeats and appends use different lanes, so replies can arrive out of order.
            *last = (*last).max((leader, sent));
        });
    }

    /// Records that `peer` has acknowledged entries `time` after they were sent.
    pub(crate) fn record_append_time(&self, peer: u64, time: Duration) {
        self.change(|state| {
            state.append_times.insert(peer, time);
        });
    }

    /// Returns how long `peer` last took to acknowledge entries, which includes its sync.
    pub(crate) fn append_time(&self, peer: u64) -> Option<Duration> {
        self.0.borrow().append_times.get(&peer).copied()
    }

    /// Returns the last time at which a quorum is known to have accepted `leader`, if any.
    pub(crate) fn last_acknowledged(
        &self,
        leader: LeaderId,
        config: &Membership,
    ) -> Option<Instant> {
        let state = self.0.borrow();
        quorum_time(leader, config, |peer| state.last_sent(peer, leader))
    }

    /// Returns when `leader` sent the last request that `peer` has accepted.
    pub(crate) fn last_acknowledged_by(&self, peer: u64, leader: LeaderId) -> Option<Instant> {
        self.0.borrow().last_sent(peer, leader)
    }

    /// Waits until a quorum has acknowledged a request that `leader` sent later than `after`.
    ///
    /// # Errors
    ///
    /// Fails if a new term starts or Raft stops first.
    pub(crate) async fn wait_acknowledged(
        &self,
        raft: &Raft,
        leader: LeaderId,
        after: Instant,
    ) -> Result<(), QuorumError> {
        let mut changes = self.0.subscribe();
        let mut metrics = raft.server_metrics();
        loop {
            changes.mark_unchanged();
            {
                let metrics = metrics.borrow_watched();
                if metrics.vote.leader_id != leader {
                    return Err(QuorumError::TermChanged);
                }
                let config = metrics.membership_config.membership();
                let state = self.0.borrow();
                if quorum_time(leader, config, |peer| {
                    sent_by(&state.requests, peer, leader)
                }) > Some(after)
                {
                    return Ok(());
                }
            }
            tokio::select! {
                _ = changes.changed() => {}
                changed = metrics.changed() => changed.map_err(|_| QuorumError::RaftStopped)?,
            }
        }
    }
}

impl Acknowledged {
    fn last_sent(&self, peer: u64, leader: LeaderId) -> Option<Instant> {
        sent_by(&self.requests, peer, leader).max(sent_by(&self.supports, peer, leader))
    }
}

fn sent_by(
    requests: &BTreeMap<u64, (LeaderId, Instant)>,
    peer: u64,
    leader: LeaderId,
) -> Option<Instant> {
    let (of, sent) = *requests.get(&peer)?;
    (of == leader).then_some(sent)
}

/// Returns the latest time that a quorum has reached, given the time of each peer.
fn quorum_time(
    leader: LeaderId,
    config: &Membership,
    time: impl Fn(u64) -> Option<Instant>,
) -> Option<Instant> {
    let now = Instant::now();
    let time = |peer: &u64| {
        if *peer == leader.node_id {
            Some(now)
        } else {
            time(*peer)
        }
    };
    // A joint configuration requires a majority of each voter set.
    let configs = config.get_joint_config().iter();
    configs.map(|voters| majority_time(voters, time)).min()?
}

/// Returns the latest time that a majority of `voters` has acknowledged.
fn majority_time(
    voters: &BTreeSet<u64>,
    last_acknowledged: impl Fn(&u64) -> Option<Instant>,
) -> Option<Instant> {
    let mut times: Vec<_> = voters.iter().map(last_acknowledged).collect();
    times.sort_unstable_by(|one, other| other.cmp(one));
    *times.get(voters.len() / 2)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use wallaby_raft_log::Member;

    #[test]
    fn requires_majority_of_each_voter_set() {
        let begin = Instant::now();
        let at = |nanos| begin + Duration::from_nanos(nanos);
        // Ensure that all of these instants are in the past.
        std::thread::sleep(Duration::from_millis(1));
        let leader = |term| LeaderId { term, node_id: 1 };
        let config = |voters: &[&[u64]]| {
            let voters = voters.iter().map(|ids| ids.iter().copied().collect());
            let nodes: BTreeMap<u64, Member> = (1..=5).map(|id| (id, Member::default())).collect();
            Membership::new(voters.collect(), nodes).expect("valid membership")
        };
        let quorum = Quorum::default();
        let last_acknowledged = |voters| quorum.last_acknowledged(leader(2), &config(voters));
        assert_eq!(last_acknowledged(&[&[1, 2, 3]]), None);
        quorum.acknowledged(2, leader(2), at(5));
        quorum.acknowledged(2, leader(2), at(4));
        quorum.acknowledged(3, leader(1), at(9));
        assert_eq!(
            last_acknowledged(&[&[1, 2, 3]]),
            Some(at(5)),
            "the latest acknowledgement of this term counts"
        );
        assert_eq!(
            last_acknowledged(&[&[1, 2, 3, 4]]),
            None,
            "two of four are not a majority"
        );
        quorum.acknowledged(4, leader(2), at(3));
        assert_eq!(last_acknowledged(&[&[1, 2, 3], &[1, 4, 5]]), Some(at(3)));
        assert_eq!(last_acknowledged(&[&[1, 2, 3], &[3, 4, 5]]), None);
        assert!(
            last_acknowledged(&[&[1]]) > Some(at(0)),
            "a single voter is a quorum"
        );
    }
}

//! Up to which moment a quorum is known to have followed this node.
//!
//! An acknowledgement proves that its sender sided with this leader when the request arrived there;
//! so it proves something about every moment before that request was *sent*. How much later the
//! acknowledgement is read says nothing.
//!
//! openraft keeps such moments as well, but goes by log index: an acknowledgement counts for all
//! requests up to that index, and a request without entries has the index of the one before it. A
//! leader that was paused finds the followers' acknowledgements of earlier writes in its sockets,
//! takes them for answers to what it has just sent, and would answer reads from a state that is
//! long gone. So whoever needs to know asks here as well, where each answer belongs to its own
//! request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;

use crate::store::Raft;
use raft::{LeaderId, Membership};

/// What each peer has acknowledged last. A cheap handle; all clones are the same.
#[derive(Clone, Default)]
pub(crate) struct Quorum(Arc<watch::Sender<Acknowledged>>);

#[derive(Default)]
struct Acknowledged(BTreeMap<u64, (LeaderId, Instant)>);

impl Quorum {
    /// Notes that a peer has accepted a request that this node sent at that moment, as the leader
    /// of that term.
    pub(crate) fn acknowledged(&self, peer: u64, leader: LeaderId, sent: Instant) {
        self.0.send_modify(|acknowledged| {
            let last = acknowledged.0.entry(peer).or_insert((leader, sent));
            // Heartbeats and appends overtake each other.
            *last = (*last).max((leader, sent));
        });
    }

    /// The last moment at which a quorum is known to have followed this leader; `None`: unknown.
    pub(crate) fn followed(&self, leader: LeaderId, config: &Membership) -> Option<Instant> {
        self.0.borrow().followed(leader, config)
    }

    /// Waits until a quorum is known to have followed this leader after that moment.
    ///
    /// # Errors
    ///
    /// When another term has begun.
    pub(crate) async fn follows(
        &self,
        raft: &Raft,
        leader: LeaderId,
        after: Instant,
    ) -> Result<(), String> {
        let mut changes = self.0.subscribe();
        let mut metrics = raft.server_metrics();
        loop {
            changes.mark_unchanged();
            {
                let metrics = metrics.borrow_watched();
                if metrics.vote.leader_id != leader {
                    return Err("another term has begun".to_owned());
                }
                let config = metrics.membership_config.membership();
                if self.followed(leader, config) > Some(after) {
                    return Ok(());
                }
            }
            tokio::select! {
                _ = changes.changed() => {}
                changed = metrics.changed() => changed.map_err(|_| "Raft has ended".to_owned())?,
            }
        }
    }
}

impl Acknowledged {
    fn followed(&self, leader: LeaderId, config: &Membership) -> Option<Instant> {
        let now = Instant::now();
        let followed = |peer: &u64| match self.0.get(peer) {
            _ if *peer == leader.node_id => Some(now),
            Some((of, sent)) if *of == leader => Some(*sent),
            _ => None,
        };
        // A change of the members needs both quorums.
        let configs = config.get_joint_config().iter();
        configs
            .map(|voters| followed_by_most(voters, followed))
            .min()?
    }
}

/// The last moment at which more than half of them followed.
fn followed_by_most(
    voters: &BTreeSet<u64>,
    followed: impl Fn(&u64) -> Option<Instant>,
) -> Option<Instant> {
    let mut moments: Vec<_> = voters.iter().map(followed).collect();
    moments.sort_unstable_by(|one, other| other.cmp(one));
    *moments.get(voters.len() / 2)?
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use raft::Member;

    #[test]
    fn it_takes_more_than_half_of_each_configuration() {
        let begin = Instant::now();
        let at = |moment| begin + Duration::from_nanos(moment);
        // So that all of them are in the past.
        std::thread::sleep(Duration::from_millis(1));
        let leader = |term| LeaderId { term, node_id: 1 };
        let config = |voters: &[&[u64]]| {
            let voters = voters.iter().map(|ids| ids.iter().copied().collect());
            let nodes: BTreeMap<u64, Member> = (1..=5).map(|id| (id, Member::default())).collect();
            Membership::new(voters.collect(), nodes).expect("they have voters")
        };
        let quorum = Quorum::default();
        let followed = |voters| quorum.followed(leader(2), &config(voters));
        assert_eq!(followed(&[&[1, 2, 3]]), None);
        quorum.acknowledged(2, leader(2), at(5));
        quorum.acknowledged(2, leader(2), at(4));
        quorum.acknowledged(3, leader(1), at(9));
        assert_eq!(
            followed(&[&[1, 2, 3]]),
            Some(at(5)),
            "the latest of this term"
        );
        assert_eq!(
            followed(&[&[1, 2, 3, 4]]),
            None,
            "two of four are no majority"
        );
        quorum.acknowledged(4, leader(2), at(3));
        assert_eq!(followed(&[&[1, 2, 3], &[1, 4, 5]]), Some(at(3)));
        assert_eq!(followed(&[&[1, 2, 3], &[3, 4, 5]]), None);
        assert!(followed(&[&[1]]) > Some(at(0)), "alone it follows itself");
    }
}

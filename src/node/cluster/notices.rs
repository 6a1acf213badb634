//! What an operator is told about the cluster: one line when the leader changes, one when a peer
//! falls silent, and one when it is heard again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;

use super::Cluster;
use crate::api::counters::NodeCounter;
use crate::store::Raft;

/// Who leads, as far as this node knows.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Led {
    pub(crate) leader: Option<u64>,
    /// The term and the candidate or leader of it that this node sides with.
    pub(crate) vote: (u64, u64),
}

impl Led {
    pub(crate) fn now(raft: &Raft) -> Self {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let vote = metrics.vote.leader_id;
        Self {
            leader: metrics.current_leader,
            vote: (vote.term, vote.node_id),
        }
    }
}

/// Reports each change of the leader, as this node sees it, and tells those who wait for one.
pub(crate) async fn leaders(cluster: Arc<Cluster>) {
    // Not of every entry, as from all of the metrics.
    let mut metrics = cluster.raft.server_metrics();
    let mut known = None;
    loop {
        let (leader, term, vote) = {
            let metrics = metrics.borrow_and_update();
            let vote = metrics.vote.leader_id;
            (metrics.current_leader, vote.term, (vote.term, vote.node_id))
        };
        let led = Led { leader, vote };
        cluster.led.send_if_modified(|known| {
            let is_new = *known != led;
            *known = led;
            is_new
        });
        // A leader may be known a moment before the vote for it, and with it its term, is durable.
        let is_durable = leader.is_none_or(|leader| leader == vote.1);
        let seen = leader.map(|leader| (leader, term));
        if is_durable && seen != known {
            cluster.counters.count(NodeCounter::LeaderChanges);
            match leader {
                Some(leader) if leader == cluster.membership.raft_id() => {
                    tracing::info!(term, "this node leads");
                }
                Some(leader) => {
                    tracing::info!(leader = cluster.name_of(leader), term, "another node leads");
                }
                None => tracing::info!(term, "there is no leader"),
            }
            known = seen;
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Reports, while this node leads, which peers do not answer its heartbeats.
pub(crate) async fn silence(cluster: Arc<Cluster>) {
    let limit = cluster.options.election_max() * 4;
    let mut looks: BTreeMap<u64, u32> = BTreeMap::new();
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        if cluster.health.failure().is_some() {
            return;
        }
        let metrics = cluster.raft.metrics().borrow_watched().clone();
        // A follower hears from its leader only.
        let Some(heard) = metrics.heartbeat else {
            looks.clear();
            continue;
        };
        looks.retain(|peer, _| heard.contains_key(peer));
        for (peer, last) in heard.into_iter().filter(|(peer, _)| *peer != metrics.id) {
            let quiet = last.is_none_or(|last| last.elapsed() > limit);
            let looked = looks.entry(peer).or_default();
            // Twice, because a new leader has heard from nobody yet.
            if quiet {
                *looked = looked.saturating_add(1);
                if *looked == LOOKS_BEFORE_NOTICE {
                    tracing::info!(peer = cluster.name_of(peer), "a peer does not answer");
                } else if *looked == LOOKS_BEFORE_WARNING {
                    let peer = cluster.name_of(peer);
                    tracing::warn!(peer, "a peer has not answered for half a minute");
                }
            } else {
                if *looked >= LOOKS_BEFORE_NOTICE {
                    tracing::info!(peer = cluster.name_of(peer), "a peer answers again");
                }
                *looked = 0;
            }
        }
    }
}

impl Cluster {
    /// The name of a member, or its Raft id if it is none (any more).
    pub(crate) fn name_of(&self, id: u64) -> String {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let member = metrics.membership_config.membership().get_node(&id);
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    }
}

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const LOOKS_BEFORE_NOTICE: u32 = 2;
/// A restart is over by then, and nobody needs to be woken for one.
const LOOKS_BEFORE_WARNING: u32 = 30;

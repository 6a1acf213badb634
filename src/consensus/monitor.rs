//! Background tasks that log leader changes and peers that stop or resume responding.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;

use crate::Cluster;
use runtime::authorizer::Authorizer;
use runtime::counters::NodeCounter;
use runtime::events::EventKind;
use runtime::timers::Timer;
use store::Raft;

/// This node's current view of the leader.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct LeaderView {
    pub leader: Option<u64>,
    /// The term and node id of this node's current vote.
    pub vote: (u64, u64),
}

impl LeaderView {
    pub fn now(raft: &Raft) -> Self {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let vote = metrics.vote.leader_id;
        Self {
            leader: metrics.current_leader,
            vote: (vote.term, vote.node_id),
        }
    }
}

/// Logs each leader change and publishes it to the requests that are waiting for a leader.
pub async fn watch_leader(cluster: Arc<Cluster>, authorizer: Arc<Authorizer>) {
    // Unlike the full metrics, the server metrics do not change with every entry.
    let mut metrics = cluster.raft.server_metrics();
    let mut known = None;
    loop {
        let (leader, term, vote) = {
            let metrics = metrics.borrow_and_update();
            let vote = metrics.vote.leader_id;
            (metrics.current_leader, vote.term, (vote.term, vote.node_id))
        };
        cluster.view.update(&cluster.raft);
        let view = LeaderView { leader, vote };
        cluster.leader_view.send_if_modified(|known| {
            let is_new = *known != view;
            if is_new {
                *cluster.mounts.leader_changed_at.lock() = Some(std::time::Instant::now());
            }
            *known = view;
            is_new
        });
        // The leader can be known shortly before the vote for it, and thus its term, is durable.
        let is_durable = leader.is_none_or(|leader| leader == vote.1);
        let seen = leader.map(|leader| (leader, term));
        if is_durable && seen != known {
            cluster.counters.count(NodeCounter::LeaderChanges);
            match leader {
                Some(leader) if leader == cluster.membership.raft_id() => {
                    tracing::info!(term, "this node is now the leader");
                    let name = &cluster.membership.member.name;
                    let text = format!("node {name} became the leader in term {term}");
                    authorizer.record_event(EventKind::Election, &text);
                }
                Some(leader) => {
                    tracing::info!(leader = cluster.name_of(leader), term, "leader changed");
                }
                None => tracing::info!(term, "no known leader"),
            }
            known = seen;
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// While this node is the leader, logs the peers that do not acknowledge heartbeats.
pub async fn watch_peers(cluster: Arc<Cluster>, authorizer: Arc<Authorizer>) {
    let limit = cluster.options.election_timeout() * 4;
    let mut missed_checks: BTreeMap<u64, u32> = BTreeMap::new();
    let record = |peer, what: &str| {
        let text = format!("node {} {what}", cluster.name_of(peer));
        authorizer.record_event(EventKind::Node, &text);
    };
    loop {
        Timer::Health.wait().await;
        if cluster.health.failure().is_some() {
            return;
        }
        let metrics = cluster.raft.metrics().borrow_watched().clone();
        // Only the leader has heartbeat metrics.
        let Some(last_ack) = metrics.heartbeat else {
            missed_checks.clear();
            continue;
        };
        missed_checks.retain(|peer, _| last_ack.contains_key(peer));
        for (peer, last) in last_ack.into_iter().filter(|(peer, _)| *peer != metrics.id) {
            let quiet = last.is_none_or(|last| last.elapsed() > limit);
            let missed = missed_checks.entry(peer).or_default();
            // Log only on the second check, because a new leader has no acknowledgements yet.
            if quiet {
                *missed = missed.saturating_add(1);
                if *missed == MISSES_BEFORE_INFO {
                    tracing::info!(peer = cluster.name_of(peer), "peer is not responding");
                    record(peer, "is not responding to the leader");
                } else if *missed == MISSES_BEFORE_WARNING {
                    let peer = cluster.name_of(peer);
                    tracing::warn!(peer, "peer has not responded for 30 seconds");
                }
            } else {
                if *missed >= MISSES_BEFORE_INFO {
                    tracing::info!(peer = cluster.name_of(peer), "peer is responding again");
                    record(peer, "is responding again");
                }
                *missed = 0;
            }
        }
    }
}

const MISSES_BEFORE_INFO: u32 = 2;
/// Long enough that a normal restart does not cause a warning.
const MISSES_BEFORE_WARNING: u32 = 30;

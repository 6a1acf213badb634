//! Logs the peers that stop or resume responding.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;

use crate::consensus::Consensus;
use wallaby_runtime::auth::authorizer::Authorizer;
use wallaby_runtime::health::Health;
use wallaby_runtime::status::events::EventKind;
use wallaby_runtime::tasks::timers::Timer;

/// While this node is the leader, logs the peers that do not acknowledge heartbeats.
pub(crate) async fn watch_peers(
    consensus: Arc<Consensus>,
    health: Arc<Health>,
    authorizer: Arc<Authorizer>,
) {
    let limit = consensus.election_timeout() * 4;
    let mut missed_checks: BTreeMap<u64, u32> = BTreeMap::new();
    let record = |peer, what: &str| {
        let text = format!("node {} {what}", consensus.name_of(peer));
        authorizer.record_event(EventKind::Node, &text);
    };
    loop {
        Timer::Health.wait().await;
        if health.failure().is_some() {
            return;
        }
        let metrics = consensus.raft().metrics().borrow_watched().clone();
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
                    tracing::info!(peer = consensus.name_of(peer), "peer is not responding");
                    record(peer, "is not responding to the leader");
                } else if *missed == MISSES_BEFORE_WARNING {
                    let peer = consensus.name_of(peer);
                    tracing::warn!(peer, "peer has not responded for 30 seconds");
                }
            } else {
                if *missed >= MISSES_BEFORE_INFO {
                    tracing::info!(peer = consensus.name_of(peer), "peer is responding again");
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

//! Background tasks that prepare for a rebuild from peers and detect when one is needed.

use std::sync::Arc;

use openraft::async_runtime::WatchReceiver as _;

use crate::cluster::join::Joiner;
use crate::consensus::Consensus;
use crate::members::match_index;
use wallaby_raft_log::log::Log;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::health::Health;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_store::apply::hash_chain::RESTART_ADVICE;
use wallaby_store::apply::members::is_fully_joined;
use wallaby_store::data_dir::member_list::MemberList;
use wallaby_store::recovery::rebuild::{finish, schedule};
use wallaby_store::repair::Repairs;

/// Keeps the `members` file in sync with the membership, so that a node with corrupt data can still
/// find its peers.
pub(crate) async fn persist_members(
    consensus: Arc<Consensus>,
    options: Arc<DatabaseConfig>,
    health: Arc<Health>,
    repairs: Arc<Repairs>,
) {
    let mut metrics = consensus.raft().server_metrics();
    let mut known = None;
    loop {
        let config = metrics.borrow_and_update().membership_config.clone();
        // A follower's metrics change with every message from the leader.
        if known.as_ref() != Some(&config) {
            let list = config.membership().clone();
            if is_fully_joined(&list, consensus.raft_id()) {
                let dir = options.data_dir.clone();
                blocking(move || finish(&dir)).await;
            }
            let dir = options.data_dir.clone();
            match blocking(move || MemberList::save(&dir, &list)).await {
                Ok(()) => known = Some(config),
                Err(error) => {
                    // A failed directory sync can lose other new directory entries too, so the
                    // replica fails and recovers.
                    health.fail(format!("failed to write the members file: {error}"));
                    return;
                }
            }
        }
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            () = repairs.member_list_requested() => known = None,
        }
    }
}

/// Checks after startup whether the log has lost acknowledged entries from its tail.
///
/// Recovery truncates a torn final batch, because a batch torn by a crash was never acknowledged.
/// An acknowledged batch that was corrupted later looks the same on disk. Only the leader can tell
/// the difference, because it knows what this node has acknowledged. If that exceeds the local log,
/// the node must not vote with the shortened log, so it schedules a rebuild and stops.
pub(crate) async fn detect_lost_log_tail(
    consensus: Arc<Consensus>,
    joiner: Arc<Joiner>,
    log: Log,
    options: Arc<DatabaseConfig>,
    health: Arc<Health>,
) {
    let at_start = log.last().map_or(0, |last| last.index);
    let mut mismatches = 0;
    for _ in 0..TAIL_CHECKS {
        Timer::LogTail.wait().await;
        if consensus.raft().is_leader() {
            return;
        }
        let Some(acknowledged) = match_index::acknowledged(&consensus).await else {
            continue;
        };
        let last = log.last().map_or(0, |last| last.index);
        if acknowledged <= last {
            mismatches = 0;
            if acknowledged >= at_start {
                return;
            }
            continue;
        }
        mismatches += 1;
        if mismatches == MISMATCHES_MIN {
            // If the member has moved, its new process acknowledged the entries. A rebuild of this
            // leftover directory would try to replace that member.
            if let Some(error) = joiner.check_duplicate().await {
                return health.fail_permanently(error);
            }
            let reason = format!(
                "the log ends at index {last}, but this node has acknowledged index {acknowledged}"
            );
            if let Err(error) = schedule(&options.data_dir, &reason) {
                tracing::error!(%error, "failed to schedule a rebuild of this node");
            }
            return health.fail_permanently(format!("{reason}; {RESTART_ADVICE}"));
        }
    }
}

/// Allows a leader one minute to send the missing entries and update its matched index.
const TAIL_CHECKS: u32 = 300;
/// The leader's matched index is slightly out of date, so one mismatch is not conclusive.
const MISMATCHES_MIN: u32 = 5;

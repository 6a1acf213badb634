//! What this node and the others remember of each other, for the time after damage.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;

use super::Cluster;
use crate::api::blocking::blocking;
use crate::store::hash_chain::RESTART;
use crate::store::members::is_settled;
use crate::store::rebuild::{MEMBERS, finish, order, save};

/// Keeps `members` as the cluster has them, for as long as the node lives.
pub(crate) async fn remember(cluster: Arc<Cluster>) {
    // Not of every entry, as from all of the metrics.
    let mut metrics = cluster.raft.server_metrics();
    let mut known = None;
    loop {
        let config = metrics.borrow_and_update().membership_config.clone();
        let config = config.membership().clone();
        if is_settled(&config, cluster.membership.raft_id()) {
            finish(&cluster.options.data_dir);
        }
        if known.as_ref() != Some(&config) {
            let voters: std::collections::BTreeSet<u64> = config.voter_ids().collect();
            let mut text = String::new();
            for (id, member) in config.nodes() {
                let role = if voters.contains(id) {
                    "voter"
                } else {
                    "learner"
                };
                text += &format!("member {id:x} {role} {}\n", member.raft_addr);
            }
            let dir = cluster.options.data_dir.clone();
            match blocking(move || save(&dir, MEMBERS, text)).await {
                Ok(()) => known = Some(config),
                Err(error) => {
                    // A sync of the directory that fails may take other new names with it, and the
                    // next one, which others of this node wait for, would succeed nevertheless.
                    cluster
                        .health
                        .fail(format!("the members cannot be written down: {error}"));
                    return;
                }
            }
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Finds out, after a start, whether the log has lost its end.
///
/// A batch that was torn when the node was killed was never acknowledged, and is cut off. The same
/// bytes can be a batch that was acknowledged and damaged afterwards; nothing here tells. The
/// leader does: it knows what this node has acknowledged to it. If that is more than there is, this
/// node must not vote as if it had never had it.
pub(crate) async fn recall(cluster: Arc<Cluster>) {
    let (at_start, mut contradictions) = (cluster.log.last().map_or(0, |last| last.index), 0);
    for _ in 0..RECALLS {
        tokio::time::sleep(RECALL_INTERVAL).await;
        if cluster.raft.is_leader() {
            return;
        }
        let Some(acknowledged) = cluster.repairs.acknowledged().await else {
            continue;
        };
        let last = cluster.log.last().map_or(0, |last| last.index);
        if acknowledged <= last {
            contradictions = 0;
            if acknowledged >= at_start {
                return;
            }
            continue;
        }
        contradictions += 1;
        if contradictions == CONTRADICTIONS_MIN {
            let why = format!(
                "the log ends at index {last}, but this node has acknowledged index {acknowledged}"
            );
            if let Err(error) = order(&cluster.options.data_dir, &why) {
                tracing::error!(%error, "this node cannot be rebuilt");
            }
            return cluster.health.fail(format!("{why}; {RESTART}"));
        }
    }
}

/// For as long as a leader may take to send what is missing, and to count it.
const RECALLS: u32 = 240;
const RECALL_INTERVAL: Duration = Duration::from_millis(250);
/// The leader's figures are a moment old.
const CONTRADICTIONS_MIN: u32 = 4;

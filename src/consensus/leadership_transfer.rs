//! Transfers leadership to another voter.
//!
//! Once a transfer has started, Raft accepts no more proposals in that term, even if the transfer
//! fails. The leader therefore starts it only when no proposal is in flight and the successor has
//! the whole log, so that the successor wins in one round of voting. Meanwhile, writes wait in the
//! routing layer. A leader whose disk is stalled resigns instead; see `resignation`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;

use crate::Cluster;
use crate::error::StepDownError;
use crate::resignation::{next_leader, resign};
use store::members::membership;
use store::transaction::lost;

/// Pauses writes. Dropping the guard resumes them unless `kept` is set.
struct WritePause<'a> {
    cluster: &'a Cluster,
    kept: bool,
}

impl<'a> WritePause<'a> {
    fn new(cluster: &'a Cluster, term: u64) -> Self {
        cluster.transfer_term.store(term, Ordering::Release);
        Self {
            cluster,
            kept: false,
        }
    }
}

impl Drop for WritePause<'_> {
    fn drop(&mut self) {
        if !self.kept {
            self.cluster.transfer_term.store(0, Ordering::Release);
        }
    }
}

/// Transfers leadership to the member named `to`, or to the most suitable voter. With `wait`,
/// returns only after another node has become the leader.
pub async fn step_down(
    cluster: &Arc<Cluster>,
    to: Option<String>,
    wait: bool,
    timeout: Duration,
) -> Result<(), StepDownError> {
    if !cluster.raft.is_leader() {
        return Err(StepDownError::NotLeader);
    }
    successor(cluster, to.as_deref())?;
    let owned = Arc::clone(cluster);
    let transfer = async move { transfer_to(&owned, to, timeout).await };
    let transfer = cluster.tasks.run("transfer leadership", transfer);
    if !wait {
        return Ok(());
    }
    transfer.await?
}

/// Transfers leadership before shutdown if another voter is responsive, so that the cluster
/// does not have to wait for an election timeout. If the transfer fails, a normal election
/// follows.
pub async fn transfer_leadership_on_shutdown(cluster: &Arc<Cluster>) {
    // Even if the transfer fails, a node that is shutting down must not start an election.
    cluster.candidacy.withdraw();
    let me = cluster.membership.raft_id();
    let config = membership(&cluster.raft);
    let mut successors = config.voter_ids().filter(|voter| *voter != me);
    if !cluster.raft.is_leader() || !successors.any(|voter| cluster.is_responsive(voter)) {
        return;
    }
    match step_down(cluster, None, true, WRITE_PAUSE_MAX).await {
        Ok(()) => tracing::info!("leadership transferred"),
        Err(StepDownError::NotLeader) => {}
        Err(error) => tracing::info!(%error, "failed to transfer leadership"),
    }
}

/// Returns the Raft id of the named voter, or of the best successor: responsive voters first,
/// then those whose disk responds and is fast, then by the longest matching log.
fn successor(cluster: &Cluster, to: Option<&str>) -> Result<u64, StepDownError> {
    let me = cluster.membership.raft_id();
    let config = membership(&cluster.raft);
    if let Some(name) = to {
        let found = config.nodes().find(|(_, node)| node.name == name);
        let (id, _) = found.ok_or(StepDownError::UnknownNode)?;
        if *id == me {
            return Err(StepDownError::AlreadyLeader);
        }
        if !config.voter_ids().any(|voter| voter == *id) {
            return Err(StepDownError::NonVoter);
        }
        return Ok(*id);
    }
    let matched = matched(cluster);
    let best = config
        .voter_ids()
        .filter(|voter| *voter != me)
        .max_by_key(|voter| {
            let at = matched.get(voter).copied().unwrap_or(0);
            let is_stalled = cluster.progress.is_disk_stalled(*voter);
            let is_slow = cluster.progress.is_disk_slow(*voter);
            (cluster.is_responsive(*voter), !is_stalled, !is_slow, at)
        });
    best.ok_or(StepDownError::NoSuccessor)
}

/// Returns the matched log index of each peer.
fn matched(cluster: &Cluster) -> BTreeMap<u64, u64> {
    let metrics = cluster.raft.metrics();
    let metrics = metrics.borrow_watched();
    let peers = metrics.replication.iter().flatten();
    peers
        .map(|(id, matched)| (*id, matched.map_or(0, |at| at.index)))
        .collect()
}

/// Gives the transaction that holds the write lock a share of the remaining time to finish, and
/// then rolls it back. The pause costs other writers nothing, since they wait for it anyway.
async fn finish_transaction(cluster: &Cluster, deadline: Instant) {
    let share = deadline.saturating_duration_since(Instant::now()) / 2;
    let until = Instant::now() + share.min(cluster.options.transactions.idle_timeout);
    cluster.mounts.recall_lock(until).await;
    while let Some(holder) = cluster.transactions.lock_holder() {
        if Instant::now() >= until {
            holder.abort(lost("leadership is being transferred"));
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the archive has the commits that members have received only in a snapshot. Such a
/// member cannot upload them, so as the leader it would leave a gap. Writes continue meanwhile.
///
/// Gives up after `timeout` or if archiving fails, because availability matters more than the gap.
pub async fn wait_for_archive(cluster: &Cluster, timeout: Duration) {
    let Some(archive) = &cluster.archive else {
        return;
    };
    // The archived index does not advance over entries that are not commits.
    let commit = cluster.applied_state.positions().data;
    let needed = commit.map_or(0, |commit| {
        commit.index.min(cluster.transfers.newest_sent_index())
    });
    let is_pending = || {
        let status = archive.lock();
        status.index < needed && status.failure.is_none()
    };
    let deadline = Instant::now() + timeout;
    while is_pending() && cluster.raft.is_leader() && Instant::now() < deadline {
        tokio::time::sleep(ARCHIVE_POLL_INTERVAL).await;
    }
}

async fn transfer_to(
    cluster: &Arc<Cluster>,
    name: Option<String>,
    timeout: Duration,
) -> Result<(), StepDownError> {
    let disk = &cluster.health.disk;
    let transferred = if disk.is_unresponsive() {
        resign(cluster).await
    } else {
        match transfer(cluster, name.as_deref(), timeout).await {
            // The in-flight proposal is waiting for this node's disk.
            Err(StepDownError::CatchUpTimeout) if disk.is_stalled() => resign(cluster).await,
            transferred => transferred,
        }
    };
    match transferred? {
        leader if leader == cluster.membership.raft_id() => Err(StepDownError::Reelected),
        // A different node won. Route the request to it, so that it transfers leadership in
        // turn.
        leader if name.is_some_and(|name| name != cluster.name_of(leader)) => {
            Err(StepDownError::NotLeader)
        }
        _ => Ok(()),
    }
}

/// Returns the Raft id of the next leader, which may not be the intended one.
async fn transfer(
    cluster: &Arc<Cluster>,
    name: Option<&str>,
    timeout: Duration,
) -> Result<u64, StepDownError> {
    let deadline = Instant::now() + timeout;
    // Wait for any membership change to finish.
    let change_lock =
        tokio::time::timeout(timeout, cluster.member_changes.change_lock.lock()).await;
    let Ok(_guard) = change_lock else {
        return Err(StepDownError::ChangeInProgress);
    };
    // That change may have replaced the member that had this name.
    let to = successor(cluster, name)?;
    if cluster.progress.is_disk_stalled(to) {
        // The report may be out of date.
        cluster
            .poll_all_progress(cluster.options.election_timeout())
            .await;
        if cluster.progress.is_disk_stalled(to) {
            return Err(StepDownError::TargetStalled);
        }
    }
    let behind = |lag: u64| {
        let last = cluster.raft.metrics().borrow_watched().last_log_index;
        let matched = matched(cluster).get(&to).copied().unwrap_or(0);
        matched.saturating_add(lag) < last.unwrap_or(0)
    };
    // Let the successor get close before pausing writes, to keep the pause short.
    while behind(NEAR_ENTRIES) {
        if Instant::now() > deadline || !cluster.raft.is_leader() {
            return Err(StepDownError::TooFarBehind);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let remaining = deadline.saturating_duration_since(Instant::now());
    wait_for_archive(cluster, remaining / 2).await;
    let term = {
        let metrics = cluster.raft.metrics();
        let metrics = metrics.borrow_watched();
        if !metrics.state.is_leader() {
            return Err(StepDownError::NotLeader);
        }
        metrics.vote.leader_id.term
    };
    let mut pause = WritePause::new(cluster, term);
    finish_transaction(cluster, deadline).await;
    let pause_max = WRITE_PAUSE_MAX + cluster.health.disk.sync_time() * 2;
    let pause_deadline = deadline.min(Instant::now() + pause_max);
    while cluster.in_flight.is_active() || behind(0) {
        if Instant::now() > pause_deadline || !cluster.raft.is_leader() {
            return Err(StepDownError::CatchUpTimeout);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    pause.kept = true;
    cluster.contact.record_transfer();
    tracing::info!(successor = cluster.name_of(to), "transferring leadership");
    let triggered = cluster.raft.trigger().transfer_leader(to).await;
    triggered.map_err(Box::new)?;
    // If the successor does not respond, allow enough time for a normal election.
    let deadline = deadline.max(Instant::now() + cluster.contact_timeout());
    while Instant::now() < deadline {
        if let Some(leader) = next_leader(cluster, term) {
            return Ok(leader);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(StepDownError::ElectionTimeout)
}

/// The maximum lag at which writes are paused: the batches of a few heartbeat intervals.
const NEAR_ENTRIES: u64 = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The longest write pause. A healthy quorum commits a batch in much less time.
const WRITE_PAUSE_MAX: Duration = Duration::from_secs(2);

//! Background tasks of a node: creating the database, purging the log, maintaining peer
//! connections, and detecting fatal errors.

use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;

use super::health;
use super::node::Inner;
use crate::cluster::disk_monitor;
use crate::cluster::monitor;
use crate::cluster::progress;
use crate::cluster::reaping::reap;
use crate::cluster::rebuild_tasks;
use crate::cluster::resignation;
use crate::cluster::scrub;
use crate::peers::snapshot_receiver::SPOOL_RETENTION;
use crate::store::gate::Origin;
use crate::store::repair_task;
use crate::store::reply_cache::genesis_metadata;
use mutants::{self, Bug};
use pages::{AutoVacuum, genesis_page};
use raft::{LeaderId, Payload, ProposalResponder};
use wal::{
    Chunk, DatabaseHash, DeltaHeader, DeltaWriter, Encoding, PageCount, PageHash, PageNumber,
    PageSize,
};

/// Spawns the tasks. They stop when the node's runtime shuts down.
pub(crate) fn start(inner: &Arc<Inner>, origin: Origin, was_closed: bool) {
    let cluster = &inner.cluster;
    tokio::spawn(rebuild_tasks::persist_members(Arc::clone(cluster)));
    tokio::spawn(rebuild_tasks::detect_lost_log_tail(Arc::clone(cluster)));
    tokio::spawn(repair_task::run(
        Arc::clone(&cluster.repairs),
        Arc::clone(&inner.writer_thread),
        Arc::clone(&cluster.health),
    ));
    tokio::spawn(scrub::run(Arc::clone(cluster), was_closed));
    tokio::spawn(create_database(Arc::clone(inner), origin));
    tokio::spawn(super::foreign_keys::monitor(Arc::clone(inner)));
    tokio::spawn(super::restore_leader::monitor(Arc::clone(inner)));
    tokio::spawn(super::holder::expire_transactions(Arc::clone(inner)));
    tokio::spawn(super::changes::setting::monitor(Arc::clone(inner)));
    tokio::spawn(purge(Arc::clone(inner)));
    tokio::spawn(expire_snapshot_spools(Arc::clone(inner)));
    tokio::spawn(watch_log(Arc::clone(inner)));
    tokio::spawn(watch_raft(Arc::clone(inner)));
    tokio::spawn(crate::cluster::election::watch_lease(Arc::clone(cluster)));
    tokio::spawn(monitor::watch_leader(Arc::clone(cluster)));
    tokio::spawn(monitor::watch_peers(Arc::clone(cluster)));
    tokio::spawn(reap(Arc::clone(cluster)));
    tokio::spawn(progress::poll_members(Arc::clone(cluster)));
    tokio::spawn(health::monitor(Arc::clone(inner)));
    tokio::spawn(futures_util::future::join(
        disk_monitor::run(Arc::clone(cluster)),
        resignation::run(Arc::clone(cluster)),
    ));
    tokio::spawn(stop_raft_on_failure(Arc::clone(inner)));
    tokio::spawn(keep_connections(Arc::clone(inner)));
}

/// Keeps a connection open to every member. Followers do not talk to each other until the leader
/// fails, and then the votes and the new leader's first entries must not wait for handshakes.
async fn keep_connections(inner: Arc<Inner>) {
    let me = inner.cluster.membership.raft_id();
    loop {
        let members = inner.cluster.known_members().into_iter();
        let connecting = members.filter(|member| member.raft_id != me).map(|member| {
            let peer = inner
                .cluster
                .endpoint
                .peer(&member.raft_addr, Some(member.raft_id));
            async move {
                // Connection failures are reported by the code that sends requests.
                drop(peer.connect().await);
            }
        });
        futures_util::future::join_all(connecting).await;
        tokio::time::sleep(CONNECT_INTERVAL).await;
    }
}

/// Proposes the genesis entry, which creates the empty database, whenever this node leads a cluster
/// without one. The fence rejects all but the first such entry.
async fn create_database(inner: Arc<Inner>, origin: Origin) {
    let mut reached = inner.cluster.applied_state.watch();
    let mut metrics = inner.cluster.raft.metrics();
    if reached.borrow_and_update().data.is_some() {
        return;
    }
    while reached.borrow_and_update().data.is_none() {
        if let Some(leader) = ready_to_create(&inner) {
            propose_genesis(&inner, origin, leader).await;
        }
        tokio::select! {
            changed = reached.changed() => if changed.is_err() { return },
            changed = metrics.changed() => if changed.is_err() { return },
        }
    }
    tracing::info!(
        index = inner.cluster.applied_state.positions().index(),
        "the database exists"
    );
}

/// The leader id under which the genesis entry may be proposed, once this term's first entry is
/// applied.
fn ready_to_create(inner: &Inner) -> Option<LeaderId> {
    let metrics = inner.cluster.raft.metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.vote.leader_id;
    let applied = inner.cluster.applied_state.positions().applied?;
    let caught_up = (applied.term, applied.node) == (leader.term, leader.node_id);
    (metrics.state.is_leader() && metrics.vote.committed && caught_up).then_some(leader)
}

async fn propose_genesis(inner: &Inner, origin: Origin, leader: LeaderId) {
    let awaits_restore = super::restore_leader::is_restore_requested(inner).await;
    let page_size = PageSize::DEFAULT;
    let image = genesis_page(page_size, AutoVacuum::None);
    let hash = DatabaseHash::default().with(PageHash::of(PageNumber::FIRST, &image));
    let header = DeltaHeader {
        cluster: origin.cluster,
        origin: origin.node,
        epoch: origin.epoch,
        // In-flight proposals are numbered from 1, so this entry never matches one.
        sequence: 0,
        base: None,
        page_size,
        page_count: PageCount(1),
        hash_before: DatabaseHash::default(),
        hash_after: hash,
        chunk: Chunk::WHOLE,
        time: inner.cluster.applied_state.clock.now(),
    };
    let mut delta = DeltaWriter::new(header, Encoding::Raw);
    delta.set_metadata(&genesis_metadata(origin.cluster, awaits_restore));
    delta.push(PageNumber::FIRST, &image);
    let (responder, outcome) = ProposalResponder::channel();
    let proposal = inner.cluster.raft.write(Payload(delta.finish()));
    let proposal = proposal.with_leader(leader).responder(responder);
    if proposal.await.is_ok() {
        // The outcome is irrelevant: the applied state shows whether the database exists.
        drop(outcome.await);
    }
}

/// Reports each checkpoint record to Raft as a snapshot, and purges the log below it. A tail of the
/// log is retained, so that lagging followers can catch up without a snapshot transfer.
async fn purge(inner: Arc<Inner>) {
    let mut recorded = inner.cluster.watches.recorded.clone();
    loop {
        let upto = recorded
            .borrow_and_update()
            .as_ref()
            .map(|recorded| recorded.applied.index);
        let upto = if mutants::is(Bug::PurgedBeforeRecord) {
            Some(inner.cluster.applied_state.positions().index())
        } else {
            upto
        };
        if let Some(upto) = upto {
            let keep = inner
                .cluster
                .log
                .index_of_tail(inner.cluster.options.log_tail_bytes);
            let keep = keep.max(upto.saturating_sub(TAIL_ENTRIES_MAX));
            let upto = upto.min(keep.saturating_sub(1)).min(purge_limit(&inner));
            let upto = upto.min(inner.consumer_purge_limit());
            let purged = inner.cluster.log.purged().map_or(0, |purged| purged.index);
            // Purging only a few entries is not worthwhile unless they are large.
            let options = &inner.cluster.options;
            let large =
                inner.cluster.log.bytes() > options.log_tail_bytes + 2 * options.log_segment_bytes;
            // A restart needs no entry below the checkpoint record.
            if upto > purged + PURGE_ENTRIES_MIN || (large && upto > purged) {
                let triggered = inner.cluster.raft.trigger().snapshot().await;
                // Raft's core learns of the snapshot slightly later, and a purge depends on it.
                tokio::time::sleep(SNAPSHOT_DELAY).await;
                if triggered.is_err() || inner.cluster.raft.trigger().purge_log(upto).await.is_err()
                {
                    return;
                }
            }
        }
        let wait = if mutants::is(Bug::PurgedBeforeRecord) {
            SNAPSHOT_DELAY
        } else {
            PURGE_INTERVAL
        };
        // Also check periodically: a node that needed the log may have left or caught up.
        if matches!(
            tokio::time::timeout(wait, recorded.changed()).await,
            Ok(Err(_))
        ) {
            return;
        }
    }
}

/// The highest index that can be purged without affecting the readers of the log.
pub(super) fn purge_limit(inner: &Inner) -> u64 {
    let (log, options) = (&inner.cluster.log, &inner.cluster.options);
    let bytes_max = options
        .log_tail_bytes
        .saturating_add(options.log_catch_up_bytes);
    // A reader that is too far behind loses its entries, unless they are retained for the others.
    let is_served = |index: &u64| log.bytes_between(*index, u64::MAX) <= bytes_max;
    let needed = needed_indexes(inner).into_iter().filter(is_served);
    needed.fold(inner.webhook_purge_limit(), u64::min)
}

/// The indexes after which snapshot receivers, reachable lagging followers and the archive need
/// the log.
fn needed_indexes(inner: &Inner) -> Vec<u64> {
    let options = &inner.cluster.options;
    let receivers = inner.snapshots.transfers.needed();
    let metrics = inner.cluster.raft.metrics();
    let metrics = metrics.borrow_watched();
    let (matched, heartbeats) = (metrics.replication.as_ref(), metrics.heartbeat.as_ref());
    let followers = matched.zip(heartbeats).and_then(|(matched, heartbeats)| {
        let is_there = |id: &u64| {
            let acked = heartbeats.get(id).copied().flatten();
            acked.is_some_and(|acked| acked.elapsed() < options.heartbeat() * 2 + ACK_GRACE_PERIOD)
        };
        let behind = matched.iter().filter(|(id, _)| is_there(id));
        // A follower without a matched entry receives a snapshot instead.
        behind
            .filter_map(|(_, matched)| matched.map(|id| id.index))
            .min()
    });
    let archive = inner.cluster.archive.as_ref();
    let archived = archive.map(|archive| archive.lock().index);
    receivers
        .into_iter()
        .chain(followers)
        .chain(archived)
        .collect()
}

/// Deletes the spool of an interrupted snapshot transfer that has not been resumed.
async fn expire_snapshot_spools(inner: Arc<Inner>) {
    loop {
        tokio::time::sleep(SPOOL_EXPIRY_INTERVAL).await;
        // A node without a database still needs the snapshot.
        if inner.cluster.applied_state.positions().data.is_some() {
            inner.snapshots.remove_stale_spool(SPOOL_RETENTION).await;
        }
    }
}

/// Fails the node when the log fails to write or sync, because it can no longer be trusted.
async fn watch_log(inner: Arc<Inner>) {
    let mut failed = inner.cluster.log.failed();
    loop {
        if let Some(reason) = failed.borrow_and_update().clone() {
            return inner
                .cluster
                .health
                .fail(format!("the log has failed: {reason}"));
        }
        if failed.changed().await.is_err() {
            return;
        }
    }
}

/// Fails the node when Raft stops with a fatal error, such as a storage failure.
async fn watch_raft(inner: Arc<Inner>) {
    let mut metrics = inner.cluster.raft.server_metrics();
    // The channel closes when Raft's core exits, after it has published the reason.
    while metrics.changed().await.is_ok() {}
    let state = inner
        .cluster
        .raft
        .metrics()
        .borrow_watched()
        .running_state
        .clone();
    if let Err(fatal) = state
        && !matches!(fatal, openraft::errors::Fatal::Stopped)
    {
        inner
            .cluster
            .health
            .fail(format!("Raft has stopped: {fatal}"));
    }
}

/// Stops Raft when the node fails. A failed leader's heartbeats would prevent the other nodes from
/// electing a working one.
async fn stop_raft_on_failure(inner: Arc<Inner>) {
    let mut failure = inner.cluster.health.watch();
    if failure.wait_for(Option::is_some).await.is_err() {
        return;
    }
    if let Err(error) = inner.cluster.raft.shutdown().await {
        tracing::warn!(%error, "Raft did not shut down cleanly");
    }
}

/// How often to reconnect. Each attempt to reach a stopped node costs a few packets.
const CONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// Distinguishes a busy follower, which acknowledges heartbeats late, from an unreachable one.
const ACK_GRACE_PERIOD: Duration = Duration::from_secs(1);
const SPOOL_EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
const PURGE_ENTRIES_MIN: u64 = 64;
/// The log's index takes 64 bytes of memory per entry, and the default tail would hold millions of
/// small entries.
const TAIL_ENTRIES_MAX: u64 = 100_000;
const SNAPSHOT_DELAY: Duration = Duration::from_millis(100);
const PURGE_INTERVAL: Duration = Duration::from_secs(5);

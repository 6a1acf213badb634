//! Background tasks of a node: creating the database, maintaining peer connections, and detecting
//! fatal errors.

use std::sync::Arc;

use openraft::async_runtime::WatchReceiver as _;

use crate::maintenance::{corrupt_log, purge};
use crate::replica::{Replica, flags};
use crate::{health, restore, transactions};
use consensus::peers::snapshot_receiver::SPOOL_RETENTION;
use consensus::reaping::reap;
use consensus::{
    disk_monitor, election, monitor, progress, rebuild_tasks, recent, resignation, scrub, slow_disk,
};
use pages::{AutoVacuum, genesis_page};
use raft_log::{LeaderId, Payload, ProposalResponder};
use runtime::timers::Timer;
use store::gate::Origin;
use store::repair_task;
use wal::{
    Chunk, DatabaseHash, DeltaHeader, DeltaWriter, Encoding, PageCount, PageHash, PageNumber,
    Settings,
};

/// Starts the tasks that run for as long as the replica is open.
pub(crate) fn start(replica: &Arc<Replica>, origin: Origin, was_closed: bool) {
    let tasks = &replica.cluster.tasks;
    let whole = || Arc::clone(replica);
    let cluster = || Arc::clone(&replica.cluster);
    let users = || Arc::clone(&replica.authorizer);
    let repair = repair_task::run(
        Arc::clone(&replica.cluster.repairs),
        Arc::clone(&replica.writer_thread),
        Arc::clone(&replica.cluster.health),
    );
    let member_changes = Arc::clone(&replica.cluster.member_changes);
    tasks.spawn(
        "check log tail",
        rebuild_tasks::detect_lost_log_tail(cluster()),
    );
    tasks.spawn("repair pages", repair);
    tasks.spawn("scrub", scrub::run(cluster(), was_closed));
    tasks.spawn("create database", create_database(whole(), origin));
    tasks.spawn("follow flags", flags::follow_flags(whole()));
    tasks.spawn(
        "await restore",
        restore::monitor(Arc::clone(&replica.restore)),
    );
    tasks.spawn(
        "expire transactions",
        transactions::expire_transactions(cluster(), Arc::clone(&replica.router)),
    );
    tasks.spawn("purge", purge::run(Arc::clone(&replica.maintenance)));
    let maintenance = Arc::clone(&replica.maintenance);
    tasks.spawn("discard corrupt log", corrupt_log::run(maintenance));
    tasks.spawn("expire spools", expire_snapshot_spools(whole()));
    tasks.spawn("watch log", watch_log(whole()));
    tasks.spawn("watch Raft", watch_raft(whole()));
    tasks.spawn("stand for election", election::run(cluster()));
    tasks.spawn("watch leader", monitor::watch_leader(cluster(), users()));
    tasks.spawn("finish member changes", member_changes.finish_changes());
    tasks.spawn("poll members", progress::poll_members(cluster()));
    tasks.spawn(
        "check health",
        health::monitor(Arc::clone(&replica.monitor)),
    );
    tasks.spawn("watch disk space", disk_monitor::run(cluster()));
    tasks.spawn("resign", resignation::run(cluster()));
    tasks.spawn("hand over", slow_disk::hand_over(cluster()));
    tasks.spawn("stop Raft", stop_raft_on_failure(whole()));
    if !replica.cluster.options.is_named {
        tasks.spawn("save members", rebuild_tasks::persist_members(cluster()));
        tasks.spawn("watch peers", monitor::watch_peers(cluster(), users()));
        let health = Arc::clone(&replica.cluster.health);
        let log = replica.cluster.log.clone();
        tasks.spawn(
            "report a slow disk",
            slow_disk::report(health, log, Arc::clone(&replica.cluster.disk_space)),
        );
        tasks.spawn("reap", reap(cluster()));
        tasks.spawn("connect", keep_connections(whole()));
        let events = || Arc::clone(&replica.authorizer.events);
        tasks.spawn(
            "publish events",
            recent::publish_events(cluster(), events()),
        );
        tasks.spawn(
            "inherit events",
            recent::inherit_events(cluster(), events()),
        );
    }
}

/// Keeps a connection open to every member. Followers do not talk to each other until the leader
/// fails, and then the votes and the new leader's first entries must not wait for handshakes.
async fn keep_connections(replica: Arc<Replica>) {
    let me = replica.cluster.membership.raft_id();
    loop {
        let members = replica.cluster.known_members().into_iter();
        let connecting = members.filter(|member| member.raft_id != me).map(|member| {
            let peer = replica
                .cluster
                .endpoint
                .peer(&member.raft_addr, Some(member.raft_id));
            async move {
                // Connection failures are reported by the code that sends requests.
                drop(peer.connect().await);
            }
        });
        futures_util::future::join_all(connecting).await;
        Timer::Connections.wait().await;
    }
}

/// Proposes the genesis entry, which creates the empty database, whenever this node leads a cluster
/// without one. The fence rejects all but the first such entry.
async fn create_database(replica: Arc<Replica>, origin: Origin) {
    let mut reached = replica.cluster.applied_state.watch();
    let mut metrics = replica.cluster.raft.metrics();
    if reached.borrow_and_update().data.is_some() {
        return;
    }
    while reached.borrow_and_update().data.is_none() {
        if let Some(leader) = ready_to_create(&replica) {
            propose_genesis(&replica, origin, leader).await;
        }
        tokio::select! {
            changed = reached.changed() => if changed.is_err() { return },
            changed = metrics.changed() => if changed.is_err() { return },
        }
    }
    tracing::info!(
        index = replica.cluster.applied_state.positions().index(),
        "the database exists"
    );
}

/// The leader id under which the genesis entry may be proposed, once this term's first entry is
/// applied.
fn ready_to_create(replica: &Replica) -> Option<LeaderId> {
    let metrics = replica.cluster.raft.metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.vote.leader_id;
    let applied = replica.cluster.applied_state.positions().applied?;
    let caught_up = (applied.term, applied.node) == (leader.term, leader.node_id);
    (metrics.state.is_leader() && metrics.vote.committed && caught_up).then_some(leader)
}

async fn propose_genesis(replica: &Replica, origin: Origin, leader: LeaderId) {
    let awaits_restore =
        !replica.cluster.options.is_named && restore::is_restore_requested(&replica.restore).await;
    let page_size = replica.cluster.options.page_size;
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
        time: replica.cluster.applied_state.clock.now(),
    };
    let mut delta = DeltaWriter::new(header, Encoding::Raw);
    delta.set_metadata(&Settings::genesis(origin.cluster, awaits_restore).to_metadata(&[]));
    delta.push(PageNumber::FIRST, &image);
    let (responder, outcome) = ProposalResponder::channel();
    let proposal = replica.cluster.raft.write(Payload(delta.finish()));
    let proposal = proposal.with_leader(leader).responder(responder);
    if proposal.await.is_ok() {
        // The outcome is irrelevant: the applied state shows whether the database exists.
        drop(outcome.await);
    }
}

/// Deletes the spool of an interrupted snapshot transfer that has not been resumed.
async fn expire_snapshot_spools(replica: Arc<Replica>) {
    loop {
        Timer::Spools.wait().await;
        // A node without a database still needs the snapshot.
        if replica.cluster.applied_state.positions().data.is_some() {
            replica.snapshots.remove_stale_spool(SPOOL_RETENTION).await;
        }
    }
}

/// Fails the node when the log fails to write or sync, because it can no longer be trusted.
async fn watch_log(replica: Arc<Replica>) {
    let mut failed = replica.cluster.log.failed();
    loop {
        if let Some(reason) = failed.borrow_and_update().clone() {
            return replica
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
async fn watch_raft(replica: Arc<Replica>) {
    let mut metrics = replica.cluster.raft.server_metrics();
    // The channel closes when Raft's core exits, after it has published the reason.
    while metrics.changed().await.is_ok() {}
    let state = replica
        .cluster
        .raft
        .metrics()
        .borrow_watched()
        .running_state
        .clone();
    if let Err(fatal) = state
        && !matches!(fatal, openraft::errors::Fatal::Stopped)
    {
        replica
            .cluster
            .health
            .fail(format!("Raft has stopped: {fatal}"));
    }
}

/// Stops Raft when the node fails. A failed leader's heartbeats would prevent the other nodes from
/// electing a working one.
async fn stop_raft_on_failure(replica: Arc<Replica>) {
    let mut failure = replica.cluster.health.watch();
    if failure.wait_for(Option::is_some).await.is_err() {
        return;
    }
    if let Err(error) = replica.cluster.raft.shutdown().await {
        tracing::warn!(%error, "Raft did not shut down cleanly");
    }
}

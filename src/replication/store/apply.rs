//! The openraft state machine, which applies committed log entries to the local database.
//!
//! Entries are applied in order. A delta that this node has in flight is *released*: the writer
//! thread publishes the pages that it has captured. Any other accepted delta is *injected*: its
//! pages are rebuilt from the entry. All remaining entries leave the database unchanged.
//!
//! Nothing is released or injected until the entry is durable in the local log. openraft may call
//! `apply` earlier, but recovery could not account for a page that reached the database before its
//! log record.

pub mod applied_state;
pub(crate) mod chunks;
pub mod hash_chain;
pub mod members;

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::{Stream, TryStreamExt as _};
use openraft::storage::EntryResponder;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::apply::applied_state::AppliedStateTracker;
use crate::apply::chunks::StagedChunks;
use crate::apply::hash_chain::{HashChain, RESTART_ADVICE};
use crate::apply::members::{describe_changes, is_fully_joined};
use crate::commit::gate::Origin;
use crate::commit::in_flight::InFlight;
use crate::commit::stages::{Stage, Stages};
use crate::disk::reservation::Reservation;
use crate::disk::space::DiskSpace;
use crate::disk::watch::write_back_time;
use crate::open::Store;
use crate::recovery::rebuild;
use crate::repair::Repairs;
use crate::reply_cache::{self, ReplyCache};
use crate::settings::SettingsStore;
use crate::snapshot::received::ReceivedSnapshot;
use crate::writer_thread::watches::DurableCheckpoint;
use crate::writer_thread::{Job, WriterHandle};
use wallaby_mutants::Bug;
use wallaby_pages::Publisher;
use wallaby_raft_log::log::Log;
use wallaby_raft_log::{
    Applied, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, log_id_of,
    position_of,
};
use wallaby_runtime::auth::authorizer::Authorizer;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::error::Error;
use wallaby_runtime::health::Health;
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_runtime::status::events::EventKind;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_wal::{Delta, FenceDecision, Position};

/// The snapshot handle that openraft passes to and from the state machine.
pub enum SnapshotData {
    /// A snapshot received from the leader, verified and synced.
    Incoming(Box<ReceivedSnapshot>),
    /// This node's own database. The sender pins a snapshot only when a transfer starts.
    Own,
}

/// Applies committed entries and installs received snapshots.
pub struct StateMachine {
    writer_thread: Arc<WriterHandle>,
    in_flight: Arc<InFlight>,
    publisher: Arc<OnceLock<Publisher>>,
    applied_state: Arc<AppliedStateTracker>,
    log: Log,
    health: Arc<Health>,
    origin: Origin,
    hash_chain: Arc<HashChain>,
    reply_cache: Arc<ReplyCache>,
    settings: Arc<SettingsStore>,
    stages: Arc<Stages>,
    disk_space: Arc<DiskSpace>,
    recorded: watch::Receiver<Option<DurableCheckpoint>>,
    dir: PathBuf,
    repairs: Arc<Repairs>,
    spool_bytes_max: u64,
    chunks: Option<StagedChunks>,
    counters: Arc<Counters<NodeCounter>>,
    /// Set when this node has been admitted as a member since the process started.
    admitted_flag: Arc<AtomicBool>,
    authorizer: Arc<Authorizer>,
    /// The last log entry at startup. Entries up to this position are replays, not new events.
    last_at_startup: Option<Position>,
}

impl StateMachine {
    /// The state machine of `store`. It sets `admitted_flag` when this node becomes a member.
    pub fn new(env: &Environment, store: &Store, admitted_flag: Arc<AtomicBool>) -> Self {
        Self {
            writer_thread: Arc::clone(&store.writer_thread),
            in_flight: Arc::clone(&store.in_flight),
            publisher: Arc::clone(&store.watches.publisher),
            applied_state: Arc::clone(&store.applied_state),
            log: store.log.clone(),
            health: Arc::clone(&env.health),
            origin: store.origin,
            hash_chain: Arc::clone(&store.hash_chain),
            reply_cache: Arc::clone(&store.reply_cache),
            settings: Arc::clone(&store.settings),
            stages: Arc::clone(&store.stages),
            disk_space: Arc::clone(&store.disk_space),
            recorded: store.watches.recorded.clone(),
            dir: env.options.data_dir.clone(),
            repairs: Arc::clone(&store.repairs),
            spool_bytes_max: env.options.spool_bytes_max,
            chunks: None,
            counters: Arc::clone(&env.counters),
            admitted_flag,
            authorizer: Arc::clone(&env.authorizer),
            last_at_startup: store.log.last(),
        }
    }

    async fn apply_entry(&mut self, entry: Entry) -> io::Result<Applied> {
        let log_id = entry.log_id;
        let position = position_of(&log_id);
        tracing::trace!(index = position.index, "applying an entry");
        // A committed entry that is not yet durable here is evidence that this node's disk is
        // slower than those of the quorum, so the wait is reported to the disk watch. A large
        // transaction is exempt: it puts more load on the leader's disk than on the others,
        // whichever node leads, so the comparison would be misleading. The exemption depends on the
        // size in bytes, not on the number of chunks, because a transaction that any disk writes
        // within a second cannot explain a stall.
        let transaction_bytes = self.chunks.as_ref().map_or(0, StagedChunks::expected_bytes);
        let is_comparable = write_back_time(transaction_bytes).is_zero();
        let wait = is_comparable.then(|| self.health.disk.begin_log_wait(position.index));
        let durable = self.log.wait_durable(position).await;
        drop(wait);
        durable.map_err(io::Error::other)?;
        let reason = "another leader has taken over";
        self.in_flight.discard_before(log_id.leader_id, reason);
        self.check_not_failed()?;
        match entry.payload {
            EntryPayload::Blank => Ok(self.pass(position, None)),
            EntryPayload::Membership(membership) => {
                let stored = StoredMembership::new(Some(log_id), membership);
                Ok(self.pass(position, Some(stored)))
            }
            EntryPayload::Normal(payload) if payload.0.is_empty() => Ok(self.pass(position, None)),
            EntryPayload::Normal(payload) => {
                // Entries from peers are decoded and validated before they are appended. A decode
                // error therefore means that another version wrote the entry, or that it was
                // corrupted afterwards.
                let delta = match Delta::decode(payload.0) {
                    Ok(delta) => delta,
                    Err(error) => return Err(self.unappliable(position, 0, &error).await),
                };
                let traced_since = self.traced_since(&delta, position);
                let applied = self.apply_delta(delta, position).await?;
                if let (Some(started), Applied::Data) = (traced_since, &applied) {
                    self.record_trace(position, started);
                }
                Ok(applied)
            }
        }
    }

    /// Returns an error if the replica has failed. The failure may have kept a released transaction
    /// from reaching the database, so no entry may be reported as applied after it.
    fn check_not_failed(&self) -> io::Result<()> {
        let failure = self.health.failure();
        failure.map_or(Ok(()), |cause| Err(io::Error::other(cause)))
    }

    /// Applies an entry that does not change the database.
    fn pass(&mut self, position: Position, membership: Option<StoredMembership>) -> Applied {
        let config = membership.as_ref().map(StoredMembership::membership);
        if Some(position) > self.last_at_startup
            && config.is_some_and(|config| is_fully_joined(config, self.origin.node))
        {
            self.admitted_flag.store(true, Ordering::Release);
        }
        // Only the node that proposed a change records it, so that it is listed once.
        let is_own = position.node == self.origin.node && Some(position) > self.last_at_startup;
        if let Some(new) = config.filter(|_| is_own) {
            let old = self.applied_state.state().membership;
            for text in describe_changes(old.membership(), new) {
                self.authorizer.record_event(EventKind::Membership, &text);
            }
        }
        self.applied_state.advance(|state| {
            state.fence.advance(position);
            if let Some(membership) = membership {
                state.membership = membership;
            }
        });
        Applied::Nothing
    }

    /// Returns the current time if the entry belongs to a traced batch and is not a replay.
    fn traced_since(&self, delta: &Delta, position: Position) -> Option<Instant> {
        self.stages.traced.as_ref()?;
        let is_traced =
            Some(position) > self.last_at_startup && reply_cache::is_traced(delta.metadata());
        is_traced.then(Instant::now)
    }

    /// Records the trace spans of a batch whose apply started at `started`.
    fn record_trace(&self, position: Position, started: Instant) {
        let Some(traced) = &self.stages.traced else {
            return;
        };
        if let Some(time) = self.log.synced(position.index) {
            traced.record(position, Stage::Appended, time);
        }
        traced.record(position, Stage::Applied, started..Instant::now());
    }

    async fn apply_delta(&mut self, delta: Delta, position: Position) -> io::Result<Applied> {
        let header = delta.header();
        if header.cluster != self.origin.cluster {
            let what = format!("the delta belongs to cluster {}", header.cluster);
            return Err(self.unappliable(position, header.origin, &what).await);
        }
        self.count(&delta);
        let sequence = header.sequence;
        let after = header.hash_after;
        let from_us = (header.origin, header.epoch) == (self.origin.node, self.origin.epoch);
        let ours = from_us && self.in_flight.is_waiting(sequence);
        let mut fence = self.applied_state.state().fence;
        let verdict = fence.evaluate(header, position);
        if verdict == FenceDecision::Accept {
            // Record the hash, the replies and the settings before the proposal is released. Once
            // it leaves the in-flight queue, the writer thread relies on them: for example, it
            // finds the key of a retried request only in the reply cache.
            self.hash_chain.record(position, after);
            self.reply_cache.insert(position.index, delta.metadata());
            self.settings.apply(position.index, &delta);
        }
        // A leftover chunk of an earlier, discarded proposal from this node does not affect the
        // current ones. Any delta that changes the database does: it invalidates their base.
        if !ours && (!from_us || verdict == FenceDecision::Accept) {
            let reason = "another leader's transaction replaced it";
            self.in_flight.discard_all(reason);
        }
        match (verdict, ours) {
            (FenceDecision::Accept, true) => match self.in_flight.release(sequence, position) {
                Some(published) => {
                    self.wait_published(published).await;
                    self.check_not_failed()?;
                    self.chunks = None;
                }
                // The proposal was discarded concurrently, although Raft has committed it.
                None => self.inject(delta, position).await?,
            },
            (FenceDecision::Accept, false) => self.inject(delta, position).await?,
            // Stage this node's own chunks too: the proposal may be discarded while its chunks stay
            // in the log.
            (FenceDecision::Stage, _) => {
                self.stage(delta)?;
                self.applied_state.advance(|state| state.fence = fence);
            }
            (FenceDecision::Reject, ours) => {
                if ours {
                    let reason = "the transaction was executed on a stale database state";
                    self.in_flight.discard(sequence, reason.to_owned());
                }
                self.chunks = None;
                self.applied_state.advance(|state| state.fence = fence);
            }
        }
        if verdict != FenceDecision::Stage {
            self.disk_space.release(position.index);
        }
        Ok(match verdict {
            FenceDecision::Accept => Applied::Data,
            FenceDecision::Reject => Applied::Rejected,
            FenceDecision::Stage => Applied::Staged,
        })
    }

    /// Waits until a released commit is published, or the database has failed. The writer thread
    /// publishes it before its next job, unless a later statement keeps that thread busy.
    async fn wait_published(&self, mut published: oneshot::Receiver<()>) {
        while timeout(PUBLISH_DELAY_MAX, &mut published).await.is_err() {
            if let Some(publisher) = self.publisher.get().cloned()
                && !wallaby_mutants::is(Bug::DecidedCommitWaits)
            {
                tokio::select! {
                    biased;
                    // The writer thread may publish the commit first, and then keep the publisher's
                    // lock. Do not wait for `publish_decided` in that case.
                    _ = &mut published => return,
                    () = blocking(move || publisher.publish_decided()) => {}
                }
            }
        }
    }

    fn count(&self, delta: &Delta) {
        let stored: usize = delta.page_table().map(|entry| entry.bytes).sum();
        let images = delta.len() as u64 * u64::from(delta.header().page_size.bytes());
        self.counters.count(NodeCounter::Deltas);
        self.counters
            .add(NodeCounter::DeltaPages, delta.len() as u64);
        self.counters.add(NodeCounter::DeltaImageBytes, images);
        self.counters
            .add(NodeCounter::DeltaStoredBytes, stored as u64);
        let bytes = delta.bytes().len() as u64;
        self.counters.add(NodeCounter::DeltaBytes, bytes);
    }

    async fn inject(&mut self, delta: Delta, position: Position) -> io::Result<()> {
        let earlier = if delta.header().chunk.of > 1 {
            self.chunks.take()
        } else {
            None
        };
        let staged = earlier.as_ref().map_or(0, StagedChunks::len);
        if staged + 1 != delta.header().chunk.of as usize {
            let what = format!("found {staged} staged chunks before the last one at {position}");
            return Err(io::Error::other(what));
        }
        self.chunks = None;
        let pages = delta.len() + earlier.as_ref().map_or(0, StagedChunks::pages);
        let reservation = Reservation::of(pages as u64, delta.header().page_size);
        // Stop waiting for disk space if the replica fails. A failed replica no longer purges its
        // log, so the space might never be freed, and the replica cannot reopen until this call
        // returns.
        let mut failure = self.health.watch();
        tokio::select! {
            biased;
            () = self.disk_space.wait_to_apply(reservation) => {}
            _ = failure.wait_for(Option::is_some) => {}
        }
        self.check_not_failed()?;
        let origin = delta.header().origin;
        let (done, result) = oneshot::channel();
        self.writer_thread.submit(Job::Inject {
            delta: Box::new(delta),
            earlier,
            position,
            done,
        });
        let result = result
            .await
            .map_err(|_| io::Error::other("the writer thread has stopped"))?;
        match result {
            Ok(()) => Ok(()),
            // This is the first point at which the delta can be checked against the database,
            // because the check needs all earlier entries to be applied.
            Err(
                error @ Error::Sqlite(
                    wallaby_pages::Error::HashMismatch { .. }
                    | wallaby_pages::Error::Delta(_)
                    | wallaby_pages::Error::InvalidChange { .. },
                ),
            ) => Err(self.unappliable(position, origin, &error).await),
            // The delta patches a page that is corrupt on this node. The repair has failed because
            // the other nodes have already overwritten the version of the page that the patch
            // needs.
            Err(error @ Error::Sqlite(wallaby_pages::Error::CorruptPage(_))) => {
                let reason = "no node has a valid copy of the corrupt page";
                Err(self
                    .schedule_rebuild(&format!("{reason}: injecting entry {position}: {error}")))
            }
            Err(error) => {
                let what = format!("injecting entry {position}: {error}");
                Err(io::Error::other(what))
            }
        }
    }

    /// Builds the fatal error for an entry that does not match the local database.
    ///
    /// If another node has applied the entry, this node is the one that diverged. A rebuild is then
    /// scheduled, so that the next start does not fail on the same entry.
    async fn unappliable(
        &self,
        position: Position,
        origin: u64,
        error: &(impl Display + Sync),
    ) -> io::Error {
        let what = format!("entry {position} cannot be applied: {error}");
        if self.repairs.has_diverged(position.index, origin).await {
            let reason = "the database has diverged from the other nodes";
            return self.schedule_rebuild(&format!("{reason}: {what}"));
        }
        self.fail_permanently(what)
    }

    fn schedule_rebuild(&self, what: &str) -> io::Error {
        match rebuild::schedule(&self.dir, what) {
            Ok(()) => self.fail_permanently(format!("{what}; {RESTART_ADVICE}")),
            Err(error) => self.fail_permanently(error.to_string()),
        }
    }

    /// Builds the error for an entry that would fail again after reopening.
    fn fail_permanently(&self, what: String) -> io::Error {
        let cause = format!("failed to apply the log: {what}");
        self.health.fail_permanently(cause);
        io::Error::other(what)
    }

    fn stage(&mut self, delta: Delta) -> io::Result<()> {
        if delta.header().chunk.is_first() {
            self.chunks = Some(StagedChunks::new(self.dir.clone(), self.spool_bytes_max));
        }
        let chunks = self.chunks.as_mut();
        let chunks =
            chunks.ok_or_else(|| io::Error::other("received a chunk without the first chunk"))?;
        chunks.push(delta)?;
        let time = write_back_time(chunks.expected_bytes());
        self.health.host.expect_write_back(time);
        Ok(())
    }

    async fn install(&mut self, snapshot: SnapshotData) -> io::Result<()> {
        let SnapshotData::Incoming(received) = snapshot else {
            // openraft uses this path to restore non-persistent state machines. This one is already
            // up to date.
            return Ok(());
        };
        self.in_flight
            .discard_all("a snapshot replaced the database");
        self.chunks = None;
        self.disk_space.release(received.manifest.applied.index);
        let (done, result) = oneshot::channel();
        self.writer_thread.submit(Job::Install { received, done });
        let result = result
            .await
            .map_err(|_| io::Error::other("the writer thread has stopped"))?;
        result.map_err(io::Error::other)
    }

    /// Fails the replica if `result` is an error. openraft stops on the error as well.
    fn fail_on_error<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result {
            self.health
                .fail(format!("failed to apply the log: {error}"));
        }
        result
    }
}

impl Drop for StateMachine {
    /// openraft drops the state machine some time after Raft has stopped.
    fn drop(&mut self) {
        self.health.fail_if_panicking("the state machine");
        self.applied_state.mark_stopped();
    }
}

impl openraft::storage::RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = CheckpointSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.applied_state.state();
        Ok((
            state.fence.materialized().map(log_id_of),
            state.materialized_membership().clone(),
        ))
    }

    async fn apply<Strm>(&mut self, listed: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        // The entries in `listed` come without their deltas, because all the deltas together may
        // not fit in memory. Keep only the log IDs and the responders, and stream the full entries
        // from the log.
        let listed = listed.map_ok(|(entry, responder)| (entry.log_id, responder));
        let listed = listed.try_collect().await;
        let listed: Vec<_> = self.fail_on_error(listed)?;
        let start = listed.first().map_or(0, |(log_id, _)| log_id.index);
        let mut entries = self.log.stream(start, start + listed.len() as u64);
        for (log_id, responder) in listed {
            let entry = entries.try_next().await.and_then(|entry| {
                entry
                    .filter(|entry| entry.log_id == log_id)
                    .ok_or_else(|| io::Error::other(format!("the log lacks entry {log_id}")))
            });
            let entry = self.fail_on_error(entry)?;
            let applied = self.apply_entry(entry).await;
            let applied = self.fail_on_error(applied)?;
            if let Some(responder) = responder {
                responder.send(applied);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> CheckpointSnapshotBuilder {
        let mut recorded = self.recorded.clone();
        if wallaby_mutants::is(Bug::PurgedBeforeRecord) {
            let state = self.applied_state.state();
            let applied = state.fence.materialized().map(|applied| DurableCheckpoint {
                applied,
                membership: state.materialized_membership().clone(),
            });
            recorded = watch::channel(applied).1;
        }
        CheckpointSnapshotBuilder { recorded }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        self.reply_cache
            .raise_horizon(meta.last_log_id.map_or(0, |id| id.index));
        let result = self.install(snapshot).await;
        self.fail_on_error(result)
    }

    /// Runs on the worker that also applies entries, so it must not wait for the writer thread,
    /// which may itself be waiting for an entry to be applied. The sender pins the snapshot later.
    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<SnapshotData>>, io::Error> {
        let state = self.applied_state.state();
        let Some(applied) = state
            .fence
            .materialized()
            .filter(|_| state.fence.last_data.is_some())
        else {
            return Ok(None);
        };
        let meta = SnapshotMeta {
            last_log_id: Some(log_id_of(applied)),
            last_membership: state.materialized_membership().clone(),
        };
        Ok(Some(Snapshot {
            meta,
            snapshot: SnapshotData::Own,
        }))
    }
}

/// Builds a snapshot by naming the last durable checkpoint. No data is copied, because the database
/// file is the snapshot.
pub struct CheckpointSnapshotBuilder {
    recorded: watch::Receiver<Option<DurableCheckpoint>>,
}

impl RaftSnapshotBuilder<TypeConfig> for CheckpointSnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot<SnapshotData>, io::Error> {
        let recorded = self.recorded.borrow().clone();
        let recorded = recorded.ok_or_else(|| io::Error::other("no checkpoint record yet"))?;
        let meta = SnapshotMeta {
            last_log_id: Some(log_id_of(recorded.applied)),
            last_membership: recorded.membership,
        };
        Ok(Snapshot {
            meta,
            snapshot: SnapshotData::Own,
        })
    }
}

/// How long the state machine waits for the writer thread to publish a released commit, before it
/// publishes from another thread. Most statements end within this time, so the other thread is
/// rarely needed.
const PUBLISH_DELAY_MAX: Duration = Duration::from_millis(3);

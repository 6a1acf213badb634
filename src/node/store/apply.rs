//! openraft's state machine: a committed entry becomes a release, an injection, or nothing.
//!
//! Entries are applied one after the other. Nothing is released or injected before the local log
//! has flushed the entry: openraft may ask earlier, and a page that reaches the database before its
//! log record is durable could not be explained after a crash.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use futures_util::{Stream, StreamExt as _};
use openraft::storage::EntryResponder;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::{oneshot, watch};

use super::arrival::Arrival;
use super::flight::{Discard, Flights};
use super::frontier::Frontier;
use super::gate::Origin;
use super::hash_chain::{HashChain, RESTART};
use super::members::is_settled;
use super::need::Need;
use super::owner::{Job, Owner};
use super::parts::StagedParts;
use super::receipts::{self, Receipts};
use super::repair::Repairs;
use super::stages::{Stage, Stages};
use crate::api::counters::{Counters, NodeCounter};
use crate::api::error::Error;
use crate::api::health::Health;
use crate::store::disk_space::Room;
use crate::store::outlets::Recorded;
use crate::store::rebuild;
use mutants::{self, Bug};
use raft::log::Log;
use raft::{
    Applied, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, log_id_of,
    position_of,
};
use wal::{Delta, DeltaVerdict, Position};

/// What openraft passes around as the content of a snapshot.
pub(crate) enum SnapshotData {
    /// A received database, verified and synced.
    Incoming(Box<Arrival>),
    /// This node's own database; frozen only when it is sent.
    Own,
}

/// Applies committed entries.
pub(crate) struct StateMachine {
    pub(crate) owner: Arc<Owner>,
    pub(crate) flights: Arc<Flights>,
    pub(crate) frontier: Arc<Frontier>,
    pub(crate) log: Log,
    pub(crate) health: Arc<Health>,
    pub(crate) origin: Origin,
    pub(crate) hash_chain: Arc<HashChain>,
    pub(crate) receipts: Arc<Receipts>,
    pub(crate) stages: Arc<Stages>,
    pub(crate) room: Arc<Room>,
    pub(crate) recorded: watch::Receiver<Option<Recorded>>,
    pub(crate) dir: PathBuf,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) spool_bytes_max: u64,
    pub(crate) parts: Option<StagedParts>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
    /// Whether this node was made a member since the process started.
    pub(crate) taken_in: Arc<AtomicBool>,
    /// The end of the log at that moment: what is applied again tells nothing new.
    pub(crate) found: Option<Position>,
}

impl StateMachine {
    async fn apply_entry(&mut self, entry: Entry) -> io::Result<Applied> {
        let log_id = entry.log_id;
        let position = position_of(&log_id);
        let durable = self.log.wait_durable(position).await;
        durable.map_err(io::Error::other)?;
        let why = "a leader of a higher term has taken over";
        settled(self.flights.discard_before(position.term, why)).await;
        match entry.payload {
            EntryPayload::Blank => Ok(self.pass(position, None)),
            EntryPayload::Membership(membership) => {
                let stored = StoredMembership::new(Some(log_id), membership);
                Ok(self.pass(position, Some(stored)))
            }
            EntryPayload::Normal(payload) if payload.0.is_empty() => Ok(self.pass(position, None)),
            EntryPayload::Normal(payload) => {
                // What peers send is decoded before it is appended (see `scrutiny`). This is an
                // entry of an earlier version's log, or one that was damaged since.
                let delta = match Delta::decode(payload.0) {
                    Ok(delta) => delta,
                    Err(error) => return Err(self.unfit(position, 0, &error).await),
                };
                let traced_since = self.traced_since(&delta, position);
                let applied = self.apply_delta(delta, position).await?;
                if let (Some(begun), Applied::Data) = (traced_since, &applied) {
                    self.note_traced(position, begun);
                }
                Ok(applied)
            }
        }
    }

    /// An entry that leaves the database alone.
    fn pass(&mut self, position: Position, membership: Option<StoredMembership>) -> Applied {
        let config = membership.as_ref().map(StoredMembership::membership);
        if Some(position) > self.found
            && config.is_some_and(|config| is_settled(config, self.origin.node))
        {
            self.taken_in.store(true, Ordering::Release);
        }
        self.frontier.advance(|state| {
            state.fence.pass(position);
            if let Some(membership) = membership {
                state.membership = membership;
            }
        });
        Applied::Nothing
    }

    /// Now, if the entry is that of a traced group; not when a start applies it again.
    fn traced_since(&self, delta: &Delta, position: Position) -> Option<Instant> {
        self.stages.traced.as_ref()?;
        let is_traced = Some(position) > self.found && receipts::is_traced(delta.note());
        is_traced.then(Instant::now)
    }

    /// A traced group is applied, which was begun then.
    fn note_traced(&self, position: Position, begun: Instant) {
        let Some(traced) = &self.stages.traced else {
            return;
        };
        if let Some(time) = self.log.synced(position.index) {
            traced.reached(position, Stage::Appended, time);
        }
        traced.reached(position, Stage::Applied, begun..Instant::now());
    }

    async fn apply_delta(&mut self, delta: Delta, position: Position) -> io::Result<Applied> {
        let header = delta.header();
        if header.cluster != self.origin.cluster {
            let what = format!("it belongs to cluster {}", header.cluster);
            return Err(self.unfit(position, header.origin, &what).await);
        }
        self.count(&delta);
        let (sequence, after) = (header.sequence, header.hash_after);
        let from_us = (header.origin, header.epoch) == (self.origin.node, self.origin.epoch);
        let ours = from_us && self.flights.is_waiting(sequence);
        let mut fence = self.frontier.state().fence;
        let verdict = fence.judge(header, position);
        if verdict == DeltaVerdict::Accept {
            // Before the next group can begin.
            self.hash_chain.note(position, after);
            let kept = self.receipts.keep_those_of(position.index, &delta);
            kept.map_err(io::Error::other)?;
        }
        // A leftover part of a flight of ours that was refused earlier says nothing about the one
        // in the air; but whatever changes the database takes its base away.
        if !ours && (!from_us || verdict == DeltaVerdict::Accept) {
            let why = "another leader's transaction took its place";
            settled(self.flights.discard_any(why)).await;
        }
        match (verdict, ours) {
            (DeltaVerdict::Accept, true) => match self.flights.release(sequence, position) {
                Some(flight) => {
                    settled(Some(flight)).await;
                    self.parts = None;
                }
                // It was given up in this very moment: SQLite rolls back what is committed.
                None => {
                    settled(self.flights.discard_any("this node is shutting down")).await;
                    self.inject(delta, position).await?;
                }
            },
            (DeltaVerdict::Accept, false) => self.inject(delta, position).await?,
            // Our own parts as well: the flight may be refused while the log keeps what it had.
            (DeltaVerdict::Stage, _) => {
                self.stage(delta)?;
                self.frontier.advance(|state| state.fence = fence);
            }
            (DeltaVerdict::Reject, ours) => {
                if ours {
                    let why = "it was executed on another state of the database".to_owned();
                    settled(self.flights.discard(sequence, Discard::NotCommitted(why))).await;
                }
                self.parts = None;
                self.frontier.advance(|state| state.fence = fence);
            }
        }
        if verdict != DeltaVerdict::Stage {
            self.room.settle(position.index);
        }
        Ok(match verdict {
            DeltaVerdict::Accept => Applied::Data,
            DeltaVerdict::Reject => Applied::Rejected,
            DeltaVerdict::Stage => Applied::Staged,
        })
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
        let earlier = if delta.header().part.of > 1 {
            self.parts.take()
        } else {
            None
        };
        let staged = earlier.as_ref().map_or(0, StagedParts::len);
        if staged + 1 != delta.header().part.of as usize {
            let what = format!("{staged} parts are staged before the last part at {position}");
            return Err(io::Error::other(what));
        }
        self.parts = None;
        let pages = delta.len() + earlier.as_ref().map_or(0, StagedParts::pages);
        let need = Need::of(pages as u64, delta.header().page_size);
        self.room.wait_to_apply(need).await;
        let origin = delta.header().origin;
        let (done, result) = oneshot::channel();
        self.owner.submit(Job::Inject {
            delta: Box::new(delta),
            earlier,
            position,
            done,
        });
        let result = result
            .await
            .map_err(|_| io::Error::other("the owner thread has ended"))?;
        match result {
            Ok(()) => Ok(()),
            // Whether its pages fit this database is seen here first: for that everything before it
            // has to be applied.
            Err(
                error @ Error::Sqlite(
                    pages::Error::HashMismatch { .. }
                    | pages::Error::Delta(_)
                    | pages::Error::Change { .. },
                ),
            ) => Err(self.unfit(position, origin, &error).await),
            // The others have changed the page meanwhile.
            Err(error @ Error::Sqlite(pages::Error::Damaged(_))) => {
                let why = "nobody has the page that is damaged";
                Err(self.order_rebuild(&format!("{why}: injecting entry {position}: {error}")))
            }
            Err(error) => {
                let what = format!("injecting entry {position}: {error}");
                Err(io::Error::other(what))
            }
        }
    }

    /// The end of this node's service at an entry that does not fit it. If another one could apply
    /// what stands there it is this node that is odd, and its next start rebuilds it instead of
    /// failing at the same entry.
    async fn unfit(
        &self,
        position: Position,
        origin: u64,
        error: &(impl Display + Sync),
    ) -> io::Error {
        let what = format!("entry {position} cannot be applied: {error}");
        if self.repairs.has_diverged(position.index, origin).await {
            let why = "the database is not the one that the others have";
            return self.order_rebuild(&format!("{why}: {what}"));
        }
        io::Error::other(what)
    }

    fn order_rebuild(&self, what: &str) -> io::Error {
        match rebuild::order(&self.dir, what) {
            Ok(()) => io::Error::other(format!("{what}; {RESTART}")),
            Err(error) => io::Error::other(error),
        }
    }

    fn stage(&mut self, delta: Delta) -> io::Result<()> {
        if delta.header().part.is_first() {
            self.parts = Some(StagedParts::new(self.dir.clone(), self.spool_bytes_max));
        }
        let parts = self.parts.as_mut();
        let parts = parts.ok_or_else(|| io::Error::other("a part without the first one"))?;
        // Writing to the page cache; it blocks for no longer than copying the part does.
        parts.push(delta)
    }

    async fn install(&mut self, snapshot: SnapshotData) -> io::Result<()> {
        let SnapshotData::Incoming(arrival) = snapshot else {
            // openraft restores transient state machines this way; ours is at this point already.
            return Ok(());
        };
        settled(self.flights.discard_any("a snapshot replaced the database")).await;
        self.parts = None;
        self.room.settle(arrival.manifest.applied.index);
        let (done, result) = oneshot::channel();
        self.owner.submit(Job::Install { arrival, done });
        let result = result
            .await
            .map_err(|_| io::Error::other("the owner thread has ended"))?;
        result.map_err(io::Error::other)
    }

    /// Whatever apply cannot do takes the node out of service; openraft stops as well.
    fn noted<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result {
            self.health
                .fail(format!("applying the log failed: {error}"));
        }
        result
    }
}

impl Drop for StateMachine {
    /// openraft is done with it some time after Raft has stopped.
    fn drop(&mut self) {
        self.frontier.be_final();
    }
}

impl openraft::storage::RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = RecordBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.frontier.state();
        Ok((
            state.fence.settled().map(log_id_of),
            state.settled_membership().clone(),
        ))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = self.noted(next)?;
            let applied = self.apply_entry(entry).await;
            let applied = self.noted(applied)?;
            if let Some(responder) = responder {
                responder.send(applied);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> RecordBuilder {
        let mut recorded = self.recorded.clone();
        if mutants::is(Bug::PurgedBeforeRecord) {
            let state = self.frontier.state();
            let applied = state.fence.settled().map(|applied| Recorded {
                applied,
                membership: state.settled_membership().clone(),
            });
            recorded = watch::channel(applied).1;
        }
        RecordBuilder { recorded }
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let result = self.install(snapshot).await;
        self.noted(result)
    }

    /// Called by the worker that also applies entries, so it must not wait for the owner thread,
    /// which may be waiting for an entry to be applied. The database is frozen by the sender.
    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<SnapshotData>>, io::Error> {
        let state = self.frontier.state();
        let Some(applied) = state
            .fence
            .settled()
            .filter(|_| state.fence.last_data.is_some())
        else {
            return Ok(None);
        };
        let meta = SnapshotMeta {
            last_log_id: Some(log_id_of(applied)),
            last_membership: state.settled_membership().clone(),
        };
        Ok(Some(Snapshot {
            meta,
            snapshot: SnapshotData::Own,
        }))
    }
}

/// "Building" a snapshot is naming the last durable checkpoint: the database file is the snapshot.
pub(crate) struct RecordBuilder {
    recorded: watch::Receiver<Option<Recorded>>,
}

impl RaftSnapshotBuilder<TypeConfig> for RecordBuilder {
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

/// Waits until SQLite has finished the flight, if there is one.
async fn settled(flight: Option<oneshot::Receiver<()>>) {
    if let Some(flight) = flight {
        // The sender is dropped only with the flight itself.
        let _ = flight.await;
    }
}

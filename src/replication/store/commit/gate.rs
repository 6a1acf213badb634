//! The commit gate, which proposes each commit, and tells `pages` what the quorum has decided.
//!
//! SQLite calls the gate from xSync on the writer thread. The gate encodes the captured pages as a
//! delta, and proposes it on top of the proposals that are in flight. COMMIT then returns at once,
//! unless the commit is exclusive, and the replies wait for its `Promise`.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot, watch};

use crate::apply::applied_state::AppliedStateTracker;
use crate::apply::hash_chain::HashChain;
use crate::commit::in_flight::{Event, InFlight, Proposal};
use crate::commit::promise::{Discard, Promise, ProposalOutcome};
use crate::commit::proposer::{Proposer, Ticket};
use crate::commit::split::{Split, row_units, units_per_chunk};
use crate::commit::stages::{Stage, Stages};
use crate::disk::reservation::Reservation;
use crate::disk::space::DiskSpace;
use crate::disk::watch::write_back_time;
use crate::recovery::commit_hint::CommitHint;
use crate::reply_cache;
use crate::settings::SettingsStore;
use crate::snapshot::{PinnedSnapshot, SnapshotRegistry};
use crate::writer_thread::watches::DatabaseStats;
use wallaby_mutants::Bug;
use wallaby_pages::{Captured, CommitDecision, DatabaseSnapshot, Gate, PendingDecision, Wait};
use wallaby_runtime::health::Health;
use wallaby_sql::CancelToken;
use wallaby_wal::{Chunk, ClusterId, DeltaHeader, Fence, PageCount, PageSize, Position};

/// The combined outcome of the proposals of one batch.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchOutcome {
    /// Position of the last committed proposal.
    pub(crate) committed: Option<Position>,
    /// Why a proposal was discarded. A batch stops at its first discarded proposal.
    pub(crate) discarded: Option<Discard>,
    /// The batch's proposal, if it is undecided.
    pub(crate) pending: Option<Promise>,
    /// The newest pending commit that the batch could see.
    pub(crate) base: Option<Promise>,
}

impl BatchOutcome {
    /// Whether the batch has neither proposed anything nor been discarded.
    pub(crate) const fn is_empty(&self) -> bool {
        self.committed.is_none() && self.discarded.is_none() && self.pending.is_none()
    }

    /// Takes note of the decisions since the last call.
    fn update(&mut self) {
        match self.pending.as_ref().and_then(Promise::outcome) {
            Some(ProposalOutcome::Release(position)) => self.committed = Some(position),
            Some(ProposalOutcome::Discard(reason)) => self.discarded = Some(reason),
            None if self.is_empty() && self.base.as_ref().is_some_and(Promise::is_discarded) => {
                self.discarded = Some(Discard::NotCommitted(BASE_DISCARDED.to_owned()));
            }
            None => return,
        }
        self.pending = None;
    }
}

/// Identifies the process that proposes a delta.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The ID that every delta of the group carries.
    pub cluster: ClusterId,
    /// The Raft ID of this replica.
    pub node: u64,
    /// Distinguishes the entries that this replica has proposed since it was opened from those that
    /// it proposed before it was last closed or restarted.
    pub epoch: u64,
}

/// State shared by the writer thread's job loop and the gate, which runs inside its SQL calls.
pub(crate) struct GateState {
    origin: Origin,
    in_flight: Arc<InFlight>,
    applied_state: Arc<AppliedStateTracker>,
    proposer: Arc<Proposer>,
    stages: Arc<Stages>,
    /// The database hashes recorded in the log.
    hash_chain: Arc<HashChain>,
    entry_bytes_max: usize,
    settings: Arc<SettingsStore>,
    /// The snapshots that are currently pinned.
    pinned_snapshots: Arc<SnapshotRegistry>,
    state: Mutex<BatchState>,
}

#[derive(Default)]
struct BatchState {
    sequence: u64,
    ticket: Option<Ticket>,
    /// The token of a request that stays cancellable until it reaches the gate.
    cancel_token: Option<CancelToken>,
    /// When the batch started; `None` if tracing is disabled.
    started: Option<Instant>,
    /// Whether the batch need not wait for the decision on its commit.
    may_pend: bool,
    batch_outcome: BatchOutcome,
    /// Metadata for the next delta.
    metadata: Vec<u8>,
    snapshot_requests: Vec<oneshot::Sender<Option<PinnedSnapshot>>>,
    /// Whether the database has failed or is closed.
    is_stopped: bool,
}

impl GateState {
    pub(crate) fn new(
        origin: Origin,
        applied_state: Arc<AppliedStateTracker>,
        proposer: Arc<Proposer>,
        hash_chain: Arc<HashChain>,
        entry_bytes_max: usize,
        settings: Arc<SettingsStore>,
        pinned_snapshots: Arc<SnapshotRegistry>,
    ) -> Arc<Self> {
        let state = Mutex::new(BatchState::default());
        Arc::new(Self {
            origin,
            in_flight: Arc::clone(&proposer.in_flight),
            stages: Arc::clone(&proposer.stages),
            applied_state,
            proposer,
            hash_chain,
            entry_bytes_max,
            settings,
            pinned_snapshots,
            state,
        })
    }

    pub(crate) const fn cluster(&self) -> ClusterId {
        self.origin.cluster
    }

    /// Starts a batch whose commits are proposed with `ticket`. Commits outside a batch are
    /// rejected.
    pub(crate) fn open(&self, ticket: Ticket) {
        let mut state = self.state.lock();
        state.ticket = Some(ticket);
        state.started = self.stages.traced.as_ref().map(|_| Instant::now());
        state.batch_outcome = BatchOutcome {
            base: self.in_flight.newest().map(|newest| newest.promise),
            ..BatchOutcome::default()
        };
        state.metadata.clear();
        state.may_pend = false;
    }

    /// Allows COMMIT of the open batch to return before the quorum has decided it, unless the
    /// commit changes settings (`has_settings`). A change of settings takes effect only when its
    /// entry is applied, so a transaction that ran on top of the pending commit would use the old
    /// settings.
    pub(crate) fn allow_pending(&self, has_settings: bool) {
        self.state.lock().may_pend = !has_settings || wallaby_mutants::is(Bug::SettingsChangePends);
    }

    /// Keeps the open batch cancellable until its first commit is proposed. A VACUUM commits inside
    /// the statement, without a separate COMMIT, so only the gate can mark the request as
    /// uncancellable at the right time.
    pub(crate) fn allow_cancellation(&self, cancel_token: CancelToken) {
        self.state.lock().cancel_token = Some(cancel_token);
    }

    /// Sets the metadata that the next commit carries.
    pub(crate) fn annotate(&self, metadata: Vec<u8>) {
        self.state.lock().metadata = metadata;
    }

    /// Whether metadata is still pending because no commit has carried it.
    pub(crate) fn has_metadata(&self) -> bool {
        !self.state.lock().metadata.is_empty()
    }

    /// Ends the batch. SQLite must be back in autocommit mode.
    pub(crate) fn close(&self) -> BatchOutcome {
        let mut state = self.state.lock();
        state.batch_outcome.update();
        state.ticket = None;
        state.cancel_token = None;
        std::mem::take(&mut state.batch_outcome)
    }

    /// Ends all waits on a database that has failed or is closed: those of the open batch, the
    /// in-flight proposals and the snapshot requests. The outcome of the open batch becomes
    /// unknown, whatever SQLite reports, and the applied state does not advance.
    ///
    /// After a failure, the caller must record it in `Health` before this call. This call wakes the
    /// state machine, which would otherwise treat a released commit as applied.
    pub(crate) fn stop(&self, cause: &str) {
        let mut state = self.state.lock();
        state.is_stopped = true;
        state.batch_outcome.discarded = Some(Discard::Unknown(cause.to_owned()));
        state.snapshot_requests.clear();
        let ticket = state.ticket.take();
        drop(state);
        if let Some(ticket) = ticket {
            ticket.waiters.report_unknown(cause);
        }
        self.in_flight.stop(cause);
    }

    /// The size of the next delta in units of one page size: the changed pages, plus the space that
    /// the rows recorded by change data capture occupy.
    fn units(&self, pages: usize, page_size: PageSize) -> u64 {
        pages as u64 + row_units(self.settings.capture.pending_bytes(), page_size)
    }
}

/// The [`Gate`] of the replicated database.
pub(crate) struct QuorumGate {
    pub(crate) gate_state: Arc<GateState>,
    pub(crate) health: Arc<Health>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) commit_hint: Arc<Mutex<CommitHint>>,
    pub(crate) db_stats: watch::Sender<DatabaseStats>,
}

impl Gate for QuorumGate {
    fn check_space(
        &mut self,
        pages: usize,
        page_count: PageCount,
        page_size: PageSize,
    ) -> Result<(), wallaby_pages::SpaceError> {
        let required = Reservation::of(self.gate_state.units(pages, page_size), page_size);
        let database_bytes = u64::from(page_count.0) * u64::from(page_size.bytes());
        let time = write_back_time(pages as u64 * u64::from(page_size.bytes()));
        self.health.host.expect_write_back(time);
        let ticket = self.gate_state.state.lock().ticket.clone();
        // There is no ticket if no batch is open. The commit is then discarded anyway, so it needs
        // no reservation.
        ticket.map_or(Ok(()), |ticket| {
            ticket.leadership.reserve(required, database_bytes)
        })
    }

    fn size_limit(&self) -> u64 {
        self.disk_space.size_limit.lock().unwrap_or(u64::MAX)
    }

    fn may_pend(&mut self, pages: usize, page_size: PageSize) -> bool {
        let gate_state = &self.gate_state;
        let units = gate_state.units(pages, page_size);
        let units_max = units_per_chunk(page_size, gate_state.entry_bytes_max) / 2;
        // If disk space is scarce, the reservation may block while the leader queries the voters,
        // and no decided commit could be published meanwhile. Such a commit is therefore exclusive:
        // it starts only after all pending commits are decided.
        let required = Reservation::of(units, page_size);
        let has_space = |ticket: &Ticket| ticket.leadership.has_ample_space(required);
        let state = gate_state.state.lock();
        state.may_pend
            && (units <= units_max as u64 || wallaby_mutants::is(Bug::LargeCommitPends))
            && state.ticket.as_ref().is_some_and(has_space)
    }

    fn commit(&mut self, transaction: &Captured<'_>) -> CommitDecision {
        let gate_state = &self.gate_state;
        gate_state.stages.count(Stage::Executed);
        gate_state.propose(transaction).unwrap_or_else(|reason| {
            let batch_outcome = &mut gate_state.state.lock().batch_outcome;
            batch_outcome.discarded = Some(Discard::NotCommitted(reason));
            CommitDecision::Discard
        })
    }

    fn next_decision(
        &mut self,
        wait: Wait,
        snapshot: &dyn Fn() -> Result<DatabaseSnapshot, wallaby_pages::Error>,
    ) -> Option<PendingDecision> {
        match self.gate_state.next_decision(wait, snapshot) {
            Some(_) if wallaby_mutants::is(Bug::RejectedPublished) => {
                Some(PendingDecision::Release)
            }
            decision => decision,
        }
    }

    /// The applied state advances only here, so no read is served at an index that is not visible
    /// yet.
    fn published(&mut self) {
        let gate_state = &self.gate_state;
        gate_state.in_flight.pop_published(|proposal, position| {
            tracing::trace!(%position, "published a commit");
            // The reply to a pending commit can be sent before the writer thread finishes its
            // current job and updates the statistics. Update them here, so that they include every
            // commit that has been acknowledged.
            if !proposal.is_exclusive {
                self.db_stats
                    .send_modify(|stats| stats.advance(&proposal.header, position));
            }
            gate_state
                .stages
                .record_commit(position, proposal.since, proposal.traced_since);
            gate_state.applied_state.advance(|state| {
                state.fence = Fence::at(Some(position), Some(position));
            });
        });
        self.commit_hint.lock().update();
    }

    fn fail(&mut self, cause: &str) {
        self.health.fail(cause.to_owned());
        self.gate_state.stop(cause);
    }
}

impl GateState {
    /// Proposes the transaction, in chunks if it is large, and waits for the decision if its commit
    /// is exclusive. The error says why it was not proposed.
    fn propose(&self, transaction: &Captured<'_>) -> Result<CommitDecision, String> {
        let (sequence, ticket) = self.admit()?;
        let base = self.base(&ticket)?;
        let checked = self.hash_chain.check_own(base, transaction.hash_before());
        checked.map_err(|error| error.to_string())?;
        let mut state = self.state.lock();
        let metadata = std::mem::take(&mut state.metadata);
        let traced_since = state.started.filter(|_| reply_cache::is_traced(&metadata));
        drop(state);
        let keys = reply_cache::key_ids(&metadata);
        let header = self.header(transaction, sequence, base);
        let rows = self.settings.capture.take();
        let split = Split::new(transaction, header, metadata, rows, self.entry_bytes_max);
        let promise = Promise::default();
        let proposal = Proposal {
            header,
            leader: ticket.leader,
            since: Instant::now(),
            traced_since,
            is_exclusive: !transaction.may_pend(),
            is_chunked: split.of > 1,
            promise: promise.clone(),
        };
        if !self.in_flight.push(proposal, keys) {
            return Err(BASE_DISCARDED.to_owned());
        }
        self.state.lock().batch_outcome.pending = Some(promise);
        let mut decision = None;
        if split.of > 1 {
            decision = self.propose_chunks(transaction, &split, ticket);
        } else {
            match split.encode_whole(transaction) {
                Ok(chunk) => {
                    self.stages.count(Stage::Appended);
                    self.proposer.propose_whole(sequence, ticket, chunk);
                }
                Err(error) => self.discard_unreadable(sequence, &error),
            }
        }
        if transaction.may_pend() {
            return Ok(CommitDecision::Pending);
        }
        tracing::trace!(sequence, "waiting for the quorum");
        let wait = || self.next_decision(Wait::FOR_ALL, &|| transaction.snapshot());
        Ok(match decision.or_else(wait) {
            Some(PendingDecision::Release) => CommitDecision::Release,
            Some(PendingDecision::Discard { .. }) | None => CommitDecision::Discard,
        })
    }

    /// Returns the sequence number and the ticket for the next commit of the open batch.
    fn admit(&self) -> Result<(u64, Ticket), &'static str> {
        let mut state = self.state.lock();
        state.sequence += 1;
        state.batch_outcome.update();
        // Reject a batch that started on a pending commit that has since been discarded. If the
        // batch was rerun after an abort, the rerun no longer saw that commit, but the batch keeps
        // the errors recorded in its first run, which may depend on it.
        if state
            .batch_outcome
            .base
            .as_ref()
            .is_some_and(Promise::is_discarded)
        {
            return Err(BASE_DISCARDED);
        }
        let may_commit = |token: &CancelToken| token.is_uncancellable() || token.begin_commit();
        let is_wanted = state.cancel_token.as_ref().is_none_or(may_commit);
        let ticket = state.ticket.clone().filter(|_| is_wanted);
        Ok((
            state.sequence,
            ticket.ok_or("no batch is open, or it was cancelled")?,
        ))
    }

    /// The log position of the commit on which the next delta is based: the newest pending commit
    /// or, if there is none, the last applied one. Fails if Raft has rejected the pending commit,
    /// so that nothing is proposed on top of it.
    fn base(&self, ticket: &Ticket) -> Result<Option<Position>, &'static str> {
        let applied = self.applied_state.positions();
        let Some(newest) = self.in_flight.newest() else {
            return Ok(applied.data);
        };
        let position = self
            .proposer
            .locate(&newest.header, applied.index(), ticket);
        position.map(Some).ok_or(BASE_DISCARDED)
    }

    /// Waits for a decision, and serves snapshot requests meanwhile.
    fn next_decision(
        &self,
        wait: Wait,
        snapshot: &dyn Fn() -> Result<DatabaseSnapshot, wallaby_pages::Error>,
    ) -> Option<PendingDecision> {
        loop {
            match self.in_flight.next_event(wait)? {
                Event::Decided(decision) => return Some(decision),
                Event::Interrupted => self.serve_snapshot_requests(snapshot),
            }
        }
    }

    /// Proposes the chunks as fast as the proposer accepts them. Returns the decision if it comes
    /// before the last chunk is sent.
    fn propose_chunks(
        &self,
        transaction: &Captured<'_>,
        split: &Split<'_>,
        ticket: Ticket,
    ) -> Option<PendingDecision> {
        let sequence = split.header.sequence;
        let chunks = self.proposer.begin(sequence, ticket);
        // A load sends full page images instead of patches. A patch needs the old version of its
        // page, and a load must succeed even on a follower whose old pages are corrupt.
        let has_patches = !transaction.is_load();
        // Without a snapshot, the chunks merely have full page images.
        let base = has_patches.then(|| transaction.snapshot().ok()).flatten();
        split.with_chunks(base.as_ref(), |encoded| {
            for chunk in encoded {
                let chunk = match chunk {
                    Ok(chunk) => chunk,
                    Err(error) => {
                        self.discard_unreadable(sequence, &error);
                        break;
                    }
                };
                self.stages.count(Stage::Appended);
                match self.send_chunk(chunk, &chunks, transaction) {
                    ChunkSend::Sent => {}
                    // The proposer has stopped and has already decided the outcome.
                    ChunkSend::Closed => break,
                    ChunkSend::Decided(decision) => return Some(decision),
                }
            }
            None
        })
    }

    fn discard_unreadable(&self, sequence: u64, error: &io::Error) {
        let reason = format!("failed to read the captured transaction: {error}");
        self.in_flight.discard(sequence, reason);
    }

    /// Sends a chunk once the proposer has capacity, handling events while it waits. Capacity may
    /// depend on a snapshot being sent first, or may never come because the proposal is decided.
    fn send_chunk(
        &self,
        mut chunk: Bytes,
        chunks: &mpsc::Sender<Bytes>,
        transaction: &Captured<'_>,
    ) -> ChunkSend {
        loop {
            chunk = match chunks.try_send(chunk) {
                Ok(()) => return ChunkSend::Sent,
                Err(TrySendError::Closed(_)) => return ChunkSend::Closed,
                Err(TrySendError::Full(chunk)) => chunk,
            };
            let wait = Wait::for_all_until(Instant::now() + SEND_POLL_INTERVAL);
            match self.in_flight.next_event(wait) {
                Some(Event::Decided(decision)) => return ChunkSend::Decided(decision),
                Some(Event::Interrupted) => self.serve_snapshot_requests(|| transaction.snapshot()),
                None => {}
            }
        }
    }

    /// Queues a snapshot request. The caller must wake the writer thread.
    pub(crate) fn request_snapshot(&self, done: oneshot::Sender<Option<PinnedSnapshot>>) {
        let mut state = self.state.lock();
        if !state.is_stopped {
            state.snapshot_requests.push(done);
        }
    }

    /// Serves all queued snapshot requests with the currently published database state.
    pub(crate) fn serve_snapshot_requests(
        &self,
        image: impl Fn() -> Result<DatabaseSnapshot, wallaby_pages::Error>,
    ) {
        let snapshot_requests = std::mem::take(&mut self.state.lock().snapshot_requests);
        for done in snapshot_requests {
            // The requester may have stopped waiting.
            let _ = done.send(
                match self
                    .pinned_snapshots
                    .pin(&image, self.applied_state.state(), &self.settings)
                {
                    Ok(snapshot) => Some(snapshot),
                    Err(error) => {
                        tracing::error!(%error, "failed to pin a snapshot of the database");
                        None
                    }
                },
            );
        }
    }

    /// Replies `None` to all queued snapshot requests, because the database does not exist yet.
    pub(crate) fn reject_snapshot_requests(&self) {
        for done in std::mem::take(&mut self.state.lock().snapshot_requests) {
            let _ = done.send(None);
        }
    }

    /// The delta header for the whole transaction.
    fn header(
        &self,
        transaction: &Captured<'_>,
        sequence: u64,
        base: Option<Position>,
    ) -> DeltaHeader {
        DeltaHeader {
            cluster: self.origin.cluster,
            origin: self.origin.node,
            epoch: self.origin.epoch,
            sequence,
            base,
            page_size: transaction.page_size(),
            page_count: transaction.page_count(),
            hash_before: transaction.hash_before(),
            hash_after: transaction.hash_after(),
            chunk: Chunk::WHOLE,
            time: self.applied_state.clock.now(),
        }
    }
}

/// The result of sending a chunk to the proposer.
enum ChunkSend {
    Closed,
    Sent,
    Decided(PendingDecision),
}

const BASE_DISCARDED: &str = "the commit on which it has run was discarded";
/// Poll interval while the proposer has no capacity. A chunk takes a few milliseconds anyway.
const SEND_POLL_INTERVAL: Duration = Duration::from_millis(2);

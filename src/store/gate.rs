//! The commit gate, which blocks SQLite's COMMIT until a quorum has decided the transaction.
//!
//! SQLite calls the gate from xSync on the writer thread. The gate encodes the captured pages as a
//! delta, proposes it, and then tells SQLite to publish the transaction or to roll it back.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

use crate::applied_state::AppliedStateTracker;
use crate::disk_space::DiskSpace;
use crate::disk_watch::write_back_time;
use crate::hash_chain::HashChain;
use crate::in_flight::{Discard, InFlight, ProposalOutcome, Signal};
use crate::proposer::{Proposer, Ticket};
use crate::reply_cache;
use crate::reservation::Reservation;
use crate::settings::SettingsStore;
use crate::snapshot::{PinnedSnapshot, SnapshotRegistry};
use crate::split::{Split, row_units};
use crate::stages::{Stage, Stages};
use crate::traced::ProposalTimes;
use mutants::{self, Bug};
use pages::{self, Captured, CommitDecision, DatabaseSnapshot, Gate};
use runtime::health::Health;
use sql::CancelToken;
use wal::{Chunk, ClusterId, DeltaHeader, Fence, PageCount, PageSize, Position};

/// The combined outcome of the proposals of one batch.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct BatchOutcome {
    /// Position of the last committed proposal.
    pub(crate) committed: Option<Position>,
    /// Why a proposal was discarded. A batch stops at its first discarded proposal.
    pub(crate) discarded: Option<Discard>,
}

/// Identifies the process that proposes a delta.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The ID that every delta of the group carries.
    pub cluster: ClusterId,
    /// The Raft ID of this replica.
    pub node: u64,
    /// Distinguishes this replica's entries from those of an earlier opening.
    pub epoch: u64,
}

/// State shared by the writer thread's job loop and the gate, which runs on the same thread.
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
    /// The outcome of the proposal that SQLite is committing or rolling back.
    decided: Option<Decided>,
    batch_outcome: BatchOutcome,
    /// Metadata for the next delta.
    metadata: Vec<u8>,
    snapshot_requests: Vec<oneshot::Sender<Option<PinnedSnapshot>>>,
    /// Whether the database has failed or is closed.
    is_stopped: bool,
}

/// The outcome of a proposal, with its timings if it is traced.
type Decided = (ProposalOutcome, Option<ProposalTimes>);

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
        state.batch_outcome = BatchOutcome::default();
        state.metadata.clear();
    }

    /// Lets the open batch be cancelled until its first commit is proposed. SQLite commits a VACUUM
    /// by itself, so only the gate sees that moment.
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
        self.settle();
        let mut state = self.state.lock();
        state.ticket = None;
        state.cancel_token = None;
        std::mem::take(&mut state.batch_outcome)
    }

    /// Releases everyone who waits for a database that has failed or is closed. The outcome of the
    /// open batch is unknown, whatever SQLite reports, and the applied state does not advance.
    ///
    /// A failure must be published first, or the state machine would take the batch as applied.
    pub(crate) fn stop(&self, cause: &str) {
        let mut state = self.state.lock();
        state.is_stopped = true;
        state.decided = None;
        state.batch_outcome.discarded = Some(Discard::Unknown(cause.to_owned()));
        state.snapshot_requests.clear();
        let ticket = state.ticket.take();
        drop(state);
        if let Some(ticket) = ticket {
            ticket.waiters.report_unknown(cause);
        }
        self.in_flight.settle();
    }

    /// The start time of the batch, if its metadata marks it as traced.
    fn traced_since(&self) -> Option<Instant> {
        self.stages.traced.as_ref()?;
        let state = self.state.lock();
        state
            .started
            .filter(|_| reply_cache::is_traced(&state.metadata))
    }

    /// Completes the last decided proposal after SQLite has published it or rolled it back.
    ///
    /// The applied state advances only here, so no read is served at an index that is not visible
    /// yet.
    fn settle(&self) {
        let Some((outcome, times)) = self.state.lock().decided.take() else {
            return;
        };
        match outcome {
            ProposalOutcome::Release(position) => {
                tracing::trace!(%position, "SQLite has published the transaction");
                self.stages.count(Stage::Applied);
                self.applied_state.advance(|state| {
                    state.fence = Fence::at(Some(position), Some(position));
                });
                self.state.lock().batch_outcome.committed = Some(position);
                if let (Some(traced), Some(times)) = (&self.stages.traced, times) {
                    traced.record_commit(position, times);
                }
            }
            ProposalOutcome::Discard(reason) => {
                self.state.lock().batch_outcome.discarded = Some(reason);
            }
        }
        self.in_flight.settle();
    }
}

/// The [`Gate`] of the replicated database.
pub(crate) struct QuorumGate(pub Arc<GateState>, pub Arc<Health>, pub Arc<DiskSpace>);

impl Gate for QuorumGate {
    fn check_space(
        &mut self,
        pages: usize,
        page_count: PageCount,
        page_size: PageSize,
    ) -> Result<(), pages::SpaceError> {
        self.0.settle();
        let rows = row_units(self.0.settings.capture.pending_bytes(), page_size);
        let required = Reservation::of(pages as u64 + rows, page_size);
        let database_bytes = u64::from(page_count.0) * u64::from(page_size.bytes());
        let time = write_back_time(pages as u64 * u64::from(page_size.bytes()));
        self.1.host.expect_write_back(time);
        let ticket = self.0.state.lock().ticket.clone();
        // Without a batch, the commit is discarded.
        ticket.map_or(Ok(()), |ticket| {
            ticket.leadership.reserve(required, database_bytes)
        })
    }

    fn size_limit(&self) -> u64 {
        self.2.size_limit.lock().unwrap_or(u64::MAX)
    }

    fn commit(&mut self, transaction: &Captured<'_>) -> CommitDecision {
        let gate_state = &self.0;
        gate_state.settle();
        gate_state.stages.count(Stage::Executed);
        let (sequence, ticket) = {
            let mut state = gate_state.state.lock();
            state.sequence += 1;
            let may_commit = |token: &CancelToken| token.is_uncancellable() || token.begin_commit();
            let is_wanted = state.cancel_token.as_ref().is_none_or(may_commit);
            (state.sequence, state.ticket.clone().filter(|_| is_wanted))
        };
        let Some(ticket) = ticket else {
            let reason = Discard::NotCommitted("no batch is open, or it was cancelled".to_owned());
            gate_state.state.lock().batch_outcome.discarded = Some(reason);
            return CommitDecision::Discard;
        };
        let traced = gate_state
            .traced_since()
            .map(|started| (started, Instant::now()));
        let signals = gate_state.in_flight.register(sequence, ticket.leader);
        let outcome = gate_state.propose(transaction, sequence, ticket, &signals);
        let times = traced.map(|(started, executed)| ProposalTimes {
            started,
            executed,
            decided: Instant::now(),
        });
        let verdict = match outcome {
            ProposalOutcome::Release(_) => CommitDecision::Release,
            ProposalOutcome::Discard(_) if mutants::is(Bug::RejectedPublished) => {
                CommitDecision::Release
            }
            ProposalOutcome::Discard(_) => CommitDecision::Discard,
        };
        gate_state.state.lock().decided = Some((outcome, times));
        verdict
    }

    fn fail(&mut self, cause: &str) {
        self.1.fail(cause.to_owned());
        self.0.stop(cause);
    }
}

impl GateState {
    /// Proposes the transaction, in chunks if it is large, and blocks until its outcome is known.
    fn propose(
        &self,
        transaction: &Captured<'_>,
        sequence: u64,
        ticket: Ticket,
        signals: &Receiver<Signal>,
    ) -> ProposalOutcome {
        let base = self.applied_state.state().fence.last_data;
        if let Err(error) = self.hash_chain.check_own(base, transaction.hash_before()) {
            return ProposalOutcome::Discard(Discard::NotCommitted(error.to_string()));
        }
        // Snapshot requests made before the proposal was registered could not wake this thread.
        self.serve_snapshot_requests(|| transaction.snapshot());
        let metadata = std::mem::take(&mut self.state.lock().metadata);
        let header = self.header(transaction, sequence, base);
        let rows = self.settings.capture.take();
        let split = Split::new(transaction, header, metadata, rows, self.entry_bytes_max);
        if split.of == 1 {
            match split.encode_whole(transaction) {
                Ok(chunk) => {
                    self.stages.count(Stage::Appended);
                    self.proposer.propose_whole(sequence, ticket, chunk);
                }
                Err(error) => self.discard_unreadable(sequence, &error),
            }
        } else if let Some(outcome) = self.propose_chunks(transaction, &split, ticket, signals) {
            return outcome;
        }
        tracing::trace!(sequence, "waiting for the quorum");
        let proposed = Instant::now();
        loop {
            match signals
                .recv()
                .expect("the proposal stays registered until it is settled")
            {
                Signal::Decided(outcome) => {
                    let waited = proposed.elapsed().as_secs_f64();
                    self.stages.commit_seconds.observe(waited);
                    return outcome;
                }
                Signal::Wake => self.serve_snapshot_requests(|| transaction.snapshot()),
            }
        }
    }

    /// Proposes the chunks as fast as the proposer accepts them. Returns the outcome if it is
    /// decided before the last chunk is sent.
    fn propose_chunks(
        &self,
        transaction: &Captured<'_>,
        split: &Split<'_>,
        ticket: Ticket,
        signals: &Receiver<Signal>,
    ) -> Option<ProposalOutcome> {
        let sequence = split.header.sequence;
        let chunks = self.proposer.begin(sequence, ticket);
        // A load must also succeed on a follower that cannot read its old pages.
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
                match self.send_chunk(chunk, &chunks, transaction, signals) {
                    ChunkSend::Sent => {}
                    // The proposer has stopped and has already decided the outcome.
                    ChunkSend::Closed => break,
                    ChunkSend::Decided(outcome) => return Some(outcome),
                }
            }
            None
        })
    }

    fn discard_unreadable(&self, sequence: u64, error: &io::Error) {
        let reason = format!("failed to read the captured transaction: {error}");
        drop(
            self.in_flight
                .discard(sequence, Discard::NotCommitted(reason)),
        );
    }

    /// Sends a chunk once the proposer has capacity, handling signals while it waits. Capacity may
    /// depend on a snapshot being sent first, or may never come because the proposal is decided.
    fn send_chunk(
        &self,
        mut chunk: Bytes,
        chunks: &mpsc::Sender<Bytes>,
        transaction: &Captured<'_>,
        signals: &Receiver<Signal>,
    ) -> ChunkSend {
        loop {
            chunk = match chunks.try_send(chunk) {
                Ok(()) => return ChunkSend::Sent,
                Err(TrySendError::Closed(_)) => return ChunkSend::Closed,
                Err(TrySendError::Full(chunk)) => chunk,
            };
            match signals.recv_timeout(SEND_POLL_INTERVAL) {
                Ok(Signal::Decided(outcome)) => return ChunkSend::Decided(outcome),
                Ok(Signal::Wake) => self.serve_snapshot_requests(|| transaction.snapshot()),
                Err(_) => {}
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
        image: impl Fn() -> Result<DatabaseSnapshot, pages::Error>,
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
    Decided(ProposalOutcome),
}

/// Poll interval while the proposer has no capacity. A chunk takes a few milliseconds anyway.
const SEND_POLL_INTERVAL: Duration = Duration::from_millis(2);

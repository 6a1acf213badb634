//! Proposes deltas to Raft in order, under a single leader term, with a bounded number of chunks in
//! flight.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use openraft::EntryPayload;
use openraft::errors::{ClientWriteError, Fatal, ForwardReason};
use openraft::raft::ClientWriteResult;
use tokio::sync::{Semaphore, mpsc};

use crate::commit::in_flight::InFlight;
use crate::commit::stages::{Stage, Stages};
use crate::disk::reservation::Reservation;
use crate::write::waiters::Waiters;
use wallaby_raft_log::log::Log;
use wallaby_raft_log::{Entry, LeaderId, ProposalResponder, TypeConfig, position_of};
use wallaby_runtime::tasks::Tasks;
use wallaby_transport::BoxFuture;
use wallaby_wal::{DeltaHeader, Position};

/// What the write path needs from consensus. Raft is built on top of the writer thread, so the
/// gate receives this with each batch.
pub trait Leadership: Send + Sync {
    /// The current leader ID if this node is the leader and ready to execute writes.
    fn leading(&self) -> Option<LeaderId>;

    /// Whether this node still leads as `leader`, even if it starts no new writes.
    fn is_leader(&self, leader: LeaderId) -> bool;

    /// Starts a new ReadIndex round, and returns whether a quorum confirms the leadership within
    /// `timeout`.
    fn confirm(&self, timeout: Duration) -> BoxFuture<'_, bool>;

    /// Queues an entry that Raft appends only under `leader`. `responder` gets the outcome.
    fn propose(
        &self,
        leader: LeaderId,
        chunk: Bytes,
        responder: ProposalResponder<ClientWriteResult<TypeConfig>>,
    ) -> BoxFuture<'_, Result<(), Fatal<TypeConfig>>>;

    /// Waits until Raft has appended or rejected every queued entry, or has stopped.
    fn wait_handled(&self) -> BoxFuture<'_, ()>;

    /// Tells the followers the commit index now.
    fn send_heartbeat(&self) -> BoxFuture<'_, ()>;

    /// Whether [`Self::reserve`] would succeed without asking the voters.
    fn has_ample_space(&self, required: Reservation) -> bool;

    /// Checks that the cluster has the disk space for a transaction, after which the database has
    /// `database_bytes`. May block.
    fn reserve(
        &self,
        required: Reservation,
        database_bytes: u64,
    ) -> Result<(), wallaby_pages::SpaceError>;
}

/// The leadership under which a batch is executed and proposed, and the batch's waiters.
#[derive(Clone)]
pub struct Ticket {
    pub(crate) leadership: Arc<dyn Leadership>,
    /// Raft rejects the proposal unless this is still the current leader.
    pub leader: LeaderId,
    /// Notified if the outcome becomes unknown while the proposal is still in flight.
    pub waiters: Waiters,
}

/// Submits proposals on behalf of the writer thread.
pub(crate) struct Proposer {
    tasks: Tasks,
    log: Log,
    pub(crate) in_flight: Arc<InFlight>,
    pub(crate) stages: Arc<Stages>,
}

impl Proposer {
    pub(crate) fn new(
        tasks: Tasks,
        log: Log,
        in_flight: Arc<InFlight>,
        stages: Arc<Stages>,
    ) -> Arc<Self> {
        Arc::new(Self {
            tasks,
            log,
            in_flight,
            stages,
        })
    }

    /// Proposes a single-chunk transaction directly from the writer thread. An intermediate task
    /// would cost two more wake-ups: one for the proposal and one for the outcome.
    pub(crate) fn propose_whole(self: &Arc<Self>, sequence: u64, ticket: Ticket, chunk: Bytes) {
        let leadership = Arc::clone(&ticket.leadership);
        let proposer = Arc::clone(self);
        let leader = ticket.leader;
        let outcome = ProposalResponder::with_callback(move |outcome| {
            proposer.conclude(sequence, &ticket, outcome);
        });
        let proposal = leadership.propose(leader, chunk, outcome);
        // This does not wait for the entry to commit. It blocks only if Raft's request queue is
        // full, or if the group has been idle and Raft's leader lease must be renewed first.
        let proposed = self.tasks.runtime().block_on(proposal);
        if let Err(fatal) = proposed {
            self.reject(sequence, &format!("Raft has stopped: {fatal}"));
        }
    }

    /// Waits until Raft has appended the single-chunk proposal with this header, and returns its
    /// position, which is after `applied_index`. Returns `None` if Raft has rejected it.
    pub(crate) fn locate(
        &self,
        header: &DeltaHeader,
        applied_index: u64,
        ticket: &Ticket,
    ) -> Option<Position> {
        let first = header.base.map_or(0, |base| base.index).max(applied_index) + 1;
        let is_it = |entry: &&Entry| {
            let EntryPayload::Normal(payload) = &entry.payload else {
                return false;
            };
            let id = |header: &DeltaHeader| (header.origin, header.epoch, header.sequence);
            DeltaHeader::peek(&payload.0).is_some_and(|found| id(&found) == id(header))
        };
        loop {
            // Check this before reading the log. A proposal is released only after its entry is in
            // the log, so if it is no longer waiting, the read below cannot miss an entry that has
            // committed. In the other order, the entry could be appended and released between the
            // two steps, and would be reported as rejected.
            let may_follow = self.in_flight.is_waiting(header.sequence)
                && ticket.leadership.is_leader(ticket.leader);
            let entries = self.log.read_blocking(first, u64::MAX, usize::MAX).ok()?;
            let found = entries.iter().find(is_it);
            if found.is_some() || !may_follow {
                return found.map(|entry| position_of(&entry.log_id));
            }
            self.tasks
                .runtime()
                .block_on(ticket.leadership.wait_handled());
        }
    }

    /// Starts a chunked proposal. The caller sends the encoded chunks in order on the returned
    /// channel.
    pub(crate) fn begin(self: &Arc<Self>, sequence: u64, ticket: Ticket) -> mpsc::Sender<Bytes> {
        let (chunks, queue) = mpsc::channel(1);
        self.tasks.spawn(
            "propose chunks",
            Arc::clone(self).run(sequence, ticket, queue),
        );
        chunks
    }

    async fn run(
        self: Arc<Self>,
        sequence: u64,
        ticket: Ticket,
        mut chunks: mpsc::Receiver<Bytes>,
    ) {
        let window = Arc::new(Semaphore::new(CHUNKS_IN_FLIGHT_MAX.into()));
        let mut is_first = true;
        while let Some(chunk) = chunks.recv().await {
            tracing::trace!(sequence, "proposing a chunk");
            // The writer thread may be waiting for capacity to send its next chunk.
            self.in_flight.interrupt();
            let permit = Arc::clone(&window)
                .acquire_owned()
                .await
                .expect("the window is never closed");
            let leadership = &ticket.leadership;
            let outcome = loop {
                let (responder, mut outcome) = ProposalResponder::channel();
                let proposal = leadership.propose(ticket.leader, chunk.clone(), responder);
                if let Err(fatal) = proposal.await {
                    return self.reject(sequence, &format!("Raft has stopped: {fatal}"));
                }
                // Wait until Raft has appended or rejected the chunk, so that a chunk rejected for
                // an expired lease is retried before the next one is proposed. The wait also ends
                // if Raft has stopped, which `outcome` then reports. The first chunk is never
                // retried, so it skips the wait.
                if !is_first {
                    leadership.wait_handled().await;
                }
                match (&mut outcome).now_or_never() {
                    Some(Ok(rejected))
                        if !is_first
                            && is_lease_expired(&rejected)
                            && self.in_flight.is_waiting(sequence) =>
                    {
                        tokio::time::sleep(LEASE_RETRY).await;
                    }
                    Some(known) => break Some(known.ok()),
                    None => {
                        let proposer = Arc::clone(&self);
                        let ticket = ticket.clone();
                        self.tasks.spawn("await a chunk", async move {
                            proposer.conclude(sequence, &ticket, outcome.await.ok());
                            drop(permit);
                        });
                        break None;
                    }
                }
            };
            if let Some(known) = outcome {
                self.conclude(sequence, &ticket, known);
            }
            is_first = false;
        }
        // The leader withholds the commit index of a chunked transaction from its followers until
        // it has applied the transaction itself. Wait until every chunk has its outcome, which
        // returns all permits, and then tell the followers, so that they need not wait for the next
        // regular heartbeat.
        drop(window.acquire_many(CHUNKS_IN_FLIGHT_MAX.into()).await);
        ticket.leadership.send_heartbeat().await;
    }

    /// Handles Raft's result for one chunk. Success is only counted, because `apply` releases the
    /// proposal.
    fn conclude(
        &self,
        sequence: u64,
        ticket: &Ticket,
        outcome: Option<ClientWriteResult<TypeConfig>>,
    ) {
        match outcome {
            Some(Ok(_)) => self.stages.count(Stage::Committed),
            Some(Err(ClientWriteError::LogEntryDiscarded(_))) => {
                let reason = "another leader replaced the log entry";
                ticket.waiters.report_unknown(reason);
            }
            Some(Err(rejected)) => self.reject(sequence, &rejected.to_string()),
            None => ticket
                .waiters
                .report_unknown("Raft has stopped on this node"),
        }
    }

    /// Discards the proposal. A chunk was definitely not appended, so the transaction cannot
    /// commit.
    fn reject(&self, sequence: u64, reason: &str) {
        self.in_flight.discard(sequence, reason.to_owned());
    }
}

/// Whether the chunk was rejected only because the leader lease had expired.
///
/// Under load, follower replies can be late although no other node leads. Retrying the chunk is
/// much cheaper than abandoning all the chunks that are already appended.
fn is_lease_expired(outcome: &ClientWriteResult<TypeConfig>) -> bool {
    matches!(
        outcome,
        Err(ClientWriteError::ForwardToLeader(forward))
            if forward.reason == ForwardReason::LeaseExpired
    )
}

const LEASE_RETRY: Duration = Duration::from_millis(20);

/// With chunks of at most 2 MiB, up to 8 MiB of a large transaction is in flight.
const CHUNKS_IN_FLIGHT_MAX: u8 = 4;

//! The in-flight proposal: a batch that has been executed and proposed, and is blocked in xSync
//! until its outcome is known.
//!
//! ```text
//!   register --> Waiting --release--> Released --settled--> gone   (SQLite has published it)
//!                   |
//!                   +-----discard---> Discarded --settled--> gone  (SQLite has rolled back)
//! ```
//!
//! The proposal is released when its last chunk is applied. It is discarded by a data entry from
//! another leader, any entry of a later leader, a snapshot installation, a rejected append, or
//! shutdown.
//!
//! There is no timeout. While this node may still be the leader of that term the entry may still
//! commit, so SQLite must neither publish the transaction nor roll it back.

use std::sync::mpsc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use raft_log::LeaderId;
use wal::Position;

/// Why a proposal was discarded. Each variant carries the reason for logs and clients.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Discard {
    /// Definitely not committed: the last chunk was never appended, or the fence rejected it.
    NotCommitted(String),
    /// Another leader may still commit the transaction.
    Unknown(String),
}

/// The outcome of a proposal.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ProposalOutcome {
    /// Committed by the quorum at this position.
    Release(Position),
    /// Abandoned; SQLite must roll back.
    Discard(Discard),
}

/// A message to the writer thread while it is blocked in xSync.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Signal {
    /// The outcome of the proposal is known.
    Decided(ProposalOutcome),
    /// Wakes the thread to serve snapshot requests or to send its next chunk.
    ///
    /// A snapshot request cannot wait for the outcome, because the quorum may depend on the
    /// follower that needs the snapshot.
    Wake,
}

/// How far a chunked proposal has come.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ChunkedPhase {
    /// No node shows the transaction yet.
    Undecided,
    /// SQLite is ending the transaction. Only this node's readers may already see it.
    Decided,
}

/// The slot for this node's in-flight proposal. There is at most one at a time.
#[derive(Default)]
pub struct InFlight {
    current: Mutex<Option<Proposal>>,
}

struct Proposal {
    sequence: u64,
    leader: LeaderId,
    signals: mpsc::Sender<Signal>,
    decided: bool,
    is_chunked: bool,
    settled: Vec<oneshot::Sender<()>>,
}

impl InFlight {
    /// Registers a proposal and returns the channel on which its outcome arrives.
    pub fn register(&self, sequence: u64, leader: LeaderId) -> mpsc::Receiver<Signal> {
        let (signals, receiver) = mpsc::channel();
        let proposal = Proposal {
            sequence,
            leader,
            signals,
            decided: false,
            is_chunked: false,
            settled: Vec::new(),
        };
        let previous = self.current.lock().replace(proposal);
        assert!(
            previous.is_none(),
            "only one proposal is in flight at a time"
        );
        receiver
    }

    /// Records that the proposal has several chunks. Must precede the first of them.
    pub(crate) fn mark_chunked(&self) {
        if let Some(proposal) = self.current.lock().as_mut() {
            proposal.is_chunked = true;
        }
    }

    /// The phase of the chunked proposal that `leader` has in flight, if it has one.
    pub fn chunked_phase(&self, leader: LeaderId) -> Option<ChunkedPhase> {
        let current = self.current.lock();
        let proposal = current
            .as_ref()
            .filter(|proposal| proposal.is_chunked && proposal.leader == leader)?;
        Some(if proposal.decided {
            ChunkedPhase::Decided
        } else {
            ChunkedPhase::Undecided
        })
    }

    /// Sends [`Signal::Wake`] to the writer thread if a proposal is in flight.
    pub(crate) fn wake(&self) {
        if let Some(proposal) = self.current.lock().as_ref() {
            // The gate keeps the receiver until the proposal is settled.
            let _ = proposal.signals.send(Signal::Wake);
        }
    }

    /// Whether a proposal is in flight.
    pub fn is_active(&self) -> bool {
        self.current.lock().is_some()
    }

    /// Whether the proposal with this sequence number is in flight and undecided.
    pub(crate) fn is_waiting(&self, sequence: u64) -> bool {
        self.current
            .lock()
            .as_ref()
            .is_some_and(|proposal| proposal.sequence == sequence && !proposal.decided)
    }

    /// Releases the proposal. The receiver resolves when SQLite has published the pages. Returns
    /// `None` if the proposal is already decided or gone.
    pub fn release(&self, sequence: u64, position: Position) -> Option<oneshot::Receiver<()>> {
        self.decide(ProposalOutcome::Release(position), |proposal| {
            proposal.sequence == sequence && !proposal.decided
        })
    }

    /// Discards the proposal with this sequence number, if it is undecided.
    pub fn discard(&self, sequence: u64, reason: Discard) -> Option<oneshot::Receiver<()>> {
        self.decide(ProposalOutcome::Discard(reason), |proposal| {
            proposal.sequence == sequence && !proposal.decided
        })
    }

    /// Discards the current proposal if it is undecided. If it is already decided, the receiver
    /// still resolves when it has settled.
    pub fn discard_any(&self, reason: &str) -> Option<oneshot::Receiver<()>> {
        self.decide(
            ProposalOutcome::Discard(Discard::Unknown(reason.to_owned())),
            |_| true,
        )
    }

    /// Discards the current proposal if `leader` was elected later, which may be in the same term.
    pub(crate) fn discard_before(
        &self,
        leader: LeaderId,
        reason: &str,
    ) -> Option<oneshot::Receiver<()>> {
        self.decide(
            ProposalOutcome::Discard(Discard::Unknown(reason.to_owned())),
            |proposal| proposal.leader < leader,
        )
    }

    /// Clears the slot. Called by the writer thread once SQLite is back in autocommit mode.
    pub(crate) fn settle(&self) {
        if let Some(proposal) = self.current.lock().take() {
            for waiter in proposal.settled {
                // The waiter may have been dropped.
                let _ = waiter.send(());
            }
        }
    }

    fn decide(
        &self,
        outcome: ProposalOutcome,
        applies: impl FnOnce(&Proposal) -> bool,
    ) -> Option<oneshot::Receiver<()>> {
        let mut current = self.current.lock();
        let proposal = current.as_mut().filter(|proposal| applies(proposal))?;
        let (settled, wait) = oneshot::channel();
        proposal.settled.push(settled);
        if !proposal.decided {
            proposal.decided = true;
            // The gate keeps the receiver until the proposal is settled.
            let _ = proposal.signals.send(Signal::Decided(outcome));
        }
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POSITION: Position = Position {
        term: 3,
        node: 1,
        index: 9,
    };

    fn leader(term: u64, node_id: u64) -> LeaderId {
        LeaderId { term, node_id }
    }

    #[test]
    fn release_succeeds_once_and_waits_for_settle() {
        let in_flight = InFlight::default();
        let outcome = in_flight.register(5, leader(3, 1));
        assert!(
            in_flight.release(4, POSITION).is_none(),
            "the sequence number does not match"
        );
        let mut settled = in_flight.release(5, POSITION).unwrap();
        assert_eq!(
            outcome.try_recv(),
            Ok(Signal::Decided(ProposalOutcome::Release(POSITION)))
        );
        assert!(in_flight.release(5, POSITION).is_none());
        assert!(settled.try_recv().is_err());
        in_flight.settle();
        assert_eq!(settled.try_recv(), Ok(()));
    }

    #[test]
    fn only_later_leader_discards_proposal() {
        let in_flight = InFlight::default();
        let outcome = in_flight.register(5, leader(3, 1));
        assert!(in_flight.discard_before(leader(3, 1), "same").is_none());
        assert!(in_flight.discard_before(leader(2, 9), "earlier").is_none());
        assert!(outcome.try_recv().is_err());
        assert!(in_flight.discard_before(leader(3, 2), "later").is_some());
        let expected = ProposalOutcome::Discard(Discard::Unknown("later".to_owned()));
        assert_eq!(outcome.try_recv(), Ok(Signal::Decided(expected)));
    }

    #[test]
    fn decided_outcome_is_final() {
        let in_flight = InFlight::default();
        let outcome = in_flight.register(5, leader(3, 1));
        assert!(in_flight.release(5, POSITION).is_some());
        assert!(
            in_flight.discard_any("snapshot").is_some(),
            "the caller still waits for the proposal to settle"
        );
        let signals: Vec<_> = outcome.try_iter().collect();
        assert_eq!(
            signals,
            [Signal::Decided(ProposalOutcome::Release(POSITION))]
        );
    }
}

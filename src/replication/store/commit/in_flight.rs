//! The queue of in-flight proposals: commits that this node has executed and proposed, and has
//! neither published nor dropped. Each was executed on top of the one before it.
//!
//! ```text
//!   push --> undecided --release--> released ---the writer publishes it--> gone
//!               |
//!               +--discard, with all later ones--> discarded --the writer drops them--> gone
//! ```
//!
//! A proposal is released when its last chunk is applied. It is discarded by a data entry from
//! another leader, any entry of a later leader, a snapshot installation, a rejected append, or
//! shutdown.
//!
//! There is no timeout. While this node may still be the leader of that term the entry may still
//! commit, so the writer must neither publish the transaction nor drop it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::commit::promise::{Discard, Promise, ProposalOutcome};
use wallaby_mutants::Bug;
use wallaby_pages::{PendingDecision, Wait};
use wallaby_raft_log::LeaderId;
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_wal::{DeltaHeader, Position};

/// How far a chunked proposal has come.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ChunkedPhase {
    /// The proposal is not decided, and the transaction is not visible on any node yet.
    Undecided,
    /// The writer is publishing or dropping it. Only this node's readers may already see it.
    Decided,
}

/// A commit that this node has proposed.
#[derive(Clone)]
pub(crate) struct Proposal {
    /// The header for the whole transaction.
    pub(crate) header: DeltaHeader,
    pub(crate) leader: LeaderId,
    pub(crate) since: Instant,
    /// When its batch started, if the batch is traced.
    pub(crate) traced_since: Option<Instant>,
    pub(crate) is_exclusive: bool,
    pub(crate) is_chunked: bool,
    pub(crate) promise: Promise,
}

/// What ends a wait of the writer thread.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Event {
    /// Proposals have been decided. A released one stays queued until [`InFlight::pop_published`].
    Decided(PendingDecision),
    /// The thread should serve snapshot requests or send its next chunk.
    ///
    /// A snapshot request cannot wait for a decision, because the quorum may depend on the follower
    /// that needs the snapshot.
    Interrupted,
}

/// This node's in-flight proposals, oldest first. Only the gate adds and removes them.
pub struct InFlight {
    state: Mutex<State>,
    changed: Condvar,
    /// Wakes the writer thread with a `Job::Settle` if a proposal is decided while that thread is
    /// not waiting on `changed`.
    notify_writer: Box<dyn Fn() + Send + Sync>,
    counters: Arc<Counters<NodeCounter>>,
}

#[derive(Default)]
struct State {
    entries: VecDeque<Entry>,
    is_writer_waiting: bool,
    is_interrupted: bool,
}

struct Entry {
    proposal: Proposal,
    /// The idempotency keys that the commit will add to the reply cache, in ascending order.
    keys: Vec<u128>,
    /// Whether another proposal was in flight when this one was made.
    is_pipelined: bool,
    outcome: Option<ProposalOutcome>,
    /// Tells the state machine to continue after a release.
    published: Option<oneshot::Sender<()>>,
}

impl Entry {
    const fn is_discarded(&self) -> bool {
        matches!(self.outcome, Some(ProposalOutcome::Discard(_)))
    }

    /// Resolves the proposal's promise. Call this after the entry has been removed from the queue.
    fn resolve(self, outcome: &ProposalOutcome) {
        self.proposal.promise.resolve(outcome);
    }
}

/// The methods for the state machine, the proposer and other tasks that run concurrently with the
/// writer thread.
impl InFlight {
    pub(crate) fn new(
        counters: &Arc<Counters<NodeCounter>>,
        notify_writer: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        Self {
            state: Mutex::default(),
            changed: Condvar::new(),
            notify_writer: Box::new(notify_writer),
            counters: Arc::clone(counters),
        }
    }

    /// Whether any proposal is in flight.
    pub fn is_active(&self) -> bool {
        !self.state.lock().entries.is_empty()
    }

    /// When the oldest proposal was made.
    pub(crate) fn oldest_since(&self) -> Option<Instant> {
        Some(self.state.lock().entries.front()?.proposal.since)
    }

    /// The phase of the chunked proposal that `leader` has in flight, if it has one.
    pub fn chunked_phase(&self, leader: LeaderId) -> Option<ChunkedPhase> {
        let state = self.state.lock();
        let is_it = |entry: &&Entry| entry.proposal.is_chunked && entry.proposal.leader == leader;
        Some(match state.entries.front().filter(is_it)?.outcome {
            Some(_) => ChunkedPhase::Decided,
            None => ChunkedPhase::Undecided,
        })
    }

    /// Whether the proposal with this sequence number is in flight and undecided.
    pub(crate) fn is_waiting(&self, sequence: u64) -> bool {
        let is_it = |entry: &Entry| entry.proposal.header.sequence == sequence;
        let state = self.state.lock();
        let mut entries = state.entries.iter();
        entries.any(|entry| is_it(entry) && entry.outcome.is_none())
    }

    /// Releases the oldest proposal. The receiver resolves when it has left the queue. Returns
    /// `None` if it is already decided, or has another sequence number.
    pub(crate) fn release(&self, sequence: u64, at: Position) -> Option<oneshot::Receiver<()>> {
        let mut state = self.state.lock();
        let oldest = state.entries.front_mut()?;
        if oldest.proposal.header.sequence != sequence || oldest.outcome.is_some() {
            return None;
        }
        let (published, wait) = oneshot::channel();
        oldest.outcome = Some(ProposalOutcome::Release(at));
        oldest.published = Some(published);
        self.announce(state);
        Some(wait)
    }

    /// Discards the proposal with this sequence number if it is undecided, and all later ones.
    pub(crate) fn discard(&self, sequence: u64, reason: String) {
        let is_it = |proposal: &Proposal| proposal.header.sequence == sequence;
        self.discard_from(is_it, || Discard::NotCommitted(reason));
    }

    /// Discards all undecided proposals. Their outcome is unknown.
    pub fn discard_all(&self, reason: &str) {
        self.discard_from(|_| true, || Discard::Unknown(reason.to_owned()));
    }

    /// Discards the proposals if `leader` was elected later, which may be in the same term.
    pub(crate) fn discard_before(&self, leader: LeaderId, reason: &str) {
        let is_earlier = |proposal: &Proposal| proposal.leader < leader;
        self.discard_from(is_earlier, || Discard::Unknown(reason.to_owned()));
    }

    fn discard_from(&self, is_first: impl Fn(&Proposal) -> bool, why: impl FnOnce() -> Discard) {
        let mut state = self.state.lock();
        let is_first = |entry: &Entry| entry.outcome.is_none() && is_first(&entry.proposal);
        let Some(first) = state.entries.iter().position(is_first) else {
            return;
        };
        let outcome = ProposalOutcome::Discard(why());
        for entry in state.entries.range_mut(first..) {
            entry.outcome.get_or_insert_with(|| outcome.clone());
            if wallaby_mutants::is(Bug::SuccessorsKept) {
                break;
            }
        }
        self.announce(state);
    }

    fn announce(&self, state: MutexGuard<'_, State>) {
        let is_writer_waiting = state.is_writer_waiting;
        drop(state);
        if is_writer_waiting {
            self.changed.notify_one();
        } else {
            (self.notify_writer)();
        }
    }

    /// Ends the writer thread's current or next wait with [`Event::Interrupted`].
    pub(crate) fn interrupt(&self) {
        self.state.lock().is_interrupted = true;
        self.changed.notify_one();
    }
}

/// The methods for the writer thread. While that thread runs a statement, the `Publisher` may call
/// them from another thread to publish decided commits.
impl InFlight {
    /// Adds a proposal, and returns `false` instead if its predecessor has been discarded.
    pub(crate) fn push(&self, proposal: Proposal, keys: Vec<u128>) -> bool {
        let mut state = self.state.lock();
        if state.entries.back().is_some_and(Entry::is_discarded) {
            return false;
        }
        if let Some(Entry { proposal: base, .. }) = state.entries.back() {
            let (old, new) = (&base.header, &proposal.header);
            assert!(old.sequence < new.sequence, "sequence numbers increase");
            assert_eq!(
                old.hash_after, new.hash_before,
                "a commit runs on top of the one before"
            );
            let is_exclusive = base.is_exclusive || proposal.is_exclusive;
            assert!(!is_exclusive, "an exclusive commit is alone in flight");
        }
        let is_pipelined = !state.entries.is_empty();
        let counters = &self.counters;
        counters.add(NodeCounter::CommitsPipelined, is_pipelined.into());
        counters.add(NodeCounter::CommitsExclusive, proposal.is_exclusive.into());
        state.entries.push_back(Entry {
            proposal,
            keys,
            is_pipelined,
            outcome: None,
            published: None,
        });
        true
    }

    /// The proposal on top of which the next transaction runs.
    pub(crate) fn newest(&self) -> Option<Proposal> {
        Some(self.state.lock().entries.back()?.proposal.clone())
    }

    /// Whether any proposal has one of these idempotency keys.
    pub(crate) fn has_key(&self, keys: impl IntoIterator<Item = u128>) -> bool {
        let state = self.state.lock();
        let is_pending = |key| {
            let mut entries = state.entries.iter();
            entries.any(|entry| entry.keys.binary_search(&key).is_ok())
        };
        !state.entries.is_empty()
            && keys.into_iter().any(is_pending)
            && !wallaby_mutants::is(Bug::PendingKeyIgnored)
    }

    /// Returns the next event, or `None` if there is no decision and `wait` is over. Discarded
    /// proposals leave the queue here.
    pub(crate) fn next_event(&self, wait: Wait) -> Option<Event> {
        let mut state = self.state.lock();
        loop {
            if let Some(ProposalOutcome::Release(_)) = state.entries.front()?.outcome {
                return Some(Event::Decided(PendingDecision::Release));
            }
            if let Some(kept) = state.entries.iter().position(Entry::is_discarded) {
                let is_suffix = state.entries.range(kept..).all(Entry::is_discarded);
                assert!(is_suffix, "no commit outlives the one on which it has run");
                let dropped = state.entries.split_off(kept);
                drop(state);
                self.drop_entries(dropped);
                return Some(Event::Decided(PendingDecision::Discard { kept }));
            }
            if state.entries.len() <= wait.pending_max
                || wait.deadline.is_some_and(|at| at <= Instant::now())
            {
                return None;
            }
            if std::mem::take(&mut state.is_interrupted) {
                return Some(Event::Interrupted);
            }
            state.is_writer_waiting = true;
            if let Some(deadline) = wait.deadline {
                self.changed.wait_until(&mut state, deadline);
            } else {
                self.changed.wait(&mut state);
            }
            state.is_writer_waiting = false;
        }
    }

    fn drop_entries(&self, dropped: VecDeque<Entry>) {
        // Proposals that are known not to have committed do not count: their requests run again.
        if let Some(ProposalOutcome::Discard(Discard::Unknown(_))) = dropped[0].outcome {
            let counters = &self.counters;
            counters.count(NodeCounter::QueuesDropped);
            counters.add(
                NodeCounter::QueuesPartlyDropped,
                dropped[0].is_pipelined.into(),
            );
            counters.add(NodeCounter::CommitsDropped, dropped.len() as u64);
        }
        for mut entry in dropped {
            if let Some(outcome) = entry.outcome.take() {
                entry.resolve(&outcome);
            }
        }
    }

    /// Removes the oldest proposal, which has been released and whose pages readers can now see.
    /// `apply` runs first, before the state machine is notified and the promise is resolved.
    pub(crate) fn pop_published(&self, apply: impl FnOnce(&Proposal, Position)) {
        let state = self.state.lock();
        let Some(Entry {
            proposal,
            outcome: Some(ProposalOutcome::Release(position)),
            ..
        }) = state.entries.front()
        else {
            // `stop` may have emptied the queue.
            assert!(
                state.entries.is_empty(),
                "only a released commit is published"
            );
            return;
        };
        let (proposal, position) = (proposal.clone(), *position);
        drop(state);
        apply(&proposal, position);
        let entry = self.state.lock().entries.pop_front();
        if let Some(published) = entry.and_then(|entry| entry.published) {
            // The state machine may have stopped.
            let _ = published.send(());
        }
        proposal
            .promise
            .resolve(&ProposalOutcome::Release(position));
    }

    /// Empties the queue of a database that has failed or is closed.
    pub(crate) fn stop(&self, cause: &str) {
        let entries = std::mem::take(&mut self.state.lock().entries);
        let outcome = ProposalOutcome::Discard(Discard::Unknown(cause.to_owned()));
        for entry in entries {
            entry.resolve(&outcome);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot::error::TryRecvError;
    use wallaby_wal::{Chunk, ClusterId, CommitTime, DatabaseHash, PageCount, PageSize};

    const POSITION: Position = Position {
        term: 3,
        node: 1,
        index: 9,
    };
    const RELEASE: Option<Event> = Some(Event::Decided(PendingDecision::Release));

    fn leader(term: u64, node_id: u64) -> LeaderId {
        LeaderId { term, node_id }
    }

    fn proposal(sequence: u64) -> Proposal {
        let header = DeltaHeader {
            cluster: ClusterId(1),
            origin: 1,
            epoch: 1,
            sequence,
            base: None,
            page_size: PageSize::DEFAULT,
            page_count: PageCount(1),
            hash_before: DatabaseHash::default(),
            hash_after: DatabaseHash::default(),
            chunk: Chunk::WHOLE,
            time: CommitTime::default(),
        };
        Proposal {
            header,
            leader: leader(3, 1),
            since: Instant::now(),
            traced_since: None,
            is_exclusive: false,
            is_chunked: false,
            promise: Promise::default(),
        }
    }

    /// A queue with the sequence numbers 0 to 2, and their promises.
    fn queue() -> (InFlight, [Promise; 3]) {
        let in_flight = InFlight::new(&Arc::default(), || {});
        let promises = [0, 1, 2].map(|sequence| {
            assert!(in_flight.push(proposal(sequence), Vec::new()));
            in_flight.newest().unwrap().promise
        });
        (in_flight, promises)
    }

    #[test]
    fn release_takes_effect_when_published() {
        let (in_flight, [first, ..]) = queue();
        assert!(in_flight.release(1, POSITION).is_none());
        let mut published = in_flight.release(0, POSITION).unwrap();
        assert!(in_flight.release(0, POSITION).is_none());
        in_flight.discard_all("a decision is final");
        assert_eq!(in_flight.next_event(Wait::NEVER), RELEASE);
        in_flight.pop_published(|_, _| {
            assert_eq!(published.try_recv(), Err(TryRecvError::Empty));
            assert_eq!(first.outcome(), None);
        });
        assert_eq!(published.try_recv(), Ok(()));
        assert_eq!(first.outcome(), Some(ProposalOutcome::Release(POSITION)));
    }

    #[test]
    fn only_later_leader_discards_proposals() {
        let (in_flight, promises) = queue();
        in_flight.discard_before(leader(3, 1), "same");
        in_flight.discard_before(leader(2, 9), "earlier");
        assert_eq!(in_flight.next_event(Wait::NEVER), None);
        in_flight.discard_before(leader(3, 2), "later");
        in_flight.next_event(Wait::NEVER);
        let expected = ProposalOutcome::Discard(Discard::Unknown("later".to_owned()));
        assert_eq!(promises[0].outcome(), Some(expected));
    }

    #[test]
    fn discard_drops_all_later_proposals() {
        let (in_flight, promises) = queue();
        in_flight.discard(1, "rejected".to_owned());
        assert!(!in_flight.push(proposal(3), Vec::new()));
        let dropped = Event::Decided(PendingDecision::Discard { kept: 1 });
        assert_eq!(in_flight.next_event(Wait::NEVER), Some(dropped));
        assert_eq!(promises.map(|it| it.is_discarded()), [false, true, true]);
        assert!(in_flight.is_waiting(0));
    }
}

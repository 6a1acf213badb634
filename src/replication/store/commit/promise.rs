//! The outcome of a proposal, and the replies that wait for it.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use wallaby_wal::Position;

/// Why a proposal was discarded. Each variant carries the reason for logs and clients.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Discard {
    /// Definitely not committed: the last chunk was never appended, or the fence rejected it.
    NotCommitted(String),
    /// Another leader may still commit the transaction.
    Unknown(String),
}

/// The outcome of a proposal.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum ProposalOutcome {
    /// Committed by the quorum at this position.
    Release(Position),
    /// Abandoned; this node will not publish its captured pages.
    Discard(Discard),
}

/// The future outcome of a proposal. The gate resolves it, after readers can see the
/// commit or after it has dropped it. Clones share the outcome.
#[derive(Clone, Default)]
pub(crate) struct Promise(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    outcome: Option<ProposalOutcome>,
    waiting: Vec<Callback>,
}

type Callback = Box<dyn FnOnce(ProposalOutcome) + Send>;

impl Promise {
    /// The outcome, if it is known.
    pub(crate) fn outcome(&self) -> Option<ProposalOutcome> {
        self.0.lock().outcome.clone()
    }

    pub(crate) fn is_discarded(&self) -> bool {
        matches!(self.0.lock().outcome, Some(ProposalOutcome::Discard(_)))
    }

    /// The number of callbacks that wait for the outcome.
    pub(crate) fn waiting(&self) -> usize {
        self.0.lock().waiting.len()
    }

    /// Calls `callback` as soon as the outcome is known. That may be in the middle of a later
    /// statement, so it must neither block nor use the database.
    pub(crate) fn then(&self, callback: impl FnOnce(ProposalOutcome) + Send + 'static) {
        let mut state = self.0.lock();
        let Some(outcome) = state.outcome.clone() else {
            return state.waiting.push(Box::new(callback));
        };
        drop(state);
        callback(outcome);
    }

    pub(crate) fn resolve(&self, outcome: &ProposalOutcome) {
        let mut state = self.0.lock();
        assert_eq!(state.outcome, None, "the outcome of a proposal is final");
        state.outcome = Some(outcome.clone());
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        for callback in waiting {
            callback(outcome.clone());
        }
    }
}

impl fmt::Debug for Promise {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.outcome().fmt(formatter)
    }
}

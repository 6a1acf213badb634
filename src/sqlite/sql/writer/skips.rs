//! The statements and requests to skip when an aborted batch is rerun.

use std::collections::HashMap;

use crate::results::reply::{Outcome, Reply};
use crate::session::run::AbortedSteps;
use crate::session::step::StepOutcome;
use crate::statement::counters::ChangeCounters;

/// The work to skip after one abort, with its recorded results.
pub(super) enum Skip {
    /// The text that aborted the batch, and the earlier texts of the same explicit transaction,
    /// each with its index in the request.
    Statements(Vec<(usize, SkippedStatement)>),
    /// A whole request that has `transaction` or was cancelled.
    Request(Reply),
    /// The step that aborted the batch, and the earlier steps of the same transaction.
    Steps(AbortedSteps),
}

/// A text that aborted its batch, or belongs to the explicit transaction that did.
pub(super) struct SkippedStatement {
    /// The outcome to report.
    pub(super) outcome: Outcome,
    /// The change counters after the text, which the next text must see.
    pub(super) counters: ChangeCounters,
    /// The number of leading statements of the text to rerun, because outside a batch they would
    /// have been committed before the abort.
    pub(super) statements_kept: usize,
}

/// All skips of a batch, keyed by request index and, for texts, by index within the request.
#[derive(Default)]
pub(super) struct Skips {
    pub(super) statements: HashMap<(usize, usize), SkippedStatement>,
    pub(super) requests: HashMap<usize, Reply>,
    pub(super) steps: HashMap<usize, AbortedSteps>,
}

impl Skip {
    /// How many of the last texts of the request will not run again.
    pub(super) fn texts(&self) -> usize {
        match self {
            Self::Request(_) => usize::MAX,
            Self::Statements(texts) => texts.len(),
            Self::Steps(steps) => {
                let outcomes = steps.results.iter().map(|result| &result.outcome);
                outcomes
                    .filter(|outcome| {
                        matches!(outcome, StepOutcome::Executed(_) | StepOutcome::Failed(_))
                    })
                    .count()
            }
        }
    }
}

impl Skips {
    /// Whether the batch has not been aborted yet.
    pub(super) fn is_empty(&self) -> bool {
        self.statements.is_empty() && self.requests.is_empty() && self.steps.is_empty()
    }

    /// Adds a skip. Drops the skips of later requests, whose recorded results may depend on the
    /// work that is now skipped.
    pub(super) fn add(&mut self, request: usize, skip: Skip) {
        self.statements.retain(|(number, _), _| *number <= request);
        self.requests.retain(|number, _| *number <= request);
        self.steps.retain(|number, _| *number <= request);
        match skip {
            Skip::Steps(aborted) => {
                self.steps.insert(request, aborted);
            }
            Skip::Statements(skipped) => {
                let skipped = skipped.into_iter();
                self.statements
                    .extend(skipped.map(|(index, skipped)| ((request, index), skipped)));
            }
            Skip::Request(reply) => {
                self.requests.insert(request, reply);
            }
        }
    }
}

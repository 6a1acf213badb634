//! Divides the steps of a request among the connections that can run them.
//!
//! The caller asks a [`Segment`] for its [`Plan`], and passes it to that kind of connection. The
//! connection runs as many steps as it can and returns their progress. The caller advances the
//! segment and repeats. Almost every request needs one round.
//!
//! | Steps | Connection |
//! |---|---|
//! | queries, and transactions that only read and end within the request | any reader |
//! | writes, and transactions that write and end within the request | the writer, in a batch |
//! | a read-only transaction that stays open | a reader, which the session holds |
//! | any other transaction that stays open | the writer, which the session holds |
//!
//! These types are encoded with bincode; see [`super::step`].

use serde::{Deserialize, Serialize};

use super::control::{BeginMode, Boundary};
use super::progress::{SessionState, Stop};
use super::step::{Step, StepResult, StepStatus};
use crate::tokens::Keyword;

/// What the user of a session may do.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Access {
    /// Whether queries may return rows, and statements may be described.
    pub may_read: bool,
    /// Whether statements may write.
    pub may_write: bool,
}

/// Whether a large query is suspended after a page of rows.
///
/// A query is suspended only if no later step can change the session. The state after the first
/// page is therefore final.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Paging {
    /// Every result is complete.
    Off,
    /// A query may be suspended.
    On,
    /// The first step is suspended, and continues with its next page.
    Resume,
}

/// The steps of a request that have not run yet, with all that is needed to run them.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Segment {
    /// The remaining steps.
    pub steps: Vec<Step>,
    /// The statuses of the earlier steps of the request.
    pub statuses: Vec<StepStatus>,
    /// The session's state before the first remaining step.
    pub state: SessionState,
    /// The user's permissions.
    pub access: Access,
    /// The size limit for the rows of the remaining steps.
    pub result_bytes_max: usize,
    /// Whether a query may be returned in pages.
    pub paging: Paging,
}

/// The kind of connection that runs the next steps of a session without a transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Plan {
    /// A reader.
    Read,
    /// The writer, as a member of a batch.
    Batch,
    /// The writer, in an interactive transaction.
    Interactive,
    /// The writer. The caller submits the first step as a request of its own.
    Vacuum,
}

impl Segment {
    /// Chooses the connection for the first step, whose condition must hold. `stop` is the reason
    /// why the previous connection stopped.
    #[must_use]
    pub fn plan(&self, stop: Stop) -> Plan {
        let Some((first, later)) = self.steps.split_first() else {
            return Plan::Read;
        };
        if !self.access.may_write {
            return Plan::Read;
        }
        let stays_open = |_: &_| stop == Stop::NeedsTransaction || !first.may_end_in(later);
        match first.begin_mode().filter(stays_open) {
            Some(BeginMode::ReadOnly) => Plan::Read,
            Some(_) => Plan::Interactive,
            None if first.is_vacuum() => Plan::Vacuum,
            None if stop == Stop::NeedsWriter || !self.access.may_read => Plan::Batch,
            None if self.steps.iter().any(|it| it.keyword().is_write()) => Plan::Batch,
            None => Plan::Read,
        }
    }

    /// Whether any step could commit an open transaction.
    #[must_use]
    pub fn may_commit(&self) -> bool {
        let mut boundaries = self.steps.iter().filter_map(Step::boundary);
        boundaries.any(|it| matches!(it, Boundary::Commit | Boundary::Release))
    }

    /// Whether every step is a query or a ROLLBACK, and so can safely run twice.
    #[must_use]
    pub fn is_repeatable(&self) -> bool {
        let mut keywords = self.steps.iter().map(Step::keyword);
        keywords.all(|keyword| matches!(keyword, Keyword::Other | Keyword::Rollback))
    }

    /// Removes the steps that `results` complete.
    pub fn advance(&mut self, results: &[StepResult]) {
        let before = self.statuses.len();
        let statuses = results.iter().filter_map(|it| it.outcome.status());
        self.statuses.extend(statuses.take(self.steps.len()));
        self.steps.drain(..self.statuses.len() - before);
        if let (Some(last), Paging::On | Paging::Resume) = (results.last(), self.paging) {
            self.paging = match last.outcome.status() {
                Some(_) => Paging::On,
                None => Paging::Resume,
            };
        }
    }

    /// Returns the approximate memory use of the segment in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        let weight = |step: &Step| step.statement.weight() + size_of_val(&step.condition.0[..]);
        256 + self.steps.iter().map(weight).sum::<usize>()
    }
}

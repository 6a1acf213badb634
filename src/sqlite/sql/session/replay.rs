//! The history of a transaction that holds nothing, from which any connection can continue it.
//!
//! A transaction whose statements return the same results when they run again is equal to one that
//! ran entirely at that moment. Each of its requests therefore *replays* the history and compares
//! the results, before it runs its own steps. These types are encoded with bincode.

use bincode::config::standard;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::progress::{CommitTag, Fallback, SessionState};
use super::step::{Condition, Step, StepAction, StepOutcome};
use crate::statement::repeatable::{Inputs, RandomSecret};
use crate::text::tokens::Keyword;
use wallaby_mutants::Bug;

/// The statements that a transaction has run, and what its client has seen of them.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct History {
    /// The session's state at BEGIN.
    pub(crate) start: SessionState,
    pub(crate) steps: Vec<RecordedStep>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct RecordedStep {
    pub(crate) step: Step,
    pub(crate) time_us: u64,
    digest: Option<u128>,
    pub(super) last_insert_id: Option<i64>,
}

/// The order to replay a history before the steps of a segment.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Replay {
    /// The ID of the transaction.
    pub id: u128,
    /// What to replay.
    pub history: History,
    /// What becomes of the transaction afterwards.
    pub mode: ReplayMode,
    /// The source of its random numbers.
    pub secret: RandomSecret,
    /// The Unix time that the steps of a trial see.
    pub now_us: u64,
    /// No log entry up to this index has ended the transaction.
    pub open_at_index: u64,
    /// Whether another request could have committed writes that this one makes.
    pub may_repeat_writes: bool,
}

/// What becomes of a replayed transaction.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum ReplayMode {
    /// It is rolled back, and only the results of the new steps remain.
    Trial,
    /// It ends in a batch: with its COMMIT if that succeeds, and otherwise with a rollback.
    Commit(CommitTag),
    /// It keeps the write lock, because of the step at this offset if it is a concurrent one.
    Lock(Option<(usize, Fallback)>),
}

impl History {
    /// The limit for the statements and their arguments.
    pub const BYTES_MAX: usize = 32 << 10;
    /// Replay is quadratic: this many statements run 152 times.
    const STEPS_MAX: usize = 16;

    /// The history of a transaction that begins in this state.
    #[must_use]
    pub const fn new(start: SessionState) -> Self {
        let steps = Vec::new();
        Self { start, steps }
    }

    /// The recorded steps, in order.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.steps.iter().map(|recorded| &recorded.step)
    }

    /// Adds a step of a trial at `time_us`, unless it did not run. A failure is a result too.
    pub fn record(&mut self, step: &Step, outcome: &StepOutcome, time_us: u64) {
        if step.is_recorded(outcome) {
            self.steps.push(RecordedStep {
                step: Step {
                    condition: Condition::default(),
                    ..step.clone()
                },
                time_us,
                digest: digest(outcome),
                last_insert_id: last_insert_id(outcome),
            });
        }
    }

    /// The offset of the first of `steps` that cannot be recorded, and the reason.
    #[must_use]
    pub fn find_fallback(&self, steps: &[Step]) -> Option<(usize, Fallback)> {
        let mut bytes: usize = self.steps().map(|step| step.statement.weight()).sum();
        steps.iter().enumerate().find_map(|(offset, step)| {
            bytes += step.statement.weight();
            let is_long = self.steps.len() + offset >= Self::STEPS_MAX || bytes > Self::BYTES_MAX;
            match step.keyword() {
                Keyword::Define | Keyword::DefineVirtual | Keyword::Pragma | Keyword::Vacuum => {
                    Some((offset, Fallback::Definition))
                }
                _ => is_long.then_some((offset, Fallback::LongTransaction)),
            }
        })
    }
}

impl Step {
    pub(crate) fn is_repeatable(&self) -> bool {
        matches!(self.keyword(), Keyword::Other | Keyword::Rollback)
    }

    pub(super) fn is_recorded(&self, outcome: &StepOutcome) -> bool {
        self.action != StepAction::Describe && !matches!(outcome, StepOutcome::Skipped)
    }
}

impl RecordedStep {
    /// Whether the client has seen this outcome.
    pub(super) fn matches(&self, outcome: &StepOutcome) -> bool {
        self.digest.is_some()
            && self.digest == digest(outcome)
            && (self.last_insert_id.is_none() || self.last_insert_id == last_insert_id(outcome))
    }
}

impl Replay {
    pub(super) const fn inputs(&self, step: usize, time_us: u64) -> Inputs {
        Inputs {
            secret: self.secret,
            transaction: self.id,
            step,
            time_us,
        }
    }
}

/// `None` if spilled rows cannot be read.
fn digest(outcome: &StepOutcome) -> Option<u128> {
    let seen = match outcome {
        StepOutcome::Executed(execution) => {
            let count =
                (!wallaby_mutants::is(Bug::RowCountNotCompared)).then_some(execution.rows_affected);
            Ok((&execution.columns, &execution.rows, count))
        }
        other => Err(other),
    };
    Some(xxh3_128(
        &bincode::serde::encode_to_vec(seen, standard()).ok()?,
    ))
}

const fn last_insert_id(outcome: &StepOutcome) -> Option<i64> {
    match outcome {
        StepOutcome::Executed(execution) => execution.last_insert_id,
        _ => None,
    }
}

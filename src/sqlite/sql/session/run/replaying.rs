//! Runs a segment in a transaction that must first be [replayed](crate::session::replay).

use std::time::Duration;

use rusqlite::ffi;

use super::{ConnectionKind, Run};
use crate::failure::{Failure, check_space};
use crate::session::control::{BeginMode, Boundary};
use crate::session::progress::{Fallback, Stop};
use crate::session::replay::{Replay, ReplayMode};
use crate::session::rowid::{self, Rowid};
use crate::session::step::{Condition, ErrorCode, Step, StepAction, StepOutcome, StepStatus};
use crate::values::Statement;

impl Run<'_> {
    /// Only a transaction that takes the lock is open afterwards.
    pub(super) fn run_replayed(&mut self, replay: &Replay) -> Result<(), Failure> {
        self.state = replay.history.start;
        self.executor
            .settings
            .use_session(self.connection, &self.state)?;
        self.executor.begin_mode = BeginMode::Deferred;
        let is_held = self.connection_kind == ConnectionKind::Interactive;
        self.begun = (!is_held).then_some((0, self.state));
        let paged_from = std::mem::replace(&mut self.paged_from, usize::MAX);
        self.stop = match (self.repeat(replay)?, replay.mode) {
            (Some(stop), _) => stop,
            (None, ReplayMode::Trial) => self.try_steps(replay)?,
            (None, ReplayMode::Commit(tag)) => self.commit_steps().map(|()| Stop::Decided(tag))?,
            (None, ReplayMode::Lock(fallback)) => {
                self.paged_from = paged_from;
                self.continue_locked(fallback)?
            }
        };
        if is_held {
            return Ok(());
        }
        self.executor.abandon_transaction(self.connection, &mut [])
    }

    /// Begins the transaction, and runs its history. Returns the reason to stop, if any.
    fn repeat(&mut self, replay: &Replay) -> Result<Option<Stop>, Failure> {
        let mark = self.executor.meter.mark();
        self.execute(0, &begin())?;
        if replay.mode == ReplayMode::Trial {
            self.executor.meter.rewind(mark);
        }
        let mark = self.executor.meter.mark();
        for (number, recorded) in replay.history.steps.iter().enumerate() {
            let _inputs = replay.inputs(number, recorded.time_us).apply();
            let space = std::mem::replace(&mut self.space, self.executor.result_space());
            self.space.bytes_left = self.space.bytes_left.min(RESULT_BYTES_MAX);
            let result = self.execute(0, &recorded.step);
            self.space = space;
            check_space(result.as_ref().err())?;
            let is_interrupted =
                self.executor.guard.was_preempted() || self.executor.is_cancelled();
            let outcome = match result {
                Err(failure) if is_interrupted && self.begun.is_none() => return Err(failure),
                Err(_) if is_interrupted => return Ok(Some(Stop::Interrupted)),
                Err(failure) => StepOutcome::Failed(failure.into()),
                Ok(outcome) => outcome,
            };
            if !recorded.matches(&outcome) || !self.is_in_transaction() {
                if is_refusal(&outcome) {
                    self.record(outcome);
                } else {
                    self.executor.meter.record_conflict(mark);
                }
                return Ok(Some(Stop::Conflict(number)));
            }
            if matches!(&outcome, StepOutcome::Executed(ran) if ran.last_insert_id.is_some()) {
                self.is_rowid_hidden = recorded.last_insert_id.is_none();
            }
            self.executor.meter.rewind(mark);
        }
        Ok(None)
    }

    fn try_steps(&mut self, replay: &Replay) -> Result<Stop, Failure> {
        let mut number = replay.history.steps.len();
        for (offset, step) in self.segment.steps.iter().enumerate() {
            let _inputs = replay.inputs(number, replay.now_us).apply();
            let mark = self.executor.meter.mark();
            let withheld_bytes = self.space.bytes_left.saturating_sub(RESULT_BYTES_MAX);
            self.space.bytes_left -= withheld_bytes;
            let stop = self.advance(offset, step)?;
            self.space.bytes_left += withheld_bytes;
            if stop.is_some() || !self.is_in_transaction() {
                return Ok(stop.unwrap_or(Stop::Finished));
            }
            if let Some(fallback) = self.examine_last(step) {
                self.results.pop();
                self.executor.meter.rewind(mark);
                return Ok(Stop::NeedsLock(fallback));
            }
            let last = self.results.last();
            number += usize::from(last.is_some_and(|last| step.is_recorded(&last.outcome)));
        }
        Ok(Stop::Finished)
    }

    /// Returns why the last result cannot be recorded, or else removes a rowid that may change.
    fn examine_last(&mut self, step: &Step) -> Option<Fallback> {
        let execution = match &mut self.results.last_mut()?.outcome {
            StepOutcome::Executed(execution) if !execution.rows.is_spilled() => execution,
            StepOutcome::Failed(error) if error.code != ErrorCode::TooLarge => return None,
            StepOutcome::Skipped | StepOutcome::Described(_) => return None,
            _ => return Some(Fallback::LargeResult),
        };
        if execution.elapsed > STATEMENT_TIME_MAX {
            return Some(Fallback::Slow);
        }
        let id = execution.last_insert_id?;
        let rowid = match execution.rows_affected {
            0 => Rowid::Unchanged,
            _ => rowid::classify(self.connection, &step.statement, id),
        };
        match rowid {
            Rowid::Automatic => return Some(Fallback::AutomaticId),
            Rowid::Given => self.is_rowid_hidden = false,
            Rowid::Hidden => self.is_rowid_hidden = true,
            Rowid::Unchanged => {}
        }
        execution.last_insert_id.take_if(|_| self.is_rowid_hidden);
        None
    }

    /// Runs the steps up to the end of the transaction, or up to a COMMIT that fails.
    fn commit_steps(&mut self) -> Result<(), Failure> {
        for (offset, step) in self.segment.steps.iter().enumerate() {
            let stop = self.advance(offset, step)?;
            let has_tried = step.boundary() == Some(Boundary::Commit)
                && self.statuses.last() != Some(&StepStatus::Skipped);
            if stop.is_some() || has_tried || !self.is_in_transaction() {
                break;
            }
        }
        Ok(())
    }

    fn continue_locked(&mut self, fallback: Option<(usize, Fallback)>) -> Result<Stop, Failure> {
        for (offset, step) in self.segment.steps.iter().enumerate() {
            let mark = self.executor.meter.mark();
            let stop = self.advance(offset, step)?;
            if let Some((_, reason)) = fallback.filter(|(cause, _)| *cause == offset) {
                self.executor.meter.record_fallback(mark, reason);
            }
            if let Some(stop) = stop {
                return Ok(stop);
            }
        }
        Ok(Stop::Finished)
    }
}

/// Whether a setting, a permission or a limit has failed a step, so that a retry would not help.
fn is_refusal(outcome: &StepOutcome) -> bool {
    let StepOutcome::Failed(error) = outcome else {
        return false;
    };
    matches!(
        error.code.sqlite().map(|code| code & 0xff),
        Some(ffi::SQLITE_READONLY | ffi::SQLITE_AUTH | ffi::SQLITE_FULL)
    )
}

fn begin() -> Step {
    Step {
        condition: Condition::default(),
        action: StepAction::Execute,
        statement: Statement {
            sql: "BEGIN".to_owned(),
            parameters: Vec::new(),
        },
    }
}

/// A trial gives up on a larger result, which would be spilled anyway.
const RESULT_BYTES_MAX: usize = 256 << 10;
/// Long enough that a busy CPU rarely makes a short statement exceed it.
const STATEMENT_TIME_MAX: Duration = Duration::from_millis(100);

//! Renders the response of `/v3/cursor`: a header line, then one JSON line for each entry.
//!
//! Failures are always `step_error` entries, because libSQL's Rust client cannot parse the
//! protocol's `error` entry.

use wallaby_sql::{StepError, StepOutcome, StepResult};

use crate::encoding::json;
use crate::encoding::output::Output;
use crate::hrana::error;
use crate::hrana::fields::{self, Rows};
use crate::hrana::response::Continuation;

/// The position within the results of a batch, which arrive in pages.
#[derive(Debug, Default)]
pub struct Entries {
    step: u64,
    /// Whether the step's `step_begin` entry has been written.
    has_begun: bool,
}

impl Entries {
    /// Starts a response with its header line.
    #[must_use]
    pub fn header(continuation: &Continuation) -> Output {
        let mut out = continuation.begin();
        out.put("}\n");
        out
    }

    /// Appends the entries of the next results.
    pub fn write(&mut self, out: &mut Output, results: Vec<StepResult>) {
        for result in results {
            let is_last_page = result.outcome.status().is_some();
            match result.outcome {
                StepOutcome::Executed(execution) => {
                    if !self.has_begun {
                        json::unsigned(out.put(r#"{"type":"step_begin","step":"#), self.step);
                        out.put(",");
                        fields::columns(out, &execution.columns);
                        out.put("}\n");
                    }
                    out.rows(execution.rows, Rows::Entries);
                    if is_last_page {
                        out.put(r#"{"type":"step_end""#);
                        fields::changes(out, execution.rows_affected, execution.last_insert_id);
                        out.put("}\n");
                    }
                }
                StepOutcome::Failed(error) => self.fail(out, &error),
                StepOutcome::Described(_) | StepOutcome::Skipped => {}
            }
            self.has_begun = !is_last_page;
            self.step += u64::from(is_last_page);
        }
    }

    /// Appends the failure of the current step.
    pub(super) fn fail(&self, out: &mut Output, cause: &StepError) {
        json::unsigned(out.put(r#"{"type":"step_error","step":"#), self.step);
        error::write_step(out.put(r#","error":"#), cause);
        out.put("}\n");
    }
}

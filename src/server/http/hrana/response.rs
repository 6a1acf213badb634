//! Renders the responses of the pipeline and version 1 endpoints.

use std::vec;

use wallaby_sql::{Description, ErrorCode, Execution, StepError, StepOutcome, StepResult};

use crate::encoding::json;
use crate::encoding::output::Output;
use crate::hrana::error;
use crate::hrana::fields::{self, Rows};
use crate::hrana::plan::{Layout, Slot};

/// The fields that tell the client how to continue its stream.
#[derive(Debug, Default)]
pub struct Continuation {
    /// The baton for the next request, or `None` if the stream is closed.
    pub baton: Option<String>,
}

impl Continuation {
    /// Starts a body with these fields, and leaves its object open.
    pub(super) fn begin(&self) -> Output {
        let mut out = Output::default();
        out.text.reserve(512);
        out.optional(r#"{"baton":"#, self.baton.as_deref());
        // Clients would keep a leader's URL after it has failed.
        out.put(r#","base_url":null"#);
        out
    }
}

/// The outcomes of the steps in order, with the transaction state after the last one taken.
struct Outcomes {
    results: vec::IntoIter<StepResult>,
    is_autocommit: bool,
}

impl Outcomes {
    fn check_autocommit(&self) -> Result<(), StepError> {
        let message = "the request left a transaction open, which was rolled back; end the batch \
            with COMMIT, or use /v2/pipeline for a transaction that spans requests";
        self.is_autocommit
            .then_some(())
            .ok_or_else(|| StepError::new(ErrorCode::OTHER, message))
    }
}

impl Iterator for Outcomes {
    type Item = StepOutcome;

    fn next(&mut self) -> Option<StepOutcome> {
        let result = self.results.next()?;
        self.is_autocommit = result.is_autocommit;
        Some(result.outcome)
    }
}

/// Renders the response to a pipeline. `is_autocommit` is the state before its first step.
#[must_use]
pub fn pipeline(
    continuation: &Continuation,
    layout: &Layout,
    results: Vec<StepResult>,
    is_autocommit: bool,
) -> Output {
    let mut outcomes = Outcomes {
        results: results.into_iter(),
        is_autocommit,
    };
    let mut out = continuation.begin();
    out.put(r#","results":"#);
    out.array(&layout.0, |out, slot| {
        if let Err((code, message)) = write_response(out, *slot, &mut outcomes) {
            error::write(out.put(r#"{"type":"error","error":"#), code, &message);
        }
        out.put("}");
    });
    out.put("}");
    out
}

/// Renders the response to a pipeline of `requests` requests, none of which could be run.
pub(super) fn failed_pipeline(
    continuation: &Continuation,
    requests: usize,
    cause: &StepError,
) -> Output {
    let mut out = continuation.begin();
    out.put(r#","results":"#);
    out.array(0..requests, |out, _| {
        error::write_step(out.put(r#"{"type":"error","error":"#), cause);
        out.put("}");
    });
    out.put("}");
    out
}

/// Renders the response to `/v1/execute` or `/v1/batch`.
///
/// # Errors
/// Fails if the statement of `/v1/execute` failed, or if the request left a transaction open. The
/// client must not take that for a success, because the transaction was rolled back.
pub fn version_1(layout: &Layout, results: Vec<StepResult>) -> Result<Output, StepError> {
    let mut outcomes = Outcomes {
        results: results.into_iter(),
        is_autocommit: true,
    };
    let mut out = Output::default();
    out.put(r#"{"result":"#);
    if let Some(Slot::Batch(steps)) = layout.0.first() {
        write_batch(&mut out, outcomes.by_ref().take(*steps));
    } else {
        write_execution(&mut out, execution(outcomes.next())?);
    }
    out.put("}");
    outcomes.check_autocommit().map(|()| out)
}

/// Renders the response to `POST /`.
///
/// # Errors
/// Fails like [`version_1`], for any statement.
pub fn version_0(layout: &Layout, results: Vec<StepResult>) -> Result<Output, StepError> {
    let mut outcomes = Outcomes {
        results: results.into_iter(),
        is_autocommit: true,
    };
    let steps = match layout.0.first() {
        Some(Slot::Batch(steps)) => *steps,
        _ => 0,
    };
    let executions = (0..steps).map(|_| execution(outcomes.next()));
    let mut executions = executions.collect::<Result<Vec<_>, _>>()?;
    // The client has not sent the BEGIN and the COMMIT around several statements.
    let sent = if steps > 1 { 1..steps - 1 } else { 0..steps };
    let mut out = Output::default();
    out.array(executions.drain(sent), |out, execution| {
        out.put(r#"{"results":{"columns":"#);
        out.array(&execution.columns, |out, column| {
            json::string(&mut out.text, &column.name);
        });
        write_rows(out, execution, Rows::Plain);
        out.put("}}");
    });
    outcomes.check_autocommit().map(|()| out)
}

/// Appends a successful result without its closing brace. If the request failed, appends nothing
/// and returns the code and message.
fn write_response(
    out: &mut Output,
    slot: Slot,
    outcomes: &mut Outcomes,
) -> Result<(), (&'static str, String)> {
    let failed = |error: StepError| error::code_and_message(&error);
    let mut begin = |kind| json::string(out.put(r#"{"type":"ok","response":{"type":"#), kind);
    match slot {
        Slot::Batch(steps) => {
            begin("batch");
            out.put(r#","result":"#);
            write_batch(out, outcomes.take(steps));
        }
        Slot::Close(steps) => {
            // If the rollback failed, the transaction still ends at its time limit.
            outcomes.take(steps).for_each(drop);
            begin("close");
        }
        Slot::CloseSql => begin("close_sql"),
        Slot::Describe => match outcomes.next() {
            Some(StepOutcome::Described(description)) => {
                begin("describe");
                write_description(out, &description);
            }
            other => return Err(failed(failure(other))),
        },
        Slot::Execute => {
            let execution = execution(outcomes.next()).map_err(failed)?;
            begin("execute");
            out.put(r#","result":"#);
            write_execution(out, execution);
        }
        Slot::GetAutocommit => {
            begin("get_autocommit");
            json::boolean(out.put(r#","is_autocommit":"#), outcomes.is_autocommit);
        }
        Slot::Sequence(steps) => {
            // Takes all outcomes of the sequence, and keeps the first error.
            let ran = outcomes
                .take(steps)
                .map(|outcome| execution(Some(outcome)).map(drop));
            ran.reduce(Result::and).unwrap_or(Ok(())).map_err(failed)?;
            begin("sequence");
        }
        Slot::StoreSql(stored) => {
            stored.map_err(|error| (error.code(), error.to_string()))?;
            begin("store_sql");
        }
    }
    out.put("}");
    Ok(())
}

fn execution(outcome: Option<StepOutcome>) -> Result<Execution, StepError> {
    match outcome {
        Some(StepOutcome::Executed(execution)) => Ok(execution),
        other => Err(failure(other)),
    }
}

fn failure(outcome: Option<StepOutcome>) -> StepError {
    match outcome {
        Some(StepOutcome::Failed(error)) => error,
        _ => StepError::new(ErrorCode::OTHER, "the statement was not run"),
    }
}

fn write_batch(out: &mut Output, outcomes: impl Iterator<Item = StepOutcome>) {
    let mut errors = Vec::new();
    out.put(r#"{"step_results":"#);
    out.array(outcomes, |out, outcome| {
        let (execution, error) = match outcome {
            StepOutcome::Executed(execution) => (Some(execution), None),
            StepOutcome::Failed(error) => (None, Some(error)),
            StepOutcome::Described(_) | StepOutcome::Skipped => (None, None),
        };
        errors.push(error);
        match execution {
            Some(execution) => write_execution(out, execution),
            None => out.text.extend_from_slice(b"null"),
        }
    });
    out.put(r#","step_errors":"#);
    out.array(errors, |out, error| match error {
        Some(error) => error::write_step(&mut out.text, &error),
        None => out.text.extend_from_slice(b"null"),
    });
    out.put("}");
}

fn write_execution(out: &mut Output, execution: Execution) {
    out.put("{");
    fields::columns(out, &execution.columns);
    write_rows(out, execution, Rows::Elements);
    out.put("}");
}

/// Appends the fields that follow the columns. SQLite does not count the rows that a statement
/// visits, so `rows_read` and `rows_written` are the rows returned and the rows changed.
fn write_rows(out: &mut Output, execution: Execution, format: Rows) {
    let returned = execution.rows.len() as u64;
    out.put(r#","rows":["#);
    out.rows(execution.rows, format);
    out.put("]");
    fields::changes(out, execution.rows_affected, execution.last_insert_id);
    json::unsigned(out.put(r#","rows_read":"#), returned);
    json::unsigned(out.put(r#","rows_written":"#), execution.rows_affected);
    let milliseconds = execution.elapsed.as_micros() as f64 / 1e3;
    json::number(out.put(r#","query_duration_ms":"#), milliseconds);
}

fn write_description(out: &mut Output, description: &Description) {
    out.put(r#","result":{"params":"#);
    out.array(&description.parameters, |out, name| {
        out.optional(r#"{"name":"#, name.as_deref());
        out.put("}");
    });
    out.put(",");
    fields::columns(out, &description.columns);
    json::boolean(out.put(r#","is_explain":"#), description.is_explain);
    json::boolean(out.put(r#","is_readonly":"#), description.is_read_only);
    out.put("}");
}

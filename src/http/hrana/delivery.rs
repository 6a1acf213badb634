//! Sends Hrana responses under the response budget, like [`crate::server::delivery`].

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::stream;
use http::{Response, StatusCode};

use node::{Cursor, ErrorCode, PackedRows, StepError, StepOutcome, StepResult, blocking};

use crate::hrana::api::Api;
use crate::hrana::cursor::Entries;
use crate::hrana::error;
use crate::hrana::output::Output;
use crate::hrana::plan::Layout;
use crate::hrana::response::{self, Continuation};
use crate::server::body::{self, Body};
use crate::server::budget::Lease;
use crate::server::delivery::{BUDGET_EXHAUSTED, INLINE_BYTES_MAX};
use crate::server::respond;
use crate::server::state::Server;

/// The approximate size of a result and of a column in JSON, without their strings.
const RESULT_BYTES: usize = 192;
const COLUMN_BYTES: usize = 48;

/// Everything that a response is rendered from.
pub(super) struct Completed {
    pub(super) api: Api,
    pub(super) continuation: Continuation,
    pub(super) layout: Layout,
    pub(super) results: Vec<StepResult>,
    pub(super) cursor: Option<Cursor>,
    /// Whether no transaction was open before the first step.
    pub(super) was_autocommit: bool,
    /// Whether it is certain that the steps changed nothing.
    pub(super) is_read_only: bool,
}

/// The unsent part of a streamed response.
struct Remainder {
    output: Output,
    /// The source of further pages, which is read only when `output` has been sent.
    cursor: Option<Cursor>,
    entries: Entries,
    lease: Lease,
    bytes_max: usize,
}

/// Builds the response. `body_lease` identifies the client to charge.
pub(super) async fn response(
    server: &Server,
    body_lease: &Lease,
    mut completed: Completed,
) -> Response<Body> {
    let layout_bytes = completed.layout.0.len() * COLUMN_BYTES;
    let weight = estimate(&completed.results, PackedRows::weight) + layout_bytes;
    let mut cursor = completed.cursor.take();
    if weight <= INLINE_BYTES_MAX && cursor.is_none() {
        return match render(completed) {
            Ok((output, _)) => respond::json(StatusCode::OK, output.into_bytes()),
            Err(error) => error::step_response(&error),
        };
    }
    let bytes = estimate(&completed.results, PackedRows::bytes) + layout_bytes;
    let bytes_max = server.options.response_bytes_max;
    let mut lease = server.responses.lease_for_same_holder(body_lease);
    // A write has already been applied, so its response is sent even without budget.
    if lease.cover(bytes.min(bytes_max), 1).await.is_err() && completed.is_read_only {
        cursor = None;
        for result in &mut completed.results {
            if matches!(&result.outcome, StepOutcome::Executed(it) if !it.rows.is_empty()) {
                result.outcome = StepOutcome::Failed(budget_exhausted());
            }
        }
    }
    let (rendered, lease) = blocking(move || (render(completed), lease)).await;
    let (output, entries) = match rendered {
        Ok(rendered) => rendered,
        Err(error) => return error::step_response(&error),
    };
    let remainder = Remainder {
        output,
        cursor,
        entries,
        lease,
        bytes_max,
    };
    let chunks = stream::unfold(remainder, |mut remainder| async move {
        let chunk = Bytes::from(remainder.next_chunk().await?);
        Some((Ok::<_, Infallible>(chunk), remainder))
    });
    respond::json_stream(body::streamed(chunks))
}

fn render(completed: Completed) -> Result<(Output, Entries), StepError> {
    let (continuation, layout) = (&completed.continuation, &completed.layout);
    let (results, mut entries) = (completed.results, Entries::default());
    let output = match completed.api {
        Api::Batch | Api::Execute => response::version_1(layout, results)?,
        Api::Cursor => {
            let mut output = Entries::header(continuation);
            entries.write(&mut output, results);
            output
        }
        Api::Pipeline => {
            response::pipeline(continuation, layout, results, completed.was_autocommit)
        }
    };
    Ok((output, entries))
}

impl Remainder {
    async fn next_chunk(&mut self) -> Option<Vec<u8>> {
        // A client that reads as fast as rows are encoded must not monopolize this worker.
        tokio::task::consume_budget().await;
        loop {
            if let Some(chunk) = self.output.next() {
                return Some(chunk);
            }
            let page = self.cursor.as_mut()?.fetch().await?;
            let bytes = estimate(&page, PackedRows::bytes).min(self.bytes_max);
            if self.lease.cover(bytes, body::UNIT_BYTES).await.is_ok() {
                self.entries.write(&mut self.output, page);
            } else {
                self.cursor = None;
                self.entries.fail(&mut self.output, &budget_exhausted());
            }
        }
    }
}

fn budget_exhausted() -> StepError {
    StepError::new(ErrorCode::BUSY, BUDGET_EXHAUSTED)
}

/// Estimates the size of the results in bytes, with the given measure for their rows.
fn estimate(results: &[StepResult], of_rows: fn(&PackedRows) -> usize) -> usize {
    let columns = |columns: &[node::Column]| {
        let names = columns
            .iter()
            .map(|column| COLUMN_BYTES + column.name.len());
        names.sum::<usize>()
    };
    let bytes = results.iter().map(|result| match &result.outcome {
        StepOutcome::Described(it) => columns(&it.columns) + it.parameters.len() * COLUMN_BYTES,
        StepOutcome::Executed(it) => columns(&it.columns) + of_rows(&it.rows),
        StepOutcome::Failed(error) => error.message.len(),
        StepOutcome::Skipped => 0,
    });
    bytes.sum::<usize>() + results.len() * RESULT_BYTES
}

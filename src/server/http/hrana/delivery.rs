//! Renders the results of a Hrana request, and sends them with [`crate::server::delivery`].

use http::Response;

use wallaby_replica::Cursor;
use wallaby_sql::{StepError, StepResult};

use crate::encoding::output::Output;
use crate::hrana::api::Api;
use crate::hrana::cursor::Entries;
use crate::hrana::error;
use crate::hrana::plan::Layout;
use crate::hrana::response::{self, Continuation};
use crate::server::body::Body;
use crate::server::budget::Lease;
use crate::server::delivery::{self, Pages};
use crate::server::state::Server;

/// Everything that a response is rendered from.
pub(super) struct Completed {
    pub(super) api: Api,
    pub(super) continuation: Continuation,
    pub(super) layout: Layout,
    pub(super) results: Vec<StepResult>,
    pub(super) cursor: Option<Cursor>,
    /// Whether no transaction was open before the first step.
    pub(super) was_autocommit: bool,
}

/// Builds the response. `body_lease` identifies the client to charge.
pub(super) async fn response(
    server: &Server,
    body_lease: &Lease,
    mut completed: Completed,
) -> Response<Body> {
    let cursor = completed.cursor.take();
    let results = completed.results.len().max(completed.layout.0.len());
    match delivery::render(results, move || render(completed)).await {
        Ok((output, entries)) => {
            let pages = cursor.map(|cursor| CursorPages { cursor, entries });
            delivery::response(server, body_lease, output, pages)
        }
        Err(error) => error::step_response(&error),
    }
}

fn render(completed: Completed) -> Result<(Output, Entries), StepError> {
    let continuation = &completed.continuation;
    let layout = &completed.layout;
    let results = completed.results;
    let mut entries = Entries::default();
    let output = match completed.api {
        Api::Batch | Api::Execute => response::version_1(layout, results)?,
        Api::Statements => response::version_0(layout, results)?,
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

/// The later pages of a cursor.
struct CursorPages {
    cursor: Cursor,
    entries: Entries,
}

impl Pages for CursorPages {
    fn memory_bytes(&self) -> usize {
        self.cursor.memory_bytes()
    }

    async fn next(&mut self) -> Option<Output> {
        let results = self.cursor.fetch().await?;
        let mut output = Output::default();
        self.entries.write(&mut output, results);
        Some(output)
    }
}

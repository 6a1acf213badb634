//! Runs the steps of a session inside the transaction of a batch.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use rusqlite::Connection;

use super::Writer;
use super::skips::Skip;
use crate::failure::Failure;
use crate::schema::strings;
use crate::session::progress::Stop;
use crate::session::run::{AbortedSteps, ConnectionKind, Run};
use crate::session::segment::Segment;
use crate::session::step::Step;
use crate::tokens::{Token, Tokens};
use crate::values::Reply;

impl Writer {
    /// Like [`Self::run_request`]. If the steps aborted an earlier run of the batch, only those
    /// before `aborted` run again.
    pub(super) fn run_in_batch(
        &mut self,
        connection: &Connection,
        segment: &Segment,
        aborted: Option<&AbortedSteps>,
    ) -> Result<Result<Reply, Skip>, Failure> {
        let mut run = Run::new(
            &mut self.executor,
            connection,
            segment,
            ConnectionKind::Batch,
        );
        run.steps(aborted.map_or(usize::MAX, |aborted| aborted.first))?;
        if connection.is_autocommit() {
            return Ok(Err(Skip::Steps(run.into_aborted())));
        }
        let mut progress = run.into_progress();
        if let Some(aborted) = aborted.filter(|it| it.first == progress.results.len()) {
            progress.results.extend_from_slice(&aborted.results);
            progress.state = aborted.state;
            progress.stop = Stop::Finished;
        }
        let later = segment
            .steps
            .get(progress.results.len()..)
            .unwrap_or_default();
        if self.names_temporary_object(connection, later)? {
            progress.stop = Stop::NeedsTemporaryObject;
        }
        Ok(Ok(progress.into()))
    }

    /// Whether any of `steps` mentions a temporary object, or the table of a temporary trigger.
    fn names_temporary_object(
        &self,
        connection: &Connection,
        steps: &[Step],
    ) -> Result<bool, Failure> {
        if steps.is_empty() || !self.executor.guard.has_used_temp.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let names = strings(
            connection,
            "SELECT lower(tbl_name) FROM temp.sqlite_schema",
            &[],
        )?;
        let names: HashSet<String> = names.into_iter().collect();
        let mut tokens = steps
            .iter()
            .flat_map(|step| Tokens::new(&step.statement.sql));
        Ok(tokens.any(|token| match token {
            Token::Word(word) | Token::Quoted(word) => names.contains(&word.to_ascii_lowercase()),
            Token::Symbol(_) => false,
        }))
    }
}

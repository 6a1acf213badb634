//! Runs the steps of a session inside the transaction of a batch.

use rusqlite::Connection;

use super::skips::Skip;
use super::temporary_loss;
use crate::failure::Failure;
use crate::program::Segment;
use crate::results::reply::Reply;
use crate::session::progress::Stop;
use crate::session::run::{AbortedSteps, ConnectionKind, Run};
use crate::statement::Executor;

/// Like [`super::RequestRun::run`]. If the steps aborted an earlier run of the batch, only those
/// before `aborted` run again.
pub(super) fn run(
    executor: &mut Executor,
    connection: &Connection,
    segment: &Segment,
    aborted: Option<&AbortedSteps>,
) -> Result<Result<Reply, Skip>, Failure> {
    let mut run = Run::new(executor, connection, segment, ConnectionKind::Batch);
    run.steps(aborted.map_or(usize::MAX, |aborted| aborted.first))?;
    if connection.is_autocommit() && segment.replay.is_some() {
        return Ok(Err(Skip::Request(run.into_progress().into())));
    } else if connection.is_autocommit() {
        return Ok(Err(Skip::Steps(run.into_aborted())));
    }
    let mut progress = run.into_progress();
    if let Some(aborted) = aborted.filter(|aborted| aborted.first == progress.results.len()) {
        progress.results.extend_from_slice(&aborted.results);
        progress.state = aborted.state;
        progress.stop = Stop::Finished;
    }
    let later = segment
        .steps
        .get(progress.results.len()..)
        .unwrap_or_default();
    Ok(match temporary_loss(&executor.guard, connection, later)? {
        Some(loss) => Err(Skip::Request(Reply::failed(Failure::from(loss)))),
        None => Ok(progress.into()),
    })
}

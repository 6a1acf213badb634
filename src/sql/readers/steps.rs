//! Runs the steps of sessions on the reader pool.
//!
//! Steps start on a connection of the pool. If they leave a transaction or a suspended query open,
//! the session takes that connection with it. No thread ever waits for a client.

use std::fmt;
use std::time::Instant;

use super::queue::{Job, TimeLimit};
use super::{QueueFull, Readers, Shared};
use crate::cancellation::CancelToken;
use crate::client_transaction::Savepoints;
use crate::reader::{Reader, StepsError};
use crate::session::progress::{Progress, SessionState, Stop};
use crate::session::segment::{Paging, Segment};
use crate::session::step::{ErrorCode, StepError};
use crate::writer::SetupError;
use pages::PageCheck;

/// A connection with the read transaction or suspended query of a session. Dropping it ends both.
pub struct HeldReader(Box<Reader>);

impl HeldReader {
    /// Returns the levels of the transaction, with which the writer can take it over.
    #[must_use]
    pub fn savepoints(&self) -> Savepoints {
        self.0.savepoints()
    }

    /// The part of SQLite's heap that the connection holds.
    #[must_use]
    pub fn heap_bytes(&self) -> u64 {
        self.0.heap_bytes()
    }
}

impl fmt::Debug for HeldReader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("HeldReader")
    }
}

/// The results of steps, with the connection if the session still needs it.
pub type StepsRead = Result<(Progress, Option<HeldReader>), StepsError>;

pub(super) struct StepsJob {
    segment: Segment,
    held: Option<HeldReader>,
    pub(super) cancel_token: CancelToken,
    done: Box<dyn FnOnce(StepsRead) + Send>,
}

impl StepsJob {
    /// Takes the connection that the job brings, if any.
    pub(super) fn take_held(&mut self) -> Option<Reader> {
        self.held.take().map(|held| *held.0)
    }

    /// Reports that no connection could be opened, possibly because of a corrupt schema page.
    pub(super) fn fail(self, error: &SetupError, page_check: Option<&PageCheck>) {
        let corruption = page_check.and_then(|it| it.corrupt_pages().first().copied());
        let failed = || StepsError::Failed(StepError::new(ErrorCode::OTHER, error.to_string()));
        (self.done)(Err(corruption.map_or_else(failed, StepsError::Corrupt)));
    }
}

impl Readers {
    /// Queues steps, on `held` if the session has a connection, and calls `done` on a pool thread.
    /// If the steps are cancelled, `done` may be dropped instead.
    ///
    /// # Errors
    ///
    /// The queue is full.
    pub fn submit_steps(
        &self,
        segment: Segment,
        held: Option<HeldReader>,
        cancel_token: CancelToken,
        done: Box<dyn FnOnce(StepsRead) + Send>,
    ) -> Result<(), QueueFull> {
        self.enqueue(Job::Steps(Box::new(StepsJob {
            segment,
            held,
            cancel_token,
            done,
        })))
    }

    /// Like [`Self::try_fast_path`], for a session without a connection. Returns `None` if the
    /// caller must submit the steps.
    #[must_use]
    pub fn try_steps(&self, segment: &Segment, cancel_token: &CancelToken) -> Option<Progress> {
        let shared = &self.shared;
        let read = |reader: &mut Reader, time_slice| {
            let progress = reader.run_steps(segment, cancel_token, Some(time_slice));
            let is_complete = |it: &Progress| it.stop == Stop::Finished && reader.is_autocommit();
            progress.ok().filter(is_complete)
        };
        let texts = segment.steps.iter().map(|step| &step.statement);
        shared.fast_path.run(texts, &shared.connections, read)
    }

    /// Opens a read transaction on the latest committed state, which continues a transaction that
    /// has only read on the writer.
    ///
    /// # Errors
    ///
    /// The connection cannot be opened or cannot read.
    pub fn adopt(
        &self,
        savepoints: Savepoints,
        state: &SessionState,
    ) -> Result<HeldReader, SetupError> {
        let mut reader = self.shared.take_reader()?;
        reader.adopt(savepoints, state)?;
        reader.shrink();
        Ok(HeldReader(Box::new(reader)))
    }
}

impl Shared {
    pub(super) fn run_steps(&self, mut job: Box<StepsJob>, limit: TimeLimit, mut reader: Reader) {
        let was_held = !reader.is_autocommit();
        // A suspended query would lose its position if it were preempted.
        let time_slice = limit
            .time_slice()
            .filter(|_| job.segment.paging != Paging::Resume);
        let started = Instant::now();
        let progress = match reader.run_steps(&job.segment, &job.cancel_token, time_slice) {
            Ok(progress) => progress,
            Err(error) => return (job.done)(Err(error)),
        };
        if !reader.is_autocommit() {
            reader.shrink();
            job.held = Some(HeldReader(Box::new(reader)));
        } else {
            if progress.stop == Stop::Finished && !was_held {
                let texts = job.segment.steps.iter().map(|step| &step.statement);
                self.fast_path.record(texts, started.elapsed());
            }
            self.connections.put_back(reader);
        }
        if progress.stop == Stop::Interrupted
            && progress.results.is_empty()
            && !job.cancel_token.is_cancelled()
        {
            return self.requeue_as_long(Job::Steps(job));
        }
        (job.done)(Ok((progress, job.held)));
    }
}

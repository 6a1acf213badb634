//! An interactive transaction, which has the write connection to itself across requests.
//!
//! It is never rerun, because its client has already seen results.

use std::sync::atomic::Ordering;

use rusqlite::Connection;

use super::{Attempt, SqlCommit, Writer, temporary_loss};
use crate::failure::Failure;
use crate::guard::cancellation::CancelToken;
use crate::guard::run_time::RunTime;
use crate::program::Segment;
use crate::session::control::BeginMode;
use crate::session::progress::{Progress, SessionState, Stop};
use crate::session::run::{ConnectionKind, Run};
use crate::session::step::StepError;
use crate::statement::client_transaction::Savepoints;
use crate::statement::writes_blocked;

impl Writer {
    /// Begins SQLite's transaction. The next step must be the session's BEGIN or SAVEPOINT, unless
    /// `resumed` has the levels and state of a transaction that a reader has held so far. No batch
    /// may run until [`Self::end_interactive`], which must also follow a failure.
    ///
    /// # Errors
    ///
    /// SQLite cannot begin a transaction, for example because it is out of memory.
    pub fn begin_interactive(
        &mut self,
        connection: &Connection,
        resumed: Option<(Savepoints, &SessionState)>,
    ) -> Result<(), StepError> {
        self.reset_connection(connection)?;
        let executor = &mut self.executor;
        executor.begin_write(connection)?;
        executor.transaction.is_exclusive = true;
        *executor.guard.run_time.lock() = RunTime::default();
        executor.guard.has_written.store(false, Ordering::Relaxed);
        executor.guard.has_read_size.store(false, Ordering::Relaxed);
        if let Some((savepoints, state)) = resumed {
            executor.adopt_transaction(connection, savepoints, state)?;
        }
        Ok(())
    }

    /// Runs steps until the segment or the transaction ends. A step that ends the transaction only
    /// stops the run; the caller then commits or rolls back.
    ///
    /// # Errors
    ///
    /// The transaction cannot continue, for example because the disk is full, or because all its
    /// segments together have exceeded the time limit, or it cannot commit with its temporary
    /// objects.
    pub fn run_interactive(
        &mut self,
        connection: &Connection,
        segment: &Segment,
        cancel_token: &CancelToken,
    ) -> Result<Progress, StepError> {
        self.executor.meter.end_idle(false);
        self.executor.set_cancel_token(Some(cancel_token));
        self.executor.guard.run_time.lock().continue_previous();
        let mut run = Run::new(
            &mut self.executor,
            connection,
            segment,
            ConnectionKind::Interactive,
        );
        let result = run.steps(usize::MAX).map(|()| run.into_progress());
        self.executor.set_cancel_token(None);
        self.executor.meter.begin_idle();
        let progress = self.executor.time_limit_failure().map_or(result, Err)?;
        let guard = &self.executor.guard;
        // The size is on page 1, whose reads the page rule does not track.
        if guard.has_read_size.swap(false, Ordering::Relaxed) {
            wallaby_pages::wait_for_pending_commits(connection);
        }
        if progress.stop == Stop::Commit
            && guard.tenant.blocks_writes()
            && guard.has_written.load(Ordering::Relaxed)
        {
            return Err(writes_blocked().into());
        }
        if progress.stop == Stop::Commit
            && let Some(loss) = temporary_loss(&self.executor.guard, connection, &[])?
        {
            return Err(Failure::from(loss).into());
        }
        Ok(progress)
    }

    /// Returns the levels of the transaction if a reader could take it over: it is deferred, and
    /// has only read.
    #[must_use]
    pub fn savepoints_if_unwritten(&self) -> Option<Savepoints> {
        let executor = &self.executor;
        let is_movable = executor.begin_mode == BeginMode::Deferred
            && !executor.guard.has_written.load(Ordering::Relaxed)
            && !executor.is_suspended();
        is_movable.then(|| executor.transaction.savepoints())
    }

    /// Commits SQLite's transaction through the commit gate.
    ///
    /// # Errors
    ///
    /// SQLite rolled back before the commit gate, for example because a disk is full.
    pub fn commit_interactive(&mut self, connection: &Connection) -> Result<SqlCommit, StepError> {
        let attempt = self.commit(connection, Vec::new());
        let has_failed = !matches!(attempt, Attempt::Committed(_));
        self.executor.meter.end_idle(has_failed);
        match attempt {
            Attempt::Committed(_) => Ok(SqlCommit::Done),
            Attempt::Failed(failure) => Err(failure.into()),
            _ => Ok(SqlCommit::Rejected { partial: false }),
        }
    }

    /// Rolls back what was not committed, and discards the session's temporary objects.
    pub fn end_interactive(&mut self, connection: &Connection) {
        self.executor.meter.end_idle(false);
        self.executor.meter.take_writes();
        self.executor.discard_suspended();
        // After a failure, the next transaction also fails and reports the error to its clients.
        if !connection.is_autocommit() {
            let _ = self.executor.control.rollback();
        }
        let _ = self.reset_connection(connection);
    }
}

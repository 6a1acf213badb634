//! Runs the steps of a segment on one connection, until a step needs a different one.

mod replaying;

use std::borrow::Cow;
use std::sync::atomic::Ordering;

use rusqlite::{Connection, ffi};

use super::control::{BeginMode, Boundary, Locking};
use super::pragmas;
use super::progress::{Progress, SessionState, Stop};
use super::step::{Column, Execution, Step, StepAction, StepOutcome, StepResult, StepStatus};
use crate::failure::{Failure, check_space};
use crate::guard::pragmas::{Flags, assignment};
use crate::program::{Access, Paging, Segment};
use crate::results::reply::{Outcome, StatementResult};
use crate::results::result_rows::RowFormat;
use crate::results::result_space::ResultSpace;
use crate::statement::counters::{ChangeCounters, Changes, SessionChanges};
use crate::statement::{Executor, Scope, inspection, no_statement, suspension};
use crate::text::quotes::Quotes;
use crate::text::tokens::{self, Keyword};
use crate::values::{RequestKind, Statement};

/// The kind of connection that runs a segment.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ConnectionKind {
    /// A reader, which the session may keep for a transaction that does not write.
    Reader,
    /// The writer, shared with the other members of a batch.
    Batch,
    /// The writer, held by the session's transaction.
    Interactive,
}

/// The steps whose transaction rolled back a whole batch. A rerun reports their recorded results.
pub(crate) struct AbortedSteps {
    /// The offset of the first of them in the segment.
    pub(crate) first: usize,
    pub(crate) results: Vec<StepResult>,
    /// The session's state after the last of them.
    pub(crate) state: SessionState,
}

/// Large enough that most results need one page, and that a round trip per page costs little.
const READER_PAGE_BYTES: usize = 2 << 20;
/// Larger, because there is only one writer, and because its client may write while it iterates
/// over a result. That closes a suspended query.
const WRITER_PAGE_BYTES: usize = 32 << 20;

/// One run of a segment.
pub(crate) struct Run<'a> {
    executor: &'a mut Executor,
    connection: &'a Connection,
    segment: &'a Segment,
    connection_kind: ConnectionKind,
    statuses: Vec<StepStatus>,
    results: Vec<StepResult>,
    state: SessionState,
    stop: Stop,
    space: ResultSpace,
    /// The offset of the last step that started outside a transaction, and the state before it.
    /// `None` while the transaction of an earlier segment is open.
    begun: Option<(usize, SessionState)>,
    /// The meter's mark before that step.
    begun_mark: usize,
    /// The offset of the first step that may be suspended.
    paged_from: usize,
    /// Whether a replayed transaction has withheld its last inserted rowid from the client.
    is_rowid_hidden: bool,
}

impl<'a> Run<'a> {
    pub(crate) fn new(
        executor: &'a mut Executor,
        connection: &'a Connection,
        segment: &'a Segment,
        connection_kind: ConnectionKind,
    ) -> Self {
        let is_not_query = |step: &Step| step.keyword() != Keyword::Other;
        let paged_from =
            if segment.paging == Paging::Off || connection_kind == ConnectionKind::Batch {
                usize::MAX
            } else {
                segment.steps.iter().rposition(is_not_query).unwrap_or(0)
            };
        let mut space = executor.result_space();
        space.bytes_left = space.bytes_left.min(segment.result_bytes_max);
        Self {
            space,
            executor,
            connection,
            segment,
            connection_kind,
            statuses: segment.statuses.clone(),
            results: Vec::new(),
            state: segment.state,
            stop: Stop::Finished,
            begun: None,
            begun_mark: 0,
            paged_from,
            is_rowid_hidden: false,
        }
    }

    /// Runs at most `steps_max` steps. In a batch, the caller must then check whether SQLite has
    /// rolled back.
    ///
    /// # Errors
    ///
    /// A server statement failed, the disk is full, or SQLite rolled back a held transaction for a
    /// reason that the client's SQL did not ask for.
    pub(crate) fn steps(&mut self, steps_max: usize) -> Result<(), Failure> {
        let result = match &self.segment.replay {
            Some(replay) => self.run_replayed(replay),
            None => self.run_all(steps_max),
        };
        self.executor.guard.set_session_changes(None);
        result?;
        if self.is_in_transaction() || self.executor.is_suspended() {
            return Ok(());
        }
        self.executor.settings.reset_pragmas(self.connection)
    }

    pub(crate) fn into_progress(self) -> Progress {
        let bytes_max = self.segment.result_bytes_max;
        Progress {
            results: self.results,
            state: self.state,
            result_bytes: bytes_max.min(self.executor.limits.result_bytes_max)
                - self.space.bytes_left,
            stop: self.stop,
        }
    }

    pub(crate) fn into_aborted(mut self) -> AbortedSteps {
        let first = self.begun.map_or(0, |(offset, _)| offset);
        AbortedSteps {
            first,
            results: self.results.split_off(first),
            state: self.state,
        }
    }

    fn is_in_transaction(&self) -> bool {
        self.executor.has_open_transaction()
    }

    fn run_all(&mut self, steps_max: usize) -> Result<(), Failure> {
        if self.segment.paging != Paging::Resume {
            self.executor.discard_suspended();
        }
        if !self.is_in_transaction() && !self.executor.is_suspended() {
            self.executor
                .settings
                .use_session(self.connection, &self.state)?;
        }
        for (offset, step) in self.segment.steps.iter().enumerate().take(steps_max) {
            if let Some(stop) = self.advance(offset, step)? {
                self.stop = stop;
                break;
            }
        }
        // Undo a transaction that cannot stay on this connection. Another one runs it again.
        let may_stay = match self.connection_kind {
            ConnectionKind::Reader => self.executor.begin_mode == BeginMode::ReadOnly,
            ConnectionKind::Batch => false,
            ConnectionKind::Interactive => true,
        };
        let must_undo = self.is_in_transaction() && (!may_stay || self.stop == Stop::Interrupted);
        if let Some((offset, state)) = self.begun.filter(|_| must_undo) {
            self.executor.discard_suspended();
            self.executor
                .abandon_transaction(self.connection, &mut [])?;
            self.results.truncate(offset);
            if !self.executor.is_cancelled() {
                self.executor.meter.rewind(self.begun_mark);
            }
            self.state = state;
            if matches!(self.stop, Stop::Finished | Stop::Suspended) {
                self.stop = Stop::NeedsTransaction;
            }
        }
        Ok(())
    }

    /// Runs or skips one step. Returns the reason to stop, if any.
    fn advance(&mut self, offset: usize, step: &Step) -> Result<Option<Stop>, Failure> {
        let was_in_transaction = self.is_in_transaction();
        if !step.condition.holds(&self.statuses, !was_in_transaction) {
            self.record(StepOutcome::Skipped);
            return Ok(None);
        }
        // A suspended query must observe its cancellation, so that it is closed.
        if self.executor.is_cancelled() && !self.executor.is_suspended() {
            return Ok(Some(Stop::Interrupted));
        }
        let mark = self.executor.meter.mark();
        if !was_in_transaction {
            if !self.admit(step, &self.segment.steps[offset + 1..]) {
                return Ok(Some(Stop::Finished));
            }
            self.begun = Some((offset, self.state));
            self.begun_mark = mark;
        }
        let result = self.execute(offset, step);
        let is_held = self.connection_kind == ConnectionKind::Interactive || self.begun.is_none();
        let is_rolled_back = self.connection.is_autocommit()
            && (is_held || self.connection_kind == ConnectionKind::Batch);
        if let Err(failure) = &result {
            check_space(Some(failure))?;
            let code = failure.code & 0xff;
            if is_rolled_back && is_held && code != ffi::SQLITE_CONSTRAINT {
                return Err(failure.clone());
            }
            if self.executor.guard.was_preempted() {
                self.executor.meter.rewind(mark);
                return Ok(Some(Stop::Interrupted));
            }
            if code == ffi::SQLITE_READONLY
                && self.connection_kind == ConnectionKind::Reader
                && self.may_write()
            {
                self.executor.meter.rewind(mark);
                return Ok(Some(Stop::NeedsWriter));
            }
        }
        let is_commit = result.is_ok() && step.boundary() != Some(Boundary::Rollback);
        self.save_settings(step)?;
        self.record(result.unwrap_or_else(|failure| StepOutcome::Failed(failure.into())));
        Ok(if is_held && !self.is_in_transaction() {
            Some(if is_commit {
                Stop::Commit
            } else {
                Stop::Rollback
            })
        } else if self.executor.is_suspended() {
            Some(Stop::Suspended)
        } else {
            is_rolled_back.then_some(Stop::Finished)
        })
    }

    /// Returns whether this connection can run `step` outside a transaction, and notes the mode of
    /// the transaction that the step begins.
    fn admit(&mut self, step: &Step, later: &[Step]) -> bool {
        let may_write = self.may_write();
        let Some(mode) = step.begin_mode() else {
            return !(may_write && step.is_vacuum());
        };
        let mode = if may_write { mode } else { BeginMode::ReadOnly };
        self.executor.begin_mode = mode;
        match self.connection_kind {
            ConnectionKind::Interactive => true,
            ConnectionKind::Reader if mode == BeginMode::ReadOnly => true,
            ConnectionKind::Reader | ConnectionKind::Batch => step.may_end_in(later),
        }
    }

    fn may_write(&self) -> bool {
        let is_read_only = self.executor.begin_mode == BeginMode::ReadOnly;
        self.segment.access.may_write
            && !self.state.is_query_only()
            && !(self.is_in_transaction() && is_read_only)
    }

    fn record(&mut self, outcome: StepOutcome) {
        self.statuses.extend(outcome.status());
        self.results.push(StepResult {
            outcome,
            is_autocommit: !self.is_in_transaction(),
        });
    }

    /// Copies the pragmas that `step` may have changed from the connection to the session.
    fn save_settings(&mut self, step: &Step) -> Result<(), Failure> {
        let settings = &self.executor.settings;
        let deferral = Flags::DEFER_FOREIGN_KEYS;
        let has_ended = !self.is_in_transaction()
            && step.action != StepAction::Describe
            && step.keyword() != Keyword::Pragma;
        // SQLite resets this pragma only when its own transaction ends.
        if has_ended && self.state.flags.contains(deferral) {
            settings.set_flags(self.connection, deferral, true)?;
        }
        self.state.foreign_keys = settings.foreign_keys;
        let is_strict = self.state.flags.contains(Flags::STRICT_QUOTES);
        self.state.flags = self.executor.guard.flags().changed;
        self.state.flags.set(Flags::STRICT_QUOTES, is_strict);
        Ok(())
    }

    fn execute(&mut self, offset: usize, step: &Step) -> Result<StepOutcome, Failure> {
        let may_read = self.segment.access.may_read;
        let may_write = self.may_write() && step.action != StepAction::Describe;
        let access = Access {
            may_read,
            may_write,
        };
        let statement = substitute(step, self.is_in_transaction(), access, &self.state)?;
        if step.action == StepAction::Describe {
            if !may_read {
                return Err(denied("query"));
            }
            let description = inspection::describe(self.executor, self.connection, &statement.sql)
                .map_err(|failure| self.explain(failure))?;
            self.space.reserve_text(description.weight())?;
            return Ok(StepOutcome::Described(description));
        }
        let keyword = step.keyword();
        let outcome =
            self.with_counters(keyword, |run| run.run_statement(offset, step, &statement));
        if matches!(statement, Cow::Owned(_)) {
            self.executor.meter.rename_last(&step.statement.sql);
        }
        let outcome = outcome.map_err(|failure| self.explain(failure))?;
        if keyword == Keyword::Pragma
            && let Some(is_on) = pragmas::query_only(&statement.sql)
        {
            self.executor
                .settings
                .set_flags(self.connection, Flags::QUERY_ONLY, !is_on)?;
        }
        let mut execution = Execution {
            has_more: self.executor.is_suspended(),
            elapsed: outcome.elapsed,
            ..Execution::default()
        };
        if keyword.may_change_rows() && !self.executor.was_read {
            execution.rows_affected = self.state.changes.unsigned_abs();
            execution.last_insert_id = Some(self.state.last_insert_id);
        }
        // An assignment has taken effect, so the value that it returns is no reason to fail.
        if let StatementResult::Rows(rows) = outcome.result
            && (may_read || assignment(&statement.sql).is_none())
        {
            if self.executor.was_read && !may_read {
                self.executor.discard_suspended();
                return Err(denied("query"));
            }
            let column = |(name, declared): (String, String)| Column {
                name,
                declared_type: (!declared.is_empty()).then_some(declared),
            };
            execution.columns = rows
                .columns
                .into_iter()
                .zip(rows.types)
                .map(column)
                .collect();
            execution.rows = rows.values;
        }
        Ok(StepOutcome::Executed(execution))
    }

    fn run_statement(
        &mut self,
        offset: usize,
        step: &Step,
        statement: &Statement,
    ) -> Result<Outcome, Failure> {
        let page_bytes = match self.connection_kind {
            ConnectionKind::Interactive => WRITER_PAGE_BYTES,
            ConnectionKind::Reader | ConnectionKind::Batch => READER_PAGE_BYTES,
        };
        if offset == 0 && self.segment.paging == Paging::Resume {
            return suspension::resume(self.executor, self.connection, page_bytes, &mut self.space);
        }
        let scope = Scope {
            kind: if self.connection_kind != ConnectionKind::Reader && self.may_write() {
                RequestKind::Unified
            } else {
                RequestKind::Query
            },
            timeout: None,
            is_transaction: false,
            has_only_assignments: false,
            stops_at_vacuum: false,
            written_before: None,
            quotes: if self.segment.state.flags.contains(Flags::STRICT_QUOTES) {
                Quotes::Strict
            } else {
                Quotes::Lenient
            },
            statements_max: usize::MAX,
            rows: match step.action {
                StepAction::Query if offset >= self.paged_from => RowFormat::Paged { page_bytes },
                StepAction::Query => RowFormat::Declared,
                StepAction::Execute | StepAction::Describe => RowFormat::ColumnsOnly,
            },
        };
        let bytes_before = self.space.bytes_left;
        let connection = self.connection;
        let space = &mut self.space;
        match self.executor.run(connection, statement, scope, space) {
            (outcome, None) => Ok(outcome),
            (_, Some(failure)) => {
                self.space.bytes_left = bytes_before;
                Err(failure)
            }
        }
    }

    /// Runs `work` with the session's change counters in place of the connection's.
    fn with_counters<T>(&mut self, keyword: Keyword, work: impl FnOnce(&mut Self) -> T) -> T {
        let session = Changes {
            last: self.state.changes,
            total: self.state.total_changes,
        };
        let changes = SessionChanges::new(session, self.connection);
        self.executor.guard.set_session_changes(Some(changes));
        self.executor.counters.restore(ChangeCounters {
            last_insert_id: self.state.last_insert_id,
            rows_affected: self.state.changes,
        });
        self.executor.undone = None;
        let result = work(self);
        // As in SQLite, and unlike on rqlite's API, a rollback leaves the counters as they are.
        if !keyword.is_control() {
            let counters = self.executor.counters.current();
            let changed = self.executor.guard.session_rows_changed(self.connection);
            self.state.last_insert_id = counters.last_insert_id;
            self.state.changes = counters.rows_affected;
            self.state.total_changes = session.total.saturating_add(changed);
            // A statement that was undone keeps its last rowid, but its rows do not count.
            if let Some(undone) = self.executor.undone.filter(|_| keyword.sets_counters()) {
                self.state.last_insert_id = undone.last_insert_id;
                self.state.changes = 0;
                self.state.total_changes -= undone.rows_affected;
            }
            // A function of a virtual table can write although its statement is read-only.
            let has_written = &self.executor.guard.has_written;
            has_written.fetch_or(changed > 0, Ordering::Relaxed);
        }
        result
    }

    /// Gives the reason why a write is not allowed.
    fn explain(&self, failure: Failure) -> Failure {
        if failure.code & 0xff != ffi::SQLITE_READONLY || self.may_write() {
            failure
        } else if self.state.is_query_only() {
            let message = "attempt to write a readonly database: PRAGMA query_only is on";
            Failure::new(ffi::SQLITE_READONLY, message)
        } else if self.segment.access.may_write {
            let message = "attempt to write in a read-only transaction; begin it without READONLY \
                and with query_only off";
            Failure::new(ffi::SQLITE_READONLY, message)
        } else {
            denied("execute")
        }
    }
}

fn denied(permission: &str) -> Failure {
    let message = format!("not authorized: the statement needs the `{permission}` permission");
    Failure::new(ffi::SQLITE_AUTH, message)
}

/// Returns the statement to run for `step`, which differs where SQLite's behaviour must be
/// emulated, or the error that the step has without running.
fn substitute<'a>(
    step: &'a Step,
    is_in_transaction: bool,
    access: Access,
    state: &SessionState,
) -> Result<Cow<'a, Statement>, Failure> {
    let error = |message| Err(Failure::new(ffi::SQLITE_ERROR, message));
    let replacement = |sql: &str| {
        let sql = sql.to_owned();
        let parameters = Vec::new();
        Ok(Cow::Owned(Statement { sql, parameters }))
    };
    let sql = &step.statement.sql;
    match step.keyword() {
        Keyword::Commit if !is_in_transaction => error("cannot commit - no transaction is active"),
        Keyword::Rollback if !is_in_transaction => {
            error("cannot rollback - no transaction is active")
        }
        Keyword::Begin if step.begin_mode() == Some(BeginMode::ReadOnly) && step.is_single() => {
            replacement("BEGIN")
        }
        // Here the transaction has the connection to itself, or ends with its request.
        _ if step.locking() == Some(Locking::Concurrent) => replacement("BEGIN"),
        // This includes a step that only describes, from which some drivers learn the columns.
        _ if tokens::keyword(sql) == Keyword::Pragma && step.is_single() => {
            // Without a replacement, the authorizer ignores the pragma.
            match pragmas::replacement(sql, state.is_query_only(), access.may_write)
                .filter(|_| access.may_read)
            {
                Some(query) => replacement(&query),
                None => Ok(Cow::Borrowed(&step.statement)),
            }
        }
        Keyword::Other if tokens::is_blank(sql) => Err(no_statement()),
        _ => Ok(Cow::Borrowed(&step.statement)),
    }
}

//! Executes one SQL text on a connection, inside a batch transaction or in autocommit mode.
//!
//! A *text* is the SQL of one [`Statement`], and can contain several SQL statements.

mod alteration;
mod capture;
pub(crate) mod inspection;
pub(crate) mod protection;
mod schema_check;
pub(crate) mod suspension;
mod transactions;

use std::ffi::{CStr, CString};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pages::{HeapLimitExemption, PageCheck};
use rusqlite::{Connection, ffi};

use self::protection::ProtectionUpdater;
use self::schema_check::SchemaCheck;
use super::alter_column::AlterColumn;
use super::authorizer::{Guard, Mode};
use super::cancellation::CancelToken;
use super::changes::tracker::Tracker;
use super::client_transaction::ClientTransaction;
use super::control::Control;
use super::counters::{ChangeCounters, CounterTracker};
use super::denial::Denial;
use super::failure::{Failure, MANY_STATEMENTS, NO_STATEMENT, RESULT_TOO_LARGE, explain_full};
use super::functions;
use super::limits::Limits;
use super::linear;
use super::parameters;
use super::patterns;
use super::pragmas;
use super::raw::{self, Prepared};
use super::result_rows::{self, RowFormat};
use super::result_space::ResultSpace;
use super::session::control::BeginMode;
use super::settings::Settings;
use super::statement_cache::StatementCache;
use super::statistics::meter::{Meter, Running};
use super::tokens::{self, Keyword};
use super::vacuum;
use super::values::{Outcome, RequestKind, Statement, StatementResult};
use super::vector::index::VectorIndex;
use super::wide_calls;

/// The replacement for `PRAGMA database_list`, which hides the server's file path from clients.
const DATABASES: &CStr = c"SELECT 0 AS seq, 'main' AS name, '' AS file";

/// SQLite has no code for this error. Its advice would turn a mistyped column into a string.
const SQLITE_QUOTES_HINT: &str = "should this be a string literal in single-quotes?";
const QUOTES_HINT: &str = "is the column's name mistyped? A string needs single quotes. If the SQL \
    cannot be changed, allow double-quoted strings in the shell (.dbconfig dqs on), in the \
    console, or for libSQL's clients (-libsql-double-quoted-strings)";

/// The options under which a text runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scope {
    /// The form of the result, and whether the text may write.
    pub(crate) kind: RequestKind,
    /// The timeout for the text.
    pub(crate) timeout: Option<Duration>,
    /// Whether a failure rolls back the whole request.
    pub(crate) is_transaction: bool,
    /// Whether the request has no statement to which its pragmas could apply.
    pub(crate) has_only_assignments: bool,
    /// Whether an unknown name in double quotes is an error, and not a string.
    pub(crate) has_strict_quotes: bool,
    /// The number of leading statements to run. The rerun of a batch skips the others.
    pub(crate) statements_max: usize,
    /// How rows are returned. The text of a session must be exactly one statement.
    pub(crate) rows: RowFormat,
}

/// Executes client SQL on one connection. Must be dropped before the connection.
#[derive(Debug)]
pub(crate) struct Executor {
    pub(crate) guard: Arc<Guard>,
    /// The server's own transaction control statements.
    pub(crate) control: Control,
    /// The change counters reported to clients.
    pub(crate) counters: CounterTracker,
    /// The counters of the last statement that was undone, from before they were restored.
    pub(crate) undone: Option<ChangeCounters>,
    pub(crate) cache: StatementCache,
    pub(crate) meter: Meter,
    /// Captures changes. Only the writer ever enables it.
    pub(crate) tracker: Tracker,
    /// Verifies the pages that the writer reads through a second connection.
    pub(crate) page_check: Option<Arc<PageCheck>>,
    protection: ProtectionUpdater,
    schema_check: SchemaCheck,
    /// The query that has returned a page, and has more rows.
    suspended: Option<Prepared>,
    pub(crate) settings: Settings,
    pub(crate) limits: Limits,
    /// The limits to restore after a text that runs with adjusted limits.
    default_limits: Option<Limits>,
    /// The transaction and savepoints that the client opened explicitly.
    pub(crate) transaction: ClientTransaction,
    /// How the open transaction of a session was begun.
    pub(crate) begin_mode: BeginMode,
    /// Whether a batch transaction was open before the client opened any transaction.
    in_batch: bool,
    /// Whether the last statement was read-only, which selects the timeout message.
    pub(crate) was_read: bool,
    /// The number of leading statements of the last text that remain valid if the next statement
    /// aborts the transaction, because outside a batch they would already have been committed.
    /// `None` if a transaction opened by an earlier text stayed open throughout.
    pub(crate) statements_kept: Option<usize>,
}

/// One statement of a text.
#[derive(Clone, Copy)]
struct SubStatement {
    keyword: Keyword,
    /// Only the result of the last statement is reported.
    is_last: bool,
    /// Whether this is the only statement of the text.
    is_alone: bool,
    /// The number of parameters consumed by the preceding statements.
    first_parameter: usize,
    /// Whether a transaction of the client encloses the statement.
    is_protected: bool,
    /// Whether the statement came from the statement cache.
    is_cached: bool,
    compares_polygons: bool,
}

impl Executor {
    /// Creates an executor and installs the authorizer. Privileged setup must be done beforehand.
    ///
    /// # Errors
    ///
    /// SQLite is out of memory.
    pub(crate) fn new(
        connection: &Connection,
        guard: Arc<Guard>,
        foreign_keys: &Arc<AtomicBool>,
        limits: Limits,
    ) -> Result<Self, Failure> {
        raw::install(connection, &guard)?;
        let settings = Settings::new(&guard, foreign_keys);
        Ok(Self {
            control: Control::new(connection, &guard)?,
            counters: CounterTracker::new(),
            undone: None,
            cache: StatementCache::new(limits.cache_bytes_max),
            meter: Meter::default(),
            tracker: Tracker::default(),
            page_check: None,
            protection: ProtectionUpdater::default(),
            schema_check: SchemaCheck::default(),
            suspended: None,
            guard,
            settings,
            limits,
            default_limits: None,
            transaction: ClientTransaction::default(),
            begin_mode: BeginMode::Deferred,
            in_batch: false,
            was_read: false,
            statements_kept: None,
        })
    }

    /// Frees the parsed schema and all caches. No transaction may be open.
    pub(crate) fn shrink(&mut self, connection: &Connection) -> Result<(), Failure> {
        let _exempt = HeapLimitExemption::new();
        self.cache.clear();
        self.guard.set_mode(Mode::Server);
        raw::release_page_cache(connection);
        let reset = connection.execute_batch("PRAGMA writable_schema=RESET");
        self.guard.heap.mark_released();
        Ok(reset?)
    }

    /// Returns the storage for the results of a new request.
    pub(crate) fn result_space(&self) -> ResultSpace {
        ResultSpace::new(&self.limits)
    }

    /// Sets the token that cancels the following texts.
    pub(crate) fn set_cancel_token(&self, cancel_token: Option<&CancelToken>) {
        self.guard.set_cancel_token(cancel_token);
        let is_of_client = cancel_token.is_some_and(CancelToken::is_of_client);
        self.meter.is_enabled.set(is_of_client);
    }

    /// See [`Guard::preempt_at`].
    pub(crate) fn preempt_at(&self, time: Option<Instant>) -> bool {
        self.guard.preempt_at(time)
    }

    /// The error of the latest request that had a token, if its time limit has stopped it.
    pub(crate) fn time_limit_failure(&self) -> Option<Failure> {
        self.guard.run_time.lock().failure()
    }

    /// Returns whether the current request was cancelled, or has exceeded its time limit.
    pub(crate) fn is_cancelled(&self) -> bool {
        self.guard.is_cancelled()
    }

    /// Returns whether a query has more rows.
    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended.is_some()
    }

    /// Discards the remaining rows of the suspended query, if any.
    pub(crate) fn discard_suspended(&mut self) {
        self.suspended = None;
    }

    /// Lets the authorizer protect the shadow tables of the current schema.
    pub(crate) fn update_protection(&mut self, connection: &Connection) -> Result<(), Failure> {
        let guard = &self.guard;
        if guard.reading_schema(|| self.protection.update(connection, guard))? {
            self.cache.clear();
        }
        Ok(())
    }

    /// Fails if the current schema makes it unsafe to run the statement.
    pub(crate) fn admit(&self, prepared: &Prepared) -> Result<(), Failure> {
        self.protection.admit(prepared, self.settings.foreign_keys)
    }

    /// Returns whether `sql` contains a pragma that causes the whole request to be rejected. Cached
    /// texts have already passed this check.
    pub(crate) fn has_disallowed_pragma(&self, sql: &str) -> bool {
        !self.cache.contains(sql) && tokens::has_disallowed_pragma(sql)
    }

    /// Runs a text to completion. The writer must check `sqlite3_get_autocommit` afterwards,
    /// because some failures roll back the whole batch transaction.
    pub(crate) fn run(
        &mut self,
        connection: &Connection,
        statement: &Statement,
        scope: Scope,
        space: &mut ResultSpace,
    ) -> (Outcome, Option<Failure>) {
        let start = Instant::now();
        self.guard.start(&statement.sql, scope.timeout);
        let is_open = self.has_open_transaction();
        if !is_open {
            self.in_batch = !connection.is_autocommit();
        }
        self.statements_kept = (!is_open).then_some(0);
        self.transaction.begin_text();
        self.meter.running = Running::default();
        // VACUUM repeats the definitions in the schema, which may have such strings.
        let is_strict = scope.has_strict_quotes
            && !tokens::statements(&statement.sql)
                .all(|sql| tokens::keyword(sql) == Keyword::Vacuum);
        let result = self
            .settings
            .set_strict_quotes(connection, is_strict)
            .and_then(|()| {
                linear::admit(&self.guard, &mut self.control, connection, &statement.sql)
            })
            .and_then(|()| self.run_text(connection, statement, scope, space));
        self.transaction.end_text(self.statements_kept.is_some());
        if self.is_aborted(connection) {
            self.transaction.forget();
        }
        self.guard.stop();
        self.guard.set_mode(Mode::Server);
        let (result, failure) = match self.restore_limits(connection).and(result) {
            Ok(output) => (output, None),
            Err(failure) => {
                let mut failure = self.translate_error(connection, failure, scope.kind);
                space.reserve_message(&mut failure.message);
                (
                    StatementResult::Failed(failure.clone().into()),
                    Some(failure),
                )
            }
        };
        let elapsed = start.elapsed();
        // A text that is skipped was counted when it aborted the batch.
        if scope.statements_max == usize::MAX {
            self.meter
                .finish(&statement.sql, elapsed, failure.is_some());
        }
        (Outcome { result, elapsed }, failure)
    }

    fn restore_limits(&mut self, connection: &Connection) -> Result<(), Failure> {
        let Some(limits) = self.default_limits.take() else {
            return Ok(());
        };
        self.limits = limits;
        limits.set_all(connection)
    }

    /// Replaces a generic SQLite error message with the specific cause, where that is known.
    fn translate_error(
        &self,
        connection: &Connection,
        mut failure: Failure,
        kind: RequestKind,
    ) -> Failure {
        if let Some(denial) = self.guard.take_denial() {
            failure.message = denial.to_string();
            if matches!(denial, Denial::WriteInQuery | Denial::WritesBlocked) {
                failure.code = ffi::SQLITE_READONLY;
            }
        } else if failure.code == ffi::SQLITE_FULL {
            failure = explain_full(connection, failure);
        } else if !self.guard.has_timed_out()
            && (failure.code & 0xff == ffi::SQLITE_NOMEM
                || (failure.code == ffi::SQLITE_INTERRUPT && self.guard.heap.is_evicted()))
        {
            failure = out_of_memory(self.was_read || kind == RequestKind::Query);
        } else if self.guard.has_timed_out() {
            failure.code = ffi::SQLITE_INTERRUPT;
            let is_query =
                kind == RequestKind::Query || (kind == RequestKind::Unified && self.was_read);
            failure.message = if is_query {
                "query timeout"
            } else {
                "execute timeout"
            }
            .to_owned();
        } else if kind == RequestKind::Query && failure.code & 0xff == ffi::SQLITE_READONLY {
            failure.message = Denial::WriteInQuery.to_string();
        } else if let Some(cause) = failure.message.strip_suffix(SQLITE_QUOTES_HINT) {
            failure.message = format!("{cause}{QUOTES_HINT}");
        }
        failure
    }

    fn run_text(
        &mut self,
        connection: &Connection,
        statement: &Statement,
        scope: Scope,
        space: &mut ResultSpace,
    ) -> Result<StatementResult, Failure> {
        // Reading the schema can abort the batch, which a skipped text must not do again.
        if scope.statements_max > 0 {
            self.update_protection(connection)?;
        }
        let cached = (scope.statements_max > 0).then(|| self.cache.take(&statement.sql));
        let result = if let Some((sql, (keyword, mut prepared, shape))) = cached.flatten() {
            let shape = self.meter.reuse(&sql, shape);
            let single = SubStatement {
                keyword,
                is_last: true,
                is_alone: true,
                first_parameter: 0,
                is_protected: scope.is_transaction || self.has_open_transaction(),
                is_cached: true,
                compares_polygons: false,
            };
            let result =
                self.run_metered(connection, &mut prepared, single, (statement, scope), space);
            if prepared.is_suspended() {
                self.suspended = Some(prepared);
            } else {
                self.cache.put(sql, (keyword, prepared, shape));
            }
            result
        } else {
            self.guard.columns.lock().clear();
            self.run_each(connection, statement, scope, space)
        };
        if let Err(failure) = &result {
            self.abort_if_not_undone(connection, failure, scope)?;
            if self.is_aborted(connection) {
                self.undone = Some(self.counters.current());
            }
            let control = &mut self.control;
            let counters = &mut self.counters;
            self.transaction
                .abandon_text(connection, control, counters)?;
        }
        result
    }

    fn run_each(
        &mut self,
        connection: &Connection,
        statement: &Statement,
        scope: Scope,
        space: &mut ResultSpace,
    ) -> Result<StatementResult, Failure> {
        let sql = statement.sql.as_str();
        let terminated = terminate(sql)?;
        let mut output = StatementResult::Written {
            last_insert_id: 0,
            rows_affected: 0,
        };
        let mut offset = 0;
        let mut first_parameter = 0;
        let mut count = 0;
        while offset < sql.len() && count < scope.statements_max {
            let keyword = tokens::keyword(sql.get(offset..).unwrap_or_default());
            if let Some(alter) = alter_column(keyword, sql, offset) {
                offset += alter.sql.len();
                let is_last = tokens::is_blank(&sql[offset..]);
                self.begin_sub_statement(scope, is_last, count)?;
                alteration::run(self, connection, &alter, scope)?;
                (count, output) = (count + 1, self.written());
                continue;
            }
            if scope.has_only_assignments {
                pragmas::check_lasts(sql.get(offset..).unwrap_or_default())?;
            }
            let mode = prepare_mode(keyword, scope.kind);
            let (prepared, end) = self.compile(connection, &terminated, offset, (keyword, mode))?;
            let compares_polygons = self.guard.compares_polygons();
            let begin = offset;
            offset = end.max(begin + 1);
            let is_last = tokens::is_blank(sql.get(end..).unwrap_or_default());
            if is_last {
                self.meter.compiled(sql, &self.guard.columns.lock());
            }
            self.begin_sub_statement(scope, is_last || prepared.is_none(), count)?;
            self.apply_compiled_pragma(connection, scope)?;
            let Some(mut prepared) = prepared else {
                continue;
            };
            count += 1;
            if keyword.is_control() {
                self.run_control(connection, keyword, scope)?;
                output = self.written();
                continue;
            }
            let single = SubStatement {
                keyword,
                is_last,
                is_alone: begin == 0 && is_last,
                first_parameter,
                is_protected: scope.is_transaction || self.has_open_transaction(),
                is_cached: false,
                compares_polygons,
            };
            first_parameter += prepared.parameter_count();
            let text = (statement, scope);
            output = self.run_metered(connection, &mut prepared, single, text, space)?;
            if self.is_aborted(connection) {
                return Err(rolled_back());
            }
            if keyword == Keyword::Pragma {
                vacuum::check_auto_vacuum(connection, &prepared.sql())?;
            }
            let is_reusable =
                !compares_polygons && self.default_limits.is_none() && !prepared.is_explain();
            if prepared.is_suspended() {
                self.suspended = Some(prepared);
            } else if single.is_alone && keyword.is_cacheable() && is_reusable {
                let shape = self.meter.running.shape.clone();
                self.cache.put(sql.to_owned(), (keyword, prepared, shape));
            }
        }
        Ok(output)
    }

    /// As in SQLite, a setting takes effect when its pragma is compiled.
    fn apply_compiled_pragma(
        &mut self,
        connection: &Connection,
        scope: Scope,
    ) -> Result<(), Failure> {
        if let Some(pragma) = self.guard.take_foreign_keys_pragma() {
            let is_open = scope.is_transaction || self.has_open_transaction();
            self.settings.apply(connection, pragma, is_open)?;
        }
        if scope.kind != RequestKind::Query {
            self.settings.persist_secure_delete(connection)?;
        }
        Ok(())
    }

    fn run_metered(
        &mut self,
        connection: &Connection,
        prepared: &mut Prepared,
        single: SubStatement,
        text: (&Statement, Scope),
        space: &mut ResultSpace,
    ) -> Result<StatementResult, Failure> {
        let result = self.run_tracked(connection, prepared, single, text, space);
        let is_change = matches!(single.keyword, Keyword::Change | Keyword::With) && !self.was_read;
        let changed = is_change.then(|| self.counters.current().rows_affected);
        self.meter
            .count(prepared.take_scan_steps(), result.as_ref().ok(), changed);
        result
    }

    /// Admits the statement that follows `count` others of its text.
    fn begin_sub_statement(
        &mut self,
        scope: Scope,
        is_last: bool,
        count: usize,
    ) -> Result<(), Failure> {
        if scope.rows.is_session() && !is_last {
            return Err(many_statements());
        }
        if !self.has_open_transaction() {
            self.statements_kept = Some(count);
        }
        Ok(())
    }

    /// Compiles a statement. If it may make a wide call, lowers the limits for the rest of the
    /// text.
    fn compile(
        &mut self,
        connection: &Connection,
        sql: &CStr,
        offset: usize,
        (keyword, mode): (Keyword, Mode),
    ) -> Result<(Option<Prepared>, usize), Failure> {
        self.update_protection(connection)?;
        if keyword == Keyword::Pragma {
            self.control.refresh_schema()?;
        }
        self.guard.set_mode(mode);
        let mut compiled = protection::compile(connection, &self.guard, sql, offset);
        let is_explain = matches!(&compiled, Ok((Some(prepared), _)) if prepared.is_explain());
        if is_explain || compiled.as_ref().is_err_and(Failure::is_sql_error) {
            // SQLite reloads a stale schema only when a statement runs, and for some errors, such
            // as a missing table.
            self.control.refresh_schema()?;
            self.guard.set_mode(mode);
            compiled = protection::compile(connection, &self.guard, sql, offset);
        }
        if let Ok((prepared, end)) = &mut compiled
            && keyword == Keyword::Pragma
        {
            let text = String::from_utf8_lossy(&sql.to_bytes()[offset..*end]);
            if self.guard.has_ignored_database_list() {
                *prepared = Prepared::new(connection, DATABASES, 0)?.0;
            } else if let Some(text) = pragmas::optimize_all_tables(&text) {
                *prepared = Prepared::new(connection, &terminate(&text)?, 0)?.0;
            }
        }
        if let Ok((prepared, end)) = &mut compiled
            && keyword == Keyword::Define
            && let Ok(text) = str::from_utf8(&sql.to_bytes()[offset..*end])
            && let Some(index) = VectorIndex::parse(text)?
            && let Some(text) = index.rewrite(connection)?
        {
            *prepared = protection::compile(connection, &self.guard, &terminate(&text)?, 0)?.0;
        }
        let (prepared, end) = compiled?;
        let text = &sql.to_bytes()[offset..end];
        if self.default_limits.is_some()
            || !wide_calls::are_possible(connection, &self.guard, text, keyword)?
        {
            return Ok((prepared, end));
        }
        drop(prepared);
        self.default_limits = Some(self.limits);
        self.limits = self.limits.for_wide_calls(connection)?;
        protection::compile(connection, &self.guard, sql, offset)
    }

    fn run_single(
        &mut self,
        connection: &Connection,
        prepared: &mut Prepared,
        single: SubStatement,
        (statement, scope): (&Statement, Scope),
        space: &mut ResultSpace,
    ) -> Result<StatementResult, Failure> {
        let is_read =
            prepared.is_read_only() || prepared.is_explain() || single.keyword == Keyword::Pragma;
        self.was_read = is_read;
        if scope.kind == RequestKind::Query && !is_read {
            return Err(write_in_query());
        }
        if !is_read && self.guard.blocks_writes() {
            return Err(writes_blocked());
        }
        self.admit(prepared)?;
        self.guard.has_written.fetch_or(!is_read, Ordering::Relaxed);
        let rows = self.row_format(prepared, single, scope, is_read);
        bind(prepared, single, (statement, scope))?;
        // A single statement is atomic without a savepoint, with two exceptions: it can leave a
        // deferred foreign key violated, and its changes persist if its rows are read only partly.
        let checks_foreign_keys = self.settings.foreign_keys && !single.is_protected;
        let needs_savepoint = !is_read
            && !connection.is_autocommit()
            && (checks_foreign_keys || (rows != RowFormat::Discarded && !scope.is_transaction));
        let before = self.counters.current();
        if needs_savepoint {
            self.control.open_savepoint()?;
        }
        self.guard.set_running(run_mode(single.keyword, scope.kind));
        let run = |prepared: &mut Prepared, rows: RowFormat, space: &mut ResultSpace| {
            self.counters.publish(connection);
            let mut run = || result_rows::run(prepared, rows, space);
            let result = if single.compares_polygons {
                functions::with_polygons(connection, run)
            } else {
                run()
            };
            if result.is_err() || !prepared.is_suspended() {
                prepared.reset();
            }
            result
        };
        let bytes_before = space.bytes_left;
        let mut result = run(prepared, rows, space);
        let mut again = || {
            space.bytes_left = bytes_before;
            self.guard.set_running(run_mode(single.keyword, scope.kind));
            bind(prepared, single, (statement, scope))?;
            // Later pages would not run under the adjusted limits.
            run(prepared, rows.unpaged(), space)
        };
        if result.as_ref().is_err_and(patterns::is_too_long) {
            let blob_bytes = tokens::longest_blob_literal(&statement.sql);
            result = patterns::with_longer_patterns(connection, &self.limits, blob_bytes, again);
        } else if result.as_ref().is_err_and(patterns::is_value_too_big)
            && single.is_alone
            && self.compiles(connection, (statement, scope), single.keyword)
            && !self.guard.calls_functions()
        {
            result = patterns::with_longer_values(connection, &self.limits, &mut again);
            self.schema_check.has_used_longer_values = true;
        }
        let has_run = result.is_ok()
            || !single.is_cached
            || self.compiles(connection, (statement, scope), single.keyword);
        self.guard.set_mode(Mode::Server);
        if !is_read && has_run && single.keyword.sets_counters() {
            self.counters.record(connection);
        }
        let result = if needs_savepoint && !connection.is_autocommit() {
            self.close_savepoint(connection, before, checks_foreign_keys, result)
        } else {
            result
        };
        match result? {
            StatementResult::Written { .. } => Ok(self.written()),
            output => Ok(output),
        }
    }

    /// Only a query that runs under the default limits can be suspended.
    fn row_format(
        &self,
        prepared: &Prepared,
        single: SubStatement,
        scope: Scope,
        is_read: bool,
    ) -> RowFormat {
        let wants_rows = single.is_last
            && prepared.column_count() > 0
            && (scope.kind != RequestKind::Execute || !is_read);
        let is_query = is_read && single.keyword != Keyword::Pragma;
        if !wants_rows {
            RowFormat::Discarded
        } else if is_query && !single.compares_polygons && self.default_limits.is_none() {
            scope.rows
        } else {
            scope.rows.unpaged()
        }
    }

    /// Returns whether a text compiles. A cached text that no longer compiles has not run, so the
    /// connection's counters are stale and may belong to a rolled-back statement.
    fn compiles(
        &self,
        connection: &Connection,
        (statement, scope): (&Statement, Scope),
        keyword: Keyword,
    ) -> bool {
        self.guard.set_mode(prepare_mode(keyword, scope.kind));
        let text = CString::new(statement.sql.as_str());
        text.is_ok_and(|text| Prepared::new(connection, &text, 0).is_ok())
    }

    /// Ends the savepoint around a single statement. SQLite has already undone a failed statement
    /// as far as required (OR FAIL keeps earlier rows), so the savepoint is rolled back only for a
    /// deferred foreign key violation or an oversized result.
    fn close_savepoint(
        &mut self,
        connection: &Connection,
        before: ChangeCounters,
        checks_foreign_keys: bool,
        result: Result<StatementResult, Failure>,
    ) -> Result<StatementResult, Failure> {
        let is_too_large = result
            .as_ref()
            .is_err_and(|failure| failure.code == RESULT_TOO_LARGE);
        let foreign_keys = if checks_foreign_keys {
            self.settings.check_foreign_keys(connection)
        } else {
            Ok(())
        };
        if is_too_large || foreign_keys.is_err() {
            self.control.undo_savepoint()?;
            self.undone = Some(self.counters.current());
            self.counters.restore(before);
        } else {
            self.control.release_savepoint()?;
        }
        foreign_keys.and(result)
    }

    fn written(&self) -> StatementResult {
        let ChangeCounters {
            last_insert_id,
            rows_affected,
        } = self.counters.current();
        StatementResult::Written {
            last_insert_id,
            rows_affected,
        }
    }
}

/// A client's transaction control statements are compiled only to check their syntax, and never
/// run.
fn prepare_mode(keyword: Keyword, kind: RequestKind) -> Mode {
    if keyword.is_control() {
        Mode::Server
    } else {
        run_mode(keyword, kind)
    }
}

/// The statement at `offset`, if it is an ALTER COLUMN that SQLite cannot compile.
fn alter_column(keyword: Keyword, sql: &str, offset: usize) -> Option<AlterColumn<'_>> {
    (keyword == Keyword::Define).then(|| AlterColumn::parse(sql.get(offset..)?))?
}

fn run_mode(keyword: Keyword, kind: RequestKind) -> Mode {
    match (kind, keyword) {
        (RequestKind::Query, _) => Mode::Read,
        (_, Keyword::Vacuum) => Mode::Vacuum,
        _ => Mode::Write,
    }
}

fn bind(
    prepared: &mut Prepared,
    single: SubStatement,
    (statement, scope): (&Statement, Scope),
) -> Result<(), Failure> {
    let bound = if scope.rows.is_session() {
        parameters::bind_exactly(prepared, &statement.parameters)
    } else {
        parameters::bind(prepared, &statement.parameters, single.first_parameter)
    };
    bound.inspect_err(|_| prepared.reset())
}

pub(crate) fn terminate(sql: &str) -> Result<CString, Failure> {
    CString::new(sql).map_err(|_| Failure::new(ffi::SQLITE_ERROR, "unrecognized token: \"\\0\""))
}

/// The error for a step whose text is blank.
pub(crate) fn no_statement() -> Failure {
    Failure::new(NO_STATEMENT, "the SQL text contains no statement")
}

fn many_statements() -> Failure {
    let message = "the SQL text contains more than one statement; send a batch or a sequence";
    Failure::new(MANY_STATEMENTS, message)
}

fn out_of_memory(is_read: bool) -> Failure {
    // If undoing a failed statement runs out of memory, SQLite discards the original error.
    let (or_undo, less) = if is_read {
        ("", "use shorter values")
    } else {
        (
            ", or undoing it after an error,",
            "change less data at a time",
        )
    };
    let message = format!(
        "out of memory: the statement{or_undo} needs more than the node can give it now; {less}, \
         retry when the node is less busy, or raise -memory-limit"
    );
    Failure::new(ffi::SQLITE_NOMEM, message)
}

fn rolled_back() -> Failure {
    Failure::new(ffi::SQLITE_ABORT, "the transaction was rolled back")
}

pub(crate) fn writes_blocked() -> Failure {
    Failure::new(ffi::SQLITE_READONLY, Denial::WritesBlocked.to_string())
}

fn write_in_query() -> Failure {
    Failure::new(ffi::SQLITE_READONLY, Denial::WriteInQuery.to_string())
}

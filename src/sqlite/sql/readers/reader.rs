//! A read-only connection that runs client queries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rusqlite::{Connection, TransactionState};

use crate::guard::authorizer::{Guard, Mode};
use crate::guard::cancellation::CancelToken;
use crate::guard::limits::USUAL_CACHE_KIB;
use crate::guard::watchdog::ThreadRole;
use crate::program::{Program, RqliteProgram};
use crate::raw::{self, Prepared};
use crate::readers::ReadersOptions;
use crate::readers::linear::is_linear;
use crate::readers::read_only;
use crate::results::packed_rows::ValueRef;
use crate::results::reply::Reply;
use crate::schema::prepare;
use crate::session::progress::{SessionState, Stop};
use crate::session::run::{ConnectionKind, Run};
use crate::statement::client_transaction::Savepoints;
use crate::statement::{Executor, inspection};
use crate::values::RequestKind;
use crate::writer::{SetupError, reject_request, run_texts, set_up};
use wallaby_pages::{CorruptPage, HeapAccount, PageCheck};

/// A connection and its executor. The executor is declared first so that its prepared statements
/// are dropped before the connection.
pub(crate) struct Reader {
    executor: Executor,
    /// Reads the schema cookie, and keeps its snapshot until it is reset.
    schema_version: Prepared,
    /// The version that was last pinned. SQLite holds no older schema.
    pinned_version: Option<i64>,
    connection: Connection,
    /// The result of [`Self::heap_bytes`] when the schema was last measured.
    measured_at_bytes: Option<u64>,
}

impl Reader {
    /// Opens a connection. Setting `shutdown` interrupts the running statement. With `page_check`,
    /// every page that is read is verified against its hash.
    ///
    /// # Errors
    ///
    /// The database does not exist or cannot be read.
    pub(crate) fn open(
        options: &ReadersOptions,
        page_check: Option<&Arc<PageCheck>>,
        shutdown: &Arc<AtomicBool>,
    ) -> Result<Self, SetupError> {
        let mut connection = read_only::connect(&options.path, page_check)?;
        let guard = Guard::new(Arc::clone(shutdown));
        let cache_kib = USUAL_CACHE_KIB.min(options.limits.cache_bytes_max as u64 >> 10);
        let pragma = format!("PRAGMA cache_size=-{cache_kib}");
        // This parses the schema, which is part of the connection's memory.
        guard.heap.charge(|| {
            set_up(&connection, &guard, &options.limits)?;
            options.extensions.load(&connection)?;
            // The executor replaces this handler.
            let handler = Arc::clone(&guard);
            connection.progress_handler(1000, Some(move || handler.interrupts()))?;
            Ok::<(), SetupError>(guard.reading_schema(|| Ok(connection.execute_batch(&pragma)?))?)
        })?;
        guard.set_role(Some(ThreadRole::Reader));
        let schema_version = prepare(&connection, "PRAGMA main.schema_version")?;
        let mut executor =
            Executor::new(&connection, guard, &options.foreign_keys, options.limits)?;
        executor.settings.secure_delete_set = Arc::clone(&options.secure_delete);
        executor.settings.last_commit = Arc::clone(&options.last_commit);
        executor.meter.statistics = Arc::clone(&options.statistics);
        Ok(Self {
            executor,
            connection,
            measured_at_bytes: None,
            schema_version,
            pinned_version: None,
        })
    }

    /// Runs a program until it completes or is cancelled. That of a session continues the
    /// transaction or the suspended query that this connection holds, if any. Returns `None` if it
    /// is preempted after `time_slice`, and has no results to keep.
    ///
    /// # Errors
    ///
    /// A page failed verification, which invalidates even a successful result.
    pub(crate) fn read(
        &mut self,
        program: &Program,
        cancel_token: &CancelToken,
        time_slice: Option<Duration>,
    ) -> Result<Option<Reply>, CorruptPage> {
        let executor = &mut self.executor;
        let connection = &self.connection;
        executor.set_cancel_token(Some(cancel_token));
        let _ = wallaby_pages::take_corruption(connection);
        executor.preempt_at(time_slice.map(|time| Instant::now() + time));
        let reply = match program {
            Program::Session(segment) => {
                let mut run = Run::new(executor, connection, segment, ConnectionKind::Reader);
                let ran = run.steps(usize::MAX);
                ran.map_or_else(Reply::failed, |()| run.into_progress().into())
            }
            Program::Rqlite(request) => self.run(request),
        };
        wallaby_pages::resume_callback_panic();
        let was_preempted = self.executor.preempt_at(None);
        self.executor.set_cancel_token(None);
        if let Some(page) = wallaby_pages::take_corruption(&self.connection) {
            return Err(page);
        }
        if let Some(failure) = self.executor.time_limit_failure() {
            return Ok(Some(Reply::failed(failure)));
        }
        let must_rerun = match reply.progress() {
            _ if was_preempted && self.executor.guard.role().is_none() => true,
            Some(progress) => {
                progress.stop == Stop::Interrupted
                    && progress.results.is_empty()
                    && !cancel_token.is_cancelled()
            }
            None => was_preempted && matches!(program, Program::Rqlite(_)),
        };
        Ok((!must_rerun).then_some(reply))
    }

    /// Like [`Self::read`] on an async worker, for a program that [`Self::check_linear`] has
    /// accepted under the schema `version`. Returns `None` if the pool must run the program.
    pub(crate) fn read_inline(
        &mut self,
        program: &Program,
        cancel_token: &CancelToken,
        version: i64,
        time_slice: Duration,
    ) -> Option<Reply> {
        self.executor.guard.set_role(None);
        // Parsing a schema can take seconds, so that is left to `check_linear` in the pool.
        let is_checked = self.pinned_version == Some(version)
            && !self.executor.control.has_discarded_schema
            && self.read_schema_version() == Some(version);
        let reply = is_checked.then(|| self.read(program, cancel_token, Some(time_slice)));
        self.schema_version.reset();
        self.executor.guard.set_role(Some(ThreadRole::Reader));
        reply?.ok()?
    }

    /// Returns the version of the schema, if the program [is linear](is_linear) under that schema.
    pub(crate) fn check_linear(
        &mut self,
        program: &Program,
        cancel_token: &CancelToken,
    ) -> Option<i64> {
        let version = self.pin_schema();
        let is_loaded = self.executor.update_protection(&self.connection).is_ok();
        let guard = &self.executor.guard;
        guard.set_cancel_token(Some(cancel_token));
        let is_accepted = is_loaded
            && self.executor.control.refresh_schema().is_ok()
            && program.statements().all(|statement| {
                guard.start(&statement.sql, None);
                let checked = is_linear(guard, &self.connection, &statement.sql);
                guard.stop();
                checked.unwrap_or(false)
            });
        guard.set_cancel_token(None);
        guard.set_mode(Mode::Server);
        self.schema_version.reset();
        version.filter(|_| is_accepted)
    }

    /// Holds a snapshot until `schema_version` is reset, and returns the version of its schema.
    fn pin_schema(&mut self) -> Option<i64> {
        let version = self.read_schema_version()?;
        if self.pinned_version == Some(version) {
            return Some(version);
        }
        // SQLite cannot discard a stale schema while a statement is active.
        self.schema_version.reset();
        self.executor
            .control
            .discard_schema(&self.connection)
            .ok()?;
        self.pinned_version = Some(version);
        self.read_schema_version().filter(|now| *now == version)
    }

    fn read_schema_version(&mut self) -> Option<i64> {
        self.executor.guard.set_mode(Mode::Server);
        self.schema_version.step().ok()?;
        match self.schema_version.value_ref(0) {
            ValueRef::Integer(version) => Some(version),
            _ => None,
        }
    }

    /// Adds the last program to the statement statistics, unless it will run again.
    pub(crate) fn end_program(&mut self, will_rerun: bool) {
        if will_rerun {
            self.executor.meter.rewind(0);
        } else {
            self.executor.meter.publish();
        }
    }

    /// Takes over a transaction from the writer, on the latest committed state.
    pub(crate) fn adopt(
        &mut self,
        savepoints: Savepoints,
        state: &SessionState,
    ) -> Result<(), SetupError> {
        let guard = Arc::clone(&self.executor.guard);
        let connection = &self.connection;
        let executor = &mut self.executor;
        let adopt = || executor.adopt_transaction(connection, savepoints, state);
        Ok(guard.heap.charge(adopt)?)
    }

    /// The part of SQLite's heap that this connection holds.
    pub(crate) fn heap_bytes(&self) -> u64 {
        self.executor.guard.heap.bytes()
    }

    pub(crate) fn heap(&self) -> &HeapAccount {
        &self.executor.guard.heap
    }

    /// Returns the size of the parsed schema, unless the connection's memory has hardly changed
    /// since the last result.
    pub(crate) fn measure_schema(&mut self) -> Option<u64> {
        let bytes = self.heap_bytes();
        let is_close = |before: u64| before.abs_diff(bytes) < MEASURE_AFTER_BYTES;
        if self.measured_at_bytes.is_some_and(is_close) {
            return None;
        }
        self.measured_at_bytes = Some(bytes);
        // Zero means that SQLite has discarded a stale schema, and not parsed the new one yet.
        Some(raw::schema_bytes(&self.connection)).filter(|bytes| *bytes > 0)
    }

    /// Empties the caches if memory is scarce, because the connection is about to wait for a
    /// client.
    pub(crate) fn shrink(&mut self) {
        if self.heap_bytes() > self.executor.limits.cache_bytes_max as u64 {
            self.executor.cache.clear();
            raw::release_page_cache(&self.connection);
        }
    }

    /// Returns the levels of the open transaction.
    pub(crate) fn savepoints(&self) -> Savepoints {
        self.executor.transaction.savepoints()
    }

    /// Returns whether all statements of a request are known to be read-only
    /// (`sqlite3_stmt_readonly`).
    pub(crate) fn is_read_only(&self, request: &Program, cancel_token: &CancelToken) -> bool {
        let settings = &self.executor.settings;
        if matches!(request, Program::Rqlite(_))
            && settings.set_strict_quotes(&self.connection, false).is_err()
        {
            return false;
        }
        self.executor.set_cancel_token(Some(cancel_token));
        let mut statements = request.statements();
        let is_read_only = statements
            .all(|statement| inspection::is_read_only(&self.executor, &self.connection, statement));
        self.executor.set_cancel_token(None);
        is_read_only
    }

    /// Returns whether each text of a request is a query that this connection has compiled.
    pub(crate) fn has_queries(&self, request: &Program) -> bool {
        let cache = &self.executor.cache;
        request.statements().all(|text| cache.has_query(&text.sql))
    }

    /// Returns whether neither a transaction nor a suspended query is open. Either would show a
    /// stale snapshot to all later queries.
    pub(crate) fn is_autocommit(&self) -> bool {
        self.connection.is_autocommit() && !self.executor.is_suspended()
    }

    /// Returns whether the connection holds a read lock, which BEGIN alone does not take.
    pub(crate) fn has_read_lock(&self) -> bool {
        self.connection.transaction_state(Some(c"main")) != Ok(TransactionState::None)
    }

    /// Returns whether a request has left something that would change the query plans of others.
    pub(crate) fn has_leftovers(&self) -> bool {
        self.executor
            .guard
            .has_tainted_schema
            .load(Ordering::Relaxed)
    }

    /// Runs the statements of a request. With `transaction`, they share one snapshot and stop at
    /// the first failure. Otherwise each runs independently.
    fn run(&mut self, request: &RqliteProgram) -> Reply {
        if let Some(reply) = reject_request(&self.executor, request) {
            return reply;
        }
        self.executor.begin_request();
        let begin_result = self.executor.reset_request(&self.connection);
        let begin_result = begin_result.and_then(|()| {
            if request.transaction {
                self.executor.control.begin_deferred()
            } else {
                Ok(())
            }
        });
        if let Err(failure) = begin_result {
            return Reply::failed(failure);
        }
        let (mut reply, _) = run_texts(
            &mut self.executor,
            &self.connection,
            request,
            RequestKind::Query,
        );
        let outcomes = if request.transaction {
            &mut []
        } else {
            reply.outcomes.as_mut_slice()
        };
        // On failure, the rollback below or a new connection cleans up.
        let _ = self.executor.end_request(&self.connection, outcomes);
        if !self.connection.is_autocommit() {
            // On failure, `Readers` reopens the connection.
            let _ = self.executor.control.rollback();
        }
        reply
    }
}

/// A schema that changes by less does not matter, and measuring costs less than reading this much.
const MEASURE_AFTER_BYTES: u64 = 256 << 10;

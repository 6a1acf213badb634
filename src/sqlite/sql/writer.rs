//! The writer, which runs each batch of requests as one SQLite transaction (group commit).
//!
//! A request can abort the transaction of its batch: through OR ROLLBACK, RAISE(ROLLBACK), a full
//! disk, an interrupted write, or the failure of a simple write, which has no savepoint in the
//! batch's first run. This must not fail the other requests.
//!
//! An aborted batch has had no external effect, so the writer reruns it and skips the offending
//! statement, or the whole request if it has `transaction`. The skipped part keeps its recorded
//! error, and all other results come from the last run. After a second abort, only the requests
//! before the offending one are rerun, and the caller starts its next batch with that request. If
//! that request is the first, its further conflicts abort only their statements. This bounds the
//! number of runs.
//!
//! A batch is also bounded in time. It ends after the request that exceeds its time budget. A
//! request that exceeds the budget by far is preempted and starts the next batch, so that earlier
//! requests do not wait for it. A rerun therefore wastes little work.
//!
//! A cancelled request is not started, or is interrupted and omitted entirely. Once a request has
//! run, it is uncancellable, so a late cancellation does not cause a rerun.

mod failed_transaction;
mod import;
mod interactive;
mod request;
mod skips;
mod standalone;
mod steps;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ffi};
use wallaby_pages::{LargeCachePermit, PageCheck, large_cache_bytes, permit_large_cache};

use crate::changes::recorder::Capture;
use crate::changes::tracker::Tracker;
use crate::failure::{Failure, NO_SPACE, explain_full};
use crate::functions;
use crate::functions::extensions::Extensions;
use crate::functions::{builtins, data_version};
use crate::guard::authorizer::{Guard, Mode};
use crate::guard::cancellation::{CancelToken, Transition};
use crate::guard::limits::{Limits, USUAL_CACHE_KIB};
use crate::program::{Program, RqliteProgram};
use crate::raw;
use crate::results::reply::Reply;
use crate::results::result_rows::RowFormat;
use crate::schema::schema_log::SchemaChanges;
use crate::session::step::Step;
use crate::statement::control::ParsedSchema;
use crate::statement::secure_delete::SecureDelete;
use crate::statement::temporary::{self, Loss};
use crate::statement::{Executor, MayAbort, Scope};
use crate::statistics::{Statistics, Writes};
use crate::values::RequestKind;
use failed_transaction::FailedTransaction;
pub use import::{Import, ImportContent};
use request::{Parts, RequestRun};
use skips::{Skip, Skips};

/// The configuration of the write connection.
#[derive(Clone, Debug)]
pub struct WriterOptions {
    /// Whether foreign keys are enforced. Read at the start of each request.
    pub foreign_keys: Arc<AtomicBool>,
    /// The index of the last commit, which is the value of `PRAGMA data_version`.
    pub last_commit: Arc<AtomicU64>,
    /// The value of `PRAGMA secure_delete`.
    pub secure_delete: Arc<SecureDelete>,
    /// The resource limits for client SQL.
    pub limits: Limits,
    /// The extensions that the connection loads.
    pub extensions: Extensions,
    /// The time budget of a batch. No request starts later than this after the first one.
    pub batch_time_max: Duration,
    /// Receives the changes of each transaction while it is enabled.
    pub capture: Arc<Capture>,
    /// Receives the cost of each statement of a client.
    pub statistics: Arc<Statistics>,
}

impl Default for WriterOptions {
    fn default() -> Self {
        Self {
            foreign_keys: Arc::default(),
            last_commit: Arc::default(),
            secure_delete: Arc::default(),
            limits: Limits::default(),
            extensions: Extensions::default(),
            batch_time_max: Duration::from_millis(50),
            capture: Arc::default(),
            statistics: Arc::default(),
        }
    }
}

/// Setting up a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// SQLite rejected a setting, and the connection is unusable.
    #[error("cannot set up the SQLite connection: {0}")]
    Sqlite(String),
}

impl From<Failure> for SetupError {
    fn from(failure: Failure) -> Self {
        Self::Sqlite(failure.message)
    }
}

impl From<rusqlite::Error> for SetupError {
    fn from(error: rusqlite::Error) -> Self {
        Failure::from(error).into()
    }
}

/// The result of running a batch.
#[derive(Debug)]
pub struct BatchResult {
    /// One reply for each request that ran, which is a prefix of the batch. The caller submits the
    /// remaining requests again.
    pub replies: Vec<Reply>,
    /// The outcome of the commit, which determines whether the replies are valid.
    pub sql_commit: SqlCommit,
}

impl BatchResult {
    fn single(reply: Reply, sql_commit: SqlCommit) -> Self {
        Self {
            replies: vec![reply],
            sql_commit,
        }
    }

    /// The result of one request that has failed as a whole.
    fn failed(failure: Failure) -> Self {
        Self::single(Reply::failed(failure), SqlCommit::Done)
    }
}

/// The outcome of a SQLite commit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SqlCommit {
    /// The transaction was committed, or there was nothing to commit. The replies are valid.
    Done,
    /// The commit failed with `SQLITE_IOERR_FSYNC`, because the commit gate discarded it. The
    /// connection is back in autocommit mode, and the replies are invalid. No request had any
    /// effect, unless `partial` is set.
    Rejected {
        /// The request ran alone (see [`Program::runs_alone`]), and one of its earlier statements
        /// was already committed in a separate transaction.
        partial: bool,
    },
}

/// Receives the replies of a batch.
type BeforeCommit<'a> = &'a dyn Fn(&[Reply]);

/// One request of a batch.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    program: &'a Program,
    cancel_token: Option<&'a CancelToken>,
}

impl<'a> Member<'a> {
    /// A request without a token always runs.
    #[must_use]
    pub const fn new(program: &'a Program, cancel_token: Option<&'a CancelToken>) -> Self {
        Self {
            program,
            cancel_token,
        }
    }

    fn is_cancelled(self) -> bool {
        self.cancel_token.is_some_and(CancelToken::is_cancelled)
    }
}

#[derive(Clone, Copy)]
struct SqlBatch<'a> {
    requests: &'a [Member<'a>],
    /// Called with the replies just before the COMMIT.
    before_commit: BeforeCommit<'a>,
}

impl SqlBatch<'_> {
    fn has_only_trials(self) -> bool {
        self.requests.iter().all(|member| member.program.is_trial())
    }

    fn head(self, requests: usize) -> Self {
        Self {
            requests: &self.requests[..requests],
            ..self
        }
    }
}

/// Runs batches on one connection, and holds its prepared statements.
///
/// The writer must stay on the thread that uses the connection. It must be dropped first, because
/// SQLite does not close a connection that still has prepared statements.
#[derive(Debug)]
pub struct Writer {
    executor: Executor,
    pragmas: Vec<(String, String)>,
    batch_time_max: Duration,
    ran_out_of_space: bool,
    expects_space: bool,
    /// Set while a request runs alone. Its temporary objects outlast each of its transactions.
    parts: Option<Parts>,
    /// Held while the writer of a database that shares the heap works with a large page cache.
    large_cache: Option<LargeCachePermit>,
}

/// The outcome of one run of a batch.
enum Attempt {
    Committed(Vec<Reply>),
    Rejected,
    Aborted(Abort),
    /// The request at this index was preempted, because it delayed the requests before it.
    Overrun(usize),
    /// A server statement such as BEGIN or COMMIT failed, or the disk is full. The transaction was
    /// rolled back.
    Failed(Failure),
}

/// The rollback of a whole batch, caused by one request.
struct Abort {
    /// The index of the request in the batch.
    request: usize,
    /// The statements or the request to skip in the next run.
    skip: Skip,
}

/// The threads that sort while the writer thread scans the table. Each has a 2 MB buffer.
const SORTER_THREADS: u32 = 2;

impl Writer {
    /// Configures `connection` for batches and installs the authorizer. Call this once per
    /// connection, on the thread that will use it. The schema need not be readable.
    ///
    /// # Errors
    ///
    /// SQLite rejected a setting, or an extension could not be loaded.
    pub fn new(connection: &Connection, options: &WriterOptions) -> Result<Self, SetupError> {
        let guard = Guard::new(Arc::default());
        set_up(connection, &guard, &options.limits)?;
        options.extensions.load(connection)?;
        guard.heap.set_writer();
        // SQLite uses worker threads only for sorts that exceed the page cache. They stay disabled
        // if extensions are loaded, because an extension's collation might not be thread-safe. They
        // also stay disabled if many databases share the heap, because the workers' memory and
        // temporary files would not be charged to any database.
        if options.extensions.names().is_empty() && !options.limits.is_heap_shared {
            connection.pragma_update(None, "threads", SORTER_THREADS)?;
        }
        let (mut executor, pragmas) = wallaby_pages::with_any_schema(connection, || {
            // FULL makes SQLite call xSync at every commit, where the commit is proposed.
            connection.execute_batch("PRAGMA synchronous=FULL")?;
            let cache_kib = if options.limits.is_heap_shared {
                options.limits.cache_bytes_max as u64 >> 10
            } else {
                USUAL_CACHE_KIB
            };
            connection.execute_batch(&format!("PRAGMA cache_size=-{cache_kib}"))?;
            if let Some(bytes) = large_cache_bytes().filter(|_| !options.limits.is_heap_shared) {
                raw::set_page_cache(connection, bytes);
            }
            let executor = Executor::new(connection, guard, &options.foreign_keys, options.limits);
            executor.map(|executor| (executor, wallaby_pages::pragmas(connection)))
        })?;
        // Free the parsed schema. SQLite parsed it before this connection's heap account existed,
        // so its memory is not charged to that account. A follower never needs it, and a leader
        // parses it again on first use.
        executor.shrink(connection)?;
        executor.tracker = Tracker::new(&options.capture);
        executor.settings.secure_delete_set = Arc::clone(&options.secure_delete);
        executor.settings.last_commit = Arc::clone(&options.last_commit);
        executor.meter.statistics = Arc::clone(&options.statistics);
        executor.meter.is_writer = true;
        Ok(Self {
            executor,
            pragmas,
            batch_time_max: options.batch_time_max,
            ran_out_of_space: false,
            expects_space: false,
            parts: None,
            large_cache: None,
        })
    }

    /// The names and the initial values of the connection's reported pragmas.
    #[must_use]
    pub fn pragmas(&self) -> Vec<(String, String)> {
        self.pragmas.clone()
    }

    /// Sets the page verification for the read-only connection that the writer opens to see the
    /// committed state. The write connection verifies its pages separately.
    pub fn set_page_check(&mut self, page_check: &Arc<PageCheck>) {
        self.executor.page_check = Some(Arc::clone(page_check));
    }

    /// Records whether the connection is idle: waiting for work, with no transaction open. If no
    /// transaction is open and SQLite's heap is short of memory, also frees the connection's
    /// caches.
    pub fn set_idle(&mut self, connection: &Connection, is_idle: bool) {
        if self.executor.guard.heap.should_shrink() && connection.is_autocommit() {
            // An error is harmless here: the next memory shortage triggers another attempt.
            let _ = self.executor.shrink(connection);
        }
        self.executor.guard.heap.set_idle(is_idle);
        if is_idle && self.large_cache.take().is_some() {
            raw::set_page_cache(connection, self.executor.limits.cache_bytes_max as u64);
        }
    }

    /// In a shared heap, enlarges the page cache until the connection is idle, if permitted.
    pub fn borrow_cache(&mut self, connection: &Connection) {
        if self.executor.limits.is_heap_shared && self.large_cache.is_none() {
            self.large_cache = permit_large_cache();
            if let Some(bytes) = self.large_cache.as_ref().and(large_cache_bytes()) {
                raw::set_page_cache(connection, bytes);
            }
        }
    }

    /// Whether the open transaction must be rolled back to relieve SQLite's heap.
    #[must_use]
    pub fn must_release_memory(&self) -> bool {
        self.executor.guard.heap.must_roll_back()
    }

    /// Whether the last transaction was rolled back because a disk is full.
    #[must_use]
    pub const fn ran_out_of_space(&self) -> bool {
        self.ran_out_of_space
    }

    /// Sets whether the caller will retry a request that runs out of space. If not, the writer
    /// reruns a large DELETE without recording its rows, and the change feed gets a reset instead.
    /// If so, the DELETE fails, and its retry can still record the rows.
    pub const fn set_expects_space(&mut self, expects_space: bool) {
        self.expects_space = expects_space;
    }

    /// Takes the schema changes that have reached COMMIT since the previous call. The caller knows
    /// whether the commit gate accepted them. No transaction may be open.
    pub fn take_schema_changes(&mut self) -> SchemaChanges {
        self.executor.control.schema_log.take()
    }

    /// Takes the statements that have changed the database since the previous call, if any.
    pub fn take_writes(&mut self) -> Option<Writes> {
        self.executor.meter.take_writes()
    }

    /// Runs a prefix of `batch` as one SQLite transaction. The prefix ends early when the time
    /// budget is used up, before a request that must run alone, after one that leaves something
    /// on the connection, such as a temporary object, or before the request that causes a second
    /// abort. At least one request runs, unless the batch is empty.
    pub fn run(&mut self, connection: &Connection, batch: &[Program]) -> BatchResult {
        let members: Vec<_> = batch
            .iter()
            .map(|program| Member::new(program, None))
            .collect();
        self.run_cancellable(connection, &members, &|_| {})
    }

    /// Like [`Self::run`], with cancellation. The reply to a cancelled request is an error.
    /// `before_commit` is called with the replies just before the COMMIT, except for a request that
    /// runs alone.
    pub fn run_cancellable(
        &mut self,
        connection: &Connection,
        requests: &[Member<'_>],
        before_commit: BeforeCommit<'_>,
    ) -> BatchResult {
        let batch = SqlBatch {
            requests,
            before_commit,
        };
        let alone = requests
            .iter()
            .position(|request| request.program.runs_alone());
        let end = if alone == Some(0)
            && let Program::Rqlite(request) = requests[0].program
        {
            self.run_standalone(connection, requests[0], request)
        } else {
            self.run_batch(connection, batch.head(alone.unwrap_or(requests.len())))
        };
        // This only frees memory early. The next transaction tries again, and reports a failure.
        let _ = self.reset_connection(connection);
        end
    }

    /// Makes the next transaction load the schema. Call this when another node's commit or a load
    /// has changed the database.
    pub const fn distrust_schema(&mut self) {
        self.executor.control.parsed_schema = ParsedSchema::Changed;
    }

    /// Continues on `new`, and frees the caches of `old`. No transaction may be open.
    ///
    /// # Errors
    ///
    /// As for [`Self::new`]. The writer then stays on `old`.
    pub fn move_to(
        &mut self,
        old: &Connection,
        new: &Connection,
        options: &WriterOptions,
    ) -> Result<(), SetupError> {
        self.executor.shrink(old)?;
        let mut moved = Self::new(new, options)?;
        moved.executor.page_check = self.executor.page_check.take();
        moved.expects_space = self.expects_space;
        *self = moved;
        Ok(())
    }

    /// Whether a request has left something on the connection that could affect the next one, and
    /// that can be removed only between transactions.
    fn has_leftovers(&self) -> bool {
        let guard = &self.executor.guard;
        guard.has_used_temp.load(Ordering::Relaxed)
            || guard.has_tainted_schema.load(Ordering::Relaxed)
    }

    /// Removes what earlier requests left on the connection. No transaction may be open.
    ///
    /// Foreign key enforcement is left as it is, because a change expires all prepared statements.
    /// Each request selects the setting that it needs.
    fn reset_connection(&mut self, connection: &Connection) -> Result<(), Failure> {
        let executor = &mut self.executor;
        executor.transaction.forget();
        executor.settings.reset_pragmas(connection)?;
        if executor.guard.has_used_temp.load(Ordering::Relaxed) && self.parts.is_none() {
            // Cached statements would bypass the authorizer, which detects temporary objects.
            executor.cache.clear();
            raw::discard_temporary(connection)?;
            executor.guard.has_used_temp.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    fn run_batch(&mut self, connection: &Connection, batch: SqlBatch<'_>) -> BatchResult {
        let end = self.run_attempts(connection, batch);
        if !self.ran_out_of_space || self.expects_space || !self.executor.tracker.is_large_delete()
        {
            return end;
        }
        // A large DELETE must succeed on a full disk, because it is how a client frees space. Rerun
        // the first request without change data capture: the deleted rows then need no space, and
        // SQLite can empty a table without changing its pages.
        self.executor.tracker.is_suspended = true;
        let end = self.run_attempts(connection, batch.head(1));
        self.executor.tracker.is_suspended = false;
        if !self.ran_out_of_space {
            tracing::warn!("no disk space for deleted rows; the change feed gets a reset instead");
        }
        end
    }

    fn run_attempts(&mut self, connection: &Connection, mut batch: SqlBatch<'_>) -> BatchResult {
        let before = self.executor.counters.current();
        let mut skips = Skips::default();
        let mut aborts = 0;
        loop {
            let attempt = self.attempt(connection, batch, &mut skips, aborts);
            // A request that runs alone continues with the counters of its earlier parts.
            if !matches!(attempt, Attempt::Committed(_)) {
                self.executor.counters.restore(before);
            }
            match attempt {
                Attempt::Committed(replies) => {
                    self.executor.meter.publish();
                    return BatchResult {
                        replies,
                        sql_commit: SqlCommit::Done,
                    };
                }
                Attempt::Rejected => {
                    self.executor.meter.publish_failed();
                    let sql_commit = SqlCommit::Rejected { partial: false };
                    return BatchResult {
                        replies: vec![Reply::default(); batch.requests.len()],
                        sql_commit,
                    };
                }
                Attempt::Aborted(Abort { request, skip }) => {
                    aborts += 1;
                    if aborts >= 2 {
                        batch = batch.head(request.max(1));
                    }
                    if request < batch.requests.len() {
                        self.executor.meter.publish();
                    }
                    skips.add(request, skip);
                }
                Attempt::Overrun(request) => batch = batch.head(request),
                // One request may have made the transaction too large for all of them.
                Attempt::Failed(_) if batch.requests.len() > 1 => batch = batch.head(1),
                Attempt::Failed(failure) => {
                    self.executor.meter.publish_failed();
                    return BatchResult::failed(failure);
                }
            }
            self.executor.meter.rewind(0);
        }
    }

    /// Runs a batch once, from BEGIN to COMMIT, after this number of `aborts`.
    fn attempt(
        &mut self,
        connection: &Connection,
        batch: SqlBatch<'_>,
        skips: &mut Skips,
        aborts: usize,
    ) -> Attempt {
        self.ran_out_of_space = false;
        if batch.requests.is_empty() {
            return Attempt::Committed(Vec::new());
        }
        if let Err(failure) = self.reset_connection(connection) {
            return Attempt::Failed(failure);
        }
        if let Err(failure) = self.executor.begin_write(connection) {
            return Attempt::Failed(failure);
        }
        // Simple writes omit their savepoint only in the first run, where a failure aborts the
        // whole batch. A rerun uses savepoints, or each of many failing writes would cause another
        // abort.
        if skips.is_empty() {
            self.executor.may_abort = MayAbort::Until(Instant::now() + self.batch_time_max);
        } else if aborts >= 2 && batch.requests.len() == 1 {
            self.executor.may_abort = MayAbort::NotForConflicts;
        }
        let mut uncancellable = Vec::new();
        let attempt = match self.run_requests(connection, batch, skips, &mut uncancellable) {
            // A trial runs a transaction's statements only for their results, and then undoes them.
            // If the batch has only trials, roll it back: COMMIT would still write the pages that
            // they changed and restored.
            Ok(replies) if batch.head(replies.len()).has_only_trials() => {
                let attempt = self.roll_back(connection, Attempt::Committed(replies));
                self.executor.tracker.discard();
                attempt
            }
            Ok(replies) => {
                (batch.before_commit)(&replies);
                let started = Instant::now();
                let attempt = self.commit(connection, replies);
                self.executor.meter.share_commit(started.elapsed());
                attempt
            }
            Err(attempt) => attempt,
        };
        if !matches!(attempt, Attempt::Committed(_) | Attempt::Rejected) {
            uncancellable
                .into_iter()
                .for_each(CancelToken::make_cancellable);
        }
        attempt
    }

    /// Runs requests until the time budget is used up, and makes each completed one uncancellable.
    fn run_requests<'a>(
        &mut self,
        connection: &Connection,
        batch: SqlBatch<'a>,
        skips: &mut Skips,
        uncancellable: &mut Vec<&'a CancelToken>,
    ) -> Result<Vec<Reply>, Attempt> {
        let started = Instant::now();
        let mut replies = Vec::with_capacity(batch.requests.len());
        // A request may be preempted only if an earlier request is waiting for the commit.
        let mut has_run = false;
        for (number, member) in batch.requests.iter().enumerate() {
            if has_run && (self.has_leftovers() || started.elapsed() >= self.batch_time_max) {
                break;
            }
            if member.is_cancelled() {
                if !skips.requests.contains_key(&number) {
                    skips.add(number, Skip::Request(cancelled_reply()));
                }
                replies.push(cancelled_reply());
                continue;
            }
            let cancel_token = member.cancel_token;
            self.executor.set_cancel_token(cancel_token);
            self.executor.control.schema_log.request = number;
            let overrun = started + self.batch_time_max * OVERRUN_FACTOR;
            self.executor.preempt_at(has_run.then_some(overrun));
            let mark = self.executor.meter.mark();
            let result = match (skips.requests.get(&number), member.program) {
                (Some(reply), _) => Ok(Ok(reply.clone())),
                (None, Program::Session(segment)) => steps::run(
                    &mut self.executor,
                    connection,
                    segment,
                    skips.steps.get(&number),
                ),
                (None, Program::Rqlite(request)) => RequestRun {
                    executor: &mut self.executor,
                    connection,
                    request,
                    parts: self.parts.as_mut(),
                }
                .run(number, skips),
            };
            self.executor.set_cancel_token(None);
            if self.executor.preempt_at(None) {
                return Err(self.roll_back(connection, Attempt::Overrun(number)));
            }
            let result = result.map_err(|failure| self.abandon(connection, failure))?;
            let transition = cancel_token.map(CancelToken::make_uncancellable);
            uncancellable
                .extend(cancel_token.filter(|_| transition == Some(Transition::Uncancellable)));
            let exceeded = cancel_token.and_then(|_| self.executor.time_limit_failure());
            let skip = match (result, exceeded) {
                _ if transition == Some(Transition::Cancelled) => Skip::Request(cancelled_reply()),
                (_, Some(failure)) => Skip::Request(Reply::failed(failure)),
                (Ok(reply), None) => {
                    replies.push(reply);
                    has_run = true;
                    continue;
                }
                (Err(skip), None) => skip,
            };
            self.executor.meter.keep_last(skip.texts(), mark);
            let abort = Abort {
                request: number,
                skip,
            };
            return Err(self.roll_back(connection, Attempt::Aborted(abort)));
        }
        Ok(replies)
    }

    fn commit(&mut self, connection: &Connection, replies: Vec<Reply>) -> Attempt {
        match self.executor.commit_write(connection) {
            Ok(()) => Attempt::Committed(replies),
            Err(failure) if failure.code == ffi::SQLITE_IOERR_FSYNC => {
                if connection.is_autocommit() {
                    Attempt::Rejected
                } else {
                    self.abandon(connection, failure)
                }
            }
            Err(failure) => self.abandon(connection, failure),
        }
    }

    /// Rolls back an attempt unless SQLite already has. An interrupted query, for example, leaves
    /// the transaction open.
    fn roll_back(&mut self, connection: &Connection, attempt: Attempt) -> Attempt {
        if !connection.is_autocommit()
            && let Err(failure) = self.executor.control.rollback()
        {
            return Attempt::Failed(failure);
        }
        attempt
    }

    fn abandon(&mut self, connection: &Connection, failure: Failure) -> Attempt {
        if !connection.is_autocommit() {
            // If the rollback fails, the next BEGIN also fails and reports the error to its
            // clients.
            let _ = self.executor.control.rollback();
        }
        let failure = explain_full(connection, failure);
        self.ran_out_of_space = failure.code == NO_SPACE;
        Attempt::Failed(failure)
    }
}

/// Applies [`temporary::check_discard`] at the end of a request or transaction.
fn temporary_loss(
    guard: &Guard,
    connection: &Connection,
    later: &[Step],
) -> Result<Option<Loss>, Failure> {
    if !guard.has_used_temp.load(Ordering::Relaxed) {
        return Ok(None);
    }
    guard.set_mode(Mode::Server);
    temporary::check_discard(connection, later)
}

/// The reply to a cancelled request.
fn cancelled_reply() -> Reply {
    Reply::failed(Failure::new(ffi::SQLITE_INTERRUPT, "request cancelled"))
}

/// Configures a connection that serves clients, before its guard is installed. Applies rqlite's
/// defaults where the bundled SQLite was built with different ones.
pub(crate) fn set_up(
    connection: &Connection,
    guard: &Arc<Guard>,
    limits: &Limits,
) -> Result<(), SetupError> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
    connection.execute_batch("PRAGMA wal_autocheckpoint=0; PRAGMA temp_store=FILE")?;
    // With bound parameters, this function reveals and installs pointers even when it is disabled,
    // so a client could run its own code in the process.
    connection.remove_function("fts3_tokenizer", 1)?;
    connection.remove_function("fts3_tokenizer", 2)?;
    functions::install(connection, guard)?;
    data_version::FUNCTION.install(connection)?;
    let guard = Arc::clone(guard);
    builtins::install(connection, move || guard.interrupts())?;
    Ok(limits.set_all(connection)?)
}

/// Returns the error reply if the request must be rejected before any statement runs.
pub(crate) fn reject_request(executor: &Executor, request: &RqliteProgram) -> Option<Reply> {
    // Detect a timeout that no statement could meet. Check it before scanning the SQL, which can be
    // slow.
    let started = Instant::now();
    let timeout = request.statement_timeout;
    let has_timed_out = timeout.is_some_and(|timeout| started.elapsed() >= timeout);
    let is_disallowed = request
        .statements
        .iter()
        .any(|statement| executor.has_disallowed_pragma(&statement.sql));
    let error = if is_disallowed {
        Failure::new(ffi::SQLITE_AUTH, "disallowed pragma")
    } else if has_timed_out {
        // rqlite returns Go's message for a timeout that expires before execution starts.
        Failure::new(ffi::SQLITE_INTERRUPT, "context deadline exceeded")
    } else {
        return None;
    };
    Some(Reply::failed(error))
}

/// Runs the texts of a request as `kind`, until it is cancelled or its `transaction` fails. Returns
/// the failure of the text at which it has stopped, if any.
pub(crate) fn run_texts(
    executor: &mut Executor,
    connection: &Connection,
    request: &RqliteProgram,
    kind: RequestKind,
) -> (Reply, Option<Failure>) {
    let mut scope = scope_of(request);
    let mut space = executor.result_space();
    scope.kind = kind;
    let mut reply = Reply::default();
    let mut failed = FailedTransaction::new(&request.statements);
    let texts = request.statements.iter().enumerate();
    for (index, statement) in texts.filter(|(_, statement)| !statement.sql.is_empty()) {
        if let Some(outcome) = failed.not_run(index) {
            reply.outcomes.push(outcome);
            continue;
        }
        let (outcome, failure) = executor.run(connection, statement, scope, &mut space);
        failed.record(index, &outcome);
        reply.outcomes.push(outcome);
        let has_ended = request.transaction && (failure.is_some() || connection.is_autocommit());
        if has_ended || executor.is_cancelled() {
            return (reply, failure);
        }
    }
    (reply, None)
}

/// Returns the options under which a request's statements run.
fn scope_of(request: &RqliteProgram) -> Scope {
    Scope {
        kind: request.kind,
        timeout: request.statement_timeout,
        is_transaction: request.transaction,
        has_only_assignments: request.has_only_assignments(),
        quotes: request.quotes,
        stops_at_vacuum: false,
        written_before: None,
        statements_max: usize::MAX,
        rows: RowFormat::of(request),
    }
}

/// A request that delays others is preempted after this multiple of the batch time budget.
/// Preemption discards its work, so the factor makes it rare for a request that is almost done.
const OVERRUN_FACTOR: u32 = 4;

//! The writer: runs requests in groups, each group one SQLite transaction.
//!
//! A request that kills the transaction of its group (OR ROLLBACK, RAISE(ROLLBACK), a full disk, an
//! interrupted write) must not take the others with it. Nothing of a killed group has left SQLite,
//! so the group is run again without the culprit: without `transaction` its *statement* is skipped
//! and the error recorded stands, with `transaction` the whole request. All other answers come from
//! the last run. After the second kill only the requests before the culprit are run again, and the
//! caller begins its next group with the culprit, so a group costs a bounded number of runs.
//!
//! It is bounded in time, too: it ends with the request that takes it past its time, and without
//! one that takes it far past, which those before it do not wait for: it begins the next group. So
//! whoever is run again because of others loses little.
//!
//! A request that nobody waits for any more is not begun, or interrupted and left out as a whole,
//! whatever it had done. Once it has run it is sealed, and giving it up costs the others nothing.

mod alone;
mod import;
mod request;
mod skips;
mod touch;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ffi};

use super::authorizer::Guard;
use super::extensions::Extensions;
use super::failure::{Failure, NO_SPACE, explain_full};
use super::functions;
use super::interest::{Interest, Sealing};
use super::limits::Limits;
use super::statement::{Executor, Scope};
use super::temporary::with_files;
use super::tokens;
use super::values::{Reply, Request, Shape};
pub use import::Import;
use skips::{Skip, Skips};

/// How the writer's connection is set up.
#[derive(Clone, Debug)]
pub struct WriterOptions {
    /// Whether foreign keys are enforced; looked at when a request begins.
    pub foreign_keys: Arc<AtomicBool>,
    /// Bounds on what clients may ask for.
    pub limits: Limits,
    /// What the connection loads.
    pub extensions: Extensions,
    /// No request begins later than this after the first one of its group.
    pub group_time_max: Duration,
}

impl Default for WriterOptions {
    fn default() -> Self {
        Self {
            foreign_keys: Arc::default(),
            limits: Limits::default(),
            extensions: Extensions::default(),
            group_time_max: Duration::from_millis(50),
        }
    }
}

/// Setting up a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// SQLite refused a setting; the connection is not usable.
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

/// What came of one SQLite transaction.
#[derive(Debug)]
pub struct GroupEnd {
    /// One for each request that was run: the head of the group. The caller runs the rest, if there
    /// is one, with its next call.
    pub replies: Vec<Reply>,
    /// Whether the replies hold.
    pub sql_commit: SqlCommit,
}

/// SQLite's end of a transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SqlCommit {
    /// Committed, or there was nothing to commit: the replies hold.
    Done,
    /// The commit was refused with `SQLITE_IOERR_FSYNC`: the gate discarded it. The connection is
    /// back in autocommit, the replies have no meaning, and none of the requests had any effect
    /// except as said here.
    Refused {
        /// The request ran alone (see [`Writer::runs_alone`]) and an earlier statement of it was
        /// committed already by a transaction of its own.
        partial: bool,
    },
}

/// Receives the replies of a batch and its last effective `PRAGMA foreign_keys`.
type BeforeCommit<'a> = &'a dyn Fn(&[Reply], Option<bool>);

/// The requests of a group, and for each who waits for it. Those beyond the second list always run.
#[derive(Clone, Copy)]
struct Group<'a> {
    requests: &'a [Request],
    interests: &'a [Interest],
    /// Is shown the replies before the COMMIT that makes them true.
    before_commit: BeforeCommit<'a>,
}

impl<'a> Group<'a> {
    fn head(self, requests: usize) -> Self {
        Self {
            requests: &self.requests[..requests],
            ..self
        }
    }

    fn interest(self, number: usize) -> Option<&'a Interest> {
        self.interests.get(number)
    }

    fn is_lost(self, number: usize) -> bool {
        self.interest(number).is_some_and(Interest::is_lost)
    }
}

/// Runs groups on one connection: keeps its counters and its prepared statements. Lives on the
/// thread that uses the connection, and must be dropped before the connection is (SQLite does not
/// close a connection that still has prepared statements).
#[derive(Debug)]
pub struct Writer {
    pub(super) executor: Executor,
    result_bytes_max: usize,
    group_time_max: Duration,
    lacked_space: bool,
    foreign_keys_requested: Option<bool>,
}

/// How one run of a group ended.
enum Attempt {
    Committed(Vec<Reply>),
    Refused,
    Killed(Kill),
    /// The request at this place takes too long for those before it.
    Overrun(usize),
    /// BEGIN or COMMIT failed, and everything is rolled back.
    Failed(String),
}

/// A request rolled back the whole group.
struct Kill {
    /// Its place in the group.
    request: usize,
    /// What to do about it in the next run.
    skip: Skip,
}

impl Writer {
    /// Sets up `connection` for groups and installs the authorizer. Call it once per connection, on
    /// the thread that will use it.
    ///
    /// # Errors
    /// SQLite refused a setting.
    pub fn new(connection: &Connection, options: &WriterOptions) -> Result<Self, SetupError> {
        let guard = Guard::new(Arc::default());
        set_up(connection, &guard, &options.limits)?;
        options.extensions.load(connection)?;
        // FULL makes SQLite call xSync at every commit, which is where the cluster decides.
        connection.execute_batch(
            "PRAGMA synchronous=FULL; PRAGMA wal_autocheckpoint=0; PRAGMA temp_store=MEMORY;",
        )?;
        Ok(Self {
            executor: Executor::new(connection, guard, &options.foreign_keys, options.limits)?,
            result_bytes_max: options.limits.result_bytes_max,
            group_time_max: options.group_time_max,
            lacked_space: false,
            foreign_keys_requested: None,
        })
    }

    /// Whether the last transaction was rolled back because a disk is full.
    #[must_use]
    pub const fn lacked_space(&self) -> bool {
        self.lacked_space
    }

    /// Whether a request contains an assignment to `PRAGMA foreign_keys`.
    #[must_use]
    pub fn sets_foreign_keys(request: &Request) -> bool {
        request
            .statements
            .iter()
            .any(|it| tokens::sets_foreign_keys(&it.sql))
    }

    /// The last effective `PRAGMA foreign_keys` of the last run. The caller replicates it, and
    /// stores it in [`WriterOptions::foreign_keys`].
    #[must_use]
    pub const fn foreign_keys_requested(&self) -> Option<bool> {
        self.foreign_keys_requested
    }

    /// Whether a request has to be a group of its own because a statement of it cannot run inside a
    /// transaction. Each of its statements is then a transaction of its own.
    #[must_use]
    pub fn runs_alone(request: &Request) -> bool {
        !request.transaction
            && request.shape != Shape::Query
            && request
                .statements
                .iter()
                .any(|statement| tokens::has_vacuum(&statement.sql))
    }

    /// Runs the head of `group` as one SQLite transaction: all of it, except that it ends when its
    /// time is over, before a request that runs alone, and before one that killed the transaction
    /// after another had.
    /// At least one request is run, unless the group is empty.
    pub fn run(&mut self, connection: &Connection, group: &[Request]) -> GroupEnd {
        self.run_while(connection, group, &[], &|_, _| {})
    }

    /// As [`Self::run`], each request only for as long as there is interest in it: in the order of
    /// the requests, and where there are fewer, the others run in any case. The reply to a request
    /// that was left out because nobody waits for it is an error that nobody will read.
    /// `before_commit` is shown the replies before the COMMIT that makes them true, except of a
    /// request that runs alone.
    pub fn run_while(
        &mut self,
        connection: &Connection,
        requests: &[Request],
        interests: &[Interest],
        before_commit: BeforeCommit<'_>,
    ) -> GroupEnd {
        let group = Group {
            requests,
            interests,
            before_commit,
        };
        self.foreign_keys_requested = None;
        let end = match requests.iter().position(Self::runs_alone) {
            Some(0) => self.run_alone(connection, group.head(1)),
            end => self.run_group(connection, group.head(end.unwrap_or(requests.len()))),
        };
        self.executor.settings.foreign_keys_pending = None;
        end
    }

    fn run_group(&mut self, connection: &Connection, mut group: Group<'_>) -> GroupEnd {
        let before = self.executor.counters.now();
        let mut skips = Skips::default();
        let mut kills = 0;
        loop {
            let attempt = self.attempt(connection, group, &mut skips);
            if matches!(attempt, Attempt::Committed(_)) {
                self.foreign_keys_requested = self.executor.settings.foreign_keys_pending;
            } else {
                self.executor.settings.foreign_keys_pending = self.foreign_keys_requested;
                self.executor.counters.restore(before);
            }
            match attempt {
                Attempt::Committed(replies) => {
                    return GroupEnd {
                        replies,
                        sql_commit: SqlCommit::Done,
                    };
                }
                Attempt::Refused => {
                    let sql_commit = SqlCommit::Refused { partial: false };
                    return GroupEnd {
                        replies: vec![Reply::default(); group.requests.len()],
                        sql_commit,
                    };
                }
                Attempt::Killed(Kill { request, skip }) => {
                    kills += 1;
                    if kills >= 2 {
                        group = group.head(request.max(1));
                    }
                    skips.add(request, skip);
                }
                Attempt::Overrun(request) => group = group.head(request),
                // One request may have made the transaction too large for all of them.
                Attempt::Failed(_) if group.requests.len() > 1 => group = group.head(1),
                Attempt::Failed(message) => {
                    let reply = Reply {
                        outcomes: Vec::new(),
                        error: Some(message),
                    };
                    return GroupEnd {
                        replies: vec![reply],
                        sql_commit: SqlCommit::Done,
                    };
                }
            }
        }
    }

    /// Runs a group once, from BEGIN to COMMIT.
    fn attempt(&mut self, connection: &Connection, group: Group<'_>, skips: &mut Skips) -> Attempt {
        self.lacked_space = false;
        if group.requests.is_empty() {
            return Attempt::Committed(Vec::new());
        }
        let mut statements = group
            .requests
            .iter()
            .flat_map(|request| &request.statements);
        if !statements.any(|statement| tokens::builds_index(&statement.sql)) {
            return self.attempt_here(connection, group, skips);
        }
        let attempted = with_files(connection, || self.attempt_here(connection, group, skips));
        attempted.unwrap_or_else(|error| Attempt::Failed(error.to_string()))
    }

    /// The same, wherever SQLite keeps what it sorts.
    fn attempt_here(
        &mut self,
        connection: &Connection,
        group: Group<'_>,
        skips: &mut Skips,
    ) -> Attempt {
        let begun = self.executor.forget_request(connection);
        if let Err(failure) = begun.and_then(|()| self.executor.control.begin_immediate()) {
            return Attempt::Failed(failure.message);
        }
        let mut seals = Vec::new();
        let attempt = match self.run_requests(connection, group, skips, &mut seals) {
            Ok(replies) => {
                (group.before_commit)(&replies, self.executor.settings.foreign_keys_pending);
                self.commit(connection, replies)
            }
            Err(attempt) => attempt,
        };
        if !matches!(attempt, Attempt::Committed(_) | Attempt::Refused) {
            seals.into_iter().for_each(Interest::unseal);
        }
        attempt
    }

    /// Runs requests until the group's time is over, and seals each that has run.
    fn run_requests<'a>(
        &mut self,
        connection: &Connection,
        group: Group<'a>,
        skips: &mut Skips,
        seals: &mut Vec<&'a Interest>,
    ) -> Result<Vec<Reply>, Attempt> {
        let begun = Instant::now();
        let mut replies = Vec::with_capacity(group.requests.len());
        // Whether another request has run, which should not wait.
        let mut has_run = false;
        for (number, request) in group.requests.iter().enumerate() {
            if has_run && begun.elapsed() >= self.group_time_max {
                break;
            }
            if group.is_lost(number) {
                if !skips.requests.contains_key(&number) {
                    skips.add(number, Skip::Request(unread()));
                }
                replies.push(unread());
                continue;
            }
            let interest = group.interest(number);
            self.executor.watch(interest);
            let overrun = begun + self.group_time_max * OVERRUN;
            self.executor.give_up_at(has_run.then_some(overrun));
            let result = self.run_request(connection, request, number, skips);
            self.executor.watch(None);
            if self.executor.give_up_at(None) {
                return Err(self.roll_back(connection, Attempt::Overrun(number)));
            }
            let result = result.map_err(|failure| self.abandon(connection, failure))?;
            let sealing = interest.map(Interest::seal);
            seals.extend(interest.filter(|_| sealing == Some(Sealing::Sealed)));
            let skip = match result {
                _ if sealing == Some(Sealing::Lost) => Skip::Request(unread()),
                Ok(reply) => {
                    replies.push(reply);
                    has_run = true;
                    continue;
                }
                Err(skip) => skip,
            };
            let kill = Kill {
                request: number,
                skip,
            };
            return Err(self.roll_back(connection, Attempt::Killed(kill)));
        }
        Ok(replies)
    }

    fn commit(&mut self, connection: &Connection, replies: Vec<Reply>) -> Attempt {
        match self.executor.control.commit() {
            Ok(()) => Attempt::Committed(replies),
            Err(failure) if failure.code == ffi::SQLITE_IOERR_FSYNC => {
                if connection.is_autocommit() {
                    Attempt::Refused
                } else {
                    self.abandon(connection, failure)
                }
            }
            Err(failure) => self.abandon(connection, failure),
        }
    }

    /// Ends an attempt because of one request. Some of them have rolled back already; a query that
    /// was interrupted has not.
    fn roll_back(&mut self, connection: &Connection, attempt: Attempt) -> Attempt {
        if !connection.is_autocommit()
            && let Err(failure) = self.executor.control.rollback()
        {
            return Attempt::Failed(failure.message);
        }
        attempt
    }

    fn abandon(&mut self, connection: &Connection, failure: Failure) -> Attempt {
        if !connection.is_autocommit() {
            // If even this fails, the next BEGIN does too, and says so to its clients.
            let _ = self.executor.control.rollback();
        }
        let failure = explain_full(connection, failure);
        self.lacked_space = failure.code == NO_SPACE;
        Attempt::Failed(failure.message)
    }
}

/// The reply to a request that nobody waits for.
fn unread() -> Reply {
    Reply {
        outcomes: Vec::new(),
        error: Some("given up: nobody waits for the answer".to_owned()),
    }
}

/// What every connection that serves clients needs, before its guard is installed: rqlite's
/// defaults, where the bundled SQLite was built with others.
pub(crate) fn set_up(
    connection: &Connection,
    guard: &Arc<Guard>,
    limits: &Limits,
) -> Result<(), SetupError> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, true)?;
    // Shadow tables are written by their modules only: a client could break an index for good.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
    functions::install(connection, limits, guard)?;
    Ok(limits.set_all(connection)?)
}

/// The reply to a request that is refused before anything of it runs.
pub(crate) fn refused_as_a_whole(executor: &Executor, request: &Request) -> Option<Reply> {
    // A limit that no statement could meet. Looked at before the texts are, which may take longer.
    let started = Instant::now();
    let time_max = request.statement_time_max;
    let has_expired = time_max.is_some_and(|time_max| started.elapsed() >= time_max);
    let is_disallowed = request
        .statements
        .iter()
        .any(|statement| executor.has_disallowed_pragma(&statement.sql));
    let error = if is_disallowed {
        "disallowed pragma"
    } else if has_expired {
        // Go's words for a time that is over before anything could run.
        "context deadline exceeded"
    } else {
        return None;
    };
    Some(Reply {
        outcomes: Vec::new(),
        error: Some(error.to_owned()),
    })
}

/// The circumstances of a request's statements.
pub(crate) fn scope_of(request: &Request) -> Scope {
    Scope {
        shape: request.shape,
        time_max: request.statement_time_max,
        is_transaction: request.transaction,
        pieces_max: usize::MAX,
        qualify_columns: request.qualify_columns,
    }
}

/// So many times the time of a group may pass until a request is interrupted that others wait for:
/// what it has done by then is lost, and it should rarely be all but its last moment.
const OVERRUN: u32 = 4;

//! The reader pool: one database's read-only connections, and the threads that run queries on them.
//!
//! Connections are opened lazily, because the database does not exist until the cluster creates it.
//! The threads are shared between databases; see [`ReaderThreads`].
//!
//! Only SQLite may open and close the database file. Closing any other descriptor for it would
//! release the process's POSIX locks, and another process could then delete the WAL.

mod connections;
mod fast_path;
pub(crate) mod linear;
mod queue;
mod read;
mod read_locks;
pub(crate) mod read_only;
mod reader;
mod threads;

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use crate::functions::extensions::Extensions;
use crate::guard::cancellation::CancelToken;
use crate::guard::limits::Limits;
use crate::program::Program;
use crate::readers::fast_path::FastPath;
use crate::readers::reader::Reader;
use crate::statement::secure_delete::SecureDelete;
use crate::statistics::Statistics;
use crate::writer::SetupError;
pub(crate) use connections::Connections;
use queue::{Job, LaneId, Work};
pub use read::{HeldReader, ReadResult};
use read_locks::HeldReadLocks;
pub use read_locks::WalBlockers;
pub use threads::ReaderThreads;
use wallaby_pages::{PageCheck, Tenant};

/// The configuration of one database's readers.
#[derive(Clone, Debug)]
pub struct ReadersOptions {
    /// The database file.
    pub path: PathBuf,
    /// The threads that run the queries. Fewer run at a time if the schema is large.
    pub threads: ReaderThreads,
    /// The maximum number of queued requests of this database.
    pub queue_max: usize,
    /// Whether foreign keys are enforced. Readers use this only to report `PRAGMA foreign_keys`.
    pub foreign_keys: Arc<AtomicBool>,
    /// The index of the last commit, which is the value of `PRAGMA data_version`.
    pub last_commit: Arc<AtomicU64>,
    /// The value of `PRAGMA secure_delete`.
    pub secure_delete: Arc<SecureDelete>,
    /// The resource limits for client SQL.
    pub limits: Limits,
    /// The extensions that each connection loads.
    pub extensions: Extensions,
    /// Receives the cost of each statement of a client.
    pub statistics: Arc<Statistics>,
}

/// A request was rejected because the queue is full or the pool is closed. Its callback was
/// dropped.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("too many reads are waiting")]
pub struct QueueFull;

/// A handle to the readers of one database. Clones share them.
#[derive(Clone)]
pub struct Readers {
    source: Arc<Source>,
}

/// The database that a job reads.
struct Source {
    options: ReadersOptions,
    /// Verifies every page that is read against its hash.
    page_check: Option<Arc<PageCheck>>,
    lane: LaneId,
    tenant: Tenant,
    /// Interrupts running statements. Closing the lane sets it.
    shutdown: Arc<AtomicBool>,
    fast_path: FastPath,
    connections: Connections,
    read_locks: HeldReadLocks,
}

/// The utilization of the reader pool.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ReadersLoad {
    /// The number of threads, which all databases share.
    pub threads: usize,
    /// The number of threads that are running a job of this database.
    pub busy: usize,
    /// The number of its queued jobs.
    pub waiting: usize,
}

impl Readers {
    /// Opens the readers without page verification.
    ///
    /// # Errors
    ///
    /// The threads are closed.
    pub fn open(options: ReadersOptions) -> io::Result<Self> {
        Self::open_verified(options, None)
    }

    /// Opens the readers of the current [`Tenant`]. With `page_check`, every page that is read is
    /// verified against its hash.
    ///
    /// # Errors
    ///
    /// The threads are closed.
    pub fn open_verified(
        options: ReadersOptions,
        page_check: Option<Arc<PageCheck>>,
    ) -> io::Result<Self> {
        let shutdown = Arc::default();
        let lane = options.threads.add_lane(&shutdown);
        let source = Arc::new(Source {
            lane: lane.ok_or_else(|| io::Error::other("the reader threads are closed"))?,
            tenant: Tenant::current(),
            connections: Connections::new(&options.limits),
            options,
            page_check,
            shutdown,
            fast_path: FastPath::default(),
            read_locks: HeldReadLocks::default(),
        });
        Ok(Self { source })
    }

    fn enqueue(
        &self,
        program: Arc<Program>,
        cancel_token: CancelToken,
        work: Work,
        timeout: Duration,
    ) -> Result<(), QueueFull> {
        self.source.options.threads.enqueue(Job {
            source: Arc::clone(&self.source),
            program,
            cancel_token,
            work,
            submitted_at: Instant::now(),
            timeout,
        })
    }

    /// Delays new long queries and new transactions `until` a time, so that the WAL can restart.
    /// `None` ends that.
    pub fn drain(&self, until: Option<Instant>) {
        self.source.options.threads.drain(self.source.lane, until);
    }

    /// Returns what a drain still has to wait for.
    #[must_use]
    pub fn wal_blockers(&self) -> WalBlockers {
        let source = &self.source;
        let has_long_query = source.options.threads.has_unlimited_jobs(source.lane);
        source.read_locks.blockers(has_long_query)
    }

    /// Returns the current utilization, which excludes the fast path.
    #[must_use]
    pub fn load(&self) -> ReadersLoad {
        self.source.options.threads.load(self.source.lane)
    }

    /// The memory of one parsed copy of the schema, as a recent query has seen it.
    #[must_use]
    pub fn schema_bytes(&self) -> u64 {
        self.source.connections.schema_bytes()
    }

    /// Closes the idle connections that must relieve SQLite's heap. Blocks.
    pub fn release_memory(&self) {
        self.source.connections.release_memory();
    }

    /// Interrupts this database's running queries and waits for them, drops its queued ones, and
    /// closes its connections. Later submissions are rejected. Other databases are not affected.
    /// Must not be called from a `done` callback.
    pub fn close(&self) {
        let source = &self.source;
        source.options.threads.remove_lane(source.lane);
        source.fast_path.close();
        source.connections.clear();
    }
}

impl fmt::Debug for Readers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Readers")
            .field("options", &self.source.options)
            .finish()
    }
}

impl Source {
    fn is_draining(&self) -> bool {
        self.options.threads.is_draining(self.lane)
    }

    /// Takes an idle connection, or opens one.
    fn take_reader(&self) -> Result<Reader, SetupError> {
        if let Some(reader) = self.connections.take() {
            return Ok(reader);
        }
        let mut reader = Reader::open(&self.options, self.page_check.as_ref(), &self.shutdown)?;
        self.connections.measure(&mut reader);
        Ok(reader)
    }
}

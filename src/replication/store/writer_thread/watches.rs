//! State that the writer thread publishes, so that other tasks can read it without submitting a
//! job.

use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;

use wallaby_pages::Publisher;
use wallaby_raft_log::StoredMembership;
use wallaby_runtime::health::report::LoadProgress;
use wallaby_runtime::requests::RequestError;
use wallaby_sql::Readers;
use wallaby_wal::{DeltaHeader, Position};

/// The size and hash of the database, as shown in `/status`.
#[derive(Clone, Copy, Debug, Default)]
pub struct DatabaseStats {
    /// The part of the WAL that is in use.
    pub wal_bytes: u64,
    /// The number of pages, or 0 before the database exists.
    pub page_count: u32,
    /// The number of pages according to the database header. Unlike `page_count`, this excludes the
    /// pages that an unfinished load has appended.
    pub header_page_count: u32,
    /// The size of a page in bytes, or 0 before the database exists.
    pub page_size: u32,
    /// The hash of all pages.
    pub hash: u128,
    /// Index of the entry that produced this hash.
    pub data_index: u64,
}

impl DatabaseStats {
    /// Accounts for an SQL transaction that has been published at `position`.
    pub(crate) const fn advance(&mut self, header: &DeltaHeader, position: Position) {
        if self.page_count != header.page_count.0 {
            self.page_count = header.page_count.0;
            self.header_page_count = header.page_count.0;
        }
        self.hash = header.hash_after.0;
        self.data_index = position.index;
    }
}

/// The fields of the last durable checkpoint record that Raft needs for its snapshot metadata.
#[derive(Clone, Debug)]
pub struct DurableCheckpoint {
    /// The last entry that the record covers.
    pub applied: Position,
    /// The membership as of that entry.
    pub membership: StoredMembership,
}

/// The publishing side, owned by the writer thread.
pub(crate) struct WatchSenders {
    /// Set once the database exists.
    pub(crate) readers: Arc<OnceLock<Readers>>,
    /// Set once the database exists.
    pub(crate) publisher: Arc<OnceLock<Publisher>>,
    /// The pragma values of the write connection. Set once the database exists.
    pub(crate) pragmas: Arc<OnceLock<Vec<(String, String)>>>,
    /// The last durable checkpoint record.
    pub(crate) recorded: watch::Sender<Option<DurableCheckpoint>>,
    /// Describes why checkpoints cannot complete, if they are blocked.
    pub(crate) blocked: watch::Sender<Option<String>>,
    /// The size and hash of the database after the last job.
    pub(crate) db_stats: watch::Sender<DatabaseStats>,
}

/// The receiving side of `WatchSenders`.
#[derive(Clone)]
pub struct Watches {
    /// The pool of read connections. Set once the database exists.
    pub readers: Arc<OnceLock<Readers>>,
    /// The names and values of the write connection's pragmas. Set before `readers`.
    pub pragmas: Arc<OnceLock<Vec<(String, String)>>>,
    /// The last durable checkpoint record.
    pub recorded: watch::Receiver<Option<DurableCheckpoint>>,
    /// Why checkpoints cannot complete, if they are blocked.
    pub blocked: watch::Receiver<Option<String>>,
    /// The size and hash of the database after the writer's last job.
    pub db_stats: watch::Receiver<DatabaseStats>,
    /// Publishes commits while the writer thread runs SQL. Set once the database exists.
    pub(crate) publisher: Arc<OnceLock<Publisher>>,
    /// A weak reference. The running load owns the value, so the progress disappears when the load
    /// ends.
    load_progress: Arc<Mutex<Weak<LoadProgress>>>,
}

impl Watches {
    /// The pool of read connections.
    pub fn readers(&self) -> Result<&Readers, RequestError> {
        let missing = || RequestError::NotReady("the database does not exist yet".to_owned());
        self.readers.get().ok_or_else(missing)
    }

    /// Whether the database has pages beyond the size in its header. A load is then appending
    /// pages, or was interrupted while it did so.
    pub fn has_trailing_pages(&self) -> bool {
        let db_stats = *self.db_stats.borrow();
        db_stats.header_page_count < db_stats.page_count
    }

    /// The progress of the load that this node is replicating in steps, if any.
    pub fn load_progress(&self) -> Option<LoadProgress> {
        self.load_progress.lock().upgrade().as_deref().copied()
    }

    /// Sets [`Self::load_progress`] until the result is dropped.
    pub fn publish_load_progress(&self, progress: LoadProgress) -> Arc<LoadProgress> {
        let progress = Arc::new(progress);
        *self.load_progress.lock() = Arc::downgrade(&progress);
        progress
    }

    /// Returns the size of the database in bytes.
    pub fn database_bytes(&self) -> u64 {
        let db_stats = *self.db_stats.borrow();
        u64::from(db_stats.page_count) * u64::from(db_stats.page_size)
    }
}

impl WatchSenders {
    pub(crate) fn new(recorded: Option<DurableCheckpoint>) -> (Self, Watches) {
        let readers = Arc::new(OnceLock::new());
        let pragmas = Arc::new(OnceLock::new());
        let (recorded, recorded_watch) = watch::channel(recorded);
        let (blocked, blocked_watch) = watch::channel(None);
        let (db_stats, extent_watch) = watch::channel(DatabaseStats::default());
        let watches = Watches {
            readers: Arc::clone(&readers),
            pragmas: Arc::clone(&pragmas),
            recorded: recorded_watch,
            blocked: blocked_watch,
            db_stats: extent_watch,
            publisher: Arc::default(),
            load_progress: Arc::default(),
        };
        let watch_senders = Self {
            readers,
            publisher: Arc::clone(&watches.publisher),
            pragmas,
            recorded,
            blocked,
            db_stats,
        };
        (watch_senders, watches)
    }
}

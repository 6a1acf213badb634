//! State that the writer thread publishes, so that other tasks can read it without submitting a
//! job.

use std::sync::{Arc, OnceLock};

use tokio::sync::watch;

use crate::api::RequestError;
use raft_log::StoredMembership;
use sql::Readers;
use wal::Position;

/// The size and hash of the database, as shown in `/status`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatabaseStats {
    pub(crate) wal_bytes: u64,
    pub(crate) page_count: u32,
    pub(crate) page_size: u32,
    pub(crate) hash: u128,
    /// Index of the entry that produced this hash.
    pub(crate) data_index: u64,
}

/// The fields of the last durable checkpoint record that Raft needs for its snapshot metadata.
#[derive(Clone, Debug)]
pub(crate) struct DurableCheckpoint {
    pub(crate) applied: Position,
    pub(crate) membership: StoredMembership,
}

/// The publishing side, owned by the writer thread.
pub(crate) struct WatchSenders {
    /// Set once the database exists.
    pub(crate) readers: Arc<OnceLock<Readers>>,
    /// The pragma values of the write connection. Set once the database exists.
    pub(crate) pragmas: Arc<OnceLock<Vec<(String, String)>>>,
    /// The last durable checkpoint record.
    pub(crate) recorded: watch::Sender<Option<DurableCheckpoint>>,
    /// Describes why checkpoints cannot complete, if they are blocked.
    pub(crate) blocked: watch::Sender<Option<String>>,
    /// The size and hash of the database after the last job.
    pub(crate) db_stats: watch::Sender<DatabaseStats>,
}

/// The receiving side of [`WatchSenders`].
pub(crate) struct Watches {
    pub(crate) readers: Arc<OnceLock<Readers>>,
    pub(crate) pragmas: Arc<OnceLock<Vec<(String, String)>>>,
    pub(crate) recorded: watch::Receiver<Option<DurableCheckpoint>>,
    pub(crate) blocked: watch::Receiver<Option<String>>,
    pub(crate) db_stats: watch::Receiver<DatabaseStats>,
}

impl Watches {
    /// The pool of read connections.
    pub(crate) fn readers(&self) -> Result<&Readers, RequestError> {
        let missing = || RequestError::NotReady("the database does not exist yet".to_owned());
        self.readers.get().ok_or_else(missing)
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
        };
        let watch_senders = Self {
            readers,
            pragmas,
            recorded,
            blocked,
            db_stats,
        };
        (watch_senders, watches)
    }
}

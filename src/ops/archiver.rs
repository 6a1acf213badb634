//! `-archive`: the leader uploads its log every second, and page files periodically. Writes never
//! wait for the archive.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `writer` | the main loop, and the checks `archive` and `archive_timeline` |
//! | `attach`, `history` | choosing the timeline to continue, or starting a new one |
//! | `session`, `page_upload` | uploading log objects and page files |
//! | `audit` | retention, and the checks `archive_integrity` and `archive_verification` |
//! | `lag` | the age of the oldest unarchived commit, and the check `clock` |
//! | `named`, `limits` | running the writer and the audit for many named databases |

mod attach;
mod audit;
mod history;
mod lag;
pub(crate) mod limits;
pub(crate) mod named;
mod page_upload;
mod session;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use archive::{ClusterName, Retention, State, Store, TimelineId};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::background::BackgroundThread;
use replica::{Database, SnapshotReader};
use runtime::requests::RequestError;

/// The archiver's settings.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ArchiveOptions {
    /// The name that the archive must have, unless it has none yet.
    pub cluster_name: Option<ClusterName>,
    /// How often snapshots are taken, and how long they are kept.
    pub retention: Retention,
    /// How often changed pages are uploaded, which bounds the log that a restore replays.
    pub incremental_interval: Duration,
    /// How often the leader verifies the archive; `None` disables verification.
    pub verify_interval: Option<Duration>,
}

/// Archives a node's commits while it leads, until the result is dropped. Requires a Tokio runtime.
#[must_use]
pub fn archive(
    database: &Database,
    store: Store,
    options: ArchiveOptions,
) -> [BackgroundThread; 3] {
    let context = Context::new(database, store, options, None);
    let for_audit = Arc::clone(&context);
    let for_lag = Arc::clone(&context);
    [
        BackgroundThread::start("archive", move |stop_signal| {
            writer::run(&context, stop_signal);
        })
        .with_shutdown_timeout(SHUTDOWN_TIMEOUT),
        BackgroundThread::start("archive-audit", move |stop_signal| {
            audit::run(&for_audit, stop_signal);
        }),
        BackgroundThread::start("archive-lag", move |stop_signal| {
            lag::run(&for_lag, stop_signal);
        }),
    ]
}

/// A failed attempt, which the archiver retries.
#[derive(Debug, thiserror::Error)]
enum ArchiveError {
    #[error(transparent)]
    Node(#[from] RequestError),
    #[error("the timeline no longer matches this node's log")]
    Detached,
    #[error("the timeline was deleted from the store")]
    Deleted,
    #[error("cannot stage a snapshot in the data directory: {0}")]
    Staging(std::io::Error),
    #[error(transparent)]
    Store(#[from] archive::Error),
}

/// State that the archiver's threads share.
struct Context {
    database: Database,
    store: Store,
    options: ArchiveOptions,
    runtime: Handle,
    /// `None` for the default database.
    named: Option<named::Named>,
    /// Set while this node leads and its timeline has a snapshot.
    progress: Mutex<Option<Progress>>,
}

/// What can be restored from the timeline that this node writes.
#[derive(Clone, Copy)]
struct Progress {
    timeline: TimelineId,
    /// The newest archived state.
    state: State,
    /// The difference between this node's clock and the store's.
    clock_skew: Duration,
    /// The index of the newest snapshot.
    snapshot: u64,
    /// The number of acknowledged defects. A change triggers an audit.
    acknowledged: usize,
}

impl Context {
    fn new(
        database: &Database,
        store: Store,
        options: ArchiveOptions,
        named: Option<named::Named>,
    ) -> Arc<Self> {
        Arc::new(Self {
            database: database.clone(),
            store,
            options,
            runtime: Handle::current(),
            named,
            progress: Mutex::default(),
        })
    }

    fn is_active(&self) -> bool {
        self.database.is_leader() && self.database.restoring().check_restored().is_ok()
    }

    /// Fails if the archive belongs to another cluster. Returns whether it has a name.
    fn check_name(&self) -> Result<bool, archive::Error> {
        let recorded = ClusterName::of(&self.store)?;
        ClusterName::check(recorded.as_ref(), self.options.cluster_name.as_ref())?;
        Ok(recorded.is_some())
    }

    /// Records this cluster's name in the archive, if it has one. Only the default database can
    /// tell whether the archive is this cluster's.
    fn claim_name(&self) -> Result<(), archive::Error> {
        let name = self.options.cluster_name.as_ref();
        let name = name.filter(|_| self.named.is_none());
        name.map_or(Ok(()), |name| name.claim(&self.store))
    }

    fn barrier(&self) -> Result<(), RequestError> {
        self.runtime
            .block_on(self.database.archiving().barrier(BARRIER_TIMEOUT))
    }

    /// Freezes the database. The state's timestamp may be that of a slightly later commit.
    fn freeze(&self) -> Result<(SnapshotReader, State), RequestError> {
        let snapshot = self.runtime.block_on(self.database.snapshot_reader())?;
        let applied = self.database.archiving().applied_state()?;
        let manifest = snapshot.manifest();
        let index = manifest.applied.index;
        let data = manifest.data;
        let hash = manifest.hash;
        let state = State::at(applied.cluster, index, data, hash, applied.time);
        let state = state.with_settings(manifest.settings);
        Ok((snapshot, state))
    }
}

/// How long a stopping node waits for its last commits to be uploaded.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);

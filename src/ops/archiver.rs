//! `-archive`: the leader uploads its log every second, and page files periodically. Writes never
//! wait for the archive.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `driver` | the tasks that run the writer, the audit and the measurement of the lag |
//! | `policy`, `limits` | the values in which the archivers of a node differ |
//! | `writer` | one step of archiving, and the checks `archive` and `archive_timeline` |
//! | `attach`, `history` | choosing the timeline to continue, or starting a new one |
//! | `session`, `page_upload` | uploading log objects and page files |
//! | `audit` | retention, and the checks `archive_integrity` and `archive_verification` |
//! | `lag` | the age of the oldest unarchived commit, and the check `clock` |

mod attach;
mod audit;
mod driver;
mod history;
mod lag;
pub(crate) mod limits;
mod page_upload;
pub(crate) mod policy;
mod session;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use archive::{ClusterName, Retention, State, Store, TimelineId};
use parking_lot::Mutex;
use tokio::runtime::Handle;

pub use driver::Archiver;
use limits::Limits;
use policy::{Policy, Schedule};
use replica::{Database, SnapshotReader};
use runtime::checks::Check;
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

/// Starts the archiver of the default database. Requires a Tokio runtime.
#[must_use]
pub fn archive(database: &Database, store: Store, options: ArchiveOptions) -> Archiver {
    let memory = database.config().memory;
    let policy = Policy {
        // With limits of its own, this archiver never waits for those of the named databases.
        limits: Arc::new(Limits::new(memory)),
        log_object_bytes: memory.log_object_bytes(),
        schedule: Schedule::CONTINUOUS,
        // Only the default database can tell whether the archive is this cluster's.
        claims_cluster_name: true,
        label: None,
        restarts_log: false,
    };
    Archiver::start(database, store, options, policy)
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

/// State that the archiver's tasks share.
struct Context {
    database: Database,
    store: Store,
    options: ArchiveOptions,
    runtime: Handle,
    policy: Policy,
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
    /// Whether this archiver has uploaded that snapshot.
    is_snapshot_own: bool,
    /// The number of acknowledged defects. A change triggers an audit.
    acknowledged: usize,
}

impl Context {
    fn new(
        database: &Database,
        store: Store,
        options: ArchiveOptions,
        policy: Policy,
    ) -> Arc<Self> {
        Arc::new(Self {
            database: database.clone(),
            store,
            options,
            runtime: Handle::current(),
            policy,
            progress: Mutex::default(),
        })
    }

    fn is_active(&self) -> bool {
        self.database.is_leader() && self.database.restoring().check_restored().is_ok()
    }

    /// Clears a check that only a leader runs. An election makes the check pending again, unless
    /// the new leader may have no reason to run it.
    fn clear_leader_check(&self, check: Check) {
        let monitor = self.database.monitor();
        if self.policy.schedule.is_on_demand {
            monitor.report(check, None);
        } else {
            monitor.report_as_follower(check, None);
        }
    }

    /// Fails if the archive belongs to another cluster. Returns whether it has a name.
    fn check_name(&self) -> Result<bool, archive::Error> {
        let recorded = ClusterName::of(&self.store)?;
        ClusterName::check(recorded.as_ref(), self.options.cluster_name.as_ref())?;
        Ok(recorded.is_some())
    }

    /// Records this cluster's name in the archive, if it has one and the policy allows it.
    fn claim_name(&self) -> Result<(), archive::Error> {
        let name = self.options.cluster_name.as_ref();
        let name = name.filter(|_| self.policy.claims_cluster_name);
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

const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);

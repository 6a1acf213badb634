//! The settings, the errors and the shared state of one archiver.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use wallaby_archive::{ClusterName, Mark, Retention, State, Store, TimelineId};

use super::policy::Policy;
use wallaby_replica::{Database, SnapshotReader};
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::requests::RequestError;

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

/// A failed attempt, which the archiver retries.
#[derive(Debug, thiserror::Error)]
pub(super) enum ArchiveError {
    #[error(transparent)]
    Node(#[from] RequestError),
    #[error("the timeline no longer matches this node's log")]
    Detached,
    #[error("the timeline was deleted from the store")]
    Deleted,
    #[error("it lacks commits that the leader has archived")]
    Unshared,
    #[error("cannot stage a snapshot in the data directory: {0}")]
    Staging(std::io::Error),
    #[error(transparent)]
    Store(#[from] wallaby_archive::Error),
}

/// State that the archiver's tasks share.
pub(super) struct Context {
    pub(super) database: Database,
    pub(super) store: Store,
    pub(super) options: ArchiveOptions,
    pub(super) runtime: Handle,
    pub(super) policy: Policy,
    /// Set while this node leads and its timeline has a snapshot.
    pub(super) progress: Mutex<Option<Progress>>,
    pub(super) findings: Mutex<Findings>,
    /// What the writer last saw in the store.
    pub(super) view: Mutex<Option<wallaby_host::ArchiveView>>,
}

/// What can be restored from the timeline that this node writes.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) timeline: TimelineId,
    /// The newest archived state.
    pub(super) state: State,
    /// Whether a restore without `--timeline` returns that state.
    pub(super) is_restorable: bool,
    /// The difference between this node's clock and the store's.
    pub(super) clock_skew: Duration,
    /// The index of the newest snapshot.
    pub(super) snapshot: u64,
    /// Whether this archiver has uploaded that snapshot.
    pub(super) is_snapshot_own: bool,
    /// The number of acknowledged defects. A change triggers an audit.
    pub(super) acknowledged: usize,
}

/// What decides the check `archive_verification`.
#[derive(Default)]
pub(super) struct Findings {
    /// Empty unless this node leads the default database, and writes the default timeline.
    pub(super) marks: BTreeSet<Mark>,
    /// Whether an operator has selected the timeline that this node writes.
    pub(super) is_selected: bool,
    /// The problem of this archiver's last verification.
    pub(super) own: Option<Problem>,
}

impl Context {
    pub(super) fn new(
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
            findings: Mutex::default(),
            view: Mutex::default(),
        })
    }

    pub(super) fn is_active(&self) -> bool {
        self.database.is_leader() && self.database.restoring().check_restored().is_ok()
    }

    /// Clears a check that only a leader runs. An election makes the check pending again, unless
    /// the new leader may have no reason to run it.
    pub(super) fn clear_leader_check(&self, check: Check) {
        let monitor = self.database.monitor();
        if self.policy.schedule.is_on_demand {
            monitor.report(check, None);
        } else {
            monitor.report_as_follower(check, None);
        }
    }

    /// Withdraws the claim that the archive can be restored, until a step has confirmed it again.
    pub(super) fn distrust(&self) {
        if let Some(progress) = &mut *self.progress.lock() {
            progress.is_restorable = false;
        }
        if self.policy.schedule.is_on_demand {
            let archiving = self.database.archiving();
            archiving.update_archive_status(|status| status.index = 0);
        }
    }

    /// Fails if the archive belongs to another cluster. Returns whether it has a name.
    pub(super) fn check_name(&self) -> Result<bool, wallaby_archive::Error> {
        let recorded = ClusterName::of(&self.store)?;
        ClusterName::check(recorded.as_ref(), self.options.cluster_name.as_ref())?;
        Ok(recorded.is_some())
    }

    /// Records this cluster's name in the archive, if it has one and the policy allows it.
    pub(super) fn claim_name(&self) -> Result<(), wallaby_archive::Error> {
        let name = self.options.cluster_name.as_ref();
        let name = name.filter(|_| self.policy.claims_cluster_name);
        name.map_or(Ok(()), |name| name.claim(&self.store))
    }

    /// The `--database` with which a command finds this archiver's database.
    pub(super) fn database_flag(&self) -> Option<String> {
        let name = self.policy.label.as_ref()?();
        Some(format!(" --database {}", name.as_deref().unwrap_or("NAME")))
    }

    /// Stores the database's name beside its timelines, if they need one.
    pub(super) fn store_label(&self) -> Result<(), ArchiveError> {
        if let Some(label) = &self.policy.label {
            self.store.create_label(&label()?)?;
        }
        Ok(())
    }

    pub(super) fn barrier(&self) -> Result<(), RequestError> {
        self.runtime
            .block_on(self.database.archiving().barrier(BARRIER_TIMEOUT))
    }

    /// Freezes the database. The state's timestamp may be that of a slightly later commit.
    pub(super) fn freeze(&self) -> Result<(SnapshotReader, State), RequestError> {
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

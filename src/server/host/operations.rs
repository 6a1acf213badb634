//! What the host needs from the archive and the background jobs, which are built on top of it.

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use tokio::sync::Semaphore;

use crate::catalog::Catalog;
use crate::error::DatabaseError;
use crate::history::Commit;
use crate::record::{DatabaseId, DatabaseName};
use wallaby_replica::Database;
use wallaby_replica::rebuild::FileState;
use wallaby_transport::BoxFuture;
use wallaby_transport::GroupId;
use wallaby_wal::CommitTime;

/// The archive of the named databases and of their catalog. No method may block.
pub trait Operations: Debug + Send + Sync {
    /// Starts the jobs of an open replica, whether or not it leads.
    fn start(&self, uuid: DatabaseId, catalog: &Catalog, database: &Database) -> Box<dyn Jobs>;

    /// Restores a database into a file. Returns `None` if the archive has nothing of it. Only
    /// [`DatabaseError::Invalid`] is not retried.
    fn download(
        &self,
        request: Download,
    ) -> BoxFuture<'_, Result<Option<Downloaded>, DatabaseError>>;

    /// Restores the newest state of the default database into a file, without asking a leader.
    fn download_default(&self, path: PathBuf) -> BoxFuture<'_, Result<FileState, DatabaseError>>;

    /// Waits until the archive has all commits of the default database, which has no [`Jobs`].
    fn drain_default(&self) -> BoxFuture<'_, Result<(), DatabaseError>>;

    /// Describes the timelines of a database, or with `None` those of the default one. Returns
    /// `None` if this node has no archive.
    fn timelines(
        &self,
        source: Option<DatabaseId>,
    ) -> BoxFuture<'_, Result<Option<serde_json::Value>, DatabaseError>>;

    /// Whether a restored catalog comes from the archive of a cluster that may still run.
    fn is_copy(&self) -> BoxFuture<'_, Result<bool, DatabaseError>>;

    /// The databases in the archive that the cluster is restored from.
    fn list(&self) -> BoxFuture<'_, Result<Vec<DatabaseId>, DatabaseError>>;

    /// The name that is stored beside an archived database.
    fn label(&self, uuid: DatabaseId)
    -> BoxFuture<'_, Result<Option<DatabaseName>, DatabaseError>>;

    /// Describes the state that a restore from the cluster's own archive would return, and looks
    /// for the commits `sought` in its history. A `source` of `None` is the default database.
    /// Returns `None` if nothing is archived.
    fn examine(
        &self,
        source: Option<DatabaseId>,
        sought: Vec<Commit>,
    ) -> BoxFuture<'_, Result<Option<ArchivedCopy>, DatabaseError>>;

    /// Restores into `path` the last catalog that a group other than `group` has archived. Returns
    /// `false` if there is none, or if it is corrupt.
    fn download_earlier_catalog(
        &self,
        group: GroupId,
        path: PathBuf,
    ) -> BoxFuture<'_, Result<bool, DatabaseError>>;

    /// Lets `group`, which starts from a surviving replica, continue the database's archive.
    fn record_recovery(&self, uuid: DatabaseId, group: GroupId) -> BoxFuture<'_, ()>;

    /// The requests that are stored in the archive, if this node leads the default database.
    fn review_requests(&self) -> Vec<ReviewRequest>;

    /// What this node last saw in its archive, or `None` before its first look.
    fn view(&self) -> Option<ArchiveView>;

    /// Stores a request to review all databases, because the archive may lack some.
    fn record_loss(&self) -> BoxFuture<'_, Result<(), DatabaseError>>;

    /// Returns those of `expected` that the cluster's own archive lacks entirely, and stores
    /// requests to review them.
    fn find_missing(
        &self,
        expected: Vec<DatabaseId>,
    ) -> BoxFuture<'_, Result<Vec<DatabaseId>, DatabaseError>>;

    /// Checks the objects that a restore of a database needs, without downloading them. If one is
    /// missing or cannot be read, stores a request to review the database, and fails.
    fn inspect(&self, uuid: DatabaseId) -> BoxFuture<'_, Result<(), DatabaseError>>;

    /// Updates the view. The default database's leader also reads what commands have recorded.
    fn probe(&self) -> BoxFuture<'_, ()>;

    /// Deletes the request with this name.
    fn remove_request(&self, name: &str) -> BoxFuture<'_, Result<(), DatabaseError>>;

    /// Deletes everything that is archived of a database.
    fn remove(&self, uuid: DatabaseId) -> BoxFuture<'_, Result<(), DatabaseError>>;
}

/// Tells whether nodes use the same archive, which the same URL does not guarantee.
#[derive(Clone, Debug, serde::Deserialize, Eq, PartialEq, serde::Serialize)]
pub struct ArchiveView {
    /// When the default database's oldest timeline was created, if there is one.
    pub origin: Option<String>,
    /// The fingerprints of the node's keys. The first key encrypts.
    pub keys: Vec<u32>,
}

impl ArchiveView {
    /// Whether a node with this view could restore what one with the view `writer` uploads.
    pub(crate) fn can_read(&self, writer: &Self) -> bool {
        let has_key = writer
            .keys
            .first()
            .is_none_or(|key| self.keys.contains(key));
        self.origin == writer.origin && has_key
    }
}

/// A request to run [`Jobs::review`].
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct ReviewRequest {
    /// Identifies the request.
    pub name: String,
    /// The database, or with `None` all named ones and the catalog.
    pub database: Option<DatabaseId>,
    /// Whether the request stays until the database passes a verification.
    pub is_damaged: bool,
    /// Whether an operator has chosen this cluster over all others that have used the archive.
    pub selects: bool,
}

/// The result of [`Operations::examine`].
#[derive(Clone, Debug)]
pub struct ArchivedCopy {
    /// The last commit.
    pub end: Commit,
    /// The timestamp of that commit.
    pub time: CommitTime,
    /// The process that has made that commit, if the archive has its log entry.
    pub process: Option<u32>,
    /// For the default database: the group of the catalog.
    pub catalog: Option<GroupId>,
    /// The commits of the timeline or its ancestors that have the hash of a sought one, and at
    /// least its index.
    pub found: Vec<Commit>,
    /// The groups of sought commits that were bootstrapped to continue the timeline from its end.
    pub successors: Vec<GroupId>,
}

/// The request of [`Operations::download`].
#[derive(Clone, Debug)]
pub struct Download {
    /// The database, or with `None` the default one.
    pub source: Option<DatabaseId>,
    /// The point in time, or with `None` the newest state.
    pub at: Option<SystemTime>,
    /// The log index, which takes precedence over the time.
    pub index: Option<u64>,
    /// The group that will continue the archive. A fork has none.
    pub successor: Option<GroupId>,
    /// The file to create.
    pub path: PathBuf,
}

/// The result of [`Operations::download`].
#[derive(Clone, Copy, Debug)]
pub struct Downloaded {
    /// The settings of the restored state.
    pub settings: Option<wallaby_wal::Settings>,
}

/// The background jobs of one open replica.
pub trait Jobs: Send + Sync {
    /// On the leader, uploads now. Returns whether every applied commit is archived, or there is no
    /// archive. The future may be dropped.
    fn drain(&self) -> BoxFuture<'_, bool>;

    /// Like [`Self::drain`], but gives up soon, and at once if the store is known to be slow.
    fn drain_if_fast(&self) -> BoxFuture<'_, ()>;

    /// Whether nothing is left to upload.
    fn is_drained(&self) -> bool;

    /// Whether the replica should stay open for an upload, which holds a permit of `reprieves`.
    fn defers_eviction(&self, reprieves: &Arc<Semaphore>) -> bool;

    /// On the leader, compares the archive with the database, uploads what is missing or was
    /// requested, and optionally verifies the archive. Returns whether the uploads are complete.
    /// With `selects`, this leader's timeline wins a conflict.
    fn review(&self, verifies: bool, selects: bool) -> BoxFuture<'_, bool>;

    /// Does the periodic work that a sleeping database misses.
    fn maintain(&self) -> BoxFuture<'_, ()>;

    /// Ends the jobs without waiting for a slow store. The replica is closed afterwards.
    fn stop(&self) -> BoxFuture<'_, ()>;
}

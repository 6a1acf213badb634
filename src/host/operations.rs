//! What the host needs from the archive and the background jobs, which are built on top of it.

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use tokio::sync::Semaphore;

use crate::catalog::Catalog;
use crate::error::DatabaseError;
use crate::record::{DatabaseId, DatabaseName};
use replica::Database;
use transport::BoxFuture;
use transport::GroupId;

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

    /// Describes the timelines of a database, or with `None` those of the default one. Returns
    /// `None` if this node has no archive.
    fn timelines(
        &self,
        source: Option<DatabaseId>,
    ) -> BoxFuture<'_, Result<Option<serde_json::Value>, DatabaseError>>;

    /// The databases in the archive that the cluster is restored from.
    fn list(&self) -> BoxFuture<'_, Result<Vec<DatabaseId>, DatabaseError>>;

    /// The name that is stored beside an archived database.
    fn label(&self, uuid: DatabaseId)
    -> BoxFuture<'_, Result<Option<DatabaseName>, DatabaseError>>;

    /// Lets `group`, which starts from a surviving replica, continue the database's archive.
    fn record_recovery(&self, uuid: DatabaseId, group: GroupId) -> BoxFuture<'_, ()>;

    /// The requests that are stored in the archive, if this node leads the default database.
    fn review_requests(&self) -> Vec<ReviewRequest>;

    /// On the leader of the default database, reads what commands have recorded in the archive.
    fn probe(&self) -> BoxFuture<'_, ()>;

    /// Deletes the request with this name.
    fn remove_request(&self, name: &str) -> BoxFuture<'_, Result<(), DatabaseError>>;

    /// Deletes everything that is archived of a database.
    fn remove(&self, uuid: DatabaseId) -> BoxFuture<'_, Result<(), DatabaseError>>;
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
}

/// The request of [`Operations::download`].
#[derive(Clone, Debug)]
pub struct Download {
    /// The database, or with `None` the default one.
    pub source: Option<DatabaseId>,
    /// The point in time, or with `None` the newest state.
    pub at: Option<SystemTime>,
    /// The group that will continue the archive. A fork has none.
    pub successor: Option<GroupId>,
    /// The file to create.
    pub path: PathBuf,
}

/// The result of [`Operations::download`].
#[derive(Clone, Copy, Debug)]
pub struct Downloaded {
    /// The settings of the restored state.
    pub settings: Option<wal::Settings>,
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
    fn review(&self, verifies: bool) -> BoxFuture<'_, bool>;

    /// Does the periodic work that a sleeping database misses.
    fn maintain(&self) -> BoxFuture<'_, ()>;

    /// Ends the jobs without waiting for a slow store. The replica is closed afterwards.
    fn stop(&self) -> BoxFuture<'_, ()>;
}

//! [`Database`], the handle through which clients and operators use one database.
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `run`, `session` | runs programs here or on the leader |
//! | `routing`, `read_index` | reaches the leader, and retries |
//! | `backup`, `load`, `feed` | moves data in and out |
//! | `admin` | [`Admin`]: the operations of operators |
//! | `group` | [`Group`]: the operations of the host |
//! | `status`, `health`, `sqlite_info` | [`Monitor`]: reports |
//! | `recent` | [`Recent`]: the events and metrics of all nodes |
//! | `archiving`, `restoring` | [`Archiving`], [`Restoring`]: what background jobs need |
//!
//! Long-running methods return boxed futures. An `async fn` would be compiled again,
//! together with all of openraft, in each program that awaits it.
//!
//! Invariants:
//! * An acknowledged write is flushed on a quorum, applied on the leader, and committed by SQLite.
//! * A write that is known not to have committed is routed again until the client's timeout. A
//!   write that may have committed is retried only with an idempotency key; without a key, its
//!   outcome is reported as unknown.
//!
//! This module must never parse SQL or JSON, and never block an async worker.

pub(crate) mod admin;
pub(crate) mod archiving;
pub(crate) mod backup;
pub(crate) mod feed;
pub(crate) mod group;
mod health;
mod load;
mod read_index;
pub(crate) mod recent;
pub(crate) mod restoring;
mod routing;
mod run;
pub(crate) mod session;
mod sqlite_info;
pub(crate) mod status;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use tokio::sync::watch;

use crate::mounts::MountRequest;
use crate::slot::Slot;
use admin::Admin;
use archiving::Archiving;
use backup::{Backup, BackupRequest};
use feed::ChangeFeed;
use group::Group;
use read_index::{READINESS, catch_up_with_leader};
use recent::Recent;
use restoring::Restoring;
use status::Monitor;
use wallaby_runtime::auth::Credentials;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::health::outcomes::Outcomes;
use wallaby_runtime::requests::active_requests::ActiveRequests;
use wallaby_runtime::requests::changes::{FeedError, FeedRequest};
use wallaby_runtime::requests::idempotency_key::IdempotencyKey;
use wallaby_runtime::requests::{LeaderError, LoadOptions, RequestError, SqlResponse};
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::data_dir::scratch::free_bytes;
use wallaby_store::data_dir::upload::Upload;
use wallaby_store::disk::space::{reserve, upload_reserve};
use wallaby_store::snapshot::SnapshotReader;
use wallaby_transport::BoxFuture;

/// A cheap handle to a database. It stays valid while the replica is reopened, and sends each
/// request to the node that must serve it. After the database is closed, requests fail with
/// [`RequestError::OutOfService`].
#[derive(Clone)]
pub struct Database {
    slot: Arc<Slot>,
}

impl Database {
    /// A handle to the database in `slot`.
    #[must_use]
    pub const fn new(slot: Arc<Slot>) -> Self {
        Self { slot }
    }

    /// Makes a transaction fail with `SQLITE_FULL` if it grows the database beyond `bytes` while
    /// this node leads. The limit is neither replicated nor stored.
    pub fn set_size_limit(&self, bytes: Option<u64>) {
        *self.slot.disk_space.size_limit.lock() = bytes;
        // A database above its limit needs the space to delete rows.
        let size = self
            .slot
            .cell
            .get()
            .map_or(0, |replica| replica.store.watches.database_bytes());
        self.tenant()
            .set_size_limit(bytes.map(|bytes| bytes.max(size)));
    }

    /// What the database holds of the process.
    #[must_use]
    pub fn tenant(&self) -> &wallaby_pages::Tenant {
        &self.slot.health.tenant
    }

    /// The operations of operators.
    #[must_use]
    pub fn admin(&self) -> Admin<'_> {
        Admin { slot: &self.slot }
    }

    /// The status and the health of the database.
    #[must_use]
    pub fn monitor(&self) -> Monitor<'_> {
        Monitor { slot: &self.slot }
    }

    /// The recent events and metrics of all nodes.
    #[must_use]
    pub fn recent(&self) -> Recent<'_> {
        Recent { slot: &self.slot }
    }

    /// What the archiver and automatic backups need.
    #[must_use]
    pub fn archiving(&self) -> Archiving<'_> {
        Archiving { slot: &self.slot }
    }

    /// What the host needs to manage the Raft group.
    #[must_use]
    pub fn group(&self) -> Group<'_> {
        Group { slot: &self.slot }
    }

    /// What `--auto-restore` needs.
    #[must_use]
    pub fn restoring(&self) -> Restoring<'_> {
        Restoring { slot: &self.slot }
    }

    /// The configuration that the database was opened with.
    #[must_use]
    pub fn config(&self) -> &DatabaseConfig {
        &self.slot.options
    }

    /// Whether this node has a users file.
    #[must_use]
    pub fn requires_login(&self) -> bool {
        self.slot.resources.authorizer.has_credential_store()
    }

    /// Subscribes to the reason why the database has failed permanently. A failure that reopening
    /// the replica cures does not set it.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.slot.health.watch()
    }

    /// Whether this node is the leader and ready to execute writes.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        let replica = self.slot.replica();
        replica.is_ok_and(|replica| replica.group.consensus.leading().is_some())
            && !self.slot.health.host.start.is_refused()
    }

    /// Waits until this node is the elected leader, also across a reopening of its database.
    /// [`Self::is_leader`] becomes true once the node has applied its predecessor's entries.
    ///
    /// The future uses no timer, and needs no runtime.
    pub fn wait_elected(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.slot.cell.wait_elected())
    }

    /// The outcomes of this node's client requests, from which its health is judged.
    #[must_use]
    pub fn outcomes(&self) -> &Outcomes {
        &self.slot.health.outcomes
    }

    /// The counters of the slot.
    #[must_use]
    pub fn counters(&self) -> &Counters<NodeCounter> {
        &self.slot.resources.counters
    }

    /// The registry of the client requests that this node is serving.
    #[must_use]
    pub fn active_requests(&self) -> &ActiveRequests {
        &self.slot.active_requests
    }

    /// Waits until this node has applied everything that was committed before the call. The commit
    /// index comes from the leader, because the local one may be stale.
    ///
    /// # Errors
    ///
    /// `LeaderNotFound` if no leader confirms an index in time, and `TimedOut` if the index is not
    /// applied in time.
    pub async fn catch_up(&self, timeout: Duration) -> Result<(), RequestError> {
        let deadline = Instant::now() + timeout;
        catch_up_with_leader(&self.slot, &READINESS, timeout, deadline).await
    }

    /// Creates a backup.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]; `Busy` if too many backups are in progress or disk space is
    /// insufficient.
    pub fn backup(&self, request: BackupRequest) -> BoxFuture<'_, Result<Backup, RequestError>> {
        Box::pin(backup::create(&self.slot, request))
    }

    /// Returns a reader over the pages of a consistent snapshot of the database.
    ///
    /// # Errors
    ///
    /// `NotReady` if the database does not exist yet, and `OutOfService` if the node has stopped.
    pub fn snapshot_reader(&self) -> BoxFuture<'_, Result<SnapshotReader, RequestError>> {
        Box::pin(backup::pin_snapshot(&self.slot))
    }

    /// Starts an upload for [`Self::load`].
    ///
    /// # Errors
    ///
    /// `Busy` if disk space is insufficient, `Failed` if the file cannot be created, and `NotReady`
    /// or `OutOfService` if the node is not serving.
    pub async fn upload(&self) -> Result<Upload, RequestError> {
        Upload::begin(self.slot.replica().map(|_| self.config())?, self.tenant()).await
    }

    /// The disk space, in bytes, that all uploads together may use now. This is slightly less than
    /// the limit of a single upload, so that some space remains for the next client.
    ///
    /// # Errors
    ///
    /// `Busy` if free space cannot be determined, and `NotReady` or `OutOfService` if the node is
    /// not serving.
    pub async fn upload_capacity(&self) -> Result<usize, RequestError> {
        let options = self.slot.replica().map(|_| self.config())?;
        let dir = options.data_dir.clone();
        let reserve = reserve(options);
        blocking(move || {
            let free = free_bytes(&dir)?;
            let available = free.saturating_sub(upload_reserve(reserve));
            Ok(usize::try_from(available).unwrap_or(usize::MAX))
        })
        .await
    }

    /// Loads a completed upload. See [`Upload::load_time_max`] for a suitable `timeout`.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]. The data was not loaded unless the error is `Unknown`.
    pub fn load(
        &self,
        upload: Upload,
        options: LoadOptions,
        key: Option<IdempotencyKey>,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<SqlResponse, RequestError>> {
        Box::pin(load::load(
            &self.slot, upload, options, key, timeout, caller,
        ))
    }

    /// Counts the rows that loading the tables of `options` would add, change and remove.
    ///
    /// # Errors
    ///
    /// `InvalidInput` if the load would be rejected for its data, and otherwise as a read.
    pub fn compare_tables(
        &self,
        upload: Upload,
        options: LoadOptions,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<Vec<wallaby_sql::TableDifference>, RequestError>> {
        Box::pin(async move {
            let live = backup::pin_image(&self.slot, caller, timeout);
            let loads = &self.slot.replica()?.loads;
            loads
                .compare(&Arc::new(upload), &options, live, timeout)
                .await
        })
    }

    /// Opens a feed.
    ///
    /// # Errors
    ///
    /// See [`FeedError`]; `Overloaded` if too many feeds are open.
    pub fn changes(&self, request: FeedRequest) -> BoxFuture<'_, Result<ChangeFeed, FeedError>> {
        Box::pin(feed::open(&self.slot, request))
    }

    /// Starts serving a mount on the leader, and returns the bytes to send to it.
    ///
    /// # Errors
    ///
    /// `LeaderNotFound` if this node is not the leader, and `Busy` if too many mounts are
    /// connected.
    pub fn serve_mount(
        &self,
        request: MountRequest,
    ) -> BoxFuture<'_, Result<BoxStream<'static, Bytes>, RequestError>> {
        Box::pin(async move {
            let accepted = self.slot.replica()?.mounts.accept(request).await;
            accepted.map_err(LeaderError::into_request_error)
        })
    }

    /// On the leader, replicates that the webhook's receiver has got a reset for this cluster.
    ///
    /// # Errors
    ///
    /// As for a write.
    pub fn reset_webhook(&self) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let reset = self.slot.replica()?.settings_leader.reset_webhook().await;
            reset.map_err(LeaderError::into_request_error)
        })
    }

    /// On the leader, replicates that the webhook's receiver has all changes up to `index`. After a
    /// failure, the next leader merely delivers some changes again.
    pub fn acknowledge_changes(&self, index: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Ok(replica) = self.slot.replica() {
                replica.settings_leader.acknowledge(index).await;
            }
        })
    }
}

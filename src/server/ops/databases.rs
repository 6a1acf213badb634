//! Archiving, restoring and maintenance for the named databases, which the host calls back.

mod archives;
mod jobs;

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use wallaby_archive::{Mark, Store, timestamp};
use wallaby_host::{
    ArchivedCopy, Catalog, Commit, DatabaseError, DatabaseId, DatabaseName, Download, Downloaded,
    Jobs, Operations, ReviewRequest,
};

use crate::archiver::limits::{Limit, Limits, SMALL_BYTES};
use crate::archiver::policy::{Policy, Root, Schedule};
use crate::archiver::{ArchiveOptions, Archiver, ArchiverHandle};
use crate::maintenance::MaintenanceOptions;
use archives::Archives;
pub use archives::SourceArchive;
use jobs::ReplicaJobs;
use wallaby_replica::Database;
use wallaby_replica::rebuild::FileState;
use wallaby_runtime::memory::MemoryLimit;
use wallaby_runtime::requests::RequestError;
use wallaby_transport::GroupId;

/// The [`Operations`] of `wallaby serve`.
pub struct DatabaseOperations {
    archives: Arc<Archives>,
    limits: Arc<Limits>,
    maintenance: MaintenanceOptions,
    /// Set by [`Self::attach`], because the host is opened with this value.
    default: Arc<OnceLock<Database>>,
    archiver: OnceLock<ArchiverHandle>,
}

impl DatabaseOperations {
    /// `own` is `--archive`.
    #[must_use]
    pub fn new(
        own: Option<(Store, ArchiveOptions)>,
        maintenance: MaintenanceOptions,
        memory: MemoryLimit,
    ) -> Self {
        Self {
            archives: Arc::new(Archives {
                own,
                source: Mutex::default(),
                replaces_original: AtomicBool::new(false),
            }),
            limits: Arc::new(Limits::new(memory)),
            maintenance,
            default: Arc::default(),
            archiver: OnceLock::new(),
        }
    }

    /// Sets the archive from which the cluster has started, if that is not its own, and whether it
    /// replaces the cluster that wrote the data.
    pub fn set_source(&self, source: Option<SourceArchive>, replaces_original: bool) {
        *self.archives.source.lock() = source;
        (self.archives.replaces_original).store(replaces_original, Ordering::Release);
    }

    /// Supplies the default database and its archiver, once the host is open.
    pub fn attach(&self, default: &Database, archiver: Option<&Archiver>) {
        if let Some(archiver) = archiver {
            self.archiver.get_or_init(|| archiver.handle());
        }
        self.default.get_or_init(|| default.clone());
    }

    /// Waits until the default database's commits up to `time` are archived. The host cannot drain
    /// that database as it drains the others.
    async fn await_default(&self, time: wallaby_wal::CommitTime) -> Result<(), DatabaseError> {
        let late = || unavailable("the archive of the default database is behind; try again");
        let database = self.default.get().ok_or_else(late)?;
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        (database.catch_up(DEFAULT_TIMEOUT).await).map_err(unavailable)?;
        let applied = database.archiving().applied_state().map_err(unavailable)?;
        let covers = move |archives: &Archives| archives.covers_default(&applied, time);
        while !self.run(&self.limits.small, covers).await? {
            if Instant::now() >= deadline {
                return Err(late());
            }
            sleep(DEFAULT_POLL).await;
        }
        Ok(())
    }

    fn root(&self) -> Option<Root> {
        let (store, _) = self.archives.own.as_ref()?;
        Some(Root {
            store: store.clone(),
            default: Arc::clone(&self.default),
        })
    }

    async fn run<T: Send + 'static>(
        &self,
        limit: &Limit,
        work: impl FnOnce(&Archives) -> Result<T, wallaby_archive::Error> + Send + 'static,
    ) -> Result<T, DatabaseError> {
        let archives = Arc::clone(&self.archives);
        let result = limit.run(move || work(&archives)).await;
        result.map_err(unavailable)
    }
}

impl Operations for DatabaseOperations {
    fn start(&self, uuid: DatabaseId, catalog: &Catalog, database: &Database) -> Box<dyn Jobs> {
        let archiver = self.archives.own.as_ref().map(|(store, options)| {
            let catalog = catalog.clone();
            let policy = Policy {
                limits: match uuid {
                    // Deletions and revocations must not wait behind the tenants.
                    DatabaseId::CATALOG => Arc::new(Limits::new(database.config().memory)),
                    _ => Arc::clone(&self.limits),
                },
                log_object_bytes: SMALL_BYTES,
                schedule: Schedule::ON_DEMAND,
                claims_cluster_name: false,
                label: Some(Box::new(move || label_of(uuid, &catalog))),
                restarts_log: true,
                root: self.root(),
            };
            // Each upload holds one part in memory.
            let store = store.database(&uuid.to_string()).with_upload_memory(0);
            Archiver::start(database, store, options.clone(), policy)
        });
        let maintenance = Some(self.maintenance).filter(|_| uuid != DatabaseId::CATALOG);
        let maintenance = maintenance.unwrap_or_default();
        Box::new(ReplicaJobs::start(database, archiver, maintenance))
    }

    fn download(
        &self,
        request: Download,
    ) -> BoxFuture<'_, Result<Option<Downloaded>, DatabaseError>> {
        Box::pin(async move {
            let is_fork = request.successor.is_none();
            if self.archives.own.is_none() && (is_fork || self.archives.source.lock().is_none()) {
                let reason = "this operation needs an archive; start the nodes with --archive";
                return Err(DatabaseError::Invalid(reason.to_owned()));
            }
            if request.source.is_none() {
                let time = request.at.map_or_else(timestamp::now, timestamp::of);
                self.await_default(time).await?;
            }
            let archives = Arc::clone(&self.archives);
            let default = self.default.get().cloned();
            let download = move || match default {
                Some(default) => {
                    archives.download(&request, &mut default.restoring().track_download())
                }
                None => archives.download(&request, &mut |_| {}),
            };
            let result = self.limits.downloads.run(download).await;
            result.map_err(|error| match error {
                wallaby_archive::Error::OutOfReach(reason) if is_fork => {
                    DatabaseError::Invalid(reason)
                }
                // An operator can repair the archive, or select a timeline.
                error => unavailable(error),
            })
        })
    }

    fn download_default(&self, path: PathBuf) -> BoxFuture<'_, Result<FileState, DatabaseError>> {
        let mut progress = self.default.get().map(|it| it.restoring().track_download());
        Box::pin(self.run(&self.limits.downloads, move |archives| {
            let mut report = |step: &str| progress.iter_mut().for_each(|report| report(step));
            archives.download_default(&path, &mut report)
        }))
    }

    fn drain_default(&self) -> BoxFuture<'_, Result<(), DatabaseError>> {
        Box::pin(self.await_default(timestamp::now()))
    }

    fn timelines(
        &self,
        source: Option<DatabaseId>,
    ) -> BoxFuture<'_, Result<Option<serde_json::Value>, DatabaseError>> {
        Box::pin(self.run(&self.limits.listings, move |archives| {
            archives.windows(source)
        }))
    }

    fn is_copy(&self) -> BoxFuture<'_, Result<bool, DatabaseError>> {
        Box::pin(self.run(&self.limits.small, Archives::is_copy))
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<DatabaseId>, DatabaseError>> {
        Box::pin(self.run(&self.limits.small, Archives::list))
    }

    fn label(
        &self,
        uuid: DatabaseId,
    ) -> BoxFuture<'_, Result<Option<DatabaseName>, DatabaseError>> {
        Box::pin(self.run(&self.limits.small, move |archives| archives.label(uuid)))
    }

    fn examine(
        &self,
        source: Option<DatabaseId>,
        sought: Vec<Commit>,
    ) -> BoxFuture<'_, Result<Option<ArchivedCopy>, DatabaseError>> {
        Box::pin(self.run(&self.limits.small, move |archives| {
            archives.examine(source, &sought)
        }))
    }

    fn download_earlier_catalog(
        &self,
        group: GroupId,
        path: PathBuf,
    ) -> BoxFuture<'_, Result<bool, DatabaseError>> {
        Box::pin(self.run(&self.limits.downloads, move |archives| {
            archives.download_earlier_catalog(group, &path)
        }))
    }

    fn record_recovery(&self, uuid: DatabaseId, group: GroupId) -> BoxFuture<'_, ()> {
        let archives = Arc::clone(&self.archives);
        let record = move || archives.record_recovery(uuid, group);
        Box::pin(self.limits.small.run(record))
    }

    fn review_requests(&self) -> Vec<ReviewRequest> {
        let request = |mark: &Mark| {
            let database = match mark {
                Mark::Damaged(id) | Mark::Review(_, Some(id)) => Some(id.parse().ok()?),
                Mark::Lost(_) | Mark::Selected(_) | Mark::Review(_, None) => None,
                Mark::Verified => return None,
            };
            Some(ReviewRequest {
                name: mark.file(),
                database,
                is_damaged: matches!(mark, Mark::Damaged(_)),
                selects: matches!(mark, Mark::Selected(_)) && self.archiver.get()?.is_selected(),
            })
        };
        let marks = self.archiver.get().map(ArchiverHandle::marks);
        marks.iter().flatten().filter_map(request).collect()
    }

    fn view(&self) -> Option<wallaby_host::ArchiveView> {
        self.archiver.get()?.view()
    }

    fn record_loss(&self) -> BoxFuture<'_, Result<(), DatabaseError>> {
        Box::pin(self.run(&self.limits.small, |archives| {
            let own = archives.own.as_ref();
            own.map_or(Ok(()), |(store, _)| Mark::Lost(0).create(store))
        }))
    }

    fn find_missing(
        &self,
        expected: Vec<DatabaseId>,
    ) -> BoxFuture<'_, Result<Vec<DatabaseId>, DatabaseError>> {
        Box::pin(self.run(&self.limits.listings, move |archives| {
            archives.find_missing(expected)
        }))
    }

    fn inspect(&self, uuid: DatabaseId) -> BoxFuture<'_, Result<(), DatabaseError>> {
        Box::pin(self.run(&self.limits.listings, move |archives| {
            archives.inspect(uuid)
        }))
    }

    fn probe(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(archiver) = self.archiver.get() {
                archiver.probe().await;
            }
        })
    }

    fn remove_request(&self, name: &str) -> BoxFuture<'_, Result<(), DatabaseError>> {
        let mark = Mark::parse(name);
        Box::pin(self.run(&self.limits.small, move |archives| {
            match (mark, &archives.own) {
                (Some(mark), Some((store, _))) => mark.remove(store).map(drop),
                _ => Ok(()),
            }
        }))
    }

    fn remove(&self, uuid: DatabaseId) -> BoxFuture<'_, Result<(), DatabaseError>> {
        let root = self.root();
        Box::pin(self.run(&self.limits.audits, move |archives| {
            root.as_ref().map_or(Ok(()), Root::check_may_delete)?;
            archives.remove(uuid)
        }))
    }
}

impl fmt::Debug for DatabaseOperations {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("DatabaseOperations")
    }
}

/// The name by which a restore finds a database in the archive.
fn label_of(uuid: DatabaseId, catalog: &Catalog) -> Result<String, RequestError> {
    if uuid == DatabaseId::CATALOG {
        return Ok("_catalog".to_owned());
    }
    let unknown = || RequestError::NotReady("this node's catalog is behind".to_owned());
    Ok(catalog.by_uuid(uuid).ok_or_else(unknown)?.name.to_string())
}

fn unavailable(reason: impl fmt::Display) -> DatabaseError {
    DatabaseError::Unavailable(format!("{reason}"))
}

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(20);
const DEFAULT_POLL: Duration = Duration::from_millis(300);

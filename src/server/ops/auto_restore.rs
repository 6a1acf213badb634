//! Initializes a new cluster from a backup or from the newest state of an archive, for
//! `--auto-restore` and for `wallaby init`.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use wallaby_archive::{
    BackupStore, ClusterName, Origin, SourceFile, Store, Tag, TagKind, Target, TimelineTree,
};
use wallaby_host::DatabaseId;
use wallaby_wal::{CatalogLocation, ClusterId, Settings};

use super::auto_backup::ownership::Label;
use super::background::{BackgroundThread, StopSignal};
use wallaby_replica::order::Order;
use wallaby_replica::{Content, Database, Upload};
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::health::reported::Watchdog;
use wallaby_runtime::requests::RequestError;

/// Where the database comes from.
pub enum RestoreSource {
    /// An archive that must contain data.
    Archive(Store),
    /// The archive that this cluster also writes. If it is empty, a new cluster starts empty.
    OwnArchive(Store),
    /// A local SQLite or SQL file, optionally compressed with gzip.
    File(std::path::PathBuf),
    /// Such a file in an object store.
    BackupStore(BackupStore),
}

impl RestoreSource {
    /// The cluster name that the source records. Blocks.
    ///
    /// # Errors
    ///
    /// The source cannot be read.
    pub fn cluster_name(&self) -> Result<Option<ClusterName>, wallaby_archive::Error> {
        match self {
            Self::File(_) => Ok(None),
            Self::BackupStore(store) => {
                Ok(store.head("")?.and_then(|stored| Label::of(&stored)?.name))
            }
            Self::Archive(store) | Self::OwnArchive(store) => ClusterName::of(store),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum AutoRestoreError {
    #[error(transparent)]
    Archive(#[from] wallaby_archive::Error),
    #[error(transparent)]
    Node(#[from] RequestError),
    #[error("cannot read the backup: {0}")]
    Read(#[from] io::Error),
    #[error("{0}")]
    Sql(String),
    #[error("the backup is empty")]
    Empty,
    #[error("the nodes have no data and the archive is empty; check that the volumes are mounted")]
    EmptyArchive,
    #[error("the archived cluster required a login, but --auth is missing")]
    MissingAuth,
    #[error("the --archive {0} already has data, which the source of --auto-restore may lack")]
    UsedArchive(String),
}

/// Restores the database once this node leads, unless another leader does so first. Retries until
/// it succeeds. A source that records a cluster name must have `name`. The cluster's `archive` must
/// be the source, or be empty. Requires a Tokio runtime.
#[must_use]
pub fn restore(
    database: &Database,
    source: RestoreSource,
    archive: Option<Store>,
    name: Option<ClusterName>,
    replaces_original: bool,
) -> BackgroundThread {
    let pending = Problem::warning(
        "the node serves no data until the leader has completed the restore",
        "Wait for the restore; `wallaby status` shows its progress.",
    );
    database.monitor().report(Check::AutoRestore, Some(pending));
    database.restoring().set_pending(true);
    let task = Task {
        database: database.clone(),
        source,
        archive,
        name,
        replaces_original,
        runtime: Handle::current(),
    };
    BackgroundThread::start("auto-restore", move |stop_signal| task.run(stop_signal))
}

struct Task {
    database: Database,
    source: RestoreSource,
    archive: Option<Store>,
    name: Option<ClusterName>,
    replaces_original: bool,
    runtime: Handle,
}

impl Task {
    fn run(self, stop_signal: &StopSignal) {
        let mut next_attempt = Instant::now();
        // Polling goes on between the attempts, because an operator's load also ends the wait.
        while stop_signal.wait(POLL_INTERVAL) {
            let is_due = Instant::now() >= next_attempt;
            let result = match self.is_untouched() {
                Ok(false) => Ok(()),
                Ok(true) if is_due && self.database.is_leader() => self.attempt(),
                Ok(true) | Err(_) => continue,
            };
            let Err(error) = result else {
                // The next start would find that the restore is done.
                let dir = &self.database.config().data_dir;
                drop(Order::update(dir, |order| order.restores = false));
                self.database.monitor().report(Check::AutoRestore, None);
                self.database.restoring().set_pending(false);
                return;
            };
            let remedy = match error {
                AutoRestoreError::Archive(wallaby_archive::Error::OtherCluster { .. }) => {
                    NAME_REMEDY
                }
                AutoRestoreError::MissingAuth => AUTH_REMEDY,
                AutoRestoreError::UsedArchive(_) => ARCHIVE_REMEDY,
                _ => REMEDY,
            };
            let problem = Problem::critical(format!("the restore has failed: {error}"), remedy);
            self.database
                .monitor()
                .report(Check::AutoRestore, Some(problem));
            next_attempt = Instant::now() + RETRY_DELAY;
        }
    }

    fn is_untouched(&self) -> Result<bool, RequestError> {
        self.runtime
            .block_on(self.database.restoring().is_untouched())
    }

    fn attempt(&self) -> Result<(), AutoRestoreError> {
        let cause = format!("the restore has made no progress for {HANG_TIMEOUT:?}");
        let watchdog = self.database.monitor().watchdog(
            Check::AutoRestore,
            HANG_TIMEOUT,
            Problem::critical(cause, REMEDY),
        );
        ClusterName::check(self.source.cluster_name()?.as_ref(), self.name.as_ref())?;
        self.check_archive()?;
        let (upload, archived) = match &self.source {
            RestoreSource::File(path) => (self.copy(SourceFile::open(path)?, &watchdog)?, None),
            RestoreSource::BackupStore(store) => match store.file() {
                Some(path) => (self.copy(SourceFile::open(path)?, &watchdog)?, None),
                None => (self.copy(store.get("")?, &watchdog)?, None),
            },
            RestoreSource::Archive(store) => {
                if self.replaces_original {
                    self.check_auth(store)?;
                }
                self.download(&TimelineTree::load(&store.cached())?, &watchdog)?
            }
            RestoreSource::OwnArchive(store) => {
                let tree = TimelineTree::load(&store.cached())?;
                if self.database.config().awaits_init && !store.has_data()? {
                    return Err(AutoRestoreError::EmptyArchive);
                } else if tree.is_empty() {
                    tracing::info!("the archive is empty; starting with an empty database");
                    // The load tells the other nodes that the restore is over.
                    let empty =
                        self.copy(&*wallaby_replica::Archiving::empty_database(), &watchdog)?;
                    drop(watchdog);
                    return self.load(empty, None);
                }
                self.check_auth(store)?;
                let downloaded = self.download(&tree, &watchdog)?;
                self.record_branch_point(&tree)?;
                downloaded
            }
        };
        // The load itself has a timeout that scales with its size.
        drop(watchdog);
        self.load(upload, archived)?;
        let restoring = self.database.restoring();
        restoring.record_event("restored at the start of the cluster");
        let foreign_keys = self.database.monitor().status().foreign_keys;
        let change_capture = self
            .database
            .monitor()
            .change_status()?
            .enabled_index
            .is_some();
        tracing::info!(foreign_keys, change_capture, "the database is restored");
        Ok(())
    }

    /// Keeps a cluster that has lost its volumes from returning to its first data, if the flag
    /// still names the backup or the former archive from which it once started.
    fn check_archive(&self) -> Result<(), AutoRestoreError> {
        if let Some(archive) = &self.archive
            && !matches!(self.source, RestoreSource::OwnArchive(_))
            && archive.has_data()?
        {
            return Err(AutoRestoreError::UsedArchive(archive.url().to_owned()));
        }
        Ok(())
    }

    /// Keeps the successor of a cluster with users from serving anyone by mistake.
    fn check_auth(&self, source: &Store) -> Result<(), AutoRestoreError> {
        let is_decided = self.database.requires_login() || self.database.config().is_auth_off;
        if !is_decided && Origin::of(source)?.is_some_and(|origin| origin.requires_login) {
            return Err(AutoRestoreError::MissingAuth);
        }
        Ok(())
    }

    /// Restores the default timeline into an upload.
    fn download(
        &self,
        tree: &TimelineTree,
        watchdog: &Watchdog,
    ) -> Result<(Upload, Option<Settings>), AutoRestoreError> {
        let path = self.database.config().data_dir.join(SCRATCH);
        // A failed attempt may have left the file.
        drop(std::fs::remove_file(&path));
        let mut progress = self.database.restoring().track_download();
        let restored = wallaby_archive::restore(tree, None, Target::Newest, &path, &mut |step| {
            progress(step);
            watchdog.reset();
        })?;
        let upload = self
            .runtime
            .block_on(self.database.restoring().adopt(path))?;
        for warning in &restored.warnings {
            tracing::warn!("restore: {warning}");
        }
        let timeline = restored.timeline;
        let last_commit = wallaby_archive::timestamp::text(restored.time);
        tracing::info!(%timeline, last_commit, "downloaded the archived database");
        Ok((upload.verified(), Some(tree.with_origin(restored.settings))))
    }

    /// Tells the leader that starts this cluster's timeline, possibly another node, its parent.
    fn record_branch_point(&self, tree: &TimelineTree) -> Result<(), AutoRestoreError> {
        let parent = tree.choose(None)?;
        let index = parent.head.map_or(0, |head| head.data_index());
        let kind = TagKind::Restored(self.database.archiving().applied_state()?.cluster);
        // A read-only store must not prevent recovery. The settings name the parent too.
        if let Err(error) = Tag::create(&parent.store, index, kind) {
            tracing::warn!(%error, "cannot record the restore in the archive");
        }
        Ok(())
    }

    /// The first named databases can reach the archive before the setting that locates their
    /// catalog. Any location in another cluster makes the host restore them.
    fn with_catalog(
        &self,
        settings: Option<Settings>,
    ) -> Result<Option<Settings>, wallaby_archive::Error> {
        let mut known = settings.unwrap_or_default();
        let is_database = |id: &String| id.parse::<DatabaseId>().is_ok();
        if let RestoreSource::Archive(store) | RestoreSource::OwnArchive(store) = &self.source
            && known.catalog.is_none()
            && store.database_ids()?.iter().any(is_database)
        {
            let cluster = ClusterId(1);
            let group = ClusterId(1);
            known.catalog = Some(CatalogLocation { cluster, group });
            return Ok(Some(known));
        }
        Ok(settings)
    }

    fn copy(&self, mut backup: impl Read, watchdog: &Watchdog) -> Result<Upload, AutoRestoreError> {
        let mut upload = self.runtime.block_on(self.database.upload())?;
        let mut chunk = vec![0; 1 << 20];
        loop {
            let bytes = backup.read(&mut chunk)?;
            if bytes == 0 {
                return Ok(upload);
            }
            upload = self.runtime.block_on(upload.push(&chunk[..bytes]))?;
            watchdog.reset();
        }
    }

    /// Loads a backup, together with the settings if it comes from an archive.
    fn load(&self, upload: Upload, archived: Option<Settings>) -> Result<(), AutoRestoreError> {
        let upload = self.runtime.block_on(upload.finish())?;
        if upload.content()? == Content::Empty {
            return Err(AutoRestoreError::Empty);
        }
        let settings = self.with_catalog(archived)?;
        let reply = self
            .runtime
            .block_on(
                self.database
                    .restoring()
                    .load(upload, settings, LOAD_TIMEOUT),
            )?
            .reply;
        match reply.errors().next().map(ToString::to_string) {
            Some(error) => Err(AutoRestoreError::Sql(error)),
            None if self.is_untouched()? => Err(AutoRestoreError::Empty),
            None => Ok(()),
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(5);
const HANG_TIMEOUT: Duration = Duration::from_secs(45);
/// In addition to the time that the size of the backup requires.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// A node deletes files with this prefix when it starts.
const SCRATCH: &str = "scratch-auto-restore";
const REMEDY: &str = "Fix the source or the access to it; the leader keeps retrying. \
                      Alternatively, load another state with `wallaby restore`.";
const ARCHIVE_REMEDY: &str = "To recover the cluster that wrote that archive, restart the nodes \
                              with its URL in --auto-restore. To start from the other source, \
                              restart them with a new --archive URL.";
const AUTH_REMEDY: &str = "Restart the nodes with the users file, or with `--auth off` to give \
                           every client full access.";
const NAME_REMEDY: &str = "To recover that cluster, restart with its --cluster-name. To make a \
                           copy of it, start empty nodes with another --archive and \
                           --auto-backup, and run `wallaby init --copy`.";

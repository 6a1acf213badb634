//! Opens the archive and the backup locations. This happens before the node starts, so that an
//! invalid URL is reported immediately.

use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use tokio::runtime::Handle;
use wallaby_archive::{ArchiveKey, BackupAddress, BackupStore, Relay, Store, redact};
use wallaby_host::HostConfig;
use wallaby_ops::{
    ArchiveOptions, Archiver, AutoBackupOptions, BackgroundThread, DatabaseOperations,
    MaintenanceOptions, RestoreSource, SourceArchive,
};
use wallaby_pages::StartLock;
use wallaby_replica::Database;
use wallaby_runtime::health::checks::{Check, Problem};

use crate::cli::backup_config::{self, RestoreFrom};
use crate::cli::store_flags::{RestoreConfig, StoreConfig};

/// The external storage of a node: upload destinations and the restore source.
pub(crate) struct Stores {
    archive: Option<(Store, ArchiveOptions)>,
    backup: Option<(BackupStore, AutoBackupOptions)>,
    restore: Option<RestoreSource>,
    restore_config: RestoreConfig,
    restorer: Arc<Restorer>,
    /// A parameter of a URL that the node ignores.
    ignored: Option<wallaby_archive::Error>,
}

impl Stores {
    /// Opens the configured locations. The restore source is used only on a new node, or if a
    /// restore is still pending.
    ///
    /// # Errors
    ///
    /// A URL or a key file is invalid, or the backup to restore is missing.
    pub(crate) fn open(
        config: StoreConfig,
        (data_dir, is_pending): (&Path, bool),
        maintenance: MaintenanceOptions,
        host: &mut HostConfig,
    ) -> Result<Self, wallaby_archive::Error> {
        // An upgrade must not stop nodes that an earlier release has let start with such a URL.
        let has_data = data_dir.join(StartLock::FILE_NAME).exists();
        let ignored = match config.check_parameters() {
            Err(error) if !has_data => return Err(error),
            checked => checked.err(),
        };
        let key = config.archive_key.as_deref().map(ArchiveKey::read);
        let key = key.transpose()?;
        let store = config.archive.as_deref().map(Store::create).transpose()?;
        let store = store.map(|store| store.with_key(key).with_limit(config.archive_rate));
        // A node that has data starts nevertheless, and its check `archive` fails.
        store.iter().filter(|_| !has_data).try_for_each(check_key)?;
        let archive = store.clone().map(|store| (store, config.archive_options));
        let current = move || Some(backup_config::backup(&config.backup_file).ok()?.address);
        let backup = config.backup.map(|config| {
            BackupStore::open(&config.address, current).map(|backup_store| (backup_store, config))
        });
        if let Some((_, options)) = &archive {
            host.databases.deleted_retention = options.retention.period;
        }
        let operations = Arc::new(DatabaseOperations::new(
            archive.clone(),
            maintenance,
            host.memory,
        ));
        host.databases.operations = Some(Arc::clone(&operations) as _);
        let restorer = Arc::new(Restorer {
            archive: store,
            operations,
            node: OnceLock::new(),
            task: Mutex::default(),
        });
        let mut restore_config = config.restore;
        restore_config.is_done |= !is_pending && has_data;
        let backup = backup.transpose()?;
        log_access("--archive", archive.as_ref().and_then(|it| it.0.access()));
        log_access(
            "--auto-backup",
            backup.as_ref().and_then(|it| it.0.access()),
        );
        Ok(Self {
            archive,
            backup,
            restore: restorer.open(&restore_config)?,
            restore_config,
            restorer,
            ignored,
        })
    }

    /// Serves the archive to the commands of administrators.
    pub(crate) fn relay(&self) -> Option<Relay> {
        let (store, options) = self.archive.as_ref()?;
        Some(Relay::new(store.clone(), options.cluster_name.clone()))
    }

    /// Whether the initial database comes from a restore.
    pub(crate) const fn restores(&self) -> bool {
        self.restore.is_some()
    }

    /// The archive that a new cluster would start from without `wallaby init`.
    pub(crate) fn unattended_source(&self) -> Option<Store> {
        match self.restore.as_ref()? {
            RestoreSource::Archive(store) | RestoreSource::OwnArchive(store) => Some(store.clone()),
            RestoreSource::File(_) | RestoreSource::BackupStore(_) => None,
        }
    }

    /// The owner of the restore, through which `wallaby init` can name another source.
    pub(crate) fn restorer(&self) -> Arc<Restorer> {
        Arc::clone(&self.restorer)
    }

    /// Starts the background tasks. They run until the returned handles are dropped, and the
    /// restore until [`Restorer::stop`].
    pub(crate) fn start(self, database: &Database) -> (Option<Archiver>, Option<BackgroundThread>) {
        let problem = self.ignored.map(|error| {
            let remedy = "The node ignores the parameter. Restart it with a correct URL; it would \
                          not start with this one after a wipe.";
            Problem::warning(error.to_string(), remedy)
        });
        database.monitor().report(Check::ArchiveUrl, problem);
        let upload_bytes = database.config().memory.upload_bytes();
        let archiver = self.archive.map(|(store, options)| {
            wallaby_ops::archive(database, store.with_upload_memory(upload_bytes), options)
        });
        self.restorer.operations.attach(database, archiver.as_ref());
        let backup = self.backup.map(|(backup_store, options)| {
            wallaby_ops::back_up(
                database,
                backup_store.with_upload_memory(upload_bytes),
                options,
            )
        });
        self.restorer
            .start(database, self.restore, self.restore_config);
        self.restorer
            .node
            .get_or_init(|| (database.clone(), Handle::current()));
        (archiver, backup)
    }
}

/// Fails where a start would, without changing a store, and logs how each bucket is reached.
///
/// # Errors
///
/// A URL or a key file is invalid, or contradicts the environment.
pub(crate) fn check(config: &StoreConfig) -> Result<(), wallaby_archive::Error> {
    config.check_parameters()?;
    let key = config.archive_key.as_deref().map(ArchiveKey::read);
    let key = key.transpose()?;
    if let Some(url) = &config.archive {
        match Store::open(url) {
            // The start creates the directory.
            Err(wallaby_archive::Error::File { .. }) => {}
            store => {
                let store = store?.with_key(key);
                log_access("--archive", store.access());
                check_key(&store)?;
            }
        }
    }
    let backup = config.backup.as_ref().map(|options| &options.address);
    if let Some(address @ BackupAddress::S3 { .. }) = backup {
        let store = BackupStore::open(address, || None)?;
        log_access("--auto-backup", store.access());
    }
    Ok(())
}

/// Rejects a key that a new archive would not accept. The health checks report any other failure.
fn check_key(store: &Store) -> Result<(), wallaby_archive::Error> {
    match store.settled_key() {
        Err(error @ wallaby_archive::Error::NoIdentity) => Err(error),
        _ => Ok(()),
    }
}

fn log_access(flag: &str, access: Option<&str>) {
    if let Some(access) = access {
        tracing::info!("{flag} uses {access}");
    }
}

/// Owns the restore of a new cluster's initial data.
pub(crate) struct Restorer {
    /// The node's own archive.
    pub(crate) archive: Option<Store>,
    operations: Arc<DatabaseOperations>,
    /// The default database, and the runtime for the restore.
    node: OnceLock<(Database, Handle)>,
    task: Mutex<Option<BackgroundThread>>,
}

impl Restorer {
    /// The default database. Blocks until the node has started.
    pub(crate) fn database(&self) -> &Database {
        &self.node.wait().0
    }

    /// Starts the restore of `config`, if it has a source, in place of the current one. Blocks.
    pub(crate) fn replace(&self, config: RestoreConfig) -> Result<(), wallaby_archive::Error> {
        let (database, runtime) = self.node.wait();
        let source = self.open(&config)?;
        self.stop();
        database.monitor().report(Check::AutoRestore, None);
        database.restoring().set_pending(false);
        let _runtime = runtime.enter();
        self.start(database, source, config);
        Ok(())
    }

    /// Tells a running restore to stop.
    pub(crate) fn stop(&self) {
        self.task
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
    }

    /// Opens the source of the default database, if that needs one. The named databases are told
    /// in any case, because they are restored later, possibly after a restart.
    fn open(
        &self,
        config: &RestoreConfig,
    ) -> Result<Option<RestoreSource>, wallaby_archive::Error> {
        let own_url = self.archive.as_ref().map(Store::url);
        let other = match &config.from {
            Some(RestoreFrom::Archive(address)) if own_url != Some(&redact(address)) => {
                Some(SourceArchive {
                    address: address.clone(),
                    key: config.key.clone(),
                    cluster_name: config.name.clone(),
                })
            }
            _ => None,
        };
        self.operations
            .set_source(other, config.replaces_original());
        match config.from.clone().filter(|_| !config.is_done) {
            Some(from) => source(from, config.key.as_deref(), self.archive.as_ref()),
            None => Ok(None),
        }
    }

    fn start(&self, database: &Database, source: Option<RestoreSource>, config: RestoreConfig) {
        let task = source.map(|source| {
            let own = self.archive.clone();
            let replaces_original = config.replaces_original();
            wallaby_ops::restore(database, source, own, config.name, replaces_original)
        });
        *self.task.lock().unwrap_or_else(PoisonError::into_inner) = task;
    }
}

/// Opens the source of a restore. Returns `None` if the cluster is to start without it.
pub(crate) fn source(
    from: RestoreFrom,
    key: Option<&Path>,
    own: Option<&Store>,
) -> Result<Option<RestoreSource>, wallaby_archive::Error> {
    let (address, continue_on_failure) = match from {
        RestoreFrom::Archive(address) => {
            let key = key.map(ArchiveKey::read).transpose()?;
            if let Some(own) = own.filter(|own| own.url() == redact(&address)) {
                return Ok(Some(RestoreSource::OwnArchive(own.clone().with_key(key))));
            }
            let store = Store::open_configured(&address)?.with_key(key);
            return Ok(Some(RestoreSource::Archive(store)));
        }
        RestoreFrom::File(file) => {
            return match file.metadata() {
                Ok(_) => Ok(Some(RestoreSource::File(file))),
                Err(source) => Err(wallaby_archive::Error::File { file, source }),
            };
        }
        RestoreFrom::BackupStore(address, continue_on_failure) => (address, continue_on_failure),
    };
    let backup_store = BackupStore::open(&address, || None)?;
    // Starting an empty cluster instead requires an explicit `continue_on_failure`.
    match backup_store.get("").map(drop) {
        Err(error) if continue_on_failure => {
            tracing::warn!(
                %error,
                "cannot download the --auto-restore backup; starting without it"
            );
            Ok(None)
        }
        found => found.map(|()| Some(RestoreSource::BackupStore(backup_store))),
    }
}

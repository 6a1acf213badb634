//! Opens the archive and the backup locations. This happens before the node starts, so that an
//! invalid URL is reported immediately.

use std::path::Path;
use std::sync::Arc;

use wallaby_archive::{ArchiveKey, BackupStore, ClusterName, Store};
use wallaby_host::HostConfig;
use wallaby_ops::{
    ArchiveOptions, Archiver, AutoBackupOptions, BackgroundThread, DatabaseOperations,
    MaintenanceOptions, RestoreSource, SourceArchive,
};
use wallaby_pages::StartLock;
use wallaby_replica::Database;

use crate::cli::backup_config::RestoreFrom;
use crate::cli::store_flags::StoreConfig;

/// The external storage of a node: upload destinations and the restore source.
pub(crate) struct Stores {
    archive: Option<(Store, ArchiveOptions)>,
    backup: Option<(BackupStore, AutoBackupOptions)>,
    restore: Option<RestoreSource>,
    restore_name: Option<ClusterName>,
    replaces_original: bool,
    /// Named databases are restored later than the default one, possibly after a restart.
    source: Option<SourceArchive>,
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
        data_dir: &Path,
    ) -> Result<Self, wallaby_archive::Error> {
        let key = config.archive_key.as_deref().map(ArchiveKey::read);
        let key = key.transpose()?;
        let archive = config.archive.as_deref().map(Store::create).transpose()?;
        let archive = archive.map(|store| store.with_key(key).with_limit(config.archive_rate));
        let backup = config.backup.map(|config| {
            BackupStore::open(&config.address).map(|backup_store| (backup_store, config))
        });
        let is_pending = data_dir.join(wallaby_ops::RESTORE_PENDING).exists();
        let is_new = is_pending || !data_dir.join(StartLock::FILE_NAME).exists();
        let own_url = archive.as_ref().map(Store::url);
        let other = match &config.restore {
            Some(RestoreFrom::Archive(address))
                if own_url != Some(&wallaby_archive::redact(address)) =>
            {
                Some(SourceArchive {
                    address: address.clone(),
                    key: config.restore_key.clone(),
                    cluster_name: config.restore_name.clone(),
                })
            }
            _ => None,
        };
        let restore = config.restore.filter(|_| is_new);
        let restore = restore
            .map(|from| source(from, config.restore_key.as_deref(), archive.as_ref()))
            .transpose()?;
        Ok(Self {
            archive: archive.map(|store| (store, config.archive_options)),
            backup: backup.transpose()?,
            restore: restore.flatten(),
            restore_name: config.restore_name,
            replaces_original: config.replaces_original,
            source: other,
        })
    }

    /// Whether the initial database comes from a restore.
    pub(crate) const fn restores(&self) -> bool {
        self.restore.is_some()
    }

    /// Gives the named databases of a host their archive and their maintenance.
    pub(crate) fn install(
        &mut self,
        host: &mut HostConfig,
        maintenance: MaintenanceOptions,
    ) -> Arc<DatabaseOperations> {
        if let Some((_, options)) = &self.archive {
            host.databases.deleted_retention = options.retention.period;
        }
        let own = self.archive.clone();
        let source = self.source.take();
        let operations = Arc::new(DatabaseOperations::new(
            own,
            source,
            self.replaces_original,
            maintenance,
            host.memory,
        ));
        host.databases.operations = Some(Arc::clone(&operations) as _);
        operations
    }

    /// Starts the background tasks. They run until the returned handles are dropped.
    pub(crate) fn start(
        self,
        database: &Database,
        operations: &DatabaseOperations,
    ) -> (Option<Archiver>, Vec<BackgroundThread>) {
        let upload_bytes = database.config().memory.upload_bytes();
        let own = self.archive.as_ref().map(|(store, _)| store.clone());
        let archiver = self.archive.map(|(store, options)| {
            wallaby_ops::archive(database, store.with_upload_memory(upload_bytes), options)
        });
        operations.attach(database, archiver.as_ref());
        let backup = self.backup.map(|(backup_store, options)| {
            wallaby_ops::back_up(
                database,
                backup_store.with_upload_memory(upload_bytes),
                options,
            )
        });
        let restore = self.restore.map(|from| {
            wallaby_ops::restore(
                database,
                from,
                own,
                self.restore_name,
                self.replaces_original,
            )
        });
        (archiver, backup.into_iter().chain(restore).collect())
    }
}

fn source(
    from: RestoreFrom,
    key: Option<&Path>,
    own: Option<&Store>,
) -> Result<Option<RestoreSource>, wallaby_archive::Error> {
    let (address, continue_on_failure) = match from {
        RestoreFrom::Archive(address) => {
            let key = key.map(ArchiveKey::read).transpose()?;
            let store = Store::open(&address)?.with_key(key);
            if own.is_some_and(|own| own.url() == store.url()) {
                return Ok(Some(RestoreSource::OwnArchive(store)));
            }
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
    let backup_store = BackupStore::open(&address)?;
    // Starting an empty cluster instead requires an explicit `continue_on_failure`.
    match backup_store.get().map(drop) {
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

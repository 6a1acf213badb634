//! The stores outside the cluster: opened before the node, so that a wrong address is said at once.

use std::path::Path;

use archive::{self, ArchiveKey, Place, Store};
use node::Node;
use ops::{self, ArchiveOptions, AutoBackupOptions, Background, RestoreSource};
use pages::StartLock;

use crate::cli::backup_file::RestoreFrom;
use crate::cli::store_flags::StoreConfig;

/// What is sent there, and fetched from there.
pub(crate) struct Stores {
    archive: Option<(Store, ArchiveOptions)>,
    backup: Option<(Place, AutoBackupOptions)>,
    restore: Option<RestoreSource>,
}

impl Stores {
    /// Opens what the flags name. Only a new node restores anything.
    ///
    /// # Errors
    ///
    /// An address is none, or the backup to begin with is not there.
    pub(crate) fn open(config: StoreConfig, data_dir: &Path) -> Result<Self, archive::Error> {
        let key = config.archive_key.as_deref().map(ArchiveKey::read);
        let key = key.transpose()?;
        let archive = config.archive.as_deref().map(Store::create).transpose()?;
        let archive = archive.map(|store| store.with_key(key).with_limit(config.archive_rate));
        let backup = config
            .backup
            .map(|it| Place::open(&it.address).map(|place| (place, it)));
        let is_pending = data_dir.join(ops::RESTORE_PENDING).exists();
        let is_new = is_pending || !data_dir.join(StartLock::FILE_NAME).exists();
        let restore = config.restore.filter(|_| is_new);
        let restore = restore
            .map(|from| source(from, config.restore_key.as_deref(), archive.as_ref()))
            .transpose()?;
        Ok(Self {
            archive: archive.map(|store| (store, config.archive_options)),
            backup: backup.transpose()?,
            restore: restore.flatten(),
        })
    }

    /// Whether the database is to come from one of them.
    pub(crate) const fn restores(&self) -> bool {
        self.restore.is_some()
    }

    /// Starts what uses them, until the result is dropped.
    pub(crate) fn start(self, node: &Node) -> Vec<Background> {
        let archive = self
            .archive
            .map(|(store, options)| ops::archive(node, store, options));
        let backup = self
            .backup
            .map(|(place, options)| ops::back_up(node, place, options));
        let restore = self.restore.map(|from| ops::restore(node, from));
        let started = archive.into_iter().flatten();
        started.chain(backup).chain(restore).collect()
    }
}

fn source(
    from: RestoreFrom,
    key: Option<&Path>,
    own: Option<&Store>,
) -> Result<Option<RestoreSource>, archive::Error> {
    let (address, goes_on) = match from {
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
                Err(source) => Err(archive::Error::File { file, source }),
            };
        }
        RestoreFrom::Place(address, goes_on) => (address, goes_on),
    };
    let place = Place::open(&address)?;
    // Nobody wants an empty cluster in its stead, unless he says so.
    match place.get().map(drop) {
        Err(error) if goes_on => {
            tracing::warn!(%error, "the node starts without the backup");
            Ok(None)
        }
        found => found.map(|()| Some(RestoreSource::Place(place))),
    }
}

//! The owner of this node's copy of the replicated [`Settings`].
//!
//! There is one way to change them. A [`Change`] is proposed on the leader, and the writer thread
//! adds the resulting record to its next commit. The fence accepts that commit only on the state
//! that the record was derived from. Every node then publishes the record as it applies the entry.
//!
//! The file `settings` is saved before each checkpoint record. It may be ahead of that record,
//! which is harmless because redo passes through the same records again. Its layout:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | magic | `WBST` |
//! | 4 | n | record | see [`Settings`] and [`VersionVector`] |
//! | 4+n | 4 | checksum | CRC-32 of all preceding bytes, little-endian |

pub(crate) mod commit_clock;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::data_dir::identity::write_durably;
use crate::disk::space::reserve;
use crate::settings::commit_clock::CommitClock;
use crate::snapshot::manifest::Manifest;
use wallaby_pages::{CheckpointRecord, DiskTarget, disk_call};
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::error::{Error, REBUILD};
use wallaby_sql::{Capture, CaptureLimits, SecureDelete};
use wallaby_wal::{
    CatalogLocation, ClusterId, ClusterVersion, Delta, Departures, MountLease, RestoredFrom,
    SessionSecret, Settings, VersionVector,
};

/// A change to the settings.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Change {
    /// Starts change data capture, unless it is running.
    EnableCapture,
    /// Keeps the webhook's position, so that its receiver later learns of the gap.
    DisableCapture,
    /// Enables capture. The first delivery starts after the entry that carries this change, with
    /// the indexes of this cluster.
    StartWebhook(ClusterId),
    /// The webhook's receiver has been told that the indexes are now those of this cluster.
    ResetWebhook(ClusterId),
    /// The webhook's receiver has everything up to this index.
    Acknowledge(u64),
    /// Has no effect if there is a secret.
    CreateSecret(SessionSecret),
    /// Has no effect unless the epoch is the next one.
    MountLease(MountLease),
    /// Has no effect unless the location is `from`.
    Catalog {
        /// The location that the change expects to replace.
        from: Option<CatalogLocation>,
        /// The new location.
        to: CatalogLocation,
    },
    /// Replaces the record of the voters that were reaped or have left.
    Departures(Option<Departures>),
    /// A recovery has replaced a cluster, and left these voters behind. Has an effect only once.
    Recovered(ClusterId, Option<Departures>),
    /// Raises the cluster version to that of this release.
    FinalizeUpgrade,
    /// Replaces the identity, and `loaded_from` if one is given, if the database has an identity.
    Identity(ClusterId, Option<ClusterId>),
    /// Records or forgets the ID of the mounted application.
    MountFile(Option<u64>),
    /// Data is loaded. What was on in its archive is turned on. The lease of the mounts gets a new
    /// epoch, which fences and restarts the holder's command.
    Load {
        /// Whether the archived database enforced foreign keys. Its applications rely on either.
        foreign_keys: Option<bool>,
        /// The value for `PRAGMA secure_delete`, if that is off.
        secure_delete: u8,
        /// Whether to start change data capture.
        capture: bool,
        /// The catalog to adopt, unless the database has one.
        catalog: Option<CatalogLocation>,
        /// The archived state that the data comes from, if any.
        restored_from: Option<RestoredFrom>,
        /// The identity to adopt, if the database has one.
        identity: Option<ClusterId>,
        /// The ID of the mounted application, unless the database has one.
        mount_file: Option<u64>,
    },
}

impl Change {
    /// The change for a load, with the settings of the archive that it comes from, if any.
    pub fn load(archived: Option<Settings>) -> Self {
        let foreign_keys = archived.map(|settings| settings.foreign_keys == Some(true));
        let archived = archived.unwrap_or_default();
        Self::Load {
            foreign_keys,
            secure_delete: archived.secure_delete,
            capture: archived.capture_index.is_some(),
            catalog: archived.catalog,
            restored_from: archived.restored_from,
            identity: archived.identity,
            mount_file: archived.mount_file,
        }
    }

    fn applied_to(self, mut settings: Settings) -> Settings {
        let start = |index: Option<u64>| index.or(Some(Settings::THIS_ENTRY));
        match self {
            Self::EnableCapture => settings.capture_index = start(settings.capture_index),
            Self::DisableCapture => settings.capture_index = None,
            Self::StartWebhook(cluster) => {
                settings
                    .webhook_cluster
                    .get_or_insert(cluster.fingerprint());
                settings.capture_index = start(settings.capture_index);
                settings.webhook_index = start(settings.webhook_index);
            }
            Self::ResetWebhook(cluster) => settings.webhook_cluster = Some(cluster.fingerprint()),
            Self::Acknowledge(index) => {
                settings.webhook_index = settings.webhook_index.map(|known| known.max(index));
            }
            Self::CreateSecret(secret) => {
                settings.session_secret = settings.session_secret.or(Some(secret));
            }
            Self::MountLease(next) => {
                if next.epoch == settings.mount_lease.epoch.wrapping_add(1) {
                    settings.mount_lease = next;
                }
            }
            Self::Catalog { from, .. } if from != settings.catalog => {}
            Self::Catalog { to, .. } => settings.catalog = Some(to),
            Self::Departures(departures) => settings.departures = departures,
            Self::Recovered(from, _) if settings.predecessors.contains(&from.fingerprint()) => {}
            Self::Recovered(from, departures) => {
                settings.predecessors.rotate_right(1);
                settings.predecessors[0] = from.fingerprint();
                settings.departures = departures;
            }
            Self::FinalizeUpgrade => settings.cluster_version = Some(ClusterVersion::CURRENT),
            Self::Identity(..) if settings.identity.is_none() => {}
            Self::Identity(identity, origin) => {
                settings.identity = Some(identity);
                settings.loaded_from = origin.or(settings.loaded_from);
            }
            Self::MountFile(file) => settings.mount_file = file,
            Self::Load {
                foreign_keys,
                secure_delete,
                capture,
                catalog,
                restored_from,
                identity,
                mount_file,
            } => {
                settings.identity = settings.identity.map(|own| identity.unwrap_or(own));
                settings.mount_file = settings.mount_file.or(mount_file);
                settings.restored_from = settings.restored_from.or(restored_from);
                settings.catalog = settings.catalog.or(catalog);
                if settings.mount_lease.holder.is_some() {
                    settings.mount_lease.epoch = settings.mount_lease.epoch.wrapping_add(1);
                }
                if settings.secure_delete == 0 {
                    settings.secure_delete = secure_delete;
                }
                // No cluster has this fingerprint, so a receiver of the original gets a reset.
                if settings.awaits_restore {
                    settings.webhook_cluster = Some(0);
                }
                settings.created_by = None;
                settings.awaits_restore = false;
                settings.foreign_keys = foreign_keys.or(settings.foreign_keys);
                settings.capture_index = start(settings.capture_index)
                    .filter(|_| capture)
                    .or(settings.capture_index);
            }
        }
        settings
    }
}

/// The committed settings, the changes that wait for a commit, and the state that follows them.
pub struct SettingsStore {
    /// The timestamp of the last commit.
    pub clock: Arc<CommitClock>,
    /// The capture of the write connection.
    pub(crate) capture: Arc<Capture>,
    /// Whether the requests of rqlite's API start with foreign keys on.
    pub foreign_keys: Arc<AtomicBool>,
    pub(crate) secure_delete: Arc<SecureDelete>,
    committed: watch::Sender<Settings>,
    version_vector: Mutex<VersionVector>,
    /// The index of the last change, and the settings before it. Locked while publishing.
    replaced: Mutex<(u64, Settings)>,
    proposed: Mutex<Vec<Change>>,
    /// The content of the file. Locked during disk I/O.
    saved: Mutex<Vec<u8>>,
    dir: PathBuf,
    /// The value of `--fk`.
    foreign_keys_flag: Option<bool>,
}

/// Withdraws a change when it is dropped, so that a failed request has no effect later.
pub struct Proposal<'a>(&'a SettingsStore, Change);

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        let mut proposed = self.0.proposed.lock();
        if let Some(offset) = proposed.iter().position(|change| *change == self.1) {
            proposed.remove(offset);
        }
    }
}

impl SettingsStore {
    /// Reads the settings in the data directory. Blocks.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the file is corrupt or missing, and `Io` if it cannot be read.
    pub fn open(options: &DatabaseConfig) -> Result<Self, Error> {
        let dir = &options.data_dir;
        let saved = read(&dir.join(FILE))?;
        if saved.is_none() {
            verify(dir)?;
        }
        let (stored, version_vector) = saved.unwrap_or_default();
        let limits = CaptureLimits {
            // An update has two images of its row.
            bytes_max: options.transaction_bytes_max.saturating_mul(2),
            change_bytes_max: options.memory.change_bytes(),
            disk_reserve_bytes: reserve(options),
            ..CaptureLimits::default()
        };
        let store = Self {
            clock: Arc::default(),
            capture: Arc::new(Capture::new(dir.clone(), limits)),
            foreign_keys: Arc::new(enforces_foreign_keys(options.foreign_keys, &stored).into()),
            secure_delete: Arc::default(),
            committed: watch::Sender::default(),
            version_vector: Mutex::new(version_vector),
            replaced: Mutex::default(),
            proposed: Mutex::default(),
            // The file is saved again, because the sync of its directory may have failed.
            saved: Mutex::default(),
            dir: dir.clone(),
            foreign_keys_flag: options.foreign_keys,
        };
        store.capture.set_enabled(stored.capture_index.is_some());
        store.install(0, stored);
        Ok(store)
    }

    /// The committed settings. A change is visible shortly before its entry counts as applied.
    pub fn get(&self) -> Settings {
        *self.committed.borrow()
    }

    /// Summarizes the applied commits. It may be ahead of them, but has only decided ones.
    pub fn version_vector(&self) -> VersionVector {
        self.version_vector.lock().clone()
    }

    /// Subscribes to the committed settings.
    pub fn watch(&self) -> watch::Receiver<Settings> {
        self.committed.subscribe()
    }

    /// Whether committing `change` would have no effect.
    pub fn includes(&self, change: Change) -> bool {
        let committed = self.get();
        change.applied_to(committed) == committed
    }

    /// Makes commits carry `change` until the result is dropped.
    pub fn propose(&self, change: Change) -> Proposal<'_> {
        self.proposed.lock().push(change);
        Proposal(self, change)
    }

    /// Makes commits carry an acknowledgement until the next one replaces it.
    pub fn propose_acknowledgement(&self, index: u64) {
        let mut proposed = self.proposed.lock();
        proposed.retain(|change| !matches!(change, Change::Acknowledge(_)));
        proposed.push(Change::Acknowledge(index));
    }

    /// Adds the settings to a commit's metadata if the proposed changes, or the commit's `own`,
    /// have an effect. Returns whether they have. Runs on the writer thread.
    pub(crate) fn annotate(&self, metadata: &mut Vec<u8>, own: Option<Change>) -> bool {
        let committed = self.get();
        let proposed = self.proposed.lock();
        let changes = proposed.iter().chain(&own);
        let mut next = changes.fold(committed, |settings, change| change.applied_to(settings));
        next.secure_delete = self.secure_delete.requested().unwrap_or(next.secure_delete);
        // The flag converts an older database for good, and with it the archive.
        if self.foreign_keys_flag == Some(true) {
            next.foreign_keys = Some(true);
        }
        if next != committed {
            // Deltas are archived, so only the one that creates the secret carries it.
            let session_secret = next
                .session_secret
                .filter(|_| committed.session_secret.is_none());
            *metadata = Settings {
                session_secret,
                ..next
            }
            .to_metadata(metadata);
        }
        next != committed
    }

    /// Whether rqlite's API enforces foreign keys.
    pub fn enforces_foreign_keys(&self) -> bool {
        self.foreign_keys.load(Ordering::Acquire)
    }

    /// Whether it does not, only because an earlier release has created the database.
    pub fn has_legacy_foreign_keys(&self) -> bool {
        self.foreign_keys_flag.is_none() && !self.enforces_foreign_keys()
    }

    /// Applies the delta at `index`, which the fence has accepted.
    pub fn apply(&self, index: u64, delta: &Delta) {
        self.clock.observe(delta.header().time);
        self.version_vector.lock().record(delta.header(), index);
        // A malformed record is rejected before its entry is appended.
        if let Ok(Some(mut carried)) = Settings::from_metadata(delta.metadata(), index) {
            carried.session_secret = carried.session_secret.or(self.get().session_secret);
            self.publish(index, carried);
        }
    }

    /// Takes the settings of a snapshot.
    pub fn install_snapshot(&self, manifest: &Manifest) {
        *self.version_vector.lock() = manifest.version_vector.clone();
        self.install(manifest.applied.index, manifest.settings);
    }

    /// Replaces the settings with a copy from [`Self::export`] that covers the log up to `index`.
    fn install(&self, index: u64, mut settings: Settings) {
        self.clock
            .observe(std::mem::take(&mut settings.last_commit));
        self.publish(index, settings);
    }

    /// The settings after the applied entry at `index`, for use without the log.
    pub(crate) fn export(&self, index: u64) -> Settings {
        // Only the entry that is being applied can be ahead.
        let replaced = self.replaced.lock();
        let is_ahead = replaced.0 > index;
        Settings {
            last_commit: self.clock.last(),
            ..if is_ahead { replaced.1 } else { self.get() }
        }
    }

    fn publish(&self, index: u64, settings: Settings) {
        let mut replaced = self.replaced.lock();
        let old = self.get();
        if settings == old {
            return;
        }
        *replaced = (index, old);
        let is_on = enforces_foreign_keys(self.foreign_keys_flag, &settings);
        self.foreign_keys.store(is_on, Ordering::Release);
        self.secure_delete.publish(settings.secure_delete);
        let is_enabled = settings.capture_index.is_some();
        if self.capture.is_enabled() != is_enabled {
            self.capture.set_enabled(is_enabled);
            tracing::info!(
                index,
                is_enabled,
                "the change data capture setting has changed"
            );
        }
        self.committed.send_replace(settings);
    }

    /// Makes the settings durable. Recovery does not replay the entries that a checkpoint record
    /// covers, so this must precede the saving of one. Blocks.
    pub fn sync(&self) -> Result<(), Error> {
        let mut saved = self.saved.lock();
        let bytes = encode(&self.export(u64::MAX), &self.version_vector.lock());
        // The file of an idle database is old enough to have rotted.
        if *saved != bytes || !self.is_intact() {
            disk_call(DiskTarget::Checkpoint, || {
                write_durably(&self.dir, FILE, &bytes)
            })?;
            *saved = bytes;
        }
        Ok(())
    }

    /// Writes the file again if it is missing or corrupt, and returns whether it was. Blocks.
    pub fn repair(&self) -> Result<bool, Error> {
        if self.is_intact() {
            return Ok(false);
        }
        self.sync().map(|()| true)
    }

    fn is_intact(&self) -> bool {
        let stored = disk_call(DiskTarget::Checkpoint, || read(&self.dir.join(FILE)));
        matches!(stored, Ok(Some(_)))
    }
}

/// Whether rqlite's API enforces foreign keys, given the value of `--fk`.
fn enforces_foreign_keys(flag: Option<bool>, settings: &Settings) -> bool {
    flag.or(settings.foreign_keys) == Some(true)
}

/// Fails if the file in `dir` is corrupt, or is missing although a checkpoint record follows it.
pub(crate) fn verify(dir: &Path) -> Result<(), Error> {
    if read(&dir.join(FILE))?.is_none() && dir.join(CheckpointRecord::FILE_NAME).exists() {
        return Err(Error::Corrupt {
            what: "the replicated settings are missing".to_owned(),
            file: dir.join(FILE),
            advice: REBUILD,
        });
    }
    Ok(())
}

/// The settings and the version vector in `dir`, if the file is intact. Blocks.
#[must_use]
pub fn load(dir: &Path) -> Option<(Settings, VersionVector)> {
    read(&dir.join(FILE)).ok().flatten()
}

/// Writes the file for a database whose earlier leaders are unknown.
pub(crate) fn create(dir: &Path, settings: &Settings) -> Result<(), Error> {
    write_durably(dir, FILE, &encode(settings, &VersionVector::default()))
}

fn encode(settings: &Settings, vector: &VersionVector) -> Vec<u8> {
    let mut bytes = [&MAGIC[..], &settings.encode(), &vector.encode()].concat();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

fn read(path: &Path) -> Result<Option<(Settings, VersionVector)>, Error> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(Error::io(format!("read {}", path.display())))?,
    };
    let record = bytes
        .split_last_chunk()
        .filter(|(body, checksum)| crc32fast::hash(body).to_le_bytes() == **checksum)
        .and_then(|(body, _)| body.strip_prefix(&MAGIC))
        .and_then(|record| {
            Settings::decode(record)
                .ok()
                .zip(VersionVector::decode(record).ok())
        });
    record.map(Some).ok_or_else(|| Error::Corrupt {
        what: "checksum mismatch in the replicated settings".to_owned(),
        file: path.to_owned(),
        advice: REBUILD,
    })
}

/// The name of the file in the data directory.
pub const FILE: &str = "settings";
const MAGIC: [u8; 4] = *b"WBST";

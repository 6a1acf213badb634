//! A node's part of `wallaby init` that concerns the source of the cluster's data, and the facts
//! about the archives from which it decides whether to start a cluster without that command.
//!
//! A source is saved in the data directory, and from then on acts like `--auto-restore`. The node
//! can therefore restart during the restore, and can fetch a deleted named database weeks later.
//! The file `init.json` has a [`SavedSource`], and `init.key` has the key that the operator sent.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, fs, io, thread};

use serde::{Deserialize, Serialize};
use wallaby_api::init::{ArchiveSummary, Purpose, Source};
use wallaby_archive::{ArchiveKey, ClusterName, Origin, Store, TimelineTree};
use wallaby_archive::{redact, timestamp};
use wallaby_replica::order::Order;
use wallaby_replica::write_durably;
use wallaby_runtime::config::bootstrap::{ArchiveFacts, Initializer, InitializerError};
use wallaby_runtime::start::{Archive, SourceArchive};
use wallaby_wal::CommitTime;

use crate::cli::backup_config::{self, RestoreFrom};
use crate::cli::config_error::ConfigError;
use crate::cli::store_flags::RestoreConfig;
use crate::cli::stores::Restorer;

/// Why a cluster cannot start with a source, or without one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SourceError {
    #[error(transparent)]
    Archive(#[from] wallaby_archive::Error),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Save(#[from] wallaby_runtime::error::Error),
    #[error("{}: {source}", file.display())]
    File { file: PathBuf, source: io::Error },
    #[error(
        "the node's archive {0} has data. To replace the cluster that wrote it, run `wallaby init \
         --recover`; for any other cluster, give the nodes another --archive"
    )]
    UsedArchive(String),
    #[error("the node has no --archive; name the archive, as in `wallaby init --recover URL`")]
    NoArchive,
    #[error("{0} has no data; check the URL and, for a directory, that its volume is mounted")]
    EmptySource(String),
    #[error("--source-key is not a key file of an archive")]
    InvalidKey,
    #[error("the source is encrypted with a key that the node lacks; pass it with --source-key")]
    MissingKey,
    #[error("the node's own archive is read with its --archive-key; omit --source-key")]
    KeyForOwnArchive,
    #[error("{0} is not the URL of an archive; to start from a backup, use --copy")]
    NotAnArchive(String),
    #[error("{0} is neither a URL nor an absolute path on the nodes")]
    RelativePath(String),
    #[error("the archived cluster required a login; start the nodes with --auth, or `--auth off`")]
    MissingAuth,
    #[error("a cluster still writes to {0}; stop it, or make a copy with --copy")]
    StillWritten(String),
}

/// What a node needs to continue with a source after a restart.
#[derive(Deserialize, Serialize)]
struct SavedSource {
    purpose: Purpose,
    /// The URL of an archive, or the path of a backup.
    location: String,
    key: KeyChoice,
    /// The name that the source had when it was checked.
    cluster_name: Option<String>,
}

#[derive(Clone, Copy, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum KeyChoice {
    /// The source is not encrypted.
    None,
    /// `--archive-key`.
    Own,
    /// The file `init.key`.
    Saved,
}

/// Checks and saves the source that `wallaby init` names, and hands it to the restorer.
pub(crate) struct SourceInitializer {
    pub(crate) data_dir: PathBuf,
    pub(crate) archive_key: Option<PathBuf>,
    pub(crate) cluster_name: Option<ClusterName>,
    pub(crate) restorer: Arc<Restorer>,
    /// The archive of `--auto-restore`, which may be meant for a recovery or for a copy.
    pub(crate) unattended: Option<Store>,
    /// The Raft addresses of this node and of those in `--join`.
    pub(crate) raft_addrs: Vec<String>,
    /// Held while a source is saved, which continues when its request is cancelled and repeated.
    pub(crate) turn: Mutex<()>,
}

impl Initializer for SourceInitializer {
    fn check(&self, source: Option<&Source>) -> Result<Option<ArchiveFacts>, InitializerError> {
        let Some(source) = source else {
            self.check_own_archive_is_empty()?;
            return Ok(None);
        };
        let (saved, store) = self.open(source)?;
        Ok(store
            .map(|store| self.examine(&store, &saved))
            .transpose()?)
    }

    fn prepare(&self, source: Option<&Source>) -> Result<(), InitializerError> {
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        // An interrupted request may have left another source.
        Order::update(&self.data_dir, |order| order.restores = false)?;
        for name in [SOURCE_FILE, KEY_FILE] {
            let file = self.data_dir.join(name);
            match fs::remove_file(&file) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(file_error(&file))?,
            }
        }
        if let Some(source) = source {
            let (saved, _) = self.open(source)?;
            if let Some(key) = &source.key {
                write_durably(&self.data_dir, KEY_FILE, key.as_bytes())?;
            }
            write_durably(&self.data_dir, SOURCE_FILE, &serde_json::to_vec(&saved)?)?;
            Order::update(&self.data_dir, |order| order.restores = true)?;
        }
        fs::File::open(&self.data_dir)?.sync_all()?;
        let config = saved_restore(&self.data_dir, self.archive_key.as_deref())?;
        Ok(self.restorer.replace(config.unwrap_or_default())?)
    }

    fn is_prepared(&self, source: &Source) -> bool {
        let saved = SavedSource::read(&self.data_dir).ok().flatten();
        saved
            .zip(self.location(source).ok())
            .is_some_and(|(saved, location)| {
                saved.purpose == source.purpose && redact(&saved.location) == redact(&location)
            })
    }

    fn read_archives(&self) -> Result<(Archive, Option<SourceArchive>), InitializerError> {
        let own = match &self.restorer.archive {
            Some(own) if own.has_data()? => Archive::Used(own.url().to_owned()),
            _ => Archive::Empty,
        };
        let source = self.unattended.as_ref().map(|it| self.describe(it));
        Ok((own, source.transpose()?))
    }
}

impl SourceInitializer {
    /// A recovery and a copy differ only in their tokens, which only named databases have. A start
    /// is clearly a recovery if it continues the archive with the same URL, name and address.
    fn describe(&self, source: &Store) -> Result<SourceArchive, SourceError> {
        let is_own = self.restorer.archive.as_ref().map(Store::url) == Some(source.url());
        let is_written = is_own && is_written(source)?;
        let is_purpose_clear = source.database_ids()?.is_empty()
            || (is_own
                && ClusterName::of(source)? == self.cluster_name
                && !Origin::of(source)?.is_some_and(|origin| origin.is_copied_to(source))
                && last_writer(source)?.is_some_and(|(_, addr)| self.raft_addrs.contains(&addr)));
        Ok(SourceArchive {
            url: source.url().to_owned(),
            is_own,
            is_written,
            is_purpose_clear,
        })
    }

    fn location(&self, source: &Source) -> Result<String, SourceError> {
        let own = || Some(self.restorer.archive.as_ref()?.url().to_owned());
        source
            .location
            .clone()
            .or_else(own)
            .ok_or(SourceError::NoArchive)
    }

    /// Finds the source, and the key that reads it. Returns its store if it is an archive.
    fn open(&self, source: &Source) -> Result<(SavedSource, Option<Store>), SourceError> {
        let mut saved = SavedSource {
            purpose: source.purpose,
            location: self.location(source)?,
            key: KeyChoice::None,
            cluster_name: self.cluster_name.as_ref().map(ToString::to_string),
        };
        let own = self
            .restorer
            .archive
            .as_ref()
            .filter(|own| own.url() == redact(&saved.location));
        if let Some(own) = own.filter(|_| source.purpose == Purpose::Recover) {
            if source.key.is_some() {
                return Err(SourceError::KeyForOwnArchive);
            }
            ClusterName::check(ClusterName::of(own)?.as_ref(), self.cluster_name.as_ref())?;
            saved.key = KeyChoice::Own;
            return Ok((saved, Some(own.clone())));
        }
        self.check_own_archive_is_empty()?;
        if !saved.location.contains("://") {
            saved.cluster_name = check_backup(&saved.location, source.purpose)?;
            return Ok((saved, None));
        }
        let store = Store::open(&saved.location)?;
        saved.cluster_name = ClusterName::of(&store)?.map(|name| name.to_string());
        for (choice, key) in self.keys(source)? {
            let store = store.clone().with_key(key);
            match TimelineTree::load(&store) {
                Err(wallaby_archive::Error::Key { .. }) => continue,
                loaded => drop(loaded?),
            }
            saved.key = choice;
            return Ok((saved, Some(store)));
        }
        Err(SourceError::MissingKey)
    }

    /// The keys that a source may have.
    fn keys(&self, source: &Source) -> Result<Vec<(KeyChoice, Option<ArchiveKey>)>, SourceError> {
        let mut keys = vec![(KeyChoice::None, None)];
        if let Some(file) = &self.archive_key {
            keys.push((KeyChoice::Own, Some(ArchiveKey::read(file)?)));
        }
        if let Some(text) = &source.key {
            let key = ArchiveKey::parse(text.trim().as_bytes()).ok_or(SourceError::InvalidKey)?;
            keys.push((KeyChoice::Saved, Some(key)));
        }
        Ok(keys)
    }

    fn check_own_archive_is_empty(&self) -> Result<(), SourceError> {
        match &self.restorer.archive {
            Some(own) if own.has_data()? => Err(SourceError::UsedArchive(own.url().to_owned())),
            _ => Ok(()),
        }
    }

    /// Checks that an archive can be restored, and that a recovery would not compete with the
    /// cluster that it replaces.
    fn examine(&self, store: &Store, saved: &SavedSource) -> Result<ArchiveFacts, SourceError> {
        // A cluster can recover its own named databases without the default one.
        let is_own = self.restorer.archive.as_ref().map(Store::url) == Some(store.url());
        if TimelineTree::load(store)?.is_empty() && (!is_own || store.database_ids()?.is_empty()) {
            return Err(SourceError::EmptySource(store.url().to_owned()));
        }
        let writer = last_writer(store)?;
        let is_recovery = saved.purpose == Purpose::Recover;
        if is_recovery {
            let database = self.restorer.database();
            let is_decided = database.requires_login() || database.config().is_auth_off;
            if !is_decided && Origin::of(store)?.is_some_and(|origin| origin.requires_login) {
                return Err(SourceError::MissingAuth);
            }
            if is_written(store)? {
                return Err(SourceError::StillWritten(store.url().to_owned()));
            }
        }
        Ok(ArchiveFacts {
            summary: ArchiveSummary {
                url: store.url().to_owned(),
                cluster_name: saved.cluster_name.clone(),
                last_commit: timestamp::text(last_commit(store)?),
            },
            replaced: writer.filter(|_| is_recovery),
        })
    }
}

impl fmt::Debug for SourceInitializer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("SourceInitializer")
    }
}

impl SavedSource {
    fn read(data_dir: &Path) -> Result<Option<Self>, SourceError> {
        let file = data_dir.join(SOURCE_FILE);
        let read = || Ok(serde_json::from_slice(&fs::read(&file)?)?);
        match read() {
            Err::<_, io::Error>(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            saved => saved.map(Some).map_err(file_error(&file)),
        }
    }
}

/// The restore that `wallaby init` has saved in `data_dir`, if any.
pub(crate) fn saved_restore(
    data_dir: &Path,
    archive_key: Option<&Path>,
) -> Result<Option<RestoreConfig>, SourceError> {
    let is_pending = Order::load(data_dir)?.restores;
    let saved = match SavedSource::read(data_dir) {
        Err(error) if !is_pending => {
            tracing::warn!(%error, "ignoring the record of the cluster's source");
            None
        }
        saved => saved?,
    };
    // Only an archive is needed after the restore.
    let Some(saved) = saved.filter(|saved| is_pending || saved.location.contains("://")) else {
        return Ok(None);
    };
    Ok(Some(RestoreConfig {
        from: Some(backup_config::restore(&saved.location)?),
        key: match saved.key {
            KeyChoice::None => None,
            KeyChoice::Own => archive_key.map(Path::to_owned),
            KeyChoice::Saved => Some(data_dir.join(KEY_FILE)),
        },
        name: saved.cluster_name.and_then(|name| name.parse().ok()),
        purpose: Some(saved.purpose),
        is_done: !is_pending,
    }))
}

/// The ID of the cluster whose default database a restore would return, and the Raft address of a
/// node that has archived it.
fn last_writer(store: &Store) -> Result<Option<(u128, String)>, SourceError> {
    let tree = TimelineTree::load(store)?;
    if tree.is_empty() {
        return Ok(None);
    }
    let timeline = tree.choose(None)?;
    let state = timeline.head.and_then(|head| head.state);
    let state = state.ok_or_else(|| SourceError::EmptySource(store.url().to_owned()))?;
    let addr = timeline.record.as_ref().map(|it| it.created_by.clone());
    Ok(addr.map(|addr| (state.cluster.0, addr)))
}

/// Whether a cluster is seen to write to the archive.
fn is_written(store: &Store) -> Result<bool, SourceError> {
    let before = last_commit(store)?;
    if Duration::from_micros(timestamp::now().0.saturating_sub(before.0)) >= RECENT {
        return Ok(false);
    }
    thread::sleep(UPLOAD_WAIT);
    Ok(last_commit(store)? != before)
}

/// The time of the newest commit of the default database and a sample of the named ones.
fn last_commit(root: &Store) -> Result<CommitTime, SourceError> {
    let ids = root.database_ids()?;
    let sample = ids
        .iter()
        .take(SAMPLED_DATABASES)
        .map(|id| root.database(id));
    let mut last = CommitTime::default();
    for store in sample.chain([root.clone()]) {
        let tree = TimelineTree::load(&store)?;
        let eligible = tree
            .timelines()
            .filter(|timeline| tree.is_eligible(timeline));
        let states = eligible.filter_map(|timeline| timeline.head?.state);
        last = states.map(|state| state.time).fold(last, Ord::max);
    }
    Ok(last)
}

/// Checks that a backup exists, and returns the name of its cluster if it records one.
fn check_backup(path: &str, purpose: Purpose) -> Result<Option<String>, SourceError> {
    if purpose == Purpose::Recover {
        return Err(SourceError::NotAnArchive(path.to_owned()));
    } else if Path::new(path).is_relative() {
        return Err(SourceError::RelativePath(path.to_owned()));
    }
    let source = match backup_config::restore(path)? {
        RestoreFrom::BackupStore(address, _) => RestoreFrom::BackupStore(address, false),
        from => from,
    };
    let source = crate::cli::stores::source(source, None, None)?;
    let name = source.map(|source| source.cluster_name()).transpose()?;
    Ok(name.flatten().map(|name| name.to_string()))
}

fn file_error(file: &Path) -> impl FnOnce(io::Error) -> SourceError {
    let file = file.to_owned();
    move |source| SourceError::File { file, source }
}

/// Each costs several requests to the store.
const SAMPLED_DATABASES: usize = 16;
const SOURCE_FILE: &str = "init.json";
const KEY_FILE: &str = "init.key";
/// A cluster whose last archived commit is younger than this may still be running.
const RECENT: Duration = Duration::from_secs(10);
/// A busy cluster uploads its log every second.
const UPLOAD_WAIT: Duration = Duration::from_millis(2500);

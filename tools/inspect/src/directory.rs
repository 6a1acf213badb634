//! Read-only access to a node's data directory, without starting the node or taking locks.

use std::path::{Path, PathBuf};

use wallaby_pages::{CheckpointRecord, PageHashes, StartLock};
use wallaby_raft_log::log::LogIdentity;
use wallaby_replica::files::{
    IDENTITY, INCOMING, INSTALLING, Identity, IncomingPages, Manifest, TrailerError,
};
use wallaby_wal::{DatabaseHash, PageCount, PageNumber, PageSize, Position};

use super::error::InspectError;
use super::image::{Image, with_suffix};
use super::log::{Log, state_of};
use super::source::Source;

/// The contents of a data directory. A field is `None` if its file is absent, and holds an error if
/// the file cannot be decoded.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// The process that has locked the log.
    pub(super) lock_holder: Option<wallaby_platform::LockHolder>,
    pub(super) identity: Option<Result<Identity, wallaby_runtime::error::Error>>,
    pub(super) record: Option<Result<CheckpointRecord, wallaby_pages::Error>>,
    /// A snapshot that the node would install first at startup.
    pub(super) installing: Option<Result<Installing, SpoolError>>,
    pub(super) log: Option<Log>,
}

/// The spool of a received snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum SpoolError {
    #[error(transparent)]
    Open(#[from] wallaby_runtime::error::Error),
    #[error(transparent)]
    Trailer(#[from] TrailerError),
}

/// A received snapshot that has not been installed in the main file yet.
pub(super) struct Installing {
    pub(super) pages: IncomingPages,
    pub(super) manifest: Manifest,
}

/// A database state from which the log can be replayed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Base {
    pub(super) applied: Position,
    pub(super) data: Option<Position>,
    pub(super) page_size: PageSize,
    pub(super) page_count: PageCount,
    pub(super) hash: DatabaseHash,
}

impl Directory {
    /// Reads everything except the database. The checkpoint record is read before the log, so that
    /// on a running node the log continues from the record.
    pub(super) fn open(path: &Path) -> Result<Self, InspectError> {
        let identity = read(&path.join(IDENTITY), Identity::decode)?;
        let record_path = path.join(CheckpointRecord::FILE_NAME);
        let record = read(&record_path, CheckpointRecord::decode)?;
        let installing = Installing::find(&path.join(INSTALLING))?;
        let log_dir = path.join(LOG_DIR);
        let log_identity = identity.as_ref().and_then(|identity| {
            let identity = identity.as_ref().ok()?;
            let cluster = identity.cluster?;
            let node = identity.raft_id;
            Some(LogIdentity { cluster, node })
        });
        let log = log_dir
            .is_dir()
            .then(|| Log::open(&log_dir, log_identity))
            .transpose()?;
        let mut directory = Self {
            path: path.to_owned(),
            lock_holder: wallaby_platform::lock_holder(&log_dir.join(LOCK_FILE)),
            identity,
            record,
            installing,
            log,
        };
        let at = directory
            .base(u64::MAX)
            .map(|base| (base.applied, base.data));
        let at = at.or_else(|| directory.record().map(state_of));
        if let Some(log) = &mut directory.log {
            log.replay(at);
        }
        Ok(directory)
    }

    pub(super) fn record(&self) -> Option<&CheckpointRecord> {
        self.record.as_ref()?.as_ref().ok()
    }

    pub(super) fn installing(&self) -> Option<&Installing> {
        self.installing.as_ref()?.as_ref().ok()
    }

    /// Returns the state of the snapshot being installed if it is newer than the checkpoint record
    /// and not past `index`, and otherwise the state of the checkpoint record.
    pub(super) fn base(&self, index: u64) -> Option<Base> {
        let installing = self.installing().map(|installing| {
            let manifest = &installing.manifest;
            Base {
                applied: manifest.applied,
                data: manifest.data,
                page_size: manifest.page_size,
                page_count: manifest.page_count,
                hash: manifest.hash,
            }
        });
        let record = self.record().map(|record| Base {
            applied: record.applied,
            data: record.data,
            page_size: record.page_size,
            page_count: record.page_count,
            hash: record.hash,
        });
        let newer = installing.filter(|base| {
            base.applied.index <= index && record.is_none_or(|record| record.applied < base.applied)
        });
        newer.or(record)
    }

    /// Opens the database as a reader sees it. After a clean shutdown the WAL is ignored: it has
    /// been checkpointed completely, and the next startup deletes it.
    pub(super) fn image(&self) -> Result<Image, InspectError> {
        self.image_up_to(self.is_closed().then_some(0))
    }

    /// Opens the state of the checkpoint record: the main file plus the WAL frames in its overlay.
    pub(super) fn main_image(&self) -> Result<Image, InspectError> {
        let overlay = self.record().and_then(|record| record.overlay);
        self.image_up_to(Some(overlay.map_or(0, |overlay| overlay.frames)))
    }

    fn image_up_to(&self, frame: Option<u32>) -> Result<Image, InspectError> {
        let size = self.record().map(|record| record.page_size);
        Image::open(&self.main(), size, frame)
    }

    /// Whether the node is stopped and was shut down cleanly.
    pub(super) fn is_closed(&self) -> bool {
        self.lock_holder.is_none() && self.record().is_some_and(|record| record.is_closed)
    }

    pub(super) fn main(&self) -> PathBuf {
        self.path.join(StartLock::FILE_NAME)
    }

    pub(super) fn wal(&self) -> PathBuf {
        with_suffix(&self.main(), "-wal")
    }

    pub(super) fn wal_index(&self) -> PathBuf {
        with_suffix(&self.main(), "-shm")
    }

    /// Reads the page hash table. Returns `None` if the file is absent.
    pub(super) fn hashes(&self) -> Option<Result<PageHashes, wallaby_pages::Error>> {
        read_hashes(&self.path.join(PageHashes::FILE_NAME), self.record())
    }

    pub(super) fn incoming(&self) -> PathBuf {
        self.path.join(INCOMING)
    }

    /// The node name, or the directory path if the identity is unavailable.
    pub(super) fn name(&self) -> String {
        match &self.identity {
            Some(Ok(identity)) => identity.name.clone(),
            _ => self.path.display().to_string(),
        }
    }
}

impl Installing {
    fn find(path: &Path) -> Result<Option<Result<Self, SpoolError>>, InspectError> {
        if Source::find(path)?.is_none() {
            return Ok(None);
        }
        let pages = match IncomingPages::read_only(path) {
            Ok(pages) => pages,
            Err(error) => return Ok(Some(Err(error.into()))),
        };
        let manifest = pages.manifest().map_err(SpoolError::from);
        Ok(Some(manifest.map(|manifest| Self { pages, manifest })))
    }

    /// Returns a page if the spool contains a readable copy.
    pub(super) fn page(&self, page: PageNumber) -> Option<Vec<u8>> {
        self.pages.image(page)?.ok()
    }
}

/// Reads a page hash file up to the page count in `record`, or to the end of the file.
pub(super) fn read_hashes(
    path: &Path,
    record: Option<&CheckpointRecord>,
) -> Option<Result<PageHashes, wallaby_pages::Error>> {
    let bytes = std::fs::metadata(path).ok()?.len();
    let entries = u32::try_from(bytes / 16)
        .unwrap_or(u32::MAX)
        .saturating_sub(1);
    let count = record.map_or(entries, |record| record.page_count.0.min(entries));
    let size = record.map(|record| record.page_size);
    Some(PageHashes::read(path, size, PageCount(count)))
}

/// Reads and decodes a small file. Returns `None` if the file is absent.
fn read<T, E>(
    path: &Path,
    decode: impl FnOnce(&[u8], &Path) -> Result<T, E>,
) -> Result<Option<Result<T, E>>, InspectError> {
    let Some(source) = Source::find(path)? else {
        return Ok(None);
    };
    Ok(Some(decode(&source.read(0, SMALL_FILE_BYTES_MAX)?, path)))
}

/// The log's subdirectory in a data directory.
pub(super) const LOG_DIR: &str = "log";
/// The file that a node locks while it has the log open.
const LOCK_FILE: &str = "lock";
/// Larger than any valid identity file or checkpoint record.
const SMALL_FILE_BYTES_MAX: usize = 2 << 20;

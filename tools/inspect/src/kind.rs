//! Detects the type of an input from its magic bytes, falling back to the file name.

use std::path::{Path, PathBuf};

use wallaby_raft_log::log::{LogIdentity, SegmentName};
use wallaby_wal::{WalError, WalHeader};

use super::directory::{Directory, LOG_DIR};
use super::error::InspectError;
use super::image::Image;
use super::log::{Log, Segment};
use super::source::Source;
use super::wal_file::WalFile;
use super::wal_index::WalIndex;

/// A supported file type.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub(super) enum Kind {
    /// A checkpoint record.
    Checkpoint,
    /// A SQLite database.
    Database,
    /// A single delta.
    Delta,
    /// A node identity file.
    Identity,
    /// A snapshot manifest.
    Manifest,
    /// A page hash table.
    PageHashes,
    /// A Raft log segment.
    Segment,
    /// The spooled pages of a received snapshot.
    Spool,
    /// A SQLite WAL.
    Wal,
    /// A SQLite WAL-index.
    WalIndex,
}

/// An opened input.
pub(super) enum Input {
    Database(Box<Image>),
    Directory(Box<Directory>),
    Log(Box<Log>),
    Segment(Box<Segment>, Option<LogIdentity>),
    /// A file that is read into memory completely.
    Auxiliary(Kind, PathBuf, Vec<u8>),
    Wal(WalFile),
    WalIndex(WalIndex),
}

impl Input {
    /// Opens a path. `kind` overrides the detected file type.
    pub(super) fn open(path: &Path, kind: Option<Kind>) -> Result<Self, InspectError> {
        let metadata = std::fs::metadata(path).map_err(InspectError::io("open", path))?;
        if metadata.is_dir() {
            return Self::directory(path);
        }
        let source = Source::open(path)?;
        let kind = match kind {
            Some(kind) => kind,
            None => recognise(&source)?,
        };
        Ok(match kind {
            Kind::Database => Self::Database(Box::new(Image::open(path, None, None)?)),
            Kind::Segment => {
                let segment = Segment::open(source)?;
                // If this header is corrupt, another segment of the log provides the identity.
                let log_identity = path.parent().and_then(|dir| Log::open(dir, None).ok());
                let log_identity = log_identity.and_then(|log| {
                    let mut info = log
                        .segments
                        .iter()
                        .filter_map(|other| other.info.as_ref().ok());
                    info.next().map(|info| info.identity)
                });
                Self::Segment(Box::new(segment), log_identity)
            }
            Kind::Wal => Self::Wal(WalFile::open(source)?),
            Kind::WalIndex => Self::WalIndex(WalIndex::open(source)?),
            auxiliary => {
                let bytes = source.read_all()?;
                Self::Auxiliary(auxiliary, path.to_owned(), bytes)
            }
        })
    }

    fn directory(path: &Path) -> Result<Self, InspectError> {
        let known = ["identity", "checkpoint", "db.sqlite", LOG_DIR];
        if known.iter().any(|name| path.join(name).exists()) {
            return Ok(Self::Directory(Box::new(Directory::open(path)?)));
        }
        let log = Log::open(path, None)?;
        if log.segments.is_empty() {
            return Err(InspectError::UnknownDirectory(path.to_owned()));
        }
        let mut log = log;
        log.replay(None);
        Ok(Self::Log(Box::new(log)))
    }
}

/// Detects the file type from the header, or from the file name if the header is corrupt.
fn recognise(source: &Source) -> Result<Kind, InspectError> {
    let head = source.read(0, 64)?;
    let begins = MAGICS.iter().find(|(magic, _)| head.starts_with(magic));
    if let Some((_, kind)) = begins {
        return Ok(*kind);
    }
    if !matches!(
        WalHeader::parse(&head),
        Err(WalError::NotAWal | WalError::Truncated { .. })
    ) {
        return Ok(Kind::Wal);
    }
    let name = source
        .path()
        .file_name()
        .unwrap_or_default()
        .to_string_lossy();
    let by_name = match &*name {
        "checkpoint" => Some(Kind::Checkpoint),
        "identity" => Some(Kind::Identity),
        "pages.hash" => Some(Kind::PageHashes),
        "installing" | "incoming-pages" => Some(Kind::Spool),
        name if SegmentName::parse(name).is_some() => Some(Kind::Segment),
        name if name.ends_with("-wal") => Some(Kind::Wal),
        name if name.ends_with("-shm") => Some(Kind::WalIndex),
        name => ENDINGS
            .iter()
            .find(|ending| name.ends_with(*ending))
            .map(|_| Kind::Database),
    };
    // A renamed WAL-index is recognised by its version number, 3007000 in native byte order.
    let by_name = by_name.or_else(|| {
        head.starts_with(&WAL_INDEX_VERSION)
            .then_some(Kind::WalIndex)
    });
    by_name.ok_or_else(|| InspectError::UnknownFileType(source.path().to_owned()))
}

const MAGICS: [(&[u8], Kind); 8] = [
    (wallaby_sql::MAGIC, Kind::Database),
    (b"\x89WALLOG\n", Kind::Segment),
    (b"\x89WALLD\n\x1a", Kind::Delta),
    (b"WBCK", Kind::Checkpoint),
    (b"WBPH", Kind::PageHashes),
    (b"\x8eWLBSP\n\x1a", Kind::Spool),
    (b"\x8eWLBSN\n\x1a", Kind::Manifest),
    (b"\x8eWLBID\n\x1a", Kind::Identity),
];
const WAL_INDEX_VERSION: [u8; 4] = 3_007_000_u32.to_le_bytes();
const ENDINGS: [&str; 4] = [".sqlite", ".sqlite3", ".db", ".db3"];

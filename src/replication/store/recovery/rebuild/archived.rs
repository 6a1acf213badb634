//! Turns a database file from the archive into the files of a replica that has lost its log.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use super::old_pages::page_size;
use wallaby_pages::{CheckpointRecord, StartLock, hashes_of};
use wallaby_raft_log::codec::encode_membership;
use wallaby_raft_log::{Membership, StoredMembership, log_id_of};
use wallaby_runtime::error::{Error, REBUILD};
use wallaby_wal::{ClusterVersion, Position, Settings};

/// The place of a database file in the history of its cluster.
#[derive(Clone, Copy, Debug)]
pub struct FileState {
    /// The last commit.
    pub data: Position,
    /// The index of the last entry, which may follow that commit.
    pub index: u64,
    /// The settings, with the time of the last commit.
    pub settings: Settings,
}

/// Writes the settings and the checkpoint record for the database file in `dir`. Blocks.
///
/// # Errors
///
/// `Corrupt` if the file is no database, and `Io` if a file cannot be read or written.
pub fn adopt_file(dir: &Path, state: &FileState) -> Result<(), Error> {
    let path = dir.join(StartLock::FILE_NAME);
    let file = File::open(&path).map_err(Error::io(format!("open {}", path.display())))?;
    let page_size = page_size(&file).ok_or_else(|| Error::Corrupt {
        what: "it is not an SQLite database".to_owned(),
        file: path,
        advice: REBUILD,
    })?;
    drop(file);
    let lock = StartLock::acquire(dir, Duration::ZERO)?;
    let mut hashes = hashes_of(&lock, page_size)?;
    let settings = Settings {
        // An operator can raise it again.
        cluster_version: (state.settings.cluster_version).or(Some(ClusterVersion::OLDEST)),
        ..state.settings
    };
    crate::settings::create(dir, &settings)?;
    let applied = Position {
        index: state.index,
        ..state.data
    };
    let members = StoredMembership::new(Some(log_id_of(applied)), Membership::default());
    let members = encode_membership(&members);
    Ok(CheckpointRecord::save(
        &lock,
        &mut hashes,
        applied,
        Some(state.data),
        &members,
    )?)
}

//! Taking a data directory into use.
//!
//! A node writes only where a node was before, or nobody: what another program keeps under one of
//! the names below would be overwritten, or taken for this node's own.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::identity::{self, Identity};
use crate::api::error::Error;
use crate::api::options::NodeOptions;
use crate::api::options::check;

/// Finds the data directory, or makes it, and puts this node's name into it.
///
/// # Errors
///
/// `Configuration`: the options contradict each other, or the directory is another node's or
/// another program's, and was left as it is. `Io`, `Corrupt`.
pub fn take_data_dir(options: &NodeOptions) -> Result<(), Error> {
    check(options)?;
    let dir = &options.data_dir;
    fs::create_dir_all(dir).map_err(Error::io(format!("create {}", dir.display())))?;
    expect_unused(dir)?;
    // Only the operator's account reads what the database contains.
    match fs::set_permissions(dir, fs::Permissions::from_mode(0o700)) {
        // A volume that somebody else owns and lets us write, as containers get them.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let dir = dir.display();
            tracing::warn!(%dir, "the directory belongs to another account, which can read it");
        }
        set => set.map_err(Error::io(format!("keep others out of {}", dir.display())))?,
    }
    let name = options.name.as_deref();
    Identity::load_or_create(dir, name, options.advertised_raft_addr()).map(drop)
}

/// Refuses a directory without identity that has what a first start would write.
fn expect_unused(dir: &Path) -> Result<(), Error> {
    if is_used(&dir.join(identity::FILE))? {
        return Ok(());
    }
    for name in NAMES {
        if is_used(&dir.join(name))? {
            return Err(Error::Configuration(format!(
                "{dir} has a file {name:?}, but no {identity:?}, so no node of wallaby has written \
                 it. Nothing was changed. Start this node with an empty directory; an SQLite \
                 database or a backup of rqlite is loaded when it runs: \
                 curl -X POST localhost:4001/db/load --data-binary @FILE",
                dir = dir.display(),
                identity = identity::FILE,
            )));
        }
    }
    Ok(())
}

/// Whether there is a file, or a directory with something in it: an empty one may be a disk that is
/// mounted there for this node.
fn is_used(path: &Path) -> Result<bool, Error> {
    let used = match fs::read_dir(path) {
        Ok(mut entries) => Ok(entries.any(|entry| match entry {
            Ok(entry) => entry.file_name() != "lost+found",
            Err(_) => true,
        })),
        Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    };
    used.map_err(Error::io(format!("look at {}", path.display())))
}

/// What a node writes first, and rqlite's log: whoever starts a node there expects the data in it.
const NAMES: [&str; 9] = [
    "db.sqlite",
    "db.sqlite-wal",
    "db.sqlite-journal",
    "checkpoint",
    "extensions",
    "log",
    "pages.hash",
    "raft.db",
    "receipts",
];

//! Creates the data directory, or checks that an existing one is this node's.
//!
//! A node uses only a directory that is unused or already belongs to it. Otherwise it could
//! overwrite another program's files, or mistake them for its own.

pub mod identity;
pub mod member_list;
pub mod order;
pub mod scratch;
pub(crate) mod text_file;
pub mod upload;

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use crate::data_dir::identity::Identity;
use wallaby_pages::StartLock;
use wallaby_runtime::config::{DatabaseConfig, NodeConfig, check};
use wallaby_runtime::error::Error;
use wallaby_wal::ClusterId;

/// Creates the data directory if necessary and writes this node's identity into it.
///
/// # Errors
///
/// - `Configuration` if the options are inconsistent, or if the directory belongs to another node
///   or program.
/// - `Corrupt` if the identity file is corrupt.
/// - `Io` if the directory cannot be created, read or written.
pub fn take_data_dir(node: &NodeConfig, options: &DatabaseConfig) -> Result<(), Error> {
    check(options)?;
    let dir = &options.data_dir;
    let action = format!("create the data directory {}", dir.display());
    fs::create_dir_all(dir).map_err(Error::io(action))?;
    expect_unused(dir)?;
    // A directory with files may be shared with another program, and the node's own are private,
    // unless they were copied back without their modes.
    let own = fs::metadata(dir.join(identity::FILE));
    if !is_used(dir)? || own.is_ok_and(|file| file.permissions().mode() & 0o044 != 0) {
        restrict_access(dir)?;
    }
    let name = node.name.as_deref();
    Identity::load_or_create(dir, name, node.advertised_raft_addr())?;
    // rqlite's recovery procedure writes `raft/peers.json` without creating the directory. The node
    // itself does not need it, and must be able to start on a full disk.
    let raft = dir.join("raft");
    if let Err(error) = fs::create_dir_all(&raft) {
        tracing::warn!(dir = %raft.display(), %error, "cannot create the directory for peers.json");
    }
    Ok(())
}

/// Lets only the node's user enter the directory.
fn restrict_access(dir: &Path) -> Result<(), Error> {
    match fs::set_permissions(dir, fs::Permissions::from_mode(0o700)) {
        // Container volumes are often writable but owned by another user.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let dir = dir.display();
            tracing::warn!(
                %dir,
                "cannot restrict access: the data directory is owned by another user"
            );
            Ok(())
        }
        set => set.map_err(Error::io(format!("set permissions on {}", dir.display()))),
    }
}

/// Whether `dir` has files, and is not the data directory of a node. Blocks.
///
/// # Errors
///
/// `Io` if the directory cannot be read.
pub fn has_other_files(dir: &Path) -> Result<bool, Error> {
    Ok(is_used(dir)? && !belongs_to_node(dir)?)
}

/// Whether a node has started with `dir` as its data directory. Blocks.
///
/// # Errors
///
/// `Io` if the directory cannot be read.
pub fn belongs_to_node(dir: &Path) -> Result<bool, Error> {
    is_used(&dir.join(identity::FILE))
}

/// Keeps a node that has had users from starting without them by mistake. Blocks.
///
/// # Errors
///
/// `Configuration` if the users are missing, and `Io` if the data directory cannot be read.
pub fn check_auth(options: &DatabaseConfig, has_users: bool) -> Result<(), Error> {
    if has_users || options.is_auth_off || !is_used(&options.data_dir.join(AUTH_ENABLED))? {
        return Ok(());
    }
    Err(Error::Configuration(
        "this node has required a login, but --auth is missing; start it with the users file, or \
         with `--auth off` to give every client full access"
            .to_owned(),
    ))
}

/// Records in the file `auth-enabled` whether the node has users. Blocks.
///
/// # Errors
///
/// Those of [`check_auth`], and `Io` if the file cannot be changed.
pub fn record_auth(options: &DatabaseConfig, has_users: bool) -> Result<(), Error> {
    check_auth(options, has_users)?;
    let marker = options.data_dir.join(AUTH_ENABLED);
    match (is_used(&marker)?, has_users) {
        (false, true) => match identity::write_durably(&options.data_dir, AUTH_ENABLED, &[]) {
            Err(error) if error.is_disk_full() => Ok(()),
            written => written,
        },
        (true, false) => {
            fs::remove_file(&marker).map_err(Error::io(format!("remove {}", marker.display())))
        }
        _ => Ok(()),
    }
}

/// Rejects a directory that has no identity file but contains files that a node would write.
fn expect_unused(dir: &Path) -> Result<(), Error> {
    if is_used(&dir.join(identity::FILE))? {
        return Ok(());
    }
    for name in NAMES {
        if is_used(&dir.join(name))? {
            // A node that is deleted while it runs writes some of its files again.
            if let Some(copy) = rescued_copies(dir).next() {
                return Err(Error::Configuration(format!(
                    "the files of this node were deleted while it ran, and it saved its database \
                     in {}, which may be the last copy. Move the data directory aside, keep it, \
                     and see `wallaby help files`",
                    copy.display()
                )));
            }
            return Err(Error::Configuration(format!(
                "{dir} contains {name:?} but no {identity:?} file, so it is not a Wallaby data \
                 directory. Move it aside, and start with an empty one. A node that joins a \
                 cluster gets the data from it; only a new cluster needs `wallaby import`",
                dir = dir.display(),
                identity = identity::FILE,
            )));
        }
    }
    Ok(())
}

/// Where a replica in `dir` saves its deleted database file now: `rescued-SECONDS-CLUSTER`.
pub(crate) fn rescue_dir(dir: &Path, cluster: ClusterId) -> PathBuf {
    let seconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    dir.join(format!("{RESCUED}{seconds}-{cluster}"))
}

/// The complete copies in `dir`.
fn rescued_copies(dir: &Path) -> impl Iterator<Item = PathBuf> {
    (fs::read_dir(dir).into_iter().flatten().flatten())
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(RESCUED))
        .map(|entry| entry.path())
        .filter(|path| path.join(StartLock::FILE_NAME).exists())
}

/// Checks that a node without a log would not silently put another cluster in the place of a
/// deleted one. `joined` is the cluster that it joins, or `None` if it starts one. Blocks.
///
/// # Errors
///
/// `Configuration` if `dir` contains a copy that was rescued from any other cluster.
pub fn expect_no_foreign_copy(dir: &Path, joined: Option<ClusterId>) -> Result<(), Error> {
    // A rebuilding node returns to its own peers, whose ID a manual recovery may have changed.
    if joined.is_some() && dir.join(PLAN_FILE).exists() {
        return Ok(());
    }
    let is_foreign =
        |copy: &PathBuf| joined.is_none_or(|id| !copy.to_string_lossy().ends_with(&id.to_string()));
    let Some(copy) = rescued_copies(dir).find(is_foreign) else {
        return Ok(());
    };
    let action = joined.map_or("start", |_| "join");
    Err(Error::Configuration(format!(
        "this node would {action} a new cluster without the data in {}, which it saved when its \
         files were deleted. Move the data directory aside and keep it. Then --join the old \
         cluster if it still runs, or see `wallaby help files`",
        copy.display()
    )))
}

/// Whether `path` is a file or a non-empty directory. An empty directory may be a mount point
/// prepared for this node.
pub(crate) fn is_used(path: &Path) -> Result<bool, Error> {
    let used = match fs::read_dir(path) {
        Ok(mut entries) => Ok(entries.any(|entry| match entry {
            Ok(entry) => entry.file_name() != "lost+found",
            Err(_) => true,
        })),
        Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    };
    used.map_err(Error::io(format!("inspect {}", path.display())))
}

/// The file that says that a removed node has joined again, until it has asked for the repair of
/// its named replicas.
pub const REJOINED: &str = "rejoined";
const AUTH_ENABLED: &str = "auth-enabled";
/// The plan of a rebuild that is in progress.
pub(crate) const PLAN_FILE: &str = "rebuild";
const RESCUED: &str = "rescued-";

/// The files that a node creates first, plus rqlite's `raft.db`: an operator who starts a node in
/// an rqlite directory expects its data to be used.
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

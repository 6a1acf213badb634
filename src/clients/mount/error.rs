//! The errors that end a mount.

use std::io;
use std::path::PathBuf;

use wallaby_api::remedy::quote_path;

use crate::config::{BoxError, DEFAULT_DATABASE};

/// Why a mount could not start, or has stopped.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    Io {
        /// What failed, as a verb and its object.
        action: String,
        /// The system's error.
        source: io::Error,
    },
    /// The FUSE device is missing, or not accessible.
    #[error(
        "cannot open /dev/fuse: {0}; run `modprobe fuse` and check that this user may read and \
         write the device, or start the container with `--device /dev/fuse --cap-add SYS_ADMIN`"
    )]
    Device(io::Error),
    /// The kernel or `fusermount3` did not mount the file system.
    #[error(
        "cannot mount {0}: {cause}; a user other than root needs `fusermount3` (package fuse3) and \
         write access to that path, and a container needs the capability SYS_ADMIN",
        cause = .1.to_string().trim()
    )]
    Mount(PathBuf, io::Error),
    /// The mount point belongs to a process that has ended.
    #[error(
        "{0} is a stale mount point; run `fusermount3 -uz {path}` or, as root, `umount -lf {path}`",
        path = quote_path(.0)
    )]
    Stale(PathBuf),
    /// Another mount uses the mount point.
    #[error("{0} is already mounted; stop that mount, or choose another path")]
    AlreadyMounted(PathBuf),
    /// Mounting would hide files.
    #[error(
        "{0} is not empty, and mounting would hide its files; pass the path of the database file, \
         or an empty directory"
    )]
    NotEmpty(PathBuf),
    /// Two databases would use the same file.
    #[error("{0} would serve several databases; give each its own path, as NAME=PATH")]
    SharedPath(PathBuf),
    /// The path has something other than a database or a placeholder.
    #[error("{0} is not a SQLite database, or is encrypted; check the path, or move the file away")]
    NotDatabase(PathBuf),
    /// A program has the local file open, and would keep using it.
    #[error("a program is using {0}; stop it, and let the mount start it")]
    InUse(PathBuf),
    /// The local file is a mount point, and cannot be replaced.
    #[error("{0} is bind-mounted by itself; bind-mount its directory instead")]
    BindMounted(PathBuf),
    /// A WAL or a journal is left without its database.
    #[error("{0} belongs to a database that was moved or deleted; move it along, or delete it")]
    Leftover(PathBuf),
    /// Adopting the local file would overwrite data, and mounting would hide it.
    #[error(
        "both {file} and the cluster's database {database:?} have data, so nothing was changed. To \
         use the cluster's, move the file away, with any -wal beside it. To keep both, run \
         `wallaby database create NAME` and mount with --database NAME. To overwrite the \
         cluster's, first run `wallaby import --replace --database {database} {path}`",
        path = quote_path(file)
    )]
    BothHaveData {
        /// The local file.
        file: PathBuf,
        /// The name of the database.
        database: String,
    },
    /// The record at a path names another database.
    #[error(
        "{path} belongs to a database named {recorded:?}, and this is another one, so nothing was \
         changed. Mount it with --database {recorded}, and check --host. If that database was lost \
         or deleted, restore it from the archive. Only if the application is to leave that data \
         behind, and use this database instead, run `{rebind}`"
    )]
    OtherDatabase {
        /// The file.
        path: PathBuf,
        /// The name in the record.
        recorded: String,
        /// The command that rebinds the path.
        rebind: String,
    },
    /// The database has the identity in the record at a path, but is another copy.
    #[error(
        "{path} was last mounted from {recorded}, and {found} has another copy of its database, so \
         nothing was changed; check every address in --host. To use that copy from now on, without \
         the writes that it lacks, run `{rebind}`"
    )]
    OtherCopy {
        /// The file.
        path: PathBuf,
        /// The URL of a node in the record.
        recorded: String,
        /// The URL of the leader that was found.
        found: String,
        /// The command that rebinds the path.
        rebind: String,
    },
    /// The database of this path has lost its tables. Has the command that rebinds the path.
    #[error(
        "the database of {0} should have tables, but is now empty; check --database, or restore \
         its data. To begin again without that, run `{1}`"
    )]
    Emptied(PathBuf, String),
    /// The path may not run its command. Has the cause, and the command that rebinds the path.
    #[error(
        "{0}, so the command was not started. Check the path, --database and --host. A new \
         application needs --create, and an empty database of its own, as from `wallaby database \
         create NAME`. A standby needs a copy of the record FILE.wallaby from another host. Only \
         if this path may take over the data in this database, run `{1}`"
    )]
    NoRecord(&'static str, String),
    /// The local file could not be loaded into the cluster, and is still in its place.
    #[error("cannot adopt {0}: {1}")]
    Adoption(PathBuf, BoxError),
    /// The value of `--health-url` is unusable.
    #[error("--health-url needs a URL such as http://localhost:8000/health, and not {0:?}")]
    HealthUrl(String),
    /// `wallaby lease move` has failed.
    #[error("cannot move the lease of database {database}: {cause}")]
    NotMoved {
        /// The database whose lease was to move.
        database: String,
        /// Why it has not moved, and what to check.
        cause: String,
    },
    /// Another mount uses the cache directory.
    #[error("another mount uses the cache {0}; stop that mount, or pass another --cache")]
    CacheInUse(PathBuf),
    /// There is no default for the cache directory, or it is inside the mount point.
    #[error("the mount needs a directory for its copy, outside the mount point; pass --cache DIR")]
    NoCache,
    /// The first copy of the database could not be made. The inner error gives the cause and the
    /// remedy.
    #[error("cannot copy the database: {0}")]
    Copy(BoxError),
    /// The CA file is unusable.
    #[error(transparent)]
    Tls(#[from] wallaby_tls::ClientTlsError),
    /// The node with this URL cannot be used with this configuration.
    #[error("cannot use {0}: {1}")]
    Node(String, BoxError),
    /// The credentials give no access to the default database. The fields are the node's URL and
    /// its reason.
    #[error("cannot use {0}: {1}. For a token or a user of a named database, pass --database NAME")]
    Unauthorized(String, BoxError),
    /// The nodes no longer serve a named database to this mount.
    #[error("it was deleted, or the mount has lost access to it ({0})")]
    Gone(BoxError),
    /// The name of the mounted database now belongs to another Raft group.
    #[error("it was deleted and created again, or restored; restart the mount to use the new one")]
    Replaced,
    /// The named database has failed.
    #[error("database {0:?}: {1}")]
    Database(String, Box<Self>),
    /// Another process has taken a mounted file or directory away.
    #[error("{0} was unmounted, moved or deleted; start the mount again")]
    Unmounted(PathBuf),
    /// The command writes to a local database, where a link to the mount used to be.
    #[error(
        "the command has renamed a link to the mount, and has written to the local database {0}; \
         move that file away, and mount its path in place"
    )]
    Substituted(PathBuf),
    /// A thread has panicked, which has been logged.
    #[error("the mount has failed because of a bug; restart it and its programs")]
    Panicked,
}

impl MountError {
    /// Adds the name of a named database.
    pub(crate) fn of_database(self, name: &str) -> Self {
        match name {
            DEFAULT_DATABASE => self,
            name => Self::Database(name.to_owned(), self.into()),
        }
    }

    pub(crate) fn io(action: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            action: action.into(),
            source,
        }
    }
}

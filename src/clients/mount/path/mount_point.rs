//! Checks and acquires the paths and the cache of a mount before it contacts the cluster.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use crate::config::MountConfig;
use crate::error::MountError;
use crate::files::FileKind;
use crate::path::local_file::LocalFile;
use crate::path::record;

/// The FUSE subtype by which a Wallaby mount is recognized in the mount table.
pub(crate) const SUBTYPE: &str = "wallaby";

/// The owner and the permissions of the mounted files.
#[derive(Clone, Copy)]
pub(crate) struct Access {
    pub(crate) user: u32,
    pub(crate) group: u32,
    pub(crate) mode: u16,
    pub(crate) allows_others: bool,
}

impl Access {
    /// Takes the access from the directory or the placeholder that is about to be covered.
    pub(crate) fn of(path: &Path, allows_others: bool) -> Result<Self, MountError> {
        let metadata = fs::metadata(path).map_err(unusable_path(path))?;
        let mode = if allows_others {
            metadata.mode()
        } else {
            0o700
        };
        Ok(Self {
            allows_others,
            user: metadata.uid(),
            group: metadata.gid(),
            mode: (mode & 0o777) as u16,
        })
    }
}

/// Where the databases appear.
pub(crate) enum Layout {
    /// As `NAME.db` in an empty directory.
    Directory(PathBuf),
    /// Each at its own path, in the order of their names.
    InPlace(Vec<LocalFile>),
}

impl Layout {
    pub(crate) fn acquire(config: &MountConfig) -> Result<Self, MountError> {
        let mut files = Vec::new();
        let mut used = BTreeSet::new();
        for given in config.databases.values() {
            let path = resolve(given).map_err(unusable_path(given))?;
            clear(&path)?;
            if config.may_be_directory && is_directory(given) {
                fs::create_dir_all(&path).map_err(unusable_path(&path))?;
                if has_files(&path, config).map_err(unusable_path(&path))? {
                    return Err(MountError::NotEmpty(path));
                }
                return Ok(Self::Directory(path));
            }
            let file = LocalFile::new(path);
            for path in FileKind::ALL.map(|kind| file.path_of(kind)) {
                clear(&path)?;
                if !used.insert(path.clone()) {
                    return Err(MountError::SharedPath(path));
                }
            }
            file.examine()?;
            files.push(file);
        }
        Ok(Self::InPlace(files))
    }

    /// The path that stands for the whole mount.
    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Directory(path) => path,
            Self::InPlace(files) => files[0].path(),
        }
    }
}

/// Paths and a cache that no other mount uses.
pub(crate) struct MountPoint {
    pub(crate) layout: Layout,
    pub(crate) cache: PathBuf,
    _cache_lock: File,
}

impl MountPoint {
    pub(crate) fn acquire(config: &MountConfig) -> Result<Self, MountError> {
        let device = File::options().read(true).write(true).open("/dev/fuse");
        drop(device.map_err(MountError::Device)?);
        let layout = Layout::acquire(config)?;
        let path = layout.path();
        let cache = config.cache.clone().or_else(|| default_cache(path));
        let cache = cache.ok_or(MountError::NoCache)?;
        let unusable = || MountError::io(format!("use {} as --cache", cache.display()));
        if resolve(&cache).map_err(unusable())?.starts_with(path) {
            return Err(MountError::NoCache);
        }
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&cache);
        let lock = created
            .and_then(|()| File::open(&cache))
            .map_err(unusable())?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => MountError::CacheInUse(cache.clone()),
            TryLockError::Error(error) => unusable()(error),
        })?;
        Ok(Self {
            layout,
            cache,
            _cache_lock: lock,
        })
    }
}

fn unusable_path(path: &Path) -> impl FnOnce(io::Error) -> MountError + use<> {
    MountError::io(format!("use the path {}", path.display()))
}

/// A path that does not exist means a file if it has an extension, and no slash at its end.
fn is_directory(path: &Path) -> bool {
    let looks_like_one = path.extension().is_none() || path.as_os_str().as_bytes().ends_with(b"/");
    path.metadata()
        .map_or(looks_like_one, |metadata| metadata.is_dir())
}

/// The canonical form of a path that may not exist, or may be a stale mount point. Like SQLite,
/// this follows a link whose target is missing.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    path.canonicalize().or_else(|error| {
        let target = path
            .read_link()
            .ok()
            .filter(|_| error.kind() == ErrorKind::NotFound);
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(error)?;
        match target {
            Some(target) => resolve(&parent.join(target)),
            None => Ok(resolve(parent)?.join(name)),
        }
    })
}

/// Whether the mount point contains files. The `-wal` and `-shm` files of the databases do not
/// count: SQLite leaves them there if the directory is unmounted while a program opens a database.
/// Neither do the records of the databases' identities.
fn has_files(path: &Path, config: &MountConfig) -> io::Result<bool> {
    let beside =
        |name| ["-wal", "-shm", record::STAGED].map(|end| path.join(format!("{name}.db{end}")));
    let ignored = Vec::from_iter(config.databases.keys().flat_map(beside));
    let is_ignored = |path: PathBuf| ignored.contains(&path) || record::is_record_path(&path);
    Ok(!fs::read_dir(path)?.all(|entry| entry.is_ok_and(|entry| is_ignored(entry.path()))))
}

fn is_mount_point(path: &Path) -> bool {
    wallaby_platform::mounted_type(path)
        .is_some_and(|kind| kind.strip_prefix("fuse.") == Some(SUBTYPE))
}

/// Whether a Wallaby mount serves the file with this canonical path, in either layout.
pub(crate) fn is_mounted(file: &Path) -> bool {
    file.ancestors().take(2).any(is_mount_point)
}

/// Detaches the stale mount that a killed process has left at `path`, so that a service can restart
/// by itself.
pub(crate) fn clear(path: &Path) -> Result<(), MountError> {
    // The kernel may answer `stat` from its cache, but never this call.
    let is_stale = rustix::fs::statvfs(path).is_err_and(|error| {
        matches!(
            error.kind(),
            ErrorKind::NotConnected | ErrorKind::ConnectionAborted
        )
    });
    match (is_stale, is_mount_point(path)) {
        (true, true) if wallaby_platform::detach_mount(path).is_ok() => {
            tracing::warn!("detached a stale mount; restart the programs that had it open");
            Ok(())
        }
        (true, _) => Err(MountError::Stale(path.to_owned())),
        (false, true) => Err(MountError::AlreadyMounted(path.to_owned())),
        (false, false) => Ok(()),
    }
}

/// A directory for this mount point in the cache of the systemd service, or of the user.
fn default_cache(mount_point: &Path) -> Option<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let user = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let parent = variable("CACHE_DIRECTORY").or_else(|| Some(user?.join(SUBTYPE)))?;
    let checksum = crc32fast::hash(mount_point.as_os_str().as_bytes());
    Some(parent.join(format!("mount-{checksum:08x}")))
}

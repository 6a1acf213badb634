//! Checks and claims the two directories of a mount before it contacts the cluster.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use crate::config::MountConfig;
use crate::error::MountError;

/// The FUSE subtype by which a Wallaby mount is recognized in the mount table.
pub(crate) const SUBTYPE: &str = "wallaby";

/// The owner and the permissions of the mounted directory.
#[derive(Clone, Copy)]
pub(crate) struct Access {
    pub(crate) user: u32,
    pub(crate) group: u32,
    pub(crate) mode: u16,
    pub(crate) allows_others: bool,
}

/// An empty directory, and a cache that no other mount uses.
pub(crate) struct MountPoint {
    pub(crate) path: PathBuf,
    pub(crate) cache: PathBuf,
    pub(crate) access: Access,
    _cache_lock: File,
}

impl MountPoint {
    pub(crate) fn claim(config: &MountConfig) -> Result<Self, MountError> {
        let device = File::options().read(true).write(true).open("/dev/fuse");
        drop(device.map_err(MountError::Device)?);
        let failed = |path: &Path| MountError::io(format!("use the directory {}", path.display()));
        let path = resolve(&config.directory).map_err(failed(&config.directory))?;
        clear(&path)?;
        fs::create_dir_all(&path).map_err(failed(&path))?;
        if has_files(&path, config).map_err(failed(&path))? {
            return Err(MountError::NotEmpty(path));
        }
        let cache = config.cache.clone().or_else(|| default_cache(&path));
        let cache = cache.ok_or(MountError::NoCache)?;
        let unusable = || MountError::io(format!("use {} as -cache", cache.display()));
        if resolve(&cache).map_err(unusable())?.starts_with(&path) {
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
        let metadata = fs::metadata(&path).map_err(failed(&path))?;
        let mode = if config.allows_others {
            metadata.mode()
        } else {
            0o700
        };
        let access = Access {
            allows_others: config.allows_others,
            user: metadata.uid(),
            group: metadata.gid(),
            mode: (mode & 0o777) as u16,
        };
        Ok(Self {
            path,
            cache,
            access,
            _cache_lock: lock,
        })
    }
}

/// The canonical form of a path that may not exist, or may be a stale mount point.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    path.canonicalize().or_else(|error| {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(error)?;
        Ok(resolve(parent)?.join(name))
    })
}

/// Whether the mount point contains files. The `-wal` and `-shm` files of the databases do not
/// count: SQLite leaves them there if the directory is unmounted while a program opens a database.
fn has_files(path: &Path, config: &MountConfig) -> io::Result<bool> {
    let beside = |name| ["wal", "shm"].map(|end| path.join(format!("{name}.db-{end}")));
    let ignored = Vec::from_iter(config.databases.iter().flat_map(beside));
    Ok(!fs::read_dir(path)?.all(|entry| entry.is_ok_and(|entry| ignored.contains(&entry.path()))))
}

/// Detaches the stale mount that a killed process has left at `path`, so that a service can restart
/// by itself.
fn clear(path: &Path) -> Result<(), MountError> {
    let kind = platform::mounted_type(path).unwrap_or_default();
    let is_ours = kind.strip_prefix("fuse.") == Some(SUBTYPE);
    // Only opening the directory reveals a stale mount, because the kernel answers `stat` from its
    // cache.
    let is_stale = fs::read_dir(path).is_err_and(|error| {
        matches!(
            error.kind(),
            ErrorKind::NotConnected | ErrorKind::ConnectionAborted
        )
    });
    match (is_stale, is_ours) {
        (true, true) if platform::detach_mount(path).is_ok() => {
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

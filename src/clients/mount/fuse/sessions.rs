//! Mounts and unmounts the FUSE sessions, and notices when another process takes one away.

use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use fuser::{Config, INodeNo, MountOption, Session, SessionACL, SessionUnmounter};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::config::MountConfig;
use crate::error::MountError;
use crate::files::FileKind;
use crate::fuse::database::MountedDatabase;
use crate::fuse::filesystem::{Entry, MountedFiles};
use crate::path::mount_point::{Access, Layout, SUBTYPE, clear};

/// Dropping this value unmounts everything, even if programs have the files open.
pub(crate) struct Sessions {
    mounted: Vec<(PathBuf, SessionUnmounter)>,
    /// The paths that no longer lead to their session.
    lost: (UnboundedSender<PathBuf>, UnboundedReceiver<PathBuf>),
}

impl Sessions {
    pub(crate) fn mount(
        layout: &Layout,
        databases: &[MountedDatabase],
        config: &MountConfig,
    ) -> Result<Self, MountError> {
        let allows_others = config.allows_others;
        let mut sessions = Self {
            mounted: Vec::new(),
            lost: unbounded_channel(),
        };
        match layout {
            Layout::Directory(path) => {
                let files = databases
                    .iter()
                    .flat_map(|database| FileKind::ALL.map(|kind| (database.clone(), kind)));
                let entries = files.zip(2..).map(|((database, kind), inode)| Entry {
                    inode: INodeNo(inode),
                    name: format!("{}.db{}", database.name, kind.suffix()),
                    database,
                    kind,
                });
                sessions.add(path, entries.collect(), Access::of(path, allows_others)?)?;
            }
            Layout::InPlace(files) => {
                for (file, database) in files.iter().zip(databases) {
                    let access = Access::of(file.path(), allows_others)?;
                    // Mount the main file last. `drop` unmounts in reverse order, so a program
                    // never sees the mounted main file without its mounted `-wal` and `-shm` files.
                    for kind in FileKind::ALL.into_iter().rev() {
                        let path = file.path_of(kind);
                        let entry = Entry {
                            inode: INodeNo::ROOT,
                            name: path.display().to_string(),
                            database: database.clone(),
                            kind,
                        };
                        sessions.add(&path, vec![entry], access)?;
                    }
                }
            }
        }
        sessions.watch(config.databases.values())?;
        Ok(sessions)
    }

    fn add(&mut self, path: &Path, entries: Vec<Entry>, access: Access) -> Result<(), MountError> {
        // Another mount may have started while this one was copying the database.
        clear(path)?;
        let mut options = Config::default();
        options.n_threads = Some(FUSE_THREADS);
        options.mount_options = vec![
            MountOption::FSName(SUBTYPE.to_owned()),
            // fuser passes its own `Subtype` only to fusermount3, which root does not use.
            MountOption::CUSTOM(format!("subtype={SUBTYPE}")),
            MountOption::NoAtime,
        ];
        if access.allows_others {
            options.acl = SessionACL::All;
            options.mount_options.push(MountOption::DefaultPermissions);
        }
        let session = Session::new(MountedFiles::new(entries.clone(), access), path, &options);
        let mut session = session.map_err(|error| MountError::Mount(path.to_owned(), error))?;
        for Entry {
            inode,
            name,
            database,
            kind,
        } in entries
        {
            database.files.kernel[kind as usize].get_or_init(|| (session.notifier(), inode));
            if kind == FileKind::Main {
                tracing::info!("mounted {}", path.join(name).display());
            }
        }
        let path = path.to_owned();
        self.mounted
            .push((path.clone(), session.unmount_callable()));
        let lost = self.lost.0.clone();
        spawn("fuse", move || {
            if let Err(error) = session.run() {
                tracing::error!(%error, "the FUSE session has failed");
            }
            drop(lost.send(path));
        })
    }

    /// Starts a thread that reports when a path no longer leads to its mount.
    ///
    /// A FUSE session keeps running after a lazy unmount, and after its mount point is renamed or
    /// deleted in another mount namespace. The thread detects these cases by checking the device of
    /// each path. It also checks the paths as the user has `given` them, because a program can
    /// replace a symbolic link in them.
    fn watch<'a>(&'a self, given: impl Iterator<Item = &'a PathBuf>) -> Result<(), MountError> {
        let paths = self.mounted.iter().map(|(path, _)| path).chain(given);
        let paths =
            Vec::from_iter(paths.map(|path| (path.clone(), wallaby_platform::device_of(path))));
        let lost = self.lost.0.clone();
        spawn("mount-watch", move || {
            while !lost.is_closed() {
                wallaby_platform::wait_for_mount_change(WATCH_INTERVAL);
                let changed = paths
                    .iter()
                    .find(|(path, device)| wallaby_platform::device_of(path) != *device);
                if let Some((path, _)) = changed {
                    return drop(lost.send(path.clone()));
                }
            }
        })
    }

    /// Completes when a path no longer leads to the mount.
    pub(crate) async fn failed(&mut self) -> MountError {
        self.lost
            .1
            .recv()
            .await
            .map_or(MountError::Panicked, MountError::Unmounted)
    }
}

impl Drop for Sessions {
    fn drop(&mut self) {
        for (path, mut unmounter) in self.mounted.drain(..).rev() {
            if wallaby_platform::mounted_type(&path).is_some()
                && unmounter.unmount().is_err()
                && let Err(error) = wallaby_platform::detach_mount(&path)
            {
                tracing::warn!(%error, "{}", MountError::Stale(path));
            }
        }
    }
}

pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), MountError> {
    let spawned = thread::Builder::new().name(name.to_owned()).spawn(work);
    spawned.map(drop).map_err(MountError::io("start a thread"))
}

/// A FUSE session has two threads, so that one can serve locks while the other waits for the disk.
const FUSE_THREADS: usize = 2;
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

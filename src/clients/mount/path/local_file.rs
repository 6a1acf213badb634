//! The application's own database file: adopts its data, and puts a *placeholder* in its place.
//!
//! The placeholder stays for good. It is text, because SQLite would take an empty file for a new
//! database wherever the mount is missing. All functions block.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::config::{BoxError, Loader};
use crate::error::MountError;
use crate::files::FileKind;
use wallaby_wal::has_empty_schema;

#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Content {
    /// The file is missing or empty.
    Nothing,
    Placeholder,
    EmptyDatabase,
    /// A database that has tables, or a WAL or a journal that may have some.
    Data,
}

/// The canonical path of a database that is not mounted yet.
pub(crate) struct LocalFile(PathBuf);

impl LocalFile {
    pub(crate) const fn new(path: PathBuf) -> Self {
        Self(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn path_of(&self, kind: FileKind) -> PathBuf {
        self.sibling(kind.suffix())
    }

    pub(crate) fn sibling(&self, suffix: &str) -> PathBuf {
        let mut path = self.0.clone().into_os_string();
        path.push(suffix);
        path.into()
    }

    pub(crate) fn failed(&self, action: &str) -> impl FnOnce(io::Error) -> MountError + use<> {
        MountError::io(format!("{action} {}", self.0.display()))
    }

    /// Finds out what the path has, and fails if the mount cannot cover that. Changes nothing.
    pub(crate) fn examine(&self) -> Result<Content, MountError> {
        if self.0.exists() && !self.0.is_file() {
            return Err(MountError::NotDatabase(self.0.clone()));
        }
        let mut start = Vec::new();
        match File::open(&self.0).and_then(|file| file.take(512).read_to_end(&mut start)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(self.failed("read")(error));
            }
            _ => {}
        }
        let is_placeholder = start.starts_with(PLACEHOLDER.as_bytes());
        if !is_placeholder && wallaby_platform::is_open(&self.0) {
            return Err(MountError::InUse(self.0.clone()));
        }
        if !is_placeholder && wallaby_platform::mounted_type(&self.0).is_some() {
            return Err(MountError::BindMounted(self.0.clone()));
        }
        match (start.starts_with(MAGIC), self.log()) {
            (true, None) if has_empty_schema(&start) => Ok(Content::EmptyDatabase),
            (true, _) => Ok(Content::Data),
            _ if !is_placeholder && !start.is_empty() => {
                Err(MountError::NotDatabase(self.0.clone()))
            }
            (false, Some(log)) => Err(MountError::Leftover(log)),
            (false, None) if is_placeholder => Ok(Content::Placeholder),
            (false, None) => Ok(Content::Nothing),
        }
    }

    /// The WAL or the journal, unless both are missing or empty.
    pub(crate) fn log(&self) -> Option<PathBuf> {
        let logs = ["-wal", "-journal"].map(|suffix| self.sibling(suffix));
        logs.into_iter()
            .find(|log| log.metadata().is_ok_and(|metadata| metadata.len() > 0))
    }

    /// Calls `load` if there is data, keeps the file under another name, and creates the three
    /// mount points. Returns whether tables were loaded. After an error, the file is in its place.
    pub(crate) fn replace(
        &self,
        loader: &dyn Loader,
        load: impl FnOnce() -> Result<(), BoxError>,
    ) -> Result<bool, MountError> {
        let not_adopted = |error| MountError::Adoption(self.0.clone(), error);
        if self.examine()? == Content::Data {
            loader.checkpoint(&self.0).map_err(not_adopted)?;
            // The last connection deletes the WAL. This also finds a program in another container.
            if self.path_of(FileKind::Wal).exists() && self.is_in_wal_mode() {
                return Err(MountError::InUse(self.0.clone()));
            }
        }
        let content = self.examine()?;
        if content != Content::Placeholder {
            // This comes before the load, so that a full or read-only directory changes nothing.
            let staged = self.sibling(".wallaby-placeholder");
            let replaced = self
                .stage(&staged, PLACEHOLDER)
                .map_err(self.failed("replace"));
            let replaced = replaced.and_then(|_| {
                if content == Content::Data {
                    self.load(load)?;
                }
                self.swap(&staged, content).map_err(self.failed("replace"))
            });
            drop(fs::remove_file(staged));
            replaced?;
        }
        for kind in [FileKind::Wal, FileKind::Shm] {
            self.create_like(&self.path_of(kind))
                .map_err(self.failed("create the files beside"))?;
        }
        Ok(content == Content::Data)
    }

    fn load(&self, load: impl FnOnce() -> Result<(), BoxError>) -> Result<(), MountError> {
        tracing::info!("adopting {}", self.0.display());
        let before = self.stamps();
        let loaded = load().and_then(|()| {
            let is_untouched = !wallaby_platform::is_open(&self.0) && self.stamps() == before;
            is_untouched.then_some(()).ok_or(USED_MEANWHILE.into())
        });
        loaded.map_err(|error| MountError::Adoption(self.0.clone(), error))
    }

    fn is_in_wal_mode(&self) -> bool {
        let mut version = [0];
        let read = File::open(&self.0).and_then(|file| file.read_exact_at(&mut version, 18));
        read.is_ok() && version == [2]
    }

    /// The size of the file with its WAL.
    pub(crate) fn bytes(&self) -> u64 {
        self.stamps().iter().flatten().map(|(bytes, _)| bytes).sum()
    }

    fn stamps(&self) -> [Option<(u64, SystemTime)>; 2] {
        [FileKind::Main, FileKind::Wal].map(|kind| {
            let metadata = self
                .path_of(kind)
                .metadata()
                .ok()
                .filter(|file| file.len() > 0)?;
            Some((metadata.len(), metadata.modified().ok()?))
        })
    }

    /// Writes a file that is about to be renamed.
    pub(crate) fn stage(&self, path: &Path, text: &str) -> io::Result<File> {
        fs::create_dir_all(self.directory())?;
        drop(fs::remove_file(path));
        let mut file = self.create_like(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all().map(|()| file)
    }

    /// Opens a file. A new one gets the owner and the mode of the database, or of its directory.
    fn create_like(&self, path: &Path) -> io::Result<File> {
        let model = self.0.metadata().or_else(|_| self.directory().metadata())?;
        let file = match File::create_new(path) {
            Err(_) if path.is_file() && !path.is_symlink() => return File::open(path),
            created => created?,
        };
        let mask = if model.is_dir() { 0o664 } else { 0o666 };
        file.set_permissions(Permissions::from_mode(model.mode() & mask | 0o600))?;
        // Only root can give a file away, and any other user can at most choose the group.
        drop(fchown(&file, None, Some(model.gid())));
        drop(fchown(&file, Some(model.uid()), None));
        Ok(file)
    }

    fn swap(&self, staged: &Path, content: Content) -> io::Result<()> {
        if content != Content::Nothing {
            let numbered = (2_u32..).map(|number| self.sibling(&format!("{KEPT}.{number}")));
            let mut names = std::iter::once(self.sibling(KEPT)).chain(numbered);
            let kept = names
                .find(|name| !name.exists())
                .expect("the numbers do not run out");
            fs::rename(&self.0, &kept)?;
            tracing::info!(
                "the local database is now {}, and is no longer used",
                kept.display()
            );
        }
        fs::rename(staged, &self.0)?;
        File::open(self.directory())?.sync_all()
    }

    pub(crate) fn directory(&self) -> &Path {
        self.0.parent().unwrap_or(&self.0)
    }
}

/// Later releases must recognize this text.
const PLACEHOLDER: &str =
    "This database is in a Wallaby cluster. Start the application with `wallaby mount`.\n";
const MAGIC: &[u8] = b"SQLite format 3\0";
const KEPT: &str = ".before-wallaby";
const USED_MEANWHILE: &str = "a program has used the file during its load, so the cluster's copy \
    may be incomplete; stop that program, run `wallaby import --replace`, and move the file away";

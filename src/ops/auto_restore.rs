//! `-auto-restore`: a new cluster begins with a backup, or with the last state of an archive.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use archive::{Place, Store, Target};
use tokio::runtime::Handle;

use super::background::{Background, Pauses};
use crate::node::{Answer, Content, Node, Refusal};

/// Where the database comes from.
pub enum RestoreSource {
    /// The last state of an archive.
    Archive(Store),
    /// A file: SQLite, or SQL; also compressed by gzip.
    File(PathBuf),
    /// The same in a store.
    Place(Place),
}

#[derive(Debug, thiserror::Error)]
enum AutoRestoreError {
    #[error(transparent)]
    Archive(#[from] archive::Error),
    #[error(transparent)]
    Node(#[from] Refusal),
    #[error("it ends too early: {0}")]
    Read(#[from] io::Error),
    #[error("{0}")]
    Sql(String),
    #[error("there is nothing in it; name another backup, or start without -auto-restore")]
    Empty,
    #[error("{0}; SQL without BEGIN is no transaction: mend it, and begin a new cluster")]
    Partial(String),
}

/// Notes in the data directory that its database is to be restored, for a start that follows a
/// crash. To be called before the node is opened.
///
/// # Errors
///
/// What the system said.
pub fn note_pending(dir: &Path) -> io::Result<()> {
    File::create(dir.join(PENDING))?;
    File::open(dir)?.sync_all()
}

/// Loads it as soon as this node leads a cluster whose database is empty, unless another one was
/// faster. Scratch files are made in `dir`. To be called on a runtime.
#[must_use]
pub fn restore(node: &Node, source: RestoreSource, dir: PathBuf) -> Background {
    let work = Work {
        node: node.clone(),
        source,
        dir,
        runtime: Handle::current(),
    };
    Background::start("auto-restore", move |pauses| work.run(pauses))
}

struct Work {
    node: Node,
    source: RestoreSource,
    dir: PathBuf,
    runtime: Handle,
}

impl Work {
    fn run(self, pauses: &Pauses) {
        if self.load_once(pauses) {
            drop(std::fs::remove_file(self.dir.join(PENDING)));
            self.node.note_restored();
        }
    }

    /// `false`: the node has stopped before.
    fn load_once(&self, pauses: &Pauses) -> bool {
        let mut pause = LOOK_AGAIN;
        while pauses.wait(pause) {
            match self.is_untouched() {
                Ok(false) => {
                    if pause == TRY_AGAIN {
                        tracing::warn!(
                            "the database has come another way; this node restores none"
                        );
                    }
                    return true;
                }
                Ok(true) if self.node.leads() => {}
                Ok(true) | Err(_) => continue,
            }
            match self.load() {
                Ok(()) => {
                    tracing::info!("the database is restored");
                    return true;
                }
                Err(error @ AutoRestoreError::Partial(_)) => {
                    tracing::error!(%error, "only a part of the backup is in the database");
                    return true;
                }
                Err(error) => {
                    tracing::error!(%error, "the database is not restored; it is tried again");
                    pause = TRY_AGAIN;
                }
            }
        }
        false
    }

    fn is_untouched(&self) -> Result<bool, Refusal> {
        self.runtime.block_on(self.node.is_untouched())
    }

    fn load(&self) -> Result<(), AutoRestoreError> {
        match &self.source {
            RestoreSource::File(path) => self.take(File::open(path)?),
            RestoreSource::Place(place) => self.take(place.get()?),
            RestoreSource::Archive(store) => {
                let file = self.dir.join(SCRATCH);
                // A start that was broken off may have left one.
                drop(std::fs::remove_file(&file));
                let restored = archive::restore(store, Target::Newest, &file, &mut |_| {});
                let taken = restored
                    .map_err(AutoRestoreError::from)
                    .and_then(|_| self.take(File::open(&file)?));
                drop(std::fs::remove_file(&file));
                taken
            }
        }
    }

    fn take(&self, mut from: impl Read) -> Result<(), AutoRestoreError> {
        let mut upload = self.runtime.block_on(self.node.upload())?;
        let mut piece = vec![0; 1 << 20];
        loop {
            let bytes = from.read(&mut piece)?;
            if bytes == 0 {
                break;
            }
            upload = self.runtime.block_on(upload.push(&piece[..bytes]))?;
        }
        let upload = self.runtime.block_on(upload.finish())?;
        if upload.content()? == Content::Nothing {
            return Err(AutoRestoreError::Empty);
        }
        let served = self.runtime.block_on(self.node.restore(upload, PATIENCE))?;
        let failed = served
            .reply
            .outcomes
            .into_iter()
            .find_map(|it| match it.answer {
                Answer::Failed(error) => Some(error),
                _ => None,
            });
        match served.reply.error.or(failed) {
            Some(error) if !self.is_untouched()? => Err(AutoRestoreError::Partial(error)),
            Some(error) => Err(AutoRestoreError::Sql(error)),
            None if self.is_untouched()? => Err(AutoRestoreError::Empty),
            None => Ok(()),
        }
    }
}

const LOOK_AGAIN: Duration = Duration::from_millis(200);
const TRY_AGAIN: Duration = Duration::from_secs(5);
/// On top of what the size of the file needs.
const PATIENCE: Duration = Duration::from_secs(60);
const SCRATCH: &str = "auto-restore.db";
/// In the data directory while the database is still to be restored.
pub const PENDING: &str = "auto-restore.pending";

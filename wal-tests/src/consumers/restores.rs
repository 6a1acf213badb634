//! Restores states of a cluster from its archive, and compares them with what its nodes served.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};

use wallaby_archive::{Error, Restored, Store, Target, TimelineTree};

/// An archive in a directory, and recent states that it must reproduce.
pub struct Restores {
    dir: PathBuf,
    /// The data index and the database hash of each state.
    states: VecDeque<(u64, String)>,
}

impl Restores {
    /// Uses `dir` for the archive and for the restored files.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            states: VecDeque::new(),
        }
    }

    /// The URL that the nodes must archive to.
    #[must_use]
    pub fn url(&self) -> String {
        format!("file://{}", self.dir.join("archive").display())
    }

    /// Remembers a state that a node has served.
    pub fn remember(&mut self, index: u64, hash: &str) {
        if self.states.len() == STATES_MAX {
            self.states.pop_front();
        }
        self.states.push_back((index, hash.to_owned()));
    }

    /// Checks that the newest archived state equals `snapshot` byte for byte, and that the
    /// remembered states have their hashes. Returns the number of restores. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the archive is behind or a restore fails. The caller retries, because the leader
    /// may still be uploading or expiring objects.
    ///
    /// # Panics
    ///
    /// If an earlier state is restored with the wrong content.
    pub fn check(&mut self, snapshot: &[u8]) -> Result<u64, String> {
        let tree = Store::open(&self.url()).and_then(|store| TimelineTree::load(&store));
        let tree = tree.map_err(|error| error.to_string())?;
        let newest = self.restore(&tree, Target::Newest);
        let (newest, bytes) = newest.map_err(|error| error.to_string())?;
        if bytes != snapshot {
            return Err(format!("the archive ends with another state: {newest:?}"));
        }
        let mut restores = 1;
        for (index, hash) in &self.states {
            match self.restore(&tree, Target::Index(*index)) {
                Ok((restored, _)) => {
                    assert_eq!(restored.hash.to_string(), *hash, "{restored:?}");
                    restores += 1;
                }
                // The state has expired, or was purged from the small log before its upload.
                Err(Error::OutOfReach(_)) => {}
                Err(error) => return Err(format!("index {index}: {error}")),
            }
        }
        self.states.clear();
        Ok(restores)
    }

    /// Restores the newest archived state, and returns its index. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the restore does.
    pub fn newest_index(&self) -> Result<u64, Error> {
        let tree = TimelineTree::load(&Store::open(&self.url())?)?;
        Ok(self.restore(&tree, Target::Newest)?.0.index)
    }

    fn restore(&self, tree: &TimelineTree, target: Target) -> Result<(Restored, Vec<u8>), Error> {
        let file = self.dir.join("restored.db");
        let restored = wallaby_archive::restore(tree, None, target, &file, &mut |_| {})?;
        let bytes = fs::read(&file).expect("failed to read the restored file");
        fs::remove_file(&file).expect("failed to remove the restored file");
        Ok((restored, bytes))
    }
}

const STATES_MAX: usize = 8;

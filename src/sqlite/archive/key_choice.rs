//! Decides which reading of a key file encrypts.
//!
//! An archive keeps the key that it was written with, which nodes of an earlier version still use.
//! A new archive accepts only an age identity, because any edit of another file changes its key.

use crate::encryption::ArchiveKey;
use crate::error::Error;
use crate::store::Store;
use crate::timeline_tree::TimelineTree;

impl Store {
    /// Returns the key, ready to encrypt. A clean age identity needs no request for that, and any
    /// other file needs them once.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NoIdentity`] if the archive is empty and the file has no age identity,
    /// [`Error::Key`] if the archive has another key, and [`Error::Store`] if a request fails.
    pub fn settled_key(&self) -> Result<Option<&ArchiveKey>, Error> {
        let key = self.key.as_ref();
        if let Some(key) = key.filter(|key| key.chosen.get().is_none()) {
            let reading = self.choose_reading(key)?;
            key.chosen.get_or_init(|| reading);
        }
        Ok(key)
    }

    /// Whether the archive is encrypted with a key that is derived from the bytes of a file.
    #[must_use]
    pub fn has_derived_key(&self) -> bool {
        self.key.as_ref().is_some_and(|key| !key.is_identity())
    }

    /// Whether version 0.6.0 derives a key from the bytes of the key file.
    #[must_use]
    pub fn has_derived_reading(&self) -> bool {
        self.key.as_ref().is_some_and(ArchiveKey::has_derived_pair)
    }

    fn choose_reading(&self, key: &ArchiveKey) -> Result<usize, Error> {
        let root = self.moved_to(self.client.root.clone(), self.url());
        let mut mismatch = Error::NoIdentity;
        for (number, reading) in key.each_reading().enumerate() {
            match TimelineTree::load(&root.clone().with_key(Some(reading))) {
                Ok(tree) if tree.timelines().next().is_some() || key.is_identity() => {
                    return Ok(number);
                }
                Ok(_) => break,
                Err(error @ Error::Key { .. }) => mismatch = error,
                Err(error) => return Err(error),
            }
        }
        Err(mismatch)
    }
}

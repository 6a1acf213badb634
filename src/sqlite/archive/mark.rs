//! Marks: work that is left for the cluster, stored as empty objects in the default database's
//! `timelines/`. Also the times of verifications.
//!
//! A sleeping database reads nothing from the store, but the leader of the default database lists
//! that folder regularly. A mark is deleted once its work is done, so it outlasts sleeps, restarts
//! and the loss of nodes. If the store rejects the deletion, the mark is *cleared* instead: it is
//! overwritten with some content.

use std::collections::BTreeMap;
use std::time::SystemTime;

use object_store::ObjectMeta;
use object_store::path::Path;

use crate::error::Error;
use crate::store::Store;
use crate::timestamp;

/// A mark. Strings are [IDs of databases](Store::database_id). Numbers distinguish a request from
/// an earlier one on which the cluster is still working.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Mark {
    /// A verification of the database has failed, and none has passed since.
    Damaged(String),
    /// The store has lost objects, so no database is known to be archived until it is reviewed.
    Lost(u64),
    /// The leader of this database, or of every named one, must compare it with its archive.
    Review(u64, Option<String>),
    /// An operator has selected a timeline, whose cluster must now select its named databases.
    Selected(u64),
    /// [`Store::verification_times`] has changed.
    Verified,
}

impl Mark {
    /// A new request for a review.
    #[must_use]
    pub fn review(database_id: Option<&str>) -> Self {
        Self::Review(timestamp::now().0, database_id.map(str::to_owned))
    }

    /// The mark of damage in the database of `store`.
    #[must_use]
    pub fn damaged(store: &Store) -> Self {
        Self::Damaged(store.database_id().to_owned())
    }

    /// Stores the mark, through a handle to any database of the archive. Idempotent.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the upload fails.
    pub fn create(&self, store: &Store) -> Result<(), Error> {
        store.replace_at(&store.shared_path(&self.file()), Vec::new())
    }

    /// Whether the mark is stored.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the request fails.
    pub fn exists(&self, store: &Store) -> Result<bool, Error> {
        let stored = store.head_at(&store.shared_path(&self.file()))?;
        Ok(stored.is_some_and(|object| !is_cleared(&object)))
    }

    /// Deletes or clears the mark, and returns whether it existed.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if a request fails.
    pub fn remove(&self, store: &Store) -> Result<bool, Error> {
        let path = store.shared_path(&self.file());
        if !self.exists(store)? {
            return Ok(false);
        }
        Self::remove_at(store, &path).map(|()| true)
    }

    pub(crate) fn remove_at(store: &Store, path: &Path) -> Result<(), Error> {
        let removed = store.remove_at(vec![path.clone()]);
        removed.or_else(|_| store.replace_at(path, b"cleared\n".to_vec()))
    }

    /// The name of the mark's object.
    #[must_use]
    pub fn file(&self) -> String {
        match self {
            Self::Damaged(id) => format!("damaged.{id}.mark"),
            Self::Lost(number) => format!("lost.{number}.mark"),
            Self::Review(number, None) => format!("review.{number}.mark"),
            Self::Review(number, Some(id)) => format!("review.{number}.{id}.mark"),
            Self::Selected(number) => format!("selected.{number}.mark"),
            Self::Verified => "verified.mark".to_owned(),
        }
    }

    /// The inverse of [`Self::file`].
    #[must_use]
    pub fn parse(file: &str) -> Option<Self> {
        let fields: Vec<&str> = file.strip_suffix(".mark")?.split('.').collect();
        Some(match fields[..] {
            ["damaged", id] => Self::Damaged(id.to_owned()),
            ["lost", number] => Self::Lost(number.parse().ok()?),
            ["review", number] => Self::Review(number.parse().ok()?, None),
            ["review", number, id] => Self::Review(number.parse().ok()?, Some(id.to_owned())),
            ["selected", number] => Self::Selected(number.parse().ok()?),
            ["verified"] => Self::Verified,
            _ => return None,
        })
    }
}

/// Whether an object is a mark that no longer applies.
pub(crate) fn is_cleared(object: &ObjectMeta) -> bool {
    object.size > 0 && object.location.extension() == Some("mark")
}

impl Store {
    /// Records that this handle's database has passed a full verification. Returns whether it was
    /// marked as damaged. The caller announces the new time with [`Mark::Verified`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if a request fails.
    pub fn record_verification(&self) -> Result<bool, Error> {
        self.replace_at(&self.verification_path(), Vec::new())?;
        Mark::damaged(self).remove(self)
    }

    /// The fingerprints of all keys that nodes have [recorded](Self::record_key).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the listing fails.
    pub fn recorded_keys(&self) -> Result<Vec<String>, Error> {
        self.list_children(&self.shared_path(KEYS))
    }

    /// Records that objects may depend on the key with this fingerprint.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the upload fails.
    pub fn record_key(&self, fingerprint: &str) -> Result<(), Error> {
        self.replace_at(&self.shared_path(KEYS).join(fingerprint), Vec::new())
    }

    /// When each database of the archive last passed a full verification, by the store's clock.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the listing fails.
    pub fn verification_times(&self) -> Result<BTreeMap<String, SystemTime>, Error> {
        let path = self.shared_path(VERIFIED);
        let listed = self.listing(&path, self.client.objects.list_with_delimiter(Some(&path)))?;
        let times = listed.objects.into_iter().filter_map(|object| {
            Some((
                object.location.filename()?.to_owned(),
                object.last_modified.into(),
            ))
        });
        Ok(times.collect())
    }

    pub(crate) fn verification_path(&self) -> Path {
        self.shared_path(VERIFIED).join(self.database_id())
    }
}

const VERIFIED: &str = "verified";
const KEYS: &str = "keys";

//! The named databases of an archive.
//!
//! Each is an archive of its own in the folder `databases/<ID>/`, which no listing of another
//! database enters. The object `name` in that folder is its *label*: the line `database <name>`,
//! encrypted like the data. The cluster name of the whole archive applies to all databases.

use std::io::{ErrorKind, Read as _};
use std::thread;

use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;

use crate::address::Backend;
use crate::encryption::decrypt;
use crate::error::{Error, catch_defect};
use crate::mark::Mark;
use crate::store::Store;

impl Store {
    /// Returns a handle to the database with this ID. Its [URL](Self::url) can be opened directly.
    #[must_use]
    pub fn database(&self, id: &str) -> Self {
        let url = self.url();
        let (location, query) = url.split_at(url.find('?').unwrap_or(url.len()));
        let url = format!("{location}/{FOLDER}/{id}{query}");
        self.moved_to(self.prefix.clone().join(FOLDER).join(id), &url)
    }

    /// Like [`Self::open`], but the URL of a named database keeps access to its whole archive.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::open`].
    pub fn open_database(address: &str) -> Result<Self, Error> {
        let (location, query) = address.split_at(address.find('?').unwrap_or(address.len()));
        if let Some((folder, id)) = location.trim_end_matches('/').rsplit_once('/')
            && let Some((root, FOLDER)) = folder.rsplit_once('/')
            && is_uuid(id)
        {
            let database = Self::open(&format!("{root}{query}"))?.database(id);
            // The URL of a whole archive can look the same.
            if database.head_at(&database.label_path())?.is_some() {
                return Ok(database);
            }
        }
        Self::open(address)
    }

    /// The ID of this handle's database, or `default`.
    #[must_use]
    pub fn database_id(&self) -> &str {
        let id = self.prefix.filename().filter(|_| !self.is_default());
        id.unwrap_or("default")
    }

    /// The IDs of the archive's databases.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the listing fails.
    pub fn database_ids(&self) -> Result<Vec<String>, Error> {
        self.list_children(&self.prefix.clone().join(FOLDER))
    }

    /// The IDs of the databases that belong to another cluster than the selected one.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the listing fails.
    pub fn rejected_ids(&self) -> Result<Vec<String>, Error> {
        self.list_children(&self.shared_path(REJECTED))
    }

    /// Replaces the [rejected IDs](Self::rejected_ids). The data of those databases stays.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if a request fails.
    pub fn set_rejected_ids(&self, ids: &[String]) -> Result<(), Error> {
        let path = |id: &String| self.shared_path(REJECTED).join(id.as_str());
        for id in ids {
            self.replace_at(&path(id), Vec::new())?;
        }
        let old = self.rejected_ids()?;
        self.remove_at(
            old.iter()
                .filter(|id| !ids.contains(id))
                .map(path)
                .collect(),
        )
    }

    /// Finds a database by its label, which takes one request for each database of the archive.
    /// A handle that already refers to a named database is returned as it is.
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownDatabase`] or [`Error::ReusedName`] unless exactly one database has
    /// the name, and otherwise fails like [`Self::label`].
    pub fn find_database(&self, name: &str) -> Result<Self, Error> {
        if self.label()?.is_some() {
            return Ok(self.clone());
        }
        let ids = self.database_ids()?;
        let read = |ids: &[String]| -> Result<Vec<_>, Error> {
            let labels = ids.iter().map(|id| self.database(id).label());
            labels.map(catch_defect).collect()
        };
        let labels = thread::scope(|scope| {
            let chunks = ids.chunks(ids.len() / DOWNLOADS_MAX + 1);
            let threads: Vec<_> = chunks.map(|ids| scope.spawn(|| read(ids))).collect();
            let joined = threads.into_iter().map(thread::ScopedJoinHandle::join);
            let results = joined.map(|result| result.expect("downloads do not panic"));
            results.collect::<Result<Vec<_>, Error>>()
        })?;
        // An unreadable label must not hide the others, but it may be why none matches.
        let mut found = Vec::new();
        let mut others = std::collections::BTreeSet::new();
        let mut defect = None;
        for (id, label) in ids.iter().zip(labels.into_iter().flatten()) {
            match label {
                Ok(Some(label)) if label == name => found.push(self.database(id)),
                Ok(label) => others.extend(label),
                Err(error) => defect = Some(error),
            }
        }
        let name = name.to_owned();
        let failure = defect.unwrap_or(Error::UnknownDatabase { name, others });
        if found.len() > 1 {
            let rejected = self.rejected_ids()?;
            let is_own = |store: &Self| rejected.iter().all(|id| id != store.database_id());
            if found.iter().any(is_own) {
                found.retain(is_own);
            }
        }
        if found.len() > 1 {
            let urls = found.iter().map(|store| store.url().to_owned());
            return Err(Error::ReusedName(urls.collect()));
        }
        found.pop().ok_or(failure)
    }

    /// The name of this handle's database, if it has been stored.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the download fails, and a [defect](Error::is_defect) if the
    /// label is corrupt or does not match the encryption key.
    pub fn label(&self) -> Result<Option<String>, Error> {
        let stored = match self.get_at(&self.label_path()) {
            Err(Error::Missing(_)) => return Ok(None),
            stored => stored?,
        };
        let key = self.display(&self.label_path());
        let mut text = String::new();
        let read = decrypt(self.key.as_ref(), &*stored, &key)?.read_to_string(&mut text);
        read.map_err(|error| Error::reading(&key, error))?;
        let name = text.strip_prefix(LABEL_START);
        let name = name.and_then(|rest| rest.strip_suffix('\n'));
        let name = name.ok_or_else(|| Error::corrupt(&key, &"invalid database name"))?;
        Ok(Some(name.to_owned()))
    }

    /// Stores the name of this handle's database, under the current key unless it is locked.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the upload fails, and [`Error::File`] if encryption fails.
    pub fn create_label(&self, name: &str) -> Result<(), Error> {
        let path = self.label_path();
        let text = format!("{LABEL_START}{name}\n");
        let is_stored = || matches!(self.label(), Ok(Some(stored)) if stored == name);
        match self.replace_at(&path, self.encrypt(&path, text.as_bytes())?) {
            // Each encryption of a name differs.
            Err(error) if error.is_denied() && is_stored() => Ok(()),
            result => result,
        }
    }

    /// Deletes all objects of a database. The label goes first, so that what an interrupted
    /// deletion leaves is not taken for a database.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] or [`Error::File`] if a deletion fails.
    pub fn remove_database(&self, id: &str) -> Result<(), Error> {
        let database = self.database(id);
        self.remove_at(vec![database.label_path(), database.verification_path()])?;
        Mark::damaged(&database).remove(self)?;
        if let Backend::Directory(root) = &self.client.backend {
            // Deleting only the objects would leave their directories.
            let path = root.join(database.prefix.as_ref());
            return match std::fs::remove_dir_all(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                result => result.map_err(Error::file(&path)),
            };
        }
        let listed = self.client.objects.list(Some(&database.prefix));
        self.remove_all(listed.map_ok(|object| object.location).boxed())
    }

    fn label_path(&self) -> Path {
        self.prefix.clone().join("name")
    }
}

pub(crate) fn is_uuid(id: &str) -> bool {
    id.split('-').map(str::len).eq([8, 4, 4, 4, 12])
}

pub(crate) const FOLDER: &str = "databases";
/// The folder in `timelines/` with an empty object for each rejected ID.
const REJECTED: &str = "rejected";
const LABEL_START: &str = "database ";
/// Labels are tiny, so latency dominates.
const DOWNLOADS_MAX: usize = 32;

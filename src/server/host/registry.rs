//! The one list of the slots that are open on a host, including that of the default database.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use wallaby_replica::{Database, PreparedDirectory, Resources, Slot};
use wallaby_runtime::config::{DatabaseConfig, NodeConfig};
use wallaby_runtime::error::Error;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_transport::GroupId;

/// The slots of this host, by group. A group is listed from before its directory is prepared
/// until that directory is unlocked again, so two replicas of one group never overlap.
#[derive(Default)]
pub(crate) struct Registry(Mutex<List>);

#[derive(Default)]
struct List {
    entries: BTreeMap<GroupId, Entry>,
    /// Whether the host is closing, so that no slot may be added.
    is_sealed: bool,
}

#[derive(Default)]
struct Entry {
    /// `None` while the directory is being prepared.
    slot: Option<Arc<Slot>>,
    /// Whether the database may be closed on its own: it is neither opening, nor closing, nor the
    /// default one.
    is_closable: bool,
}

impl Registry {
    pub(crate) fn slot(&self, id: GroupId) -> Option<Arc<Slot>> {
        self.0.lock().entries.get(&id)?.slot.clone()
    }

    /// The slots of all groups, including those that are still opening.
    pub(crate) fn slots(&self) -> Vec<Arc<Slot>> {
        let list = self.0.lock();
        list.entries
            .values()
            .filter_map(|entry| entry.slot.clone())
            .collect()
    }

    /// Changes the list. The result is dropped after the lock, since a slot has files to close.
    fn change<T>(&self, change: impl FnOnce(&mut List) -> Option<T>) -> Option<T> {
        change(&mut self.0.lock())
    }

    /// Lists `id`, unless it is listed already.
    fn reserve(&self, id: GroupId) -> Result<(), Error> {
        let reserved = self.change(|list| {
            let is_new = !list.entries.contains_key(&id);
            is_new.then(|| drop(list.entries.insert(id, Entry::default())))
        });
        reserved.ok_or_else(|| rejection(id, "is already open, or is closing"))
    }

    /// Opens the replica in a prepared directory. After a failure, the slot is closed again.
    pub(crate) async fn fill(
        &self,
        id: GroupId,
        prepared: PreparedDirectory,
        resources: &Resources,
    ) -> Result<Database, Error> {
        let slot = Slot::new(prepared, resources.clone());
        let listed = self.change(|list| {
            let entry = (!list.is_sealed).then(|| list.entries.entry(id).or_default())?;
            Some(entry.slot.replace(Arc::clone(&slot)))
        });
        listed.ok_or_else(|| rejection(id, "cannot be opened while the node shuts down"))?;
        if let Err(error) = slot.open().await {
            // The wait is bounded, so that a hung disk does not hide the error. The directory then
            // stays locked, which rejects the next attempt to open it.
            let lock = slot.close(Instant::now()).await;
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, lock.release()).await;
            return Err(error);
        }
        Ok(Database::new(slot))
    }

    fn mark_open(&self, id: GroupId) {
        self.change(|list| {
            list.entries
                .get_mut(&id)
                .map(|entry| entry.is_closable = true)
        });
    }

    /// Returns the slot to the one caller that may close and remove it.
    fn begin_closing(&self, id: GroupId) -> Result<Arc<Slot>, Error> {
        let slot = self.change(|list| {
            let entry = list.entries.get_mut(&id)?;
            std::mem::take(&mut entry.is_closable).then(|| entry.slot.clone())?
        });
        slot.ok_or_else(|| rejection(id, "is not open, or is the default one"))
    }

    /// Unlists a group whose slot is closed, so that the group can be opened again.
    fn remove(&self, id: GroupId) {
        self.change(|list| list.entries.remove(&id));
    }

    /// Rejects all further attempts to open a slot, and returns the existing slots.
    pub(crate) fn seal(&self) -> Vec<Arc<Slot>> {
        self.0.lock().is_sealed = true;
        self.slots()
    }

    /// Opens a database other than the default one. The future must not be dropped.
    pub(crate) async fn open(
        &self,
        id: GroupId,
        node: &NodeConfig,
        config: &DatabaseConfig,
        resources: &Resources,
    ) -> Result<Database, Error> {
        self.reserve(id)?;
        let opened = match PreparedDirectory::prepare(id, node.clone(), config.clone()).await {
            Ok(prepared) => self.fill(id, prepared, resources).await,
            Err(error) => Err(error),
        };
        match opened {
            Ok(_) => self.mark_open(id),
            Err(_) => self.remove(id),
        }
        opened
    }

    /// Closes a slot from [`Self::open`], and unlocks its directory. The future must not be
    /// dropped.
    pub(crate) async fn close(&self, id: GroupId) -> Result<(), Error> {
        let slot = self.begin_closing(id)?;
        slot.close(Instant::now() + CLOSE_TIMEOUT)
            .await
            .release()
            .await;
        self.remove(id);
        Ok(())
    }
}

/// Calls `open`. If that finds corrupt files that the peers can replace, sets the files aside and
/// calls `open` once more.
pub(crate) async fn open_or_rebuild<T, F: Future<Output = Result<T, Error>>>(
    node: &NodeConfig,
    config: &DatabaseConfig,
    open: impl Fn() -> F,
) -> Result<T, Error> {
    let error = match open().await {
        Ok(opened) => return Ok(opened),
        Err(error) => error,
    };
    let node = node.clone();
    let config = config.clone();
    let set_aside = move || {
        if PreparedDirectory::set_aside(&node, &config, &error)? {
            Ok(())
        } else {
            Err(error)
        }
    };
    blocking(set_aside).await?;
    open().await
}

fn rejection(id: GroupId, reason: &str) -> Error {
    Error::io(format!("the database {id}"))(std::io::Error::other(format!("it {reason}")))
}

const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

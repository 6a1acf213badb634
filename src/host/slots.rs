//! The databases of a host, by id.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::watch;

use replica::{ClaimedDirectory, Database, DatabaseConfig, DatabaseId, Error, NodeConfig};
use replica::{Resources, Slot, blocking};

/// An id is listed from before its directory is claimed until that directory is unlocked again, so
/// two replicas of one database never overlap. Its slot is `None` during the claim.
#[derive(Default)]
pub(crate) struct Slots(watch::Sender<HashMap<DatabaseId, Option<Arc<Slot>>>>);

impl Slots {
    pub(crate) fn get(&self, id: DatabaseId) -> Option<Arc<Slot>> {
        self.0.borrow().get(&id)?.clone()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Slot>> {
        self.0.borrow().values().flatten().cloned().collect()
    }

    /// Lists `id`, unless it is listed already.
    pub(crate) fn reserve(&self, id: DatabaseId) -> Result<(), Error> {
        let is_new = self
            .0
            .send_if_modified(|slots| !slots.contains_key(&id) && slots.insert(id, None).is_none());
        let is_open = || format!("the database {:032x} is already open, or is closing", id.0);
        is_new
            .then_some(())
            .ok_or_else(|| Error::Configuration(is_open()))
    }

    pub(crate) fn remove(&self, id: DatabaseId) {
        let mut removed = None;
        // The slot may have files to close, so it is dropped after the lock.
        self.0.send_modify(|slots| removed = slots.remove(&id));
    }

    /// Opens the replica in a claimed directory. After a failure, the slot is closed again.
    pub(crate) async fn fill(
        &self,
        id: DatabaseId,
        claimed: ClaimedDirectory,
        resources: &Resources,
    ) -> Result<Database, Error> {
        let slot = Slot::new(claimed, resources.clone());
        self.0
            .send_modify(|slots| drop(slots.insert(id, Some(Arc::clone(&slot)))));
        if let Err(error) = slot.open().await {
            slot.close(std::time::Instant::now()).await.release().await;
            return Err(error);
        }
        Ok(Database::new(slot))
    }

    /// Waits until every database has failed permanently or is closed.
    pub(crate) async fn wait_none_serves(&self) {
        let mut changes = self.0.subscribe();
        loop {
            let failures = self.all().into_iter().map(|it| Database::new(it).failure());
            let Some(mut failure) = { failures }.find(|it| it.borrow().is_none()) else {
                return;
            };
            // Either sender is dropped only after the list has changed.
            tokio::select! {
                _ = failure.changed() => {}
                _ = changes.changed() => {}
            }
        }
    }
}

/// Calls `open`, and once more if it has found corrupt files that can be copied from the peers.
pub(crate) async fn open_or_rebuild<T, F: Future<Output = Result<T, Error>>>(
    node: &NodeConfig,
    config: &DatabaseConfig,
    open: impl Fn() -> F,
) -> Result<T, Error> {
    let error = match open().await {
        Ok(opened) => return Ok(opened),
        Err(error) => error,
    };
    let (node, config) = (node.clone(), config.clone());
    let set_aside = move || match ClaimedDirectory::set_aside(&node, &config, &error)? {
        true => Ok(()),
        false => Err(error),
    };
    blocking(set_aside).await?;
    open().await
}

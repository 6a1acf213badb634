//! Removes the replicas that this node no longer needs.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::catalog::store::CatalogStore;
use crate::catalog::tables::Tables;
use crate::error::{DatabaseError, Result};
use crate::lifecycle::directory::Directory;
use crate::lifecycle::opener::Opener;
use crate::record::{DatabaseId, DatabaseRecord, GroupKey};
use wallaby_runtime::tasks::blocking::blocking;

/// Deletes the removed replicas after their grace period. Runs until the host closes.
pub(crate) async fn empty_trash(directory: Directory) {
    loop {
        let directory = directory.clone();
        if let Err(error) = blocking(move || directory.empty_trash()).await {
            tracing::warn!(%error, "cannot delete a removed replica");
        }
        sleep(TRASH_INTERVAL).await;
    }
}

/// Deletes the replicas that were purged while this node was no member, or has had another name.
/// Runs until the host closes.
pub(crate) async fn remove_purged(
    catalog: Arc<CatalogStore>,
    opener: Arc<Opener>,
    directory: Directory,
) {
    loop {
        let directory = directory.clone();
        let removing = async {
            catalog.refresh().await?;
            let mut unlisted = blocking(move || directory.replicas())
                .await
                .map_err(DatabaseError::unavailable)?;
            for group in catalog
                .select(|_| true)
                .iter()
                .filter_map(|record| record.group)
            {
                unlisted.remove(&group);
            }
            let replica = catalog.replica().await?;
            for id in unlisted {
                if let Some(uuid) = Tables(&replica).purged(id).await? {
                    opener.remove(GroupKey { uuid, id }, true).await?;
                }
            }
            Result::<_>::Ok(TRASH_INTERVAL)
        };
        sleep(removing.await.unwrap_or(PAUSE * 4)).await;
    }
}

/// Removes the replicas that have a tombstone. Runs until the host closes.
pub(crate) async fn remove_tombstoned(
    catalog: Arc<CatalogStore>,
    opener: Arc<Opener>,
    own: String,
) {
    let mut changes = catalog.subscribe();
    loop {
        for record in catalog.select(|record| {
            record
                .tombstones
                .iter()
                .any(|tombstone| tombstone.node == own)
        }) {
            if let Err(error) = remove(&catalog, &opener, &own, record.uuid).await {
                tracing::debug!(database = %record.name, %error, "cannot remove a replica yet");
                changes.mark_changed();
            }
        }
        sleep(PAUSE).await;
        // The catalog has a sender, so the channel cannot close.
        let _ = changes.changed().await;
    }
}

async fn remove(
    catalog: &CatalogStore,
    opener: &Opener,
    node: &str,
    uuid: DatabaseId,
) -> Result<()> {
    // In an old copy of the catalog, the tombstone may be that of an earlier replica.
    catalog.refresh().await?;
    let record = catalog
        .by_uuid(uuid)
        .ok_or(DatabaseError::NotFound(uuid.to_string()))?;
    let mut own = record.tombstones.clone();
    own.retain(|tombstone| tombstone.node == node);
    for tombstone in &own {
        let key = GroupKey {
            uuid,
            id: tombstone.group,
        };
        // The next attempt needs the space. A restored catalog may not know of a publication.
        let is_worthless = tombstone.is_abandoned && !opener.was_published(key).await;
        opener.remove(key, record.is_purged || is_worthless).await?;
    }
    let clear = |record: &mut DatabaseRecord| {
        record
            .tombstones
            .retain(|tombstone| !own.contains(tombstone));
    };
    catalog.update(uuid, &clear).await.map(drop)
}

const PAUSE: Duration = Duration::from_millis(500);
const TRASH_INTERVAL: Duration = Duration::from_secs(60);

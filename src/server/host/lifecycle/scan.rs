//! Compares this node's directories with the catalog, and tells the machine what it finds.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::directory::Directory;
use super::inventory::Inventory;
use super::machine::{Condition, Event};
use super::opener::FAILURE_REMEDY;
use super::table::ReplicaTable;
use crate::catalog::store::CatalogStore;
use crate::peers::messages::Purpose;
use crate::peers::nodes::Nodes;
use crate::record::{DatabaseRecord, GroupKey};
use wallaby_replica::files::REJOINED;
use wallaby_replica::{Database, ScrubError, ScrubMode};
use wallaby_runtime::health::checks::Problem;
use wallaby_runtime::tasks::blocking::blocking;

/// Runs until the host closes.
pub(crate) async fn scan(
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
    inventory: Arc<Inventory>,
    directory: Directory,
    default: Database,
) {
    let archive = default.config().backups.archive.value();
    let archive = archive.unwrap_or_default().to_owned();
    let mut is_confirmed = false;
    loop {
        close_deleted(&table, &inventory, &directory).await;
        repeat_marks(&table, &directory).await;
        // A copy that still replays its log does not list every replica that this node needs.
        let mut has_caught_up =
            is_confirmed || timeout(REFRESH_TIMEOUT, catalog.refresh()).await == Ok(Ok(()));
        let marker = default.config().data_dir.join(REJOINED);
        let rejoined = blocking(|| Some(marker).filter(|marker| marker.exists())).await;
        if rejoined.is_some() {
            is_confirmed = false;
            has_caught_up = has_caught_up && request_repairs(&catalog, nodes.own()).await;
        }
        // A replica is created before the catalog lists it, so the catalog is read first.
        let expected = catalog.select(|record| record.nodes.contains(nodes.own()));
        let keys: Vec<GroupKey> = expected.iter().filter_map(|record| record.key()).collect();
        let is_first = !inventory.is_taken() || (has_caught_up && !is_confirmed);
        let attached = catalog.attached().filter(|_| has_caught_up);
        let raft_ids = attached.map(|catalog| [nodes.own_id(), catalog.group().raft_id()]);
        let (directory, archive, findings) =
            (directory.clone(), archive.clone(), Arc::clone(&inventory));
        let listed = blocking(move || {
            let mut found = find_unusable(&directory, &keys)?;
            if is_first {
                directory.follow_archive(&archive, &keys)?;
                if let Some(marker) = rejoined {
                    directory.mark_all_dirty(&keys)?;
                    if has_caught_up {
                        std::fs::remove_file(marker)?;
                    }
                }
                raft_ids.map_or(Ok(()), |ids| directory.follow_raft_ids(ids, &keys))?;
                for key in directory.dirty()? {
                    if keys.binary_search(&key).is_ok()
                        && let Some(finding) = directory.finding(key)
                    {
                        findings.add_finding(key, &finding);
                    }
                    found.push((key, Condition::Suspect));
                }
            }
            io::Result::Ok(found)
        });
        match listed.await {
            Ok(found) => {
                is_confirmed = has_caught_up;
                for (key, condition) in found {
                    table.handle(key, Event::Scanned(condition));
                }
                let view = table.view(Condition::Dirty);
                for (key, replica) in &view {
                    if replica.condition == Condition::Broken
                        && catalog.held_by(*key, nodes.own()).is_none()
                    {
                        table.handle(*key, Event::Forgotten);
                    }
                }
                inventory.record_scan(&view, has_caught_up);
            }
            Err(error) => tracing::warn!(%error, "cannot list the directories of the databases"),
        }
        sleep(if has_caught_up {
            INTERVAL
        } else {
            INTERVAL / 8
        })
        .await;
    }
}

/// Asks for a repair of each group of a node that has rejoined. The groups may have replaced its
/// replicas while it ran without its volume.
async fn request_repairs(catalog: &CatalogStore, own: &String) -> bool {
    let repair = |record: &mut DatabaseRecord| {
        if record.target.is_empty() && record.source.is_none() && record.key().is_some() {
            record.target.clone_from(&record.nodes);
        }
    };
    for record in catalog.select(|record| record.nodes.contains(own)) {
        if catalog.update(record.uuid, &repair).await.is_err() {
            return false;
        }
    }
    true
}

fn find_unusable(
    directory: &Directory,
    keys: &[GroupKey],
) -> io::Result<Vec<(GroupKey, Condition)>> {
    let present = directory.replicas()?;
    let found = keys.iter().filter_map(|key| {
        if !present.contains(&key.id) {
            return Some((*key, Condition::Broken));
        }
        // Waking such a replica either has it replaced, or reports why it cannot open.
        (!directory.is_writable(key.id)).then_some((*key, Condition::Suspect))
    });
    Ok(found.collect())
}

/// Marks the open replicas as dirty for which that has failed, as on a full disk. After a restart,
/// such a replica would pass for clean, and the members that lag behind it for rolled back.
async fn repeat_marks(table: &Arc<ReplicaTable>, directory: &Directory) {
    let (table, directory) = (Arc::clone(table), directory.clone());
    blocking(move || {
        for key in table.all().iter().map(|replica| replica.key()) {
            if !directory.is_dirty(key) && table.get(key).is_some() {
                // The next scan tries again.
                drop(directory.mark_dirty(key));
            }
        }
    })
    .await;
}

/// Closes the open replicas whose files were deleted, so that they are found to be broken. They
/// would otherwise keep acknowledging writes that no restart finds.
async fn close_deleted(table: &Arc<ReplicaTable>, inventory: &Inventory, directory: &Directory) {
    let (mut open, directory) = (table.all(), directory.clone());
    let deleted = blocking(move || {
        open.retain(|replica| {
            replica.database().group().last_position().is_some()
                && directory.has_lost_files(replica.key().id)
        });
        open
    });
    let mut closing = Vec::new();
    for replica in deleted.await {
        let group = replica.database().group();
        // The open files are the last copy of the data, and a scrub writes them back. The health
        // checks report its failure, and the next scan tries again.
        if group.members().len() <= 1 {
            let _guard = table.admit_if_open(replica.key(), Purpose::Maintenance);
            let scrubbed = group.scrub(ScrubMode::Requested, &mut Vec::new()).await;
            if !matches!(scrubbed, Err(ScrubError::Moved)) {
                continue;
            }
        }
        let cause = "The files of the open replica were deleted.";
        inventory.record_failure(replica.key(), Problem::warning(cause, FAILURE_REMEDY));
        table.report(&replica, Event::Failed);
        closing.push(replica);
    }
    for replica in closing {
        replica.wait_closed().await;
    }
}

const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// Two scans fit into the time for which the status trusts one.
const INTERVAL: Duration = Duration::from_secs(4);

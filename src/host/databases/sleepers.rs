//! Looks after this node's sleeping replicas: finds the missing ones, removes those with a
//! tombstone, and wakes a few at a time for the work that they have left or missed.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::context::Context;
use super::messages::Purpose;
use super::waking;
use crate::error::{DatabaseError, Result};
use crate::record::{DatabaseId, DatabaseRecord, GroupKey};
use runtime::blocking::blocking;
use runtime::health_report::BackupSetting;

/// Compares the directories with the catalog now and then. Runs until the host closes.
pub(crate) async fn take_inventory(context: Arc<Context>) {
    loop {
        let replicas = &context.replicas;
        // A replica is created before the catalog lists it, so the catalog is read first.
        let expected = context
            .catalog
            .select(|record| record.nodes.contains(&context.nodes.own));
        let directory = replicas.directory.clone();
        let is_first = !replicas.inventory.lock().is_taken;
        let keys: Vec<GroupKey> = expected.iter().filter_map(|record| record.key()).collect();
        let archive = match &context.default.config().backups.archive {
            BackupSetting::On { value, .. } => value.clone(),
            BackupSetting::Off | BackupSetting::Unset => String::new(),
        };
        let listed = blocking(move || {
            if let Err(error) = directory.empty_trash() {
                tracing::warn!(%error, "cannot delete a removed replica");
            }
            let unsettled = if is_first {
                directory.follow_archive(&archive, &keys)?;
                directory.unsettled()?
            } else {
                Vec::new()
            };
            directory.replicas().map(|found| (found, unsettled))
        });
        match listed.await {
            Ok((found, unsettled)) => {
                let mut inventory = replicas.inventory.lock();
                let keys = expected.iter().filter_map(|record| record.key());
                let is_missing =
                    |key: &GroupKey| !found.contains(&key.id) && replicas.get(*key).is_none();
                inventory.broken.extend(keys.filter(is_missing));
                inventory
                    .broken
                    .retain(|key| own_record(&context, *key).is_some());
                for key in unsettled {
                    inventory.unsettled.entry(key).or_default();
                }
                inventory.is_taken = true;
            }
            Err(error) => tracing::warn!(%error, "cannot list the directories of the databases"),
        }
        sleep(INVENTORY_INTERVAL).await;
    }
}

/// The record of a published group in which this node has a replica.
fn own_record(context: &Context, key: GroupKey) -> Option<Arc<DatabaseRecord>> {
    let record = context.catalog.by_uuid(key.uuid);
    record.filter(|record| {
        record.key() == Some(key) && record.holders().any(|holder| *holder == context.nodes.own)
    })
}

/// Removes the replicas that have a tombstone. Runs until the host closes.
pub(crate) async fn remove_tombstoned(context: Arc<Context>) {
    let mut changes = context.catalog.0.subscribe();
    let own = &context.nodes.own;
    loop {
        for record in context.catalog.select(|record| {
            record
                .tombstones
                .iter()
                .any(|tombstone| tombstone.node == *own)
        }) {
            if let Err(error) = remove(&context, record.uuid).await {
                tracing::debug!(database = %record.name, %error, "cannot remove a replica yet");
                changes.mark_changed();
            }
        }
        sleep(INTERVAL / 2).await;
        // The context has a sender, so the channel cannot close.
        let _ = changes.changed().await;
    }
}

async fn remove(context: &Context, uuid: DatabaseId) -> Result<()> {
    // In an old copy of the catalog, the tombstone may be that of an earlier replica.
    context.store.refresh().await?;
    let record = context
        .catalog
        .by_uuid(uuid)
        .ok_or(DatabaseError::NotFound(uuid.to_string()))?;
    let mut own = record.tombstones.clone();
    own.retain(|tombstone| tombstone.node == context.nodes.own);
    for tombstone in &own {
        context
            .replicas
            .remove(
                GroupKey {
                    uuid,
                    id: tombstone.group,
                },
                record.is_purged,
            )
            .await?;
    }
    let clear = |record: &mut DatabaseRecord| {
        record
            .tombstones
            .retain(|tombstone| !own.contains(tombstone))
    };
    context.store.update(uuid, &clear).await.map(drop)
}

/// Wakes the groups that closed with work left, once it can be done. Runs until the host closes.
pub(crate) async fn settle(context: Arc<Context>) {
    let replicas = &context.replicas;
    loop {
        let nodes = context.nodes.list();
        let mut due = Vec::new();
        // Clients come first, and each of these groups stays open until its followers catch up.
        let idle = replicas
            .all()
            .into_iter()
            .filter(|replica| replica.idle_for() == Some(Duration::MAX));
        let places = WAKES_MAX
            .saturating_sub(idle.count())
            .min(replicas.free_places());
        {
            let inventory = &mut *replicas.inventory.lock();
            inventory
                .problems
                .retain(|key, _| context.is_published(*key));
            for (key, backoff) in &mut inventory.unsettled {
                let is_due = due.len() < places && backoff.is_due() && replicas.get(*key).is_none();
                let Some(record) = is_due.then(|| own_record(&context, *key)).flatten() else {
                    continue;
                };
                // After a crash or with a problem, the archive may lack commits.
                let is_urgent = backoff.failures == 0 || inventory.problems.contains_key(key);
                let is_up = |name: &String| nodes.is_healthy(name) && !nodes.has_lost(name, key.id);
                if record.nodes.iter().all(is_up)
                    || (is_urgent && nodes.has_quorum(&record.nodes, key.id))
                {
                    backoff.fail();
                    due.push(record);
                }
            }
        }
        let guards = join_all(
            due.iter()
                .map(|record| waking::wake(&context, record, Purpose::Maintenance)),
        )
        .await;
        let has_problem = |key| replicas.has_problem(key);
        if due.is_empty() {
            sleep(INTERVAL).await;
        } else if due
            .iter()
            .filter_map(|record| record.key())
            .any(has_problem)
        {
            sleep(waking::HEALTH_CHECK_WAIT).await;
        }
        drop(guards);
    }
}

/// Wakes each database once a week, to scrub it and to run its jobs. Its nodes choose the same
/// minute, so that one wake serves all. Runs until the host closes.
pub(crate) async fn visit(context: Arc<Context>) {
    let minute = || UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / 60;
    let mut visited = minute();
    loop {
        sleep(INVENTORY_INTERVAL / 4).await;
        let last = std::mem::replace(&mut visited, minute());
        let is_due = |record: &DatabaseRecord| {
            let week = |minute| (minute + record.uuid.hash_with("") % WEEK_MINUTES) / WEEK_MINUTES;
            week(visited) > week(last)
                && record.nodes.contains(&context.nodes.own)
                && record
                    .created_at
                    .elapsed()
                    .is_ok_and(|age| age > VISIT_TIMEOUT)
        };
        for record in context.catalog.select(is_due) {
            // A replica that cannot be opened has reported that.
            if let Ok(guard) = waking::wake(&context, &record, Purpose::Maintenance).await {
                guard.group().scrub().await;
                if let Some(jobs) = guard.replica.jobs() {
                    let _ = timeout(VISIT_TIMEOUT, jobs.maintain()).await;
                }
                // Corrupt pages are repaired or reported meanwhile.
                sleep(INTERVAL * 3).await;
            }
        }
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
const INVENTORY_INTERVAL: Duration = Duration::from_secs(60);
const VISIT_TIMEOUT: Duration = Duration::from_secs(60 * 60);
const WEEK_MINUTES: u64 = 7 * 24 * 60;
const WAKES_MAX: usize = 8;

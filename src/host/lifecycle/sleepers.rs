//! Looks after this node's sleeping replicas: finds the missing ones, removes those with a
//! tombstone, and wakes a few at a time for the work that they have left or missed.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::directory::Directory;
use super::inventory::Inventory;
use super::open_replica::{DatabaseGuard, OpenReplica};
use super::opener::{FAILURE_REMEDY, Opener};
use super::waking;
use super::waking::Waker;
use crate::catalog::store::CatalogStore;
use crate::error::{DatabaseError, Result};
use crate::peers::messages::Purpose;
use crate::peers::nodes::Nodes;
use crate::record::{DatabaseId, DatabaseRecord, GroupKey};
use crate::registry::Registry;
use replica::{ScrubError, ScrubMode};
use runtime::blocking::blocking;
use runtime::checks::Problem;
use runtime::health_report::BackupSetting;

/// The background tasks for this node's sleeping replicas.
pub(crate) struct Sleepers {
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    registry: Arc<Registry>,
    inventory: Arc<Inventory>,
    opener: Arc<Opener>,
    waker: Arc<Waker>,
}

impl Sleepers {
    pub(crate) fn new(
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        registry: &Arc<Registry>,
        inventory: &Arc<Inventory>,
        opener: &Arc<Opener>,
        waker: &Arc<Waker>,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            registry: Arc::clone(registry),
            inventory: Arc::clone(inventory),
            opener: Arc::clone(opener),
            waker: Arc::clone(waker),
        })
    }

    /// Compares the directories with the catalog now and then. Runs until the host closes.
    pub(crate) async fn take_inventory(
        self: Arc<Self>,
        directory: Directory,
        archive: BackupSetting,
    ) {
        let mut is_confirmed = false;
        loop {
            self.close_deleted(&directory).await;
            // A copy that still replays its log does not list every replica that this node needs.
            let has_caught_up =
                is_confirmed || timeout(INTERVAL, self.catalog.refresh()).await == Ok(Ok(()));
            // A replica is created before the catalog lists it, so the catalog is read first.
            let expected = self
                .catalog
                .select(|record| record.nodes.contains(self.nodes.own()));
            let directory = directory.clone();
            let is_first = !self.inventory.is_taken() || (has_caught_up && !is_confirmed);
            let catalog = self.catalog.attached().filter(|_| has_caught_up);
            let raft_ids = catalog.map(|catalog| [self.nodes.own_id(), catalog.group().raft_id()]);
            let keys: Vec<GroupKey> = expected.iter().filter_map(|record| record.key()).collect();
            let archive = match &archive {
                BackupSetting::On { value, .. } => value.clone(),
                BackupSetting::Off | BackupSetting::Unset => String::new(),
            };
            let inventory = Arc::clone(&self.inventory);
            let listed = blocking(move || {
                let mut unsettled = if is_first {
                    directory.follow_archive(&archive, &keys)?;
                    raft_ids.map_or(Ok(()), |ids| directory.follow_raft_ids(ids, &keys))?;
                    directory.unsettled()?
                } else {
                    Vec::new()
                };
                for key in unsettled
                    .iter()
                    .filter(|key| keys.binary_search(key).is_ok())
                {
                    if let Some(finding) = directory.finding(*key) {
                        inventory.add_finding(*key, &finding);
                    }
                }
                let found = directory.replicas()?;
                // Waking such a replica either has it replaced, or reports why it cannot open.
                let present = keys.iter().filter(|key| found.contains(&key.id));
                unsettled.extend(present.filter(|key| !directory.is_writable(key.id)));
                std::io::Result::Ok((found, unsettled))
            });
            match listed.await {
                Ok((found, unsettled)) => {
                    is_confirmed = has_caught_up;
                    let keys = expected.iter().filter_map(|record| record.key());
                    let is_missing = |key: &GroupKey| {
                        !found.contains(&key.id) && self.registry.get(*key).is_none()
                    };
                    let is_expected = |key| self.own_record(key).is_some();
                    self.inventory.record_scan(
                        keys.filter(is_missing),
                        unsettled,
                        is_expected,
                        has_caught_up,
                    );
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot list the directories of the databases");
                }
            }
            sleep(if has_caught_up {
                SCAN_INTERVAL
            } else {
                INTERVAL / 2
            })
            .await;
        }
    }

    /// Closes the open replicas whose files were deleted, so that they are found to be broken. They
    /// would otherwise keep acknowledging writes that no restart finds.
    async fn close_deleted(&self, directory: &Directory) {
        let mut deleted = Vec::new();
        for replica in with_lost_files(directory, self.registry.all()).await {
            if !self.restore_if_last_copy(&replica).await {
                deleted.push(replica);
            }
        }
        let closes = deleted.iter().map(|replica| {
            self.opener.close_alone_if(replica, || {
                let cause = "The files of the open replica were deleted.".to_owned();
                self.inventory
                    .record_failure(replica.key(), Problem::warning(cause, FAILURE_REMEDY));
                replica.mark_closed();
                true
            })
        });
        join_all(closes).await;
    }

    /// Returns whether the open files of `replica` are the last copy of its data, and if so tries
    /// to write them back. The health checks report a failure, and the next scan tries again.
    async fn restore_if_last_copy(&self, replica: &Arc<OpenReplica>) -> bool {
        let group = replica.database().group();
        if group.members().len() > 1 {
            return false;
        }
        let lock = self.opener.lock(replica.key()).await;
        let _guard = DatabaseGuard::new(replica, Purpose::Maintenance);
        drop(lock);
        let scrubbed = group.scrub(ScrubMode::Requested, &mut Vec::new()).await;
        !matches!(scrubbed, Err(ScrubError::Moved))
    }

    /// Deletes the removed replicas after their grace period. Runs until the host closes.
    pub(crate) async fn empty_trash(directory: Directory) {
        loop {
            let directory = directory.clone();
            if let Err(error) = blocking(move || directory.empty_trash()).await {
                tracing::warn!(%error, "cannot delete a removed replica");
            }
            sleep(MINUTE).await;
        }
    }

    /// The record of a published group in which this node has a replica.
    fn own_record(&self, key: GroupKey) -> Option<Arc<DatabaseRecord>> {
        let record = self.catalog.by_uuid(key.uuid);
        record.filter(|record| {
            record.key() == Some(key) && record.holders().any(|holder| holder == self.nodes.own())
        })
    }

    /// Removes the replicas that have a tombstone. Runs until the host closes.
    pub(crate) async fn remove_tombstoned(self: Arc<Self>) {
        let mut changes = self.catalog.subscribe();
        let own = self.nodes.own();
        loop {
            for record in self.catalog.select(|record| {
                record
                    .tombstones
                    .iter()
                    .any(|tombstone| tombstone.node == *own)
            }) {
                if let Err(error) = self.remove(record.uuid).await {
                    tracing::debug!(database = %record.name, %error, "cannot remove a replica yet");
                    changes.mark_changed();
                }
            }
            sleep(INTERVAL / 2).await;
            // The catalog has a sender, so the channel cannot close.
            let _ = changes.changed().await;
        }
    }

    async fn remove(&self, uuid: DatabaseId) -> Result<()> {
        // In an old copy of the catalog, the tombstone may be that of an earlier replica.
        self.catalog.refresh().await?;
        let record = self
            .catalog
            .by_uuid(uuid)
            .ok_or(DatabaseError::NotFound(uuid.to_string()))?;
        let mut own = record.tombstones.clone();
        own.retain(|tombstone| tombstone.node == *self.nodes.own());
        for tombstone in &own {
            let key = GroupKey {
                uuid,
                id: tombstone.group,
            };
            // The next attempt needs the space. A restored catalog may not know of a publication.
            let is_worthless = tombstone.is_abandoned && !self.opener.was_published(key).await;
            self.opener
                .remove(key, record.is_purged || is_worthless)
                .await?;
        }
        let clear = |record: &mut DatabaseRecord| {
            record
                .tombstones
                .retain(|tombstone| !own.contains(tombstone));
        };
        self.catalog.update(uuid, &clear).await.map(drop)
    }

    /// Wakes the groups that closed with work left, once it can be done. Runs until the host
    /// closes.
    pub(crate) async fn settle(self: Arc<Self>) {
        loop {
            let nodes = self.nodes.list();
            // Only a few groups are awake for maintenance at once, because each stays open until
            // its followers catch up. On a full node they get a quarter of the places at most.
            // A group that stays open for longer may have clients on other nodes.
            let idle = self.registry.all().into_iter().filter(|replica| {
                replica.idle_for() == Some(Duration::MAX) && replica.open_for() < SETTLE_TIME_MAX
            });
            let places = self
                .opener
                .places()
                .free()
                .max(self.opener.places().total() / 4);
            let places = places.clamp(1, WAKES_MAX).saturating_sub(idle.count());
            self.inventory
                .retain_problems(|key| self.catalog.is_published(key));
            let due = self.inventory.take_due(places, |key, is_urgent| {
                let record = self.own_record(key)?;
                let is_up = |name: &String| nodes.is_healthy(name) && !nodes.has_lost(name, key.id);
                let can_settle = record.nodes.iter().all(is_up)
                    || (is_urgent && nodes.has_quorum(&record.nodes, key.id));
                (can_settle && self.registry.get(key).is_none()).then_some(record)
            });
            let guards = join_all(
                due.iter()
                    .map(|record| self.waker.wake(record, Purpose::Maintenance)),
            )
            .await;
            let has_problem = |key| self.inventory.has_problem(key);
            if places == 0 {
                sleep(INTERVAL / 5).await;
            } else if due.is_empty() {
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
    pub(crate) async fn visit(self: Arc<Self>) {
        let minute = || UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / 60;
        let mut visited = minute();
        loop {
            sleep(MINUTE / 4).await;
            let last = std::mem::replace(&mut visited, minute());
            let is_due = |record: &DatabaseRecord| {
                let week =
                    |minute| (minute + record.uuid.hash_with("") % WEEK_MINUTES) / WEEK_MINUTES;
                week(visited) > week(last)
                    && record.nodes.contains(self.nodes.own())
                    && record
                        .created_at
                        .elapsed()
                        .is_ok_and(|age| age > VISIT_TIMEOUT)
            };
            for record in self.catalog.select(is_due) {
                // If the replica cannot be opened, the inventory has already recorded the problem.
                if let Ok(guard) = self.waker.wake(&record, Purpose::Maintenance).await {
                    // The health checks report what is left unrepaired.
                    drop(
                        guard
                            .group()
                            .scrub(ScrubMode::Background, &mut Vec::new())
                            .await,
                    );
                    if let Some(jobs) = guard.replica().jobs() {
                        let _ = timeout(VISIT_TIMEOUT, jobs.maintain()).await;
                    }
                    // The replica stays open, so that it can repair or report corrupt pages.
                    sleep(INTERVAL * 3).await;
                }
            }
        }
    }
}

/// Returns those of the `open` replicas that have had a database, and now lack one of their files.
async fn with_lost_files(
    directory: &Directory,
    mut open: Vec<Arc<OpenReplica>>,
) -> Vec<Arc<OpenReplica>> {
    let directory = directory.clone();
    blocking(move || {
        open.retain(|replica| {
            replica.database().group().last_position().is_some()
                && directory.has_lost_files(replica.key().id)
        });
        open
    })
    .await
}

const INTERVAL: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// Two scans fit into the time for which the status trusts one.
const SCAN_INTERVAL: Duration = Duration::from_secs(4);
const VISIT_TIMEOUT: Duration = Duration::from_secs(60 * 60);
const WEEK_MINUTES: u64 = 7 * 24 * 60;
const SETTLE_TIME_MAX: Duration = Duration::from_secs(5);
const WAKES_MAX: usize = 8;

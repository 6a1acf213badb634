//! Scrubs this node's replicas, on request, once a week, and when they are overdue.
//!
//! A sleeping replica is read in place. It is woken only if it is large, dirty or corrupt. Its
//! opening then decides whether it can be repaired, or is broken and must be replaced.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::rollback::RollbackCheck;
use crate::catalog::store::CatalogStore;
use crate::lifecycle::directory::Directory;
use crate::lifecycle::inventory::{HEALTH_CHECK_WAIT, Inventory};
use crate::lifecycle::machine::{Condition, Event, Need};
use crate::lifecycle::table::ReplicaTable;
use crate::peers::messages::{Purpose, Scrub, ScrubOutcome, Scrubbed};
use crate::peers::nodes::Nodes;
use crate::record::{DatabaseRecord, GroupKey};
use crate::registry::Registry;
use wallaby_pages::{DiskTarget, disk_call};
use wallaby_replica::scrub_files::{self, Depth};
use wallaby_replica::{Database, ScrubError, ScrubMode, describe_corruption};
use wallaby_runtime::tasks::blocking::blocking;

/// Scrubs the replicas of this node.
pub(crate) struct LocalScrub {
    default: Database,
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    registry: Arc<Registry>,
    inventory: Arc<Inventory>,
    table: Arc<ReplicaTable>,
    directory: Directory,
    /// Requests take turns, so that all of them together keep only one replica awake.
    turn: Mutex<()>,
}

impl LocalScrub {
    pub(crate) fn new(
        default: &Database,
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        registry: &Arc<Registry>,
        inventory: &Arc<Inventory>,
        table: &Arc<ReplicaTable>,
    ) -> Arc<Self> {
        Arc::new(Self {
            default: default.clone(),
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            registry: Arc::clone(registry),
            inventory: Arc::clone(inventory),
            table: Arc::clone(table),
            directory: Directory::within(&default.config().data_dir),
            turn: Mutex::default(),
        })
    }

    /// Serves [`Scrub`].
    pub(crate) async fn serve(&self, request: Scrub) -> Scrubbed {
        let mut found = Vec::new();
        let scrubbing = async {
            let _turn = self.turn.lock().await;
            let mode = ScrubMode::Requested;
            match request.key {
                None => scrub_open(&self.default, mode, &mut found).await,
                Some(key) => self.scrub(key, request.may_wake, mode, &mut found).await,
            }
        };
        let hung = async {
            while !self.registry.slots().iter().any(|slot| slot.is_disk_hung()) {
                sleep(wallaby_replica::DISK_WATCH_INTERVAL).await;
            }
        };
        let outcome = tokio::select! {
            biased;
            () = hung => ScrubOutcome::Failed("the disk is hung; see `wallaby status`".to_owned()),
            outcome = scrubbing => outcome,
        };
        Scrubbed { found, outcome }
    }

    async fn scrub(
        &self,
        key: GroupKey,
        may_wake: bool,
        mode: ScrubMode,
        found: &mut Vec<String>,
    ) -> ScrubOutcome {
        if self.verify_asleep(key, Depth::Pages).await {
            return ScrubOutcome::Intact;
        }
        let dir = self.directory.replica(key.id);
        found.extend(blocking(move || scrub_files::finding(&dir)).await);
        if self.table.condition(key) == Condition::Broken {
            return ScrubOutcome::Broken;
        }
        let Some(record) = self.catalog.by_uuid(key.uuid) else {
            // The catalog has no record, and never sleeps.
            return match self.table.get(key) {
                Some(replica) if has_joined(replica.database()) => {
                    scrub_open(replica.database(), mode, found).await
                }
                _ => ScrubOutcome::Pending(ScrubError::NotOpen.to_string()),
            };
        };
        if record.key() != Some(key) || !(may_wake || self.table.get(key).is_some()) {
            return ScrubOutcome::Pending(ScrubError::NotOpen.to_string());
        }
        match self.table.wake(&record, Purpose::Maintenance).await {
            Ok(guard) if guard.group().is_voter() && has_joined(&guard) => {
                scrub_open(&guard, mode, found).await
            }
            Ok(guard) if guard.group().has_leader() => ScrubOutcome::Copying,
            Ok(_) => ScrubOutcome::Pending(ScrubError::NotOpen.to_string()),
            Err(_) if self.table.condition(key) == Condition::Broken => ScrubOutcome::Broken,
            Err(error) => ScrubOutcome::Pending(error.to_string()),
        }
    }

    /// Reads a replica if it sleeps and is clean, and returns whether that was a whole scrub. A
    /// finding makes the replica dirty, so that it wakes for its repair.
    async fn verify_asleep(&self, key: GroupKey, depth: Depth) -> bool {
        let lock = match timeout(LOCK_TIMEOUT, self.table.lock(key, Need::Files)).await {
            Ok(Ok(lock)) => lock,
            Ok(Err(_)) => return false,
            // A replica that is slow to open must not delay the others. Its opening examines it.
            Err(_) => {
                self.table.handle(key, Event::Scanned(Condition::Suspect));
                return false;
            }
        };
        let record = self.catalog.by_uuid(key.uuid);
        if !record.is_some_and(|record| self.has_replica(&record) && record.key() == Some(key))
            || self.table.condition(key) == Condition::Broken
        {
            return false;
        }
        let directory = self.directory.clone();
        let inventory = Arc::clone(&self.inventory);
        let table = Arc::clone(&self.table);
        let verify = move || {
            let _lock = lock;
            let dir = directory.replica(key.id);
            // The inventory reports a missing replica, which on a new disk is no corruption.
            if directory.is_dirty(key) || matches!(dir.try_exists(), Ok(false)) {
                return false;
            }
            let verified = scrub_files::verify_closed(&dir, key.id, depth);
            let is_intact = verified.unwrap_or_else(|error| {
                let finding = describe_corruption(&error);
                tracing::warn!(finding, "a sleeping replica is corrupt; check the disk");
                directory.record_finding(key, &finding);
                inventory.add_finding(key, &finding);
                table.handle(key, Event::Scanned(Condition::Suspect));
                false
            });
            if is_intact {
                scrub_files::record_scrub(&dir);
                inventory.set_scrubbed_at(key, Some(SystemTime::now()));
            }
            is_intact
        };
        blocking(move || disk_call(DiskTarget::Directory, verify)).await
    }

    fn has_replica(&self, record: &DatabaseRecord) -> bool {
        record.nodes.contains(self.nodes.own())
    }

    /// The groups with a replica on this node, and when their databases were created.
    fn groups(&self) -> Vec<(GroupKey, SystemTime)> {
        let records = self.catalog.select(|record| self.has_replica(record));
        let groups = records.iter();
        groups
            .filter_map(|record| Some((record.key()?, record.created_at)))
            .collect()
    }

    /// Reads the times of the last scrubs, and the small files of the sleeping replicas. Then
    /// scrubs the replicas that have missed their weekly visit. Runs until the host closes.
    pub(crate) async fn run(self: Arc<Self>, rollback_check: Arc<RollbackCheck>) {
        let groups = self.groups();
        let this = Arc::clone(&self);
        blocking(move || {
            let read = |key: GroupKey| scrub_files::scrubbed_at(&this.directory.replica(key.id));
            let times = groups
                .iter()
                .filter_map(|(key, _)| Some((*key, read(*key)?)));
            this.inventory.load_scrub_times(times.collect());
        })
        .await;
        rollback_check.wait_compared().await;
        // The cluster is not known to be redundant meanwhile, so these reads are not paced.
        for (key, _) in self.groups() {
            self.verify_asleep(key, Depth::SmallFiles).await;
        }
        self.inventory.mark_examined();
        if self.default.config().scrub_rate == 0 {
            return;
        }
        loop {
            for (key, created_at) in self.groups() {
                let last = self.inventory.scrubbed_at(key).unwrap_or(created_at);
                let is_overdue = last.elapsed().is_ok_and(|age| age > OVERDUE_AFTER);
                // An open replica scrubs itself.
                if is_overdue && self.table.get(key).is_none() {
                    paced(self.scrub(key, true, ScrubMode::Background, &mut Vec::new())).await;
                }
            }
            sleep(OVERDUE_INTERVAL).await;
        }
    }

    /// Wakes each database once a week, to scrub it and to run its jobs. Its nodes choose the same
    /// minute, so that one wake serves all. Runs until the host closes.
    pub(crate) async fn visit(self: Arc<Self>) {
        let minute = || UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / 60;
        let mut visited = minute();
        loop {
            sleep(VISIT_INTERVAL).await;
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
                if let Ok(guard) = self.table.wake(&record, Purpose::Maintenance).await {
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
                    sleep(HEALTH_CHECK_WAIT).await;
                }
            }
        }
    }
}

/// Whether a replica is a member, and the one that it replaces no longer is. Until then, the group
/// cannot lose another node.
fn has_joined(database: &Database) -> bool {
    let group = database.group();
    let members = group.members();
    let own = members
        .iter()
        .find(|member| member.raft_id == group.raft_id());
    own.is_some_and(|own| {
        members
            .iter()
            .filter(|member| member.name == own.name)
            .count()
            == 1
    })
}

async fn scrub_open(database: &Database, mode: ScrubMode, found: &mut Vec<String>) -> ScrubOutcome {
    match database.group().scrub(mode, found).await {
        Ok(()) => ScrubOutcome::Intact,
        Err(error @ ScrubError::NotOpen) => ScrubOutcome::Pending(error.to_string()),
        Err(error) => ScrubOutcome::Failed(error.to_string()),
    }
}

/// Follows background work with a pause, which leaves most of the disk's time to clients.
async fn paced(work: impl Future) {
    let started = Instant::now();
    work.await;
    sleep((started.elapsed() * 9).min(PAUSE_MAX)).await;
}

/// A week, and an hour for the visit.
const OVERDUE_AFTER: Duration = Duration::from_secs((7 * 24 + 1) * 60 * 60);
const OVERDUE_INTERVAL: Duration = Duration::from_secs(60 * 60);
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(2);
const VISIT_INTERVAL: Duration = Duration::from_secs(15);
const VISIT_TIMEOUT: Duration = Duration::from_secs(60 * 60);
const WEEK_MINUTES: u64 = 7 * 24 * 60;

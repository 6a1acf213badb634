//! Brings the replicas of all databases in line with their records, on the catalog's leader.
//!
//! Each step first records in the catalog which replicas it may create. The next leader can
//! therefore repeat or discard a step at any point.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, interval, sleep};

use super::bootstrap::Bootstrapper;
use super::moves::Mover;
use super::placement::Placement;
use crate::catalog::Catalog;
use crate::catalog::store::CatalogStore;
use crate::config::DatabasesConfig;
use crate::error::{DatabaseError, Result};
use crate::lifecycle::reporter::Reporter;
use crate::lifecycle::table::ReplicaTable;
use crate::operations::Operations;
use crate::peers::messages::{Bootstrap, COPY_TIMEOUT, Move};
use crate::peers::nodes::{NodeList, Nodes};
use crate::record::{DatabaseId, DatabaseRecord, DatabaseState, GroupKey, Source, Tombstone};

/// The next thing to do for a database.
enum Step {
    /// Bootstraps a group on these nodes, if there are enough.
    Bootstrap(Result<Vec<String>>),
    Move(Vec<String>),
    /// Ends the retention of a deleted database.
    Purge,
    /// Removes the archive and the record of a purged database.
    Forget,
}

/// The steps that one leader is running or will repeat.
#[derive(Default)]
struct Schedule {
    deleted_retention: Duration,
    /// For each running step, whether a client waits for it.
    running: BTreeMap<DatabaseId, bool>,
    /// The failures of each database, and the source that it had then. They do not delay a recovery
    /// from another source.
    backoffs: BTreeMap<DatabaseId, (Option<Source>, Backoff)>,
    /// The last database that got a background step. The next search starts there.
    cursor: Option<DatabaseId>,
    /// When the search for background steps last found none, and in which state of the cluster.
    idle: Option<(Instant, Arc<NodeList>)>,
}

/// Performs the steps that the records call for, while this node leads the catalog.
pub(crate) struct Reconciler {
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
    reporter: Arc<Reporter>,
    mover: Arc<Mover>,
    bootstrapper: Arc<Bootstrapper>,
    operations: Option<Arc<dyn Operations>>,
    deleted_retention: Duration,
}

impl Reconciler {
    pub(crate) fn new(
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        table: &Arc<ReplicaTable>,
        reporter: &Arc<Reporter>,
        mover: &Arc<Mover>,
        bootstrapper: &Arc<Bootstrapper>,
        config: &DatabasesConfig,
    ) -> Self {
        Self {
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            table: Arc::clone(table),
            reporter: Arc::clone(reporter),
            mover: Arc::clone(mover),
            bootstrapper: Arc::clone(bootstrapper),
            operations: config.operations.clone(),
            deleted_retention: config.deleted_retention,
        }
    }

    /// Reconciles whenever this node leads the catalog. Runs until the host closes.
    pub(crate) async fn run(self) {
        loop {
            if self.catalog.is_leader() && self.catalog.refresh().await.is_ok() {
                self.reporter.poll().await;
                self.lead().await;
            }
            sleep(INTERVAL / 4).await;
        }
    }

    /// Plans and performs steps until this node no longer leads the catalog, and then cancels them.
    async fn lead(&self) {
        let mut schedule = Schedule {
            deleted_retention: self.deleted_retention,
            ..Schedule::default()
        };
        let mut steps = FuturesUnordered::new();
        let mut changes = self.catalog.subscribe();
        let mut ticks = interval(INTERVAL);
        let mut searches = true;
        while self.catalog.is_leader() {
            for (record, step) in schedule.plan(
                &self.catalog,
                &self.nodes.list(),
                std::mem::take(&mut searches),
            ) {
                let uuid = record.uuid;
                let backoff = schedule.backoff(&record);
                schedule
                    .backoffs
                    .insert(uuid, (record.source.clone(), backoff));
                let performing = self.perform(record, step, backoff.failures);
                steps.push(performing.map(move |is_done| (uuid, is_done)).boxed());
            }
            tokio::select! {
                Some((uuid, is_done)) = steps.next() => {
                    searches = schedule.running.remove(&uuid) == Some(false);
                    if is_done {
                        schedule.backoffs.remove(&uuid);
                    } else {
                        schedule.backoffs.entry(uuid).or_default().1.fail();
                    }
                }
                _ = changes.changed() => schedule.idle = None,
                _ = ticks.tick() => searches = true,
            }
        }
    }

    /// Performs a step, and returns whether it has succeeded. A lasting failure is stored in the
    /// database's record.
    async fn perform(&self, record: Arc<DatabaseRecord>, step: Step, failures: u32) -> bool {
        let next = DatabaseRecord::clone(&record);
        let result = match step {
            Step::Bootstrap(Ok(nodes)) => self.bootstrap(next, nodes).await,
            Step::Bootstrap(Err(error)) => Err(error),
            Step::Move(target) => {
                // A move without a quorum would hold up the recovery until it times out.
                let mut changes = self.catalog.subscribe();
                let recovering = changes.wait_for(|records| {
                    let current = records.by_uuid.get(&record.uuid);
                    current.is_some_and(|current| current.source.is_some())
                });
                tokio::select! {
                    moved = self.move_to(next, target) => moved,
                    () = recovering.map(drop) => Ok(()),
                }
            }
            Step::Purge => self.purge(next).await,
            Step::Forget => self.forget(&record).await,
        };
        let Err(error) = result else {
            return true;
        };
        tracing::info!(database = %record.name, %error, "a change of replicas has failed");
        let is_permanent = matches!(error, DatabaseError::Invalid(_));
        let note = |current: &mut DatabaseRecord| {
            if current.source == record.source {
                current.failure = Some(error.to_string());
                current.abandon_attempt();
                if is_permanent && current.state() == DatabaseState::Creating {
                    current.purge();
                } else if is_permanent && current.group.is_some() && current.source.take().is_some()
                {
                    current.target.clone_from(&current.nodes);
                }
            }
        };
        if is_permanent || (failures >= FAILURES_TOLERATED && record.failure.is_none()) {
            drop(self.catalog.update(record.uuid, &note).await);
        }
        false
    }

    async fn bootstrap(&self, mut record: DatabaseRecord, nodes: Vec<String>) -> Result<()> {
        let key = GroupKey::generate(record.uuid);
        let attempt = nodes.iter().map(|node| Tombstone {
            group: key.id,
            node: node.clone(),
            is_abandoned: false,
        });
        record.abandon_attempt();
        record.attempt = attempt.collect();
        record.target = nodes.clone();
        record.target.sort_unstable();
        let (Some(source), true) = (record.source.clone(), self.catalog.put(&record).await?) else {
            return Ok(());
        };
        let seed_index = self
            .bootstrapper
            .delegate(Bootstrap { key, source, nodes })
            .await?;
        let publish = |current: &mut DatabaseRecord| {
            if current.attempt == record.attempt {
                current.retain_only(Vec::new());
                current.group = Some(key.id);
                current.nodes = record.target.clone();
                current.seed_index = seed_index;
                current.source = None;
                current.attempt = Vec::new();
                current.failure = None;
            }
        };
        self.catalog.update(record.uuid, &publish).await.map(drop)
    }

    async fn move_to(&self, mut record: DatabaseRecord, target: Vec<String>) -> Result<()> {
        if record.target != target {
            let new = target
                .iter()
                .filter(|name| !record.holders().any(|holder| holder == *name));
            let new: Vec<String> = new.cloned().collect();
            record.joining.extend(new);
            record.target = target;
            if !self.catalog.put(&record).await? {
                return Ok(());
            }
        }
        let uuid = record.uuid;
        let nodes = self.nodes.list();
        let mut holders = record.nodes.clone();
        nodes.sort_by_preference(uuid, &mut holders);
        holders.extend_from_slice(&record.joining);
        holders.retain(|name| nodes.is_reachable(name));
        holders.reverse();
        let mut failure = None;
        for _ in 0..holders.len() + REDIRECTS_MAX {
            let Some(name) = holders.pop() else { break };
            let local = Box::pin(self.mover.complete(uuid));
            match self
                .nodes
                .call_or(&name, &Move(uuid), COPY_TIMEOUT, local)
                .await
            {
                Ok(Some(leader)) => holders.push(leader),
                Ok(None) => {
                    let from = &record.nodes;
                    let to = &record.target;
                    tracing::info!(database = %record.name, ?from, ?to, "replicas moved");
                    if let Some(group) = record.group {
                        self.nodes.mark_repaired(group);
                    }
                    return self.catalog.refresh().await;
                }
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| DatabaseError::unavailable("the database has no leader")))
    }

    async fn purge(&self, mut record: DatabaseRecord) -> Result<()> {
        // The archived catalog may show that the database was brought back.
        if self.catalog.is_unmerged().await? {
            return Err(DatabaseError::unavailable(
                "the archived catalog is not merged yet",
            ));
        }
        record.purge();
        self.catalog.put(&record).await.map(drop)
    }

    async fn forget(&self, record: &DatabaseRecord) -> Result<()> {
        let uuid = record.uuid;
        if let Some(operations) = &self.operations {
            // A restored catalog must not list a database whose archive is gone.
            let catalog = self.catalog.key().and_then(|key| self.table.get(key));
            let not_archived = || DatabaseError::unavailable("the catalog is not archived yet");
            if !catalog
                .ok_or_else(not_archived)?
                .archive(IDLE_INTERVAL)
                .await
            {
                return Err(not_archived());
            }
            if let Err(error) = operations.remove(uuid).await {
                // Each error of a store names its request, so only the first one is recorded.
                let note = |current: &mut DatabaseRecord| {
                    current.purge_failure = Some(error.to_string());
                };
                if record.purge_failure.is_none() {
                    self.catalog.update(uuid, &note).await?;
                }
                return Err(error);
            }
        }
        self.catalog.remove(record).await?;
        tracing::info!(%uuid, "purged a database");
        Ok(())
    }
}

impl Schedule {
    fn backoff(&self, record: &DatabaseRecord) -> Backoff {
        match self.backoffs.get(&record.uuid) {
            Some((source, backoff)) if *source == record.source => *backoff,
            _ => Backoff::default(),
        }
    }

    /// Chooses the next steps, and records them as running: those that clients wait for, and with
    /// `searches` also background steps.
    fn plan(
        &mut self,
        catalog: &Catalog,
        nodes: &Arc<NodeList>,
        searches: bool,
    ) -> Vec<(Arc<DatabaseRecord>, Step)> {
        let mut steps = Vec::new();
        let is_idle = |(since, then): &(Instant, Arc<NodeList>)| {
            since.elapsed() < IDLE_INTERVAL.min(self.deleted_retention) && is_same(then, nodes)
        };
        if self.idle.as_ref().is_some_and(is_idle) {
            return steps;
        }
        let load = catalog.load();
        let mut placement = Placement::new(nodes, &load);
        let is_urgent = |record: &DatabaseRecord| record.source.is_some() && record.is_wanted;
        let mut records = catalog.select(|record| searches || is_urgent(record));
        let searched = records.partition_point(|record| Some(record.uuid) <= self.cursor);
        records.rotate_left(searched);
        // Moves that only balance the load get the capacity that all other steps leave.
        for balances in [false, true] {
            if balances && !(searches && placement.is_stable()) {
                break;
            }
            for record in &records {
                let is_urgent = is_urgent(record);
                let running = self
                    .running
                    .values()
                    .filter(|urgent| **urgent == is_urgent)
                    .count();
                let limit = if is_urgent {
                    URGENT_STEPS_MAX
                } else {
                    BACKGROUND_STEPS_MAX
                };
                if running >= limit
                    || self.running.contains_key(&record.uuid)
                    || !self.backoff(record).is_due()
                {
                    continue;
                }
                let step = if !balances {
                    next_step(
                        catalog,
                        self.deleted_retention,
                        nodes,
                        &mut placement,
                        record,
                    )
                } else if record.state() == DatabaseState::Ready {
                    placement.improve(record).map(Step::Move)
                } else {
                    None
                };
                if let Some(step) = step {
                    self.running.insert(record.uuid, is_urgent);
                    if !is_urgent {
                        self.cursor = Some(record.uuid);
                    }
                    steps.push((Arc::clone(record), step));
                }
            }
        }
        if searches
            && self.running.is_empty()
            && self.backoffs.values().all(|(_, backoff)| backoff.is_due())
        {
            self.backoffs.clear();
            self.idle = Some((Instant::now(), Arc::clone(nodes)));
        }
        steps
    }
}

/// Spaces out the attempts at something that keeps failing.
#[derive(Clone, Copy, Default)]
struct Backoff {
    failures: u32,
    failed_at: Option<Instant>,
}

impl Backoff {
    fn fail(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.failed_at = Some(Instant::now());
    }

    /// Whether the pause has passed, which doubles from 0.5 s to 16 s.
    fn is_due(self) -> bool {
        let pause = Duration::from_millis(250 << self.failures.min(6));
        self.failed_at.is_none_or(|at| at.elapsed() >= pause)
    }
}

fn is_same(one: &NodeList, other: &NodeList) -> bool {
    let [one, other] = [one, other].map(|list| {
        list.0.iter().map(|(name, node)| {
            let report = &node.report;
            let flags = [
                node.member.voter,
                node.is_reachable,
                report.has_inventory,
                report.has_disk_problem,
            ];
            (
                name,
                flags,
                report.replicas,
                &report.zone,
                &report.broken,
                &report.draining,
            )
        })
    });
    one.eq(other)
}

fn next_step(
    catalog: &Catalog,
    deleted_retention: Duration,
    nodes: &NodeList,
    placement: &mut Placement<'_>,
    record: &DatabaseRecord,
) -> Option<Step> {
    let deleted_for = record.deleted_at.map(|at| at.elapsed().unwrap_or_default());
    if record.is_purged {
        let has_replicas = record
            .tombstones
            .iter()
            .any(|tombstone| nodes.0.contains_key(&tombstone.node));
        // The record stays for a while. The client of a failed creation reads the reason from it,
        // and a repeated purge must not hit an older database of the same name.
        let is_namesake = |other: &DatabaseRecord| {
            other.name == record.name && other.deleted_at.is_some() && !other.is_purged
        };
        let is_awaited = || {
            deleted_for < Some(IDLE_INTERVAL)
                && (record.failure.is_some() || !catalog.select(is_namesake).is_empty())
        };
        return (!has_replicas && !is_awaited()).then_some(Step::Forget);
    }
    let bootstrappers = match &record.source {
        _ if deleted_for >= Some(deleted_retention) => return Some(Step::Purge),
        None => return placement.repair(record).map(Step::Move),
        Some(_) if deleted_for.is_some() => return None,
        Some(Source::Undecided) => return None,
        Some(Source::Survivor { node, .. }) => vec![node.clone()],
        Some(Source::Fork {
            parent: Some(parent),
            ..
        }) => {
            let parent = catalog.by_uuid(*parent);
            let intact = parent.iter().flat_map(|parent| {
                let is_intact = |name: &&String| {
                    parent
                        .group
                        .is_some_and(|group| !nodes.has_lost(name, group))
                };
                parent.nodes.iter().filter(is_intact)
            });
            intact.cloned().collect()
        }
        Some(_) => Vec::new(),
    };
    Some(Step::Bootstrap(
        placement.for_new_group(record, &bootstrappers),
    ))
}

const INTERVAL: Duration = Duration::from_millis(500);
/// How often all records are examined although nothing has changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
const URGENT_STEPS_MAX: usize = 8;
/// The limit of concurrent moves and restores, which take disk and network bandwidth from clients.
const BACKGROUND_STEPS_MAX: usize = 3;
/// How often a step may fail before it is reported. Steps fail routinely when a node restarts.
const FAILURES_TOLERATED: u32 = 3;
const REDIRECTS_MAX: usize = 3;

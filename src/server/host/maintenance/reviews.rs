//! Wakes databases so that their leaders compare them with the archive.
//!
//! The requests are stored in the archive, where the leader of the default database finds them. A
//! request is deleted after its last review, so a new leader starts an unfinished one again.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::inspection::Inspector;
use crate::catalog::store::CatalogStore;
use crate::error::Result;
use crate::lifecycle::table::ReplicaTable;
use crate::operations::{Operations, ReviewRequest};
use crate::peers::messages::{COPY_TIMEOUT, ProbeArchive, Purpose, Report, Review};
use crate::peers::nodes::Nodes;
use crate::record::DatabaseId;

/// Requests and serves reviews.
pub(crate) struct Reviewer {
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
    /// `None` without an archive.
    operations: Option<Arc<dyn Operations>>,
    /// How many reviews run at once. Each takes capacity that clients may need.
    reviews_max: usize,
    /// Since when the nodes have seen different archives.
    differ_since: Mutex<Option<Instant>>,
    listing: Mutex<Listing>,
    pub(crate) inspector: Arc<Inspector>,
}

/// The last listing of the databases in the archive.
#[derive(Default)]
struct Listing {
    at: Option<Instant>,
    missing: Vec<DatabaseId>,
    /// Whether an operator has asked for the status since.
    is_wanted: bool,
}

/// The databases that each request still waits for.
type Pending = BTreeMap<ReviewRequest, BTreeSet<DatabaseId>>;

impl Reviewer {
    pub(crate) fn new(
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        table: &Arc<ReplicaTable>,
        operations: Option<Arc<dyn Operations>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            table: Arc::clone(table),
            operations,
            reviews_max: (table.policy().open_max / 4).clamp(1, 8),
            differ_since: Mutex::default(),
            listing: Mutex::default(),
            inspector: Inspector::new(catalog, table.policy().sleep_after),
        })
    }

    /// Compares the archives that the nodes see. Runs until the host closes.
    pub(crate) async fn compare_views(self: Arc<Self>) {
        let Some(operations) = &self.operations else {
            return;
        };
        loop {
            sleep(if self.is_split() {
                SPLIT_AFTER
            } else {
                INTERVAL
            })
            .await;
            let nodes = self.nodes.list();
            let voters = nodes
                .0
                .iter()
                .filter(|(_, node)| node.is_reachable && node.member.voter);
            if differing_views(voters.map(|(name, node)| (name, &*node.report))).is_none() {
                *self.differ_since.lock() = None;
                continue;
            }
            self.differ_since.lock().get_or_insert_with(Instant::now);
            // Most likely, one view is only out of date.
            let _ = timeout(INTERVAL, operations.probe()).await;
            if self.is_split() && self.catalog.is_loaded() {
                // Whichever store the operator keeps lacks what was uploaded to the other.
                drop(timeout(SPLIT_AFTER, operations.record_loss()).await);
            }
        }
    }

    /// Whether the views have differed for longer than it takes to update them.
    pub(crate) fn is_split(&self) -> bool {
        self.differ_since
            .lock()
            .is_some_and(|since| since.elapsed() > SPLIT_AFTER)
    }

    /// Returns those of the `clean` databases that were missing in the last listing. They never
    /// read the store themselves. The store bills each listing, so one is made only when it is due.
    pub(crate) async fn find_missing(&self, clean: Vec<DatabaseId>) -> Vec<DatabaseId> {
        let Some(operations) = self.operations.as_ref().filter(|_| !clean.is_empty()) else {
            return Vec::new();
        };
        let expected = Vec::from_iter(clean.into_iter().chain([DatabaseId::CATALOG]));
        {
            let mut listing = self.listing.lock();
            let pause = if listing.is_wanted || !listing.missing.is_empty() {
                INTERVAL * u32::try_from(expected.len().div_ceil(DATABASES_PER_SECOND)).unwrap_or(1)
            } else {
                LISTING_INTERVAL
            };
            if listing.at.is_some_and(|at| at.elapsed() < pause) {
                return listing.missing.clone();
            }
            (listing.at, listing.is_wanted) = (Some(Instant::now()), false);
        }
        // A listing that takes longer still stores its requests, which the leader then reports.
        if let Ok(listed) = timeout(PROBE_TIMEOUT, operations.find_missing(expected)).await {
            // A restore that cannot list the databases would not find the catalog either.
            self.listing.lock().missing = listed.unwrap_or_else(|_| vec![DatabaseId::CATALOG]);
        }
        self.listing.lock().missing.clone()
    }

    /// Works on the requests in the archive. Runs until the host closes.
    pub(crate) async fn run(self: Arc<Self>) {
        let Some(operations) = &self.operations else {
            return;
        };
        let mut pending = Pending::new();
        let mut failures = BTreeMap::new();
        let mut pause = INTERVAL;
        loop {
            sleep(pause).await;
            if self.is_split() {
                pending.clear();
                pause = INTERVAL;
                continue;
            }
            let requests = BTreeSet::from_iter(operations.review_requests());
            pending.retain(|request, _| requests.contains(request));
            if requests.len() > pending.len() && self.catalog.refresh().await.is_ok() {
                for request in requests {
                    pending
                        .entry(request)
                        .or_insert_with_key(|request| self.subjects(request));
                }
            }
            let done = self.review_some(&pending, &mut failures).await;
            for (request, left) in &mut pending {
                left.retain(|uuid| !done.contains(uuid));
                let is_gone =
                    |uuid| uuid != DatabaseId::CATALOG && self.catalog.by_uuid(uuid).is_none();
                if left.is_empty()
                    && (!request.is_damaged || request.database.is_some_and(is_gone))
                    && let Err(error) = operations.remove_request(&request.name).await
                {
                    tracing::info!(%error, "cannot delete a completed request from the archive");
                }
            }
            pause = if pending.values().all(BTreeSet::is_empty) {
                failures.clear();
                INTERVAL
            } else if done.is_empty() {
                (pause * 2).clamp(INTERVAL, PAUSE_MAX)
            } else {
                Duration::ZERO
            };
        }
    }

    fn subjects(&self, request: &ReviewRequest) -> BTreeSet<DatabaseId> {
        if let Some(uuid) = request.database {
            return [uuid].into();
        }
        let records = self.catalog.select(|_| true).into_iter();
        records
            .map(|record| record.uuid)
            .chain([DatabaseId::CATALOG])
            .collect()
    }

    /// Tries a few of the pending reviews, and returns the databases for which they have succeeded.
    /// Trying all would wake every database again and again while the store is down.
    async fn review_some(
        &self,
        pending: &Pending,
        failures: &mut BTreeMap<DatabaseId, u64>,
    ) -> BTreeSet<DatabaseId> {
        let damaged: BTreeSet<DatabaseId> = pending
            .keys()
            .filter_map(|request| request.database.filter(|_| request.is_damaged))
            .collect();
        // Neither failing reviews nor a request for all databases may hold up the other reviews.
        let mut queue = Vec::new();
        for left in pending.values() {
            queue.extend(
                left.iter()
                    .map(|uuid| (failures.get(uuid).copied(), left.len(), *uuid)),
            );
        }
        queue.sort_unstable();
        queue.truncate(self.reviews_max * 4);
        let due: BTreeSet<DatabaseId> = queue.into_iter().map(|(.., uuid)| uuid).collect();
        let selects = pending.keys().any(|request| request.selects);
        let reviews = stream::iter(due.clone()).map(|uuid| {
            let verifies = damaged.contains(&uuid);
            async move {
                self.request(Review {
                    uuid,
                    verifies,
                    selects,
                })
                .await
                .then_some(uuid)
            }
        });
        let reviews = reviews.buffer_unordered(self.reviews_max);
        let done = reviews.filter_map(ready).collect().await;
        for uuid in due.difference(&done) {
            *failures.entry(*uuid).or_default() += 1;
        }
        done
    }

    /// Asks every node that may lead the database. Returns whether nothing is left to do.
    pub(super) async fn request(&self, review: Review) -> bool {
        let mut names: Vec<String> = match self.catalog.by_uuid(review.uuid) {
            _ if review.uuid == DatabaseId::CATALOG => {
                self.nodes.list().0.keys().cloned().collect()
            }
            Some(record) if record.key().is_some() => record.holders().cloned().collect(),
            // A group that is bootstrapped later starts with a look at the archive.
            _ => return true,
        };
        let nodes = self.nodes.list();
        names.retain(|name| nodes.is_reachable(name));
        let mut calls = FuturesUnordered::new();
        for name in &names {
            let local = Box::pin(self.serve(review));
            calls.push(self.nodes.call_or(name, &review, COPY_TIMEOUT, local));
        }
        let mut failure = None;
        while let Some(response) = calls.next().await {
            if response == Ok(true) {
                return true;
            }
            failure = response.err().or(failure);
        }
        let database = self.catalog.describe(review.uuid);
        tracing::info!(
            database,
            ?failure,
            "cannot bring the archive up to date yet"
        );
        false
    }

    /// Has `leader` look at the archive, and waits briefly for that.
    pub(crate) async fn probe(&self, leader: &str) {
        if self.operations.is_some() {
            self.listing.lock().is_wanted = true;
            self.inspector.request();
            let local = Box::pin(self.probe_here());
            drop(
                self.nodes
                    .call_or(leader, &ProbeArchive, PROBE_TIMEOUT, local)
                    .await,
            );
        }
    }

    /// Serves [`ProbeArchive`].
    pub(crate) async fn probe_here(&self) -> Result<()> {
        if let Some(operations) = &self.operations {
            operations.probe().await;
        }
        Ok(())
    }

    /// Serves [`Review`].
    pub(crate) async fn serve(
        &self,
        Review {
            uuid,
            verifies,
            selects,
        }: Review,
    ) -> Result<bool> {
        let (key, _guard) = match self.catalog.by_uuid(uuid) {
            Some(record) => (
                record.key(),
                Some(self.table.wake(&record, Purpose::Maintenance).await?),
            ),
            None => (self.catalog.key().filter(|key| key.uuid == uuid), None),
        };
        let replica = key.and_then(|key| self.table.get(key));
        let leader = replica.filter(|replica| replica.database().is_leader());
        match leader.and_then(|leader| leader.jobs()) {
            Some(jobs) => Ok(jobs.review(verifies, selects).await),
            None => Ok(false),
        }
    }
}

/// A node that could not restore what another one uploads, and that other node.
pub(crate) fn differing_views<'a>(
    reports: impl Iterator<Item = (&'a String, &'a Report)> + Clone,
) -> Option<[&'a String; 2]> {
    let views = reports.filter_map(|(name, report)| Some((name, report.archive.as_ref()?)));
    views.clone().find_map(|(reader, view)| {
        let (writer, _) = views.clone().find(|(_, other)| !view.can_read(other))?;
        Some([reader, writer])
    })
}

const SPLIT_AFTER: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_secs(1);
const LISTING_INTERVAL: Duration = Duration::from_secs(3600);
/// Limits the rate of the listings that the status asks for.
const DATABASES_PER_SECOND: usize = 200;
const PAUSE_MAX: Duration = Duration::from_secs(16);
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

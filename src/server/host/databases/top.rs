//! Adds up the statement statistics of all nodes. This needs no leader, and wakes no database.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::catalog::store::CatalogStore;
use crate::error::Result;
use crate::peers::messages::Statistics;
use crate::peers::nodes::Nodes;
use crate::statistics::{Listing, NodeStatistics, StatisticsAction, StatisticsScope};
use wallaby_runtime::auth::UserDatabases;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_sql::StatementTotals;

/// The statement statistics of the cluster.
#[derive(Debug, Default)]
pub struct ClusterStatistics {
    /// The statements in descending order, each with the name of its database.
    pub statements: Vec<(String, StatementTotals)>,
    /// The members that have not responded.
    pub missing_nodes: BTreeSet<String>,
}

/// Collects the statistics of all nodes, for a bounded number of requests at once.
pub(crate) struct Gatherer {
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    statistics: Arc<NodeStatistics>,
    running: Semaphore,
    /// Each scope runs one request at a time, so that one tenant cannot keep the others waiting.
    queues: Mutex<BTreeMap<StatisticsScope, Weak<Semaphore>>>,
}

impl Gatherer {
    pub(crate) fn new(
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        statistics: &Arc<NodeStatistics>,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            statistics: Arc::clone(statistics),
            running: Semaphore::new(GATHERINGS_MAX),
            queues: Mutex::default(),
        })
    }

    /// Lists or resets the statistics of this node. Serves [`Statistics`].
    pub(crate) async fn local(
        &self,
        scope: StatisticsScope,
        action: StatisticsAction,
    ) -> Result<Listing> {
        let statistics = Arc::clone(&self.statistics);
        Ok(blocking(move || statistics.apply(scope, action)).await)
    }

    pub(crate) async fn gather(
        &self,
        scope: StatisticsScope,
        action: StatisticsAction,
        timeout: Duration,
    ) -> ClusterStatistics {
        let queue = self.queue_of(scope);
        let _turn = queue.acquire().await;
        let _permit = self.running.acquire().await;
        let nodes = &self.nodes;
        let request = &Statistics(scope, action);
        let mut names: BTreeSet<String> = nodes.update().0.keys().cloned().collect();
        names.insert(nodes.own().clone());
        let ask = |name: String| async move {
            let local = Box::pin(self.local(scope, action));
            let listing = nodes.call_or(&name, request, timeout, local).await;
            (name, listing)
        };
        let mut responses: FuturesUnordered<_> = names.into_iter().map(ask).collect();
        let mut result = ClusterStatistics::default();
        let mut merged = BTreeMap::<_, StatementTotals>::new();
        while let Some((name, listing)) = responses.next().await {
            result
                .missing_nodes
                .extend(listing.is_err().then_some(name));
            for (key, totals) in listing.unwrap_or_default() {
                merged
                    .entry(key)
                    .and_modify(|sum| sum.merge(&totals))
                    .or_insert(totals);
            }
        }
        for ((uuid, _), totals) in merged {
            let name = match uuid.map(|uuid| self.catalog.by_uuid(uuid)) {
                None => UserDatabases::DEFAULT_NAME.to_owned(),
                Some(Some(record)) if record.deleted_at.is_none() => record.name.to_string(),
                Some(_) => continue,
            };
            result.statements.push((name, totals));
        }
        if let StatisticsAction::List(order) = action {
            result
                .statements
                .sort_by_cached_key(|(_, totals)| order.key(totals));
        }
        result
    }

    fn queue_of(&self, scope: StatisticsScope) -> Arc<Semaphore> {
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);
        let existing = queues.get(&scope).and_then(Weak::upgrade);
        let queue = existing.unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        queues.insert(scope, Arc::downgrade(&queue));
        queue
    }
}

/// The limit of concurrent requests for statistics, each of which holds up to a few megabytes.
const GATHERINGS_MAX: usize = 4;

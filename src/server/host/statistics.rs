//! This node's statement statistics of all databases. They outlive the replicas, so a database
//! keeps them while it sleeps and after it has moved.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;
use crate::record::DatabaseId;
use wallaby_runtime::memory::MemoryLimit;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_sql::{StatementTotals, Statistics, StatisticsBudget};

/// The databases whose statistics are wanted.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum StatisticsScope {
    /// The default database and all named ones.
    All,
    /// A named database, or the default one.
    One(Option<DatabaseId>),
}

/// What to do with the statistics.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub enum StatisticsAction {
    /// Lists the statements with the highest values.
    List(StatisticsOrder),
    /// Discards the statistics.
    Reset,
}

/// The value by which statements are sorted.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StatisticsOrder {
    /// The time of all calls.
    Total,
    /// The number of calls.
    Calls,
    /// The average time.
    Mean,
    /// The 99th percentile.
    P99,
    /// The rows returned or changed.
    Rows,
    /// The failed calls.
    Errors,
    /// The steps of full scans.
    Scans,
    /// The time holding the write lock.
    Lock,
    /// The time of the last call that has changed the database.
    Last,
}

impl StatisticsOrder {
    pub(crate) fn key(self, totals: &StatementTotals) -> Reverse<(u64, u64)> {
        let value = match self {
            Self::Total => totals.total_ns,
            Self::Calls => totals.calls,
            Self::Mean => totals.mean_ns(),
            Self::P99 => totals.p99_ns(),
            Self::Rows => totals.rows,
            Self::Errors => totals.errors,
            Self::Scans => totals.scan_steps,
            Self::Lock => totals.lock_ns,
            Self::Last => totals.last_write.as_ref().map_or(0, |write| {
                let since_epoch = write.time.duration_since(UNIX_EPOCH).unwrap_or_default();
                u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
            }),
        };
        Reverse((value, totals.total_ns))
    }
}

/// A node's statements, each with its database and its ID.
pub(crate) type Listing = Vec<((Option<DatabaseId>, u64), StatementTotals)>;

pub(crate) struct NodeStatistics {
    /// The default database's statistics are outside the budget, so tenants cannot displace them.
    default: Arc<Statistics>,
    named: Mutex<BTreeMap<DatabaseId, Arc<Statistics>>>,
    budget: Arc<StatisticsBudget>,
}

impl NodeStatistics {
    pub(crate) fn new(default: &Arc<Statistics>, memory: MemoryLimit) -> Self {
        Self {
            default: Arc::clone(default),
            named: Mutex::default(),
            budget: Arc::new(StatisticsBudget::new(memory.statistics_bytes())),
        }
    }

    /// The statistics for a replica that opens. Those of the catalog are never listed.
    pub(crate) fn of(&self, uuid: DatabaseId) -> Arc<Statistics> {
        if uuid == DatabaseId::CATALOG {
            return Arc::default();
        }
        let create = || Arc::new(Statistics::new(Arc::clone(&self.budget)));
        Arc::clone(self.named.lock().entry(uuid).or_insert_with(create))
    }

    /// Forgets deleted databases, and frees memory for new statements.
    pub(crate) async fn maintain(&self, catalog: &Catalog) {
        self.forget_deleted(catalog);
        if self.budget.is_low() {
            let all: Vec<_> = self.named.lock().values().cloned().collect();
            let budget = Arc::clone(&self.budget);
            blocking(move || budget.rebalance(&all)).await;
        }
    }

    fn forget_deleted(&self, catalog: &Catalog) {
        let mut named = self.named.lock();
        named.retain(|uuid, statistics| {
            if catalog
                .by_uuid(*uuid)
                .is_none_or(|record| record.deleted_at.is_some())
            {
                statistics.reset();
            }
            Arc::strong_count(statistics) > 1 || !statistics.is_empty()
        });
    }

    /// Lists or resets the statistics in `scope`. With many databases, this blocks for
    /// milliseconds.
    pub(crate) fn apply(&self, scope: StatisticsScope, action: StatisticsAction) -> Listing {
        let named = self.named.lock();
        let all = named
            .iter()
            .map(|(uuid, statistics)| (Some(*uuid), statistics));
        let selected: Vec<_> = all
            .chain([(None, &self.default)])
            .filter(|(uuid, _)| {
                [StatisticsScope::All, StatisticsScope::One(*uuid)].contains(&scope)
            })
            .map(|(uuid, statistics)| (uuid, Arc::clone(statistics)))
            .collect();
        drop(named);
        let mut top = BTreeMap::new();
        for (uuid, statistics) in selected {
            match action {
                StatisticsAction::Reset => statistics.reset(),
                StatisticsAction::List(order) => statistics.for_each(|id, totals| {
                    top.insert((order.key(totals), (uuid, id)), totals.clone());
                    if top.len() > LISTED_MAX {
                        top.pop_last();
                    }
                }),
            }
        }
        top.into_iter()
            .map(|((_, key), totals)| (key, totals))
            .collect()
    }
}

/// The limit of statements in a listing. No database keeps that many, so the sums for a single
/// database are exact.
const LISTED_MAX: usize = 1500;

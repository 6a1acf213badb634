//! Statement statistics: what each normalized statement of a database has cost on this node.
//!
//! Each connection measures its statements with a [`Meter`](meter::Meter), and adds them to the
//! database's [`Statistics`] once per request or batch.

pub(crate) mod meter;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::text::normalize::normalize;
use meter::{Sample, Shape};

/// The totals of one normalized statement. This is a wire format.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct StatementTotals {
    /// The text, without values. A long one lacks its middle.
    pub sql: String,
    /// How often it ran.
    pub calls: u64,
    /// How many of the calls failed.
    pub errors: u64,
    /// The rows that it returned or changed.
    pub rows: u64,
    /// `SQLITE_STMTSTATUS_FULLSCAN_STEP`.
    pub scan_steps: u64,
    /// The time to compile and run it.
    pub total_ns: u64,
    /// The time for which it kept other statements from writing.
    pub lock_ns: u64,
    /// The longest call.
    pub max_ns: u64,
    /// How many concurrent transactions failed because its result had changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflicts: Option<u64>,
    /// How many concurrent transactions it made take the write lock, by reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub fallbacks: BTreeMap<String, u64>,
    /// The last call that has changed the database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_write: Option<LastWrite>,
    /// The number of calls in each bucket of durations. Unlike percentiles, these can be added.
    histogram: BTreeMap<u8, u64>,
}

/// The commit that a call was part of. Later commits are greater. This is a wire format.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct LastWrite {
    /// When the leader proposed the commit.
    pub time: SystemTime,
    /// The Raft index.
    pub index: u64,
    /// The client's user, if it has logged in.
    pub user: Option<String>,
}

/// The statements that have changed the database in one transaction.
#[derive(Debug)]
pub struct Writes {
    statistics: Arc<Statistics>,
    /// The ID of each statement, and the position in the batch of the last request that ran it.
    requests: BTreeMap<u64, usize>,
}

impl Writes {
    /// Looks up the user of each request. The result records the commit, given its index.
    pub fn with_users(self, user: impl Fn(usize) -> Option<String>) -> Box<dyn FnOnce(u64) + Send> {
        let time = SystemTime::now();
        let requests = self.requests.into_iter();
        let users = Vec::from_iter(requests.map(|(id, request)| (id, user(request))));
        let statistics = self.statistics;
        Box::new(move |index| {
            let entries = &mut statistics.table.lock().entries;
            for (id, user) in users {
                if let Some(totals) = entries.get_mut(&id) {
                    totals.last_write = Some(LastWrite { time, index, user });
                }
            }
        })
    }
}

impl StatementTotals {
    /// Adds the totals of another node or statement.
    pub fn merge(&mut self, other: &Self) {
        add(&mut self.calls, other.calls);
        add(&mut self.errors, other.errors);
        add(&mut self.rows, other.rows);
        add(&mut self.scan_steps, other.scan_steps);
        add(&mut self.total_ns, other.total_ns);
        add(&mut self.lock_ns, other.lock_ns);
        self.max_ns = self.max_ns.max(other.max_ns);
        if other.last_write > self.last_write {
            self.last_write.clone_from(&other.last_write);
        }
        if let Some(conflicts) = other.conflicts {
            add(self.conflicts.get_or_insert(0), conflicts);
        }
        for (reason, count) in &other.fallbacks {
            add(self.fallbacks.entry(reason.clone()).or_default(), *count);
        }
        for (bucket, calls) in &other.histogram {
            add(self.histogram.entry(*bucket).or_default(), *calls);
        }
    }

    /// The average time of a call.
    #[must_use]
    pub fn mean_ns(&self) -> u64 {
        self.total_ns / self.calls.max(1)
    }

    /// The 99th percentile of the time of a call. It is at most a quarter too high.
    #[must_use]
    pub fn p99_ns(&self) -> u64 {
        let mut slower = 0;
        let found = self.histogram.iter().rfind(|(_, calls)| {
            add(&mut slower, **calls);
            slower > self.calls / 100
        });
        found.map_or(0, |(bucket, _)| bucket_end_ns(*bucket).min(self.max_ns))
    }

    fn record(&mut self, sample: &Sample) {
        add(&mut self.errors, sample.has_failed.into());
        add(&mut self.rows, sample.rows);
        add(&mut self.scan_steps, sample.scan_steps);
        add(&mut self.total_ns, sample.elapsed_ns);
        add(&mut self.lock_ns, sample.lock_ns);
        if sample.is_conflict {
            *self.conflicts.get_or_insert(0) += 1;
        }
        if let Some(reason) = sample.fallback {
            *self.fallbacks.entry(reason.to_owned()).or_default() += 1;
        }
        if sample.is_call {
            self.calls += 1;
            self.max_ns = self.max_ns.max(sample.elapsed_ns);
            *self.histogram.entry(bucket(sample.elapsed_ns)).or_default() += 1;
        }
    }

    /// The memory of an entry, in B-trees whose nodes are half full.
    fn bytes(&self) -> usize {
        448 + self.sql.len() + 24 * self.histogram.len() + 384 * self.fallbacks.len()
    }
}

fn add(total: &mut u64, amount: u64) {
    *total = total.saturating_add(amount);
}

/// Each power of two has four buckets.
fn bucket(ns: u64) -> u8 {
    let ns = ns.max(4);
    let shift = ns.ilog2() - 2;
    u8::try_from(u64::from(shift) * 4 + (ns >> shift) % 4).unwrap_or(u8::MAX)
}

fn bucket_end_ns(bucket: u8) -> u64 {
    u64::from(5 + bucket % 4).saturating_mul(1 << (bucket / 4))
}

/// The memory that the statistics of several databases share.
#[derive(Debug)]
pub struct StatisticsBudget {
    bytes: AtomicUsize,
    bytes_max: usize,
}

impl StatisticsBudget {
    /// While the budget is used up, a database can only replace its own statements.
    #[must_use]
    pub const fn new(bytes_max: usize) -> Self {
        let bytes = AtomicUsize::new(0);
        Self { bytes, bytes_max }
    }

    /// Whether little is left.
    #[must_use]
    pub fn is_low(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= self.bytes_max / 8 * 7
    }

    /// If little is left, shrinks the largest of `all` to one size. A database that has less than
    /// an equal share therefore loses nothing.
    pub fn rebalance(&self, all: &[Arc<Statistics>]) {
        if !self.is_low() {
            return;
        }
        let mut by_size: Vec<_> = all.iter().collect();
        by_size.sort_by_cached_key(|statistics| statistics.table.lock().bytes);
        let mut left = self.bytes_max / 4 * 3;
        for (done, statistics) in by_size.into_iter().enumerate() {
            statistics.change(|table| {
                let share = left / (all.len() - done);
                table.shrink(share);
                if table.bytes > share {
                    *table = Table::default();
                }
                left -= table.bytes;
            });
        }
    }
}

/// The statement statistics of one database on this node.
#[derive(Debug)]
pub struct Statistics {
    table: Mutex<Table>,
    budget: Arc<StatisticsBudget>,
}

/// Statistics that share no budget.
impl Default for Statistics {
    fn default() -> Self {
        Self::new(Arc::new(StatisticsBudget::new(usize::MAX)))
    }
}

impl Statistics {
    /// Creates empty statistics.
    #[must_use]
    pub fn new(budget: Arc<StatisticsBudget>) -> Self {
        let table = Mutex::default();
        Self { table, budget }
    }

    /// Visits each statement with its ID, which is the same on all nodes.
    pub fn for_each(&self, mut visit: impl FnMut(u64, &StatementTotals)) {
        for (id, totals) in &self.table.lock().entries {
            visit(*id, totals);
        }
    }

    /// Whether no statement is listed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.lock().entries.is_empty()
    }

    /// Discards all statements.
    pub fn reset(&self) {
        self.change(|table| *table = Table::default());
    }

    /// Notes that `sql`, which begins a concurrent transaction, takes the write lock instead.
    pub fn record_fallback(&self, sql: &str, reason: &'static str) {
        self.record(&[Sample {
            fallback: Some(reason),
            ..Sample::empty(Shape::new(normalize(sql)))
        }]);
    }

    fn record(&self, samples: &[Sample]) {
        let used = self.budget.bytes.load(Ordering::Relaxed);
        let free = self.budget.bytes_max.saturating_sub(used);
        self.change(|table| {
            let bytes_max = table.bytes.saturating_add(free).min(TABLE_BYTES_MAX);
            for sample in samples {
                table.update(sample.shape.id, &sample.shape.sql, |totals| {
                    totals.record(sample);
                });
                if table.bytes > bytes_max {
                    // Evicting many at once spreads the cost of sorting.
                    table.shrink(bytes_max / 8 * 7);
                }
            }
        });
    }

    /// Changes the table, and charges the difference to the budget.
    fn change(&self, change: impl FnOnce(&mut Table)) {
        let mut table = self.table.lock();
        let before = table.bytes;
        change(&mut table);
        if table.bytes != before {
            let growth = table.bytes.wrapping_sub(before);
            self.budget.bytes.fetch_add(growth, Ordering::Relaxed);
        }
    }
}

impl Drop for Statistics {
    fn drop(&mut self) {
        self.reset();
    }
}

#[derive(Debug, Default)]
struct Table {
    /// Boxed, so that a table with one statement does not allocate a node for eleven.
    entries: BTreeMap<u64, Box<StatementTotals>>,
    bytes: usize,
}

impl Table {
    fn update(&mut self, id: u64, sql: &str, update: impl FnOnce(&mut StatementTotals)) {
        let totals = self.entries.entry(id).or_insert_with(|| {
            let totals = StatementTotals {
                sql: sql.to_owned(),
                ..StatementTotals::default()
            };
            self.bytes += totals.bytes();
            Box::new(totals)
        });
        let before = totals.bytes();
        update(totals);
        self.bytes += totals.bytes() - before;
    }

    /// Merges the cheapest statements into one entry, so that the sums stay correct.
    fn shrink(&mut self, bytes_max: usize) {
        if self.bytes <= bytes_max {
            return;
        }
        let listed = self.entries.iter().filter(|(id, _)| **id != OTHERS_ID);
        let mut costs: Vec<_> = listed
            .map(|(id, totals)| (totals.total_ns.max(totals.lock_ns), *id))
            .collect();
        costs.sort_unstable();
        for (_, id) in costs {
            if self.bytes > bytes_max
                && let Some(evicted) = self.entries.remove(&id)
            {
                self.bytes -= evicted.bytes();
                self.update(OTHERS_ID, "(other statements)", |totals| {
                    totals.merge(&evicted);
                });
            }
        }
    }
}

const OTHERS_ID: u64 = 0;
/// Between 300 and 1,250 statements, depending on their length.
const TABLE_BYTES_MAX: usize = 512 << 10;

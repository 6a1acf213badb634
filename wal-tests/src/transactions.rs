//! A workload of random transactions on lists, for [`crate::checker::transactions`]. The torture
//! test sends it over HTTP, and the simulation sends it to the node API.
//!
//! The clients mix interactive transactions, savepoints, conditional batches and autocommit
//! statements, and send each request to a random node. Some pause, vanish, disconnect during a
//! request, or continue after an error. They resend COMMIT while its outcome is unknown, and
//! sometimes discard its response in order to resend it. Any other error on COMMIT is recorded as a
//! definite rollback.
//!
//! A *burst* is a series of clients that each run one transaction at the leader. They start at
//! fixed times, so the queue of pending commits keeps growing after the leader is cut off.

mod client;
mod script;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use wallaby_sql::{Condition, Statement, Step, StepAction};

use crate::checker::transactions::{Anomaly, Lists, Transaction, check};
use crate::seed::Random;
use crate::workload::CommitStatus;

pub use client::Client;

/// The number of clients in a burst.
pub const BURST_CLIENTS: u32 = 20;
/// The time between the starts of two clients of a burst.
pub const BURST_INTERVAL: Duration = Duration::from_millis(10);

/// Creates the workload's tables. The elements of a list are separated by spaces.
///
/// Consecutive keys are in different tables, and thus on different pages at any page size. On a
/// shared page, every read would wait for all pending commits, which leaves the page rule untested.
pub const TABLES: [&str; 4] = [
    "CREATE TABLE transaction_list0(key INTEGER PRIMARY KEY, elements TEXT NOT NULL)",
    "CREATE TABLE transaction_list1(key INTEGER PRIMARY KEY, elements TEXT NOT NULL)",
    "CREATE TABLE transaction_list2(key INTEGER PRIMARY KEY, elements TEXT NOT NULL)",
    "CREATE TABLE transaction_list3(key INTEGER PRIMARY KEY, elements TEXT NOT NULL)",
];

/// Carries the requests of one client.
pub trait Transport {
    /// The state of a session between requests. The default opens a new session.
    type Baton: Default;

    /// Sends a request to a random node, and returns the next baton and one reply per step.
    /// Disconnects if there is no response within `disconnect_after`.
    fn send(
        &mut self,
        baton: &Self::Baton,
        steps: &[Step],
        disconnect_after: Option<Duration>,
    ) -> impl Future<Output = Result<(Self::Baton, Vec<Reply>), SendError>> + Send;
}

/// The result of a step.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Reply {
    /// The statement ran. The text is its first value, or empty.
    Done(String),
    /// The statement had no effect, for this reason.
    Failed(String),
    /// The statement's condition was false.
    Skipped,
    /// The statement may or may not have been committed.
    Unknown,
}

/// Why a request has no results.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum SendError {
    /// No node received the request.
    NotSent,
    /// The response was lost.
    Lost,
    /// The node rejected the request without running it, for example for an outdated baton.
    Rejected(String),
}

/// The settings and the history that all clients share.
pub struct Workload {
    /// The nodes' idle timeout, which determines the length of the pauses.
    idle_timeout: Duration,
    /// The share of interactive transactions in which the client pauses or vanishes.
    pause_percent: u64,
    /// A logical clock, which orders events even within one instant of simulated time.
    clock: AtomicU64,
    last_id: AtomicU64,
    record: Mutex<(Vec<Transaction>, Summary)>,
}

/// What the clients of a workload did.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The number of transactions by kind and outcome.
    pub transactions: BTreeMap<(&'static str, CommitStatus), u64>,
    /// The number of COMMIT requests that were resent and then had a definite outcome.
    pub resolved: u64,
    /// The number of occurrences of each error, without its digits.
    pub errors: BTreeMap<String, u64>,
}

impl Workload {
    /// Creates a workload for nodes with this idle timeout. Clients pause or vanish in
    /// `pause_percent` percent of their interactive transactions.
    #[must_use]
    pub fn new(idle_timeout: Duration, pause_percent: u64) -> Self {
        Self {
            idle_timeout,
            pause_percent,
            clock: AtomicU64::new(1),
            last_id: AtomicU64::new(0),
            record: Mutex::default(),
        }
    }

    /// What the clients have done so far.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.record().1.clone()
    }

    /// Checks the history, given the lists that were read after all clients had stopped.
    #[must_use]
    pub fn check(&self, last: &Lists) -> Vec<Anomaly> {
        check(&self.record().0, last)
    }

    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    fn record(&self) -> MutexGuard<'_, (Vec<Transaction>, Summary)> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count_error(&self, error: &str) {
        let words = error.chars().filter(|c| !c.is_ascii_digit()).take(120);
        *self.record().1.errors.entry(words.collect()).or_default() += 1;
    }
}

impl Summary {
    /// The number of transactions with this outcome.
    #[must_use]
    pub fn count(&self, commit_status: CommitStatus) -> u64 {
        let counts = self.transactions.iter();
        let counts = counts.filter(|((_, found), _)| *found == commit_status);
        counts.map(|(_, count)| count).sum()
    }

    /// The number of committed transactions that spanned requests and were allowed to write.
    #[must_use]
    pub fn interactive_commits(&self) -> u64 {
        let committed = |kind| self.transactions.get(&(kind, CommitStatus::Acknowledged));
        let kinds = ["BEGIN", "BEGIN CONCURRENT", "BEGIN IMMEDIATE"];
        kinds.into_iter().filter_map(committed).sum()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "transactions: {} committed, {} not committed, {} unknown; {} resolved by resending",
            self.count(CommitStatus::Acknowledged),
            self.count(CommitStatus::Rejected),
            self.count(CommitStatus::Unknown),
            self.resolved
        )?;
        for ((kind, commit_status), count) in &self.transactions {
            writeln!(f, "  {count:9}  {kind}: {commit_status:?}")?;
        }
        writeln!(f, "errors in transactions")?;
        let mut errors = self.errors.iter();
        errors.try_for_each(|(error, count)| writeln!(f, "  {count:9}  {error}"))
    }
}

/// Draws the length of a phase of a fault that accompanies a burst. The burst outlasts two phases.
pub fn draw_burst_phase(random: &mut Random) -> Duration {
    BURST_INTERVAL * random.pick(&[3, 4, 5, 6, 7])
}

/// Builds an unconditional step that returns its rows.
#[must_use]
pub fn step(sql: &str) -> Step {
    Step {
        condition: Condition::default(),
        action: StepAction::Query,
        statement: Statement {
            sql: sql.to_owned(),
            parameters: Vec::new(),
        },
    }
}

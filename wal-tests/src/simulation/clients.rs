//! Simulated clients and the guarantees that they check.
//!
//! Each client sends requests sequentially. A write inserts a few unique rows and raises the
//! client's *mark* to the sequence number of the request. A read returns the marks of all clients.
//!
//! Verified:
//!
//! * All reads: no mark exceeds the last write that its client started, and no mark belongs to a
//!   rejected write.
//! * Linearizable and strong reads: no mark is below a value that was acknowledged, or read at
//!   these levels, before the read began.
//! * Reads at level none: marks are monotonic within one incarnation of a node, and a read with a
//!   minimum index observes all writes up to that index.
//! * Writes: an acknowledged write has a higher index than every write acknowledged before it
//!   began. At the end, the [`checker`](crate::checker) compares the rows with the database.
//!
//! Half of the writes have an idempotency key and are retried on random nodes while their outcome
//! is unknown. Their rows must not be duplicated.
//!
//! Not verified: the staleness of weak reads, any further isolation between requests, and timeouts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use wallaby_runtime::requests::idempotency_key::IdempotencyKey;
use wallaby_runtime::requests::{Freshness, Level, RequestError, SqlRequest, SqlResponse};
use wallaby_sql::{
    Parameter, Program, RequestKind, RqliteProgram, Statement, StatementResult, Value,
};

use super::cluster::Cluster;
use crate::seed::Random;
use crate::workload::{Attempt, CommitStatus, History};

/// Creates the table of marks. The rows go into the workload's table.
pub const MARKS: &str = "CREATE TABLE mark(client INTEGER PRIMARY KEY, value INTEGER NOT NULL)";

/// The combined observations of all clients.
#[derive(Default)]
pub struct Ledger {
    /// The rows that were written, with their outcomes.
    pub history: History,
    /// The last write started by each client.
    begun: Vec<u64>,
    /// The last acknowledged write of each client.
    acknowledged: Vec<u64>,
    /// The highest mark of each client returned by a completed linearizable or strong read.
    seen: Vec<u64>,
    /// The client and mark of each write that is known not to be committed.
    rejected: BTreeSet<(usize, u64)>,
    /// The client and mark of each value that was read.
    read: BTreeSet<(usize, u64)>,
    /// The highest marks read at level none, per node incarnation.
    by_incarnation: BTreeMap<u32, Vec<u64>>,
    index_max: u64,
    /// The log index, client and mark of each acknowledged write.
    indexes: Vec<(u64, usize, u64)>,
    /// The simulated time, client and mark of each acknowledged write.
    times: Vec<(Duration, usize, u64)>,
    /// Operation counts by outcome.
    pub counters: Counters,
}

/// Operation counts by outcome.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    /// Acknowledged writes.
    pub acknowledged: u64,
    /// Writes that are known not to be committed.
    pub rejected: u64,
    /// Writes with an unknown outcome.
    pub unknown: u64,
    /// Successful reads.
    pub reads: u64,
    /// Failed reads.
    pub reads_failed: u64,
}

impl Ledger {
    /// Creates an empty ledger for `clients` clients.
    #[must_use]
    pub fn new(clients: usize) -> Self {
        Self {
            begun: vec![0; clients],
            acknowledged: vec![0; clients],
            seen: vec![0; clients],
            ..Self::default()
        }
    }

    /// Returns the dirty reads: marks that were read although their write was rejected. The result
    /// is complete only at the end of the run.
    #[must_use]
    pub fn dirty(&self) -> Vec<(usize, u64)> {
        self.rejected.intersection(&self.read).copied().collect()
    }

    /// The lower bound of each client's mark.
    #[must_use]
    pub fn least(&self) -> Vec<u64> {
        let pairs = self.acknowledged.iter().zip(&self.seen);
        pairs.map(|(told, seen)| *told.max(seen)).collect()
    }

    /// The upper bound of each client's mark.
    #[must_use]
    pub fn most(&self) -> &[u64] {
        &self.begun
    }

    /// Records the marks found in the final database.
    pub fn found(&mut self, marks: &[u64]) {
        self.read.extend(marks.iter().copied().enumerate());
    }
}

/// A simulated client.
pub struct Client {
    /// The client's index, from 0.
    pub number: usize,
    /// The cluster under test.
    pub cluster: Arc<Cluster>,
    /// The named database that the client uses instead of the default one.
    pub database: Option<wallaby_host::DatabaseId>,
    /// The ledger shared by all clients of the database.
    pub ledger: Arc<Mutex<Ledger>>,
    /// The source of the client's random choices.
    pub random: Random,
    /// The maximum pause between requests.
    pub pause_max: Duration,
}

impl Client {
    /// Sends requests until the simulated time reaches `until`.
    pub async fn work(mut self, until: Duration) {
        while super::threads::elapsed() < until {
            if self.random.chance(60) {
                self.write().await;
            } else {
                self.read().await;
            }
            let most = u64::try_from(self.pause_max.as_micros()).unwrap_or(u64::MAX);
            let pause = Duration::from_micros(self.random.number_below(most.max(1)));
            tokio::time::sleep(pause).await;
        }
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn label(&self) -> String {
        let database = self.database.map(|it| format!(" of {:.8}", it.to_string()));
        format!("{}{}", self.number, database.unwrap_or_default())
    }

    /// Picks a random running node.
    fn some_node(&mut self) -> Option<usize> {
        let running = self.cluster.running();
        (!running.is_empty()).then(|| self.random.pick(&running))
    }

    async fn write(&mut self) {
        let Some(mut node) = self.some_node() else {
            return;
        };
        let (value, index_before) = {
            let mut ledger = self.ledger();
            ledger.begun[self.number] += 1;
            (ledger.begun[self.number], ledger.index_max)
        };
        let name = format!("{}-{value}", self.number);
        let rows: Vec<(String, String)> = (0..1 + self.random.below(3))
            .map(|row| (format!("{name}-{row}"), self.payload()))
            .collect();
        let timeout = Duration::from_millis(500 + self.random.number_below(4500));
        let mut write = SqlRequest::new(writes(self.number, value, &rows), timeout);
        let has_key = self.random.chance(50);
        write.key = has_key.then(|| IdempotencyKey::new(None, name.as_bytes(), &[]));
        let mut attempts = 0;
        let (outcome, commit_status, index) = loop {
            // Like an HTTP client, wait slightly longer than the timeout sent to the node.
            let client_timeout = timeout + Duration::from_millis(500);
            let pending = self.cluster.run(node, self.database, write.clone());
            let outcome = tokio::time::timeout(client_timeout, pending).await;
            let (commit_status, index) = match &outcome {
                Ok(Some(Ok(response))) if is_done(response) => {
                    (CommitStatus::Acknowledged, response.raft_index)
                }
                Ok(Some(Err(RequestError::Unknown(_) | RequestError::TimedOut(_))) | None)
                | Err(_) => (CommitStatus::Unknown, None),
                // A rejected retry does not rule out that an earlier attempt committed.
                Ok(Some(Err(_))) if attempts > 0 => (CommitStatus::Unknown, None),
                // The request was rejected, or a failed statement rolled the transaction back.
                Ok(Some(Ok(_) | Err(_))) => (CommitStatus::Rejected, None),
            };
            attempts += 1;
            let next = self.some_node();
            match next.filter(|_| {
                has_key && commit_status == CommitStatus::Unknown && attempts < ATTEMPTS_MAX
            }) {
                Some(next) => node = next,
                None => break (outcome, commit_status, index),
            }
            let pause = Duration::from_millis(self.random.number_below(1000));
            tokio::time::sleep(pause).await;
        };
        let why = match &outcome {
            Ok(Some(Err(rejection))) => rejection.to_string(),
            Ok(Some(Ok(response))) if commit_status != CommitStatus::Acknowledged => {
                format!("{:?}", response.reply)
            }
            Ok(None) => "the node stopped".to_owned(),
            Err(_) => "no response".to_owned(),
            Ok(Some(Ok(_))) => String::new(),
        };
        let (client, events) = (self.label(), &self.cluster.events);
        events.record(&format!(
            "client {client} write {value} at node {} -> {commit_status:?} {index:?} {why}",
            node + 1
        ));
        self.record_write(value, index_before, commit_status, index, rows);
    }

    fn record_write(
        &self,
        value: u64,
        index_before: u64,
        commit_status: CommitStatus,
        index: Option<u64>,
        rows: Vec<(String, String)>,
    ) {
        let mut ledger = self.ledger();
        let attempts = rows.into_iter().map(|(key, payload)| Attempt {
            request: format!("{}-{value}", self.number),
            key,
            payload,
            commit_status,
        });
        ledger.history.attempts.extend(attempts);
        match commit_status {
            CommitStatus::Acknowledged => {
                ledger.acknowledged[self.number] = value;
                ledger.counters.acknowledged += 1;
                ledger
                    .times
                    .push((super::threads::elapsed(), self.number, value));
                match index {
                    Some(index) if index > index_before => {
                        ledger.index_max = ledger.index_max.max(index);
                        ledger.indexes.push((index, self.number, value));
                    }
                    index => self.cluster.events.violation(&format!(
                        "write {value} of client {} has index {index:?}, but began after \
                         {index_before} was acknowledged",
                        self.number
                    )),
                }
            }
            CommitStatus::Rejected => {
                ledger.rejected.insert((self.number, value));
                ledger.counters.rejected += 1;
            }
            CommitStatus::Unknown => ledger.counters.unknown += 1,
        }
    }

    /// Generates a payload. Most are short, some span several pages, and a few exceed one log
    /// entry.
    fn payload(&mut self) -> String {
        let bytes = match self.random.below(100) {
            0 => 100_000 + self.random.below(200_000),
            1..10 => 1000 + self.random.below(20_000),
            _ => 1 + self.random.below(300),
        };
        let word = format!("{:016x}", self.random.bits());
        word.repeat(bytes / word.len() + 1)
    }

    async fn read(&mut self) {
        let Some(node) = self.some_node() else { return };
        let level = self.random.pick(&[
            Level::Linearizable,
            Level::Linearizable,
            Level::None,
            Level::Strong,
            Level::Weak,
        ]);
        let timeout = Duration::from_millis(500 + self.random.number_below(2000));
        let statement = Statement {
            sql: "SELECT client, value FROM mark".to_owned(),
            parameters: Vec::new(),
        };
        let request = Program::new(RequestKind::Query, [statement]);
        let mut read = SqlRequest::read(request, level, timeout);
        let incarnation = self.cluster.incarnation_number(node).unwrap_or(0);
        let waits_for_index = level == Level::None && self.random.chance(30);
        if level == Level::None && self.database.is_some() && self.random.chance(70) {
            read.freshness = Some(FRESHNESS);
        }
        let least = {
            let ledger = self.ledger();
            if waits_for_index {
                read.index_min = ledger.index_max;
            }
            match level {
                Level::Linearizable | Level::Strong => ledger.least(),
                Level::None => {
                    let floor = ledger.by_incarnation.get(&incarnation).cloned();
                    let mut floor = floor.unwrap_or_else(|| vec![0; ledger.begun.len()]);
                    let covered = ledger.indexes.iter();
                    for (_, client, value) in covered.filter(|(index, ..)| *index <= read.index_min)
                    {
                        floor[*client] = floor[*client].max(*value);
                    }
                    for (at, client, value) in
                        ledger.times.iter().filter(|_| read.freshness.is_some())
                    {
                        if *at + STALENESS_MAX < super::threads::elapsed() {
                            floor[*client] = floor[*client].max(*value);
                        }
                    }
                    floor
                }
                // The simulated clocks do not drift, so a lease excludes any other leader.
                Level::Weak if self.database.is_some() => ledger.acknowledged.clone(),
                Level::Weak => vec![0; ledger.begun.len()],
            }
        };
        let client_timeout = timeout + Duration::from_millis(500);
        let pending = self.cluster.run(node, self.database, read);
        let outcome = tokio::time::timeout(client_timeout, pending).await;
        let marks = match &outcome {
            Ok(Some(Ok(response))) => marks(response, least.len()),
            _ => None,
        };
        let (client, events) = (self.label(), &self.cluster.events);
        events.record(&format!(
            "client {client} reads {level:?} at node {} -> {marks:?}",
            node + 1
        ));
        let Some(marks) = marks else {
            self.ledger().counters.reads_failed += 1;
            return;
        };
        self.check(node, level, incarnation, &least, &marks);
    }

    fn check(&self, node: usize, level: Level, incarnation: u32, least: &[u64], marks: &[u64]) {
        let mut ledger = self.ledger();
        ledger.counters.reads += 1;
        ledger.read.extend(marks.iter().copied().enumerate());
        for (client, &mark) in marks.iter().enumerate() {
            if mark < least[client] || mark > ledger.begun[client] {
                self.cluster.events.violation(&format!(
                    "a read at level {level:?} on node {} sees mark {mark} of client {client}, \
                     which must be from {} to {}",
                    node + 1,
                    least[client],
                    ledger.begun[client]
                ));
            }
        }
        let floor = match level {
            Level::Linearizable | Level::Strong => &mut ledger.seen,
            // Any replica may answer for a named database, so its reads are not monotonic.
            Level::None if self.database.is_none() => {
                let clients = marks.len();
                ledger
                    .by_incarnation
                    .entry(incarnation)
                    .or_insert_with(|| vec![0; clients])
            }
            Level::None | Level::Weak => return,
        };
        for (floor, mark) in floor.iter_mut().zip(marks) {
            *floor = (*floor).max(*mark);
        }
    }
}

const FRESHNESS: Freshness = Freshness {
    max: Duration::from_millis(300),
    strict: true,
};
/// Adds the two leases in which a deposed leader still sends its commit index, and their delay.
const STALENESS_MAX: Duration = Duration::from_millis(2500);
/// The maximum number of attempts for a write with an idempotency key.
const ATTEMPTS_MAX: u32 = 8;

fn is_done(response: &SqlResponse) -> bool {
    let failed = |result: &StatementResult| matches!(result, StatementResult::Failed(_));
    let mut outcomes = response.reply.outcomes.iter();
    response.reply.error.is_none() && !outcomes.any(|outcome| failed(&outcome.result))
}

/// Builds the transaction that inserts the rows and raises the client's mark.
fn writes(client: usize, value: u64, rows: &[(String, String)]) -> Program {
    let parameter = |value: Value| Parameter { name: None, value };
    let text = |text: &String| parameter(Value::Text(text.clone().into_bytes()));
    let insert = |(key, payload): &(String, String)| Statement {
        sql: "INSERT INTO item(key, payload) VALUES(?, ?)".to_owned(),
        parameters: vec![text(key), text(payload)],
    };
    let raise = Statement {
        sql: format!(
            "INSERT INTO mark VALUES({client}, {value}) \
             ON CONFLICT(client) DO UPDATE SET value = max(value, excluded.value)"
        ),
        parameters: Vec::new(),
    };
    Program::Rqlite(RqliteProgram {
        transaction: true,
        ..RqliteProgram::new(RequestKind::Execute, rows.iter().map(insert).chain([raise]))
    })
}

/// Extracts the marks of all clients, or `None` if the query returned no result set.
fn marks(response: &SqlResponse, clients: usize) -> Option<Vec<u64>> {
    let [outcome] = response.reply.outcomes.as_slice() else {
        return None;
    };
    let StatementResult::Rows(rows) = &outcome.result else {
        return None;
    };
    let mut marks = vec![0; clients];
    for row in rows.values.iter() {
        if let [Value::Integer(client), Value::Integer(value)] = row[..] {
            marks[usize::try_from(client).ok()?] = u64::try_from(value).ok()?;
        }
    }
    Some(marks)
}

//! The torture test's clients. Each sends requests sequentially to random nodes and records the
//! outcomes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rusqlite::Connection;
use serde_json::{Value, json};

use super::mix::{Mix, NextRequest};
use crate::client::{Client, Outcome};
use crate::history::{self, Access, Action, CommitStatus, Level, Object, Operation, Output};
use crate::seed::Random;
use crate::workload::{Attempt, History};

/// The running client threads.
pub(super) struct Clients {
    shared: Arc<ClientState>,
    threads: Vec<JoinHandle<()>>,
}

/// The state shared by the clients.
struct ClientState {
    since: Instant,
    stop: AtomicBool,
    is_paused: AtomicBool,
    next_id: AtomicU64,
    acknowledged: AtomicUsize,
    /// The acknowledged writes, without queued ones.
    writes: AtomicU64,
    addresses: Vec<String>,
    /// The incarnation counter of each node.
    starts: Arc<Vec<AtomicU32>>,
    record: Mutex<Record>,
}

#[derive(Default)]
struct Record {
    operations: Vec<Operation>,
    queued: History,
    counters: Counters,
}

/// Request counts and failure reasons.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    /// The number of requests by kind and outcome.
    pub requests: BTreeMap<(&'static str, CommitStatus), usize>,
    /// The number of occurrences of each error message, with digits masked.
    pub reasons: BTreeMap<String, usize>,
    /// Responses that do not match their request.
    pub malformed: Vec<String>,
}

impl Clients {
    pub(super) fn start(
        clients: usize,
        addresses: Vec<String>,
        first_id: u64,
        random: &mut Random,
    ) -> Self {
        let starts = addresses.iter().map(|_| AtomicU32::new(0)).collect();
        let shared = Arc::new(ClientState {
            since: Instant::now(),
            stop: AtomicBool::new(false),
            is_paused: AtomicBool::new(false),
            next_id: AtomicU64::new(first_id),
            acknowledged: AtomicUsize::new(0),
            writes: AtomicU64::new(0),
            addresses,
            starts: Arc::new(starts),
            record: Mutex::default(),
        });
        let start = |number: usize| {
            let number = u32::try_from(number).expect("too many clients");
            let one = Worker {
                number,
                shared: Arc::clone(&shared),
                client: Client::new(REQUEST_TIMEOUT),
                random: random.fork(),
                mix: Mix::new(number),
                index: 0,
                position: 0,
            };
            std::thread::spawn(move || one.work())
        };
        let threads = (0..clients).map(start).collect();
        Self { shared, threads }
    }

    /// Sets whether the clients wait after their current requests.
    pub(super) fn set_paused(&self, is_paused: bool) {
        self.shared.is_paused.store(is_paused, Ordering::Relaxed);
    }

    /// Requests acknowledged so far.
    pub(super) fn acknowledged(&self) -> usize {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Writes acknowledged so far.
    pub(super) fn writes(&self) -> u64 {
        self.shared.writes.load(Ordering::Relaxed)
    }

    /// Waits until `goal` requests are acknowledged in total.
    ///
    /// # Panics
    ///
    /// After three minutes.
    #[track_caller]
    pub(super) fn wait_acknowledged(&self, goal: usize) {
        let deadline = Instant::now() + Duration::from_secs(180);
        while self.acknowledged() < goal {
            let found = self.acknowledged();
            assert!(
                Instant::now() < deadline,
                "{found} of {goal} requests acknowledged"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// The incarnation counters. The nemesis increments a node's counter before it stops the node,
    /// and again before it restarts the node.
    pub(super) fn starts(&self) -> Arc<Vec<AtomicU32>> {
        Arc::clone(&self.shared.starts)
    }

    /// Stops the clients after their current requests and returns their records.
    pub(super) fn stop(self) -> (Vec<Operation>, History, Counters) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().expect("a client panicked");
        }
        let record = std::mem::take(&mut *self.shared.record.lock().expect("a client panicked"));
        (record.operations, record.queued, record.counters)
    }
}

/// One client thread.
struct Worker {
    number: u32,
    shared: Arc<ClientState>,
    client: Client,
    random: Random,
    mix: Mix,
    /// The log index and journal position of the client's last acknowledged journalled write.
    index: u64,
    position: u64,
}

impl Worker {
    fn work(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            if self.shared.is_paused.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(30));
                continue;
            }
            let id = self.shared.next_id.fetch_add(1, Ordering::Relaxed);
            let request = self.mix.next(id, &mut self.random);
            let node = self.random.below(self.shared.addresses.len());
            let commit_status = match request {
                NextRequest::Queued { wait } => self.queue(id, node, wait),
                NextRequest::Actions {
                    kind,
                    actions,
                    access,
                } => self.send(id, node, kind, actions, access),
            };
            if commit_status == CommitStatus::Acknowledged {
                self.shared.acknowledged.fetch_add(1, Ordering::Relaxed);
            } else {
                // A dead node refuses connections immediately, so back off to avoid a busy loop.
                std::thread::sleep(Duration::from_millis(30));
            }
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.shared.since.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Sends one request and records the operation.
    fn send(
        &mut self,
        id: u64,
        node: usize,
        kind: &'static str,
        actions: Vec<Action>,
        access: Access,
    ) -> CommitStatus {
        let mut operation = Operation {
            id,
            client: self.number,
            node: u8::try_from(node).expect("too many nodes"),
            start: self.shared.starts[node].load(Ordering::SeqCst),
            actions,
            access,
            begun: self.now(),
            ended: u64::MAX,
            commit_status: CommitStatus::Unknown,
            outputs: Vec::new(),
            index: None,
            position: None,
            floor: 0,
        };
        let address = self.shared.addresses[node].clone();
        let outcome = match access {
            Access::Read(level) => self.read(&address, level, &mut operation),
            Access::Write { journalled } => self.write(&address, journalled, &operation),
        };
        operation.ended = self.now();
        // A read that overlaps a restart belongs to neither incarnation and gets its own number.
        let start = self.shared.starts[node].load(Ordering::SeqCst);
        let stayed = start == operation.start;
        let failure = self.record_outcome(outcome, &mut operation);
        if !stayed && access == Access::Read(Level::None) {
            operation.start = u32::MAX - u32::try_from(id % 0x4000_0000).unwrap_or(0);
        }
        let commit_status = operation.commit_status;
        if operation.is_acknowledged() && matches!(access, Access::Write { .. }) {
            self.shared.writes.fetch_add(1, Ordering::Relaxed);
        }
        let mut record = self.shared.record.lock().expect("a client panicked");
        record.counters.count(kind, commit_status, failure);
        let is_read = matches!(access, Access::Read(_));
        // A failed read carries no information for the checkers.
        if commit_status == CommitStatus::Acknowledged || !is_read {
            record.operations.push(operation);
        }
        commit_status
    }

    fn read(&mut self, address: &str, level: Level, operation: &mut Operation) -> Outcome {
        let mut endpoint = format!("/db/query?level={}", level.name());
        if !level.is_current() && self.index > 0 && self.random.chance(40) {
            endpoint.push_str(&format!("&raft_index={}", self.index));
            operation.floor = self.position;
        }
        let statements = history::read(&operation.actions);
        self.client.write(address, &endpoint, &statements)
    }

    fn write(&mut self, address: &str, journalled: bool, operation: &Operation) -> Outcome {
        let reads = operation.actions.iter().any(Action::is_read);
        let endpoint = match (reads, operation.actions.len()) {
            (true, _) => "/db/request?transaction&raft_index",
            (false, 1) if !journalled => "/db/execute?raft_index",
            (false, _) => "/db/execute?transaction&raft_index",
        };
        let statements = history::write(&operation.actions, journalled.then_some(operation.id));
        self.client.write(address, endpoint, &statements)
    }

    /// Stores the outcome in `operation` and returns the failure, if any.
    fn record_outcome(&mut self, outcome: Outcome, operation: &mut Operation) -> Option<Failure> {
        let response = match outcome {
            Outcome::Completed(response) => response,
            Outcome::NotCommitted(why) => {
                operation.commit_status = CommitStatus::Rejected;
                return Some(Failure::Reported(why));
            }
            Outcome::Unknown(why) => return Some(Failure::Reported(why)),
        };
        if let Some(error) = response.error() {
            // A failed statement rolls back the whole transaction.
            operation.commit_status = CommitStatus::Rejected;
            return Some(Failure::Reported(error.to_owned()));
        }
        let actions = &operation.actions;
        let parsed = match operation.access {
            Access::Read(_) => match response.results.as_slice() {
                [result] => history::parse_read(actions, result)
                    .map(|(position, outputs)| (Some(position), outputs)),
                _ => Err("expected exactly one result".to_owned()),
            },
            Access::Write { journalled } => {
                history::parse_write(actions, journalled, &response.results)
            }
        };
        match parsed {
            Ok((position, outputs)) => {
                operation.commit_status = CommitStatus::Acknowledged;
                operation.outputs = outputs;
                operation.position = position;
                operation.index = response.raft_index;
                if operation.is_journalled() {
                    self.index = response.raft_index.unwrap_or(0);
                    self.position = position.unwrap_or(0);
                }
                self.mix.learn(operation);
                None
            }
            Err(why) => {
                let what = format!("{actions:?} returned {:?}: {why}", response.results);
                Some(Failure::Malformed(what))
            }
        }
    }

    /// Sends a queued write. Its outcome is known only if `wait` is set.
    fn queue(&mut self, id: u64, node: usize, wait: bool) -> CommitStatus {
        let endpoint = if wait {
            "/db/execute?queue&wait"
        } else {
            "/db/execute?queue"
        };
        let attempt = |commit_status| Attempt {
            key: id.to_string(),
            payload: format!("{:016x}", id.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            request: id.to_string(),
            commit_status,
        };
        let Attempt { key, payload, .. } = attempt(CommitStatus::Unknown);
        let insert = json!([["INSERT INTO item(key, payload) VALUES(?, ?)", key, payload]]);
        let address = &self.shared.addresses[node];
        let (told, failure) = match self.client.write(address, endpoint, &insert) {
            Outcome::Completed(response) if response.error().is_none() => {
                (CommitStatus::Acknowledged, None)
            }
            Outcome::Completed(response) => {
                let error = response.error().unwrap_or_default().to_owned();
                (CommitStatus::Unknown, Some(Failure::Reported(error)))
            }
            Outcome::NotCommitted(why) => (CommitStatus::Rejected, Some(Failure::Reported(why))),
            Outcome::Unknown(why) => (CommitStatus::Unknown, Some(Failure::Reported(why))),
        };
        let commit_status = match (told, wait) {
            // The write is only queued, and is lost if the node crashes.
            (CommitStatus::Acknowledged, false) => CommitStatus::Unknown,
            (told, _) => told,
        };
        let mut record = self.shared.record.lock().expect("a client panicked");
        let kind = if wait { "queue and wait" } else { "queue" };
        record.counters.count(kind, told, failure);
        record.queued.attempts.push(attempt(commit_status));
        told
    }
}

/// Why a request was not acknowledged.
enum Failure {
    Reported(String),
    Malformed(String),
}

impl Counters {
    fn count(&mut self, kind: &'static str, commit_status: CommitStatus, failure: Option<Failure>) {
        *self.requests.entry((kind, commit_status)).or_default() += 1;
        match failure {
            None => {}
            Some(Failure::Malformed(what)) => self.malformed.push(what),
            Some(Failure::Reported(why)) => {
                let words: String = why
                    .chars()
                    .map(|c| if c.is_ascii_digit() { '#' } else { c })
                    .take(120)
                    .collect();
                let short = words
                    .replace("##", "#")
                    .replace("##", "#")
                    .replace("##", "#");
                *self.reasons.entry(short).or_default() += 1;
            }
        }
    }
}

/// Reads the position and operation ID of every journal row, ordered by position.
pub(super) fn journal(database: &Connection) -> rusqlite::Result<Vec<(u64, u64)>> {
    let mut select = database.prepare("SELECT n, operation FROM journal ORDER BY n")?;
    let rows = select.query_map([], |row| {
        let [n, operation]: [i64; 2] = [row.get(0)?, row.get(1)?];
        Ok((n.unsigned_abs(), operation.unsigned_abs()))
    })?;
    rows.collect()
}

/// Appends a final read of every register, list and set in the history, so that the checkers that
/// rely only on reads see the final state.
pub(super) fn add_last_reads(
    operations: &mut Vec<Operation>,
    database: &Connection,
) -> rusqlite::Result<()> {
    let mut objects: BTreeSet<Object> = BTreeSet::new();
    let (mut latest, mut id) = (0, 0);
    for operation in operations.iter() {
        let ended = operation.is_acknowledged().then_some(operation.ended);
        latest = latest.max(operation.begun).max(ended.unwrap_or(0));
        id = id.max(operation.id);
        objects.extend(operation.actions.iter().map(Action::object));
    }
    for object in objects {
        let action = match object {
            Object::Register(key) => Action::ReadRegister(key),
            Object::List(key) => Action::ReadList(key),
            Object::Set(key) => Action::ReadSet(key),
            _ => continue,
        };
        let actions = vec![action];
        let statement = history::read(&actions);
        let sql = statement[0].as_str().unwrap_or_default().to_owned();
        let cell: Value = database.query_row(&sql, [], |row| {
            Ok(match row.get_ref(1)? {
                rusqlite::types::ValueRef::Null => Value::Null,
                rusqlite::types::ValueRef::Integer(number) => json!(number),
                other => json!(other.as_str()?),
            })
        })?;
        id += 1;
        let result = json!({ "values": [[0, cell]] });
        let outputs = history::parse_read(&actions, &result);
        let (_, outputs): (u64, Vec<Output>) = outputs.expect("failed to parse the final read");
        operations.push(Operation {
            id,
            client: u32::MAX,
            node: u8::MAX,
            start: 0,
            actions,
            access: Access::Read(Level::Strong),
            begun: latest + 1,
            ended: latest + 2,
            commit_status: CommitStatus::Acknowledged,
            outputs,
            index: None,
            position: None,
            floor: 0,
        });
    }
    Ok(())
}

/// The clients' request timeout, which is just long enough to cover an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

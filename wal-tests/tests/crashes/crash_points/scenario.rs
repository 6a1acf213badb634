//! Scenarios that record the file system calls of real nodes while a client writes, together with
//! the state that each node must be able to recover at each point.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::Connection;
use wal_tests::client::{Client, Outcome, Response};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases;
use wal_tests::raw;
use wal_tests::scratch;
use wal_tests::trace::{self, Event};
use wallaby_host::HostConfig;
use wallaby_wal::DatabaseHash;

use crate::crash_points::oracle::{Expectation, Hashes};

const BINARY: &str = env!("CARGO_BIN_EXE_node_with_faults");

/// Small enough that a few writes cause a checkpoint, a new segment, a purge or several chunks.
pub(crate) const SEGMENT_BYTES: u64 = 262_144;
const FLAGS: [&str; 12] = [
    // A busy machine may not run a node for a while.
    "-raft-election-timeout",
    "2500ms",
    "-raft-snap-wal-size",
    "65536",
    "-log-segment",
    "262144",
    "-log-tail",
    "0",
    "-entry-bytes",
    "131072",
    "-spool-bytes",
    "65536",
];

/// The recorded file system calls of one node, and the expectations for its recovery.
#[derive(Clone)]
pub(crate) struct NodeTrace {
    /// Scenario and node, for use in messages.
    pub(crate) name: String,
    /// The node's name.
    pub(crate) node: String,
    /// The path of a named database in the data directory, with a last slash, or else empty.
    pub(crate) prefix: String,
    /// All events, each with the trace length in bytes after it.
    pub(crate) events: Vec<(Event, u64)>,
    /// Each expectation, with the trace length from which it applies.
    pub(crate) expectations: Vec<(u64, Expectation)>,
    /// The database hash after each data entry.
    pub(crate) hashes: Hashes,
}

impl NodeTrace {
    /// Returns the expectation for a crash at trace length `length`.
    pub(crate) fn expected_at(&self, length: u64) -> Expectation {
        let earlier = self
            .expectations
            .partition_point(|(from, _)| *from <= length);
        let found = earlier
            .checked_sub(1)
            .map(|last| &self.expectations[last].1);
        found.cloned().unwrap_or_default()
    }

    /// Returns options for recovering this node in `data_dir`.
    pub(crate) fn options(&self, data_dir: PathBuf) -> HostConfig {
        let nowhere = "127.0.0.1:1".to_owned();
        let mut options = HostConfig::new(data_dir, nowhere.clone(), nowhere);
        options.node.name = Some(self.node.clone());
        if !self.prefix.is_empty() {
            wallaby_host::size_for_named(&mut options.database);
        }
        options.database.log_segment_bytes = SEGMENT_BYTES;
        options.database.spool_bytes_max = 65_536;
        options.database.open_timeout = Duration::ZERO;
        options
    }
}

/// A cluster whose nodes are recorded while a client writes, one request at a time.
pub(crate) struct Scenario {
    pub(crate) cluster: ProcessCluster,
    name: &'static str,
    /// The database that the client writes to.
    database: &'static str,
    client: Client,
    /// A plain SQLite database that runs the same statements, for comparison.
    shadow: Connection,
    hashes: Hashes,
    last: u64,
    expectations: BTreeMap<usize, Vec<(u64, Expectation)>>,
    /// Nodes that must have persisted a write before it can be acknowledged.
    pub(crate) required: Vec<usize>,
    /// Whether there is a second voter. `None` while that is uncertain.
    pub(crate) has_other_voter: Option<bool>,
    has_fault: bool,
    dir: scratch::Dir,
}

impl Scenario {
    /// Prepares a cluster without starting it. `fault` is the value for `WAL_FAULT`.
    pub(crate) fn prepare(name: &'static str, nodes: usize, fault: Option<&str>) -> Self {
        let mut cluster = ProcessCluster::prepare(nodes, &Formation::Join, &FLAGS);
        cluster.use_binary(Path::new(BINARY));
        cluster.set_variable("WAL_TRACE", "1");
        if let Some(fault) = fault {
            cluster.set_variable("WAL_FAULT", fault);
        }
        Self {
            cluster,
            name,
            database: "default",
            client: Client::new(Duration::from_secs(10)),
            shadow: Connection::open_in_memory().unwrap(),
            hashes: BTreeMap::from([(0, DatabaseHash::default())]),
            last: 0,
            expectations: (0..nodes).map(|node| (node, Vec::new())).collect(),
            required: vec![0],
            has_other_voter: Some(false),
            has_fault: fault.is_some(),
            dir: scratch::on_disk(),
        }
    }

    fn trace_file(&self, node: usize) -> PathBuf {
        self.cluster.data_dir(node).with_extension("trace")
    }

    fn trace_length(&self, node: usize) -> u64 {
        let found = std::fs::metadata(self.trace_file(node));
        found.map_or(0, |found| found.len())
    }

    /// From trace `lengths` on, required nodes must have entry `floor`, and no node may be beyond
    /// `ceiling`.
    fn mark(&mut self, lengths: &[u64], floor: u64, ceiling: u64) {
        for (node, expectations) in &mut self.expectations {
            let before = expectations.last().map_or(0, |(_, before)| before.floor);
            let is_required = self.required.contains(node);
            let expected = Expectation {
                floor: if is_required { floor } else { before },
                ceiling,
                has_other_voter: if is_required {
                    self.has_other_voter
                } else {
                    None
                },
            };
            expectations.push((lengths[*node], expected));
        }
    }

    fn lengths(&self) -> Vec<u64> {
        (0..self.cluster.size())
            .map(|node| self.trace_length(node))
            .collect()
    }

    /// Runs `work`, which must not write to the database. The expectation stays the same, except
    /// for the updates that `change` makes afterwards.
    pub(crate) fn without_writes<T>(
        &mut self,
        work: impl FnOnce(&mut ProcessCluster) -> T,
        change: impl FnOnce(&mut Self),
    ) -> T {
        let settled = self.has_other_voter.take();
        let lengths = self.lengths();
        self.mark(&lengths, self.last, self.last);
        let result = work(&mut self.cluster);
        self.has_other_voter = settled;
        change(self);
        let lengths = self.lengths();
        self.mark(&lengths, self.last, self.last);
        result
    }

    /// Starts the first node and records its initial state.
    pub(crate) fn begin(&mut self) {
        // The genesis entry is a write that is not acknowledged to any client.
        self.mark(&vec![0; self.cluster.size()], 0, 1_000);
        self.cluster.start_node(0);
        self.cluster.wait_ready(0);
        if self.database != "default" {
            databases::create(self.cluster.address(0), self.database);
        }
        let _ = self.verify_snapshot();
        let lengths = self.lengths();
        self.mark(&lengths, self.last, self.last);
    }

    /// Performs one write. `act` returns `None` if the write was not acknowledged, and otherwise
    /// its Raft index if known.
    fn write(&mut self, act: impl FnOnce(&Client, &str) -> Option<Option<u64>>) -> bool {
        let leader = self.leader();
        let before = self.lengths();
        let address = databases::at(self.cluster.address(leader), self.database);
        let acknowledged = act(&self.client, &address);
        let after = self.lengths();
        let floor = self.last;
        let Some(index) = acknowledged else {
            // The outcome of an unacknowledged write is unknown.
            self.mark(&before, floor, u64::MAX);
            return false;
        };
        let is_known = self.verify_snapshot();
        match index {
            Some(index) if is_known => assert_eq!(index, self.last, "{}", self.name),
            Some(index) => self.last = index,
            None => assert!(is_known, "{}: the index of the write is unknown", self.name),
        }
        self.mark(&before, floor, self.last);
        self.mark(&after, self.last, self.last);
        true
    }

    fn leader(&mut self) -> usize {
        if self.required.len() == 1 {
            return 0;
        }
        self.cluster.wait_leader()
    }

    /// Compares the leader's snapshot with the shadow database and records its hash. Returns
    /// `false` if the snapshot is unavailable, which is allowed only with an injected fault.
    fn verify_snapshot(&mut self) -> bool {
        let leader = self.leader();
        let address = databases::at(self.cluster.address(leader), self.database);
        let image = match self.client.snapshot(&address) {
            Ok(image) => image,
            Err(error) => {
                assert!(self.has_fault, "{}: {error}", self.name);
                return false;
            }
        };
        self.last = image.data_index;
        let hash = u128::from_str_radix(&image.hash, 16).unwrap();
        self.hashes.insert(image.data_index, DatabaseHash(hash));
        let database = self.cluster.open(&image);
        assert_eq!(content(&database), content(&self.shadow), "{}", self.name);
        true
    }

    /// Runs one statement, which must be acknowledged.
    pub(crate) fn sql(&mut self, sql: &str) {
        assert!(self.try_sql(sql), "{}: {sql}", self.name);
    }

    /// Runs one statement. Returns whether it was acknowledged.
    pub(crate) fn try_sql(&mut self, sql: &str) -> bool {
        // Update the shadow first, so that the snapshot can be compared. Nothing is compared after
        // a rejection.
        self.shadow.execute_batch(sql).unwrap();
        self.write(|client, address| match client.execute_sql(address, sql) {
            Outcome::Completed(response) if response.error().is_none() => Some(response.raft_index),
            _ => None,
        })
    }

    /// Replaces the database through `/db/load` with one built from `sql`.
    pub(crate) fn load(&mut self, sql: &str) {
        let file = self.dir.path().join(format!("load{}.db", self.last));
        let made = Connection::open(&file).unwrap();
        made.execute_batch(sql).unwrap();
        made.close().unwrap();
        let bytes = std::fs::read(&file).unwrap();
        self.shadow = Connection::open_in_memory().unwrap();
        self.shadow.execute_batch(sql).unwrap();
        let loaded = self.write(|client, address| {
            let kind = "application/octet-stream";
            let response = client.post(address, "/db/load", kind, &bytes).unwrap();
            (response.status == 200 && !response.body.contains("error")).then_some(None)
        });
        assert!(loaded, "{}: load", self.name);
    }

    /// Shuts a node down cleanly and restarts it.
    pub(crate) fn restart(&mut self, node: usize) {
        self.without_writes(
            |cluster| {
                assert!(cluster.stop(node).success());
                cluster.start_node(node);
                cluster.wait_ready(node);
            },
            |_| (),
        );
    }

    /// Removes `node` from the cluster through the first node.
    pub(crate) fn remove(&mut self, node: usize, change: impl FnOnce(&mut Self)) {
        let body = format!("{{\"id\":\"node{}\"}}", node + 1);
        self.without_writes(
            |cluster| {
                let line = "DELETE /remove?timeout=10s";
                let response = raw::send(cluster.address(0), line, "application/json", &body);
                assert_eq!(response.status, 200, "{}", response.body);
            },
            change,
        );
    }

    /// Kills all nodes and returns their traces.
    pub(crate) fn end(mut self) -> Vec<NodeTrace> {
        for node in 0..self.cluster.size() {
            if !self.cluster.has_ended(node) {
                self.cluster.kill(node);
            }
        }
        self.cluster.assert_healthy_logs();
        self.node_traces()
    }

    /// Returns the trace of each node that was started.
    pub(crate) fn node_traces(&self) -> Vec<NodeTrace> {
        let nodes = (0..self.cluster.size()).filter(|node| self.trace_file(*node).exists());
        let node_trace = |node: usize| NodeTrace {
            name: format!("{} node{}", self.name, node + 1),
            node: format!("node{}", node + 1),
            prefix: String::new(),
            events: trace::decode(&std::fs::read(self.trace_file(node)).unwrap()).unwrap(),
            expectations: self.expectations[&node].clone(),
            hashes: self.hashes.clone(),
        };
        nodes.map(node_trace).collect()
    }
}

/// Returns the schema and all rows, in an order that is independent of the storage layout.
fn content(database: &Connection) -> Vec<String> {
    let list = |sql: &str| -> Vec<String> {
        let mut statement = database.prepare(sql).unwrap();
        let rows = statement.query_map([], |row| row.get(0)).unwrap();
        rows.map(Result::unwrap).collect()
    };
    let mut all = list("SELECT coalesce(sql, name) FROM sqlite_schema ORDER BY name");
    for table in list("SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name") {
        let sql = format!("SELECT quote(id) || quote(body) FROM {table} ORDER BY id");
        all.extend(list(&sql));
    }
    all
}

/// Returns an INSERT of `count` deterministic, poorly compressible rows of about `bytes` bytes
/// each.
pub(crate) fn rows(table: &str, first: u32, count: u32, bytes: u32) -> String {
    let (last, words) = (first + count - 1, bytes.div_ceil(8));
    format!(
        "WITH RECURSIVE n(i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM n WHERE i < {last}), \
         m(j) AS (SELECT 1 UNION ALL SELECT j + 1 FROM m WHERE j < {words}) \
         INSERT INTO {table} SELECT i, (SELECT group_concat(printf('%08x', \
         ((i * 7919 + j) * 1103515245 + 12345) % 2147483648 * 1103515245 % 4294967296), '') \
         FROM m) FROM n"
    )
}

/// A single node: every kind of write, checkpoints, new segments, purges, chunks, a load and
/// restarts.
pub(crate) fn single_node() -> Vec<NodeTrace> {
    let mut scenario = Scenario::prepare("single-node", 1, None);
    scenario.begin();
    scenario.sql("CREATE TABLE t(id INTEGER PRIMARY KEY, body TEXT)");
    for id in 1..4 {
        scenario.sql(&rows("t", id, 1, 200));
    }
    // Several chunks, enough to use the spool file and to trigger a checkpoint.
    scenario.sql(&rows("t", 100, 130, 2000));
    scenario.sql("CREATE INDEX by_body ON t(body)");
    scenario.sql("UPDATE t SET body = 'short' WHERE id % 3 = 0");
    scenario.restart(0);
    scenario.sql(&rows("t", 300, 10, 3000));
    scenario.sql("DELETE FROM t WHERE id >= 110");
    scenario.sql("VACUUM");
    scenario.sql(&rows("t", 400, 1, 100));
    let loaded = "CREATE TABLE t(id INTEGER PRIMARY KEY, body TEXT); \
         CREATE TABLE u(id INTEGER PRIMARY KEY, body TEXT);";
    scenario.load(&format!(
        "{loaded} {}; {}",
        rows("t", 1, 100, 1500),
        rows("u", 5, 9, 100)
    ));
    for id in 400..404 {
        scenario.sql(&rows("u", 10 * id, 2, 4000));
    }
    scenario.sql("DROP TABLE t");
    scenario.sql("VACUUM");
    scenario.restart(0);
    scenario.sql(&rows("u", 500, 5, 400));
    scenario.end()
}

/// A named database is created, and sleeps after each write, with and without compacting its log.
pub(crate) fn sleeping() -> NodeTrace {
    let mut scenario = Scenario::prepare("sleeping", 1, None);
    let flags = ["-database-sleep-after", "200ms"].map(str::to_owned);
    scenario.cluster.arguments(0).splice(0..0, flags);
    scenario.database = "acme";
    scenario.begin();
    let record = databases::record(scenario.cluster.address(0), "acme");
    let dir = databases::replica_dir(&scenario.cluster, 0, &record);
    for sql in [
        "CREATE TABLE t(id INTEGER PRIMARY KEY, body TEXT)",
        &rows("t", 100, 150, 2000),
        &rows("t", 1, 1, 200),
        "DELETE FROM t WHERE id > 110",
        "VACUUM",
    ] {
        scenario.sql(sql);
        databases::wait_asleep(&mut scenario.cluster, &record);
        assert!(databases::overhead_bytes(&dir.join("log")) < 140 << 10);
    }
    NodeTrace {
        prefix: format!("databases/{}/", record["group_id"].as_str().unwrap()),
        ..scenario.end().remove(0)
    }
}

/// A second voter joins from a snapshot, votes and is removed. A read replica installs two
/// snapshots, the second over an existing database.
pub(crate) fn multi_node() -> Vec<NodeTrace> {
    let mut scenario = Scenario::prepare("multi-node", 3, None);
    scenario
        .cluster
        .arguments(2)
        .splice(0..0, ["-raft-non-voter", "true"].map(str::to_owned));
    scenario.begin();
    scenario.sql("CREATE TABLE t(id INTEGER PRIMARY KEY, body TEXT)");
    for batch in 1..5 {
        scenario.sql(&rows("t", batch * 100, 30, 1500));
    }
    scenario.without_writes(
        |cluster| {
            purge_log(cluster);
            cluster.start_node(2);
            cluster.wait_ready(2);
            cluster.wait_log(2, "snapshot verified");
        },
        |_| (),
    );
    scenario.sql(&rows("t", 1000, 2, 300));
    scenario.without_writes(|cluster| assert!(cluster.stop(2).success()), |_| ());
    // The leader purges entries that the read replica needs, which forces a snapshot.
    for batch in 11..14 {
        scenario.sql(&format!(
            "UPDATE t SET body = substr(body, 2) || '{batch}' WHERE id < 300"
        ));
    }
    scenario.without_writes(
        |cluster| {
            cluster.start_node(2);
            cluster.wait_ready(2);
            cluster.start_node(1);
            cluster.wait_ready(1);
            wait_voter(cluster, "node2");
        },
        |scenario| scenario.has_other_voter = None,
    );
    // Both voters commit this write, and with it the preceding membership change.
    scenario.sql(&rows("t", 2000, 2, 300));
    scenario.required = vec![0, 1];
    scenario.has_other_voter = Some(true);
    scenario.sql(&rows("t", 2100, 150, 1500));
    scenario.sql("DELETE FROM t WHERE id > 2110");
    scenario.sql("VACUUM");
    scenario.remove(1, |scenario| {
        scenario.required = vec![0];
        scenario.has_other_voter = Some(false);
    });
    scenario.sql(&rows("t", 3000, 4, 300));
    scenario.end()
}

/// Purges the start of the first node's log, so that a new node needs a snapshot.
fn purge_log(cluster: &mut ProcessCluster) {
    cluster.wait("the log to be purged", |cluster| {
        let (client, address) = (cluster.client(), cluster.address(0));
        drop(client.post(address, "/snapshot?trailing_logs=0", "", b""));
        let purged = client.json(address, "/status?key=wallaby.purged_index")?;
        (purged.as_u64() > Some(0))
            .then_some(())
            .ok_or(purged.to_string())
    });
}

fn wait_voter(cluster: &mut ProcessCluster, name: &str) {
    cluster.wait("the second voter", |cluster| {
        let client = Client::new(Duration::from_secs(2));
        let response = client.json(cluster.address(0), "/nodes?ver=2&timeout=2s")?;
        let nodes = response["nodes"].as_array().cloned().unwrap_or_default();
        let mut voters = nodes.iter().filter(|node| node["voter"] == true);
        let found = voters.any(|node| node["id"] == name);
        found.then_some(()).ok_or_else(|| response.to_string())
    });
}

/// A short single-node scenario with an optional I/O error. It ends at the first unacknowledged
/// write, or at the end of the reopening that follows.
pub(crate) fn with_fault(fault: Option<&str>) -> NodeTrace {
    let mut scenario = Scenario::prepare("with-fault", 1, fault);
    scenario.run_with_fault();
    if !scenario.cluster.has_ended(0) {
        scenario.cluster.kill(0);
    }
    scenario.node_traces().remove(0)
}

impl Scenario {
    fn run_with_fault(&mut self) {
        self.mark(&[0], 0, u64::MAX);
        self.cluster.start_node(0);
        if !self.wait_started() {
            return;
        }
        let _ = self.verify_snapshot();
        let lengths = self.lengths();
        self.mark(&lengths, self.last, self.last);
        let steps = [
            "CREATE TABLE t(id INTEGER PRIMARY KEY, body TEXT)".to_owned(),
            rows("t", 1, 1, 200),
            rows("t", 100, 130, 2000),
            rows("t", 2, 1, 200),
            "DELETE FROM t WHERE id > 110".to_owned(),
            "VACUUM".to_owned(),
            rows("t", 300, 130, 2000),
            rows("t", 3, 1, 200),
        ];
        for step in steps {
            if !self.try_sql(&step) {
                self.wait_started();
                return;
            }
        }
    }

    /// Waits until the node is ready. Returns `false` if it exits or reports a permanent failure.
    fn wait_started(&mut self) -> bool {
        let client = Client::new(Duration::from_secs(1));
        for _ in 0..2000 {
            if self.cluster.has_ended(0) {
                return false;
            }
            let response = client.get(self.cluster.address(0), "/readyz?sync&timeout=1s");
            match response {
                Ok(response) if response.status == 200 => return true,
                Ok(Response { body, .. })
                    if body.contains("db not ok") && !body.contains("being reopened") =>
                {
                    return false;
                }
                _ => std::thread::sleep(Duration::from_millis(10)),
            }
        }
        panic!("timed out waiting for the node to start or fail");
    }
}

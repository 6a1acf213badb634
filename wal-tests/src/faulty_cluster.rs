//! A cluster of `node_with_faults` processes, with a model of the rows expected after faults.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use crate::client::Outcome;
use crate::cluster::{Formation, ProcessCluster};
use crate::faulty_vfs::Fault;

/// The rows that a write is expected to leave in the database.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Expected {
    /// The write was acknowledged and inserted this many rows.
    All(u64),
    /// The write was rejected.
    Nothing,
    /// The outcome is unknown, so either all rows or none are present.
    AllOrNothing(u64),
}

/// The outcome of a write while a fault was armed.
#[derive(Debug)]
pub enum FaultOutcome {
    /// The fault did not trigger, and the write was acknowledged.
    NotTriggered,
    /// The write was rejected with this error, and the node kept running.
    Rejected(String),
    /// The node reopened its database, and the outcome is unknown to the client.
    Reopened,
}

/// A cluster and the model of its rows.
pub struct FaultyCluster {
    /// The nodes.
    pub cluster: ProcessCluster,
    expected: BTreeMap<u64, Expected>,
    raft_index: Option<u64>,
    /// The reopenings that have been expected so far, by process ID.
    reopenings: BTreeMap<u32, u64>,
}

impl FaultyCluster {
    /// Starts nodes that use the faulty VFS, and creates the table.
    ///
    /// # Panics
    ///
    /// If the cluster fails to start.
    #[must_use]
    pub fn start(binary: &str, nodes: usize, flags: &[&str]) -> Self {
        Self::start_with(binary, nodes, flags, |_| ())
    }

    /// Like [`Self::start`], but calls `prepare` after the directories are chosen and before the
    /// nodes start.
    ///
    /// # Panics
    ///
    /// If the cluster fails to start.
    #[must_use]
    pub fn start_with(
        binary: &str,
        nodes: usize,
        flags: &[&str],
        prepare: impl FnOnce(&mut ProcessCluster),
    ) -> Self {
        let formation = if nodes == 1 {
            Formation::Join
        } else {
            Formation::Expect
        };
        let mut cluster = ProcessCluster::prepare(nodes, &formation, flags);
        prepare(&mut cluster);
        cluster.use_binary(Path::new(binary));
        cluster.start_all(&formation);
        let table = "CREATE TABLE t(id INTEGER, part INTEGER, body BLOB)";
        let _ = cluster
            .client()
            .execute_sql(cluster.address(0), table)
            .expect_success();
        Self {
            cluster,
            expected: BTreeMap::new(),
            raft_index: None,
            reopenings: BTreeMap::new(),
        }
    }

    /// Arms a fault on a node.
    ///
    /// # Panics
    ///
    /// If the node does not confirm the command.
    pub fn arm(&self, node: usize, fault: Fault) {
        assert_eq!(
            self.control(node, &fault.to_string()).as_deref(),
            Some("ok")
        );
    }

    /// Returns whether the node's fault has triggered, or `None` if the node has exited.
    #[must_use]
    pub fn has_triggered(&self, node: usize) -> Option<bool> {
        self.control(node, "state")
            .map(|state| state == "triggered")
    }

    fn control(&self, node: usize, line: &str) -> Option<String> {
        control(&self.cluster, node, line)
    }

    /// Writes `rows` rows of about 3000 bytes each through a node.
    pub fn write(&mut self, node: usize, rows: u64) -> Outcome {
        self.write_sized(node, rows, 3000)
    }

    /// Writes rows through a node and records the outcome in the model.
    pub fn write_sized(&mut self, node: usize, rows: u64, row_bytes: u64) -> Outcome {
        let id = self.expected.len() as u64;
        let sql = format!(
            "WITH RECURSIVE part(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM part WHERE x < {rows}) \
             INSERT INTO t SELECT {id}, x, randomblob({row_bytes}) FROM part"
        );
        let address = self.cluster.address(node);
        let outcome = self.cluster.client().execute_sql(address, &sql);
        let expected = match &outcome {
            Outcome::Completed(response) if response.error().is_none() => {
                self.raft_index = response.raft_index;
                Expected::All(rows)
            }
            Outcome::Completed(_) | Outcome::NotCommitted(_) => Expected::Nothing,
            Outcome::Unknown(_) => Expected::AllOrNothing(rows),
        };
        self.expected.insert(id, expected);
        outcome
    }

    /// Writes three rows through a node.
    ///
    /// # Panics
    ///
    /// If the write is not acknowledged.
    #[track_caller]
    pub fn write_ok(&mut self, node: usize) {
        let _ = self.write(node, 3).expect_success();
    }

    /// Arms a fault on a single-node cluster and writes. Waits for a reopening if it causes one.
    ///
    /// # Panics
    ///
    /// If the outcome is none of the variants of [`FaultOutcome`].
    #[track_caller]
    pub fn write_with_fault(&mut self, fault: Fault, rows: u64, row_bytes: u64) -> FaultOutcome {
        self.write_ok(0);
        let index = self.raft_index;
        self.arm(0, fault);
        let outcome = self.write_sized(0, rows, row_bytes);
        match (self.control(0, "disarm").as_deref(), outcome) {
            (Some("armed"), outcome) => {
                let _ = outcome.expect_success();
                FaultOutcome::NotTriggered
            }
            (Some(_), Outcome::Completed(response)) => {
                let error = response.error().map(str::to_owned);
                let error = error.unwrap_or_else(|| panic!("{fault}: acknowledged"));
                self.expect_unproposed(index);
                FaultOutcome::Rejected(error)
            }
            (Some(_), Outcome::NotCommitted(error)) => {
                self.expect_unproposed(index);
                FaultOutcome::Rejected(error)
            }
            (Some(_), Outcome::Unknown(_)) => {
                self.expect_reopening(0);
                FaultOutcome::Reopened
            }
            other => panic!("{fault}: {other:?}"),
        }
    }

    /// Asserts that the rejected write used no log index: the next write gets the next index.
    #[track_caller]
    fn expect_unproposed(&mut self, before: Option<u64>) {
        self.write_ok(0);
        assert_eq!(self.raft_index, before.map(|index| index + 1));
    }

    /// Waits until a node has reopened its database exactly once more, and is ready. Returns the
    /// node's `/status`, which has the cause.
    ///
    /// # Panics
    ///
    /// If that does not happen, or the process exits.
    #[track_caller]
    pub fn expect_reopening(&mut self, node: usize) -> String {
        let expected = self.reopenings.entry(self.cluster.process_id(node));
        let expected = *expected.and_modify(|count| *count += 1).or_insert(1);
        self.cluster.wait("a reopening", |cluster| {
            let vars = cluster
                .client()
                .json(cluster.address(node), "/debug/vars")?;
            let count = &vars["store"]["reopenings"];
            (*count == expected).then_some(()).ok_or(count.to_string())
        });
        self.cluster.wait_ready(node);
        let (client, address) = (self.cluster.client(), self.cluster.address(node));
        client.get(address, "/status").expect("no status").body
    }

    /// Records that the last write must be committed even if its outcome was reported as unknown.
    pub fn last_is_committed(&mut self) {
        if let Some(mut last) = self.expected.last_entry()
            && let Expected::AllOrNothing(rows) = *last.get()
        {
            last.insert(Expected::All(rows));
        }
    }

    /// Checks all rows through a node, and that all databases are identical and intact.
    ///
    /// # Panics
    ///
    /// If a check fails.
    #[track_caller]
    pub fn check(&mut self, node: usize) {
        self.check_data(node);
        self.cluster.assert_healthy_logs();
    }

    /// Like [`Self::check`], but tolerates panics in the logs.
    ///
    /// # Panics
    ///
    /// If a check fails.
    #[track_caller]
    pub fn check_data(&mut self, node: usize) {
        let sql = "SELECT id, count(*) FROM t GROUP BY id";
        let address = self.cluster.address(node);
        let rows = self.cluster.client().query(address, "linearizable", sql);
        let number = |value: &serde_json::Value| value.as_u64().expect("not a number");
        let found: BTreeMap<u64, u64> = rows
            .expect("the query failed")
            .iter()
            .map(|row| (number(&row[0]), number(&row[1])))
            .collect();
        for (id, expected) in &self.expected {
            let rows = found.get(id).copied().unwrap_or(0);
            let right = match *expected {
                Expected::All(all) => rows == all,
                Expected::Nothing => rows == 0,
                Expected::AllOrNothing(all) => rows == all || rows == 0,
            };
            assert!(right, "write {id}: {rows} rows, expected {expected:?}");
        }
        self.cluster.assert_identical();
    }
}

/// Sends a control command to a `node_with_faults` process and returns the reply. Returns `None` if
/// the node has exited or is exiting.
#[must_use]
pub fn control(cluster: &ProcessCluster, node: usize, line: &str) -> Option<String> {
    let path = cluster.data_dir(node).with_extension("control");
    let mut stream = UnixStream::connect(path).ok()?;
    writeln!(stream, "{line}").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    (!response.is_empty()).then_some(response)
}

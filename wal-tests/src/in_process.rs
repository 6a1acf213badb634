//! Clusters whose nodes run inside the test process, connected by links that the test controls.
//!
//! Tests call the node API directly, so they see each outcome exactly as the node returned it.

mod requests;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use wallaby_host::{Host, HostConfig};
use wallaby_replica::Database;
use wallaby_runtime::error::Error;
use wallaby_runtime::requests::{Level, RequestError};
use wallaby_runtime::status::NodeStatus;

use crate::links::{Links, Rule};
use crate::simulation::cluster::copy;
use crate::simulation::threads;
use crate::{ports, scratch};

pub use crate::transactions::step;
pub use requests::{Incarnation, Pending, current, request, session_request};

/// An in-process cluster and the links between its nodes.
pub struct InProcessCluster {
    slots: Vec<Slot>,
    links: Links,
    /// The runtime for the test's own tasks.
    runtime: Runtime,
    /// The number of node starts so far.
    incarnations: u32,
    dir: scratch::Dir,
}

/// The state of one cluster member, running or not.
struct Slot {
    options: HostConfig,
    node: SharedNode,
    /// The simulation thread group of the current incarnation.
    group: u32,
    /// The runtimes of the current and earlier incarnations. Requests may still wait on the latter.
    runtimes: Vec<Runtime>,
}

/// A shared reference to a node's current incarnation, which stays valid across restarts.
pub type SharedNode = Arc<Mutex<Option<Incarnation>>>;

/// A snapshot of a node's database.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DatabaseSnapshot {
    /// The index of the last entry that changed a page.
    pub data_index: u64,
    /// The database hash reported by the node.
    pub hash: String,
    /// All pages.
    pub bytes: Vec<u8>,
}

impl InProcessCluster {
    /// Starts `nodes` nodes and waits for a leader. `spares` further nodes are prepared, and join
    /// the cluster when they are started. `tune` can modify the options of every node.
    ///
    /// # Panics
    ///
    /// If the cluster fails to start.
    #[must_use]
    pub fn start(nodes: usize, spares: usize, tune: impl Fn(&mut HostConfig)) -> Self {
        let mut cluster = Self::prepare(nodes, spares, tune);
        for node in 0..nodes {
            cluster.start_node(node);
        }
        cluster.wait_leader();
        cluster.wait_ready();
        cluster
    }

    /// Like [`Self::start`], without starting any node.
    ///
    /// # Panics
    ///
    /// If the runtime, the directory or the ports cannot be allocated.
    #[must_use]
    pub fn prepare(nodes: usize, spares: usize, tune: impl Fn(&mut HostConfig)) -> Self {
        let runtime = Runtime::new().expect("failed to start the runtime");
        let dir = scratch::in_memory();
        let addrs: Vec<SocketAddr> = ports::reserve(nodes + spares)
            .into_iter()
            .map(|port| SocketAddr::from(([127, 0, 0, 1], port)))
            .collect();
        let links = Links::open(&addrs, 1);
        let proxies: Vec<String> = (0..nodes)
            .map(|node| links.proxy_addr(node).to_string())
            .collect();
        let slot = |(index, addr): (usize, &SocketAddr)| {
            let name = format!("node{}", index + 1);
            let data_dir = dir.path().join(&name);
            let mut options = HostConfig::new(data_dir, addr.to_string(), format!("{name}:4001"));
            options.node.name = Some(name);
            options.node.raft_adv_addr = Some(links.proxy_addr(index).to_string());
            options.database.join.clone_from(&proxies);
            if index < nodes {
                options.database.bootstrap_expect = nodes as u64;
            }
            tune(&mut options);
            Slot {
                options,
                node: SharedNode::default(),
                group: 0,
                runtimes: Vec::new(),
            }
        };
        let slots = addrs.iter().enumerate().map(slot).collect();
        Self {
            slots,
            links,
            runtime,
            incarnations: 0,
            dir,
        }
    }

    /// Waits until all running nodes are ready.
    #[track_caller]
    pub fn wait_ready(&self) {
        self.wait("all nodes to be ready", |cluster| {
            let mut running = cluster.running().into_iter();
            let missing = running.find(|&node| !cluster.status(node).ready);
            missing.map_or(Ok(()), |node| {
                Err(format!("node {} is not ready", node + 1))
            })
        });
    }

    /// The indexes of the running nodes.
    #[must_use]
    pub fn running(&self) -> Vec<usize> {
        let nodes = 0..self.size();
        nodes.filter(|&node| self.runs(node)).collect()
    }

    /// The links between the nodes.
    #[must_use]
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// The number of nodes, running or not.
    #[must_use]
    pub fn size(&self) -> usize {
        self.slots.len()
    }

    /// The options of a node. Changes apply from its next start.
    pub fn options(&mut self, node: usize) -> &mut HostConfig {
        &mut self.slots[node].options
    }

    /// A reference to a node for tasks that outlive its restarts.
    #[must_use]
    pub fn shared(&self, node: usize) -> SharedNode {
        Arc::clone(&self.slots[node].node)
    }

    fn incarnation(&self, node: usize) -> Incarnation {
        current(&self.slots[node].node).expect("the node is not running")
    }

    /// The default database of a running node.
    ///
    /// # Panics
    ///
    /// If the node is not running.
    #[must_use]
    #[track_caller]
    pub fn node(&self, node: usize) -> Database {
        self.host(node).database().clone()
    }

    /// The host of a running node.
    ///
    /// # Panics
    ///
    /// If the node is not running.
    #[must_use]
    #[track_caller]
    pub fn host(&self, node: usize) -> Host {
        self.incarnation(node).host
    }

    /// Returns whether the node is running.
    #[must_use]
    pub fn runs(&self, node: usize) -> bool {
        current(&self.slots[node].node).is_some()
    }

    /// Starts or restarts a node.
    ///
    /// # Panics
    ///
    /// If the node is already running or fails to open.
    #[track_caller]
    pub fn start_node(&mut self, node: usize) {
        assert!(!self.runs(node), "node {} is already running", node + 1);
        self.incarnations += 1;
        let group = self.incarnations;
        let runtime = threads::within(group, || {
            tokio::runtime::Builder::new_multi_thread()
                .thread_name(format!("node{}", node + 1))
                .enable_all()
                .build()
        });
        let runtime = runtime.expect("failed to start the runtime");
        // A pending request keeps the previous incarnation alive, and with it the port and the log.
        let opened = self.wait("the node to open", |cluster| {
            let opened = Host::open(cluster.slots[node].options.clone());
            match threads::within(group, || runtime.block_on(opened)) {
                Err(error) if is_held(&error) => Err(error.to_string()),
                opened => Ok(opened),
            }
        });
        let opened = opened.expect("failed to open the node");
        let slot = &mut self.slots[node];
        slot.group = group;
        let incarnation = Incarnation {
            host: opened,
            runtime: runtime.handle().clone(),
        };
        slot.runtimes.push(runtime);
        *slot.node.lock().unwrap_or_else(PoisonError::into_inner) = Some(incarnation);
    }

    /// Pauses all threads of a node until [`Self::resume`]. Like [`Self::kill`], this works only
    /// under simulation.
    pub fn pause(&self, node: usize) {
        threads::pause(self.slots[node].group);
    }

    /// Resumes a paused node.
    pub fn resume(&self, node: usize) {
        threads::resume(self.slots[node].group);
    }

    /// Sets the speed of a running node's disk. This works only under simulation.
    pub fn set_disk_speed(&self, node: usize, speed: threads::DiskSpeed) {
        threads::set_disk_speed(self.slots[node].group, speed);
    }

    /// Simulates a process kill. All written data survives, synced or not.
    ///
    /// # Panics
    ///
    /// If the node is not running or its directory cannot be copied.
    #[track_caller]
    pub fn kill(&mut self, node: usize) {
        let killed = take(&self.slots[node].node).expect("the node is not running");
        let dir = &self.dir;
        let next = dir
            .path()
            .join(format!("incarnation{}-{}", self.incarnations, node + 1));
        let slot = &mut self.slots[node];
        threads::freeze(slot.group);
        // Dropping these would run shutdown code, which a real kill does not.
        std::mem::forget(killed);
        std::mem::forget(slot.runtimes.pop());
        // The frozen threads keep the port and the file locks, so the node restarts from a copy.
        copy(&slot.options.database.data_dir, &next).expect("failed to copy the data directory");
        slot.options.database.data_dir = next;
        let addr = SocketAddr::from(([127, 0, 0, 1], ports::reserve(1)[0]));
        slot.options.node.raft_addr = addr.to_string();
        self.links.move_node(node, addr);
    }

    /// Deletes the data directory of a stopped node.
    ///
    /// # Panics
    ///
    /// If the node is running.
    pub fn wipe(&mut self, node: usize) {
        assert!(!self.runs(node), "node {} is running", node + 1);
        let dir: &PathBuf = &self.slots[node].options.database.data_dir;
        std::fs::remove_dir_all(dir).expect("failed to remove the data directory");
    }

    /// Shuts a node down gracefully.
    ///
    /// # Panics
    ///
    /// If the node is not running or the shutdown times out.
    #[track_caller]
    pub fn stop(&mut self, node: usize) {
        let stopped = take(&self.slots[node].node).expect("the node is not running");
        let close = async { tokio::time::timeout(WAIT_TIMEOUT, stopped.close()).await };
        let closed = self.runtime.block_on(close);
        if closed.is_err() {
            // Dropping the node would block on the same shutdown.
            std::mem::forget(stopped);
            panic!("timed out closing node {}", node + 1);
        }
    }

    /// The status of a node.
    #[must_use]
    #[track_caller]
    pub fn status(&self, node: usize) -> NodeStatus {
        self.node(node).monitor().status()
    }

    /// The value of a node's counter for a write pipeline stage.
    #[must_use]
    #[track_caller]
    pub fn stage(&self, node: usize, stage: &str) -> u64 {
        stage_count(&self.status(node), stage)
    }

    /// The running node that is leader in the highest term.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let running = self.running().into_iter();
        let leading = running.filter_map(|node| {
            let status = self.status(node);
            (status.state == "Leader").then_some((status.term, node))
        });
        leading.max().map(|(_, node)| node)
    }

    /// Waits for a leader that is confirmed by a linearizable read, and returns it.
    #[track_caller]
    pub fn wait_leader(&self) -> usize {
        self.wait("a leader", |cluster| {
            let leader = cluster.leader().ok_or("no leader")?;
            cluster.confirmed(leader)
        })
    }

    /// Waits for a confirmed leader other than `old`.
    #[track_caller]
    pub fn wait_leader_other_than(&self, old: usize) -> usize {
        self.wait("another leader", |cluster| match cluster.leader() {
            Some(leader) if leader != old => cluster.confirmed(leader),
            other => Err(format!("{other:?}")),
        })
    }

    fn confirmed(&self, leader: usize) -> Result<usize, String> {
        let asked = self.query(
            leader,
            Level::Linearizable,
            "SELECT 1",
            Duration::from_secs(1),
        );
        asked
            .map(|_| leader)
            .map_err(|rejection| rejection.to_string())
    }

    /// Partitions a node from all other nodes.
    pub fn cut_off(&self, node: usize) {
        self.links.set_around(node, Rule::Cut);
    }

    /// Opens all links.
    pub fn heal(&self) {
        self.links.set_all(Rule::Open);
    }

    /// Spawns a task on the test's runtime.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        self.runtime.spawn(task)
    }

    /// Waits for a spawned task.
    ///
    /// # Panics
    ///
    /// If the task panicked.
    #[track_caller]
    pub fn join<T>(&self, task: tokio::task::JoinHandle<T>) -> T {
        self.runtime.block_on(task).expect("the task panicked")
    }

    /// Cuts links with `cut`, then starts a write on the leader and waits until it is an in-flight
    /// proposal: appended to the leader's log but not replicated to a quorum. The leader's lease
    /// must be long enough to last until the batch is executed.
    ///
    /// # Panics
    ///
    /// If the write finishes before it is appended, for example because it was rejected.
    #[track_caller]
    pub fn propose_without_quorum(
        &self,
        leader: usize,
        sql: &[&str],
        cut: impl FnOnce(&Links),
    ) -> Pending {
        let before = self.status(leader).last_log_index;
        cut(&self.links);
        let pending = self.begin(leader, sql, WAIT_TIMEOUT);
        self.wait("the batch to be in the leader's log", |cluster| {
            assert!(!pending.is_finished(), "the batch was not proposed");
            match cluster.status(leader).last_log_index {
                index if index > before => Ok(()),
                index => Err(format!("the log ends at {index}")),
            }
        });
        pending
    }

    /// Waits until all running nodes have applied the leader's entire log.
    #[track_caller]
    pub fn wait_converged(&self) {
        self.wait("the nodes to converge", |cluster| {
            let leader = cluster.leader().ok_or("no leader")?;
            let end = cluster.status(leader).last_log_index;
            let running = cluster.running().into_iter();
            let applied: Vec<u64> = running
                .map(|node| cluster.status(node).applied_index)
                .collect();
            if applied.iter().all(|&index| index == end) {
                Ok(())
            } else {
                Err(format!("applied {applied:?} of {end}"))
            }
        });
    }

    /// Waits for convergence, then asserts that the databases of all running nodes are
    /// byte-identical, have the same hash and pass `PRAGMA integrity_check`. Returns a connection
    /// to a copy.
    ///
    /// # Panics
    ///
    /// If a check fails.
    #[track_caller]
    pub fn assert_identical(&self) -> rusqlite::Connection {
        self.wait_converged();
        let running = self.running().into_iter();
        let snapshots: Vec<_> = running.map(|node| (node, self.snapshot(node))).collect();
        let (_, first) = &snapshots[0];
        assert!(!first.bytes.is_empty(), "the snapshot is empty");
        for (node, other) in &snapshots {
            assert_eq!(first.data_index, other.data_index, "node {}", node + 1);
            assert_eq!(first.hash, other.hash, "hash of node {}", node + 1);
            assert!(first.bytes == other.bytes, "bytes of node {}", node + 1);
            let status = self.status(*node);
            assert_eq!(status.out_of_service, None, "node {}", node + 1);
            assert_eq!(status.data_index, first.data_index, "node {}", node + 1);
        }
        self.open(first)
    }

    /// Takes a snapshot of a node's database.
    #[must_use]
    #[track_caller]
    pub fn snapshot(&self, node: usize) -> DatabaseSnapshot {
        let node = self.node(node);
        let snapshot = self.runtime.block_on(read_snapshot(&node));
        snapshot.expect("failed to read a snapshot")
    }

    fn open(&self, snapshot: &DatabaseSnapshot) -> rusqlite::Connection {
        let dir = &self.dir;
        let file = tempfile::Builder::new()
            .suffix(".db")
            .tempfile_in(dir.path());
        let (_, file) = file
            .expect("failed to create a file")
            .keep()
            .expect("failed to keep the file");
        std::fs::write(&file, &snapshot.bytes).expect("failed to write the snapshot");
        let database = rusqlite::Connection::open(file).expect("failed to open the snapshot");
        let verdict = database
            .query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0))
            .expect("failed to run integrity_check");
        assert_eq!(verdict, "ok", "integrity_check");
        database
    }

    /// Retries `attempt` until it succeeds. `what` describes the condition in failure messages.
    ///
    /// # Panics
    ///
    /// After [`WAIT_TIMEOUT`], with the last error.
    #[track_caller]
    pub fn wait<T>(&self, what: &str, mut attempt: impl FnMut(&Self) -> Result<T, String>) -> T {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let error = match attempt(self) {
                Ok(found) => return found,
                Err(error) => error,
            };
            if Instant::now() >= deadline {
                for node in self.running().into_iter() {
                    println!("{:#?}", self.status(node));
                }
                panic!("timed out waiting for {what}: {error}");
            }
            // Polling takes most of the real time of a long wait on a simulated clock.
            let waited = WAIT_TIMEOUT - deadline.saturating_duration_since(Instant::now());
            std::thread::sleep(Duration::from_millis(if waited.as_secs() < 1 {
                1
            } else {
                20
            }));
        }
    }
}

impl Drop for InProcessCluster {
    fn drop(&mut self) {
        for slot in &mut self.slots {
            let Some(node) = take(&slot.node) else {
                continue;
            };
            let close = async { tokio::time::timeout(Duration::from_secs(20), node.close()).await };
            if self.runtime.block_on(close).is_err() {
                // Dropping the node would block on the same shutdown forever.
                std::mem::forget(node);
            }
            for runtime in slot.runtimes.drain(..) {
                runtime.shutdown_background();
            }
        }
    }
}

/// Reads all pages of a node.
pub(crate) async fn read_snapshot(node: &Database) -> Result<DatabaseSnapshot, RequestError> {
    let mut reader = node.snapshot_reader().await?;
    let mut bytes = Vec::new();
    while let Some(run) = reader.next().await {
        let run = run.map_err(|error| RequestError::Failed(error.to_string()))?;
        bytes.extend_from_slice(&run);
    }
    Ok(DatabaseSnapshot {
        data_index: reader.data_index(),
        hash: reader.database_hash(),
        bytes,
    })
}

/// The counter of a write pipeline stage.
pub(crate) fn stage_count(status: &NodeStatus, stage: &str) -> u64 {
    let found = status.stages.iter().find(|count| count.name == stage);
    found.map_or(0, |count| count.value)
}

/// Returns whether opening failed because the node's files or port are still in use.
fn is_held(error: &Error) -> bool {
    match error {
        Error::Io { source, .. } => source.kind() == std::io::ErrorKind::WouldBlock,
        Error::Transport(error) => error.to_string().contains("in use"),
        _ => false,
    }
}

fn take(node: &SharedNode) -> Option<Host> {
    let incarnation = node.lock().unwrap_or_else(PoisonError::into_inner).take();
    incarnation.map(|incarnation| incarnation.host)
}

/// The timeout of every wait.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

//! Manages clusters of real `wallaby` processes on loopback: start, stop, kill, pause and wait.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::client::{Client, Snapshot};
use crate::process::{self, Process, ProcessOptions, Signal};
use crate::stalling_disk::StallingDisk;
use crate::{ports, scratch};

/// How a cluster is bootstrapped.
#[derive(Clone, Debug)]
pub enum Formation {
    /// All nodes start at once with `--bootstrap-expect`.
    Expect,
    /// All nodes start with the same `--join` list, and wait for `wallaby init`.
    Init,
    /// The first node starts alone, and the others `--join` it.
    Join,
    /// All nodes start at once and find each other through the flags that the test supplies.
    Discovery,
}

/// A cluster of node processes, with their data directories and an HTTP client.
pub struct ProcessCluster {
    nodes: Vec<Node>,
    /// A replacement for the `wallaby` binary that accepts the same arguments.
    binary: Option<PathBuf>,
    options: ProcessOptions,
    client: Client,
    dir: scratch::Dir,
}

struct Node {
    name: String,
    http_addr: String,
    data_dir: PathBuf,
    log_file: PathBuf,
    arguments: Vec<String>,
    /// The node's network namespace, or `None` for the test's namespace.
    namespace: Option<String>,
    process: Option<Process>,
    disk: Option<Arc<StallingDisk>>,
    paused: bool,
}

impl ProcessCluster {
    /// Allocates ports, directories and command lines for `nodes` nodes without starting them.
    /// Every node receives `flags`.
    ///
    /// # Panics
    ///
    /// If no ports are free or the temporary directory cannot be created.
    #[must_use]
    pub fn prepare(nodes: usize, formation: &Formation, flags: &[&str]) -> Self {
        let dir = scratch::on_disk();
        let ports = ports::reserve(2 * nodes);
        let ports: Vec<(u16, u16)> = ports.chunks(2).map(|pair| (pair[0], pair[1])).collect();
        let raft: Vec<String> = ports
            .iter()
            .map(|(_, raft)| format!("127.0.0.1:{raft}"))
            .collect();
        let node = |index: usize| {
            let name = format!("node{}", index + 1);
            let http_addr = format!("127.0.0.1:{}", ports[index].0);
            let data_dir = dir.path().join(&name);
            let mut arguments: Vec<String> = [
                "-node-id",
                &name,
                "-http-addr",
                &http_addr,
                "-raft-addr",
                &raft[index],
            ]
            .map(str::to_owned)
            .into();
            match formation {
                Formation::Expect => {
                    let expect = nodes.to_string();
                    let join = raft.join(",");
                    arguments
                        .extend(["-bootstrap-expect", &expect, "-join", &join].map(str::to_owned));
                }
                Formation::Init => arguments.extend(["-join".to_owned(), raft.join(",")]),
                Formation::Join if index > 0 => {
                    arguments.extend(["-join", &raft[0]].map(str::to_owned));
                }
                Formation::Join | Formation::Discovery => {}
            }
            arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
            arguments.push(data_dir.display().to_string());
            let log_file = dir.path().join(format!("{name}.log"));
            Node {
                name,
                http_addr,
                data_dir,
                log_file,
                arguments,
                namespace: None,
                process: None,
                disk: None,
                paused: false,
            }
        };
        let nodes = (0..nodes).map(node).collect();
        Self {
            nodes,
            binary: None,
            options: ProcessOptions::default(),
            client: Client::new(Duration::from_secs(10)),
            dir,
        }
    }

    /// Starts a cluster and waits until every node is ready.
    #[must_use]
    pub fn start(nodes: usize, formation: &Formation, flags: &[&str]) -> Self {
        let mut cluster = Self::prepare(nodes, formation, flags);
        cluster.start_all(formation);
        cluster
    }

    /// Starts every node for the first time and waits until all are ready.
    pub fn start_all(&mut self, formation: &Formation) {
        for node in 0..self.size() {
            self.start_node(node);
            if matches!(formation, Formation::Join) {
                self.wait_ready(node);
            }
        }
        if matches!(formation, Formation::Init) {
            let output = process::run(&["init", "-host", self.address(0)]);
            assert!(output.status.success(), "{output:?}");
        }
        self.wait_all_ready();
        self.wait_leader();
    }

    /// Starts the cluster of one node without its archive, and restarts the node with it. A node
    /// starts no cluster while it cannot read its archive.
    pub fn start_then_add_archive(&mut self) {
        let arguments = self.arguments(0);
        let position = arguments.len() - 1;
        arguments.insert(position, "-archive=".to_owned());
        self.start_all(&Formation::Join);
        self.stop(0);
        self.arguments(0).remove(position);
        self.start_all(&Formation::Join);
    }

    /// Uses `binary` instead of `wallaby` for subsequent node starts.
    pub fn use_binary(&mut self, binary: &Path) {
        self.binary = Some(binary.to_owned());
    }

    /// Gives each node a disk that can be stalled, from its next start. Returns `false` if this
    /// system cannot do that.
    pub fn use_stalling_disks(&mut self) -> bool {
        self.nodes.iter_mut().all(|node| {
            node.disk = StallingDisk::start().map(Arc::new);
            node.disk.is_some()
        })
    }

    /// The disk of a node.
    ///
    /// # Panics
    ///
    /// Unless [`Self::use_stalling_disks`] has succeeded.
    #[must_use]
    pub fn disk(&self, node: usize) -> &StallingDisk {
        let disk = self.nodes[node].disk.as_ref();
        disk.expect("the node's disk cannot be stalled")
    }

    /// Sets [`ProcessOptions::sandbox_dir`] for subsequent node starts.
    pub fn set_sandbox_dir(&mut self, dir: &Path) {
        self.options.sandbox_dir = Some(dir.to_owned());
    }

    /// Sets an environment variable for subsequent node starts.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        let variable = (name.to_owned(), value.to_owned());
        self.options.environment.push(variable);
    }

    /// Starts or restarts a node with its assigned ports and directory.
    pub fn start_node(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        assert!(node.process.is_none(), "{} is already running", node.name);
        let binary = self.binary.as_deref().unwrap_or_else(|| process::binary());
        node.process = Some(Process::start_in(
            binary,
            &node.arguments,
            &node.log_file,
            &ProcessOptions {
                namespace: node.namespace.clone(),
                disk: node.disk.clone(),
                ..self.options.clone()
            },
        ));
        node.paused = false;
    }

    /// Sends SIGTERM to a node and waits for it to exit.
    pub fn stop(&mut self, node: usize) -> ExitStatus {
        let mut process = self.nodes[node]
            .process
            .take()
            .expect("the node is not running");
        process.signal(Signal::TERM);
        process.wait(TIMEOUT)
    }

    /// Sends SIGTERM to a node without waiting. See [`Self::wait_end`].
    ///
    /// # Panics
    ///
    /// If the node is not running.
    pub fn terminate(&mut self, node: usize) {
        self.signal(node, Signal::TERM);
    }

    /// Sends a signal to a node.
    ///
    /// # Panics
    ///
    /// If the node is not running.
    pub fn signal(&self, node: usize, signal: Signal) {
        let process = self.nodes[node].process.as_ref();
        process.expect("the node is not running").signal(signal);
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        let mut process = self.nodes[node]
            .process
            .take()
            .expect("the node is not running");
        process.signal(Signal::KILL);
        process.wait(TIMEOUT);
    }

    /// Pauses a node with SIGSTOP. Its connections stay open.
    pub fn pause(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        node.process
            .as_ref()
            .expect("the node is not running")
            .signal(Signal::STOP);
        node.paused = true;
    }

    /// Resumes a paused node with SIGCONT.
    pub fn resume(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        node.process
            .as_ref()
            .expect("the node is not running")
            .signal(Signal::CONT);
        node.paused = false;
    }

    /// Runs `change` while no thread of a node runs, so that the node sees all of it at once. A
    /// running node can, for example, create a file in a directory that is being deleted.
    pub fn while_paused(&mut self, node: usize, change: impl FnOnce(&mut Self)) {
        self.pause(node);
        let process = self.nodes[node].process.as_ref();
        process.expect("the node is not running").wait_stopped();
        change(self);
        self.resume(node);
    }

    /// Waits for a started node to exit.
    pub fn wait_end(&mut self, node: usize) -> ExitStatus {
        let mut process = self.nodes[node]
            .process
            .take()
            .expect("the node was not started");
        process.wait(TIMEOUT)
    }

    /// Returns whether a node has exited or was never started.
    pub fn has_ended(&mut self, node: usize) -> bool {
        let process = self.nodes[node].process.as_mut();
        process.is_none_or(|process| process.ended().is_some())
    }

    /// Keeps the logs and data directories for debugging.
    pub fn keep(&mut self) {
        self.dir.keep();
    }

    /// The number of nodes, running or not.
    #[must_use]
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// Whether the node is running and not paused.
    #[must_use]
    pub fn serving(&self, node: usize) -> bool {
        self.nodes[node].process.is_some() && !self.nodes[node].paused
    }

    /// The HTTP address of a node.
    #[must_use]
    pub fn address(&self, node: usize) -> &str {
        &self.nodes[node].http_addr
    }

    /// The HTTP addresses of all nodes.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.nodes
            .iter()
            .map(|node| node.http_addr.clone())
            .collect()
    }

    /// The data directory of a node.
    #[must_use]
    pub fn data_dir(&self, node: usize) -> &Path {
        &self.nodes[node].data_dir
    }

    /// The file that a node's log is appended to.
    #[must_use]
    pub fn log_file(&self, node: usize) -> &Path {
        &self.nodes[node].log_file
    }

    /// The command line of a node. Changes apply from its next start.
    pub fn arguments(&mut self, node: usize) -> &mut Vec<String> {
        &mut self.nodes[node].arguments
    }

    /// The value of a flag on a node's command line.
    ///
    /// # Panics
    ///
    /// If the flag is absent.
    #[must_use]
    pub fn flag(&self, node: usize, flag: &str) -> &str {
        let arguments = &self.nodes[node].arguments;
        let index = arguments.iter().position(|argument| argument == flag);
        &arguments[index.expect("the flag is missing") + 1]
    }

    /// Assigns new addresses to a stopped node.
    pub fn move_node(&mut self, node: usize) {
        let ports = ports::reserve(2);
        let [http, raft] = [ports[0], ports[1]].map(|port| format!("127.0.0.1:{port}"));
        self.set_addresses(node, &http, &raft);
    }

    /// Moves a stopped node into a network namespace and assigns it addresses in that namespace.
    pub fn move_to_namespace(
        &mut self,
        node: usize,
        namespace: &str,
        http_addr: &str,
        raft_addr: &str,
    ) {
        self.set_addresses(node, http_addr, raft_addr);
        self.nodes[node].namespace = Some(namespace.to_owned());
    }

    fn set_addresses(&mut self, node: usize, http_addr: &str, raft_addr: &str) {
        let node = &mut self.nodes[node];
        assert!(node.process.is_none(), "{} is running", node.name);
        for (flag, value) in [("-http-addr", http_addr), ("-raft-addr", raft_addr)] {
            let index = node.arguments.iter().position(|argument| argument == flag);
            let index = index.expect("missing address flag");
            value.clone_into(&mut node.arguments[index + 1]);
        }
        http_addr.clone_into(&mut node.http_addr);
    }

    /// The process ID of a node.
    ///
    /// # Panics
    ///
    /// If the node is not running.
    #[must_use]
    pub fn process_id(&self, node: usize) -> u32 {
        let process = self.nodes[node].process.as_ref();
        process.expect("the node is not running").id()
    }

    /// The log of a node so far.
    #[must_use]
    pub fn log_text(&self, node: usize) -> String {
        let log = std::fs::read(&self.nodes[node].log_file).unwrap_or_default();
        String::from_utf8_lossy(&log).into_owned()
    }

    /// The cluster's own client, which has a 10 s timeout.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The serving node that reports itself as leader in the highest term.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let client = Client::new(Duration::from_secs(1));
        let mut found = None;
        for node in (0..self.size()).filter(|&node| self.serving(node)) {
            let Ok(status) = client.json(self.address(node), "/status") else {
                continue;
            };
            let raft = &status["store"]["raft"];
            let term = number(&raft["term"])
                .or_else(|| number(&raft["current_term"]))
                .unwrap_or(0);
            if raft["state"] == "Leader" && found.is_none_or(|(highest, _)| term > highest) {
                found = Some((term, node));
            }
        }
        found.map(|(_, node)| node)
    }

    /// Waits for a leader and returns it.
    #[track_caller]
    pub fn wait_leader(&mut self) -> usize {
        self.wait("a leader", |cluster| {
            cluster.leader().ok_or_else(|| "none".to_owned())
        })
    }

    /// Waits for a leader other than `old`.
    #[track_caller]
    pub fn wait_leader_other_than(&mut self, old: usize) -> usize {
        self.wait("another leader", |cluster| match cluster.leader() {
            Some(leader) if leader != old => Ok(leader),
            other => Err(format!("{other:?}")),
        })
    }

    /// Waits until a node has caught up with its leader.
    #[track_caller]
    pub fn wait_ready(&mut self, node: usize) {
        let client = Client::new(Duration::from_secs(2));
        self.wait(&format!("node {} to be ready", node + 1), |cluster| {
            let response = client.get(cluster.address(node), "/readyz?sync&timeout=2s");
            let response = response.map_err(|error| error.to_string())?;
            if response.status == 200 {
                Ok(())
            } else {
                Err(response.body)
            }
        });
    }

    /// Waits until all running nodes are ready.
    #[track_caller]
    pub fn wait_all_ready(&mut self) {
        for node in 0..self.size() {
            if self.serving(node) {
                self.wait_ready(node);
            }
        }
    }

    /// Waits until all serving nodes have the same last data entry, and returns their snapshots.
    #[track_caller]
    pub fn wait_converged(&mut self) -> Vec<Snapshot> {
        self.wait("the nodes to converge", |cluster| {
            let serving = (0..cluster.size()).filter(|&node| cluster.serving(node));
            let fetched = serving.map(|node| cluster.client.snapshot(cluster.address(node)));
            let snapshots = fetched.collect::<Result<Vec<_>, _>>()?;
            let indexes: Vec<u64> = snapshots
                .iter()
                .map(|snapshot| snapshot.data_index)
                .collect();
            if indexes.iter().any(|&index| index != indexes[0]) {
                return Err(format!("data indexes {indexes:?}"));
            }
            Ok(snapshots)
        })
    }

    /// Waits for convergence, asserts that the snapshots of all serving nodes are byte-identical
    /// and pass `PRAGMA integrity_check`, and returns one of them.
    #[track_caller]
    pub fn assert_identical(&mut self) -> Snapshot {
        let mut snapshots = self.wait_converged();
        let first = snapshots.swap_remove(0);
        assert!(!first.bytes.is_empty(), "the snapshot is empty");
        for other in &snapshots {
            assert_eq!(
                first.bytes.len(),
                other.bytes.len(),
                "snapshot sizes differ"
            );
            let [ours, theirs] = [&first, other].map(|it| it.bytes.chunks(first.page_bytes));
            if let Some(before) = ours.zip(theirs).position(|(a, b)| a != b) {
                panic!("snapshots differ on page {}", before + 1);
            }
            assert_eq!(first.hash, other.hash, "database hashes differ");
        }
        self.check_integrity(&first);
        first
    }

    /// Writes the snapshot to a file and opens it with SQLite.
    ///
    /// # Panics
    ///
    /// If the file cannot be written or opened.
    #[must_use]
    pub fn open(&self, snapshot: &Snapshot) -> rusqlite::Connection {
        let dir = &self.dir;
        let file = dir.path().join("image.db");
        for old in [
            file.clone(),
            dir.path().join("image.db-wal"),
            dir.path().join("image.db-shm"),
        ] {
            // Remove the files of the previous snapshot, if any.
            let _ = std::fs::remove_file(old);
        }
        std::fs::write(&file, &snapshot.bytes).expect("failed to write the snapshot");
        rusqlite::Connection::open(file).expect("failed to open the snapshot")
    }

    #[track_caller]
    fn check_integrity(&self, snapshot: &Snapshot) {
        let database = self.open(snapshot);
        let verdict = database
            .query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0))
            .expect("failed to run integrity_check");
        assert_eq!(verdict, "ok", "integrity_check");
    }

    /// Waits until a node's log contains `text`, whether or not the node is still running.
    #[track_caller]
    pub fn wait_log(&self, node: usize, text: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.log_text(node).contains(text) {
            assert!(
                Instant::now() < deadline,
                "timed out waiting for node {} to log {text:?}",
                node + 1
            );
            std::thread::sleep(Duration::from_millis(25));
        }
    }

    /// Waits until a node has purged its Raft log beyond `index`.
    #[track_caller]
    pub fn wait_purged_beyond(&mut self, node: usize, index: u64) {
        self.wait(&format!("a purge beyond {index}"), |cluster| {
            let path = "/status?key=wallaby.purged_index";
            let purged = cluster.client.json(cluster.address(node), path)?;
            let is_beyond = purged.as_u64() > Some(index);
            is_beyond.then_some(()).ok_or(purged.to_string())
        });
    }

    /// Waits until a node reports a failure of `check` whose JSON contains all of `texts`.
    #[track_caller]
    pub fn wait_problem(&mut self, node: usize, check: &str, texts: &[&str]) {
        self.wait(&format!("{check} to report {texts:?}"), |cluster| {
            let path = "/status?key=health.problems";
            let problems = cluster.client().json(cluster.address(node), path)?;
            let is_reported = problems.as_array().into_iter().flatten().any(|it| {
                it["check"] == check && texts.iter().all(|text| it.to_string().contains(text))
            });
            is_reported.then_some(()).ok_or(problems.to_string())
        });
    }

    /// Asserts that no node logged a panic or lost its writer thread while applying the log.
    #[track_caller]
    pub fn assert_healthy_logs(&self) {
        for node in 0..self.size() {
            let log = self.log_text(node);
            let bad = log
                .lines()
                .find(|line| FATAL_LOG_PATTERNS.iter().any(|sign| line.contains(sign)));
            assert_eq!(bad, None, "in the log of {}", self.nodes[node].name);
        }
    }

    /// Retries `attempt` until it succeeds. `what` describes the condition in failure messages.
    ///
    /// # Panics
    ///
    /// After 60 s, with the last error, or if a node exits unexpectedly.
    #[track_caller]
    pub fn wait<T>(
        &mut self,
        what: &str,
        mut attempt: impl FnMut(&Self) -> Result<T, String>,
    ) -> T {
        let started = Instant::now();
        loop {
            let error = match attempt(self) {
                Ok(found) => return found,
                Err(error) => error,
            };
            for node in &mut self.nodes {
                if let Some(status) = node.process.as_mut().and_then(Process::ended) {
                    panic!(
                        "{} exited unexpectedly ({status}) while waiting for {what}",
                        node.name
                    );
                }
            }
            assert!(
                started.elapsed() < TIMEOUT,
                "timed out waiting for {what}: {error}"
            );
            // Answering the polls costs a waiting node more CPU time than all its other work.
            let interval = started.elapsed() / 10;
            std::thread::sleep(interval.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
        }
    }
}

impl Drop for ProcessCluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.process = None;
        }
        if std::thread::panicking() {
            for node in 0..self.size() {
                let log = self.log_text(node);
                let lines: Vec<&str> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
                println!("--- log tail of {} ---\n{tail}", self.nodes[node].name);
            }
        }
    }
}

/// Parses a number that rqlite's `/status` reports as a JSON number or a string.
fn number(value: &serde_json::Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

/// The timeout of every wait. It is generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(25);
/// Short enough to observe a state that lasts for one election.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// Text that must not appear in any node's log.
const FATAL_LOG_PATTERNS: [&str; 3] = [
    "panicked",
    "RUST_BACKTRACE",
    "failed to apply the log: the writer thread has stopped",
];

/// The number of trailing lines printed from each log when a test fails.
const LOG_LINES: usize = 40;

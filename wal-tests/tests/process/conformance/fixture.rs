//! The nodes and files that a behaviour runs against.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::Value;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;

use crate::conformance::pattern::Variables;
use crate::conformance::request::HttpRequest;
use crate::conformance::response::Response;
use crate::conformance::script::Behaviour;

/// The nodes of a behaviour, with their roles, variables and files.
pub(crate) struct Fixture {
    cluster: ProcessCluster,
    operator: Option<String>,
    /// Node index by role name.
    roles: BTreeMap<String, usize>,
    pub(crate) variables: Variables,
    /// Contents of files by name.
    pub(crate) files: BTreeMap<String, Vec<u8>>,
    dir: scratch::Dir,
}

/// The request bodies that create and fill the table `foo` of `fixture F`.
const TABLE_FOO: [&str; 2] = [
    "[\"CREATE TABLE foo (id INTEGER NOT NULL PRIMARY KEY, name TEXT, age INTEGER)\"]",
    "[[\"INSERT INTO foo(name,age) VALUES(?,?)\",\"fiona\",20],\
      [\"INSERT INTO foo(name,age) VALUES(?,?)\",\"declan\",null]]",
];

impl Fixture {
    /// Performs the set-up of a behaviour. Returns `None` for the set-up `none`.
    pub(crate) fn set_up(behaviour: &Behaviour) -> Result<Option<Self>, String> {
        let wanted = behaviour.setup.as_deref().unwrap_or_default();
        let (nodes, with_table) = match wanted.strip_suffix(", fixture F") {
            Some(nodes) => (nodes, true),
            None if wanted == "fixture F" => ("fresh", true),
            None => (wanted, false),
        };
        let stopped = nodes.strip_prefix("stopped ").map(str::parse::<usize>);
        let (count, formation) = match (nodes, stopped) {
            ("none", _) => return Ok(None),
            ("fresh", _) => (1, Formation::Join),
            ("cluster", _) => (3, Formation::Expect),
            ("joined", _) => (3, Formation::Join),
            (_, Some(Ok(count))) => (count, Formation::Join),
            _ => return Err(format!("unknown set-up `{wanted}`")),
        };
        let mut fixture = Self {
            cluster: ProcessCluster::prepare(count, &formation, &[]),
            operator: behaviour.operator.clone(),
            roles: BTreeMap::new(),
            variables: Variables::new(),
            files: BTreeMap::new(),
            dir: scratch::on_disk(),
        };
        if nodes.starts_with("stopped ") {
            for node in 1..count {
                fixture.remove_flag(node, "-join");
            }
        }
        fixture.update_variables();
        if matches!(nodes, "cluster" | "joined") {
            (0..count).for_each(|node| fixture.add_flags(node, SLOW_ELECTIONS));
        }
        for (name, content) in &behaviour.files {
            let content = content.text(&fixture.variables)?;
            fixture.keep(name, content.into_bytes())?;
        }
        for (which, flags) in &behaviour.flags {
            let flags = flags.text(&fixture.variables)?;
            let nodes = which.map_or(0..count, |node| node - 1..node);
            nodes.for_each(|node| fixture.add_flags(node, &flags));
        }
        if nodes.starts_with("stopped ") {
            fixture.roles.insert("L".to_owned(), 0);
            return Ok(Some(fixture));
        }
        for node in 0..count {
            fixture.cluster.start_node(node);
            if matches!(formation, Formation::Join) {
                fixture.wait_ready(node, TIMEOUT)?;
            }
        }
        for node in 0..count {
            fixture.wait_ready(node, TIMEOUT)?;
        }
        fixture.find_leader(TIMEOUT)?;
        if with_table {
            fixture.fill()?;
        }
        Ok(Some(fixture))
    }

    fn fill(&self) -> Result<(), String> {
        let leader = self.node("L")?;
        for body in TABLE_FOO {
            let mut http_request = HttpRequest::get("/db/execute");
            "POST".clone_into(&mut http_request.method);
            http_request.body = Some(body.as_bytes().to_vec());
            let response = self.as_operator(leader, http_request)?;
            if response.status != 200 || response.text().contains("error") {
                return Err(format!("fixture: {} {}", response.status, response.text()));
            }
        }
        Ok(())
    }

    /// Resolves a node number or role to a node index.
    pub(crate) fn node(&self, name: &str) -> Result<usize, String> {
        let by_number = name.parse::<usize>().ok().and_then(|n| n.checked_sub(1));
        let by_number = by_number.filter(|&node| node < self.cluster.size());
        let node = by_number.or_else(|| self.roles.get(name).copied());
        node.ok_or_else(|| format!("there is no node {name}"))
    }

    /// The HTTP address of a node, which may have moved.
    pub(crate) fn address(&self, node: usize) -> &str {
        let learned = self.variables.get(&format!("{}.http", node + 1));
        learned.map_or(self.cluster.address(node), String::as_str)
    }

    pub(crate) fn has_users(&self) -> bool {
        self.operator.is_some()
    }

    /// Sends a request with the runner's own credentials.
    fn as_operator(&self, node: usize, http_request: HttpRequest) -> Result<Response, String> {
        let http_request = http_request.with_credentials(self.operator.as_deref());
        http_request.send(self.address(node))
    }

    /// Saves bytes as a named file.
    pub(crate) fn keep(&mut self, name: &str, content: Vec<u8>) -> Result<(), String> {
        let path = self.dir.path().join(name);
        std::fs::write(&path, &content).map_err(|error| error.to_string())?;
        self.variables
            .insert(name.to_owned(), path.display().to_string());
        self.files.insert(name.to_owned(), content);
        Ok(())
    }

    /// Creates a named database file with plain SQLite.
    pub(crate) fn make_database(&mut self, name: &str, sql: &str) -> Result<(), String> {
        let path = self.dir.path().join(name);
        let database = rusqlite::Connection::open(&path).map_err(|error| error.to_string())?;
        database
            .execute_batch(sql)
            .map_err(|error| error.to_string())?;
        drop(database);
        let bytes = std::fs::read(&path).map_err(|error| error.to_string())?;
        self.keep(name, bytes)
    }

    pub(crate) fn in_data_dir(&self, node: usize, path: &str) -> PathBuf {
        self.cluster.data_dir(node).join(path)
    }

    pub(crate) fn start(&mut self, node: usize, flags: Option<&str>) {
        if let Some(flags) = flags {
            self.add_flags(node, flags);
        }
        self.cluster.start_node(node);
    }

    pub(crate) fn kill(&mut self, node: usize) {
        self.cluster.kill(node);
    }

    pub(crate) fn stop(&mut self, node: usize) -> Result<(), String> {
        let status = self.cluster.stop(node);
        if status.success() {
            return Ok(());
        }
        Err(format!("node {} exited with {status}", node + 1))
    }

    /// Stops all running nodes, then starts every node.
    pub(crate) fn restart_all(&mut self, timeout: Duration) -> Result<(), String> {
        for node in 0..self.cluster.size() {
            if self.cluster.serving(node) {
                self.stop(node)?;
            }
        }
        for node in 0..self.cluster.size() {
            self.cluster.start_node(node);
        }
        for node in 0..self.cluster.size() {
            self.wait_ready(node, timeout)?;
        }
        self.find_leader(timeout)
    }

    pub(crate) fn identical(&mut self) {
        let _ = self.cluster.assert_identical();
    }

    /// Assigns new ports to a node.
    pub(crate) fn move_node(&mut self, node: usize) {
        let mut other = ProcessCluster::prepare(1, &Formation::Join, &[]);
        for flag in ["-http-addr", "-raft-addr"] {
            let address = value_of(other.arguments(0), flag);
            self.remove_flag(node, flag);
            self.add_flags(node, &format!("{flag} {address}"));
        }
        self.update_variables();
    }

    /// Waits until the node exits with an error, and checks that its log contains `message`.
    pub(crate) fn wait_failure(
        &mut self,
        node: usize,
        message: &str,
        timeout: Duration,
    ) -> Result<(), String> {
        let deadline = Instant::now() + timeout;
        while !self.cluster.has_ended(node) {
            if Instant::now() > deadline {
                return Err(format!("node {} is still running", node + 1));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let status = self.cluster.wait_end(node);
        let log = self.cluster.log_text(node);
        if status.success() || !log.contains(message) {
            return Err(format!("the node exited with {status}; its log:\n{log}"));
        }
        Ok(())
    }

    pub(crate) fn wait_ready(&mut self, node: usize, timeout: Duration) -> Result<(), String> {
        let what = format!("node {} to be ready", node + 1);
        self.wait(&what, timeout, |fixture| {
            let response =
                fixture.as_operator(node, HttpRequest::get("/readyz?sync&timeout=2s"))?;
            if response.status == 200 {
                return Ok(());
            }
            Err(format!("{} {}", response.status, response.text()))
        })
    }

    /// Waits for a leader and assigns the roles.
    pub(crate) fn find_leader(&mut self, timeout: Duration) -> Result<(), String> {
        let leader = self.wait("a leader", timeout, |fixture| {
            let mut found = None;
            for node in (0..fixture.cluster.size()).filter(|&node| fixture.cluster.serving(node)) {
                let http_request = HttpRequest::get("/status?key=store.raft");
                let status = fixture.as_operator(node, http_request)?;
                let raft: Value = serde_json::from_slice(&status.body)
                    .map_err(|_| format!("/status: {}", status.text()))?;
                // rqlite reports the term as a string.
                let term = raft["term"].to_string();
                let term: u64 = term.trim_matches('"').parse().unwrap_or(0);
                if raft["state"] == "Leader" && found.is_none_or(|(highest, _)| term > highest) {
                    found = Some((term, node));
                }
            }
            found.map(|(_, node)| node).ok_or_else(|| "none".to_owned())
        })?;
        let others = (0..self.cluster.size()).filter(|&node| node != leader);
        let mut others: Vec<usize> = others.collect();
        others.sort_by_key(|&node| !self.cluster.serving(node));
        let nodes = std::iter::once(leader).chain(others);
        self.roles = ["L", "S", "T"]
            .map(str::to_owned)
            .into_iter()
            .zip(nodes)
            .collect();
        self.update_variables();
        Ok(())
    }

    fn wait<T>(
        &mut self,
        what: &str,
        timeout: Duration,
        mut attempt: impl FnMut(&Self) -> Result<T, String>,
    ) -> Result<T, String> {
        let deadline = Instant::now() + timeout;
        loop {
            let error = match attempt(self) {
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
            for node in 0..self.cluster.size() {
                if self.cluster.serving(node) && self.cluster.has_ended(node) {
                    let log = self.cluster.log_text(node);
                    let lines: Vec<&str> = log.lines().collect();
                    let end = lines[lines.len().saturating_sub(5)..].join("\n");
                    return Err(format!(
                        "node {} exited during the wait for {what}: {end}",
                        node + 1
                    ));
                }
            }
            if Instant::now() > deadline {
                return Err(format!("timed out waiting for {what}: {error}"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Stores the addresses and IDs of the nodes as variables, by number and by role.
    fn update_variables(&mut self) {
        let numbers = (0..self.cluster.size()).map(|node| ((node + 1).to_string(), node));
        let roles = self.roles.clone();
        for (name, node) in numbers.chain(roles) {
            let arguments = self.cluster.arguments(node);
            for (what, flag) in [
                ("http", "-http-addr"),
                ("raft", "-raft-addr"),
                ("name", "-node-id"),
            ] {
                let value = value_of(arguments, flag);
                self.variables.insert(format!("{name}.{what}"), value);
            }
        }
    }

    /// Adds flags before the data directory.
    fn add_flags(&mut self, node: usize, flags: &str) {
        let arguments = self.cluster.arguments(node);
        let position = arguments.len() - 1;
        let flags = flags.split(' ').map(str::to_owned);
        arguments.splice(position..position, flags);
    }

    fn remove_flag(&mut self, node: usize, flag: &str) {
        let arguments = self.cluster.arguments(node);
        if let Some(position) = arguments.iter().position(|argument| argument == flag) {
            arguments.drain(position..position + 2);
        }
    }
}

fn value_of(arguments: &[String], flag: &str) -> String {
    let position = arguments.iter().position(|argument| argument == flag);
    arguments[position.expect("every node has this flag") + 1].clone()
}

/// Prevents spurious elections on a busy machine, which would look like wrong responses.
const SLOW_ELECTIONS: &str = "-raft-election-timeout 4s";

/// Far longer than anything should take on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The delay between two attempts of a wait.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(25);

//! The behaviour of interactive transactions and of libSQL streams, as clients observe it.

mod concurrent;
mod differential;
mod fairness;
mod isolation;
mod limits;
mod migrations;
mod oracle;
mod permissions;
mod read_only;
mod resending;
mod statements;
mod temporary;
mod vectors;
mod workload;

use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::client::{Client, SqlResults};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::hrana::{Error, Rows, Stream};

use crate::security::raw::send;

/// Keeps a stall on a busy machine from ending a transaction, through a timeout or an election.
const GENEROUS_LIMITS: [(&str, &str); 3] = [
    ("-transaction-idle-timeout", "10m"),
    ("-libsql-timeout", "80s"),
    ("-raft-election-timeout", "20s"),
];

/// Returns `flags`, followed by those of [`GENEROUS_LIMITS`] that it does not set.
fn with_generous_limits<'a>(flags: &[&'a str]) -> Vec<&'a str> {
    let mut all = flags.to_vec();
    for (flag, value) in GENEROUS_LIMITS {
        if !flags.contains(&flag) {
            all.extend([flag, value]);
        }
    }
    all
}

/// Starts a cluster whose leader is node 0.
fn start(nodes: usize, flags: &[&str]) -> ProcessCluster {
    ProcessCluster::start(nodes, &Formation::Join, &with_generous_limits(flags))
}

/// A stream and the node that receives its next request.
#[derive(Clone)]
struct Connection {
    stream: Stream,
    address: String,
}

impl Connection {
    fn new(cluster: &ProcessCluster, node: usize) -> Self {
        Self {
            stream: Stream::new(),
            address: cluster.address(node).to_owned(),
        }
    }

    /// Authenticates as a user that [`crate::security::users::user`] created.
    fn with_user(mut self, name: &str) -> Self {
        self.stream = self.stream.with_user(name, &format!("{name}-secret"));
        self
    }

    /// Sends the following requests to another node.
    fn switch_to(&mut self, cluster: &ProcessCluster, node: usize) -> &mut Self {
        cluster.address(node).clone_into(&mut self.address);
        self
    }

    fn execute(&mut self, sql: &str) -> Result<Rows, Error> {
        self.stream.execute(&self.address, sql)
    }

    /// Runs each statement in its own request, and expects it to succeed.
    #[track_caller]
    fn run(&mut self, statements: &[&str]) {
        for sql in statements {
            self.rows(sql);
        }
    }

    /// Runs all statements in one request, expects them to succeed, and returns the last rows.
    #[track_caller]
    fn run_together(&mut self, statements: &[&str]) -> Value {
        let mut results = self.stream.execute_all(&self.address, statements).unwrap();
        assert!(results.iter().all(Result::is_ok), "{results:#?}");
        json!(results.pop().unwrap().unwrap().rows)
    }

    /// Runs all statements in one request, and returns the error code of each, or "ok".
    #[track_caller]
    fn codes(&mut self, statements: &[&str]) -> Vec<String> {
        let results = self.stream.execute_all(&self.address, statements).unwrap();
        let code = |result: &Result<Rows, Error>| {
            let code = result.as_ref().err().and_then(Error::code);
            code.unwrap_or("ok").to_owned()
        };
        results.iter().map(code).collect()
    }

    #[track_caller]
    fn rows(&mut self, sql: &str) -> Value {
        match self.execute(sql) {
            Ok(result) => json!(result.rows),
            Err(error) => panic!("{sql}: {error:?}"),
        }
    }

    /// Expects the statement to fail with this code, and returns the message.
    #[track_caller]
    fn fails(&mut self, sql: &str, expected: &str) -> String {
        match self.execute(sql) {
            Err(Error::Step { code, message }) if code == expected => message,
            other => panic!("{sql}: expected {expected}, got {other:?}"),
        }
    }

    fn is_autocommit(&mut self) -> bool {
        self.stream.is_autocommit(&self.address).unwrap()
    }

    /// Runs a statement that is expected to wait.
    fn spawn(mut self, sql: &'static str) -> JoinHandle<(Self, Result<Rows, Error>)> {
        thread::spawn(move || {
            let result = self.execute(sql);
            (self, result)
        })
    }
}

/// A client of rqlite's API whose timeout outlasts a stall.
fn client() -> Client {
    Client::new(Duration::from_secs(80))
}

/// Sends statements to an endpoint of rqlite's API, and expects all of them to succeed.
#[track_caller]
fn rqlite(cluster: &ProcessCluster, node: usize, path: &str, statements: &[&str]) -> SqlResults {
    let outcome = client().write(cluster.address(node), path, &json!(statements));
    outcome.expect_success()
}

/// The entries of `/statements` that belong to transactions, as listed for these headers.
fn listed(cluster: &ProcessCluster, node: usize, headers: &[&str]) -> Vec<Value> {
    let response = send(cluster.address(node), "GET /statements", headers);
    assert_eq!(response.status, 200, "{}", response.text());
    let body: Value = serde_json::from_slice(&response.body).unwrap();
    let mut entries = body["statements"].as_array().unwrap().clone();
    entries.retain(|entry| state(entry).starts_with("transaction: "));
    entries
}

fn state(entry: &Value) -> &str {
    entry["state"].as_str().unwrap()
}

/// Waits until a node lists a transaction whose state contains `text`, and returns its entry.
#[track_caller]
fn wait_listed(cluster: &mut ProcessCluster, node: usize, headers: &[&str], text: &str) -> Value {
    cluster.wait(&format!("a transaction that is {text:?}"), |cluster| {
        let entries = listed(cluster, node, headers);
        let found = entries.iter().find(|entry| state(entry).contains(text));
        found.cloned().ok_or_else(|| format!("{entries:?}"))
    })
}

/// Waits until no transaction is open or waiting.
#[track_caller]
fn wait_none_listed(cluster: &mut ProcessCluster) {
    cluster.wait("all transactions to end", |cluster| {
        let entries = listed(cluster, 0, &[]);
        entries
            .is_empty()
            .then_some(())
            .ok_or(format!("{entries:?}"))
    });
}

/// Cancels an entry of `/statements` and returns the HTTP status.
fn cancel(cluster: &ProcessCluster, node: usize, headers: &[&str], entry: &Value) -> u16 {
    let line = format!("DELETE /statements/{}", entry["id"].as_str().unwrap());
    send(cluster.address(node), &line, headers).status
}

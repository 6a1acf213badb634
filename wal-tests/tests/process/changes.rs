//! The change feed at `/db/changes`, read by plain HTTP clients.

mod consumers;
mod messages;
mod positions;
mod renames;

use std::io::{BufRead as _, BufReader, Lines};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use ureq::http::Response;
use wal_tests::cluster::{Formation, ProcessCluster};

use crate::security::raw;

/// The response to a request for the feed, which is read only as far as the test asks.
struct Feed {
    head: Response<()>,
    lines: Lines<BufReader<ureq::BodyReader<'static>>>,
}

impl Feed {
    /// Sends the request. Each of `headers` is a whole line.
    fn request(address: &str, query: &str, headers: &[&str]) -> Self {
        let mut request = ureq::get(format!("http://{address}/db/changes?{query}"));
        for (name, value) in headers.iter().map(|line| line.split_once(": ").unwrap()) {
            request = request.header(name, value);
        }
        let config = request.config().http_status_as_error(false);
        let request = config
            .timeout_global(Some(Duration::from_secs(120)))
            .build();
        let (head, body) = request.call().unwrap().into_parts();
        Self {
            head: Response::from_parts(head, ()),
            lines: BufReader::new(body.into_reader()).lines(),
        }
    }

    /// Opens a feed that waits for commits, and reads its first heartbeat.
    fn follow(address: &str, query: &str, headers: &[&str]) -> Self {
        let mut feed = Self::request(address, &format!("{query}&follow"), headers);
        let first = feed.message();
        assert_eq!(first["op"], "heartbeat", "{first}");
        feed
    }

    fn header(&self, name: &str) -> &str {
        self.head.headers()[name].to_str().unwrap()
    }

    fn line(&mut self) -> String {
        self.lines.next().expect("the response has ended").unwrap()
    }

    fn message(&mut self) -> Value {
        serde_json::from_str(&self.line()).unwrap()
    }

    /// The next message that is not a heartbeat.
    fn event(&mut self) -> Value {
        let mut messages = std::iter::repeat_with(|| self.message());
        messages.find(|it| it["op"] != "heartbeat").unwrap()
    }

    /// The remaining messages. Panics unless the response ends properly.
    fn rest(self) -> Vec<Value> {
        let lines = self.lines.map(Result::unwrap);
        lines
            .map(|line| serde_json::from_str(&line).unwrap())
            .collect()
    }
}

/// Starts a cluster with capture enabled and the table `t`.
fn capturing(nodes: usize, flags: &[&str]) -> ProcessCluster {
    let mut cluster = ProcessCluster::start(nodes, &Formation::Join, flags);
    set_capture(&mut cluster, nodes - 1, "enable");
    write(&mut cluster, &[TABLE]);
    cluster
}

const TABLE: &str = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";

/// Enables or disables capture, and checks the status in the response.
fn set_capture(cluster: &mut ProcessCluster, node: usize, action: &str) {
    let line = format!("POST /db/changes/{action}");
    let status: Value = cluster.wait(&line, |cluster| {
        let response = raw::send(cluster.address(node), &line, &[]);
        let status = serde_json::from_slice(&response.body).unwrap();
        (response.status == 200)
            .then_some(status)
            .ok_or(response.text())
    });
    assert_eq!(status["enabled"], action == "enable", "{status}");
}

/// Commits the statements exactly once, as one transaction, even if the leader changes.
fn write(cluster: &mut ProcessCluster, statements: &[&str]) {
    static WRITES: AtomicU64 = AtomicU64::new(0);
    let key = format!(
        "Idempotency-Key: write-{}",
        WRITES.fetch_add(1, Ordering::Relaxed)
    );
    let body = json!(statements).to_string();
    let results = cluster.wait("a write", |cluster| {
        let response = raw::post(
            cluster.address(0),
            "/db/execute?transaction",
            &[&key],
            &body,
        );
        (response.status == 200)
            .then(|| response.text())
            .ok_or(response.text())
    });
    assert!(!results.contains("\"error\""), "{results}");
}

/// Reads a feed that ends, and returns its status and messages. Retries while the node responds
/// with 503, as it may during an election.
fn response(cluster: &mut ProcessCluster, node: usize, query: &str) -> (u16, Vec<Value>) {
    cluster.wait(query, |cluster| {
        let feed = Feed::request(cluster.address(node), query, &[]);
        let (status, messages) = (feed.head.status().as_u16(), feed.rest());
        let last = messages.last().unwrap();
        if status == 503 || last["status"] == 503 {
            return Err(last.to_string());
        }
        Ok((status, messages))
    })
}

/// Returns the events of a feed, and the position at its end.
#[track_caller]
fn read(cluster: &mut ProcessCluster, node: usize, query: &str) -> (Vec<Value>, String) {
    let (status, mut events) = response(cluster, node, query);
    let end = events.pop().unwrap();
    assert_eq!(status, 200, "{query}: {end}");
    let position = position(&end).to_owned();
    assert_eq!(
        end,
        json!({ "op": "end", "source": { "position": position } })
    );
    (events, position)
}

/// Asserts that a feed is rejected before it starts, and returns the error message.
#[track_caller]
fn rejection(cluster: &mut ProcessCluster, node: usize, query: &str, expected: u16) -> String {
    let (status, messages) = response(cluster, node, query);
    assert_eq!(status, expected, "{query}: {messages:?}");
    messages[0]["error"].as_str().unwrap().to_owned()
}

fn position(message: &Value) -> &str {
    message["source"]["position"].as_str().unwrap()
}

/// The `id` of each inserted or updated row.
fn ids(events: &[Value]) -> Vec<u64> {
    events
        .iter()
        .map(|event| event["after"]["id"].as_u64().unwrap())
        .collect()
}

/// Waits until the `changes` section of a node's status satisfies `condition`.
#[track_caller]
fn wait_status(cluster: &mut ProcessCluster, node: usize, condition: impl Fn(&Value) -> bool) {
    cluster.wait("the status of the change feed", |cluster| {
        let status = cluster
            .client()
            .json(cluster.address(node), "/status?key=changes")?;
        condition(&status).then_some(()).ok_or(status.to_string())
    });
}

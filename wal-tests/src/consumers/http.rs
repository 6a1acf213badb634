//! Follows the change feed of real nodes over HTTP, and checks their archive.

use std::io::{BufRead as _, BufReader};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value as Json;
use wallaby_sql::{Change, ObjectKind, RowImage, TableLayout, Value};

use super::{Checked, Restores, Subscriber};
use crate::client::Client;
use crate::cluster::ProcessCluster;
use crate::scratch;
use crate::seed::Random;

/// The archive of a cluster, and a thread that consumes its change feed.
pub struct Consumers {
    dir: scratch::Dir,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Worker>>,
    checked: Checked,
}

impl Consumers {
    /// Adds the flags for archiving to the nodes of a cluster that has not started. Short intervals
    /// make page files, snapshots and expiry occur during a run.
    #[must_use]
    pub fn prepare(cluster: &mut ProcessCluster) -> Self {
        let dir = scratch::on_disk();
        let archive = format!("-archive={}", Restores::new(dir.path()).url());
        let flags = [
            archive.as_str(),
            "-archive-pages-int=3s",
            "-archive-copy-int=20s",
            "-archive-keep=60s",
        ];
        for node in 0..cluster.size() {
            cluster
                .arguments(node)
                .splice(..0, flags.map(str::to_owned));
        }
        Self {
            dir,
            stop: Arc::default(),
            thread: None,
            checked: Checked::default(),
        }
    }

    /// Enables capture, and starts to follow the feed.
    pub fn start(&mut self, cluster: &mut ProcessCluster, random: Random) {
        let first = cluster.wait("capture to be enabled", |cluster| {
            let (client, address) = (cluster.client(), cluster.address(0));
            match client.post(address, "/db/changes/enable", "application/json", b"") {
                Ok(response) if response.status == 200 => client.snapshot(address),
                other => Err(format!("{other:?}")),
            }
        });
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_idle_connections(0)
            .timeout_global(Some(CONNECTION_TIME));
        self.resume(Worker {
            subscriber: Subscriber::new(first.data_index, &first.bytes),
            restores: Restores::new(self.dir.path()),
            addresses: cluster.addresses(),
            agent: config.build().into(),
            random,
        });
    }

    /// Checks that the feed and the archive both reproduce the database of a healthy cluster that
    /// receives no writes. Returns the totals so far.
    ///
    /// # Panics
    ///
    /// If either differs from the database, or has differed earlier.
    pub fn check(&mut self, cluster: &mut ProcessCluster) -> Checked {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("the consumer has not started");
        let mut worker = thread.join().expect("the consumer of the feed panicked");
        // Each attempt takes a new snapshot, because an abandoned request may still commit.
        let latest = |cluster: &ProcessCluster| cluster.client().snapshot(cluster.address(0));
        cluster.wait("the feed to reach the database", |cluster| {
            let last = latest(cluster)?;
            let is_current = worker.subscriber.offer(last.data_index, &last.bytes);
            worker.read_feed(false);
            let (position, index) = (worker.subscriber.position(), last.data_index);
            let has_arrived = is_current && worker.subscriber.is_settled();
            has_arrived
                .then_some(())
                .ok_or(format!("at {position:?} of {index}"))
        });
        let restores = cluster.wait("the archive to reach the database", |cluster| {
            std::thread::sleep(PAUSE * 5);
            worker.restores.check(&latest(cluster)?.bytes)
        });
        self.checked = Checked {
            restores: self.checked.restores + restores,
            ..worker.subscriber.checked()
        };
        self.resume(worker);
        self.checked
    }

    fn resume(&mut self, worker: Worker) {
        self.stop = Arc::default();
        let stop = Arc::clone(&self.stop);
        self.thread = Some(std::thread::spawn(move || worker.work(&stop)));
    }
}

impl Drop for Consumers {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // The thread must not outlive the cluster, whose addresses then lead elsewhere.
        let has_failed = self
            .thread
            .take()
            .is_some_and(|thread| thread.join().is_err());
        assert!(
            !has_failed || std::thread::panicking(),
            "the consumer of the feed panicked"
        );
    }
}

struct Worker {
    subscriber: Subscriber,
    restores: Restores,
    addresses: Vec<String>,
    agent: ureq::Agent,
    random: Random,
}

impl Worker {
    fn work(mut self, stop: &AtomicBool) -> Self {
        let client = Client::new(CONNECTION_TIME);
        let mut next_snapshot = Instant::now();
        while !stop.load(Ordering::Relaxed) {
            let is_due = self.subscriber.is_settled() && Instant::now() >= next_snapshot;
            if (is_due || self.subscriber.position().is_none())
                && let (begin, Ok(snapshot)) = (Instant::now(), client.snapshot(self.address()))
                && self.subscriber.offer(snapshot.data_index, &snapshot.bytes)
            {
                self.restores.remember(snapshot.data_index, &snapshot.hash);
                // The pause grows with the database, so that comparisons leave time for the feed.
                next_snapshot =
                    Instant::now() + (begin.elapsed() * 20).clamp(INTERVAL, INTERVAL * 5);
            }
            let follows = self.random.chance(30);
            self.read_feed(follows);
            std::thread::sleep(PAUSE);
        }
        self
    }

    fn address(&mut self) -> &str {
        &self.addresses[self.random.below(self.addresses.len())]
    }

    /// Reads the feed of a random node until it ends, fails or times out, which can be in the
    /// middle of a transaction.
    fn read_feed(&mut self, follows: bool) {
        let Some(from) = self.subscriber.position() else {
            return;
        };
        let follow = if follows { "&follow" } else { "" };
        let url = format!("http://{}/db/changes?from={from}{follow}", self.address());
        let Ok(mut response) = self.agent.get(url).call() else {
            return;
        };
        if response.status() != 200 {
            if let Ok(error) = response.body_mut().read_to_string() {
                self.fail(response.status().as_u16().into(), &error);
            }
            return;
        }
        let mut lines = BufReader::new(response.into_body().into_reader());
        let mut line = String::new();
        while lines.read_line(&mut line).is_ok() && line.ends_with('\n') {
            let event: Json = serde_json::from_str(&line).expect("the feed has invalid JSON");
            line.clear();
            if event["op"] == "error" {
                return self.fail(number(&event["status"]), text(&event["error"]));
            }
            let position = text(&event["source"]["position"]).parse();
            let position = position.expect("the feed has an invalid position");
            if event["op"] == "heartbeat" || event["op"] == "end" {
                self.subscriber.advance(position);
            } else {
                let index = number(&event["source"]["index"]);
                self.subscriber
                    .apply(index, &decode_event(&event), position);
            }
        }
    }

    fn fail(&mut self, status: u64, error: &str) {
        match status {
            410 if error.contains("does not respond") => {}
            410 if error.contains("no longer retained") => self.subscriber.lose_position(),
            503 => {}
            _ => panic!("the feed failed with status {status}: {error}"),
        }
    }
}

/// Decodes a row event or a schema event of the feed.
///
/// # Panics
///
/// If the event is of another kind, or is malformed.
#[must_use]
pub fn decode_event(event: &Json) -> Change {
    match text(&event["op"]) {
        "c" | "u" | "d" => {}
        // The mirror uses only the statement.
        "ddl" => {
            return Change::Schema {
                object: ObjectKind::Table,
                tables: Vec::new(),
                ddl: text(&event["ddl"]).to_owned(),
            };
        }
        _ => panic!("unexpected event: {event}"),
    }
    let source = &event["source"];
    let row = event["after"].as_object().or(event["before"].as_object());
    let columns: Vec<String> = row
        .expect("an event without a row")
        .keys()
        .cloned()
        .collect();
    let column = |name: &Json| columns.iter().position(|it| it == text(name));
    let key = source["key"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(column);
    let image = |row: &str, rowid: &str| {
        Some(RowImage {
            rowid: source[rowid].as_i64(),
            values: event[row].as_object()?.values().map(value).collect(),
        })
    };
    let (before, after) = (image("before", "old_rowid"), image("after", "new_rowid"));
    let table = Arc::new(TableLayout {
        name: text(&source["table"]).to_owned(),
        key: key.collect(),
        has_rowid: before.iter().chain(&after).all(|it| it.rowid.is_some()),
        columns,
    });
    Change::Row {
        table,
        before,
        after,
    }
}

/// Decodes the types that the workloads write.
fn value(value: &Json) -> Value {
    match value {
        Json::Null => Value::Null,
        Json::Number(number) => match number.as_i64() {
            Some(integer) => Value::Integer(integer),
            None => Value::Real(number.as_f64().expect("not a number")),
        },
        Json::String(text) => Value::Text(text.clone().into_bytes()),
        _ => Value::Blob(
            STANDARD
                .decode(text(&value["base64"]))
                .expect("invalid base64"),
        ),
    }
}

fn text(value: &Json) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("not a string: {value}"))
}

fn number(value: &Json) -> u64 {
    value
        .as_u64()
        .unwrap_or_else(|| panic!("not a number: {value}"))
}

/// The consumer moves to another node after this time.
const CONNECTION_TIME: Duration = Duration::from_secs(1);
/// The minimum time between two comparisons.
const INTERVAL: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(50);

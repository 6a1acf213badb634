//! Writers at work while things go wrong, and what they were told.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use node::{Parameter, Refusal, Request, Served, Shape, Statement, Value, WriteRequest};
use tokio::task::JoinHandle;
use wal_tests::checker;
use wal_tests::linked::{LinkedCluster, SharedNode, current};
use wal_tests::seed::Random;
use wal_tests::workload::{Attempt, Fate, History, TABLE};

/// Some writers, who write through all nodes until [`Self::finish`].
pub(crate) struct Writers {
    record: Arc<Record>,
    tasks: Vec<JoinHandle<()>>,
}

/// What all writers share.
#[derive(Default)]
struct Record {
    history: Mutex<History>,
    stop: AtomicBool,
}

impl Writers {
    /// Makes their table and has them begin.
    pub(crate) fn start(cluster: &LinkedCluster, writers: usize, random: &mut Random) -> Self {
        let _ = cluster.commit(cluster.wait_leader(), &[TABLE]);
        let record = Arc::new(Record::default());
        let start = |writer| {
            let nodes = (0..cluster.size()).map(|node| cluster.shared(node));
            let record = Arc::clone(&record);
            cluster.spawn(write(writer, nodes.collect(), record, random.fork()))
        };
        let tasks = (0..writers).map(start).collect();
        let writers = Self { record, tasks };
        writers.wait_more(cluster, 20);
        writers
    }

    /// Waits until so many more rows are acknowledged.
    #[track_caller]
    pub(crate) fn wait_more(&self, cluster: &LinkedCluster, rows: usize) {
        let acknowledged = || {
            self.record
                .history
                .lock()
                .unwrap()
                .count(Fate::Acknowledged)
        };
        let goal = acknowledged() + rows;
        cluster.wait("rows to be acknowledged", |_| match acknowledged() {
            rows if rows >= goal => Ok(()),
            rows => Err(format!("{rows} of {goal}")),
        });
    }

    /// Opens all links and ends the writers. All nodes must have the same bytes, and these must be
    /// what the writers were told.
    #[track_caller]
    pub(crate) fn finish(self, cluster: &LinkedCluster) {
        cluster.heal();
        self.wait_more(cluster, 20);
        self.record.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            cluster.join(task);
        }
        let database = cluster.assert_identical();
        let found = checker::items(&database).unwrap();
        let history = self.record.history.lock().unwrap();
        let count = |fate| history.count(fate);
        println!(
            "{} nodes: {} acknowledged, {} refused, {} unknown; {} rows; {} datagrams lost",
            cluster.size(),
            count(Fate::Acknowledged),
            count(Fate::Refused),
            count(Fate::Unknown),
            found.len(),
            cluster.links().lost(),
        );
        assert_eq!(checker::check(&history, &found), []);
    }
}

/// Rows of one request: usually a few small ones, now and then more than fit into one log entry.
fn rows(writer: usize, request: usize, random: &mut Random) -> Vec<(String, String)> {
    let (count, bytes_max) = match random.below(20) {
        0 => (40, 8000),
        _ => (1 + random.below(4), 400),
    };
    (0..count)
        .map(|row| {
            let bytes = 1 + random.below(bytes_max);
            let payload = format!("{:0bytes$x}", random.bits());
            (format!("{writer}-{request}-{row}"), payload)
        })
        .collect()
}

fn insert(rows: &[(String, String)]) -> Request {
    let parameter = |text: &String| Parameter {
        name: None,
        value: Value::Text(text.clone().into_bytes()),
    };
    let statement = |(key, payload): &(String, String)| Statement {
        sql: "INSERT INTO item(key, payload) VALUES(?, ?)".to_owned(),
        parameters: vec![parameter(key), parameter(payload)],
    };
    Request {
        statements: rows.iter().map(statement).collect(),
        transaction: true,
        shape: Shape::Execute,
        statement_time_max: None,
        qualify_columns: false,
    }
}

fn fate(outcome: &Result<Served, Refusal>) -> Fate {
    match outcome {
        Ok(served) => {
            assert_eq!(served.reply.error, None);
            Fate::Acknowledged
        }
        Err(Refusal::Unknown(_)) => Fate::Unknown,
        Err(_) => Fate::Refused,
    }
}

async fn write(writer: usize, nodes: Vec<SharedNode>, record: Arc<Record>, mut random: Random) {
    let mut requests = 0;
    while !record.stop.load(Ordering::Relaxed) {
        let Some(node) = current(&nodes[random.below(nodes.len())]) else {
            tokio::time::sleep(Duration::from_millis(5)).await;
            continue;
        };
        requests += 1;
        let rows = rows(writer, requests, &mut random);
        let timeout = Duration::from_millis(500 + 500 * random.below(8) as u64);
        let asked = WriteRequest::new(insert(&rows), timeout);
        let answer = node.run(|node| async move { node.execute(asked).await });
        // A node that is paused or dead answers nobody.
        let outcome = tokio::time::timeout(timeout + Duration::from_secs(1), answer).await;
        let fate = outcome.map_or(Fate::Unknown, |outcome| fate(&outcome.unwrap()));
        let request = format!("{writer}-{requests}");
        let attempts = rows.into_iter().map(|(key, payload)| Attempt {
            key,
            payload,
            request: request.clone(),
            fate,
        });
        record.history.lock().unwrap().attempts.extend(attempts);
        // Simulated nodes take no time: without a pause a second would have thousands of writes.
        tokio::time::sleep(Duration::from_millis(20 + random.below(40) as u64)).await;
    }
}

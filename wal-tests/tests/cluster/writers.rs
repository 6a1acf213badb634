//! A concurrent write workload for fault tests, which records the outcome of every request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinHandle;
use wal_tests::checker;
use wal_tests::in_process::{InProcessCluster, SharedNode, current};
use wal_tests::seed::Random;
use wal_tests::workload::{Attempt, CommitStatus, History, TABLE};
use wallaby_runtime::requests::{RequestError, SqlRequest, SqlResponse};
use wallaby_sql::{Parameter, Program, RequestKind, RqliteProgram, Statement, Value};

/// Clients that write through all nodes until [`Self::finish`].
pub(crate) struct Writers {
    record: Arc<Record>,
    tasks: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Record {
    history: Mutex<History>,
    stop: AtomicBool,
}

impl Writers {
    /// Creates the table and starts the writers.
    pub(crate) fn start(cluster: &InProcessCluster, writers: usize, random: &mut Random) -> Self {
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

    /// Waits until `rows` more rows are acknowledged.
    #[track_caller]
    pub(crate) fn wait_more(&self, cluster: &InProcessCluster, rows: usize) {
        let acknowledged = || {
            self.record
                .history
                .lock()
                .unwrap()
                .count(CommitStatus::Acknowledged)
        };
        let goal = acknowledged() + rows;
        cluster.wait("rows to be acknowledged", |_| match acknowledged() {
            rows if rows >= goal => Ok(()),
            rows => Err(format!("{rows} of {goal}")),
        });
    }

    /// Heals all links and stops the writers. Asserts that all nodes are byte-identical and that
    /// the database matches the recorded outcomes.
    #[track_caller]
    pub(crate) fn finish(self, cluster: &InProcessCluster) {
        cluster.heal();
        self.wait_more(cluster, 20);
        self.record.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            cluster.join(task);
        }
        let database = cluster.assert_identical();
        let found = checker::items(&database).unwrap();
        let history = self.record.history.lock().unwrap();
        let count = |commit_status| history.count(commit_status);
        println!(
            "{} nodes: {} acknowledged, {} rejected, {} unknown; {} rows; {} datagrams lost",
            cluster.size(),
            count(CommitStatus::Acknowledged),
            count(CommitStatus::Rejected),
            count(CommitStatus::Unknown),
            found.len(),
            cluster.links().lost(),
        );
        assert_eq!(checker::check(&history, &found), []);
    }
}

/// Generates the rows of one request: usually a few small ones, sometimes more than fit in one log
/// entry.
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

fn insert(rows: &[(String, String)]) -> Program {
    let parameter = |text: &String| Parameter {
        name: None,
        value: Value::Text(text.clone().into_bytes()),
    };
    let statement = |(key, payload): &(String, String)| Statement {
        sql: "INSERT INTO item(key, payload) VALUES(?, ?)".to_owned(),
        parameters: vec![parameter(key), parameter(payload)],
    };
    Program::Rqlite(RqliteProgram {
        transaction: true,
        ..RqliteProgram::new(RequestKind::Execute, rows.iter().map(statement))
    })
}

fn commit_status(outcome: &Result<SqlResponse, RequestError>) -> CommitStatus {
    match outcome {
        Ok(response) => {
            assert_eq!(response.reply.error, None);
            CommitStatus::Acknowledged
        }
        Err(RequestError::Unknown(_)) => CommitStatus::Unknown,
        Err(_) => CommitStatus::Rejected,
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
        let write = SqlRequest::new(insert(&rows), timeout);
        let pending = node.run(|node| async move { node.run(write).await });
        // A paused or killed node never replies.
        let outcome = tokio::time::timeout(timeout + Duration::from_secs(1), pending).await;
        let commit_status = outcome.map_or(CommitStatus::Unknown, |outcome| {
            commit_status(&outcome.unwrap())
        });
        let request = format!("{writer}-{requests}");
        let attempts = rows.into_iter().map(|(key, payload)| Attempt {
            key,
            payload,
            request: request.clone(),
            commit_status,
        });
        record.history.lock().unwrap().attempts.extend(attempts);
        // Execution takes no simulated time, so the pause is what limits the write rate.
        tokio::time::sleep(Duration::from_millis(20 + random.below(40) as u64)).await;
    }
}

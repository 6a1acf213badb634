//! Concurrent writers that insert unique rows and record the outcome of each request.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::json;

use crate::client::{Client, Outcome};
use crate::seed::Random;

/// Creates the table that the writers fill. It has no unique constraint, so a duplicated write
/// shows up as two rows.
pub const TABLE: &str = "CREATE TABLE item(key TEXT, payload TEXT, noise DEFAULT (random()))";

/// The outcome of a request as known to the client.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum CommitStatus {
    /// The request is committed.
    Acknowledged,
    /// The request is known not to be committed.
    Rejected,
    /// The request may or may not be committed.
    Unknown,
}

/// One row that a writer tried to write.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The key of the row, which is unique among all attempts.
    pub key: String,
    /// The payload of the row.
    pub payload: String,
    /// The request that wrote the row. The rows of one request commit atomically.
    pub request: String,
    /// The outcome of the request.
    pub commit_status: CommitStatus,
}

/// The attempts of all writers.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// In no particular order.
    pub attempts: Vec<Attempt>,
}

/// The running writer threads.
pub struct Workload {
    shared: Arc<WorkloadState>,
    writers: Vec<JoinHandle<()>>,
}

struct WorkloadState {
    history: Mutex<History>,
    acknowledged: AtomicUsize,
    stop: AtomicBool,
}

impl Workload {
    /// Starts `writers` threads. Each sends requests of one to four rows sequentially to random
    /// nodes, with the given `timeout`. Keys start with `name`, so that several workloads can share
    /// a table.
    #[must_use]
    pub fn start(
        name: &str,
        addresses: &[String],
        writers: usize,
        timeout: Duration,
        random: &mut Random,
    ) -> Self {
        let shared = Arc::new(WorkloadState {
            history: Mutex::default(),
            acknowledged: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
        });
        let start = |writer: usize| {
            let (shared, addresses) = (Arc::clone(&shared), addresses.to_vec());
            let random = random.fork();
            let client = Client::new(timeout);
            let writer = format!("{name}-{writer}");
            std::thread::spawn(move || write(&writer, &shared, &addresses, &client, random))
        };
        let writers = (0..writers).map(start).collect();
        Self { shared, writers }
    }

    /// Rows acknowledged so far.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Stops the writers after their current requests and returns the history.
    ///
    /// # Panics
    ///
    /// If a writer panicked.
    #[must_use]
    pub fn stop(self) -> History {
        self.shared.stop.store(true, Ordering::Relaxed);
        for writer in self.writers {
            writer.join().expect("a writer panicked");
        }
        std::mem::take(&mut *self.shared.history.lock().expect("a writer panicked"))
    }
}

impl History {
    /// The number of rows with the given outcome.
    #[must_use]
    pub fn count(&self, commit_status: CommitStatus) -> usize {
        self.attempts
            .iter()
            .filter(|attempt| attempt.commit_status == commit_status)
            .count()
    }
}

/// The loop of one writer thread.
fn write(
    writer: &str,
    shared: &WorkloadState,
    addresses: &[String],
    client: &Client,
    mut random: Random,
) {
    let mut requests = 0;
    while !shared.stop.load(Ordering::Relaxed) {
        requests += 1;
        let request = format!("{writer}-{requests}");
        let rows: Vec<(String, String)> = (0..=random.below(4))
            .map(|row| {
                let bytes = 1 + random.below(400);
                (
                    format!("{writer}-{request}-{row}"),
                    format!("{:0bytes$x}", random.bits()),
                )
            })
            .collect();
        let statements: Vec<_> = rows
            .iter()
            .map(|(key, payload)| {
                json!(["INSERT INTO item(key, payload) VALUES(?, ?)", key, payload])
            })
            .collect();
        let address = &addresses[random.below(addresses.len())];
        let commit_status = match client.execute(address, &json!(statements)) {
            Outcome::Completed(response) if response.error().is_none() => {
                CommitStatus::Acknowledged
            }
            // A failed statement rolls back the whole transaction.
            Outcome::Completed(_) | Outcome::NotCommitted(_) => CommitStatus::Rejected,
            Outcome::Unknown(_) => CommitStatus::Unknown,
        };
        if commit_status == CommitStatus::Acknowledged {
            shared.acknowledged.fetch_add(rows.len(), Ordering::Relaxed);
        } else {
            // A dead node refuses connections immediately, so back off to avoid a busy loop.
            std::thread::sleep(Duration::from_millis(20));
        }
        let attempts = rows.into_iter().map(|(key, payload)| Attempt {
            key,
            payload,
            request: request.clone(),
            commit_status,
        });
        shared
            .history
            .lock()
            .expect("a writer panicked")
            .attempts
            .extend(attempts);
    }
}

//! Runs the [transaction workload](crate::transactions) over libSQL's protocol.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use wallaby_sql::{Step, Term};

use crate::checker::transactions::Anomaly;
use crate::hrana::{self, Error, Rows, Stream};
use crate::seed::Random;
use crate::transactions::{BURST_CLIENTS, Client, Reply, SendError, Summary, Transport, Workload};
use crate::workload::CommitStatus;

/// Short limits, so that an abandoned transaction does not stall the run. The first is
/// [`IDLE_TIMEOUT`].
pub(super) const FLAGS: [&str; 4] = [
    "-transaction-idle-timeout",
    "500ms",
    "-transaction-timeout",
    "20s",
];
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Long enough to cover an election and the queue for the write lock.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Faults may continue during the final read of a named database.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(180);
/// Dead nodes refuse connections immediately, so a client that did not wait would loop busily.
const RETRY_DELAY: Duration = Duration::from_millis(30);

/// The running client threads.
pub(super) struct TransactionClients {
    workload: Arc<Workload>,
    stop: Arc<AtomicBool>,
    is_paused: Arc<AtomicBool>,
    threads: RefCell<Vec<JoinHandle<()>>>,
    /// The client for the final read.
    reader: Client<Http>,
}

impl TransactionClients {
    pub(super) fn start(clients: usize, addresses: &[String], random: &mut Random) -> Self {
        let workload = Arc::new(Workload::new(IDLE_TIMEOUT, 5));
        let stop = Arc::new(AtomicBool::new(false));
        let is_paused = Arc::new(AtomicBool::new(false));
        let start = |_| {
            let (mut client, stop) = (client(&workload, addresses, random), Arc::clone(&stop));
            let is_paused = Arc::clone(&is_paused);
            let work = async move {
                while !stop.load(Ordering::Relaxed) {
                    if is_paused.load(Ordering::Relaxed)
                        || client.transact().await.commit_status != CommitStatus::Acknowledged
                    {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            };
            std::thread::spawn(move || block_on(work))
        };
        let threads = RefCell::new((0..clients).map(start).collect());
        let reader = client(&workload, addresses, random);
        Self {
            workload,
            stop,
            is_paused,
            threads,
            reader,
        }
    }

    /// Starts a burst at the leader with this address.
    pub(super) fn start_burst(&self, leader: &str, random: &mut Random) {
        let start = |number| {
            let mut client = client(&self.workload, &[leader.to_owned()], random);
            std::thread::spawn(move || drop(block_on(client.transact_in_burst(number))))
        };
        self.threads
            .borrow_mut()
            .extend((0..BURST_CLIENTS).map(start));
    }

    /// Sets whether the clients wait after their current transactions.
    pub(super) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Relaxed);
    }

    /// Transactions committed so far.
    pub(super) fn committed(&self) -> u64 {
        self.workload.summary().count(CommitStatus::Acknowledged)
    }

    /// Stops the clients after their current transactions, reads the final lists and checks the
    /// history.
    pub(super) fn finish(mut self) -> (Summary, Vec<Anomaly>) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.take() {
            thread.join().expect("a client panicked");
        }
        let deadline = Instant::now() + FINAL_READ_TIMEOUT;
        loop {
            if let Some(last) = block_on(self.reader.read_all()) {
                return (self.workload.summary(), self.workload.check(&last));
            }
            assert!(Instant::now() < deadline, "failed to read the final lists");
            std::thread::sleep(RETRY_DELAY);
        }
    }
}

fn client(workload: &Arc<Workload>, addresses: &[String], random: &mut Random) -> Client<Http> {
    let transport = Http {
        addresses: addresses.to_vec(),
        stream: Stream::new().with_timeout(REQUEST_TIMEOUT),
        random: random.fork(),
    };
    Client::new(Arc::clone(workload), transport, random.fork())
}

/// Runs a client on a runtime of its own, which its requests may block.
fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    runtime.expect("failed to start the runtime").block_on(work)
}

/// Sends each request as a batch to `/v3/pipeline`.
struct Http {
    addresses: Vec<String>,
    stream: Stream,
    random: Random,
}

impl Transport for Http {
    type Baton = Option<String>;

    async fn send(
        &mut self,
        baton: &Option<String>,
        steps: &[Step],
        disconnect_after: Option<Duration>,
    ) -> Result<(Option<String>, Vec<Reply>), SendError> {
        let mut stream = match disconnect_after {
            Some(time) => self.stream.clone().with_client_timeout(time),
            None => self.stream.clone(),
        };
        stream.baton.clone_from(baton);
        let address = &self.addresses[self.random.below(self.addresses.len())];
        let steps: Vec<Value> = steps.iter().map(encode).collect();
        match stream.batch(address, &steps) {
            Ok(results) => Ok((stream.baton, results.into_iter().map(reply).collect())),
            Err(Error::Transport {
                may_have_arrived: false,
                ..
            }) => Err(SendError::NotSent),
            Err(Error::Status { status: 400, body }) => Err(SendError::Rejected(body)),
            // Any other status, such as that of a node that shuts down, leaves the outcome open.
            Err(_) => Err(SendError::Lost),
        }
    }
}

fn encode(step: &Step) -> Value {
    let condition = match step.condition.0[..] {
        [] => Value::Null,
        [Term::Succeeded(step)] => json!({"type": "ok", "step": step}),
        [Term::Succeeded(step), Term::Not] => {
            json!({"type": "not", "cond": {"type": "ok", "step": step}})
        }
        _ => unreachable!("the workload uses no other condition"),
    };
    json!({"condition": condition, "stmt": hrana::statement(&step.statement.sql, &[])})
}

fn reply(result: Option<Result<Rows, Error>>) -> Reply {
    match result {
        None => Reply::Skipped,
        Some(Ok(Rows { rows, .. })) => {
            let text = rows.iter().flatten().next().and_then(Value::as_str);
            Reply::Done(text.unwrap_or_default().to_owned())
        }
        Some(Err(error)) if error.code() == Some("OUTCOME_UNKNOWN") => Reply::Unknown,
        Some(Err(Error::Step { code, message })) => Reply::Failed(format!("{code}: {message}")),
        Some(Err(error)) => unreachable!("not the error of a step: {error:?}"),
    }
}

//! Runs the [transaction workload](crate::transactions) in the simulation.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use wallaby_host::DatabaseId;
use wallaby_runtime::requests::session::Session;
use wallaby_sql::{ErrorCode, Step, StepOutcome, StepResult, Value};

use super::cluster::Cluster;
use super::threads;
use crate::in_process::session_request;
use crate::seed::Random;
use crate::transactions::{BURST_CLIENTS, Client, Reply, SendError, Transport, Workload};

/// The nodes' idle timeout. It is short, so that ordinary writes outlast an abandoned transaction.
pub const IDLE_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs transactions until the simulated time reaches `until`.
pub async fn work(
    cluster: Arc<Cluster>,
    database: Option<DatabaseId>,
    workload: Arc<Workload>,
    mut random: Random,
    until: Duration,
) {
    let mut client = client(&cluster, database, None, workload, &mut random);
    while threads::elapsed() < until {
        let transaction = client.transact().await;
        cluster.events.record(&format!("{transaction:?}"));
        tokio::time::sleep(Duration::from_millis(random.number_below(400))).await;
    }
}

/// Starts a burst at the leader of the default database.
pub(super) fn start_burst(
    cluster: &Arc<Cluster>,
    leader: usize,
    workload: &Arc<Workload>,
    random: &mut Random,
) -> Vec<JoinHandle<()>> {
    let start = |number| {
        let mut client = client(cluster, None, Some(leader), Arc::clone(workload), random);
        let events = Arc::clone(&cluster.events);
        tokio::spawn(async move {
            let transaction = client.transact_in_burst(number).await;
            events.record(&format!("{transaction:?}"));
        })
    };
    (0..BURST_CLIENTS).map(start).collect()
}

/// Reads the final lists and reports the anomalies in the history.
///
/// # Errors
///
/// The database is unavailable.
pub async fn check(
    cluster: &Arc<Cluster>,
    database: Option<DatabaseId>,
    workload: &Arc<Workload>,
    mut random: Random,
) -> Result<(), &'static str> {
    let mut client = client(cluster, database, None, Arc::clone(workload), &mut random);
    cluster.events.record(&workload.summary().to_string());
    for _ in 0..10 {
        if let Some(last) = client.read_all().await {
            for anomaly in workload.check(&last) {
                cluster
                    .events
                    .violation(&format!("transactions: {anomaly:?}"));
            }
            return Ok(());
        }
    }
    Err("the final lists cannot be read")
}

fn client(
    cluster: &Arc<Cluster>,
    database: Option<DatabaseId>,
    node: Option<usize>,
    workload: Arc<Workload>,
    random: &mut Random,
) -> Client<Direct> {
    let transport = Direct {
        cluster: Arc::clone(cluster),
        database,
        node,
        random: random.fork(),
    };
    Client::new(workload, transport, random.fork())
}

/// Sends requests to the node API.
struct Direct {
    cluster: Arc<Cluster>,
    database: Option<DatabaseId>,
    /// The node that receives all requests. `None` selects a random one for each.
    node: Option<usize>,
    random: Random,
}

impl Transport for Direct {
    type Baton = Session;

    async fn send(
        &mut self,
        baton: &Session,
        steps: &[Step],
        disconnect_after: Option<Duration>,
    ) -> Result<(Session, Vec<Reply>), SendError> {
        // Without this latency, transactions would rarely be open when a fault begins.
        tokio::time::sleep(Duration::from_micros(self.random.number_below(20_000))).await;
        let running = self.cluster.running();
        if running.is_empty() {
            return Err(SendError::NotSent);
        }
        let node = self.node.unwrap_or_else(|| self.random.pick(&running));
        let session = Session::decode(&baton.encode()).expect("failed to decode a session");
        let timeout = Duration::from_millis(500 + self.random.number_below(4500));
        let request = session_request(session, steps.to_vec(), timeout);
        let client_timeout = disconnect_after.unwrap_or(timeout + Duration::from_millis(500));
        let pending = self.cluster.run_session(node, self.database, request);
        match tokio::time::timeout(client_timeout, pending).await {
            Ok(Some(Ok(Ok(response)))) => {
                let replies = response.results.into_iter().map(reply).collect();
                Ok((response.session, replies))
            }
            Ok(Some(Err(_))) => Err(SendError::NotSent),
            Ok(Some(Ok(Err(stale)))) => Err(SendError::Rejected(stale.to_string())),
            Ok(None) | Err(_) => Err(SendError::Lost),
        }
    }
}

fn reply(result: StepResult) -> Reply {
    match result.outcome {
        StepOutcome::Executed(execution) => match execution.rows.iter().flatten().next() {
            Some(Value::Text(text)) => Reply::Done(String::from_utf8_lossy(&text).into_owned()),
            _ => Reply::Done(String::new()),
        },
        StepOutcome::Failed(error) if error.code == ErrorCode::OutcomeUnknown => Reply::Unknown,
        StepOutcome::Failed(error) => Reply::Failed(format!("{:?}: {error}", error.code)),
        StepOutcome::Skipped | StepOutcome::Described(_) => Reply::Skipped,
    }
}

//! `--cdc-config`: the leader posts row changes to a webhook, in rqlite's format.
//!
//! The Raft log is the queue. The leader periodically replicates the index that the receiver has
//! accepted, every node retains its log from there, and the next leader continues from there.
//! Delivery is therefore at least once and in order, and writes never wait for the receiver.
//!
//! | Module | Purpose |
//! |---|---|
//! | `config`, `endpoint` | the configuration file; the URL and TLS settings |
//! | `delivery` | batching, retries and gaps |
//! | `batch`, `body` | the JSON; spooling a large request |
//! | `sink` | the HTTP client |
//! | `progress` | shared state, counters and the health check |

mod batch;
mod body;
mod config;
mod delivery;
mod endpoint;
mod progress;
mod sink;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use wallaby_replica::Database;
use wallaby_runtime::status::counters::{Count, Counters};

pub use config::{WebhookConfigError, WebhookOptions};
pub use endpoint::EndpointError;
use progress::{Progress, WebhookState};

/// A node's webhook tasks. Dropping this stops them.
#[derive(Debug)]
pub struct Webhook {
    stats: WebhookStats,
    tasks: JoinSet<()>,
}

/// A handle that reads the status and the counters of a [`Webhook`].
#[derive(Clone)]
pub struct WebhookStats(Arc<WebhookState>);

impl Webhook {
    /// Starts delivering while this node is the leader. `database` must have been opened with
    /// `changes.has_webhook`. Requires a Tokio runtime.
    #[must_use]
    pub fn start(database: &Database, options: WebhookOptions) -> Self {
        let shared = Arc::new(WebhookState {
            database: database.clone(),
            node_id: database.monitor().status().name,
            options,
            counters: Counters::default(),
            progress: Mutex::default(),
            loss: Mutex::default(),
        });
        let leading = Arc::clone(&shared);
        let monitored = Arc::clone(&shared);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { run(&leading).await });
        tasks.spawn(async move { monitored.monitor().await });
        Self {
            stats: WebhookStats(shared),
            tasks,
        }
    }

    /// Returns a handle for `/status` and `/metrics`.
    #[must_use]
    pub fn stats(&self) -> WebhookStats {
        self.stats.clone()
    }

    /// Stops delivering, and tries to spare the receiver duplicates from the next leader.
    pub async fn stop(mut self) {
        self.tasks.shutdown().await;
        let _ = timeout(STOP_TIMEOUT, acknowledge(&self.stats.0)).await;
    }
}

impl WebhookStats {
    /// The `cdc` section of `/status`, with rqlite's keys.
    #[must_use]
    pub fn status(&self) -> serde_json::Value {
        let shared = &self.0;
        let progress = shared.progress.lock().clone();
        let acknowledged = acknowledged_index(&shared.database).unwrap_or(0);
        let mut status = json!({
            "failure": progress.failure.map(|problem| problem.cause),
            "highwater_mark": progress.delivered_index.max(acknowledged),
            "is_leader": shared.database.is_leader(),
            "node_id": shared.node_id,
            "sink": shared.options.sink_name(),
        });
        if !shared.options.service_id.is_empty() {
            status["service_id"] = json!(shared.options.service_id);
        }
        status
    }

    /// The `cdc.service` counters.
    #[must_use]
    pub fn counts(&self) -> Vec<Count> {
        self.0.counters.all()
    }
}

impl fmt::Debug for WebhookStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WebhookStats")
            .field(&self.0.options)
            .finish()
    }
}

/// Delivers during each period of leadership.
async fn run(shared: &WebhookState) {
    let database = &shared.database;
    loop {
        database.wait_elected().await;
        sleep(LEADERSHIP_POLL).await;
        if !database.is_leader() || acknowledged_index(database).is_none() {
            continue;
        }
        // The barrier ensures that the previous leader's acknowledgements have been applied.
        let is_current = database
            .archiving()
            .barrier(delivery::LEADER_TIMEOUT)
            .await
            .is_ok();
        let Some(index) = acknowledged_index(database).filter(|_| is_current) else {
            continue;
        };
        let sink = shared.options.sink_name();
        tracing::info!(
            sink,
            after_index = index,
            "delivering changes to the webhook"
        );
        shared.progress.lock().delivered_index = index;
        tokio::select! {
            never = delivery::deliver(shared, index) => match never {},
            () = acknowledge_periodically(shared) => {}
            () = leadership_lost(database) => {}
        }
        *shared.progress.lock() = Progress::default();
        tracing::info!("stopped delivering changes; this node is no longer the leader");
    }
}

async fn leadership_lost(database: &Database) {
    while database.is_leader() {
        sleep(LEADERSHIP_POLL).await;
    }
}

async fn acknowledge_periodically(shared: &WebhookState) {
    loop {
        sleep(shared.options.acknowledge_interval).await;
        acknowledge(shared).await;
    }
}

/// Replicates the delivered index. An acknowledgement is itself a commit, which delivery then
/// passes. It is not acknowledged in turn, so that an idle cluster writes nothing.
async fn acknowledge(shared: &WebhookState) {
    let database = &shared.database;
    let Some(acknowledged) = acknowledged_index(database) else {
        return;
    };
    let progress = shared.progress.lock().clone();
    let applied = database
        .archiving()
        .applied_state()
        .map_or(0, |state| state.index);
    // Entries that are not commits, such as barriers, also add to the retained log.
    let holds_log = applied > acknowledged + UNACKNOWLEDGED_ENTRIES_MAX;
    let is_due = progress.sent_index > acknowledged
        || progress.delivered_index > acknowledged + 1
        || (holds_log && progress.delivered_index > acknowledged);
    if is_due && database.is_leader() {
        database.acknowledge_changes(progress.delivered_index).await;
    }
}

fn acknowledged_index(database: &Database) -> Option<u64> {
    database.monitor().change_status().ok()?.acknowledged_index
}

const LEADERSHIP_POLL: Duration = Duration::from_millis(200);
const STOP_TIMEOUT: Duration = Duration::from_millis(500);
const UNACKNOWLEDGED_ENTRIES_MAX: u64 = 10_000;

//! Registers the leader in the discovery key: on election, and then periodically in case the key
//! has been overwritten or deleted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use super::Discovery;
use super::registry::{RETRY_INTERVAL, Registry};
use wallaby_replica::Database;
use wallaby_runtime::tasks::blocking::blocking;

/// A background task that keeps the leader key up to date. Stops when dropped.
#[derive(Debug)]
pub struct Reporter(Option<JoinHandle<()>>);

impl Reporter {
    /// Starts the task, except in the DNS modes, which have no key. Requires a tokio runtime.
    #[must_use]
    pub fn start(database: &Database, discovery: &Discovery) -> Self {
        match discovery {
            Discovery::Dns(_) => Self(None),
            Discovery::Key(registry) => {
                let database = database.clone();
                let registry = Arc::clone(registry);
                Self(Some(tokio::spawn(report(database, registry))))
            }
        }
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

async fn report(database: Database, registry: Arc<Registry>) {
    // The time of the next registration. `None` makes a new leader register immediately.
    let mut due: Option<Instant> = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !database.is_leader() {
            due = None;
            database.wait_elected().await;
            continue;
        }
        if due.is_some_and(|due| Instant::now() < due) {
            continue;
        }
        let registering = Arc::clone(&registry);
        let succeeded = blocking(move || registering.register()).await.is_ok();
        if succeeded && due.is_none() {
            tracing::info!("registered as the leader");
        }
        let pause = if succeeded {
            REGISTER_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        due = Some(Instant::now() + pause);
    }
}

/// How often the task checks whether an elected node is ready, and still the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REGISTER_INTERVAL: Duration = Duration::from_secs(10);

//! Reopens a replica that has failed, which is equivalent to a crash and a restart.
//!
//! The failed replica is closed without writing to the database. Once its threads, tasks and
//! connections have ended, the same recovery runs as at startup, and builds a new replica from the
//! files alone. The endpoint, the lock on the log's directory and the counters remain.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Opened, open_replica, recover_files, recover_when_space_available};
use crate::api::counters::NodeCounter;
use crate::api::error::Error;
use crate::database::node::{Host, Node};
use crate::database::slot::SlotState;
use crate::store::disk_space::BlockedOperation;

impl Node {
    /// Extends the panic hook of the process, so that a panic on any thread fails the replica and
    /// shows in the node's health. A program that runs one node should call this once.
    pub fn watch_panics(&self) {
        let (host, previous) = (Arc::downgrade(&self.host), std::panic::take_hook());
        std::panic::set_hook(Box::new(move |panic| {
            if let Some(host) = host.upgrade() {
                // The message may contain data, so only the log gets it.
                let thread = std::thread::current();
                let name = thread.name().unwrap_or("unnamed");
                let at = panic.location().map(|at| format!(" at {at}"));
                let at = at.unwrap_or_default();
                let cause = format!("the thread \"{name}\" has panicked{at}");
                host.health.incidents.record_panic(cause.clone());
                // Any thread may have been changing the replica's state.
                if let Some(replica) = host.slot.get() {
                    replica.cluster.health.fail(cause);
                }
            }
            previous(panic);
        }));
    }
}

/// Reopens the replica whenever it fails, until the host fails.
pub(super) async fn run(host: Arc<Host>, mut opened: Opened) {
    let mut backoff = Duration::ZERO;
    loop {
        let (health, since) = (Arc::clone(&opened.replica.cluster.health), Instant::now());
        // `health` owns the sender, so the channel cannot close.
        drop(health.watch().wait_for(Option::is_some).await);
        let Some(cause) = health.failure() else {
            return;
        };
        backoff = next_backoff(backoff, since.elapsed(), host.options.reopen_backoff_max);
        opened = match reopen(&host, opened, cause, backoff).await {
            Ok(Some(reopened)) => reopened,
            Ok(None) => return,
            Err(error) => {
                let reason = format!("cannot reopen the database: {error}");
                return host.health.fail(reason);
            }
        };
    }
}

/// Replaces the failed replica. Returns `None` if the failure is permanent.
async fn reopen(
    host: &Host,
    failed: Opened,
    cause: String,
    backoff: Duration,
) -> Result<Option<Opened>, Error> {
    let Opened { replica, log_files } = failed;
    let publish = |closing| {
        let cause = cause.clone();
        host.slot.set(SlotState::Failed { cause, closing });
    };
    if host.health.failure().is_some() {
        return Ok(None);
    }
    publish(Some(Arc::clone(&replica)));
    replica.abandon().await;
    replica.wait_released().await;
    let history = *replica.settings.history.lock();
    drop(replica);
    publish(None);
    for operation in [BlockedOperation::Apply, BlockedOperation::Append] {
        host.disk_space.set_blocked(operation, None);
    }
    tokio::time::sleep(backoff).await;
    // The replica may have found a permanent failure while it was closing.
    let (None, Some(cluster)) = (host.health.failure(), host.membership.cluster()) else {
        return Ok(None);
    };
    tracing::info!("reopening the database");
    let recovered = loop {
        match recover_files(host, cluster, Some(&log_files)).await {
            Err(error) if error.is_disk_full() => {
                break recover_when_space_available(host, cluster, Some(&log_files)).await?;
            }
            // A restart would meet the same reader, so exiting would not help.
            Err(Error::Sqlite(error @ pages::Error::InUse { .. })) => {
                let (cause, closing) = (format!("{cause}; {error}"), None);
                host.slot.set(SlotState::Failed { cause, closing });
                tokio::time::sleep(BACKOFF_MIN).await;
            }
            recovered => break recovered?,
        }
    };
    *recovered.settings.history.lock() = history;
    host.health.incidents.record_reopening(cause);
    host.counters.count(NodeCounter::Reopenings);
    let reopened = open_replica(host, Some(recovered)).await?;
    tracing::info!("the database is open again");
    Ok(Some(reopened))
}

/// The pause doubles while the replica keeps failing. It soon exceeds the election timeout, so a
/// leader with a bad disk is replaced.
fn next_backoff(last: Duration, open_for: Duration, max: Duration) -> Duration {
    match open_for < STABLE_AFTER {
        true => (last * 2).max(BACKOFF_MIN).min(max),
        false => BACKOFF_MIN.min(max),
    }
}

const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// A failure after this time is not counted as a repetition.
const STABLE_AFTER: Duration = Duration::from_secs(600);

//! Launches a replica, and reopens it if it fails, which is equivalent to a crash and a restart.
//!
//! The failed replica is closed without writing to the database. Once its threads, tasks and
//! connections have ended, the same recovery runs as at startup, and builds a new replica from the
//! files alone. The endpoint, the lock on the log's directory and the counters remain.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Slot;
use super::handler::PeerHandler;
use super::open::{open_replica, recover_files, recover_when_space_available};
use super::state::SlotState;
use crate::instance::Replica;
use wallaby_consensus::cluster::relocation;
use wallaby_runtime::error::Error;
use wallaby_runtime::status::counters::NodeCounter;
use wallaby_store::disk::space::BlockedOperation;
use wallaby_transport::BoxFuture;
use wallaby_wal::ClusterId;

impl Slot {
    /// Opens the replica. If it must first find its cluster or wait for disk space, that continues
    /// in the background, and requests fail with `NotReady` meanwhile. Call this once, and
    /// [`Self::close`] afterwards even if it fails.
    ///
    /// # Errors
    ///
    /// [`Error`] describes the problem with the configuration or the directory, and the remedy.
    pub fn open(self: &Arc<Self>) -> BoxFuture<'static, Result<(), Error>> {
        let slot = Arc::clone(self);
        let opened = self.tasks.run("open", async move {
            let raft_id = slot.membership.raft_id();
            let endpoint = &slot.endpoint;
            relocation::check_original_stopped(&slot.node, &slot.options, raft_id, endpoint)
                .await?;
            let assigned = slot.membership.cluster();
            endpoint.serve(Arc::new(PeerHandler(Arc::clone(&slot))));
            launch(&slot, assigned).await
        });
        Box::pin(async {
            opened
                .await
                .map_err(|error| Error::Raft(error.to_string()))?
        })
    }
}

/// Opens the replica now, or in the background if the node must wait for a cluster or for disk
/// space.
async fn launch(slot: &Arc<Slot>, assigned: Option<ClusterId>) -> Result<(), Error> {
    let recovered = match assigned {
        Some(cluster) => Some(recover_files(slot, cluster).await),
        None => None,
    };
    let waits = matches!(&recovered, Some(Err(error)) if error.is_disk_full());
    let membership = &slot.membership;
    let has_log = matches!(&recovered, Some(Ok(recovered)) if recovered.log.last().is_some());
    let is_failed = matches!(&recovered, Some(Err(_)));
    let is_member = has_log || is_failed || (assigned.is_some() && !membership.is_bootstrapper());
    // `wallaby init` arrives over HTTP, which is served only after this function has returned.
    let may_wait = membership.obstacle().is_some();
    let is_alone = membership.search.is_alone(&membership.member.raft_addr);
    if !waits && (is_member || (!may_wait && (is_alone || assigned.is_some()))) {
        let opened = open_replica(slot, recovered.transpose()?).await?;
        let supervise = run(Arc::clone(slot), opened);
        slot.tasks.spawn("supervise", supervise);
        return Ok(());
    }
    let tasks = &slot.tasks;
    let slot = Arc::clone(slot);
    tasks.spawn("open", async move {
        let opening = async {
            let recovered = match (assigned, recovered) {
                (_, Some(Ok(recovered))) => Some(recovered),
                (Some(cluster), _) => Some(recover_when_space_available(&slot, cluster).await?),
                (None, _) => None,
            };
            open_replica(&slot, recovered).await
        };
        match opening.await {
            Ok(opened) => run(slot, opened).await,
            Err(error) => slot.health.fail(error.to_string()),
        }
    });
    Ok(())
}

/// Reopens the replica whenever it fails, until the slot fails.
async fn run(slot: Arc<Slot>, mut opened: Arc<Replica>) {
    let mut backoff = Duration::ZERO;
    loop {
        let health = Arc::clone(&opened.env.health);
        let since = Instant::now();
        // `health` owns the sender, so the channel cannot close.
        drop(health.watch().wait_for(Option::is_some).await);
        let Some(cause) = health.failure() else {
            return;
        };
        backoff = if health.is_reopening_planned() {
            Duration::ZERO
        } else {
            next_backoff(backoff, since.elapsed(), slot.options.reopen_backoff_max)
        };
        opened = match reopen(&slot, opened, cause, backoff).await {
            Ok(Some(reopened)) => reopened,
            Ok(None) => return,
            Err(error) => {
                let reason = format!("cannot reopen the database: {error}");
                return slot.health.fail(reason);
            }
        };
    }
}

/// Replaces the failed replica. Returns `None` if the failure is permanent.
async fn reopen(
    slot: &Slot,
    replica: Arc<Replica>,
    cause: String,
    backoff: Duration,
) -> Result<Option<Arc<Replica>>, Error> {
    let publish = |closing| {
        let cause = cause.clone();
        slot.cell.set(SlotState::Failed { cause, closing });
    };
    if slot.health.failure().is_some() {
        return Ok(None);
    }
    publish(Some(Arc::clone(&replica)));
    replica.abandon().await;
    replica.wait_released().await;
    let is_planned = replica.env.health.is_reopening_planned();
    drop(replica);
    publish(None);
    for operation in [BlockedOperation::Apply, BlockedOperation::Append] {
        slot.disk_space.set_blocked(operation, None);
    }
    tokio::time::sleep(backoff).await;
    // The replica may have found a permanent failure while it was closing.
    let (None, Some(cluster)) = (slot.health.failure(), slot.membership.cluster()) else {
        return Ok(None);
    };
    tracing::info!("reopening the database");
    let recovered = loop {
        match recover_files(slot, cluster).await {
            Err(error) if error.is_disk_full() => {
                break recover_when_space_available(slot, cluster).await?;
            }
            // A restart would meet the same reader, so exiting would not help.
            Err(Error::Sqlite(error @ wallaby_pages::Error::InUse { .. })) => {
                let cause = format!("{cause}; {error}");
                let closing = None;
                slot.cell.set(SlotState::Failed { cause, closing });
                tokio::time::sleep(BACKOFF_MIN).await;
            }
            recovered => break recovered?,
        }
    };
    if !is_planned {
        slot.health.incidents.record_reopening(cause);
        slot.resources.counters.count(NodeCounter::Reopenings);
    }
    let reopened = open_replica(slot, Some(recovered)).await?;
    tracing::info!("the database is open again");
    Ok(Some(reopened))
}

/// The pause doubles while the replica keeps failing. It soon exceeds the election timeout, so a
/// leader with a bad disk is replaced.
fn next_backoff(last: Duration, open_for: Duration, max: Duration) -> Duration {
    if open_for < STABLE_AFTER {
        (last * 2).max(BACKOFF_MIN).min(max)
    } else {
        BACKOFF_MIN.min(max)
    }
}

const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// A failure after this time is not counted as a repetition.
const STABLE_AFTER: Duration = Duration::from_secs(600);

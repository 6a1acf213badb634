//! Opens a replica: finds its cluster, runs recovery, and starts Raft.
//!
//! Each step is built from the values of the earlier ones: a prepared directory, a slot, recovered
//! files, and a replica. Clients and peers learn of the replica last, through its slot.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Slot;
use super::state::SlotState;
use crate::instance::Replica;
use wallaby_consensus::cluster::relocation;
use wallaby_consensus::members::membership::BootstrapAction;
use wallaby_runtime::error::Error;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::data_dir::expect_no_foreign_copy;
use wallaby_store::disk::space::BlockedOperation;
use wallaby_store::recovery::{Recovered, recover};
use wallaby_transport::GroupId;
use wallaby_wal::ClusterId;

/// Finds the cluster, runs recovery if it has not run yet, starts Raft, and fills the slot.
pub(super) async fn open_replica(
    slot: &Slot,
    recovered: Option<Recovered>,
) -> Result<Arc<Replica>, Error> {
    let options = &slot.options;
    let endpoint = &slot.endpoint;
    let membership = &slot.membership;
    let pristine = recovered
        .as_ref()
        .is_none_or(|recovered| recovered.log.last().is_none());
    slot.is_pristine.store(pristine, Ordering::Release);
    let (id, settled) = membership.find_or_bootstrap(endpoint, pristine).await?;
    if pristine {
        let dir = options.data_dir.clone();
        let joined = matches!(settled, BootstrapAction::Wait).then_some(id);
        blocking(move || expect_no_foreign_copy(&dir, joined)).await?;
    }
    let recovered = match recovered {
        Some(recovered) => recovered,
        None => recover_files(slot, id).await?,
    };
    if let Some(finding) = &recovered.discarded {
        slot.health.incidents.record_log_discard(finding.clone());
    }
    endpoint.assign(id)?;
    let is_start = slot.id == GroupId::DEFAULT && matches!(slot.cell.state(), SlotState::Opening);
    if let Some(lookout) = slot.lookout().filter(|_| is_start && !pristine) {
        lookout.before_serving(membership.raft_id()).await?;
    }
    let last = recovered.log.last().map_or(0, |last| last.index);
    relocation::check_up_to_date(&slot.node, options, membership.raft_id(), endpoint, last).await?;
    *slot.log_files.lock() = Some(Arc::clone(&recovered.log_files));
    let replica = slot.assemble(id, recovered).await?;
    slot.cell.set(SlotState::Open(Arc::clone(&replica)));
    let tasks = &replica.env.tasks;
    let raft = replica.group.consensus.raft().clone();
    if let BootstrapAction::Initialize(members) = settled {
        tracing::info!(cluster = %id, members = members.len(), "starting a new cluster");
        let initialised = raft.initialize(members).await;
        initialised.map_err(|error| Error::Raft(error.to_string()))?;
    } else if !options.join.is_empty() {
        let membership = Arc::clone(membership);
        let endpoint = endpoint.clone();
        let health = Arc::clone(&replica.env.health);
        tasks.spawn("verify --join", async move {
            membership
                .verify_join_targets(&endpoint, &raft, &health)
                .await;
        });
    }
    (slot.resources.on_open)(slot);
    Ok(replica)
}

/// Retries recovery while the disk is full. This is safe, because it is equivalent to restarting
/// the process.
pub(super) async fn recover_when_space_available(
    slot: &Slot,
    cluster: ClusterId,
) -> Result<Recovered, Error> {
    loop {
        slot.disk_space.wait_to_start().await;
        match recover_files(slot, cluster).await {
            Err(error) if error.is_disk_full() => {}
            recovered => {
                slot.disk_space.set_blocked(BlockedOperation::Start, None);
                return recovered;
            }
        }
    }
}

pub(super) async fn recover_files(slot: &Slot, cluster: ClusterId) -> Result<Recovered, Error> {
    slot.disk_space.check_start()?;
    let mut options = slot.options.clone();
    let raft_id = slot.membership.raft_id();
    // Manual cluster recovery has already been performed.
    options.recovery = None;
    let reopened = slot.log_files.lock().clone();
    let calls = slot.health.disk.calls.clone();
    blocking(move || calls.scope(|| recover(&options, cluster, raft_id, reopened))).await
}

//! Opens a replica: finds its cluster, runs recovery, and starts Raft.
//!
//! Each step is built from the values of the earlier ones: a prepared directory, a slot, recovered
//! files, and a replica. Clients and peers learn of the replica last, through its slot.

use std::sync::Arc;

use super::handler::PeerHandler;
use super::state::SlotState;
use super::{Slot, supervisor};
use crate::instance::Replica;
use wallaby_consensus::cluster::relocation;
use wallaby_consensus::members::membership::BootstrapAction;
use wallaby_runtime::error::Error;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::data_dir::expect_no_foreign_copy;
use wallaby_store::disk::space::BlockedOperation;
use wallaby_store::recovery::{Recovered, recover};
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
    let me = &slot.membership.member.raft_addr;
    if !waits && (slot.membership.search.is_alone(me) || assigned.is_some()) {
        let opened = open_replica(slot, recovered.transpose()?).await?;
        let supervise = supervisor::run(Arc::clone(slot), opened);
        slot.tasks.spawn("supervise", supervise);
        return Ok(());
    }
    let tasks = &slot.tasks;
    let slot = Arc::clone(slot);
    tasks.spawn("open", async move {
        let opening = async {
            let recovered = match assigned {
                Some(cluster) => Some(recover_when_space_available(&slot, cluster).await?),
                None => None,
            };
            open_replica(&slot, recovered).await
        };
        match opening.await {
            Ok(opened) => supervisor::run(slot, opened).await,
            Err(error) => slot.health.fail(error.to_string()),
        }
    });
    Ok(())
}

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
